//! Page checksums, and the digest of a whole state.
//!
//! The digest is the sum modulo 2^128 of XXH3-128(page number, checksum) over all allocated pages.
//! Updating a sum costs one subtraction and one addition per changed page, whatever the size of the
//! database.

use calamus_disk::ids::PageNumber;

use super::Page;
use crate::tree::raw::hash_page;

/// Computes the checksum of a page from its number and content.
#[must_use]
pub fn compute(number: PageNumber, page: &Page) -> u64 {
    compute_before(number, page, None)
}

/// Like [`compute`], and meanwhile loads the page that the caller needs next into the CPU cache.
pub(crate) fn compute_before(number: PageNumber, page: &Page, next: Option<&Page>) -> u64 {
    // Zero is reserved for free pages, which have no header.
    hash_page(page, u64::from(number.0), next.unwrap_or(page)).max(1)
}

/// Stores the checksum in the page's header.
pub fn seal(number: PageNumber, page: &mut Page) {
    let checksum = compute(number, page);
    page.set_checksum(checksum);
}

/// Whether the stored checksum is correct. A free page must be all zeros.
#[must_use]
pub fn verify(number: PageNumber, page: &Page) -> bool {
    match page.checksum() {
        0 => page.is_zero(),
        checksum => checksum == compute(number, page),
    }
}
