//! The trees of a text index. [Versions](calamus_indexing::Kind::VERSION) 1 and 2 have the same layout.
//!
//! | tree | key | value |
//! | --- | --- | --- |
//! | home | `totals`, `agenda` | [`Totals`], [`Agenda`] |
//! | `.keys` | a document's key | [`Numbered`] |
//! | `.numbers` | a document's number | its key |
//! | `.tail` | a document's number | its [terms](crate::document), until it is folded |
//! | `.segments` | the last number of a segment | [`PostingSegment`] |
//! | `.live` | a number divided by 512 | [a bit](live) for each folded document that still exists |
//! | `.postings0` to `.postings3` | a segment's id, a term, a number | a [chunk] of postings |
//!
//! Numbers in keys have 8 bytes, the most significant first. The structs are protobuf messages.

pub mod chunk;
pub mod live;
pub mod reader;
pub mod tail;

use calamus_engine::tree::btree::Cursor;
use calamus_replication::layer::{LayerError, LayerTxn, State};
use prost::Message;

use crate::kind::TextIndex;

pub const KEYS: &str = ".keys";
pub const NUMBERS: &str = ".numbers";
pub const TAIL: &str = ".tail";
pub const SEGMENTS: &str = ".segments";
pub const LIVE: &str = ".live";
/// Folds write the first *lane*, and each running merge has one of the others. So each appends to
/// its tree, which fills the leaves completely.
pub const LANES: [&str; 4] = [".postings0", ".postings1", ".postings2", ".postings3"];
pub const PARTS: &[&str] = &[
    KEYS, NUMBERS, TAIL, SEGMENTS, LIVE, LANES[0], LANES[1], LANES[2], LANES[3],
];

/// No index reaches this, and sums of such counts do not overflow.
const MAX_COUNT: u64 = 1 << 52;

/// What changes with each document.
#[derive(Message)]
pub struct Totals {
    /// Each written document takes the next number. The first is 1.
    #[prost(uint64, tag = "1")]
    pub last_number: u64,
    /// The sum of the lengths of all documents.
    #[prost(uint64, tag = "2")]
    pub words: u64,
    /// The sum of their [`tail::size`] in the tail.
    #[prost(uint64, tag = "3")]
    pub tail_bytes: u64,
    /// When the tail was last empty, by the monotonic clock of the leader of that time.
    #[prost(uint64, tag = "4")]
    pub tail_since_ms: u64,
}

/// What the index knows of a key.
#[derive(Message)]
pub struct Numbered {
    #[prost(uint64, tag = "1")]
    pub number: u64,
    /// In words.
    #[prost(uint64, tag = "2")]
    pub length: u64,
}

/// The postings of all documents after the previous segment, up to `last_number`. They never change.
#[derive(Clone, Copy, Message)]
pub struct PostingSegment {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(uint32, tag = "2")]
    pub lane: u32,
    #[prost(uint64, tag = "3")]
    pub last_number: u64,
    /// The size of its chunks.
    #[prost(uint64, tag = "4")]
    pub bytes: u64,
    /// Its documents that still exist.
    #[prost(uint64, tag = "5")]
    pub live: u64,
    /// Its deleted documents that may still have postings.
    #[prost(uint64, tag = "6")]
    pub dead: u64,
}

/// The unfinished work of the upkeep.
#[derive(Message)]
pub struct Agenda {
    #[prost(uint64, tag = "1")]
    pub last_segment_id: u64,
    /// Each has later segments than the one before it. Only the last one advances.
    #[prost(message, repeated, tag = "2")]
    pub merges: Vec<Merge>,
    /// Replaced segments, whose chunks are still to be removed.
    #[prost(message, repeated, tag = "3")]
    pub retired: Vec<PostingSegment>,
}

/// A running merge of the segments whose last numbers are from `first_input` to that of `output`.
#[derive(Message)]
pub struct Merge {
    #[prost(uint64, tag = "1")]
    pub first_input: u64,
    /// Its `live` counts the documents at the start of the merge.
    #[prost(message, required, tag = "2")]
    pub output: PostingSegment,
    /// All postings before this term and number are copied.
    #[prost(bytes = "vec", tag = "3")]
    pub next_term: Vec<u8>,
    #[prost(uint64, tag = "4")]
    pub next_number: u64,
}

/// A stored message.
pub trait Counted: Message + Default {
    /// The fields that are added to.
    fn counts(&self) -> impl Iterator<Item = u64>;
}

impl Counted for Totals {
    fn counts(&self) -> impl Iterator<Item = u64> {
        [self.last_number, self.words, self.tail_bytes].into_iter()
    }
}

impl Counted for Numbered {
    fn counts(&self) -> impl Iterator<Item = u64> {
        [self.length].into_iter()
    }
}

