//! Ending a batch: its changed pages become a record, and staged versions.
//!
//! Giving the file's end back while batches go on: what stands there is moved into free pages below, a little with each
//! batch.
//!
//! Free pages at the end of the file are cut off with every batch; a single page in use behind a thousand free ones keeps
//! them. No pass over the file ever tidies that up while others wait. Instead, as long as the file has more free pages
//! than a thirty-second of those in use (and [`FREE_PAGES`]), each batch also walks on over a few leaves of the trees, and
//! moves what it finds beyond the place where the file could end:
//!
//! - *Only a record changes pages.* The moves are changes of the batch like any other, in its record, by the leader alone:
//!   the new place is a full image, the branch above gets a diff, the old place is freed. Followers, readers, crashes and
//!   backups meet nothing new. Where the walk stands is in the leader's memory, and nowhere else: after a restart, or a
//!   change of leader, it begins anew, which costs time and nothing else.
//! - *Bounded.* A batch walks over as many leaves (those of trees of values among them) as it changed pages, and [`LEAVES`]; it may move a quarter of as many,
//!   and one. What it does not use is kept for a long run, up to [`MAX_CREDIT`] pages. It never takes room in the record
//!   that the batch's own changes may need.
//! - *It ends.* Allocation takes the lowest place, so what was moved is not moved again before the file shrinks or grows.
//!   One walk over all trees moves everything there is to move; with the last page beyond it goes the end of the file.
//! - *It harms nobody.* If a page that the walk reads is damaged, what it did is rolled back, and it is given up until
//!   the database is opened again; the batch is sealed as if it had not been.
//!
//! What limits it: a place for a long run must exist below, so runs of hundreds of pages in a file full of small holes
//! stay; and a database that nobody writes to keeps its length.
//!
//! Which bytes of a page a batch set.

use std::collections::HashMap;
use std::hash::BuildHasherDefault;
use std::ops::Range;
use std::sync::Arc;

use calamus_disk::ids::{Digest, PageNumber, TxnId};

use super::batch::Batch;
use super::error::BatchError;
use super::operations::{Pending, PendingValue};
use crate::journal::frame::Payload;
use crate::store::ops::{self, OperationKind, ValueRef};
use crate::store::record::{
    Counts, DIFF_HEADER_BYTES, RANGE_HEADER_BYTES, RECORD_HEADER_BYTES, RecordHeader, RecordWriter,
};
use crate::store::versions::{Image, PageHasher};
use crate::store::{BatchId, StagedBatch};
use crate::tree::alloc::Compaction;
use crate::tree::btree::{self, Cursor, PageSource, SettleLimits, SettlePlace, TreeState, ValueLocation};
use crate::tree::page::{PAGE_BYTES, PAGE_HEADER_BYTES, Page, checksum};

/// A batch that has ended: what to propose.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Staged {
    /// Its name on this node.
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

/// Which pages go into the record, and how.
struct Plan {
    full: Vec<PageNumber>,
    diffs: Vec<(PageNumber, Vec<Range<usize>>)>,
    freed: Vec<(PageNumber, u32)>,
    digest: Digest,
}

impl Plan {
    /// What the pages take in the record, its fixed part included.
    fn bytes(&self) -> usize {
        let ranges = self.diffs.iter().flat_map(|(_, ranges)| ranges);
        RECORD_HEADER_BYTES
            + self.freed.len() * 8
            + self.full.len() * (4 + PAGE_BYTES)
            + self.diffs.len() * DIFF_HEADER_BYTES
            + ranges.map(|range| RANGE_HEADER_BYTES + range.len()).sum::<usize>()
    }
}

type PageMap<T> = HashMap<PageNumber, T, BuildHasherDefault<PageHasher>>;

/// Where pages and ranges of pages stand in the record.
#[derive(Default)]
struct Places {
    images: PageMap<usize>,
    ranges: PageMap<Vec<(Range<usize>, usize)>>,
}

impl Places {
    /// Where `length` bytes at `offset` of a page stand whole.
    fn span(&self, page: PageNumber, offset: usize, length: usize) -> Option<usize> {
        if let Some(start) = self.images.get(&page) {
            return Some(start + offset);
        }
        let ranges = self.ranges.get(&page)?;
        let (range, at) = ranges.iter().find(|(range, _)| range.start <= offset && offset + length <= range.end)?;
        Some(at + (offset - range.start))
    }
}

