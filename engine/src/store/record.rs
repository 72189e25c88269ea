//! The record format: the changes of one batch, as the payload of a frame.
//!
//! ```text
//! offset  size  field (little endian)
//!      0     4  magic "CREC"
//!      4     2  format version: 2; 3 in the record of a promotion; 4 or 5 in one that raises page 0 to it
//!      6     2  zero
//!      8     8  builds on: the txn id of the state that it changes
//!     16     8  first txn id
//!     24     8  last txn id
//!     32     8  timeline
//!     40     8  wall time, microseconds since 1970
//!     48    16  digest of the state after it
//!     64    16  digest of the state that it changes
//!     80     4  count of freed runs
//!     84     4  count of full images
//!     88     4  count of diffs
//!     92     4  count of tree names
//!     96     4  count of operations
//!    100     4  zero
//!    104        freed runs: first page u32, count u32; ascending
//!               numbers of the pages with full images, u32 each, ascending
//!               full images, 8192 bytes each, in that order
//!               diffs: page u32, count of ranges u16, zero u16; each range: offset u16, length u16, bytes
//!               tree names: length u16, bytes
//!               operations: see below
//! ```
//!
//! The base digest distinguishes two states with the same txn id. A batch that was staged on top of
//! one that never commits is therefore void, even if the txn ids match.
//!
//! A page has a full image if this batch allocated it or wrote a long value into it, or if a diff
//! would save too little. Otherwise it has a diff. A long value of one page may also be a diff that
//! covers all of the value. No page appears twice. The ranges of a diff
//! ascend and do not overlap, so replaying a diff twice, or onto a torn page, gives the same bytes.
//!
//! # Operations
//!
//! The operations describe each transaction for change feeds. No replica executes them.
//!
//! ```text
//! txn u32 (counted from the batch's first), kind u8, where u8, tree u16 (index of a name, u16::MAX for none),
//! key length u16, key, then by `where`:
//!   0 none
//!   1 inline: length u32, bytes     (the value was overwritten within the batch, so no page holds it)
//!   2 span:   offset u32, length u32 of the value in the record
//!   3 run:    offset u32 of the first full image, length u32 of the value: bytes 16.. of each image, image by image
//! kinds: 1 put, 2 delete, 3 delete range (key = start; inline = bounds and end), 4 create tree, 5 drop tree,
//!        6 rename tree (inline = the new name), 7 add value, 8 remove value (of a multi-value tree; inline = the value),
//!        9 create multi-value tree, 10 remove values (inline = one byte of bounds as a deleted range has it, the length
//!        of the start as u16, start, end)
//! ```

use bytes::{Bytes, BytesMut};
use calamus_disk::ids::{Digest, NEVER_REACHED, PageNumber, Timeline, TxnId};
use calamus_disk::le::{u16_at, u32_at, u64_at, u128_at};

pub use crate::store::patch::RANGE_HEADER_BYTES;
use crate::store::{AppliedState, patch};
use crate::tree::page::superblock::Superblock;
use crate::tree::page::{PAGE_BYTES, Page};

/// The size of a record's fixed part, in bytes.
pub const RECORD_HEADER_BYTES: usize = 104;
/// The size of a diff's header, in bytes.
pub const DIFF_HEADER_BYTES: usize = 8;

const MAGIC: [u8; 4] = *b"CREC";
const FORMAT_VERSION: u16 = 2;
/// The version of a record that changes the timeline in the middle of a log. Its layout is the same.
/// A program that knows only version 2 would skip it as void, and so must stop at it.
const PROMOTION_VERSION: u16 = 3;
/// A record that raises the format of the database has that format as its version. Its layout is the
/// same too. An older program must stop at it: see `txn/format.rs`.
const NEWEST_VERSION: u16 = crate::tree::page::superblock::NEWEST_FORMAT as u16;

