//! The format of parts and chunks. A part is one object that holds whole chunks. A chunk holds
//! about 1 MiB of pages or frames, and is compressed and checksummed on its own.
//!
//! ```text
//! part
//! offset  size  field (little endian)
//!      0     8  magic "CALPART1"
//!      8    32  backup id
//!     40     4  part number, from 1
//!     44     4  zero
//!     48        chunks
//!
//! chunk
//! offset  size  field (little endian)
//!      0     4  magic "CCK1"
//!      4     1  kind: 1 pages, 2 frames
//!      5     1  coding: 0 uncompressed, 1 one LZ4 block
//!      6     2  zero
//!      8     4  stored bytes
//!     12     4  raw bytes
//!     16     8  XXH3-64 of bytes 0..16 and the stored bytes
//!     24        stored bytes
//!
//! raw bytes of kind pages
//!      0     4  count of runs, at least 1
//!      4     4  zero
//!      8     8  each run: first page u32, count u32; ascending
//!               the pages of all runs, 8192 bytes each, as read from the data file
//!
//! raw bytes of kind frames
//!               whole frames as in the journal, padding included (see [`crate::journal::format`])
//! ```
//!
//! A chunk that LZ4 cannot shrink is stored uncompressed. Frames are never split, so a large frame
//! gives a large chunk. The manifest holds the hash of each part. The part header identifies a part
//! that no manifest lists.

use bytes::Bytes;
use calamus_disk::ids::PageNumber;
use calamus_disk::le::{u32_at, u64_at};
use xxhash_rust::xxh3::Xxh3;

use super::id::BackupId;
use crate::journal::{FRAME_ALIGNMENT_BYTES, Frame, FrameHeader, MAX_PAYLOAD_BYTES, frame_bytes};
use crate::tree::page::PAGE_BYTES;

pub(super) const PART_HEADER_BYTES: usize = 48;
pub(super) const CHUNK_HEADER_BYTES: usize = 24;
/// The largest uncompressed chunk: enough for the largest frame. The writer's limit for pages is
/// lower.
pub(super) const MAX_RAW_BYTES: usize = (MAX_PAYLOAD_BYTES + 4096).next_multiple_of(4096);

const MAGIC: [u8; 4] = *b"CCK1";
const SUM_OFFSET: usize = 16;
const _: () = assert!(
    SUM_OFFSET + 8 == CHUNK_HEADER_BYTES && frame_bytes(MAX_PAYLOAD_BYTES) <= MAX_RAW_BYTES
);

pub(super) fn part_header(id: &BackupId, number: usize) -> [u8; PART_HEADER_BYTES] {
    let number = u32::try_from(number).expect("part numbers fit 32 bits");
    let mut header = [0; PART_HEADER_BYTES];
    header[..8].copy_from_slice(b"CALPART1");
    header[8..40].copy_from_slice(id.as_str().as_bytes());
    header[40..44].copy_from_slice(&number.to_le_bytes());
    header
}

/// The kind of a chunk's contents.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ChunkKind {
    Pages = 1,
    Frames = 2,
}

/// A parsed header whose checksum is not yet verified.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct ChunkHeader {
    pub(super) kind: ChunkKind,
    compressed: bool,
    pub(super) stored_bytes: usize,
    raw_bytes: usize,
    sum: u64,
}

/// The uncompressed contents of a chunk. Space for the header is reserved in front, so that storing
/// them uncompressed needs no copy.
pub(super) struct RawChunk(Vec<u8>);

impl Default for RawChunk {
    fn default() -> Self {
        Self::with_capacity(0)
    }
}

impl RawChunk {
    fn with_capacity(bytes: usize) -> Self {
        let mut buffer = Vec::with_capacity(CHUNK_HEADER_BYTES + bytes);
        buffer.resize(CHUNK_HEADER_BYTES, 0);
        Self(buffer)
    }

