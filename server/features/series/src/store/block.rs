//! Blocks: the compressed samples of one series. Their spans of time never overlap.
//!
//! A block is the protobuf message [`Stored`]. pco takes some thirty bytes for any column, so the
//! most common ones do without it: evenly spaced times, and a constant value.

use std::ops::Range;

use bytes::Bytes;
use calamus_engine::Cursor;
use calamus_replication::layer::{LayerError, State};
use pco::data_types::Number;
use pco::standalone::{simple_compress, simple_decompress_into};
use pco::{ChunkConfig, DeltaSpec};
use prost::Message;

use super::summary::Summary;
use super::{INLINE_BYTES, Sample, SeriesId, malformed, read_time_key, time_key};
use crate::time::{ALL_TIMES, DAY_MS, round_down};

const MAX_SAMPLES: usize = 2_048;
/// On columns this short, higher levels take longer and save almost nothing.
const COMPRESSION_LEVEL: usize = 3;

#[derive(Message)]
struct Stored {
    #[prost(uint32, tag = "1")]
    count: u32,
    /// From the first time to the last.
    #[prost(uint64, tag = "2")]
    span_ms: u64,
    /// A standalone pco file of `i64`, or empty if the times are evenly spaced.
    #[prost(bytes = "bytes", tag = "3")]
    times: Bytes,
    /// A standalone pco file of `f64`, or empty if all values have the bits `constant`.
    #[prost(bytes = "bytes", tag = "4")]
    values: Bytes,
    #[prost(fixed64, tag = "5")]
    constant: u64,
    /// Only in a large block that lies within one day.
    #[prost(message, optional, tag = "6")]
    summary: Option<Summary>,
}

pub struct Block {
    /// The times of its first and last sample.
    pub first: i64,
    pub last: i64,
    stored: Stored,
}

impl Block {
    /// Compresses sorted samples into blocks that fit into leaves. A `neighbour` from the same
    /// series tells how well they will compress, which saves attempts.
    pub fn pack(mut samples: &[Sample], neighbour: Option<&Block>) -> Vec<Block> {
        let telling = neighbour.filter(|block| block.is_large());
        let mut capacity = telling.map_or(MAX_SAMPLES, Block::capacity);
        let mut blocks = Vec::new();
        while !samples.is_empty() {
            let parts = samples.len().div_ceil(capacity);
            let (part, rest) = samples.split_at(samples.len().div_ceil(parts));
            let block = Block::compress(part);
            capacity = block.capacity();
            if block.stored.encoded_len() <= INLINE_BYTES {
                blocks.push(block);
                samples = rest;
            }
        }
        blocks
    }

    fn compress(samples: &[Sample]) -> Block {
        let times: Vec<i64> = samples.iter().map(|sample| sample.time).collect();
        let values: Vec<f64> = samples.iter().map(|sample| sample.value).collect();
        let first = times[0];
        let last = times[times.len() - 1];
        let mut stored = Stored {
            count: samples.len() as u32,
            span_ms: last.abs_diff(first),
            ..Stored::default()
        };
        if !even_times(first, last, times.len()).eq(times.iter().copied()) {
            stored.times = compress_column(&times, DeltaSpec::TryConsecutive(1));
        }
        let first_bits = values[0].to_bits();
        if values.iter().all(|value| value.to_bits() == first_bits) {
            stored.constant = first_bits;
        } else {
            stored.values = compress_column(&values, DeltaSpec::Auto);
        }

        let mut block = Block {
            first,
            last,
            stored,
        };
        if block.is_large() && block.is_in_one_period(DAY_MS) {
            block.stored.summary = Some(Summary::of(samples));
        }
        block
    }

    pub fn to_bytes(&self) -> Vec<u8> {
        self.stored.encode_to_vec()
    }

    pub(super) fn read(first: i64, bytes: Vec<u8>) -> Result<Block, LayerError> {
        let stored = Stored::decode(Bytes::from(bytes)).map_err(|_| malformed("a block"))?;
        let last = first.saturating_add_unsigned(stored.span_ms);
        let block = Block {
            first,
            last,
            stored,
        };
        if !(1..=MAX_SAMPLES).contains(&block.count()) || !ALL_TIMES.contains(&last) {
            return Err(malformed("a block"));
        }
        Ok(block)
    }

    pub fn samples(&self) -> Result<Vec<Sample>, LayerError> {
        let mut times: Vec<i64> = even_times(self.first, self.last, self.count()).collect();
        let mut values = vec![f64::from_bits(self.stored.constant); self.count()];
        decompress_column(&self.stored.times, &mut times)?;
        decompress_column(&self.stored.values, &mut values)?;
        let fills_span = times.first() == Some(&self.first) && times.last() == Some(&self.last);
        if !fills_span || !times.is_sorted_by(|earlier, later| earlier < later) {
            return Err(malformed("a block"));
        }
        let pairs = times.into_iter().zip(values);
        Ok(pairs.map(|(time, value)| Sample { time, value }).collect())
    }

