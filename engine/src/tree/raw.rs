//! The `unsafe` code of the engine: bytes viewed as a page, vector instructions, and prefetching.
#![allow(unsafe_code)]

use std::sync::Arc;

use calamus_disk::FileMap;
use calamus_disk::ids::PageNumber;

use super::page::{PAGE_BYTES, Page, sums};

/// A page of the mapped data file. The file must be long enough: reading past its end raises
/// SIGBUS.
///
/// # Panics
/// If the page lies outside the map.
pub(crate) fn mapped_page(map: &FileMap, number: PageNumber) -> &Page {
    // SAFETY: the store that owns the map holds the directory's lock, and the checkpointer never
    // writes a page that a live reader may have borrowed.
    view(unsafe { map.page(number) })
}

/// Views bytes as a page.
#[must_use]
pub fn view(bytes: &[u8; PAGE_BYTES]) -> &Page {
    // SAFETY: `Page` is `repr(transparent)` over exactly this array type, so layout and validity
    // are the same.
    unsafe { &*std::ptr::from_ref(bytes).cast::<Page>() }
}

/// Copies a page straight into a new `Arc`. `Arc::new(page.clone())` copies it twice, by way of the
/// stack.
pub(crate) fn shared_copy(page: &Page) -> Arc<Page> {
    let bytes = Arc::<[u8]>::from(page.bytes().as_slice());
    // SAFETY: the slice has the size and the alignment of a `Page`, and any bytes are a valid one.
    unsafe { Arc::from_raw(Arc::into_raw(bytes).cast::<Page>()) }
}

/// The page for writing, which is first copied if it is shared. `Arc::make_mut` may copy it twice.
#[inline]
pub(crate) fn unshared(page: &mut Arc<Page>) -> &mut Page {
    if Arc::strong_count(page) > 1 {
        *page = shared_copy(page);
    }
    Arc::get_mut(page).expect("pages have no weak references")
}

/// Prefetches one cache line of a page, without waiting for it.
///
/// # Panics
/// If the line is outside the page.
#[inline]
pub(crate) fn prefetch_line(page: &Page, line: usize) {
    prefetch(&page.bytes()[line * CACHE_LINE_BYTES]);
}

/// Prefetches the cache line in which a value begins, without waiting for it.
#[inline]
pub(crate) fn prefetch<T>(value: &T) {
    #[cfg(target_arch = "x86_64")]
    // SAFETY: every x86-64 processor has this instruction, and it has no observable effect.
    unsafe {
        std::arch::x86_64::_mm_prefetch::<{ std::arch::x86_64::_MM_HINT_T0 }>(
            std::ptr::from_ref(value).cast::<i8>(),
        );
    }
    #[cfg(not(target_arch = "x86_64"))]
    std::hint::black_box(value);
}

/// The XXH3-64 of bytes 8.. of `page`, by the fastest code that the processor runs. Prefetches
/// `next`.
pub(super) fn hash_page(page: &Page, seed: u64, next: &Page) -> u64 {
    #[cfg(target_arch = "x86_64")]
    if is_x86_feature_detected!("avx2") {
        // SAFETY: the processor has AVX2.
        return unsafe { super::page::avx2::hash(page, seed, next) };
    }
    for line in 0..PAGE_BYTES / CACHE_LINE_BYTES {
        prefetch_line(next, line);
    }
    xxhash_rust::xxh3::xxh3_64_with_seed(&page.bytes()[8..], seed)
}

/// The sums of a page's blocks, by the fastest code that the processor runs.
pub(super) fn sum_blocks(page: &Page, seed: u64) -> sums::Blocks {
    #[cfg(target_arch = "x86_64")]
    if is_x86_feature_detected!("avx2") {
        // SAFETY: the processor has AVX2.
        return unsafe { super::page::avx2::sum_blocks(page, seed) };
    }
    sums::sum_blocks(page, seed)
}

pub(crate) const CACHE_LINE_BYTES: usize = 64;
