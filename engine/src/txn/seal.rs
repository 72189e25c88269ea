//! Sealing a batch: its changed pages become a record and staged page versions.
//!
//! [`Batch::seal`] takes these steps:
//! 1. Compact a little, then update the tree of trees and the superblock.
//! 2. Locate the value of each put. The record refers to these bytes instead of storing the value
//!    twice.
//! 3. Checksum each changed page, update the digest, and choose between a diff and a full image.
//! 4. Encode the record (`store/record.rs`).
//! 5. Stage the page versions. The next batch sees them at once; readers see them when the record
//!    is applied.
//!
//! # Compaction
//!
//! A single used page at the end of the file prevents truncating the free pages before it. So while
//! the free pages exceed 1/32 of the used pages plus [`FREE_PAGES`], each batch visits a few leaves
//! and moves their pages down.
//!
//! - Moves are ordinary page changes in the batch's record, so followers, readers, recovery and
//!   backups need no special case. The position is kept only in the leader's memory, and resets
//!   after a restart or a failover.
//! - A batch that changed n pages visits n + [`LEAVES`] leaves, and earns credit to move n/4 + 1
//!   pages. Credit accumulates up to [`MAX_CREDIT`] for long runs. Moves use only the space that is
//!   left in the record.
//! - Compaction terminates. The allocator picks the lowest free page, so one pass over all trees
//!   moves everything.
//! - If compaction reads a damaged page, it is rolled back and disabled until the database is
//!   reopened. The batch is still sealed.
//! - After a [miss](crate::misses), only the moves of that leaf are rolled back. The next batch
//!   continues there.
//!
//! A long run stays in place if only small holes are free, and a database without writes does not
//! shrink. [`Batch::request_compaction`] lets a small write do a large part of the work.

use std::ops::Range;
use std::sync::atomic::Ordering;

use calamus_disk::FailPoints;
use calamus_disk::ids::{Digest, PageNumber, TxnId};

use super::batch::Batch;
use super::diff;
use super::error::BatchError;
use super::operations::{Pending, PendingValue};
use crate::journal::Payload;
use crate::misses;
use crate::store::patch::{self, Patch, Preview};
use crate::store::record::{
    Counts, DIFF_HEADER_BYTES, RECORD_HEADER_BYTES, Record, RecordHeader, RecordWriter,
};
use crate::store::record::{OperationKind, ValueRef, write_operation};
use crate::store::versions::{Image, next_group};
use crate::store::{BatchId, StagedBatch};
use crate::tree::alloc::Compaction;
use crate::tree::btree::overflow::run_pages;
use crate::tree::btree::{
    self, Cursor, PageStore, ReadError, SettleLimits, SettlePosition, Step, TreeState,
    ValueLocation,
};
use crate::tree::page::superblock::Superblock;
use crate::tree::page::{PAGE_BYTES, PAGE_HEADER_BYTES, Page};

/// A sealed batch, ready to be proposed.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Staged {
    /// Identifies the batch on this node.
    pub batch: BatchId,
    /// The record.
    pub payload: Payload,
    /// The first transaction.
    pub first_txn: TxnId,
    /// The last transaction.
    pub last_txn: TxnId,
    /// The txn id of the state that it changes.
    pub builds_on: TxnId,
}

/// Which pages go into the record, and how. Pages ascend.
struct RecordPlan {
    full: Vec<PageNumber>,
    /// Each page, with its share of `ranges`.
    diffs: Vec<(PageNumber, Range<usize>)>,
    ranges: Vec<Range<usize>>,
    freed: Vec<(PageNumber, u32)>,
    digest: Digest,
}

impl RecordPlan {
    /// The size of the record without its names and operations.
    fn bytes(&self) -> usize {
        RECORD_HEADER_BYTES
            + self.freed.len() * 8
            + self.full.len() * (4 + PAGE_BYTES)
            + self.diffs.len() * DIFF_HEADER_BYTES
            + patch::encoded_bytes(&self.ranges)
    }
}