/// The fixed part of a record, without the counts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct RecordHeader {
    /// The txn id of the state that the record changes.
    pub builds_on: TxnId,
    /// The first txn id of the batch.
    pub first_txn: TxnId,
    /// The last txn id of the batch.
    pub last_txn: TxnId,
    /// The timeline on which it was created.
    pub timeline: Timeline,
    /// Microseconds since 1970. Goes back only if a clock is set back by over 2 s.
    pub wall_time_micros: u64,
    /// The digest of the state after it.
    pub digest: Digest,
    /// The digest of the state that it changes.
    pub base_digest: Digest,
}

impl RecordHeader {
    /// Whether the record builds on `state`. If not, it is void. Applying, recovery, seeding and
    /// checking all use this test, so all nodes agree. The digest covers the timeline in page 0.
    #[must_use]
    pub fn builds_on(&self, state: &AppliedState) -> bool {
        self.builds_on == state.txn_id && self.base_digest == state.digest
    }
}

/// Builds a record front to back.
pub struct RecordWriter {
    bytes: BytesMut,
}

/// How many items each section has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Counts {
    pub freed: u32,
    pub full: u32,
    pub diffs: u32,
    pub names: u32,
    pub operations: u32,
}

impl RecordWriter {
    /// Starts a record of about `capacity` bytes.
    pub(crate) fn new(capacity: usize) -> Self {
        let mut bytes = BytesMut::with_capacity(capacity);
        bytes.resize(RECORD_HEADER_BYTES, 0);
        Self { bytes }
    }

    /// The bytes written so far.
    pub(crate) fn len(&self) -> usize {
        self.bytes.len()
    }

    #[inline]
    pub(crate) fn put(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    #[inline]
    pub(crate) fn put_u16(&mut self, number: usize) {
        let number = u16::try_from(number).expect("fits by construction");
        self.put(&number.to_le_bytes());
    }

    #[inline]
    pub(crate) fn put_u32(&mut self, number: usize) {
        let number = u32::try_from(number).expect("fits by construction");
        self.put(&number.to_le_bytes());
    }

    /// Fills in the header. The result wastes at most a quarter of its length in capacity, because
    /// the frame cache counts only lengths.
    pub(crate) fn finish(mut self, header: &RecordHeader, counts: Counts) -> Bytes {
        let fixed = &mut self.bytes[..RECORD_HEADER_BYTES];
        fixed[0..4].copy_from_slice(&MAGIC);
        fixed[4..6].copy_from_slice(&FORMAT_VERSION.to_le_bytes());
        fixed[8..16].copy_from_slice(&header.builds_on.0.to_le_bytes());
        fixed[16..24].copy_from_slice(&header.first_txn.0.to_le_bytes());
        fixed[24..32].copy_from_slice(&header.last_txn.0.to_le_bytes());
        fixed[32..40].copy_from_slice(&header.timeline.0.to_le_bytes());
        fixed[40..48].copy_from_slice(&header.wall_time_micros.to_le_bytes());
        fixed[48..64].copy_from_slice(&header.digest.0.to_le_bytes());
        fixed[64..80].copy_from_slice(&header.base_digest.0.to_le_bytes());
        fixed[80..84].copy_from_slice(&counts.freed.to_le_bytes());
        fixed[84..88].copy_from_slice(&counts.full.to_le_bytes());
        fixed[88..92].copy_from_slice(&counts.diffs.to_le_bytes());
        fixed[92..96].copy_from_slice(&counts.names.to_le_bytes());
        fixed[96..100].copy_from_slice(&counts.operations.to_le_bytes());

        if self.bytes.capacity() > self.bytes.len() / 4 * 5 + 256 {
            return Bytes::copy_from_slice(&self.bytes);
        }
        self.bytes.freeze()
    }
}

/// Why bytes are not a record.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("bad record at byte {offset}: {what}")]
#[non_exhaustive]
pub struct RecordError {
    /// Where, in bytes from the record's start.
    pub offset: usize,
    /// What is wrong.
    pub what: &'static str,
}

/// A validated record. Page contents stay in the frame and are referenced by offset.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Record {
    /// The fixed part.
    pub header: RecordHeader,
    /// The runs of pages that it frees, as (first page, count).
    pub freed: Vec<(PageNumber, u32)>,
    /// Pages with full images, and where the image starts in the record.
    pub full: Vec<(PageNumber, usize)>,
    /// Pages with diffs.
    pub diffs: Vec<PageDiff>,
    /// The names of the trees that the operations refer to.
    pub trees: Vec<String>,
    /// What the transactions did, in order.
    pub operations: Vec<OperationView>,
}