impl Counted for PostingSegment {
    fn counts(&self) -> impl Iterator<Item = u64> {
        [self.bytes, self.live, self.dead].into_iter()
    }
}

impl Counted for Agenda {
    fn counts(&self) -> impl Iterator<Item = u64> {
        let outputs = self.merges.iter().flat_map(|merge| merge.output.counts());
        outputs.chain([self.last_segment_id])
    }
}

/// A message that the home tree has once. It is missing until it is first saved.
pub trait Record: Counted {
    const KEY: &[u8];

    fn load(state: &impl State, index: &TextIndex) -> Result<Self, LayerError> {
        decode(&state.value(index.home(), Self::KEY)?.unwrap_or_default())
    }

    fn save(&self, txn: &mut LayerTxn<'_>, index: &TextIndex) -> Result<(), LayerError> {
        txn.put(index.home(), Self::KEY, &self.encode_to_vec())
    }
}

impl Record for Totals {
    const KEY: &[u8] = b"totals";
}

impl Record for Agenda {
    const KEY: &[u8] = b"agenda";
}

impl Numbered {
    pub fn find(
        state: &impl State,
        index: &TextIndex,
        key: &[u8],
    ) -> Result<Option<Numbered>, LayerError> {
        let value = state.value(&index.part(KEYS), key)?;
        value.as_deref().map(decode).transpose()
    }
}

impl PostingSegment {
    /// In the order of their numbers.
    pub fn all(state: &impl State, index: &TextIndex) -> Result<Vec<PostingSegment>, LayerError> {
        let mut cursor = cursor(state, index, SEGMENTS)?;
        let mut segments = Vec::new();
        while cursor.next()? {
            segments.push(decode(&cursor.value().to_vec()?)?);
        }
        Ok(segments)
    }

    /// The segment of a document, unless that is in the tail.
    pub fn holding(
        state: &impl State,
        index: &TextIndex,
        number: u64,
    ) -> Result<Option<PostingSegment>, LayerError> {
        let mut cursor = cursor(state, index, SEGMENTS)?;
        if !cursor.seek(&number.to_be_bytes())? {
            return Ok(None);
        }
        decode(&cursor.value().to_vec()?).map(Some)
    }

    pub fn save(&self, txn: &mut LayerTxn<'_>, index: &TextIndex) -> Result<(), LayerError> {
        let key = self.last_number.to_be_bytes();
        txn.put(&index.part(SEGMENTS), &key, &self.encode_to_vec())
    }

    /// The suffix of the tree that has its chunks.
    pub fn part(&self) -> Result<&'static str, LayerError> {
        let lane = LANES.get(self.lane as usize).copied();
        lane.ok_or_else(|| damaged("a segment names no lane"))
    }

    /// Writes further chunks, and counts their bytes.
    pub fn append(
        &mut self,
        txn: &mut LayerTxn<'_>,
        index: &TextIndex,
        chunks: &[chunk::Chunk],
    ) -> Result<(), LayerError> {
        let tree = index.part(self.part()?);
        for chunk in chunks {
            let key = [&self.id.to_be_bytes(), &chunk.key[..]].concat();
            txn.put(&tree, &key, &chunk.blocks)?;
            self.bytes += chunk.blocks.len() as u64;
        }
        Ok(())
    }
}

/// A cursor on one of the [`PARTS`].
pub fn cursor<'a, S: State>(
    state: &'a S,
    index: &TextIndex,
    part: &str,
) -> Result<Cursor<'a, S::Pages>, LayerError> {
    let cursor = state.cursor(&index.part(part))?;
    cursor.ok_or_else(|| damaged("a tree of an index is missing"))
}

/// The number of entries in one of the [`PARTS`].
pub fn count(state: &impl State, index: &TextIndex, part: &str) -> Result<u64, LayerError> {
    let tree = state.tree_info(&index.part(part))?;
    Ok(tree.map_or(0, |tree| tree.entries))
}

/// The number at the end of a key.
pub fn number_in(key: &[u8]) -> Result<u64, LayerError> {
    let bytes = key
        .last_chunk()
        .ok_or_else(|| damaged("a key lacks its number"))?;
    Ok(u64::from_be_bytes(*bytes))
}

fn decode<M: Counted>(bytes: &[u8]) -> Result<M, LayerError> {
    let message = M::decode(bytes).map_err(damaged)?;
    if message.counts().any(|count| count > MAX_COUNT) {
        return Err(damaged("a count is too large"));
    }
    Ok(message)
}

#[cold]
pub fn damaged(what: impl std::fmt::Display) -> LayerError {
    LayerError::unreadable("$text.derived", what)
}