/// The offsets of a plan's page images and diff ranges in the record.
struct RecordOffsets<'p> {
    plan: &'p RecordPlan,
    first_image: usize,
    ranges: Vec<usize>,
}

impl RecordOffsets<'_> {
    fn image(&self, page: PageNumber) -> Option<usize> {
        let index = self.plan.full.binary_search(&page).ok()?;
        Some(self.first_image + index * PAGE_BYTES)
    }

    /// The record offset of `length` bytes at `offset` of a page, if the record holds them
    /// contiguously.
    fn span(&self, page: PageNumber, offset: usize, length: usize) -> Option<usize> {
        if let Some(start) = self.image(page) {
            return Some(start + offset);
        }
        let RecordPlan { diffs, ranges, .. } = self.plan;
        let place = diffs
            .binary_search_by_key(&page, |(number, _)| *number)
            .ok()?;
        let (_, share) = &diffs[place];
        let index = share
            .clone()
            .find(|index| offset + length <= ranges[*index].end)?;
        let within_range = offset.checked_sub(ranges[index].start)?;
        Some(self.ranges[index] + within_range)
    }
}

/// Bytes of a page that the record must contain even if they did not change, because they hold the
/// value of a put.
struct ValuePart {
    page: PageNumber,
    bytes: Range<usize>,
}

/// A larger diff saves too little, so the record holds the full page instead.
const MAX_DIFF_BYTES: usize = PAGE_BYTES - 512;

/// Record times stay monotonic if the clocks of successive leaders differ by at most this much.
const SKEW_MICROS: u64 = 2_000_000;

/// This many free pages never trigger compaction.
const FREE_PAGES: u32 = 4;
/// The minimum number of leaves that compaction visits per batch.
const LEAVES: usize = 4;
/// The number of leaves that it visits after a request.
const REQUESTED_LEAVES: usize = 1024;
/// The maximum number of pages that one batch moves.
const MAX_CREDIT: u32 = 1200;
/// The record bytes that one move may need: the new page, and diffs of its parent and of two
/// bitmaps.
const RECORD_BYTES_PER_MOVE: usize = 4 * (PAGE_BYTES + 512);

impl Batch {
    /// Ends the batch and stages its page versions for the next batch. Returns `None` if it changed
    /// nothing.
    ///
    /// `wall_time_micros` counts from 1970. If it is up to two seconds before the time of the
    /// previous record, the record keeps the previous time. A larger step back means that the clock
    /// was set, and is accepted.
    ///
    /// # Panics
    /// If a transaction is open.
    pub fn seal(self, wall_time_micros: u64) -> Result<Option<Staged>, BatchError> {
        Box::new(self).seal_boxed(wall_time_micros)
    }

    /// Like [`Self::seal`], but leaves the batch in its box.
    #[doc(hidden)]
    pub fn seal_boxed(
        mut self: Box<Self>,
        wall_time_micros: u64,
    ) -> Result<Option<Staged>, BatchError> {
        if self.is_empty() {
            return Ok(None);
        }
        // Sealing must not hit the memory limit. Its own changes are bounded by the number of trees
        // in a batch.
        self.pages.limit_memory(usize::MAX);
        self.compact();
        let raised_format = self.raised_format()?;
        self.trees.store(&mut self.pages, self.last_txn)?;
        self.pages.trim_tail()?;
        self.write_superblock(wall_time_micros, raised_format)?;

        let locations = self.locate_values()?;
        let mut plan = self.plan(&self.value_parts(&locations))?;
        let spoils_digest = &self.store.spoils_digest;
        if FailPoints::obeys_environment() && spoils_digest.swap(false, Ordering::Relaxed) {
            plan.digest.0 ^= 1;
        }
        let mut bytes = self.write_record(&plan, locations);
        if let Some(format) = raised_format {
            bytes = Record::as_raising(&bytes, format);
        }
        if bytes.len() > self.record_limit {
            return Err(BatchError::TooLarge {
                bytes: bytes.len(),
                limit: self.record_limit,
            });
        }
        Ok(Some(self.stage(plan, Payload::new(bytes))))
    }