/// The diff of one page.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PageDiff {
    /// The page.
    pub page: PageNumber,
    /// Each changed range, as (offset in the page, byte range in the record).
    pub ranges: Vec<(usize, std::ops::Range<usize>)>,
    /// Where the ranges are in the record, with their headers.
    encoded: std::ops::Range<usize>,
}

impl PageDiff {
    /// Copies the changed bytes into `page`. `record` must be the bytes that this diff was decoded
    /// from.
    pub(crate) fn patch(&self, record: &[u8], page: &mut Page) {
        patch::apply(self.encoded_in(record), page);
    }

    /// The ranges with their headers. `record` is as for [`Self::patch`].
    pub(crate) fn encoded_in<'r>(&self, record: &'r [u8]) -> &'r [u8] {
        &record[self.encoded.clone()]
    }
}

/// What decoding lists. It validates everything in either case.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Listing {
    Everything,
    /// Neither operations nor the ranges of diffs, which cost an allocation each. Enough for
    /// [`PageDiff::patch`].
    Pages,
}

/// A bounds-checked cursor over little-endian fields. Its errors carry the current offset.
pub(super) struct FieldReader<'a> {
    pub bytes: &'a [u8],
    pub at: usize,
}

impl<'a> FieldReader<'a> {
    pub fn fail<T>(&self, what: &'static str) -> Result<T, RecordError> {
        Err(RecordError {
            offset: self.at,
            what,
        })
    }

    pub fn ensure(&self, condition: bool, what: &'static str) -> Result<(), RecordError> {
        if condition { Ok(()) } else { self.fail(what) }
    }

    pub fn ensure_end(&self) -> Result<(), RecordError> {
        self.ensure(self.at == self.bytes.len(), "bytes after its end")
    }

    pub fn take(&mut self, count: usize) -> Result<&'a [u8], RecordError> {
        let Some(part) = self.bytes[self.at..].get(..count) else {
            return self.fail("it ends too early");
        };
        self.at += count;
        Ok(part)
    }

    pub fn u8(&mut self) -> Result<u8, RecordError> {
        Ok(self.take(1)?[0])
    }

    fn u16(&mut self) -> Result<u16, RecordError> {
        Ok(u16_at(self.take(2)?, 0))
    }

    pub fn u32(&mut self) -> Result<u32, RecordError> {
        Ok(u32_at(self.take(4)?, 0))
    }

    pub fn u64(&mut self) -> Result<u64, RecordError> {
        Ok(u64_at(self.take(8)?, 0))
    }

    pub fn u128(&mut self) -> Result<u128, RecordError> {
        Ok(u128_at(self.take(16)?, 0))
    }

    /// A string with a `u16` length. Fails with `not_utf8` if it is not valid UTF-8.
    pub fn string(&mut self, not_utf8: &'static str) -> Result<String, RecordError> {
        let length = usize::from(self.u16()?);
        String::from_utf8(self.take(length)?.to_vec()).or_else(|_| self.fail(not_utf8))
    }

    /// A count of items of at least `item_bytes` each. Fails if the record is too short to hold
    /// them.
    fn count(&mut self, item_bytes: usize) -> Result<usize, RecordError> {
        let count = self.u32()? as usize;
        self.ensure(
            count <= self.bytes.len() / item_bytes,
            "a count larger than the record",
        )?;
        Ok(count)
    }
}