/// A diff that saves less than this is not worth its bookkeeping: the page goes whole.
const WORTH_A_DIFF_BYTES: usize = PAGE_BYTES - 512;

/// How far the clocks of two leaders may differ without the time of records going back.
const SKEW_MICROS: u64 = 2_000_000;

impl Batch {
    /// Ends the batch. `None` if it changed nothing. Its versions are staged from here on: the next batch sees them.
    ///
    /// `wall_time_micros` is microseconds since 1970; if it is up to two seconds before the previous record's, the record
    /// keeps that one's time. A larger step back is a clock that was set, and the record follows it.
    ///
    /// # Panics
    /// When a transaction is open.
    pub fn seal(mut self, wall_time_micros: u64) -> Result<Option<Staged>, BatchError> {
        if self.is_empty() {
            return Ok(None);
        }
        // Bounded by the number of trees that a batch can name.
        self.pages.limit_memory(usize::MAX);
        self.compact();
        self.trees.store(&mut self.pages, self.last_txn)?;
        self.pages.trim_tail()?;
        self.write_superblock(wall_time_micros)?;

        let locations = self.locate_values()?;
        let plan = self.plan(&locations)?;
        let bytes = self.write_record(&plan, locations);
        if bytes.len() > self.record_limit {
            return Err(BatchError::TooLarge { bytes: bytes.len(), limit: self.record_limit });
        }
        Ok(Some(self.stage(plan, Payload::new(bytes))))
    }

    fn write_superblock(&mut self, wall_time_micros: u64) -> Result<(), BatchError> {
        self.superblock.txn_id = self.last_txn;
        self.superblock.page_count = self.pages.page_count;
        self.superblock.trees = self.trees.root;
        if !(wall_time_micros..=wall_time_micros.saturating_add(SKEW_MICROS))
            .contains(&self.superblock.wall_time_micros)
        {
            self.superblock.wall_time_micros = wall_time_micros;
        }
        let page = crate::tree::btree::PageStore::page_mut(&mut self.pages, PageNumber(0))?;
        self.superblock.encode(page);
        Ok(())
    }