    pub(super) fn len(&self) -> usize {
        self.0.len() - CHUNK_HEADER_BYTES
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(super) fn push(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    pub(super) fn push_frame(&mut self, frame: &Frame) {
        self.push(frame.header());
        self.push(frame.payload().bytes());
        let padded_bytes = self.len().next_multiple_of(FRAME_ALIGNMENT_BYTES);
        self.0.resize(CHUNK_HEADER_BYTES + padded_bytes, 0);
    }

    fn bytes(&self) -> &[u8] {
        &self.0[CHUNK_HEADER_BYTES..]
    }
}

pub(super) fn encode(kind: ChunkKind, raw: RawChunk, compress: bool) -> Vec<u8> {
    let raw_bytes = raw.len();
    assert!(raw_bytes <= MAX_RAW_BYTES, "a chunk of {raw_bytes} bytes");
    let shorter = if compress { try_compress(&raw) } else { None };
    let compressed = shorter.is_some();
    let mut bytes = shorter.unwrap_or(raw.0);

    let (header, stored) = bytes.split_at_mut(CHUNK_HEADER_BYTES);
    let length = |bytes: usize| u32::try_from(bytes).expect("bounded").to_le_bytes();
    header[..4].copy_from_slice(&MAGIC);
    header[4] = kind as u8;
    header[5] = u8::from(compressed);
    header[8..12].copy_from_slice(&length(stored.len()));
    header[12..16].copy_from_slice(&length(raw_bytes));
    let sum = checksum_of(&header[..SUM_OFFSET], stored);
    header[SUM_OFFSET..].copy_from_slice(&sum.to_le_bytes());
    bytes
}

/// Compresses `raw`, leaving space for the header. Returns `None` if that saves nothing.
fn try_compress(raw: &RawChunk) -> Option<Vec<u8>> {
    let most = lz4_flex::block::get_maximum_output_size(raw.len());
    let mut bytes = vec![0; CHUNK_HEADER_BYTES + most];
    let compressed = lz4_flex::block::compress_into(raw.bytes(), &mut bytes[CHUNK_HEADER_BYTES..]);
    let length = compressed.expect("the buffer has the maximum output size");
    bytes.truncate(CHUNK_HEADER_BYTES + length);
    (length < raw.len()).then_some(bytes)
}

fn checksum_of(header: &[u8], stored: &[u8]) -> u64 {
    let mut sum = Xxh3::new();
    sum.update(header);
    sum.update(stored);
    sum.digest()
}

impl ChunkHeader {
    /// Parses a header. [`Self::open`] verifies its checksum.
    pub(super) fn parse(bytes: &[u8; CHUNK_HEADER_BYTES]) -> Result<Self, &'static str> {
        if bytes[..4] != MAGIC {
            return Err("wrong chunk magic");
        }
        let kind = match bytes[4] {
            1 => ChunkKind::Pages,
            2 => ChunkKind::Frames,
            _ => return Err("unknown chunk kind"),
        };
        let stored_bytes = u32_at(bytes, 8) as usize;
        let raw_bytes = u32_at(bytes, 12) as usize;
        let lengths_fit = match bytes[5] {
            0 => stored_bytes == raw_bytes,
            1 => stored_bytes < raw_bytes,
            _ => return Err("unknown chunk coding"),
        };
        let is_in_range = (1..=MAX_RAW_BYTES).contains(&raw_bytes);
        if !lengths_fit || !is_in_range || bytes[6..8] != [0; 2] {
            return Err("invalid chunk lengths");
        }
        Ok(Self {
            kind,
            compressed: bytes[5] == 1,
            stored_bytes,
            raw_bytes,
            sum: u64_at(bytes, SUM_OFFSET),
        })
    }

    /// Verifies the checksum and returns the uncompressed contents.
    pub(super) fn open(
        &self,
        header: &[u8; CHUNK_HEADER_BYTES],
        stored: &Bytes,
    ) -> Result<Bytes, String> {
        assert_eq!(
            stored.len(),
            self.stored_bytes,
            "the caller reads as much as the header says"
        );
        if checksum_of(&header[..SUM_OFFSET], stored) != self.sum {
            return Err("a chunk does not match its checksum".into());
        }
        if !self.compressed {
            return Ok(stored.clone());
        }
        let mut raw = vec![0; self.raw_bytes];
        match lz4_flex::block::decompress_into(stored, &mut raw) {
            Ok(length) if length == raw.len() => Ok(raw.into()),
            Ok(length) => Err(format!(
                "a chunk has {length} bytes and should have {}",
                raw.len()
            )),
            Err(error) => Err(format!("a chunk cannot be decompressed: {error}")),
        }
    }
}

/// Collects runs of pages for one chunk.
#[derive(Default)]
pub(super) struct PageBuffer {
    runs: Vec<(PageNumber, u32)>,
    pages: Vec<Bytes>,
    bytes: usize,
}

impl PageBuffer {
    /// Adds a run. Runs must be added in ascending order.
    pub(super) fn push(&mut self, first: PageNumber, bytes: Bytes) {
        let count = u32::try_from(bytes.len() / PAGE_BYTES).expect("page counts fit 32 bits");
        match self.runs.last_mut() {
            Some((start, length)) if start.0 + *length == first.0 => *length += count,
            last => {
                assert!(
                    last.is_none_or(|(start, length)| start.0 + *length < first.0),
                    "pages ascend"
                );
                self.runs.push((first, count));
            }
        }
        self.bytes += bytes.len();
        self.pages.push(bytes);
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The page after the last run.
    pub(super) fn end(&self) -> Option<PageNumber> {
        self.runs
            .last()
            .map(|(first, count)| PageNumber(first.0 + count))
    }

    /// Encodes the runs and empties the buffer.
    pub(super) fn take(&mut self) -> RawChunk {
        let Self { runs, pages, bytes } = std::mem::take(self);
        let mut raw = RawChunk::with_capacity(8 + runs.len() * 8 + bytes);
        raw.push(&u32::try_from(runs.len()).expect("bounded").to_le_bytes());
        raw.push(&[0; 4]);
        for (first, count) in runs {
            raw.push(&first.0.to_le_bytes());
            raw.push(&count.to_le_bytes());
        }
        for run in &pages {
            raw.push(run);
        }
        raw
    }
}

/// Runs of consecutive pages: the number of the first page, and the bytes of all pages.
pub(super) type PageRuns = Vec<(PageNumber, Bytes)>;

/// Decodes a chunk of pages.
pub(super) fn pages_of(raw: &Bytes) -> Result<PageRuns, &'static str> {
    const BAD: &str = "invalid page runs in a chunk";
    let read_u32 = |at: usize| {
        if at + 4 > raw.len() {
            return Err(BAD);
        }
        Ok(u32_at(raw, at))
    };
    let count = read_u32(0)? as usize;
    if count == 0 || read_u32(4)? != 0 {
        return Err(BAD);
    }

