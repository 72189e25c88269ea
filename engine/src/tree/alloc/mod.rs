//! Page allocation, with bitmaps at fixed positions in the data file.
//!
//! A *group* is the pages that one bitmap covers. A *run* is a sequence of consecutive pages.
//!
//! Invariants:
//! - A run lies within one group, and the lowest free run is chosen. The file grows only if no
//!   group has space, by exactly the missing pages (plus a bitmap page at the start of a group).
//! - All bits at and beyond the page count are clear.
//! - The allocator writes only to bitmap pages, and only the bytes whose bits change.
//! - Its choices depend on the bitmaps alone. [`Allocator::load`] rebuilds its in-memory state from
//!   them.
//!
//! A 24-byte summary per group keeps allocation fast in large, fragmented files. A file of 100 GB
//! has 187 groups, so its summaries take 4.5 KB. A bitmap is searched only if its summary allows
//! the run. The summary holds:
//! - An upper bound of the longest free run. A failed search makes it exact, and freeing raises it.
//!   A search can therefore fail only after an allocation shortened a run, so failures never
//!   outnumber successes.
//! - For each power of two up to 128, the lowest page where a free run of that length may start.
//!   Searches for long runs thus skip the small holes below it.

#[cfg(test)]
mod alloc_test;
mod bitmap;

use std::sync::Arc;

use calamus_disk::error::StorageError;
use calamus_disk::ids::PageNumber;

use crate::tree::btree::{PageRef, PageSource, ReadError, SettlePosition};
use crate::tree::page::{PAGE_BYTES, Page, PageKind};

pub use bitmap::{PAGES_PER_GROUP, bitmap_page_of, is_bitmap_page, is_set};
use bitmap::{PageGroup, RunSearch};

/// The longest run that can be allocated, in pages.
pub const MAX_RUN_PAGES: u32 = PAGES_PER_GROUP - 2;

/// The allocator's access to bitmap pages.
pub trait BitmapPages {
    /// Returns a bitmap page.
    fn page(&self, number: PageNumber) -> Result<PageRef<'_>, ReadError>;
    /// Returns a bitmap page for writing.
    fn page_mut(&mut self, number: PageNumber) -> Result<&mut Page, ReadError>;
    /// Extends the file with a zeroed page for a new bitmap.
    fn new_bitmap(&mut self, number: PageNumber) -> Result<&mut Page, ReadError>;
}

/// The progress of incremental compaction (`txn/seal.rs`), which the store keeps between batches.
#[derive(Debug, Default)]
pub(crate) struct Compaction {
    /// The current tree. The empty name means the tree of trees.
    pub(crate) tree: String,
    /// The next leaf to visit.
    pub(crate) position: SettlePosition,
    /// The number of pages that may be moved.
    pub(crate) credit: u32,
    /// Compaction found damage, and is disabled until the database is reopened.
    pub(crate) given_up: bool,
    /// The next batch shall move as many pages as it can.
    pub(crate) is_requested: bool,
    /// How often it has reached the end of the last tree.
    pub(crate) passes: u64,
}

/// The number of size classes: runs of at least 1, 2, 4, ... 128 pages.
const CLASSES: usize = 8;
/// The minimum run length of the last class.
const LAST_CLASS_PAGES: u32 = 1 << (CLASSES - 1);
const _: () = assert!(PAGES_PER_GROUP <= u16::MAX as u32 && std::mem::size_of::<Summary>() == 24);

/// The in-memory summary of a group's bitmap.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Summary {
    /// Set bits.
    allocated: u32,
    /// No run of clear bits is longer than this.
    longest: u32,
    /// No run of 2^class clear bits, or more, begins below this bit.
    begins: [u16; CLASSES],
}

impl Summary {
    fn new(allocated: u32) -> Self {
        Self {
            allocated,
            longest: PAGES_PER_GROUP - allocated,
            begins: [0; CLASSES],
        }
    }

    /// The size class of a run.
    fn class_of(count: u32) -> usize {
        (count.ilog2() as usize).min(CLASSES - 1)
    }

