//! The pages of an open batch: private copies of the changed pages, on top of the newest staged
//! state.
//!
//! A transaction of small operations may touch any number of pages, and each counts in full. The
//! memory limit is therefore checked before every page, even in the middle of an operation. The
//! caller rolls back a transaction that exceeds it. Freed pages are not copied, but each becomes a
//! page version on every node, so they have their own limit.
//!
//! A put that keeps the size of its cell borrows only that part of the leaf, and most inserts borrow
//! only the slots and the new cell. The undo log then saves only those bytes, and sealing compares
//! only their lines. This misses no change, because the caller gets no access to the rest of the
//! page, and every other write marks all lines. A rollback undoes parts and whole pages in reverse
//! order.

use std::collections::{BTreeMap, HashMap};
use std::hash::BuildHasherDefault;
use std::ops::Range;
use std::sync::Arc;

use calamus_disk::ids::{PageNumber, TxnId};

use super::dirty::Dirty;
use crate::store::Store;
use crate::store::versions::PageHasher;
use crate::tree::alloc::{self, Allocator, BitmapPages};
use crate::tree::btree::{PageRef, PageSource, PageStore, ReadError, SplitPolicy};
use crate::tree::page::{PAGE_BYTES, Page, checksum};
use crate::tree::raw;

/// The maximum number of pages that a batch may free: 32 GiB, whose versions take less than a
/// gigabyte on each node.
pub const MAX_FREED_PAGES: u64 = 4 << 20;

/// An entry of the undo log.
enum Undo {
    /// The previous state of a page; `None` if it was clean.
    Page(PageNumber, Option<Dirty>),
    /// A part of a dirty page was written. Its previous bytes are at the end of `saved_parts`.
    Part(PageNumber, Range<usize>),
    /// A run was freed: first page and count.
    Freed(PageNumber, u32),
    /// A freed page was allocated again.
    Unfreed(PageNumber),
}

/// The page copies. They are separate from the allocator, which borrows them to change the bitmaps.
pub(super) struct Copies {
    pub(super) store: Arc<Store>,
    pub(super) snapshot: TxnId,
    pub(super) dirty: HashMap<PageNumber, Dirty, BuildHasherDefault<PageHasher>>,
    /// Pages allocated before the batch and free now.
    pub(super) freed: FreedPages,
    /// Whether the batch ever freed a page. If so, the position hints of its puts are unreliable.
    pub(super) has_freed: bool,
    undo: Vec<Undo>,
    /// The number of page copies in `undo`.
    saved: usize,
    saved_parts: Vec<u8>,
    /// The length of `undo` at the last mark. Earlier entries must not change.
    marked: usize,
    /// Advances with each mark and each rollback; a page is saved once per epoch. `None` without a
    /// mark, when nothing is saved.
    undo_epoch: Option<u64>,
    last_epoch: u64,
}

/// The pages of an open batch. See [`super::Batch`].
pub struct BatchPages {
    pub(super) copies: Copies,
    pub(super) allocator: Allocator,
    pub(super) page_count: u32,
    pub(super) base_page_count: u32,
    pub(super) mutations: u64,
    /// The memory limit for page copies, in bytes.
    memory_limit: usize,
}

/// A state of the pages that a rollback can restore.
pub(super) struct PagesMark {
    undo: usize,
    allocator: Allocator,
    page_count: u32,
}

