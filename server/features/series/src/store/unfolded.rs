//! The samples that are not in blocks yet: those in the inbox, and those in the hot area.
//!
//! Series with neighbouring ids form a *group*. A *chunk* holds samples of one group, in the order
//! in which they were written:
//!
//! ```text
//! +------------------------------------+------------------------------------+--------+
//! | the series' place in its group, u8 | the time minus the previous one,   | value  | ...
//! | + 128 if the previous time is 0    | as a zigzag varint                 | f64 LE |
//! +------------------------------------+------------------------------------+--------+
//! ```
//!
//! Each chunk begins with that flag, so chunks can be joined without decoding them.

use std::ops::Range;

use bytes::Buf;
use calamus_replication::layer::{LayerError, State};
use prost::Message;
use prost::encoding::{decode_varint, encode_varint};

use super::collection::{Collection, Tree};
use super::{INLINE_BYTES, Sample, SeriesId, keep_last_writes, malformed, pair_key, read_pair_key};
use crate::budget::Budget;
use crate::time::ALL_TIMES;

/// More would make a query of one series decode more. Fewer would make the chores touch more leaves.
const GROUP_SERIES: u64 = 64;
const STARTS_CHUNK: u8 = 128;
const MAX_SAMPLE_BYTES: usize = 1 + 10 + 8;

pub fn group_of(series: SeriesId) -> u64 {
    series / GROUP_SERIES
}

pub fn series_of(group: u64) -> Range<SeriesId> {
    group * GROUP_SERIES..(group + 1) * GROUP_SERIES
}

fn place_of(series: SeriesId) -> u8 {
    (series % GROUP_SERIES) as u8
}

/// The record of a group that has chunks in the hot area, as protobuf.
#[derive(Message)]
pub struct SeriesGroup {
    #[prost(uint64, tag = "1")]
    pub hot_bytes: u64,
    #[prost(message, optional, tag = "2")]
    pub fold: Option<Fold>,
}

/// A fold that is under way.
#[derive(Clone, Copy, Message)]
pub struct Fold {
    /// It takes the group's entries with a lower sequence.
    #[prost(uint64, tag = "1")]
    pub end_sequence: u64,
    /// Their samples before this series and time are in blocks.
    #[prost(uint64, tag = "2")]
    pub series: u64,
    #[prost(sint64, tag = "3")]
    pub time: i64,
}

impl SeriesGroup {
    pub fn find(state: &impl State, tree: &str, group: u64) -> Result<SeriesGroup, LayerError> {
        let stored = state.value(tree, &group.to_be_bytes())?.unwrap_or_default();
        SeriesGroup::decode(&stored[..]).map_err(|_| malformed("a group"))
    }
}

pub struct Chunk {
    pub group: u64,
    pub bytes: Vec<u8>,
}

/// Encodes samples. It makes the fewest chunks if they come sorted by series.
#[derive(Default)]
pub struct ChunkWriter {
    pub chunks: Vec<Chunk>,
    previous_time: i64,
}

impl ChunkWriter {
    pub fn push(&mut self, series: SeriesId, sample: Sample) {
        let group = group_of(series);
        let mut head = place_of(series);
        let fits = |chunk: &Chunk| {
            chunk.group == group && chunk.bytes.len() + MAX_SAMPLE_BYTES <= INLINE_BYTES
        };
        if !self.chunks.last().is_some_and(fits) {
            let bytes = Vec::with_capacity(MAX_SAMPLE_BYTES);
            self.chunks.push(Chunk { group, bytes });
            self.previous_time = 0;
            head |= STARTS_CHUNK;
        }
        let bytes = &mut self.chunks.last_mut().expect("a chunk is open").bytes;
        let step = sample.time - self.previous_time;
        self.previous_time = sample.time;
        bytes.push(head);
        encode_varint(((step << 1) ^ (step >> 63)).cast_unsigned(), bytes);
        bytes.extend_from_slice(&sample.value.to_le_bytes());
    }
}

/// The decoded chunks of one group.
pub struct GroupSamples {
    by_place: Vec<Vec<Sample>>,
    /// Only samples with these times are kept.
    times: Range<i64>,
    /// All that was decoded, with repeated samples.
    pub count: u64,
    pub bytes: u64,
}

impl GroupSamples {
    pub fn new(times: Range<i64>) -> GroupSamples {
        GroupSamples {
            by_place: vec![Vec::new(); GROUP_SERIES as usize],
            times,
            count: 0,
            bytes: 0,
        }
    }