    /// Records a failed search.
    fn note_failure(&mut self, class: usize, search: &RunSearch) {
        // All runs below the start of the search are too short for this class.
        let below = if self.begins[class] == 0 {
            0
        } else {
            (1 << class) - 1
        };
        self.longest = self.longest.min(search.longest.max(below));
        self.begins[class] = search.first_noted as u16;
    }

    /// Records the allocation of `count` pages at `start`.
    fn note_taken(&mut self, class: usize, search: &RunSearch, start: u32, count: u32) {
        self.allocated += count;
        self.longest = self.longest.min(PAGES_PER_GROUP - self.allocated);
        self.begins[class] = search.first_noted as u16;
        for begins in &mut self.begins {
            if u32::from(*begins) == start {
                *begins = (start + count) as u16;
            }
        }
    }

    /// Records that `count` pages at `start` were freed. `below` and `above` are the lengths of the
    /// adjacent free runs, capped at [`LAST_CLASS_PAGES`].
    fn note_freed(&mut self, start: u32, count: u32, below: u32, above: u32) {
        self.allocated -= count;
        // A capped run is at most as long as the previous longest run.
        let bound = |counted: u32| {
            if counted < LAST_CLASS_PAGES {
                counted
            } else {
                self.longest
            }
        };
        let joined = bound(below) + count + bound(above);
        self.longest = self
            .longest
            .max(joined)
            .min(PAGES_PER_GROUP - self.allocated);
        // If `below` was capped, that run was already in every class, so `begins` already covers
        // its start.
        let begin = (start - below) as u16;
        let length = below + count + above;
        for (class, begins) in self.begins.iter_mut().enumerate() {
            if length >> class > 0 {
                *begins = (*begins).min(begin);
            }
        }
    }
}

/// Allocates and frees pages.
#[derive(Clone, Debug)]
pub struct Allocator {
    /// Shared, because each transaction clones the allocator and few change it.
    groups: Arc<Vec<Summary>>,
    page_count: u32,
    searched_words: u64,
}

impl Allocator {
    /// Creates the first bitmap of a new database. The page count becomes 2.
    ///
    /// # Panics
    /// If the page count is not 0.
    pub fn create<P: BitmapPages + ?Sized>(
        pages: &mut P,
        page_count: &mut u32,
    ) -> Result<Self, ReadError> {
        assert!(*page_count == 0, "a new database has no pages yet");
        let mut allocator = Self {
            groups: Arc::default(),
            page_count: 0,
            searched_words: 0,
        };
        allocator.add_group(pages)?;
        *page_count = allocator.page_count;
        Ok(allocator)
    }

    /// Reads all bitmaps of a file of `page_count` pages.
    pub fn load<S: PageSource + ?Sized>(source: &S, page_count: u32) -> Result<Self, ReadError> {
        let mut groups = Vec::new();
        for group in (0..page_count.div_ceil(PAGES_PER_GROUP)).map(PageGroup) {
            let number = group.bitmap_page();
            let bitmap = source.page(number)?;
            if let Some(what) = bitmap_defect(&bitmap, group, page_count) {
                let offset = u64::from(number.0) * PAGE_BYTES as u64;
                let what = format!("page {number}: {what}");
                return Err(StorageError::corrupted(source.file(), offset, what).into());
            }
            groups.push(Summary::new(bitmap::count_set(&bitmap)));
        }
        Ok(Self {
            groups: Arc::new(groups),
            page_count,
            searched_words: 0,
        })
    }

