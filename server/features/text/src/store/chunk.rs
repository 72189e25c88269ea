//! The bytes of postings. A *posting* says where one term occurs in one document.
//!
//! A segment's postings are sorted by term and number, and cut into *chunks* of equal size. So rare
//! terms share an entry of the tree, and a search can skip most chunks of a common one. The postings
//! of one term in one chunk are a *block*.
//!
//! ```text
//! key       the term and the number of the chunk's last posting
//! chunk     block ...
//! block     size of the term | term | count of postings | their size | posting ...
//! posting   number - previous number in the block | length of the document | position ...
//! position  2 * (position - previous position), + 1 unless it is the last
//! ```
//!
//! All integers of a chunk are protobuf's varints. A posting repeats the length of its document, so
//! that a score needs no lookup.

use std::mem;
use std::ops::Range;

use bytes::Bytes;
use calamus_replication::layer::LayerError;
use prost::encoding::{decode_varint, encode_varint};

use super::damaged;

/// A chunk ends when it has this size. Eight of them then fill a leaf.
const CHUNK_BYTES: usize = 950;

#[derive(Clone, Default)]
pub struct Chunk {
    /// Without the id of the segment.
    pub key: Vec<u8>,
    pub blocks: Bytes,
}

pub fn key(term: &[u8], number: u64) -> Vec<u8> {
    [term, &number.to_be_bytes()].concat()
}

/// Makes chunks of postings that arrive in their order.
#[derive(Default)]
pub struct Writer {
    chunks: Vec<Chunk>,
    /// The finished blocks of the open chunk. The other fields are the open block.
    blocks: Vec<u8>,
    term: Vec<u8>,
    postings: Vec<u8>,
    count: u64,
    last_number: u64,
}

impl Writer {
    /// Adds a posting with at least one position. They must ascend.
    pub fn push(
        &mut self,
        term: &[u8],
        number: u64,
        length: u64,
        positions: impl Iterator<Item = u64>,
    ) {
        if self.term != term {
            self.end_block();
            term.clone_into(&mut self.term);
        }
        let previous_number = if self.count == 0 { 0 } else { self.last_number };
        encode_varint(number.wrapping_sub(previous_number), &mut self.postings);
        encode_varint(length, &mut self.postings);
        let mut positions = positions.peekable();
        let mut previous = 0;
        while let Some(position) = positions.next() {
            let has_more = u64::from(positions.peek().is_some());
            encode_varint(2 * (position - previous) + has_more, &mut self.postings);
            previous = position;
        }
        self.count += 1;
        self.last_number = number;
        if self.blocks.len() + self.term.len() + self.postings.len() >= CHUNK_BYTES {
            self.end_chunk();
        }
    }

    pub fn finish(mut self) -> Vec<Chunk> {
        if self.count > 0 {
            self.end_chunk();
        }
        self.chunks
    }

    fn end_block(&mut self) {
        if self.count == 0 {
            return;
        }
        encode_varint(self.term.len() as u64, &mut self.blocks);
        self.blocks.extend_from_slice(&self.term);
        encode_varint(mem::take(&mut self.count), &mut self.blocks);
        encode_varint(self.postings.len() as u64, &mut self.blocks);
        self.blocks.append(&mut self.postings);
    }

    fn end_chunk(&mut self) {
        self.end_block();
        self.chunks.push(Chunk {
            key: key(&self.term, self.last_number),
            blocks: Bytes::copy_from_slice(&self.blocks),
        });
        self.blocks.clear();
    }
}

/// Where the parts of a block are in its chunk.
pub struct Header {
    pub term: Range<usize>,
    count: u64,
    pub postings: Range<usize>,
}

impl Header {
    pub fn read(chunk: &[u8], mut offset: usize) -> Option<Header> {
        Some(Header {
            term: sized(chunk, &mut offset)?,
            count: varint(chunk, &mut offset)?,
            postings: sized(chunk, &mut offset)?,
        })
    }
}

/// A block, and a place at one of its postings.
pub struct Block {
    chunk: Bytes,
    header: Header,
    /// If the block ends its chunk: its last number. The term may continue in the next chunk.
    pub continues_after: Option<u64>,
    pub number: u64,
    /// The length of the document, in words.
    pub length: u64,
    /// How often the document has the term.
    pub frequency: u64,
    positions: Range<usize>,
}

impl Block {
    /// Begins at the first posting.
    pub fn open(chunk: &Chunk, header: Header) -> Result<Block, LayerError> {
        let ends_chunk = header.postings.end == chunk.blocks.len();
        let mut block = Block {
            chunk: chunk.blocks.clone(),
            continues_after: ends_chunk.then_some(super::number_in(&chunk.key)?),
            number: 0,
            length: 0,
            frequency: 0,
            positions: header.postings.start..header.postings.start,
            header,
        };
        block.read_posting().ok_or_else(malformed)?;
        Ok(block)
    }

    pub fn term(&self) -> &[u8] {
        &self.chunk[self.header.term.clone()]
    }

    /// The number of its postings.
    pub fn count(&self) -> u64 {
        self.header.count
    }

    pub fn size_bytes(&self) -> usize {
        self.header.postings.end - self.header.term.start
    }

    /// Moves to the next posting, and returns whether there is one.
    #[inline]
    pub fn advance(&mut self) -> Result<bool, LayerError> {
        if self.positions.end == self.header.postings.end {
            return Ok(false);
        }
        self.read_posting().ok_or_else(malformed)?;
        Ok(true)
    }

    /// The positions of the current posting, in ascending order.
    pub fn positions(&self) -> impl Iterator<Item = u64> {
        let bytes = &self.chunk[self.positions.clone()];
        let mut offset = 0;
        let mut position = 0_u64;
        std::iter::from_fn(move || {
            position = position.checked_add(varint(bytes, &mut offset)? / 2)?;
            Some(position)
        })
    }

    #[inline]
    fn read_posting(&mut self) -> Option<()> {
        let bytes = &self.chunk[..self.header.postings.end];
        let mut offset = self.positions.end;
        self.number = self.number.checked_add(varint(bytes, &mut offset)?)?;
        self.length = varint(bytes, &mut offset)?;
        let start = offset;
        self.frequency = 1;
        while varint(bytes, &mut offset)? % 2 == 1 {
            self.frequency += 1;
        }
        self.positions = start..offset;
        Some(())
    }
}

pub fn malformed() -> LayerError {
    damaged("a chunk of postings is malformed")
}

/// A search spends most of its time here, and most numbers have one byte. That case must stay small
/// enough to be inlined.
#[inline]
fn varint(bytes: &[u8], offset: &mut usize) -> Option<u64> {
    let first = *bytes.get(*offset)?;
    if first < 0x80 {
        *offset += 1;
        return Some(u64::from(first));
    }
    let (value, length) = long_varint(&bytes[*offset..])?;
    *offset += length;
    Some(value)
}

/// The number at the start of `bytes`, and how many bytes it takes.
#[inline(never)]
fn long_varint(bytes: &[u8]) -> Option<(u64, usize)> {
    let mut rest = bytes;
    let value = decode_varint(&mut rest).ok()?;
    Some((value, bytes.len() - rest.len()))
}

/// Reads a size, and passes so many bytes.
fn sized(bytes: &[u8], offset: &mut usize) -> Option<Range<usize>> {
    let size = usize::try_from(varint(bytes, offset)?).ok()?;
    let start = *offset;
    *offset = start.checked_add(size)?;
    (*offset <= bytes.len()).then_some(start..*offset)
}
