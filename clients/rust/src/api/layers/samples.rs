//! The data of time series, and its division into requests.

use std::collections::BTreeMap;

use calamus_proto::v1::{self, extension::Kind as Extension};
use prost::Message;

use crate::api::txn::Op;
use crate::model::committed::Committed;

/// The node's limits for one append.
const APPEND_SERIES: usize = 10_000;
const APPEND_SAMPLES: usize = 100_000;
/// The size at which an append takes no further series.
const APPEND_BYTES: usize = 2 << 20;

/// A set of labels with some of its data:
/// `Series::named("temperature").label("room", "attic").sample(time_ms, 21.5)`.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct Series {
    /// They identify the series. An empty value is the same as no label.
    pub labels: BTreeMap<String, String>,
    /// Pairs of a time, in milliseconds since 1970, and a value. A query returns them by time.
    pub samples: Vec<(i64, f64)>,
    /// Only a query for hours or days returns them. An append ignores them beside samples, and
    /// refuses a series that has nothing else.
    pub rollups: Vec<Rollup>,
}

/// The samples of one hour or day in UTC, without those that are NaN.
#[derive(Clone, Copy, Debug, PartialEq)]
#[non_exhaustive]
pub struct Rollup {
    /// When the hour or day begins, in milliseconds since 1970.
    pub start_ms: i64,
    /// The number of samples.
    pub count: u64,
    /// The sum of their values.
    pub sum: f64,
    /// The least value.
    pub minimum: f64,
    /// The greatest value.
    pub maximum: f64,
    /// The mean of the squared distances from the mean.
    pub variance: f64,
}

/// The result of an append.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Appended {
    /// The samples that were left out, because they are older than the retention.
    pub too_old: u64,
    /// Set if the append is so much newer than all earlier ones that the samples before this time
    /// have expired at one stroke. A longer retention brings them back within an hour.
    pub expired_before_ms: Option<i64>,
}

impl Rollup {
    /// The mean of the values.
    pub fn mean(&self) -> f64 {
        self.sum / self.count as f64
    }
}

impl Series {
    /// The label that names what is measured, by Prometheus' convention.
    pub const NAME_LABEL: &str = "__name__";

    /// A series with these labels, and no samples yet.
    pub fn new<N: Into<String>, V: Into<String>>(
        labels: impl IntoIterator<Item = (N, V)>,
    ) -> Series {
        let labels = labels
            .into_iter()
            .map(|(name, value)| (name.into(), value.into()));
        Series {
            labels: labels.collect(),
            ..Series::default()
        }
    }

    /// A series with only the label [`Series::NAME_LABEL`].
    pub fn named(name: impl Into<String>) -> Series {
        Series::new([(Series::NAME_LABEL, name)])
    }

    /// Sets a label.
    #[must_use]
    pub fn label(mut self, name: impl Into<String>, value: impl Into<String>) -> Series {
        self.labels.insert(name.into(), value.into());
        self
    }

    /// Adds a sample.
    #[must_use]
    pub fn sample(self, time_ms: i64, value: f64) -> Series {
        self.samples([(time_ms, value)])
    }

    /// Adds samples, in any order.
    #[must_use]
    pub fn samples(mut self, samples: impl IntoIterator<Item = (i64, f64)>) -> Series {
        self.samples.extend(samples);
        self
    }

    /// The message with its labels and these samples.
    fn message(&self, samples: &[(i64, f64)]) -> v1::Series {
        let mut message = v1::Series::default();
        for (name, value) in &self.labels {
            let mut label = v1::SeriesLabel::default();
            label.name = name.clone();
            label.value = value.clone();
            message.labels.push(label);
        }
        (message.times_ms, message.values) = samples.iter().copied().unzip();
        if self.has_only_rollups() {
            // The node refuses any rollup, and says why.
            message.rollups.push(v1::Rollup::default());
        }
        message
    }

