//! A time series: measurements by sensor and time, with hourly and daily rollups.
//!
//!     cargo run -p calamus-engine --example time_series [NEW DIRECTORY]
//!
//! A key is the sensor's name, a zero byte and the big-endian time, so a sensor's measurements are
//! contiguous and in time order. One transaction writes a measurement and its rollups, so they
//! always agree.

use std::error::Error;
use std::ops::Range;
use std::path::Path;

use calamus_engine::{Database, Txn, WriteError};

type Result<T, E = Box<dyn Error>> = std::result::Result<T, E>;

const RAW: &str = "raw";
/// The rollup trees, and the number of seconds that each of their entries covers.
const ROLLUPS: [(&str, u64); 2] = [("by hour", 3_600), ("by day", 86_400)];

/// Measurements in a directory.
struct Series {
    database: Database,
}

/// A measurement and its time in seconds.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Sample {
    time: u64,
    value: f64,
}

/// The aggregate of many measurements.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Rollup {
    count: u64,
    sum: f64,
    least: f64,
    most: f64,
}

impl Rollup {
    const EMPTY: Self = Self {
        count: 0,
        sum: 0.0,
        least: f64::INFINITY,
        most: f64::NEG_INFINITY,
    };

    fn add(&mut self, value: f64) {
        self.count += 1;
        self.sum += value;
        self.least = self.least.min(value);
        self.most = self.most.max(value);
    }

    fn mean(&self) -> f64 {
        self.sum / self.count as f64
    }

    fn encode(&self) -> [u8; 32] {
        let mut bytes = [0; 32];
        bytes[..8].copy_from_slice(&self.count.to_le_bytes());
        for (place, number) in [self.sum, self.least, self.most].into_iter().enumerate() {
            bytes[8 + 8 * place..16 + 8 * place].copy_from_slice(&number.to_le_bytes());
        }
        bytes
    }

    fn decode(bytes: &[u8]) -> Self {
        let number = |place: usize| {
            f64::from_le_bytes(bytes[8 * place..8 * place + 8].try_into().expect("8 bytes"))
        };
        let count = u64::from_le_bytes(bytes[..8].try_into().expect("8 bytes"));
        Self {
            count,
            sum: number(1),
            least: number(2),
            most: number(3),
        }
    }
}

fn key(sensor: &str, time: u64) -> Vec<u8> {
    let mut key = sensor.as_bytes().to_vec();
    key.push(0);
    key.extend_from_slice(&time.to_be_bytes());
    key
}

fn time_of(key: &[u8]) -> u64 {
    u64::from_be_bytes(*key.last_chunk().expect("a key ends with its time"))
}

impl Series {
    fn open(directory: &Path) -> Result<Self> {
        let database = Database::open(directory)?;
        database.transact(|txn| {
            for (tree, _) in ROLLUPS {
                txn.create_tree(tree)?;
            }
            txn.create_tree(RAW)
        })?;
        Ok(Self { database })
    }

    /// Stores measurements and updates their rollups, atomically.
    fn record(&self, sensor: &str, samples: &[Sample]) -> Result<(), WriteError> {
        self.database.transact(|txn| {
            for sample in samples {
                Self::record_one(txn, sensor, *sample)?;
            }
            Ok::<(), WriteError>(())
        })?;
        Ok(())
    }

    fn record_one(txn: &mut Txn<'_>, sensor: &str, sample: Sample) -> Result<(), WriteError> {
        txn.put(RAW, key(sensor, sample.time), sample.value.to_le_bytes())?;
        for (tree, seconds) in ROLLUPS {
            let key = key(sensor, sample.time / seconds * seconds);
            let mut rollup = match txn.tree(tree)?.get(&key)? {
                Some(entry) => Rollup::decode(&entry.value.to_vec()?),
                None => Rollup::EMPTY,
            };
            rollup.add(sample.value);
            txn.put(tree, &key, rollup.encode())?;
        }
        Ok(())
    }

    /// The entries of a sensor in a time range, in order.
    fn range<T>(
        &self,
        tree: &str,
        sensor: &str,
        times: Range<u64>,
        decode: impl Fn(u64, &[u8]) -> T,
    ) -> Result<Vec<T>> {
        let snapshot = self.database.snapshot();
        let mut found = Vec::new();
        let keys = key(sensor, times.start)..key(sensor, times.end);
        for entry in snapshot.tree(tree)?.range(keys)? {
            let entry = entry?;
            // Short values are read in place.
            let value = entry.value();
            let bytes = value.as_slice().expect("a short value is inline");
            found.push(decode(time_of(entry.key()), bytes));
        }
        Ok(found)
    }