    /// Adds the group's entries in the hot area whose sequence is below `end_sequence`.
    pub fn add_hot(
        &mut self,
        state: &impl State,
        tree: &str,
        group: u64,
        end_sequence: u64,
    ) -> Result<(), LayerError> {
        let Some(mut cursor) = state.cursor(tree)? else {
            return Ok(());
        };
        let end = pair_key(group, end_sequence);
        let mut at_entry = cursor.seek(&pair_key(group, 0))?;
        while at_entry && cursor.key() < &end[..] {
            self.add(&cursor.value().to_vec()?)?;
            at_entry = cursor.next()?;
        }
        Ok(())
    }

    pub fn add(&mut self, mut chunks: &[u8]) -> Result<(), LayerError> {
        self.bytes += chunks.len() as u64;
        let mut previous_time = 0;
        while !chunks.is_empty() {
            let taken = take_sample(&mut chunks, previous_time);
            let (place, sample) = taken.ok_or_else(|| malformed("a chunk of samples"))?;
            previous_time = sample.time;
            self.count += 1;
            if self.times.contains(&sample.time) {
                self.by_place[usize::from(place)].push(sample);
            }
        }
        Ok(())
    }

    /// Takes out the last write for each time of a series, sorted by time.
    pub fn take(&mut self, series: SeriesId) -> Vec<Sample> {
        let mut samples = std::mem::take(&mut self.by_place[usize::from(place_of(series))]);
        keep_last_writes(&mut samples);
        samples
    }
}

fn take_sample(chunks: &mut &[u8], previous_time: i64) -> Option<(u8, Sample)> {
    let head = chunks.try_get_u8().ok()?;
    let zigzag = decode_varint(chunks).ok()?;
    let value = chunks.try_get_f64_le().ok()?;
    let mut time = (zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed();
    if head & STARTS_CHUNK == 0 {
        time = time.checked_add(previous_time)?;
    }
    let place = head & !STARTS_CHUNK;
    let is_valid = u64::from(place) < GROUP_SERIES && ALL_TIMES.contains(&time);
    is_valid.then_some((place, Sample { time, value }))
}

/// Reads the unfolded samples of series in the order of their ids, and holds one group at a time.
pub struct Unfolded {
    inbox_tree: String,
    hot_tree: String,
    times: Range<i64>,
    /// The sequence and group of each chunk in the inbox. Read with the first group.
    inbox: Vec<(u64, u64)>,
    current: Option<(u64, GroupSamples)>,
}

impl Unfolded {
    pub fn new(collection: &Collection, times: Range<i64>) -> Unfolded {
        Unfolded {
            inbox_tree: collection.tree(Tree::Inbox),
            hot_tree: collection.tree(Tree::Hot),
            times,
            inbox: Vec::new(),
            current: None,
        }
    }

    /// As [`GroupSamples::take`].
    pub fn take(
        &mut self,
        state: &impl State,
        series: SeriesId,
        budget: &mut Budget,
    ) -> Result<Vec<Sample>, LayerError> {
        let group = group_of(series);
        match &mut self.current {
            Some((current, samples)) if *current == group => return Ok(samples.take(series)),
            Some(_) => {}
            None => self.list_inbox(state)?,
        }
        let mut samples = self.read_group(state, group)?;
        budget.spend_on_bytes(samples.bytes + size_of_val(&self.inbox[..]) as u64);
        let taken = samples.take(series);
        self.current = Some((group, samples));
        Ok(taken)
    }

    fn list_inbox(&mut self, state: &impl State) -> Result<(), LayerError> {
        let Some(mut cursor) = state.cursor(&self.inbox_tree)? else {
            return Ok(());
        };
        let mut at_entry = cursor.first()?;
        while at_entry {
            self.inbox.push(read_pair_key(cursor.key())?);
            at_entry = cursor.next()?;
        }
        Ok(())
    }

    fn read_group(&self, state: &impl State, group: u64) -> Result<GroupSamples, LayerError> {
        let mut samples = GroupSamples::new(self.times.clone());
        samples.add_hot(state, &self.hot_tree, group, u64::MAX)?;
        for &(sequence, _) in self.inbox.iter().filter(|(_, owner)| *owner == group) {
            let chunk = state.value(&self.inbox_tree, &pair_key(sequence, group))?;
            samples.add(&chunk.unwrap_or_default())?;
        }
        Ok(samples)
    }
}