impl Copies {
    /// The page in the state that the batch builds on.
    pub(super) fn base(&self, number: PageNumber) -> Result<PageRef<'_>, ReadError> {
        self.store.page_at(number, self.snapshot)
    }

    /// The checksum of the page in the state that the batch builds on.
    pub(super) fn base_checksum(&self, number: PageNumber) -> Result<u64, ReadError> {
        self.store.checksum_at(number, self.snapshot)
    }

    /// The pages that the open transaction has freed, even if it has allocated them again.
    pub(super) fn freed_by_txn(&self) -> impl Iterator<Item = PageNumber> {
        let numbers = self.undo.iter().flat_map(|undo| match undo {
            Undo::Freed(first, count) => first.0..first.0 + count,
            _ => 0..0,
        });
        numbers.map(PageNumber)
    }

    /// The original of a dirty page.
    pub(super) fn base_of_dirty(&self, number: PageNumber) -> Result<PageRef<'_>, ReadError> {
        let dirty = self.dirty.get(&number);
        match dirty.and_then(Dirty::base) {
            Some(page) => Ok(PageRef::Mapped(page)),
            None => self.base(number),
        }
    }

    /// Stores the checksum in a dirty page, and returns the one that it replaces. Prefetches the
    /// dirty page `next` and its original: by the time a batch is sealed, they have left the CPU
    /// cache.
    pub(super) fn seal(&mut self, number: PageNumber, next: Option<PageNumber>) -> u64 {
        let next = next.map(|number| (number, &self.dirty[&number]));
        let next = next.filter(|(_, dirty)| dirty.as_patch().is_none());
        if let Some((next_number, dirty)) = next {
            self.prefetch_original(next_number, dirty);
        }
        let next_page = next.map(|(_, dirty)| dirty.page());
        let new = checksum::compute_before(number, self.dirty[&number].page(), next_page);

        let dirty = self.dirty.get_mut(&number).expect("a dirty page");
        let old = dirty.page().checksum();
        dirty.set_checksum(new);
        old
    }

    /// Prefetches what sealing needs of these dirty pages, as far as they are patches.
    pub(super) fn prefetch_patches(&self, numbers: &[PageNumber]) {
        for number in numbers {
            let dirty = &self.dirty[number];
            if dirty.as_patch().is_some() {
                self.store.versions.prefetch(*number, dirty.written);
            }
        }
    }

    /// Prefetches the lines of a dirty page's original that its diff will compare.
    #[inline]
    fn prefetch_original(&self, number: PageNumber, dirty: &Dirty) {
        if dirty.fresh {
            return;
        }
        let in_memory = dirty.base();
        let Some(base) = in_memory.or_else(|| self.store.cached_page(number)) else {
            return;
        };
        // The processor itself follows a longer run.
        for line in dirty.written.iter().take(16) {
            raw::prefetch_line(base, line);
        }
    }

    /// Saves the current state of a page in the undo log, once per epoch.
    fn save(&mut self, number: PageNumber) {
        let Some(undo_epoch) = self.undo_epoch else {
            return;
        };
        match self.dirty.get_mut(&number) {
            Some(dirty) if dirty.saved_in == undo_epoch => {}
            Some(dirty) => {
                self.undo.push(Undo::Page(number, Some(dirty.clone())));
                self.saved += 1;
                dirty.saved_in = undo_epoch;
            }
            None => self.undo.push(Undo::Page(number, None)),
        }
    }

    /// Adds a clean page to the dirty ones.
    fn make_dirty(&mut self, number: PageNumber) -> Result<(), ReadError> {
        self.store.prefetch_for_search(number);
        let dirty = Dirty::of(self.base(number)?, self.last_epoch);
        self.save(number);
        self.dirty.insert(number, dirty);
        Ok(())
    }

    /// Returns a part of a dirty page for writing.
    fn part_mut(&mut self, number: PageNumber, part: Range<usize>) -> &mut [u8] {
        let dirty = self.dirty.get_mut(&number).expect("a dirty page");
        let must_save = dirty.is_unsaved_in(self.undo_epoch);
        let bytes = dirty.part_mut(part.clone());
        if must_save {
            self.saved_parts.extend_from_slice(bytes);
            self.undo.push(Undo::Part(number, part));
        }
        bytes
    }

    /// Whether an insert has saved its parts of this dirty page since the last mark.
    fn has_saved_insert(&self, number: PageNumber) -> bool {
        self.undo_epoch == Some(self.dirty[&number].insert_saved_in)
    }

    /// Like [`Self::part_mut`], for the two disjoint parts of an insert.
    #[inline]
    fn parts_mut(&mut self, number: PageNumber, parts: [Range<usize>; 2]) -> [&mut [u8]; 2] {
        let dirty = self.dirty.get_mut(&number).expect("a dirty page");
        let must_save = dirty.is_unsaved_in(self.undo_epoch);
        if must_save {
            dirty.insert_saved_in = self.last_epoch;
        }
        let borrowed = dirty.parts_mut(parts.clone());
        if must_save {
            for (part, bytes) in parts.into_iter().zip(&borrowed) {
                self.saved_parts.extend_from_slice(bytes);
                self.undo.push(Undo::Part(number, part));
            }
        }
        borrowed
    }

    fn insert_fresh(&mut self, number: PageNumber) {
        self.save(number);
        let reallocated = self.freed.remove(number);
        if reallocated && self.undo_epoch.is_some() {
            self.undo.push(Undo::Unfreed(number));
        }
        let mut dirty = Dirty::zeroed(self.last_epoch);
        dirty.fresh = true;
        dirty.reallocated = reallocated;
        self.dirty.insert(number, dirty);
    }

    /// Replaces a page with zeros. The old checksum stays, because sealing needs it to update the
    /// digest.
    fn overwrite(&mut self, number: PageNumber) -> Result<&mut Page, ReadError> {
        self.save(number);
        if let Some(dirty) = self.dirty.get_mut(&number) {
            dirty.clear();
        } else {
            let mut dirty = Dirty::zeroed(self.last_epoch);
            dirty.set_checksum(self.base(number)?.checksum());
            self.dirty.insert(number, dirty);
        }
        let dirty = self.dirty.get_mut(&number).expect("a dirty page");
        Ok(dirty.page_mut())
    }

    fn remove(&mut self, number: PageNumber) {
        self.has_freed = true;
        let was_in_base = if self.dirty.contains_key(&number) {
            self.save(number);
            let removed = self.dirty.remove(&number);
            removed.is_some_and(|dirty| !dirty.fresh || dirty.reallocated)
        } else {
            true
        };
        if !was_in_base {
            return;
        }

        let is_new = self.freed.insert(number);
        assert!(is_new, "page {number} is freed twice");
        if self.undo_epoch.is_some() {
            match self.undo[self.marked..].last_mut() {
                Some(Undo::Freed(first, count)) if first.0 + *count == number.0 => *count += 1,
                _ => self.undo.push(Undo::Freed(number, 1)),
            }
        }
    }

    /// Whether writing to the page needs a new copy.
    fn needs_copy(&self, number: PageNumber) -> bool {
        match self.dirty.get(&number) {
            Some(dirty) => dirty.is_unsaved_in(self.undo_epoch),
            None => true,
        }
    }

    /// Starts an epoch at position `marked` of the undo log.
    fn begin_epoch(&mut self, marked: usize) {
        self.last_epoch += 1;
        self.undo_epoch = Some(self.last_epoch);
        self.marked = marked;
    }

    fn roll_back_to(&mut self, mark: usize) {
        for undo in self.undo.drain(mark..).rev() {
            match undo {
                Undo::Page(number, Some(dirty)) => {
                    self.saved -= 1;
                    self.dirty.insert(number, dirty);
                }
                Undo::Page(number, None) => {
                    self.dirty.remove(&number);
                }
                Undo::Part(number, part) => {
                    let dirty = self.dirty.get_mut(&number).expect("a dirty page");
                    let start = self.saved_parts.len() - part.len();
                    let saved = self.saved_parts.drain(start..);
                    dirty.part_mut(part).copy_from_slice(saved.as_slice());
                }
                Undo::Freed(first, count) => {
                    for number in first.0..first.0 + count {
                        let was_freed = self.freed.remove(PageNumber(number));
                        assert!(was_freed, "page {number} was freed");
                    }
                }
                Undo::Unfreed(number) => {
                    let is_new = self.freed.insert(number);
                    assert!(is_new, "page {number} was reallocated");
                }
            }
        }
        self.begin_epoch(mark);
    }
}