    fn has_only_rollups(&self) -> bool {
        self.samples.is_empty() && !self.rollups.is_empty()
    }
}

#[doc(hidden)]
impl From<v1::Series> for Series {
    fn from(series: v1::Series) -> Series {
        let label = |label: v1::SeriesLabel| (label.name, label.value);
        let rollup = |rollup: v1::Rollup| Rollup {
            start_ms: rollup.start_ms,
            count: rollup.count,
            sum: rollup.sum,
            minimum: rollup.minimum,
            maximum: rollup.maximum,
            variance: rollup.variance,
        };
        Series {
            labels: series.labels.into_iter().map(label).collect(),
            samples: series.times_ms.into_iter().zip(series.values).collect(),
            rollups: series.rollups.into_iter().map(rollup).collect(),
        }
    }
}

pub(super) fn append_request(
    collection: impl Into<String>,
    series: Vec<v1::Series>,
) -> v1::AppendSamplesRequest {
    let mut request = v1::AppendSamplesRequest::default();
    request.collection = collection.into();
    request.series = series;
    request
}

/// Divides the samples into parts that each fit into one append. They keep their order, because the
/// last write for a time wins.
pub(super) fn split(all: impl IntoIterator<Item = Series>) -> Vec<Vec<v1::Series>> {
    let mut parts = Vec::new();
    let mut part = Vec::new();
    let mut samples = 0;
    let mut bytes = 0;
    for series in all {
        if series.has_only_rollups() {
            // This part is refused, and so nothing is written.
            return vec![vec![series.message(&[])]];
        }
        for piece in series.samples.chunks(APPEND_SAMPLES) {
            let is_full = part.len() == APPEND_SERIES || bytes >= APPEND_BYTES;
            if is_full || samples + piece.len() > APPEND_SAMPLES {
                parts.push(std::mem::take(&mut part));
                samples = 0;
                bytes = 0;
            }
            let message = series.message(piece);
            samples += piece.len();
            bytes += message.encoded_len();
            part.push(message);
        }
    }
    if !part.is_empty() {
        parts.push(part);
    }
    parts
}

impl Op {
    /// Appends up to 100,000 samples to up to 10,000 series. [`Committed::appended`] has the result.
    pub fn append_samples(
        collection: impl Into<String>,
        series: impl IntoIterator<Item = Series>,
    ) -> Op {
        let messages = series
            .into_iter()
            .map(|series| series.message(&series.samples));
        let request = append_request(collection, messages.collect());
        Op(Extension::AppendSamples(request).into())
    }
}

impl Committed {
    /// The result of the operation at this index, which must be an [`Op::append_samples`]; `None`
    /// if it has no result.
    pub fn appended(&self, operation: usize) -> Option<Appended> {
        let response: v1::AppendSamplesResponse = self.layer_result(operation)?;
        Some(Appended {
            too_old: response.too_old,
            expired_before_ms: response.expired_before_ms,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_keep_each_limit_and_the_order_of_the_samples() {
        let single = |name: &str, time| Series::named(name).sample(time, 1.0);
        let long_name = "n".repeat(1_000);
        let mut all = vec![Series::named("long").samples((0..250_000).map(|time| (time, 1.0)))];
        all.extend((250_000..275_000).map(|time| single("many", time)));
        all.extend((275_000..280_000).map(|time| single(&long_name, time)));

        let parts = split(all);
        for part in &parts {
            let samples: usize = part.iter().map(|series| series.values.len()).sum();
            let bytes: usize = part.iter().map(Message::encoded_len).sum();
            assert!((1..=APPEND_SERIES).contains(&part.len()));
            assert!(samples <= APPEND_SAMPLES);
            assert!(bytes < 2 * APPEND_BYTES);
        }
        let times = parts
            .into_iter()
            .flatten()
            .flat_map(|series| series.times_ms);
        assert!(times.eq(0..280_000));
    }
}
