//! The whole-file check verifies every page of a state and reports all problems, not just the
//! first.
//!
//! In a valid state:
//! - page 0 is a superblock, every bitmap is at its fixed position, and no bitmap marks pages
//!   beyond the end;
//! - every allocated page has a valid checksum and is reached exactly once: from a tree, as the
//!   superblock or as a bitmap;
//! - every free page is zero;
//! - every tree satisfies the invariants of [`crate::tree::btree`] and matches its stored counts;
//! - no entry is newer than the superblock.
//!
//! The check recomputes the digest, and the caller compares it. It needs two bits of memory per
//! page.
//!
//! Items that the crate root does not export are for tools and tests, and are not
//! [stable](crate#what-is-stable).

use calamus_disk::error::StorageError;
use calamus_disk::ids::{Digest, PageNumber, TxnId};

use crate::tree::alloc::{PAGES_PER_GROUP, bitmap_page_of, check_bitmap, is_bitmap_page, is_set};
use crate::tree::btree::{PageRef, PageSource, ReadError, TreeState, TreeVisitor, check_tree};
use crate::tree::page::checksum;
use crate::tree::page::superblock::Superblock;

/// Problems beyond this many are only counted.
pub const MAX_LISTED_PROBLEMS: usize = 1000;
/// How often progress is reported, in pages.
pub(super) const PROGRESS_PAGES: u32 = 1024;

/// The progress of a check.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Progress {
    /// The number of journal frames read so far.
    Frames(u64),
    /// The number of trees checked so far. Reported before each tree.
    Trees(u64),
    /// The scan over all pages of the file.
    Pages {
        /// Pages scanned so far.
        done: u32,
        /// Pages in the file.
        total: u32,
    },
}

/// The kind of a [`Problem`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum ProblemKind {
    /// The content of the page is partly or wholly invalid.
    Content,
    /// A free page is not zero.
    NotZero,
    /// An allocated page is unreachable.
    Unreached,
}

/// A problem with one page.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Problem {
    /// The kind of problem.
    pub kind: ProblemKind,
    /// The page.
    pub page: PageNumber,
    /// A description of the problem.
    pub what: String,
}

/// The result of the whole-file check.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct CheckReport {
    /// The superblock, if it can be read. Without it, the trees were not walked.
    #[doc(hidden)]
    pub superblock: Option<Superblock>,
    /// The number of trees in the tree of trees.
    pub trees: u64,
    /// The number of entries found in those trees.
    pub entries: u64,
    /// The number of allocated pages, according to the bitmaps.
    pub allocated_pages: u32,
    /// The number of free pages.
    pub free_pages: u32,
    /// The digest, computed from the checksums stored in the pages.
    pub digest: Digest,
    /// The first [`MAX_LISTED_PROBLEMS`] problems.
    pub problems: Vec<Problem>,
    /// The number of further problems.
    pub unlisted_problems: u64,
}

impl CheckReport {
    /// Whether the check found no problem.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        self.problems.is_empty() && self.unlisted_problems == 0
    }

    fn problem(&mut self, page: PageNumber, what: impl Into<String>) {
        self.problem_of(ProblemKind::Content, page, what);
    }

    fn problem_of(&mut self, kind: ProblemKind, page: PageNumber, what: impl Into<String>) {
        if self.problems.len() < MAX_LISTED_PROBLEMS {
            self.problems.push(Problem {
                kind,
                page,
                what: what.into(),
            });
        } else {
            self.unlisted_problems += 1;
        }
    }
}

/// A set of page numbers, with one bit for each page of the file.
pub(super) struct PageNumberSet(Vec<u64>);

impl PageNumberSet {
    pub fn new(page_count: u32) -> Self {
        Self(vec![0; page_count.div_ceil(64) as usize])
    }

    pub fn contains(&self, page: PageNumber) -> bool {
        self.0[page.0 as usize / 64] & (1 << (page.0 % 64)) != 0
    }

    pub fn insert(&mut self, page: PageNumber) {
        self.0[page.0 as usize / 64] |= 1 << (page.0 % 64);
    }
}

