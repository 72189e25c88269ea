//! What a rollup knows about its samples, in a form that adds up. It is stored as protobuf.

use std::ops::Range;

use calamus_proto::v1::Rollup;
use calamus_replication::layer::{LayerError, State};
use prost::Message;

use super::{Sample, SeriesId, malformed, read_time_key, time_key};
use crate::time::round_down;

#[derive(Clone, Copy, PartialEq, Message)]
pub struct Summary {
    #[prost(uint64, tag = "1")]
    pub count: u64,
    #[prost(double, tag = "2")]
    sum: f64,
    #[prost(double, tag = "3")]
    minimum: f64,
    #[prost(double, tag = "4")]
    maximum: f64,
    /// The sum of the squared distances from the mean. A plain sum of squares would lose the
    /// variance of large values.
    #[prost(double, tag = "5")]
    squares: f64,
}

impl Summary {
    /// Leaves out the values that are NaN.
    pub fn of(samples: &[Sample]) -> Summary {
        let values = samples.iter().map(|sample| sample.value);
        let numbers = values.filter(|value| !value.is_nan());
        let mut summary = Summary {
            minimum: f64::INFINITY,
            maximum: f64::NEG_INFINITY,
            ..Summary::default()
        };
        for number in numbers.clone() {
            summary.count += 1;
            summary.sum += number;
            summary.minimum = summary.minimum.min(number);
            summary.maximum = summary.maximum.max(number);
        }
        let mean = summary.mean();
        summary.squares = numbers
            .map(|number| (number - mean) * (number - mean))
            .sum();
        summary
    }

    pub fn read(stored: &[u8]) -> Result<Summary, LayerError> {
        Summary::decode(stored).map_err(|_| malformed("a rollup"))
    }

    /// Adds other samples, by the pairwise formula of Chan, Golub and LeVeque.
    pub fn add(&mut self, other: Summary) {
        if other.count == 0 {
            return;
        }
        if self.count == 0 {
            *self = other;
            return;
        }
        let count = self.count.saturating_add(other.count);
        let distance = other.mean() - self.mean();
        let weight = self.count as f64 * other.count as f64 / count as f64;
        self.squares += other.squares + distance * distance * weight;
        self.count = count;
        self.sum += other.sum;
        self.minimum = self.minimum.min(other.minimum);
        self.maximum = self.maximum.max(other.maximum);
    }

    pub fn to_rollup(self, start_ms: i64) -> Rollup {
        let mut rollup = Rollup::default();
        rollup.start_ms = start_ms;
        rollup.count = self.count;
        rollup.sum = self.sum;
        rollup.minimum = self.minimum;
        rollup.maximum = self.maximum;
        // The rounded mean of equal values may differ from them.
        if self.minimum < self.maximum {
            rollup.variance = self.squares / self.count as f64;
        }
        rollup
    }

    fn mean(&self) -> f64 {
        self.sum / self.count as f64
    }
}

/// The start and the summary of each period of `width` milliseconds, for sorted samples.
pub fn by_period(mut samples: &[Sample], width: i64) -> impl Iterator<Item = (i64, Summary)> {
    std::iter::from_fn(move || {
        let start = round_down(samples.first()?.time, width);
        let (period, rest) = super::split_at_time(samples, start + width);
        samples = rest;
        Some((start, Summary::of(period)))
    })
}

/// The first stored rollup of a series whose hour starts in `times`, with that start.
pub fn first_in(
    state: &impl State,
    tree: &str,
    series: SeriesId,
    times: &Range<i64>,
) -> Result<Option<(i64, Summary)>, LayerError> {
    let Some(mut cursor) = state.cursor(tree)? else {
        return Ok(None);
    };
    if !cursor.seek(&time_key(series, times.start))? {
        return Ok(None);
    }
    let (owner, hour) = read_time_key(cursor.key())?;
    if owner != series || hour >= times.end {
        return Ok(None);
    }
    Ok(Some((hour, Summary::read(&cursor.value().to_vec()?)?)))
}
