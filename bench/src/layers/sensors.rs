//! Sensors that report in turn, once for each second. Each replays the airports' temperatures from
//! another hour on. The labels are encoded in advance for both systems, so that a batch costs the
//! load generator little.

use std::ops::Range;

use anyhow::{Result, ensure};
use bytes::{Bytes, BytesMut};
use calamus_proto::v1::{Series, SeriesLabel};
use prost::Message;

use super::data::{Lines, WEATHER};
use super::options::LayersArgs;

const SENSORS: u64 = 10_000;
const REGIONS: u64 = 20;
/// The number of sensors whose samples are read back.
const PROBES: usize = 10;
/// The start of 2024.
const FIRST_TIME_MS: i64 = 1_704_067_200_000;
/// No encoding of a sample is longer.
const SAMPLE_BYTES: usize = 96;

struct Sensor {
    labels: Vec<SeriesLabel>,
    /// A `Series` with only the labels.
    encoded: Vec<u8>,
    /// A line of InfluxDB's protocol, up to the value.
    line_start: String,
}

pub struct Sensors {
    sensors: Vec<Sensor>,
    temperature_texts: Lines,
    temperatures: Vec<f64>,
}

struct Sample<'a> {
    sensor: &'a Sensor,
    time_ms: i64,
    value: f64,
    value_text: &'a [u8],
}

fn label(name: &str, value: String) -> SeriesLabel {
    let mut label = SeriesLabel::default();
    label.name = name.to_owned();
    label.value = value;
    label
}

impl Sensor {
    fn new(id: u64) -> Sensor {
        let region = id % REGIONS;
        let mut series = Series::default();
        series.labels = vec![
            label("__name__", "temperature".to_owned()),
            label("region", region.to_string()),
            label("sensor", id.to_string()),
        ];
        Sensor {
            encoded: series.encode_to_vec(),
            labels: series.labels,
            line_start: format!("temperature,region={region},sensor={id} value="),
        }
    }
}

impl Sensors {
    pub fn new(args: &LayersArgs) -> Result<Sensors> {
        let texts = Lines::read(args, WEATHER)?;
        let temperatures = (0..texts.count()).map(|line| texts.text(line).parse());
        Ok(Sensors {
            sensors: (0..args.scaled(SENSORS)).map(Sensor::new).collect(),
            temperatures: temperatures.collect::<Result<_, _>>()?,
            temperature_texts: texts,
        })
    }

    pub fn count(&self) -> u64 {
        self.sensors.len() as u64
    }

    fn sample(&self, number: u64) -> Sample<'_> {
        let id = number % self.count();
        let second = number / self.count();
        let line = (id + second) % self.temperature_texts.count();
        Sample {
            sensor: &self.sensors[id as usize],
            time_ms: FIRST_TIME_MS + second as i64 * 1000,
            value: self.temperatures[line as usize],
            value_text: self.temperature_texts.get(line),
        }
    }

    pub fn series(&self, number: u64) -> Series {
        let sample = self.sample(number);
        let mut series = Series::default();
        series.labels.clone_from(&sample.sensor.labels);
        series.times_ms.push(sample.time_ms);
        series.values.push(sample.value);
        series
    }

    /// The encodings of [`Sensors::series`].
    pub fn encoded_series(&self, numbers: Range<u64>) -> Vec<Bytes> {
        let mut buffer = BytesMut::with_capacity(numbers.clone().count() * SAMPLE_BYTES);
        let mut unlabelled = Series::default();
        unlabelled.times_ms.push(0);
        unlabelled.values.push(0.0);
        let encode = |number| {
            let sample = self.sample(number);
            unlabelled.times_ms[0] = sample.time_ms;
            unlabelled.values[0] = sample.value;
            buffer.extend_from_slice(&sample.sensor.encoded);
            unlabelled.encode(&mut buffer).expect("the buffer grows");
            buffer.split().freeze()
        };
        numbers.map(encode).collect()
    }

    /// The samples in InfluxDB's line protocol.
    pub fn lines(&self, numbers: Range<u64>) -> Vec<u8> {
        let mut lines = Vec::with_capacity(numbers.clone().count() * SAMPLE_BYTES);
        let mut time_ms = 0;
        let mut line_end = String::new();
        for number in numbers {
            let sample = self.sample(number);
            if sample.time_ms != time_ms {
                time_ms = sample.time_ms;
                line_end = format!(" {time_ms}\n");
            }
            lines.extend_from_slice(sample.sensor.line_start.as_bytes());
            lines.extend_from_slice(sample.value_text);
            lines.extend_from_slice(line_end.as_bytes());
        }
        lines
    }

    /// Reads some sensors by their ids, and compares them with their part of the `sent` samples.
    pub async fn verify(
        &self,
        sent: u64,
        read: impl AsyncFn(u64) -> Result<Vec<(i64, f64)>>,
    ) -> Result<()> {
        let sensors = self.sensors.len();
        for id in (0..self.count()).step_by(sensors.div_ceil(PROBES)) {
            let samples = (id..sent)
                .step_by(sensors)
                .map(|number| self.sample(number));
            let expected = samples.map(|sample| (sample.time_ms, sample.value));
            let found = read(id).await?;
            ensure!(
                expected.eq(found),
                "sensor {id} has other samples than were sent"
            );
        }
        Ok(())
    }
}
