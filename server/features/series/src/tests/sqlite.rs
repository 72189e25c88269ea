//! The model. It keeps even expired samples, and computes every rollup from them.

use std::ops::Range;

use calamus_proto::v1::Series;
use rusqlite::{Connection, Row, params};

use crate::time::{DAY_MS, HOUR_MS};

/// Before all times of the tests.
const NEVER: i64 = -1_000_000 * DAY_MS;

/// The label `host`, which names a series, a time, and the bits of the value.
pub type SampleRow = (String, i64, i64);
/// The host, the start, and the count, sum, minimum, maximum and variance.
pub type RollupRow = (String, i64, [f64; 5]);

pub fn label<'a>(series: &'a Series, name: &str) -> &'a str {
    let found = series.labels.iter().find(|label| label.name == name);
    found.map_or("", |label| &label.value)
}

/// `matches` is a condition in SQL on the labels `host`, `kind` and `zone`.
pub struct Model {
    sql: Connection,
    pub newest: i64,
    oldest: i64,
    retention: [i64; 2],
    samples_from: i64,
    rollups_from: i64,
}

fn start_of(width: i64) -> String {
    format!("(time - (time % {width} + {width}) % {width})")
}

impl Model {
    pub fn new() -> Model {
        let sql = Connection::open_in_memory().unwrap();
        let table =
            "CREATE TABLE samples (host, kind, zone, time, bits, value, PRIMARY KEY (host, time))";
        sql.execute(table, []).unwrap();
        Model {
            sql,
            newest: NEVER,
            oldest: i64::MAX,
            retention: [0, 0],
            samples_from: NEVER,
            rollups_from: NEVER,
        }
    }

    /// Returns the number of samples that were too old.
    pub fn append(&mut self, all: &[Series]) -> u64 {
        let times = all
            .iter()
            .flat_map(|series| series.times_ms.iter().copied());
        self.newest = times.fold(self.newest, i64::max);
        self.expire();
        let mut insert = self
            .sql
            .prepare("REPLACE INTO samples VALUES (?, ?, ?, ?, ?, ?)")
            .unwrap();
        let mut too_old = 0;
        for series in all {
            let [host, kind, zone] = ["host", "kind", "zone"].map(|name| label(series, name));
            for (&time, value) in series.times_ms.iter().zip(&series.values) {
                if time < self.samples_from {
                    too_old += 1;
                    continue;
                }
                self.oldest = self.oldest.min(time);
                // SQLite stores NaN as NULL.
                let bits = value.to_bits().cast_signed();
                insert
                    .execute(params![host, kind, zone, time, bits, value])
                    .unwrap();
            }
        }
        too_old
    }

    pub fn set_retention(&mut self, retention: [i64; 2]) {
        if self.oldest >= self.samples_from {
            self.samples_from = NEVER;
            self.rollups_from = NEVER;
        }
        self.retention = retention;
        self.expire();
    }

    fn expire(&mut self) {
        let [samples, rollups] = self.retention;
        if samples > 0 {
            self.samples_from = self.samples_from.max(self.newest - samples);
        }
        if rollups > 0 {
            let midnight = (self.newest - rollups).div_euclid(DAY_MS) * DAY_MS;
            self.rollups_from = self.rollups_from.max(midnight);
        }
    }

    pub fn delete(&self, matches: &str, Range { start, end }: Range<i64>) -> u64 {
        let from = self.samples_from;
        let hour = start_of(HOUR_MS);
        let expired = format!(
            "DELETE FROM samples WHERE {matches} AND time < {from}
             AND {hour} >= {start} AND min({hour} + {HOUR_MS}, {from}) <= {end}"
        );
        self.sql.execute(&expired, []).unwrap();
        let live = format!(
            "DELETE FROM samples WHERE {matches} AND time >= max({start}, {from}) AND time < {end}"
        );
        self.sql.execute(&live, []).unwrap() as u64
    }

    pub fn samples(&self, matches: &str, Range { start, end }: Range<i64>) -> Vec<SampleRow> {
        let start = start.max(self.samples_from);
        let select = format!(
            "SELECT host, time, bits FROM samples
             WHERE {matches} AND time >= {start} AND time < {end} ORDER BY host, time"
        );
        self.rows(&select, |row| row.try_into().unwrap())
    }

    pub fn rollups(
        &self,
        matches: &str,
        Range { start, end }: Range<i64>,
        width: i64,
    ) -> Vec<RollupRow> {
        let start = start.max(self.rollups_from);
        let period = start_of(width);
        let select = format!(
            "SELECT host, {period} AS period, count(*), sum(value), min(value), max(value),
                    avg(value * value) - avg(value) * avg(value)
             FROM samples
             WHERE {matches} AND value NOT NULL AND period >= {start} AND period < {end}
             GROUP BY host, period ORDER BY host, period"
        );
        self.rows(&select, |row| {
            let numbers = std::array::from_fn(|place| row.get_unwrap(2 + place));
            (row.get_unwrap(0), row.get_unwrap(1), numbers)
        })
    }

    /// The series that still have a sample or a rollup.
    pub fn hosts(&self) -> Vec<String> {
        let select = format!(
            "SELECT DISTINCT host FROM samples
             WHERE time >= {} OR (time >= {} AND value NOT NULL) ORDER BY host",
            self.samples_from, self.rollups_from
        );
        self.rows(&select, |row| row.get_unwrap(0))
    }

    fn rows<T>(&self, select: &str, read: impl Fn(&Row<'_>) -> T) -> Vec<T> {
        let mut statement = self.sql.prepare(select).unwrap();
        let rows = statement.query_map([], |row| Ok(read(row))).unwrap();
        rows.map(Result::unwrap).collect()
    }
}
