//! The trees of time series, in version 1. `N` is the id of a collection.
//!
//! ```text
//! $series            name             -> `Collection`, with the version of all its trees
//! $series.last       "id"             -> the last id that a collection got
//! $series.dropped    N                -> nothing; the trees of N wait to be removed
//! $series.N.labels   series           -> its labels
//! $series.N.tags     hash, series     -> nothing
//! $series.N.inbox    sequence, group  -> a chunk of samples
//! $series.N.hot      group, sequence  -> chunks of samples; the sequence is that of the first
//! $series.N.groups   group            -> `SeriesGroup`
//! $series.N.blocks   series, time     -> a block that begins at that time
//! $series.N.rollups  series, hour     -> the `Summary` of that hour's expired samples
//! ```
//!
//! A number in a key has 8 bytes, big-endian, and a time has its sign bit inverted. No id of a
//! collection or series is used twice.

pub mod block;
pub mod collection;
pub mod grace;
pub mod labels;
pub mod summary;
pub mod unfolded;

#[cfg(test)]
mod format_test;

use std::ops::Range;

use calamus_replication::layer::LayerError;

use crate::time::ALL_TIMES;

pub type SeriesId = u64;

#[derive(Clone, Copy, Debug)]
pub struct Sample {
    pub time: i64,
    pub value: f64,
}

/// Sorts samples by time. Of those with the same time, only the last one stays.
pub fn keep_last_writes(samples: &mut Vec<Sample>) {
    samples.sort_by_key(|sample| sample.time);
    samples.dedup_by(|later, kept| {
        let is_repeated = later.time == kept.time;
        if is_repeated {
            *kept = *later;
        }
        is_repeated
    });
}

/// Divides sorted samples into those before `time`, and the rest.
pub fn split_at_time(samples: &[Sample], time: i64) -> (&[Sample], &[Sample]) {
    samples.split_at(samples.partition_point(|sample| sample.time < time))
}

/// The part of sorted samples that lies in `times`.
pub fn within<'a>(samples: &'a [Sample], times: &Range<i64>) -> &'a [Sample] {
    let (_, from_start) = split_at_time(samples, times.start);
    split_at_time(from_start, times.end).0
}

/// A value of this size stays in its leaf. A longer one would take whole pages.
pub const INLINE_BYTES: usize = 2_000;

const SIGN_BIT: u64 = 1 << 63;

pub fn pair_key(first: u64, second: u64) -> [u8; 16] {
    (u128::from(first) << 64 | u128::from(second)).to_be_bytes()
}

pub fn time_key(series: SeriesId, time: i64) -> [u8; 16] {
    pair_key(series, time.cast_unsigned() ^ SIGN_BIT)
}

pub fn read_number(bytes: &[u8]) -> Result<u64, LayerError> {
    let bytes = bytes.try_into().map_err(|_| malformed("a number"))?;
    Ok(u64::from_be_bytes(bytes))
}

pub fn read_pair_key(key: &[u8]) -> Result<(u64, u64), LayerError> {
    let (first, second) = key.split_at(key.len() / 2);
    Ok((read_number(first)?, read_number(second)?))
}

pub fn read_time_key(key: &[u8]) -> Result<(SeriesId, i64), LayerError> {
    let (series, time) = read_pair_key(key)?;
    let time = (time ^ SIGN_BIT).cast_signed();
    if !ALL_TIMES.contains(&time) {
        return Err(malformed("a time"));
    }
    Ok((series, time))
}

pub fn malformed(what: &str) -> LayerError {
    LayerError::unreadable("$series.*", format!("{what} is malformed"))
}