impl PageSource for Copies {
    #[inline]
    fn page(&self, number: PageNumber) -> Result<PageRef<'_>, ReadError> {
        match self.dirty.get(&number) {
            Some(dirty) => Ok(PageRef::Mapped(dirty.page())),
            None => self.base(number),
        }
    }
}

impl BitmapPages for Copies {
    fn page(&self, number: PageNumber) -> Result<PageRef<'_>, ReadError> {
        PageSource::page(self, number)
    }

    fn page_mut(&mut self, number: PageNumber) -> Result<&mut Page, ReadError> {
        if self.dirty.contains_key(&number) {
            self.save(number);
        } else {
            self.make_dirty(number)?;
        }
        let dirty = self.dirty.get_mut(&number).expect("a dirty page");
        Ok(dirty.page_mut())
    }

    fn new_bitmap(&mut self, number: PageNumber) -> Result<&mut Page, ReadError> {
        self.insert_fresh(number);
        let dirty = self.dirty.get_mut(&number).expect("just inserted");
        Ok(dirty.page_mut())
    }
}

impl BatchPages {
    pub(super) fn new(
        store: Arc<Store>,
        snapshot: TxnId,
        allocator: Allocator,
        page_count: u32,
    ) -> Self {
        let copies = Copies {
            store,
            snapshot,
            dirty: HashMap::default(),
            freed: FreedPages::default(),
            has_freed: false,
            undo: Vec::new(),
            saved: 0,
            saved_parts: Vec::new(),
            marked: 0,
            undo_epoch: None,
            last_epoch: 0,
        };
        Self {
            copies,
            allocator,
            page_count,
            base_page_count: page_count,
            mutations: 0,
            memory_limit: usize::MAX,
        }
    }

    /// Sets the memory limit for page copies.
    pub(super) fn limit_memory(&mut self, bytes: usize) {
        self.memory_limit = bytes;
    }