/// Describes the damage that made a page read fail. Passes any other error on.
pub(super) fn page_damage(error: ReadError) -> Result<String, ReadError> {
    match error {
        ReadError::Storage(
            StorageError::Corrupted { what, .. } | StorageError::DamagedPage { what, .. },
        ) => Ok(what),
        error => Err(error),
    }
}

struct FileCheck<'s, S: ?Sized> {
    source: &'s S,
    report: CheckReport,
    page_count: u32,
    newest: TxnId,
    allocated: PageNumberSet,
    reached: PageNumberSet,
    /// For each group of pages, whether its bitmap is readable.
    has_bitmap: Vec<bool>,
    /// Collects the trees while the tree of trees is walked; `None` afterwards.
    named: Option<Vec<(String, TreeState)>>,
}

impl<S: PageSource + ?Sized> TreeVisitor for FileCheck<'_, S> {
    fn reach(&mut self, first: PageNumber, count: u32) -> bool {
        if u64::from(first.0) + u64::from(count) > u64::from(self.page_count) {
            self.report.problem(
                first,
                format!("{count} pages that are not all in the file belong to a tree"),
            );
            return false;
        }
        let mut sound = true;
        for page in (first.0..first.0 + count).map(PageNumber) {
            if self.reached.contains(page) {
                self.report
                    .problem(page, "reached from more than one place");
                sound = false;
            }
            self.reached.insert(page);
            if self.is_allocated(page) == Some(false) {
                self.report
                    .problem(page, "belongs to a tree, but is not allocated");
            }
        }
        sound
    }

    fn entry(&mut self, page: PageNumber, key: &[u8], version: TxnId, value: Option<&[u8]>) {
        if version > self.newest {
            self.report.problem(
                page,
                format!(
                    "an entry of txn {version}, newer than the state's {}",
                    self.newest
                ),
            );
        }
        let Some(named) = &mut self.named else {
            self.report.entries += 1;
            return;
        };
        let name = String::from_utf8_lossy(key).into_owned();
        match value.and_then(TreeState::decode) {
            Some(state) => named.push((name, state)),
            None => self
                .report
                .problem(page, format!("the state of tree {name:?} cannot be read")),
        }
    }

    fn value(&mut self, page: PageNumber, version: TxnId) {
        if version > self.newest {
            self.report.problem(
                page,
                format!(
                    "a value of txn {version}, newer than the state's {}",
                    self.newest
                ),
            );
        }
    }

    fn problem(&mut self, page: PageNumber, what: String) {
        self.report.problem(page, what);
    }
}

/// Checks the whole state of `source`. Damage goes into the report; an error means that the check
/// could not continue.
pub fn check_pages<S: PageSource + ?Sized>(
    source: &S,
    progress: &mut dyn FnMut(Progress),
) -> Result<CheckReport, ReadError> {
    let mut report = CheckReport::default();
    let Some(first) = read(source, PageNumber(0), &mut report)? else {
        return Ok(report);
    };
    let superblock = match Superblock::decode(&first) {
        Ok(superblock) => superblock,
        Err(what) => {
            report.problem(PageNumber(0), what);
            return Ok(report);
        }
    };
    let mut check = FileCheck::new(source, superblock.page_count);
    check.bitmaps()?;
    check.trees(superblock, progress)?;
    check.each_page(progress)
}

/// Checks the bitmaps and each page's checksum when the superblock is lost, so that the trees
/// cannot be found. Does not report the lost superblock.
pub fn check_pages_alone<S: PageSource + ?Sized>(
    source: &S,
    page_count: u32,
    progress: &mut dyn FnMut(Progress),
) -> Result<CheckReport, ReadError> {
    if page_count == 0 {
        return Ok(CheckReport::default());
    }
    let mut check = FileCheck::new(source, page_count);
    check.bitmaps()?;
    check.each_page(progress)
}

/// Reads a page. Reports a damaged page and returns `None` for it.
fn read<'s, S: PageSource + ?Sized>(
    source: &'s S,
    number: PageNumber,
    report: &mut CheckReport,
) -> Result<Option<PageRef<'s>>, ReadError> {
    match source.page(number) {
        Ok(page) => Ok(Some(page)),
        Err(error) => {
            report.problem(number, page_damage(error)?);
            Ok(None)
        }
    }
}

