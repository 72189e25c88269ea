//! The last bytes of a value, which a reader may get without the rest.

use calamus_disk::ids::PageNumber;

use crate::tree::page::{PAGE_HEADER_BYTES, Page};
use crate::tree::raw::prefetch;

/// The length of a [`Tail`].
pub const TAIL_BYTES: usize = 40;

/// The last bytes of a value. A shorter value is preceded by zeros.
pub type Tail = [u8; TAIL_BYTES];

#[inline]
pub(super) fn tail_of(bytes: &[u8]) -> Tail {
    if let Some(tail) = bytes.last_chunk() {
        return *tail;
    }
    let mut tail = [0; TAIL_BYTES];
    tail[TAIL_BYTES - bytes.len()..].copy_from_slice(bytes);
    tail
}

/// The tail in the last page of a long value, which a scan will need soon.
pub struct WantedTail {
    pub(crate) number: PageNumber,
    /// The offset in the page at which the value ends.
    pub(super) end: usize,
    pub(crate) tail: Option<Tail>,
}

impl WantedTail {
    /// Starts to load what [`Self::copy_from`] reads into the CPU cache.
    #[inline]
    pub(crate) fn prefetch(&self, page: &Page) {
        prefetch(&page.bytes()[self.end.saturating_sub(TAIL_BYTES)]);
        prefetch(&page.bytes()[self.end - 1]);
    }

    /// Takes the tail from its page, which the caller knows to be an overflow page.
    #[inline]
    pub(crate) fn copy_from(&mut self, page: &Page) {
        self.tail = Some(tail_of(&page.bytes()[PAGE_HEADER_BYTES..self.end]));
    }
}