    fn write_superblock(
        &mut self,
        wall_time_micros: u64,
        raised_format: Option<u32>,
    ) -> Result<(), BatchError> {
        self.superblock.txn_id = self.last_txn;
        self.superblock.page_count = self.pages.page_count;
        self.superblock.trees = self.trees.root;
        let within_skew = wall_time_micros..=wall_time_micros.saturating_add(SKEW_MICROS);
        let keeps_previous_time = within_skew.contains(&self.superblock.wall_time_micros);
        if !keeps_previous_time {
            self.superblock.wall_time_micros = wall_time_micros;
        }
        let fields = self.pages.part_mut(PageNumber(0), Superblock::USED)?;
        self.superblock.encode_fields(fields);
        if let Some(format) = raised_format {
            Superblock::set_format(fields, format);
        }
        Ok(())
    }

    /// Returns one location per operation; `None` unless its value is in a tree.
    fn locate_values(&self) -> Result<Vec<Option<ValueLocation>>, BatchError> {
        let mut locations = Vec::with_capacity(self.operations.len());
        let mut trees: Option<(u16, TreeState)> = None;
        for pending in &self.operations {
            let PendingValue::InTree(put) = pending.value else {
                locations.push(None);
                continue;
            };
            let state = match trees {
                Some((tree, state)) if tree == pending.tree => state,
                _ => {
                    let tree = self.names.get(pending.tree);
                    self.trees
                        .get(&self.pages, tree)?
                        .expect("dropping a tree saves its values")
                }
            };
            trees = Some((pending.tree, state));

            let hints_are_valid = !self.pages.copies.has_freed;
            let found = match put {
                Some(place) if hints_are_valid => match self.locate_in_patch(&pending.key, place) {
                    None => btree::locate_at(&self.pages, &state, &pending.key, place)?,
                    found => found,
                },
                _ => btree::locate(&self.pages, &state, &pending.key)?,
            };
            let (version, location) = found.expect("deleting a key saves its value");
            let written_by = TxnId(self.builds_on.0 + 1 + u64::from(pending.txn));
            assert!(
                version == written_by || self.has_copies,
                "an overwritten value was not saved"
            );
            locations.push(Some(location));
        }
        Ok(locations)
    }

    /// Finds a put whose cell is the patch of its leaf. Reading the leaf would copy it.
    fn locate_in_patch(&self, key: &[u8], place: Step) -> Option<(TxnId, ValueLocation)> {
        let (_, patch) = self.pages.copies.dirty.get(&place.page)?.as_patch()?;
        let (offset, cell) = patch.parts().next()?;
        btree::locate_in_cell(place.page, offset, cell, key)
    }

    /// The parts that hold values, by page. Omits new leaves, which the record contains anyway.
    fn value_parts(&self, locations: &[Option<ValueLocation>]) -> Vec<ValuePart> {
        let mut parts = Vec::with_capacity(locations.len());
        for location in locations.iter().flatten() {
            match *location {
                ValueLocation::Inline {
                    page,
                    offset,
                    length,
                } => {
                    if length > 0 && !self.pages.copies.dirty[&page].fresh {
                        parts.push(ValuePart {
                            page,
                            bytes: offset.into()..(offset + length).into(),
                        });
                    }
                }
                ValueLocation::Overflow { first, length } if self.suits_diff(first, length) => {
                    parts.push(ValuePart {
                        page: first,
                        bytes: PAGE_HEADER_BYTES..PAGE_HEADER_BYTES + length as usize,
                    });
                }
                ValueLocation::Overflow { first, length } => {
                    let run = (first.0..first.0 + run_pages(length as usize)).map(PageNumber);
                    parts.extend(run.map(|page| ValuePart {
                        page,
                        bytes: 0..PAGE_BYTES,
                    }));
                }
            }
        }
        parts.sort_unstable_by_key(|part| part.page);
        parts
    }