    let table_bytes = count.checked_mul(8).ok_or(BAD)?;
    let mut at = table_bytes.checked_add(8).ok_or(BAD)?;
    let mut runs = Vec::new();
    let mut free_from = 0;
    for run in 0..count {
        let first = read_u32(8 + run * 8)?;
        let pages = read_u32(12 + run * 8)?;
        if pages == 0 || first < free_from {
            return Err(BAD);
        }
        free_from = first.checked_add(pages).ok_or(BAD)?;

        let end = at + pages as usize * PAGE_BYTES;
        if end > raw.len() {
            return Err(BAD);
        }
        runs.push((PageNumber(first), raw.slice(at..end)));
        at = end;
    }
    if at == raw.len() { Ok(runs) } else { Err(BAD) }
}

/// Decodes a chunk of frames and verifies each frame's checksums.
pub(super) fn frames_of(raw: &Bytes) -> Result<Vec<Frame>, String> {
    let mut frames = Vec::new();
    let mut at = 0;
    while at < raw.len() {
        let header = FrameHeader::parse(&raw[at..]).map_err(|error| error.to_string())?;
        let start = at + header.bytes().len();
        let end = at + header.frame_bytes();
        let payload = start..start + header.payload_bytes();
        if end > raw.len() || raw[payload.end..end].iter().any(|byte| *byte != 0) {
            return Err(format!(
                "frame {} overruns its chunk or has invalid padding",
                header.log_id
            ));
        }
        let frame = header
            .with_payload(raw.slice(payload))
            .map_err(|error| error.to_string())?;
        frames.push(frame);
        at = end;
    }
    Ok(frames)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::journal::{CHAIN_START, FrameKind, Payload};
    use calamus_disk::ids::LogId;

    fn read(bytes: &[u8]) -> Result<(ChunkKind, Bytes), String> {
        let header = bytes.first_chunk().expect("a header");
        let chunk = ChunkHeader::parse(header)?;
        if bytes.len() != CHUNK_HEADER_BYTES + chunk.stored_bytes {
            return Err("wrong length".into());
        }
        let stored = Bytes::copy_from_slice(&bytes[CHUNK_HEADER_BYTES..]);
        Ok((chunk.kind, chunk.open(header, &stored)?))
    }

    fn raw_of(bytes: &[u8]) -> RawChunk {
        let mut raw = RawChunk::default();
        raw.push(bytes);
        raw
    }

    fn some_pages() -> Bytes {
        let mut pages = PageBuffer::default();
        pages.push(PageNumber(3), Bytes::from_static(&[1; 2 * PAGE_BYTES]));
        pages.push(PageNumber(5), Bytes::from_static(&[2; PAGE_BYTES]));
        pages.push(PageNumber(9), Bytes::from_static(&[3; PAGE_BYTES]));
        assert_eq!(
            (pages.end(), pages.bytes()),
            (Some(PageNumber(10)), 4 * PAGE_BYTES)
        );
        Bytes::copy_from_slice(pages.take().bytes())
    }

    #[test]
    fn golden_part_header() {
        let id = BackupId::parse("20261126t222254.123456z-1a2b3c4d").unwrap();
        assert_eq!(
            &part_header(&id, 0x0102),
            b"CALPART120261126t222254.123456z-1a2b3c4d\x02\x01\0\0\0\0\0\0"
        );
        assert_eq!(
            id.part_name(7),
            "20261126t222254.123456z-1a2b3c4d/part-000007"
        );
    }

    #[test]
    fn golden_bytes() {
        let frame = Frame::encode(
            FrameKind::Blank,
            LogId::new(1, 2),
            None,
            CHAIN_START,
            Payload::new(Bytes::new()),
        );
        let mut raw = RawChunk::default();
        raw.push_frame(&frame);
        let bytes = encode(ChunkKind::Frames, raw_of(raw.bytes()), false);
        assert_eq!(&bytes[..16], b"CCK1\x02\x00\0\0\x48\0\0\0\x48\0\0\0");
        assert_eq!(
            &bytes[16..24],
            &checksum_of(&bytes[..16], raw.bytes()).to_le_bytes()
        );
        assert_eq!(&bytes[24..], frame.header());
        let packed = encode(ChunkKind::Pages, raw_of(&some_pages()), true);
        assert_eq!(&packed[..8], b"CCK1\x01\x01\0\0");
        assert_eq!(&packed[12..16], &(8 + 2 * 8 + 4 * 8192_u32).to_le_bytes());
        assert!(packed.len() < 400, "{}", packed.len());
        assert_eq!(
            &some_pages()[..24],
            b"\x02\0\0\0\0\0\0\0\x03\0\0\0\x03\0\0\0\x09\0\0\0\x01\0\0\0"
        );
    }

    #[test]
    fn pages_and_frames_round_trip() {
        for compress in [false, true] {
            let (kind, raw) =
                read(&encode(ChunkKind::Pages, raw_of(&some_pages()), compress)).expect("sound");
            assert_eq!((kind, &raw), (ChunkKind::Pages, &some_pages()));
            let runs = pages_of(&raw).expect("sound");
            let found: Vec<_> = runs
                .iter()
                .map(|(first, bytes)| (first.0, bytes.len() / PAGE_BYTES))
                .collect();
            assert_eq!(found, [(3, 3), (9, 1)]);
        }
        let mut raw = RawChunk::default();
        let frames: Vec<Frame> = (0..5_usize)
            .map(|index| {
                let payload = Payload::new(vec![index as u8; index * 3].into());
                Frame::encode(
                    FrameKind::Membership,
                    LogId::new(1, index as u64),
                    None,
                    CHAIN_START,
                    payload,
                )
            })
            .collect();
        frames.iter().for_each(|frame| raw.push_frame(frame));
        assert_eq!(frames_of(&Bytes::copy_from_slice(raw.bytes())), Ok(frames));
        // Incompressible data is stored uncompressed.
        let mut state = 1_u64;
        let noise: Vec<u8> = std::iter::repeat_with(|| {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            (state >> 56) as u8
        })
        .take(5_000)
        .collect();
        let bytes = encode(ChunkKind::Frames, raw_of(&noise), true);
        assert_eq!(
            (bytes.len(), bytes[5]),
            (CHUNK_HEADER_BYTES + noise.len(), 0)
        );
    }

    #[test]
    fn every_changed_byte_is_found() {
        let bytes = encode(ChunkKind::Pages, raw_of(&some_pages()), true);
        for offset in 0..bytes.len() {
            for bit in [0x01, 0x80] {
                let mut bad = bytes.clone();
                bad[offset] ^= bit;
                assert!(read(&bad).is_err(), "byte {offset}");
            }
        }
    }

    #[test]
    fn a_chunk_that_is_shorter_than_its_header_says_is_rejected() {
        let mut bytes = encode(ChunkKind::Frames, raw_of(&[7; 1_000]), true);
        let (header, stored) = bytes.split_at_mut(CHUNK_HEADER_BYTES);
        header[12..16].copy_from_slice(&1_001_u32.to_le_bytes());
        let sum = checksum_of(&header[..SUM_OFFSET], stored);
        header[SUM_OFFSET..].copy_from_slice(&sum.to_le_bytes());
        assert_eq!(
            read(&bytes).unwrap_err(),
            "a chunk has 1000 bytes and should have 1001"
        );
    }

    #[test]
    fn invalid_page_runs_are_rejected() {
        let good = some_pages();
        for cut in [0, 3, 8, 23, 24, good.len() - 1] {
            assert!(pages_of(&good.slice(..cut)).is_err(), "{cut} bytes");
        }
        for (at, byte) in [
            (0, 0),
            (0, 1),
            (0, 3),
            (3, 255),
            (4, 1),
            (12, 0),
            (15, 255),
            (16, 5),
            (20, 2),
        ] {
            let mut bad = good.to_vec();
            bad[at] = byte;
            assert!(pages_of(&bad.into()).is_err(), "byte {at}");
        }
    }
}