    /// Allocates `count` consecutive pages and returns the first.
    ///
    /// # Errors
    /// Those of `pages`; "storage full" when the page numbers are exhausted.
    ///
    /// # Panics
    /// If `count` is 0 or exceeds [`MAX_RUN_PAGES`], or `page_count` differs from the allocator's
    /// count.
    pub fn allocate<P: BitmapPages + ?Sized>(
        &mut self,
        pages: &mut P,
        page_count: &mut u32,
        count: u32,
    ) -> Result<PageNumber, ReadError> {
        assert!(
            (1..=MAX_RUN_PAGES).contains(&count),
            "a run of {count} pages"
        );
        assert!(
            *page_count == self.page_count,
            "page count {page_count}, not {}",
            self.page_count
        );
        for index in 0..self.groups.len() {
            if let Some(first) = self.allocate_in(pages, index, count)? {
                *page_count = self.page_count;
                return Ok(first);
            }
        }
        self.add_group(pages)?;
        let first = self.allocate_in(pages, self.groups.len() - 1, count)?;
        *page_count = self.page_count;
        first.ok_or_else(exhausted)
    }

    fn allocate_in<P: BitmapPages + ?Sized>(
        &mut self,
        pages: &mut P,
        index: usize,
        count: u32,
    ) -> Result<Option<PageNumber>, ReadError> {
        let summary = &mut Arc::make_mut(&mut self.groups)[index];
        if summary.longest < count {
            return Ok(None);
        }
        let group = PageGroup(u32::try_from(index).expect("fewer groups than pages"));
        let number = group.bitmap_page();
        let class = Summary::class_of(count);
        let from = u32::from(summary.begins[class]);
        let search = bitmap::find_clear(&*pages.page(number)?, from, count, 1 << class);
        self.searched_words += u64::from(search.words);
        let Some(start) = search.found else {
            summary.note_failure(class, &search);
            return Ok(None);
        };
        let Ok(end) = u32::try_from(group.start() + u64::from(start + count)) else {
            return Ok(None);
        };
        bitmap::flip(pages.page_mut(number)?, start..start + count, true);
        summary.note_taken(class, &search, start, count);
        self.page_count = self.page_count.max(end);
        Ok(Some(PageNumber(end - count)))
    }

    fn add_group<P: BitmapPages + ?Sized>(&mut self, pages: &mut P) -> Result<(), ReadError> {
        let group = PageGroup(u32::try_from(self.groups.len()).expect("fewer groups than pages"));
        let fixed = group.fixed_pages();
        let Ok(end) = u32::try_from(group.start() + u64::from(fixed)) else {
            return Err(exhausted());
        };
        let bitmap = pages.new_bitmap(group.bitmap_page())?;
        bitmap.set_kind(PageKind::Bitmap);
        bitmap::flip(bitmap, 0..fixed, true);
        Arc::make_mut(&mut self.groups).push(Summary::new(fixed));
        self.page_count = end;
        Ok(())
    }

    /// Frees `count` pages starting at `first`. Only [`Self::trim_tail`] lowers the page count.
    ///
    /// # Panics
    /// If the run spans groups, or includes a free page, the superblock or a bitmap.
    pub fn free<P: BitmapPages + ?Sized>(
        &mut self,
        pages: &mut P,
        page_count: &mut u32,
        first: PageNumber,
        count: u32,
    ) -> Result<(), ReadError> {
        assert!(
            *page_count == self.page_count,
            "page count {page_count}, not {}",
            self.page_count
        );
        assert!(
            (1..=MAX_RUN_PAGES).contains(&count),
            "a run of {count} pages"
        );
        let group = PageGroup::of(first);
        let start = first.0 % PAGES_PER_GROUP;
        let in_file = u64::from(first.0) + u64::from(count) <= u64::from(self.page_count);
        assert!(
            start >= group.fixed_pages() && start + count <= PAGES_PER_GROUP && in_file,
            "freeing {count} pages from {first} on, of {}",
            self.page_count
        );
        let bitmap = pages.page_mut(group.bitmap_page())?;
        bitmap::flip(bitmap, start..start + count, false);
        let below = bitmap::clear_below(bitmap, start, LAST_CLASS_PAGES);
        let above = bitmap::clear_from(bitmap, start + count, LAST_CLASS_PAGES);
        self.searched_words += u64::from((below + above) / 64 + 2);
        Arc::make_mut(&mut self.groups)[group.0 as usize].note_freed(start, count, below, above);
        Ok(())
    }

