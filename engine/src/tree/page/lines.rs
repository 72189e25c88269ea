//! The parts of a page that a change touches, in the units that the processor loads.

use std::ops::Range;

use super::PAGE_BYTES;
use crate::tree::raw::CACHE_LINE_BYTES;

/// A set of the 64-byte lines of a page.
#[derive(Clone, Copy)]
pub(crate) struct Lines(u128);

const _: () = assert!(PAGE_BYTES / CACHE_LINE_BYTES == u128::BITS as usize);

impl Lines {
    pub(crate) const ALL: Self = Self(u128::MAX);
    /// The line that sealing writes to.
    pub(crate) const CHECKSUM: Self = Self(1);

    /// The header and the first slots of a leaf, and a line in each memory page that it overlaps.
    /// Prefetching those translates their addresses in parallel, which in a virtual machine takes
    /// longer than the load itself.
    pub(crate) const FOR_SEARCH: Self = Self(0b1111 | 1 << 64 | 1 << 127);

    /// Adds the lines that overlap a range of bytes.
    #[inline]
    pub(crate) fn insert(&mut self, bytes: &Range<usize>) {
        if bytes.is_empty() {
            return;
        }
        let lines_before = bytes.start / CACHE_LINE_BYTES;
        let lines_after = (PAGE_BYTES - bytes.end) / CACHE_LINE_BYTES;
        self.0 |= (u128::MAX << lines_before) & (u128::MAX >> lines_after);
    }

    /// The lines, ascending.
    #[inline]
    pub(crate) fn iter(mut self) -> impl Iterator<Item = usize> {
        std::iter::from_fn(move || {
            let line = self.0.trailing_zeros();
            self.0 &= self.0.checked_sub(1)?;
            Some(line as usize)
        })
    }
}