    /// For each operation whose value a page holds, where.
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
                    self.trees.look(&self.pages, tree)?.expect("a tree that is gone keeps no values")
                }
            };
            trees = Some((pending.tree, state));
            let found = match put.filter(|_| !self.pages.copies.has_freed) {
                Some(place) => btree::locate_at(&self.pages, &state, &pending.key, place)?,
                None => btree::locate(&self.pages, &state, &pending.key)?,
            };
            let (version, location) = found.expect("a key that is gone keeps no value");
            let written_by = TxnId(self.builds_on.0 + 1 + u64::from(pending.txn));
            assert_eq!(version, written_by, "an overwritten value was not kept");
            locations.push(Some(location));
        }
        Ok(locations)
    }

    fn plan(&mut self, locations: &[Option<ValueLocation>]) -> Result<Plan, BatchError> {
        let mut must: PageMap<Vec<Range<usize>>> = PageMap::default();
        let mut whole: Vec<PageNumber> = Vec::new();
        for location in locations.iter().flatten() {
            match *location {
                ValueLocation::Inline { page, offset, length } => {
                    let start = usize::from(offset);
                    if length > 0 {
                        must.entry(page).or_default().push(start..start + usize::from(length));
                    }
                }
                ValueLocation::Overflow { first, length } => {
                    let count = (length as usize).div_ceil(PAGE_BYTES - PAGE_HEADER_BYTES);
                    whole.extend((0..count).map(|i| PageNumber(first.0 + u32::try_from(i).expect("a short run"))));
                }
            }
        }
        whole.sort_unstable();
        let mut numbers: Vec<PageNumber> = self.pages.copies.dirty.keys().copied().collect();
        numbers.sort_unstable();
        let mut plan = Plan {
            full: Vec::new(),
            diffs: Vec::new(),
            freed: self.pages.copies.freed.runs().collect(),
            digest: self.digest,
        };
        for (place, number) in numbers.iter().copied().enumerate() {
            if let Some(next) = numbers.get(place + 1) {
                self.pages.copies.read_soon(*next);
            }
            let must = must.remove(&number).unwrap_or_default();
            self.plan_page(&mut plan, number, must, whole.binary_search(&number).is_ok())?;
        }
        for number in self.pages.copies.freed.iter() {
            let old = self.old_checksum(number)?;
            plan.digest = plan.digest.replace(number, old, 0);
        }
        Ok(plan)
    }

    fn plan_page(
        &mut self,
        plan: &mut Plan,
        number: PageNumber,
        mut must: Vec<Range<usize>>,
        whole: bool,
    ) -> Result<(), BatchError> {
        let dirty = self.pages.copies.dirty.get_mut(&number).expect("a dirty page");
        // A copy has the checksum of what it was copied from until it gets its own.
        let copied_from = dirty.page.checksum();
        checksum::seal(number, Arc::make_mut(&mut dirty.page));
        let (fresh, reborn, page) = (dirty.fresh, dirty.reborn, dirty.page.clone());
        let old = match (fresh, reborn) {
            (false, _) => copied_from,
            (true, false) => 0,
            (true, true) => self.old_checksum(number)?,
        };
        plan.digest = plan.digest.replace(number, old, page.checksum());
        if fresh || whole {
            plan.full.push(number);
            return Ok(());
        }
        let ranges = set_bytes(&*self.pages.copies.base_of_dirty(number)?, &page, &mut must);
        let size: usize = ranges.iter().map(|range| range.len() + RANGE_HEADER_BYTES).sum();
        if ranges.is_empty() {
            self.pages.copies.dirty.remove(&number);
        } else if size > WORTH_A_DIFF_BYTES {
            plan.full.push(number);
        } else {
            plan.diffs.push((number, ranges));
        }
        Ok(())
    }

    /// The checksum of a page before the batch; 0 if it was free.
    fn old_checksum(&self, number: PageNumber) -> Result<u64, BatchError> {
        if number.0 >= self.pages.base_page_count {
            return Ok(0);
        }
        Ok(self.pages.copies.base_checksum(number)?)
    }

    fn write_record(&self, plan: &Plan, locations: Vec<Option<ValueLocation>>) -> bytes::Bytes {
        let mut out = RecordWriter::new(plan.bytes() + self.operation_bytes);
        let mut places = Places::default();
        for (first, count) in &plan.freed {
            out.put_u32(first.0 as usize);
            out.put_u32(*count as usize);
        }
        for number in &plan.full {
            out.put_u32(number.0 as usize);
        }
        for number in &plan.full {
            places.images.insert(*number, out.len());
            out.put(self.dirty_page(*number).bytes());
        }
        for (number, ranges) in &plan.diffs {
            self.write_diff(&mut out, &mut places, *number, ranges);
        }
        for name in self.names.iter() {
            out.put_u16(name.len());
            out.put(name.as_bytes());
        }
        for (pending, location) in self.operations.iter().zip(locations) {
            let value = Self::place_value(pending, location, &places);
            ops::write(&mut out, pending.txn, pending.kind, pending.tree, &pending.key, &value);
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
        &self.pages.copies.dirty[&number].page
    }

    fn write_diff(&self, out: &mut RecordWriter, places: &mut Places, number: PageNumber, ranges: &[Range<usize>]) {
        const _: () = assert!(DIFF_HEADER_BYTES == 4 + 2 + 2);
        out.put_u32(number.0 as usize);
        out.put_u16(ranges.len());
        out.put_u16(0);
        let page = self.dirty_page(number).bytes();
        let placed = places.ranges.entry(number).or_default();
        for range in ranges {
            out.put_u16(range.start);
            out.put_u16(range.len());
            placed.push((range.clone(), out.len()));
            out.put(&page[range.clone()]);
        }
    }

    fn place_value<'v>(pending: &'v Pending, location: Option<ValueLocation>, places: &Places) -> ValueRef<'v> {
        let offset = |place: usize| u32::try_from(place).expect("a record is bounded");
        match (&pending.value, location) {
            (PendingValue::Inline(bytes), _) => ValueRef::Inline(bytes),
            (PendingValue::InTree(_), Some(ValueLocation::Inline { length: 0, .. })) => ValueRef::Inline(&[]),
            (PendingValue::InTree(_), Some(ValueLocation::Inline { page, offset: at, length })) => {
                let place = places.span(page, usize::from(at), usize::from(length));
                ValueRef::Span(offset(place.expect("diffs cover the values they set")), u32::from(length))
            }
            (PendingValue::InTree(_), Some(ValueLocation::Overflow { first, length })) => {
                ValueRef::Run(offset(places.images[&first]), length)
            }
            _ => {
                debug_assert!(pending.kind != OperationKind::Put);
                ValueRef::None
            }
        }
    }

    /// Registers the versions as staged. They may be millions: so `head`, which the tasks of a consensus take, is locked only when
    /// they are in the table. Until then nobody sees them: they lie above every snapshot, and the batch lock is held.
    fn stage(self, plan: Plan, payload: Payload) -> Staged {
        let Self { store, pages, superblock, builds_on, last_txn, exclusive, .. } = self;
        let mut numbers = plan.full;
        numbers.extend(plan.diffs.into_iter().map(|(number, _)| number));
        let mut dirty = pages.copies.dirty;
        let mut bytes = payload.bytes().len();
        for number in &numbers {
            let page = dirty.remove(number).expect("planned pages are dirty").page;
            bytes += PAGE_BYTES;
            store.versions.push(*number, last_txn, Image::Page(page));
        }
        for number in pages.copies.freed.iter() {
            store.versions.push(number, last_txn, Image::Free);
            numbers.push(number);
        }
        let mut head = store.head.lock();
        let batch = head.next_batch;
        head.next_batch = BatchId(batch.0 + 1);
        head.allocator = Some(pages.allocator);
        let first_txn = builds_on.next();
        let (digest, payload_kept) = (plan.digest, payload.clone());
        head.staged.push_back(StagedBatch {
            id: batch,
            payload: payload_kept,
            first_txn,
            last_txn,
            builds_on,
            pages: numbers,
            superblock,
            digest,
            bytes,
        });
        drop(head);
        store.note_mutations(pages.mutations);
        drop(exclusive);
        Staged { batch, payload, first_txn, last_txn, builds_on }
    }

    /// Moves some pages from the end of the file, if it has too many free ones.
    pub(super) fn compact(&mut self) {
        let store = self.store.clone();
        let mut walk = store.compaction.lock();
        let in_use = self.pages.page_count - self.pages.allocator.free_pages();
        let end = in_use + in_use / 32 + FREE_PAGES;
        let room = self.record_limit.saturating_sub(self.record_bytes_bound()) / RECORD_BYTES_PER_MOVE;
        if walk.given_up || self.pages.page_count <= end || room == 0 {
            return;
        }
        let changed = self.pages.copies.dirty.len();
        walk.credit = (walk.credit + 1 + changed as u32 / 4).min(MAX_CREDIT);
        let room = u32::try_from(room).unwrap_or(u32::MAX);
        let mark = self.pages.mark();
        let trees = self.trees.clone();
        match self.walk_on(&mut walk, PageNumber(end), LEAVES + changed, room) {
            Ok(()) => {}
            Err(error) => {
                self.pages.roll_back_to(&mark);
                self.trees = trees;
                // The batch frees as much as one may: the next one has room again.
                if !matches!(error, BatchError::TooManyPages(_)) {
                    tracing::warn!(%error, "pages are not moved from the end of the file any more");
                    walk.given_up = true;
                }
            }
        }
        self.pages.forget_marks();
    }

    /// Walks over `leaves` leaves, or to the end of the last tree.
    fn walk_on(&mut self, walk: &mut Compaction, end: PageNumber, leaves: usize, room: u32) -> Result<(), BatchError> {
        let mut room = room;
        for _ in 0..leaves {
            let limits = SettleLimits { end, pages: walk.credit.min(room), longest_run: MAX_CREDIT.min(room) };
            let settled = if walk.tree.is_empty() {
                btree::settle_leaf(&mut self.pages, &mut self.trees.root, &walk.place, &limits)?
            } else if let Some(state) = self.trees.open(&self.pages, &walk.tree)? {
                btree::settle_leaf(&mut self.pages, state, &walk.place, &limits)?
            } else {
                btree::Settled { moved: 0, done: true, next: None }
            };
            walk.credit -= settled.moved;
            room -= settled.moved;
            if !settled.done {
                return Ok(());
            }
            match settled.next {
                Some(place) => walk.place = place,
                None => {
                    let Some(next) = self.tree_behind(&walk.tree)? else {
                        (walk.tree, walk.place) = Default::default();
                        return Ok(());
                    };
                    walk.tree = next;
                    walk.place = SettlePlace::default();
                }
            }
        }
        Ok(())
    }

    /// The name of the next tree of those that the tree of trees knows.
    fn tree_behind(&self, name: &str) -> Result<Option<String>, BatchError> {
        let mut cursor = Cursor::new(&self.pages, self.trees.root);
        let behind = [name.as_bytes(), &[0]].concat();
        let there = if name.is_empty() { cursor.first()? } else { cursor.seek(&behind)? };
        Ok(there.then(|| String::from_utf8_lossy(cursor.key()).into_owned()))
    }
}