impl Record {
    /// The number of pages that a record changes or frees, as an estimate of the cost of applying
    /// it. Reads only the counts and the freed runs. The result is meaningless for a malformed
    /// record.
    #[must_use]
    pub fn pages_touched(bytes: &[u8]) -> u64 {
        let count_at = |offset: usize| {
            bytes
                .get(offset..offset + 4)
                .map_or(0, |word| u64::from(u32_at(word, 0)))
        };
        let runs = count_at(80);
        let full = count_at(84);
        let diffs = count_at(88);

        let run_offsets = (RECORD_HEADER_BYTES..bytes.len()).step_by(8).zip(0..runs);
        let freed: u64 = run_offsets.map(|(run, _)| count_at(run + 4)).sum();
        freed + full + diffs
    }

    /// The format version of a record, if it is newer than the one that this program knows.
    pub(super) fn newer_format_version(bytes: &[u8]) -> Option<u16> {
        Self::unknown_format_version(bytes).filter(|version| *version > FORMAT_VERSION)
    }

    /// The format version of a record, if it is not the one that this program knows.
    pub(crate) fn unknown_format_version(bytes: &[u8]) -> Option<u16> {
        let mut reader = FieldReader { bytes, at: 0 };
        if reader.take(4).ok()? != MAGIC {
            return None;
        }
        let version = reader.u16().ok()?;
        let is_known = matches!(version, FORMAT_VERSION..=NEWEST_VERSION);
        (!is_known).then_some(version)
    }

    /// A copy of an encoded record, marked as that of a promotion.
    pub(crate) fn as_promotion(bytes: &[u8]) -> Bytes {
        Self::with_version(bytes, PROMOTION_VERSION)
    }

    /// A copy of an encoded record, marked as one that raises the database to `format`.
    pub(crate) fn as_raising(bytes: &[u8], format: u32) -> Bytes {
        Self::with_version(bytes, format as u16)
    }

    fn with_version(bytes: &[u8], version: u16) -> Bytes {
        let mut copy = bytes.to_vec();
        copy[4..6].copy_from_slice(&version.to_le_bytes());
        copy.into()
    }

    /// Whether an encoded record is that of a promotion.
    pub(crate) fn is_promotion(bytes: &[u8]) -> bool {
        bytes.get(4..6) == Some(&PROMOTION_VERSION.to_le_bytes())
    }

    /// Parses only the header.
    ///
    /// # Errors
    /// If the header is malformed, or has an unknown format version.
    pub fn decode_header(bytes: &[u8]) -> Result<RecordHeader, RecordError> {
        Self::read_header(&mut FieldReader { bytes, at: 0 })
    }

    fn read_header(reader: &mut FieldReader<'_>) -> Result<RecordHeader, RecordError> {
        if reader.take(4)? != MAGIC {
            return reader.fail("no record magic");
        }
        if !matches!(reader.u16()?, FORMAT_VERSION..=NEWEST_VERSION) {
            return reader.fail("unknown format version");
        }
        reader.u16()?;
        let header = RecordHeader {
            builds_on: TxnId(reader.u64()?),
            first_txn: TxnId(reader.u64()?),
            last_txn: TxnId(reader.u64()?),
            timeline: Timeline(reader.u64()?),
            wall_time_micros: reader.u64()?,
            digest: Digest(reader.u128()?),
            base_digest: Digest(reader.u128()?),
        };
        let follows = header.builds_on.0.checked_add(1) == Some(header.first_txn.0);
        reader.ensure(
            follows && header.first_txn <= header.last_txn,
            "txn ids out of order",
        )?;
        reader.ensure(header.last_txn.0 < NEVER_REACHED, "a txn id out of range")?;
        Ok(header)
    }

