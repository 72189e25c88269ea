//! The `unsafe` code of the engine: bytes viewed as a page, and prefetching.
#![allow(unsafe_code)]

use calamus_disk::FileMap;
use calamus_disk::ids::PageNumber;

use super::page::{PAGE_BYTES, Page};

/// A page of the mapped data file. The file must be long enough: reading past its end raises SIGBUS.
///
/// # Panics
/// If the page lies outside the map.
pub(crate) fn mapped_page(map: &FileMap, number: PageNumber) -> &Page {
    // SAFETY: the store that owns the map holds the directory's lock, and the checkpointer never writes a page that a
    // live reader may have borrowed.
    view(unsafe { map.page(number) })
}

/// Views bytes as a page.
#[must_use]
pub fn view(bytes: &[u8; PAGE_BYTES]) -> &Page {
    // SAFETY: `Page` is `repr(transparent)` over exactly this array type, so layout and validity are the same.
    unsafe { &*std::ptr::from_ref(bytes).cast::<Page>() }
}

/// Prefetches one cache line of a page, without waiting for it.
///
/// # Panics
/// If the line is outside the page.
#[inline]
pub(crate) fn prefetch_line(page: &Page, line: usize) {
    let byte = &page.bytes()[line * CACHE_LINE_BYTES];
    #[cfg(target_arch = "x86_64")]
    // SAFETY: every x86-64 processor has this instruction, and it has no observable effect.
    unsafe {
        std::arch::x86_64::_mm_prefetch::<{ std::arch::x86_64::_MM_HINT_T0 }>(std::ptr::from_ref(byte).cast::<i8>());
    }
    #[cfg(not(target_arch = "x86_64"))]
    std::hint::black_box(byte);
}

/// Prefetches a whole page.
pub(crate) fn prefetch_page(page: &Page) {
    (0..PAGE_BYTES / CACHE_LINE_BYTES).for_each(|line| prefetch_line(page, line));
}

pub(crate) const CACHE_LINE_BYTES: usize = 64;