    /// The memory that page copies use, including those in the undo log.
    pub(super) fn memory_bytes(&self) -> usize {
        (self.copies.dirty.len() + self.copies.saved) * PAGE_BYTES + self.copies.saved_parts.len()
    }

    /// The number of allocated pages in the file.
    pub(super) fn in_use(&self) -> u64 {
        u64::from(self.page_count) - u64::from(self.allocator.free_pages())
    }

    /// Fails if freeing `pages` more pages would exceed the limit.
    pub(super) fn may_free(&self, pages: u64) -> Result<(), ReadError> {
        if self.copies.freed.pages().saturating_add(pages) > MAX_FREED_PAGES {
            return Err(ReadError::NoRoom(format!(
                "it frees more than {MAX_FREED_PAGES} pages"
            )));
        }
        Ok(())
    }

    fn check_memory(&self, pages: usize) -> Result<(), ReadError> {
        let limit = self.memory_limit;
        if self.memory_bytes() + pages * PAGE_BYTES > limit {
            return Err(ReadError::NoRoom(format!(
                "it changes more than {} pages, {limit} bytes",
                limit / PAGE_BYTES
            )));
        }
        Ok(())
    }

    /// Precedes a write to parts of a page that [needs a copy](Copies::needs_copy).
    fn prepare_parts(&mut self, number: PageNumber) -> Result<(), ReadError> {
        self.check_memory(1)?;
        self.prepare_write(number)?;
        // A part is saved at every write, a page only once. This bounds the log when the same
        // cells keep changing.
        if self.copies.saved_parts.len() > self.copies.dirty.len() * PAGE_BYTES / 4 {
            self.copies.save(number);
        }
        Ok(())
    }

    /// Marks the current state. A rollback to a mark invalidates all later marks.
    pub(super) fn mark(&mut self) -> PagesMark {
        let undo = self.copies.undo.len();
        self.copies.begin_epoch(undo);
        PagesMark {
            undo,
            allocator: self.allocator.clone(),
            page_count: self.page_count,
        }
    }

    /// Undoes the changes since the mark, which stays valid.
    pub(super) fn roll_back_to(&mut self, mark: &PagesMark) {
        self.copies.roll_back_to(mark.undo);
        self.allocator = mark.allocator.clone();
        self.page_count = mark.page_count;
    }

    /// Keeps all changes and discards the undo log.
    pub(super) fn forget_marks(&mut self) {
        self.copies.undo.clear();
        self.copies.saved_parts.clear();
        self.copies.saved = 0;
        self.copies.marked = 0;
        self.copies.undo_epoch = None;
    }

    /// Truncates the free tail of the file, and frees the bitmaps of the groups that disappear.
    pub(super) fn trim_tail(&mut self) -> Result<(), ReadError> {
        let before = self.page_count;
        self.allocator
            .trim_tail(&mut self.copies, &mut self.page_count)?;
        for number in (self.page_count..before).map(PageNumber) {
            if alloc::is_bitmap_page(number) {
                self.copies.remove(number);
            }
        }
        Ok(())
    }

    /// An upper bound of the bytes that pages take in the record.
    pub(super) fn bytes_bound(&self) -> usize {
        const PER_PAGE: usize = PAGE_BYTES + 512;
        self.copies.dirty.len() * PER_PAGE + self.copies.freed.run_count() * 8
    }
}

impl PageSource for BatchPages {
    #[inline]
    fn page(&self, number: PageNumber) -> Result<PageRef<'_>, ReadError> {
        PageSource::page(&self.copies, number)
    }

    fn prefetch_for_searches(&self, numbers: &[PageNumber]) {
        self.copies.store.prefetch_for_changes(numbers);
    }
}

impl PageStore for BatchPages {
    fn page_mut(&mut self, number: PageNumber) -> Result<&mut Page, ReadError> {
        if self.copies.needs_copy(number) {
            self.check_memory(1)?;
            return BitmapPages::page_mut(&mut self.copies, number);
        }
        let dirty = self.copies.dirty.get_mut(&number);
        Ok(dirty.expect("copied for this transaction").page_mut())
    }

    fn part_mut(&mut self, number: PageNumber, part: Range<usize>) -> Result<&mut [u8], ReadError> {
        if self.copies.needs_copy(number) {
            self.prepare_parts(number)?;
        }
        Ok(self.copies.part_mut(number, part))
    }

