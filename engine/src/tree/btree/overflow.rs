//! An overflow run stores a value that is too long for a leaf in consecutive pages:
//!
//! ```text
//!  0        8     9         16                                8192
//!  +--------+-----+---------+----------------------------------+
//!  |checksum|kind | zeros   | up to 8176 bytes of the value    |   times ceil(length / 8176)
//!  +--------+-----+---------+----------------------------------+
//! ```
//!
//! Only the leaf stores the length. The bytes after the value in the last page are undefined.

use calamus_disk::ids::PageNumber;

use super::node::{BODY_BYTES, PageDefect};
use super::tail::tail_of;
use super::{PageRef, PageSource, PageStore, ReadError, Tail, damaged};
use crate::tree::page::{PAGE_HEADER_BYTES, Page, PageKind};

/// The value bytes that one page of a run holds.
pub(crate) const OVERFLOW_CAPACITY_BYTES: usize = BODY_BYTES;

/// The number of pages that a value needs.
#[must_use]
#[inline]
pub(crate) fn run_pages(length_bytes: usize) -> u32 {
    u32::try_from(length_bytes.div_ceil(OVERFLOW_CAPACITY_BYTES)).expect("a value is at most 8 MiB")
}

/// Reads the page at `index` of a run.
pub(crate) fn run_page<S: PageSource + ?Sized>(
    source: &S,
    first: PageNumber,
    index: u32,
) -> Result<PageRef<'_>, ReadError> {
    let number = number_in_run(source, first, index)?;
    let page = source.page(number)?;
    check_kind(source, number, &page)?;
    Ok(page)
}

/// The tail of the first `used_bytes` bytes that the page at `index` of a run holds.
pub(super) fn run_page_tail(
    source: &dyn PageSource,
    first: PageNumber,
    index: u32,
    used_bytes: usize,
) -> Result<Tail, ReadError> {
    let number = number_in_run(source, first, index)?;
    let end = PAGE_HEADER_BYTES + used_bytes;
    if let Some(tail) = source.cached_tail(number, end) {
        return Ok(tail);
    }
    let page = source.page_once(number)?;
    check_kind(source, number, &page)?;
    let tail = tail_of(&page.bytes()[PAGE_HEADER_BYTES..end]);
    source.cache_tail(number, page.checksum(), end, &tail);
    Ok(tail)
}

#[inline]
fn number_in_run<S: PageSource + ?Sized>(
    source: &S,
    first: PageNumber,
    index: u32,
) -> Result<PageNumber, ReadError> {
    let Some(number) = first.0.checked_add(index) else {
        let defect = PageDefect("an overflow run beyond the last page number");
        return Err(damaged(source, first, defect));
    };
    Ok(PageNumber(number))
}

#[inline]
fn check_kind<S: PageSource + ?Sized>(
    source: &S,
    number: PageNumber,
    page: &Page,
) -> Result<(), ReadError> {
    if page.kind() != Some(PageKind::Overflow) {
        let defect = PageDefect("expected an overflow page");
        return Err(damaged(source, number, defect));
    }
    Ok(())
}

/// Allocates a zeroed run for a value.
pub(crate) fn reserve_run<S: PageStore + ?Sized>(
    store: &mut S,
    length_bytes: usize,
) -> Result<PageNumber, ReadError> {
    let pages = run_pages(length_bytes);
    let first = store.allocate(pages)?;
    for number in (first.0..first.0 + pages).map(PageNumber) {
        store.page_mut(number)?.set_kind(PageKind::Overflow);
    }
    Ok(first)
}

/// Reuses a run of `pages` pages for a value that needs no more. Zeroes the needed pages without
/// copying them, and frees the rest. Every needed page becomes dirty, because a record contains
/// each written value in full.
pub(crate) fn reuse_run<S: PageStore + ?Sized>(
    store: &mut S,
    first: PageNumber,
    pages: u32,
    length_bytes: usize,
) -> Result<(), ReadError> {
    let needed = run_pages(length_bytes);
    assert!(needed <= pages, "{needed} pages into a run of {pages}");
    for index in 0..needed {
        // A page of another kind means damage, and must not be overwritten.
        run_page(store, first, index)?;
        let page = store.overwrite(PageNumber(first.0 + index))?;
        page.set_kind(PageKind::Overflow);
    }
    if needed < pages {
        store.free(PageNumber(first.0 + needed), pages - needed)?;
    }
    Ok(())
}

/// Writes a value into a run of the right length.
pub(crate) fn fill_run<S: PageStore + ?Sized>(
    store: &mut S,
    first: PageNumber,
    value: &[u8],
) -> Result<(), ReadError> {
    for (index, chunk) in (0..).zip(value.chunks(OVERFLOW_CAPACITY_BYTES)) {
        let page = store.page_mut(PageNumber(first.0 + index))?;
        page.bytes_mut()[PAGE_HEADER_BYTES..PAGE_HEADER_BYTES + chunk.len()].copy_from_slice(chunk);
    }
    Ok(())
}