    /// Whether the record may hold a run as a diff, which leaves out the unused rest of its page.
    ///
    /// The value must be in one piece for the change feed. And a follower needs the old page for a
    /// diff, which is in its memory if it has changed since the last checkpoint. For any other page,
    /// a full image costs less than a read from the disk.
    fn suits_diff(&self, first: PageNumber, length: u32) -> bool {
        run_pages(length as usize) == 1 && self.store.versions.has_any(first)
    }

    fn plan(&mut self, mut values: &[ValuePart]) -> Result<RecordPlan, BatchError> {
        let mut numbers: Vec<PageNumber> = self.pages.copies.dirty.keys().copied().collect();
        numbers.sort_unstable();
        let mut plan = RecordPlan {
            full: Vec::new(),
            diffs: Vec::with_capacity(numbers.len()),
            // A put changes a checksum, a version and a value.
            ranges: Vec::with_capacity(3 * numbers.len()),
            freed: self.pages.copies.freed.runs().collect(),
            digest: self.digest,
        };
        let mut preview = Preview::new();
        for (place, number) in numbers.iter().copied().enumerate() {
            self.pages
                .copies
                .prefetch_patches(next_group(&numbers, place));
            let parts_in_page = values.iter().take_while(|part| part.page == number).count();
            let (in_page, later) = values.split_at(parts_in_page);
            values = later;
            if self.plan_patch(&mut plan, number, &mut preview, in_page) {
                continue;
            }
            let next = numbers.get(place + 1).copied();
            // Until it is sealed, a copy still has the checksum of its original.
            let copied_from = self.pages.copies.seal(number, next);
            self.plan_page(&mut plan, number, copied_from, in_page)?;
        }
        for number in self.pages.copies.freed.iter() {
            let old = self.old_checksum(number)?;
            plan.digest = plan.digest.replace(number, old, 0);
        }
        Ok(plan)
    }

    /// Seals and plans a page that is only a patch, from the lines that it touches. Returns `false`
    /// for any other page.
    fn plan_patch(
        &mut self,
        plan: &mut RecordPlan,
        number: PageNumber,
        preview: &mut Preview,
        values: &[ValuePart],
    ) -> bool {
        let dirty = self.pages.copies.dirty.get_mut(&number);
        let dirty = dirty.expect("a dirty page");
        let Some((base, patch)) = dirty.as_patch() else {
            return false;
        };
        preview.show(base, patch);
        let Some(checksum) = self.store.versions.checksum_after(number, base, preview) else {
            // `plan_page` reports the damage.
            return false;
        };
        preview.page.set_checksum(checksum);
        plan.digest = plan.digest.replace(number, base.checksum(), checksum);

        let first = plan.ranges.len();
        let must = values.iter().map(|part| part.bytes.clone());
        diff::append_ranges(&mut plan.ranges, base, &preview.page, preview.lines, must);
        if plan.ranges.len() > first {
            dirty.set_patch(Patch::of(&preview.page, &plan.ranges[first..]));
            plan.diffs.push((number, first..plan.ranges.len()));
        }
        true
    }

    fn plan_page(
        &self,
        plan: &mut RecordPlan,
        number: PageNumber,
        copied_from: u64,
        values: &[ValuePart],
    ) -> Result<(), BatchError> {
        let dirty = &self.pages.copies.dirty[&number];
        let page = dirty.page();
        let old = match (dirty.fresh, dirty.reallocated) {
            (false, _) => copied_from,
            (true, false) => 0,
            (true, true) => self.old_checksum(number)?,
        };
        plan.digest = plan.digest.replace(number, old, page.checksum());
        if dirty.fresh || values.iter().any(|part| part.bytes.len() == PAGE_BYTES) {
            plan.full.push(number);
            return Ok(());
        }

        // A flipped bit in the original would get into the checksum, but not into the diff. Every
        // follower would then stop at this frame.
        if let Some(base) = dirty.base() {
            self.store
                .verify_in_memory(number, base)
                .map_err(ReadError::from)?;
        }
        let first = plan.ranges.len();
        let must = values.iter().map(|part| part.bytes.clone());
        let base = self.pages.copies.base_of_dirty(number)?;
        diff::append_ranges(&mut plan.ranges, &base, page, dirty.written, must);
        drop(base);

        let size = patch::encoded_bytes(&plan.ranges[first..]);
        if size > MAX_DIFF_BYTES {
            plan.ranges.truncate(first);
            plan.full.push(number);
        } else if size > 0 {
            plan.diffs.push((number, first..plan.ranges.len()));
        }
        Ok(())
    }