    /// Parses and validates a record.
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        Self::decode_with(bytes, Listing::Everything)
    }

    pub(crate) fn decode_with(bytes: &[u8], listing: Listing) -> Result<Self, RecordError> {
        let details = listing == Listing::Everything;
        let mut reader = FieldReader { bytes, at: 0 };
        let header = Self::read_header(&mut reader)?;
        let freed = reader.count(8)?;
        let full = reader.count(4 + PAGE_BYTES)?;
        let diffs = reader.count(DIFF_HEADER_BYTES)?;
        let names = reader.count(2)?;
        let operations = reader.count(1)?;
        reader.u32()?;

        let freed = Self::read_freed(&mut reader, freed)?;
        let full = Self::read_full(&mut reader, full)?;
        let diffs = Self::read_diffs(&mut reader, diffs, details)?;
        let mut trees = Vec::with_capacity(names);
        for _ in 0..names {
            trees.push(reader.string("a tree name that is not UTF-8")?);
        }
        let mut views = Vec::with_capacity(if details { operations } else { 0 });
        for _ in 0..operations {
            if let Some(view) = OperationView::read(&mut reader, trees.len(), details)? {
                views.push(view);
            }
        }
        reader.ensure_end()?;

        let record = Self {
            header,
            freed,
            full,
            diffs,
            trees,
            operations: views,
        };
        reader.ensure(!record.names_a_page_twice(), "a page that is named twice")?;
        Ok(record)
    }

    fn read_freed(
        reader: &mut FieldReader<'_>,
        count: usize,
    ) -> Result<Vec<(PageNumber, u32)>, RecordError> {
        let mut freed = Vec::with_capacity(count);
        let mut free_from = 0;
        for _ in 0..count {
            let first = reader.u32()?;
            let length = reader.u32()?;
            let end = match first.checked_add(length) {
                Some(end) if length > 0 => end,
                _ => return reader.fail("a freed run out of range"),
            };
            reader.ensure(
                first >= free_from,
                "freed runs out of page order, or overlapping",
            )?;
            free_from = end;
            freed.push((PageNumber(first), length));
        }
        Ok(freed)
    }

    /// Reads the numbers of the pages with full images, and steps over the images.
    fn read_full(
        reader: &mut FieldReader<'_>,
        count: usize,
    ) -> Result<Vec<(PageNumber, usize)>, RecordError> {
        let mut numbers = Vec::with_capacity(count);
        for _ in 0..count {
            numbers.push(PageNumber(reader.u32()?));
        }
        let is_ascending = numbers.is_sorted_by(|a, b| a < b);
        reader.ensure(is_ascending, "images out of page order")?;

        let start = reader.at;
        reader.take(count * PAGE_BYTES)?;
        let full = numbers
            .into_iter()
            .enumerate()
            .map(|(i, number)| (number, start + i * PAGE_BYTES))
            .collect();
        Ok(full)
    }

    /// Whether a page has both an image and a diff, or one of them and is freed.
    fn names_a_page_twice(&self) -> bool {
        if self.full.iter().any(|(number, _)| self.frees(*number)) {
            return true;
        }
        self.diffs
            .iter()
            .any(|diff| self.frees(diff.page) || self.has_image_of(diff.page))
    }

    fn frees(&self, number: PageNumber) -> bool {
        let after = self.freed.partition_point(|(first, _)| *first <= number);
        let Some(run) = after.checked_sub(1) else {
            return false;
        };
        let (first, count) = self.freed[run];
        number.0 - first.0 < count
    }

    fn has_image_of(&self, number: PageNumber) -> bool {
        self.full
            .binary_search_by_key(&number, |(full, _)| *full)
            .is_ok()
    }

    /// Checks that all freed pages exist in a file of `page_count` pages. Call it before visiting
    /// them: an 8-byte run can claim four billion pages.
    pub(crate) fn check_freed(&self, page_count: u32) -> Result<(), RecordError> {
        let Some((first, count)) = self.freed.last() else {
            return Ok(());
        };
        let end = u64::from(first.0) + u64::from(*count);
        if end > u64::from(page_count) {
            return Err(RecordError {
                offset: RECORD_HEADER_BYTES,
                what: "a freed page past the end of the file",
            });
        }
        Ok(())
    }

    /// Checks the record against the superblock that it produces. Call it before publishing the
    /// record.
    pub(crate) fn check_superblock(&self, superblock: &Superblock) -> Result<(), RecordError> {
        let fail = |what| Err(RecordError { offset: 0, what });
        let header = &self.header;
        let matches_header = superblock.txn_id == header.last_txn
            && superblock.timeline == header.timeline
            && superblock.wall_time_micros == header.wall_time_micros;
        if !matches_header {
            return fail("its superblock and its header name different transactions");
        }
        let last_full = self.full.last().map(|(number, _)| *number);
        let last_diff = self.diffs.last().map(|diff| diff.page);
        let last = last_full.max(last_diff);
        if last.is_some_and(|last| last.0 >= superblock.page_count) {
            return fail("a page past the page count of its superblock");
        }
        Ok(())
    }

    fn read_diffs(
        reader: &mut FieldReader<'_>,
        count: usize,
        details: bool,
    ) -> Result<Vec<PageDiff>, RecordError> {
        let mut diffs: Vec<PageDiff> = Vec::with_capacity(count);
        for _ in 0..count {
            let page = PageNumber(reader.u32()?);
            reader.ensure(
                diffs.last().is_none_or(|last| last.page < page),
                "diffs out of page order",
            )?;
            let range_count = reader.u16()?;
            reader.u16()?;
            let mut ranges = Vec::with_capacity(if details { range_count.into() } else { 0 });
            let first = reader.at;
            let mut free_from = 0;
            for _ in 0..range_count {
                let offset = usize::from(reader.u16()?);
                let length = usize::from(reader.u16()?);
                let valid = offset >= free_from && length > 0 && offset + length <= PAGE_BYTES;
                reader.ensure(valid, "a range out of its page, or overlapping")?;
                free_from = offset + length;
                let start = reader.at;
                reader.take(length)?;
                if details {
                    ranges.push((offset, start..start + length));
                }
            }
            diffs.push(PageDiff {
                page,
                ranges,
                encoded: first..reader.at,
            });
        }
        Ok(diffs)
    }
}