    fn samples(&self, sensor: &str, times: Range<u64>) -> Result<Vec<Sample>> {
        self.range(RAW, sensor, times, |time, bytes| Sample {
            time,
            value: f64::from_le_bytes(bytes.try_into().expect("a measurement has 8 bytes")),
        })
    }

    fn rollups(&self, tree: &str, sensor: &str, times: Range<u64>) -> Result<Vec<(u64, Rollup)>> {
        self.range(tree, sensor, times, |time, bytes| {
            (time, Rollup::decode(bytes))
        })
    }

    /// The newest measurement of a sensor.
    fn last(&self, sensor: &str) -> Result<Option<Sample>> {
        let snapshot = self.database.snapshot();
        let mut samples = snapshot
            .tree(RAW)?
            .range(key(sensor, 0)..=key(sensor, u64::MAX))?;
        let Some(entry) = samples.next_back() else {
            return Ok(None);
        };
        let entry = entry?;
        let value = entry.value().to_vec()?;
        let value = f64::from_le_bytes(value.try_into().expect("a measurement has 8 bytes"));
        Ok(Some(Sample {
            time: time_of(entry.key()),
            value,
        }))
    }

    /// Deletes the measurements of a sensor before `time`. The rollups stay.
    fn forget_before(&self, sensor: &str, time: u64) -> Result<(), WriteError> {
        self.database
            .transact(|txn| txn.delete_range(RAW, key(sensor, 0)..key(sensor, time)))?;
        Ok(())
    }
}

/// A warm day and a cold night, one measurement a minute.
fn temperature(time: u64) -> f64 {
    let hour = (time % 86_400) as f64 / 3_600.0;
    15.0 - 8.0 * (hour / 24.0 * std::f64::consts::TAU).cos()
}

fn run(directory: &Path) -> Result<()> {
    const MINUTES: u64 = 2 * 24 * 60;
    let series = Series::open(directory)?;
    let samples: Vec<Sample> = (0..MINUTES)
        .map(|minute| minute * 60)
        .map(|time| Sample {
            time,
            value: temperature(time),
        })
        .collect();
    for hour in samples.chunks(60) {
        series.record("roof", hour)?;
        let cool = |sample: &Sample| Sample {
            value: 11.0,
            ..*sample
        };
        let cellar: Vec<Sample> = hour.iter().map(cool).collect();
        series.record("cellar", &cellar)?;
    }

    for (time, day) in series.rollups("by day", "roof", 0..u64::MAX)? {
        println!(
            "day {}: {:.1} to {:.1}, {:.1} on average",
            time / 86_400,
            day.least,
            day.most,
            day.mean()
        );
        assert_eq!(day.count, 24 * 60);
    }
    let morning = 6 * 3_600..12 * 3_600;
    for (time, hour) in series.rollups("by hour", "roof", morning.clone())? {
        println!("{:02}:00: {:.1}", time / 3_600, hour.mean());
        let raw = series.samples("roof", time..time + 3_600)?;
        assert_eq!(
            hour.sum,
            raw.iter().map(|sample| sample.value).sum::<f64>(),
            "a rollup is the sum of its hour"
        );
    }
    assert_eq!(series.samples("roof", morning)?.len(), 6 * 60);
    assert_eq!(
        series.last("cellar")?,
        Some(Sample {
            time: (MINUTES - 1) * 60,
            value: 11.0
        })
    );
    assert_eq!(series.last("attic")?, None);

    series.forget_before("roof", 86_400)?;
    drop(series);
    let series = Series::open(directory)?;
    assert_eq!(
        series
            .samples("roof", 0..u64::MAX)?
            .first()
            .map(|sample| sample.time),
        Some(86_400)
    );
    assert_eq!(
        series.rollups("by day", "roof", 0..u64::MAX)?.len(),
        2,
        "rollups outlive their measurements"
    );
    assert_eq!(
        series.samples("cellar", 0..u64::MAX)?.len() as u64,
        MINUTES,
        "other sensors are unaffected"
    );
    Ok(())
}

fn main() -> Result<()> {
    match std::env::args_os().nth(1) {
        Some(directory) => run(directory.as_ref()),
        None => run(tempfile::tempdir()?.path()),
    }
}

#[test]
fn it_runs() {
    run(tempfile::tempdir().unwrap().path()).unwrap();
}