    pub fn count(&self) -> usize {
        self.stored.count as usize
    }

    /// Its summary, if it has one and lies within one period of `width` milliseconds.
    pub fn summary_for(&self, width: i64) -> Option<Summary> {
        self.stored.summary.filter(|_| self.is_in_one_period(width))
    }

    /// Whether later samples should extend it, instead of starting another block.
    pub fn has_space(&self) -> bool {
        self.count() < self.capacity() / 2
    }

    /// Whether its samples outweigh its fixed costs.
    fn is_large(&self) -> bool {
        self.count() >= self.capacity() / 4
    }

    /// How many samples like its own fit into a block, with a tenth to spare.
    fn capacity(&self) -> usize {
        let fitting = self.count() * (INLINE_BYTES * 9 / 10) / self.stored.encoded_len();
        fitting.clamp(1, MAX_SAMPLES)
    }

    fn is_in_one_period(&self, width: i64) -> bool {
        self.last < round_down(self.first, width) + width
    }
}

fn even_times(first: i64, last: i64, count: usize) -> impl Iterator<Item = i64> {
    let count = count as i64;
    let step = (last - first) / (count - 1).max(1);
    (0..count).map(move |place| first + place * step)
}

fn compress_column<T: Number>(column: &[T], delta: DeltaSpec) -> Bytes {
    let config = ChunkConfig::default()
        .with_compression_level(COMPRESSION_LEVEL)
        .with_delta_spec(delta);
    let compressed = simple_compress(column, &config);
    compressed.expect("the configuration is valid").into()
}

/// Leaves `column` as it is if nothing is stored.
fn decompress_column<T: Number>(stored: &[u8], column: &mut [T]) -> Result<(), LayerError> {
    if stored.is_empty() {
        return Ok(());
    }
    match simple_decompress_into(stored, column) {
        Ok(progress) if progress.finished && progress.n_processed == column.len() => Ok(()),
        _ => Err(malformed("a column of a block")),
    }
}

/// Finds the blocks of one series.
pub struct Blocks<'a, S> {
    pub state: &'a S,
    pub tree: &'a str,
    pub series: SeriesId,
}

impl<S: State> Blocks<'_, S> {
    /// The last block that begins at or before `time`.
    pub fn up_to(&self, time: i64) -> Result<Option<Block>, LayerError> {
        let Some(mut cursor) = self.state.cursor(self.tree)? else {
            return Ok(None);
        };
        cursor.seek_back(&time_key(self.series, time))?;
        self.at(&cursor)
    }

    /// The first block that begins after `time`.
    pub fn after(&self, time: i64) -> Result<Option<Block>, LayerError> {
        let Some(mut cursor) = self.state.cursor(self.tree)? else {
            return Ok(None);
        };
        cursor.seek(&time_key(self.series, time + 1))?;
        self.at(&cursor)
    }

    /// The first block whose span overlaps `times`.
    pub fn first_in(&self, times: &Range<i64>) -> Result<Option<Block>, LayerError> {
        if times.is_empty() {
            return Ok(None);
        }
        match self.up_to(times.start)? {
            Some(block) if block.last >= times.start => Ok(Some(block)),
            _ => Ok(self
                .after(times.start)?
                .filter(|block| block.first < times.end)),
        }
    }

    fn at(&self, cursor: &Cursor<'_, S::Pages>) -> Result<Option<Block>, LayerError> {
        if !cursor.is_at_entry() {
            return Ok(None);
        }
        let (owner, first) = read_time_key(cursor.key())?;
        if owner != self.series {
            return Ok(None);
        }
        Block::read(first, cursor.value().to_vec()?).map(Some)
    }
}

#[cfg(test)]
mod tests {
    use calamus_fuzz::Fuzz;

    use super::*;

    /// The samples of a readable block are read again from new blocks.
    #[test]
    fn fuzz_series_block() {
        let series = |time_of: fn(i64) -> i64, value_of: fn(f64) -> f64| {
            let sample = |number| Sample {
                time: time_of(number),
                value: value_of(number as f64),
            };
            let samples: Vec<_> = (0..40).map(sample).collect();
            Block::compress(&samples).to_bytes()
        };
        let samples = [
            series(|n| n, |_| 1.0),
            series(|n| n * n, |n| n / 10.0),
            series(|n| n, f64::sqrt),
        ];
        let bits = |sample: &Sample| (sample.time, sample.value.to_bits());
        // pco trusts the size of a dictionary or a window, up to 256 MiB each, and has no setting
        // against that.
        let fuzz = Fuzz::new(samples).memory_bytes(1 << 30);
        fuzz.mutations(300).max_bytes(INLINE_BYTES).run(|bytes| {
            let samples = Block::read(0, bytes.to_vec()).ok()?.samples().ok()?;
            let blocks = Block::pack(&samples, None);
            let again: Vec<_> = blocks
                .iter()
                .flat_map(|block| block.samples().unwrap())
                .collect();
            assert!(again.iter().map(bits).eq(samples.iter().map(bits)));
            Some(())
        });
    }
}