/// The kind of an operation. Exhaustive: a feed consumer that skipped an unknown kind would
/// diverge.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum OperationKind {
    /// Wrote a key.
    Put = 1,
    /// Deleted an existing key, with all its values in a multi-value tree.
    Delete = 2,
    /// Deleted the keys of a range.
    DeleteRange = 3,
    /// Created a tree.
    CreateTree = 4,
    /// Dropped a tree.
    DropTree = 5,
    /// Renamed a tree.
    RenameTree = 6,
    /// Added a new value to a key.
    AddValue = 7,
    /// Removed an existing value. Removing the last value removes the key.
    RemoveValue = 8,
    /// Created a multi-value tree.
    CreateMultiTree = 9,
    /// Removed a range of a key's values. Removing the last value removes the key.
    RemoveValues = 10,
}

impl OperationKind {
    pub(crate) fn only_frees(self) -> bool {
        matches!(
            self,
            Self::Delete
                | Self::DeleteRange
                | Self::DropTree
                | Self::RemoveValue
                | Self::RemoveValues
        )
    }
}

/// Where an operation's value is stored. Exhaustive, like [`OperationKind`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ValueAt {
    /// The operation has no value.
    None,
    /// In the operation itself.
    Inline(Vec<u8>),
    /// Contiguous in the record, as (offset, length).
    Span(u32, u32),
    /// Spread over consecutive full images, as (offset of the first image, length of the value).
    Run(u32, u32),
}

/// An operation as stored in a record.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct OperationView {
    /// The transaction, counted from the batch's first.
    pub txn: u32,
    /// What it did.
    pub kind: OperationKind,
    /// The tree, as an index into the record's names.
    pub tree: u16,
    /// The key, or the start of a range.
    pub key: Vec<u8>,
    /// The value.
    pub value: ValueAt,
}