    /// Removes free pages from the end of the file and returns their number. Called at the end of a
    /// batch.
    ///
    /// A last group that contains only its bitmap is removed too. The content of `pages` at and
    /// beyond the new page count becomes meaningless.
    pub fn trim_tail<P: BitmapPages + ?Sized>(
        &mut self,
        pages: &mut P,
        page_count: &mut u32,
    ) -> Result<u32, ReadError> {
        assert!(
            *page_count == self.page_count,
            "page count {page_count}, not {}",
            self.page_count
        );
        while let [_, .., last] = self.groups.as_slice()
            && last.allocated == 1
        {
            Arc::make_mut(&mut self.groups).pop();
            self.page_count = self.groups.len() as u32 * PAGES_PER_GROUP;
        }
        let group = PageGroup::of(PageNumber(self.page_count - 1));
        let bitmap = pages.page(group.bitmap_page())?;
        // Usually the last page is in use, which saves the search.
        let last = self.page_count - 1;
        let highest = if is_set(&bitmap, PageNumber(last)) {
            last % PAGES_PER_GROUP
        } else {
            bitmap::highest_set(&bitmap).expect("a bitmap's own page is allocated")
        };
        let end = group.start() + u64::from(highest) + 1;
        assert!(
            end <= u64::from(self.page_count),
            "page {} is allocated, of {}",
            end - 1,
            self.page_count
        );
        self.page_count = end as u32;
        let trimmed = *page_count - self.page_count;
        *page_count = self.page_count;
        Ok(trimmed)
    }

    /// Whether a page is allocated. A page beyond the end of the file is not.
    pub fn is_allocated<P: BitmapPages + ?Sized>(
        &self,
        pages: &P,
        number: PageNumber,
    ) -> Result<bool, ReadError> {
        if number.0 >= self.page_count {
            return Ok(false);
        }
        Ok(is_set(&*pages.page(bitmap_page_of(number))?, number))
    }

    /// The number of free pages in the file.
    #[must_use]
    pub fn free_pages(&self) -> u32 {
        let allocated: u32 = self.groups.iter().map(|summary| summary.allocated).sum();
        self.page_count - allocated
    }

    /// The number of bitmap words scanned so far.
    #[must_use]
    pub fn searched_words(&self) -> u64 {
        self.searched_words
    }

    /// The length of the file, in pages.
    #[must_use]
    pub fn page_count(&self) -> u32 {
        self.page_count
    }
}

#[cold]
fn exhausted() -> ReadError {
    let source = std::io::Error::new(
        std::io::ErrorKind::StorageFull,
        "all page numbers are in use",
    );
    StorageError::io("data", 0, "allocate", &source).into()
}

fn bitmap_defect(bitmap: &Page, group: PageGroup, page_count: u32) -> Option<&'static str> {
    let in_file = (u64::from(page_count) - group.start()).min(u64::from(PAGES_PER_GROUP)) as u32;
    if bitmap.kind() != Some(PageKind::Bitmap) {
        return Some("expected an allocation bitmap");
    }
    let reserved = &bitmap.bytes()[9..crate::tree::page::PAGE_HEADER_BYTES];
    if reserved.iter().any(|byte| *byte != 0) {
        return Some("an allocation bitmap with non-zero reserved header bytes");
    }
    if (0..group.fixed_pages()).any(|index| !bitmap::bit(bitmap, index)) {
        return Some("an allocation bitmap that marks itself as free");
    }
    if bitmap::highest_set(bitmap).is_some_and(|highest| highest >= in_file) {
        return Some("pages beyond the end of the file are allocated");
    }
    None
}

/// Describes the defect of a bitmap page, if it has one. Used by the whole-file check.
pub(crate) fn check_bitmap(
    bitmap: &Page,
    number: PageNumber,
    page_count: u32,
) -> Option<&'static str> {
    assert!(is_bitmap_page(number) && number.0 < page_count);
    bitmap_defect(bitmap, PageGroup::of(number), page_count)
}