    /// Reads what sealing needs of the first `pages` pages that the open transaction has freed, and
    /// ignores errors.
    #[doc(hidden)]
    pub fn read_freed_ahead(&self, pages: usize) {
        if !self.pages.copies.has_freed {
            return;
        }
        for number in self.pages.copies.freed_by_txn().take(pages) {
            let _ = self.old_checksum(number);
        }
    }

    /// The checksum of a page before the batch; 0 if it was free.
    fn old_checksum(&self, number: PageNumber) -> Result<u64, BatchError> {
        if number.0 >= self.pages.base_page_count {
            return Ok(0);
        }
        Ok(self.pages.copies.base_checksum(number)?)
    }

    fn write_record(
        &self,
        plan: &RecordPlan,
        locations: Vec<Option<ValueLocation>>,
    ) -> bytes::Bytes {
        let mut out = RecordWriter::new(plan.bytes() + self.operation_bytes);
        for (first, count) in &plan.freed {
            out.put_u32(first.0 as usize);
            out.put_u32(*count as usize);
        }
        for number in &plan.full {
            out.put_u32(number.0 as usize);
        }

        let mut places = RecordOffsets {
            plan,
            first_image: out.len(),
            ranges: Vec::with_capacity(plan.ranges.len()),
        };
        for number in &plan.full {
            out.put(self.dirty_page(*number).bytes());
        }
        for (number, share) in &plan.diffs {
            self.write_diff(&mut out, &mut places, *number, &plan.ranges[share.clone()]);
        }

        for name in self.names.iter() {
            out.put_u16(name.len());
            out.put(name.as_bytes());
        }
        for (pending, location) in self.operations.iter().zip(locations) {
            let value = Self::place_value(pending, location, &places);
            write_operation(
                &mut out,
                pending.txn,
                pending.kind,
                pending.tree,
                &pending.key,
                &value,
            );
        }

        let count = |length: usize| u32::try_from(length).expect("a batch is bounded in bytes");
        let counts = Counts {
            freed: count(plan.freed.len()),
            full: count(plan.full.len()),
            diffs: count(plan.diffs.len()),
            names: count(self.names.len()),
            operations: count(self.operations.len()),
        };
        let header = RecordHeader {
            builds_on: self.builds_on,
            first_txn: self.builds_on.next(),
            last_txn: self.last_txn,
            timeline: self.superblock.timeline,
            wall_time_micros: self.superblock.wall_time_micros,
            digest: plan.digest,
            base_digest: self.digest,
        };
        out.finish(&header, counts)
    }

    fn dirty_page(&self, number: PageNumber) -> &Page {
        self.pages.copies.dirty[&number].page()
    }

    fn write_diff(
        &self,
        out: &mut RecordWriter,
        places: &mut RecordOffsets<'_>,
        number: PageNumber,
        ranges: &[Range<usize>],
    ) {
        const _: () = assert!(DIFF_HEADER_BYTES == 4 + 2 + 2);
        out.put_u32(number.0 as usize);
        out.put_u16(ranges.len());
        out.put_u16(0);
        let mut write_range = |(offset, bytes): (usize, &[u8])| {
            out.put_u16(offset);
            out.put_u16(bytes.len());
            places.ranges.push(out.len());
            out.put(bytes);
        };
        let dirty = &self.pages.copies.dirty[&number];
        if let Some((_, patch)) = dirty.as_patch() {
            patch.parts().for_each(write_range);
            return;
        }
        let page = dirty.page().bytes();
        for range in ranges {
            write_range((range.start, &page[range.clone()]));
        }
    }