    #[inline]
    fn parts_mut(
        &mut self,
        number: PageNumber,
        parts: [Range<usize>; 2],
    ) -> Result<[&mut [u8]; 2], ReadError> {
        if self.copies.needs_copy(number) {
            self.prepare_parts(number)?;
            // Each further insert would save all slots again.
            if self.copies.has_saved_insert(number) {
                self.copies.save(number);
            }
        }
        Ok(self.copies.parts_mut(number, parts))
    }

    fn prepare_write(&mut self, number: PageNumber) -> Result<(), ReadError> {
        if self.copies.dirty.contains_key(&number) {
            return Ok(());
        }
        self.check_memory(1)?;
        self.copies.make_dirty(number)
    }

    fn overwrite(&mut self, number: PageNumber) -> Result<&mut Page, ReadError> {
        if self.copies.needs_copy(number) {
            self.check_memory(1)?;
        }
        self.copies.overwrite(number)
    }

    fn allocate(&mut self, count: u32) -> Result<PageNumber, ReadError> {
        self.check_memory(count as usize)?;
        let first = self
            .allocator
            .allocate(&mut self.copies, &mut self.page_count, count)?;
        for number in first.0..first.0 + count {
            self.copies.insert_fresh(PageNumber(number));
        }
        Ok(first)
    }

    fn free(&mut self, first: PageNumber, count: u32) -> Result<(), ReadError> {
        self.may_free(u64::from(count))?;
        self.allocator
            .free(&mut self.copies, &mut self.page_count, first, count)?;
        for number in first.0..first.0 + count {
            self.copies.remove(PageNumber(number));
        }
        Ok(())
    }

    fn split_policy(&self) -> SplitPolicy {
        self.copies.store.limits.split_policy
    }

    fn note_mutation(&mut self) {
        self.mutations += 1;
    }
}

/// The pages that a batch freed, as maximal runs. A record lists runs, and even a large tree has
/// few of them.
#[derive(Default)]
pub(super) struct FreedPages {
    /// Maps the first page of a run to its exclusive end.
    runs: BTreeMap<u32, u32>,
    pages: u64,
}

impl FreedPages {
    pub(super) fn pages(&self) -> u64 {
        self.pages
    }

    pub(super) fn run_count(&self) -> usize {
        self.runs.len()
    }

    /// The runs, ascending: first page and count.
    pub(super) fn runs(&self) -> impl Iterator<Item = (PageNumber, u32)> + '_ {
        self.runs
            .iter()
            .map(|(first, end)| (PageNumber(*first), end - first))
    }

    /// The pages, ascending.
    pub(super) fn iter(&self) -> impl Iterator<Item = PageNumber> + '_ {
        self.runs
            .iter()
            .flat_map(|(first, end)| (*first..*end).map(PageNumber))
    }

    /// The run that a page lies in.
    fn run_of(&self, number: u32) -> Option<(u32, u32)> {
        let (&first, &end) = self.runs.range(..=number).next_back()?;
        (number < end).then_some((first, end))
    }

    /// Adds a page. Returns `false` if it was already in the set.
    pub(super) fn insert(&mut self, number: PageNumber) -> bool {
        let PageNumber(number) = number;
        if self.run_of(number).is_some() {
            return false;
        }
        let run_before = number.checked_sub(1).and_then(|before| self.run_of(before));
        let first = run_before.map_or(number, |(first, _)| first);
        let end = self.runs.remove(&(number + 1)).unwrap_or(number + 1);
        self.runs.insert(first, end);
        self.pages += 1;
        true
    }

    /// Removes a page. Returns `false` if it was not in the set.
    pub(super) fn remove(&mut self, number: PageNumber) -> bool {
        let PageNumber(number) = number;
        let Some((first, end)) = self.run_of(number) else {
            return false;
        };
        self.runs.remove(&first);
        if first < number {
            self.runs.insert(first, number);
        }
        if number + 1 < end {
            self.runs.insert(number + 1, end);
        }
        self.pages -= 1;
        true
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn agrees_with_a_set(changes in prop::collection::vec((any::<bool>(), 0..40_u32), 0..200)) {
            let mut found = FreedPages::default();
            let mut model = BTreeSet::new();
            for (insert, number) in changes {
                let number = PageNumber(number);
                if insert {
                    prop_assert_eq!(found.insert(number), model.insert(number));
                } else {
                    prop_assert_eq!(found.remove(number), model.remove(&number));
                }
                prop_assert!(found.iter().eq(model.iter().copied()));
                let runs: Vec<_> = found.runs().collect();
                prop_assert!(runs.windows(2).all(|pair| pair[0].0.0 + pair[0].1 < pair[1].0.0), "{:?}", runs);
                prop_assert_eq!((found.pages(), found.run_count()), (model.len() as u64, runs.len()));
            }
        }
    }
}