/// A borrowed [`ValueAt`], for writing.
pub(crate) enum ValueRef<'v> {
    None,
    Inline(&'v [u8]),
    Span(u32, u32),
    Run(u32, u32),
}

pub(crate) fn write_operation(
    out: &mut RecordWriter,
    txn: u32,
    kind: OperationKind,
    tree: u16,
    key: &[u8],
    value: &ValueRef<'_>,
) {
    out.put_u32(txn as usize);
    let place = match value {
        ValueRef::None => 0,
        ValueRef::Inline(_) => 1,
        ValueRef::Span(..) => 2,
        ValueRef::Run(..) => 3,
    };
    out.put(&[kind as u8, place]);
    out.put_u16(usize::from(tree));
    out.put_u16(key.len());
    out.put(key);
    match value {
        ValueRef::None => {}
        ValueRef::Inline(bytes) => {
            out.put_u32(bytes.len());
            out.put(bytes);
        }
        ValueRef::Span(offset, length) | ValueRef::Run(offset, length) => {
            out.put_u32(*offset as usize);
            out.put_u32(*length as usize);
        }
    }
}

impl OperationView {
    /// Validates an operation, and returns it if it is `wanted`.
    fn read(
        reader: &mut FieldReader<'_>,
        trees: usize,
        wanted: bool,
    ) -> Result<Option<Self>, RecordError> {
        let txn = reader.u32()?;
        let kind = match reader.u8()? {
            1 => OperationKind::Put,
            2 => OperationKind::Delete,
            3 => OperationKind::DeleteRange,
            4 => OperationKind::CreateTree,
            5 => OperationKind::DropTree,
            6 => OperationKind::RenameTree,
            7 => OperationKind::AddValue,
            8 => OperationKind::RemoveValue,
            9 => OperationKind::CreateMultiTree,
            10 => OperationKind::RemoveValues,
            _ => return reader.fail("an unknown operation"),
        };
        let place = reader.u8()?;
        let tree = reader.u16()?;
        reader.ensure(
            usize::from(tree) < trees,
            "an operation on a tree without a name",
        )?;
        let length = usize::from(reader.u16()?);
        let key = reader.take(length)?;
        let value = match place {
            0 => ValueAt::None,
            1 => {
                let length = reader.u32()? as usize;
                let bytes = reader.take(length)?;
                ValueAt::Inline(if wanted { bytes.to_vec() } else { Vec::new() })
            }
            2 => ValueAt::Span(reader.u32()?, reader.u32()?),
            3 => ValueAt::Run(reader.u32()?, reader.u32()?),
            _ => return reader.fail("an unknown value location"),
        };
        if !wanted {
            return Ok(None);
        }
        Ok(Some(Self {
            txn,
            kind,
            tree,
            key: key.to_vec(),
            value,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The frame cache counts lengths, so the capacity must not be much larger.
    #[test]
    fn a_record_takes_little_more_memory_than_its_bytes() {
        let header = RecordHeader {
            builds_on: TxnId(1),
            first_txn: TxnId(2),
            last_txn: TxnId(2),
            timeline: Timeline(1),
            wall_time_micros: 0,
            digest: Digest(0),
            base_digest: Digest(0),
        };
        let counts = Counts {
            freed: 0,
            full: 0,
            diffs: 0,
            names: 0,
            operations: 0,
        };
        for (asked, written) in [(0, 0), (1 << 20, 10), (5000, 4500), (100, 70_000)] {
            let mut writer = RecordWriter::new(asked);
            writer.put(&vec![7; written]);
            let bytes = writer.finish(&header, counts);
            let length = bytes.len();
            let taken = bytes.try_into_mut().expect("not shared").capacity();
            assert!(taken <= length / 4 * 5 + 256, "{length} bytes take {taken}");
        }
    }
}