impl<'s, S: PageSource + ?Sized> FileCheck<'s, S> {
    fn new(source: &'s S, page_count: u32) -> Self {
        let allocated = PageNumberSet::new(page_count);
        let reached = PageNumberSet::new(page_count);
        let report = CheckReport::default();
        let named = Some(Vec::new());
        Self {
            source,
            report,
            page_count,
            newest: TxnId(0),
            allocated,
            reached,
            has_bitmap: Vec::new(),
            named,
        }
    }

    /// `None` if the page's bitmap is unreadable.
    fn is_allocated(&self, page: PageNumber) -> Option<bool> {
        let group = (page.0 / PAGES_PER_GROUP) as usize;
        if !self.has_bitmap[group] {
            return None;
        }
        Some(self.allocated.contains(page))
    }

    fn bitmaps(&mut self) -> Result<(), ReadError> {
        self.reached.insert(PageNumber(0));
        for group_start in (0..self.page_count).step_by(PAGES_PER_GROUP as usize) {
            let number = bitmap_page_of(PageNumber(group_start));
            self.reached.insert(number);
            let bitmap = read(self.source, number, &mut self.report)?;
            self.has_bitmap.push(bitmap.is_some());
            let Some(bitmap) = bitmap else { continue };
            if let Some(what) = check_bitmap(&bitmap, number, self.page_count) {
                self.report.problem(number, what);
            }
            let group_end = group_start
                .saturating_add(PAGES_PER_GROUP)
                .min(self.page_count);
            for page in (group_start..group_end).map(PageNumber) {
                if is_set(&bitmap, page) {
                    self.allocated.insert(page);
                    self.report.allocated_pages += 1;
                }
            }
        }
        self.report.free_pages = self.page_count - self.report.allocated_pages;
        Ok(())
    }

    fn trees(
        &mut self,
        superblock: Superblock,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<(), ReadError> {
        self.report.superblock = Some(superblock);
        self.newest = superblock.txn_id;
        check_tree(self.source, &superblock.trees, self)?;
        for (name, state) in self.named.take().unwrap_or_default() {
            progress(Progress::Trees(self.report.trees));
            self.report.trees += 1;
            let before = self.report.problems.len();
            check_tree(self.source, &state, self)?;
            for problem in &mut self.report.problems[before..] {
                problem.what = format!("tree {name:?}: {}", problem.what);
            }
        }
        Ok(())
    }

    /// Checks every page on its own and, if the trees were walked, that it was reached.
    fn each_page(mut self, progress: &mut dyn FnMut(Progress)) -> Result<CheckReport, ReadError> {
        for number in (0..self.page_count).map(PageNumber) {
            if number.0.is_multiple_of(PROGRESS_PAGES) {
                progress(Progress::Pages {
                    done: number.0,
                    total: self.page_count,
                });
            }
            let allocated = self.is_allocated(number);
            let reached = self.reached.contains(number);
            let report = &mut self.report;
            let page = match self.source.page(number) {
                Ok(page) => page,
                Err(error) => {
                    let what = page_damage(error)?;
                    // An earlier step may have reported this page already.
                    if !reached || report.problems.iter().all(|problem| problem.page != number) {
                        report.problem(number, what);
                    }
                    continue;
                }
            };
            if allocated != Some(false) {
                report.digest = report.digest.replace(number, 0, page.checksum());
            } else if !page.is_zero() {
                report.problem_of(ProblemKind::NotZero, number, "free, but not zero");
            }
            if allocated == Some(true) {
                if page.checksum() == 0 || !checksum::verify(number, &page) {
                    report.problem(number, "the checksum does not fit the content");
                }
                if report.superblock.is_some() && !reached && !is_bitmap_page(number) {
                    report.problem_of(
                        ProblemKind::Unreached,
                        number,
                        "allocated, but reached from nowhere",
                    );
                }
            }
        }
        progress(Progress::Pages {
            done: self.page_count,
            total: self.page_count,
        });
        Ok(self.report)
    }
}