    fn place_value<'v>(
        pending: &'v Pending,
        location: Option<ValueLocation>,
        places: &RecordOffsets<'_>,
    ) -> ValueRef<'v> {
        let offset = |place: usize| u32::try_from(place).expect("a record is bounded");
        match (&pending.value, location) {
            (PendingValue::Inline(bytes), _) => ValueRef::Inline(bytes),
            (PendingValue::InTree(_), Some(ValueLocation::Inline { length: 0, .. })) => {
                ValueRef::Inline(&[])
            }
            (
                PendingValue::InTree(_),
                Some(ValueLocation::Inline {
                    page,
                    offset: at,
                    length,
                }),
            ) => {
                let place = places.span(page, usize::from(at), usize::from(length));
                let place = place.expect("diffs cover the values they set");
                ValueRef::Span(offset(place), u32::from(length))
            }
            (PendingValue::InTree(_), Some(ValueLocation::Overflow { first, length })) => {
                if let Some(place) = places.image(first) {
                    return ValueRef::Run(offset(place), length);
                }
                let place = places.span(first, PAGE_HEADER_BYTES, length as usize);
                let place = place.expect("diffs cover the values they set");
                ValueRef::Span(offset(place), length)
            }
            _ => {
                debug_assert!(pending.kind != OperationKind::Put);
                ValueRef::None
            }
        }
    }

    /// Stages the page versions. There may be millions, so they are inserted before `head` is
    /// locked, which consensus tasks also need. They are invisible until then: they are newer than
    /// every snapshot, and the batch lock is held.
    fn stage(self: Box<Self>, plan: RecordPlan, payload: Payload) -> Staged {
        let Self {
            store,
            pages,
            superblock,
            builds_on,
            last_txn,
            exclusive,
            ..
        } = *self;

        let mut numbers = Vec::with_capacity(plan.full.len() + plan.diffs.len());
        let mut dirty = pages.copies.dirty;
        for number in plan.full {
            store.data.note_change(number, || PAGE_BYTES);
            numbers.push(number);
        }
        for (number, share) in plan.diffs {
            let end = || plan.ranges[share.end - 1].end;
            store.data.note_change(number, end);
            numbers.push(number);
        }
        for number in &numbers {
            let page = dirty.remove(number).expect("planned pages are dirty");
            store
                .versions
                .push_content(*number, last_txn, page.into_content());
        }
        let bytes = payload.bytes().len() + numbers.len() * PAGE_BYTES;
        for number in pages.copies.freed.iter() {
            store.versions.push(number, last_txn, Image::Free);
            numbers.push(number);
        }

        let mut head = store.head.lock();
        let batch = head.next_batch;
        debug_assert_eq!(
            head.newest().0,
            builds_on,
            "a batch builds on the newest staged state"
        );
        head.next_batch = BatchId(batch.0 + 1);
        head.allocator = Some(pages.allocator);
        let first_txn = builds_on.next();
        head.staged.push_back(StagedBatch {
            id: batch,
            payload: payload.clone(),
            first_txn,
            last_txn,
            builds_on,
            pages: numbers,
            superblock,
            digest: plan.digest,
            bytes,
        });
        drop(head);
        store.note_mutations(pages.mutations);
        drop(exclusive);
        Staged {
            batch,
            payload,
            first_txn,
            last_txn,
            builds_on,
        }
    }

    /// Lets this batch move as many pages down as a batch may, provided that it changes something.
    ///
    /// Returns `None` if the data file cannot shrink. Otherwise it returns the number of finished
    /// passes over all trees. A whole pass moves every page that can move.
    #[doc(hidden)]
    pub fn request_compaction(&self) -> Option<u64> {
        let mut walk = self.store.compaction.lock();
        if walk.given_up || self.pages.page_count <= self.compacted_end() {
            return None;
        }
        walk.is_requested = true;
        Some(walk.passes)
    }

    /// The size in pages at which the file needs no compaction.
    fn compacted_end(&self) -> u32 {
        let in_use = self.pages.page_count - self.pages.allocator.free_pages();
        in_use + in_use / 32 + FREE_PAGES
    }

    /// Moves some pages away from the end of the file, if the file has too many free pages.
    fn compact(&mut self) {
        let store = self.store.clone();
        let mut walk = store.compaction.lock();
        let is_requested = std::mem::take(&mut walk.is_requested);
        let end = self.compacted_end();
        let budget =
            self.record_limit.saturating_sub(self.record_bytes_bound()) / RECORD_BYTES_PER_MOVE;
        if walk.given_up || self.pages.page_count <= end || budget == 0 {
            return;
        }

        let changed = self.pages.copies.dirty.len();
        walk.credit = (walk.credit + 1 + changed as u32 / 4).min(MAX_CREDIT);
        let mut leaves = LEAVES + changed;
        if is_requested {
            walk.credit = MAX_CREDIT;
            leaves = leaves.max(REQUESTED_LEAVES);
        }
        let budget = u32::try_from(budget).unwrap_or(u32::MAX);
        let mark = self.pages.mark();
        let trees = self.trees.mark();
        let moved = self.move_pages(&mut walk, PageNumber(end), leaves, budget);
        if let Err(error) = moved
            && !misses::has_missed()
        {
            self.pages.roll_back_to(&mark);
            self.trees.roll_back_to(&trees);
            // The limit on freed pages applies per batch, so the next batch can continue.
            let is_over_limit = matches!(error, BatchError::TooManyPages(_));
            if !is_over_limit {
                tracing::warn!(
                    %error,
                    "compaction of the data file is disabled until the database is reopened"
                );
                walk.given_up = true;
            }
        }
        self.pages.forget_marks();
    }

    /// Visits up to `leaves` leaves and moves up to `budget` pages. Stops at the end of the last
    /// tree. After an error, the moves of the earlier leaves remain.
    fn move_pages(
        &mut self,
        walk: &mut Compaction,
        end: PageNumber,
        leaves: usize,
        mut budget: u32,
    ) -> Result<(), BatchError> {
        for _ in 0..leaves {
            let limits = SettleLimits {
                end,
                pages: walk.credit.min(budget),
                longest_run: MAX_CREDIT.min(budget),
            };
            let pages = self.pages.mark();
            let trees = self.trees.mark();
            let settled = match self.settle_leaf(walk, &limits) {
                Ok(settled) => settled,
                Err(error) => {
                    self.pages.roll_back_to(&pages);
                    self.trees.roll_back_to(&trees);
                    return Err(error);
                }
            };
            walk.credit -= settled.moved;
            budget -= settled.moved;
            if !settled.done {
                return Ok(());
            }
            if let Some(position) = settled.next {
                walk.position = position;
            } else if let Some(next) = self.tree_after(&walk.tree)? {
                walk.tree = next;
                walk.position = SettlePosition::default();
            } else {
                walk.tree = String::new();
                walk.position = SettlePosition::default();
                walk.passes += 1;
                break;
            }
        }
        Ok(())
    }

    fn settle_leaf(
        &mut self,
        walk: &Compaction,
        limits: &SettleLimits,
    ) -> Result<btree::Settled, BatchError> {
        let tree = if walk.tree.is_empty() {
            &mut self.trees.root
        } else if let Some(state) = self.trees.open(&self.pages, &walk.tree)? {
            state
        } else {
            return Ok(btree::Settled {
                moved: 0,
                done: true,
                next: None,
            });
        };
        let settled = btree::settle_leaf(&mut self.pages, tree, &walk.position, limits)?;
        Ok(settled)
    }

    /// The next name in the tree of trees.
    fn tree_after(&self, name: &str) -> Result<Option<String>, BatchError> {
        let mut cursor = Cursor::new(&self.pages, self.trees.root);
        let after = [name.as_bytes(), &[0]].concat();
        let found = if name.is_empty() {
            cursor.first()?
        } else {
            cursor.seek(&after)?
        };
        if !found {
            return Ok(None);
        }
        Ok(Some(String::from_utf8_lossy(cursor.key()).into_owned()))
    }
}