// `PageSource` is used through the batch's pages.
const _: fn() = || {
    fn is_source<T: PageSource>() {}
    is_source::<Batch>();
};

/// So many free pages are never too many.
const FREE_PAGES: u32 = 4;
/// So many leaves a batch walks over, whatever it changed.
const LEAVES: usize = 4;
/// The most pages that may be saved up to be moved by one batch.
const MAX_CREDIT: u32 = 1200;
/// What moving a page may take in the record, in bytes: its new place, and diffs of what points to it and of two bitmaps.
const RECORD_BYTES_PER_MOVE: usize = 4 * (PAGE_BYTES + 512);

/// Two changed places closer than this become one range: a range costs four bytes of header.
const JOIN_BYTES: usize = 8;

/// The ranges in which `new` differs from `old`, ascending, never overlapping, and covering each of `must` whole.
/// Adjacent ranges are joined.
#[must_use]
pub fn set_bytes(old: &Page, new: &Page, must: &mut Vec<Range<usize>>) -> Vec<Range<usize>> {
    let mut ranges = differing(old.bytes(), new.bytes());
    if must.is_empty() {
        return ranges;
    }
    ranges.append(must);
    ranges.sort_unstable_by_key(|range| range.start);
    let mut joined: Vec<Range<usize>> = Vec::with_capacity(ranges.len());
    for range in ranges {
        match joined.last_mut() {
            Some(last) if range.start <= last.end + JOIN_BYTES => last.end = last.end.max(range.end),
            _ => joined.push(range),
        }
    }
    joined
}

fn differing(old: &[u8; PAGE_BYTES], new: &[u8; PAGE_BYTES]) -> Vec<Range<usize>> {
    const WORD: usize = 32;
    let mut ranges: Vec<Range<usize>> = Vec::new();
    // Of a fixed size, they are compared in registers.
    let ((old_words, []), (new_words, [])) = (old.as_chunks::<WORD>(), new.as_chunks::<WORD>()) else {
        unreachable!("a page is whole words");
    };
    for (place, (old, new)) in old_words.iter().zip(new_words).enumerate() {
        if old == new {
            continue;
        }
        for offset in 0..WORD {
            if old[offset] == new[offset] {
                continue;
            }
            let at = place * WORD + offset;
            match ranges.last_mut() {
                Some(last) if at <= last.end + JOIN_BYTES => last.end = at + 1,
                _ => ranges.push(at..at + 1),
            }
        }
    }
    ranges
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_diff_makes_the_new_page_of_any_mixture(
            edits in prop::collection::vec((0..PAGE_BYTES, any::<u8>()), 0..200),
            must in prop::collection::vec((0..PAGE_BYTES - 100, 1..100usize), 0..5),
            torn in any::<u64>(),
        ) {
            let old = Page::zeroed();
            let mut new = old.clone();
            for (place, byte) in &edits {
                new.bytes_mut()[*place] = *byte;
            }
            let must: Vec<_> = must.into_iter().map(|(start, length)| start..start + length).collect();
            let ranges = set_bytes(&old, &new, &mut must.clone());
            prop_assert!(ranges.windows(2).all(|pair| pair[0].end < pair[1].start));
            prop_assert!(must.iter().all(|m| ranges.iter().any(|r| r.start <= m.start && m.end <= r.end)));
            // Any mixture of old and new sectors, as a torn write leaves them.
            let mut mixed = old.clone();
            for sector in 0..16 {
                if torn >> sector & 1 == 1 {
                    let place = sector * 512..(sector + 1) * 512;
                    mixed.bytes_mut()[place.clone()].copy_from_slice(&new.bytes()[place]);
                }
            }
            for range in ranges {
                mixed.bytes_mut()[range.clone()].copy_from_slice(&new.bytes()[range]);
            }
            prop_assert!(mixed == new);
        }
    }
}
