//! A small change to a page, kept as its bytes instead of as a copy of the page.

use std::ops::Range;

use calamus_disk::le::u16_at;

use crate::tree::page::lines::Lines;
use crate::tree::page::{PAGE_BYTES, Page};
use crate::tree::raw::CACHE_LINE_BYTES;

/// The size of a range's header, in bytes.
pub const RANGE_HEADER_BYTES: usize = 4;

/// A larger change costs as much as a copy of its page.
pub(crate) const MAX_PATCH_BYTES: usize = PAGE_BYTES / 6;

/// Ranges of a page with their new bytes, encoded as in a record's diff: offset, length, bytes.
#[derive(Clone)]
pub(crate) struct Patch(Box<[u8]>);

impl Patch {
    /// Takes the ranges of a validated diff.
    pub(crate) fn from_encoded(encoded: &[u8]) -> Self {
        Self(encoded.into())
    }

    /// Takes `ranges` from `page`.
    pub(crate) fn of(page: &Page, ranges: &[Range<usize>]) -> Self {
        let mut encoded = Vec::with_capacity(encoded_bytes(ranges));
        for range in ranges {
            encoded.extend_from_slice(&(range.start as u16).to_le_bytes());
            encoded.extend_from_slice(&(range.len() as u16).to_le_bytes());
            encoded.extend_from_slice(&page.bytes()[range.clone()]);
        }
        Self(encoded.into())
    }

    /// The lines that it touches, and that of the checksum.
    pub(super) fn lines(&self) -> Lines {
        lines(&self.0)
    }

    /// The offset and the bytes of each range.
    pub(crate) fn parts(&self) -> impl Iterator<Item = (usize, &[u8])> {
        parts(&self.0)
    }

    /// The bytes of the first range.
    pub(crate) fn first_part_mut(&mut self) -> &mut [u8] {
        let length = usize::from(u16_at(&self.0, 2));
        &mut self.0[RANGE_HEADER_BYTES..][..length]
    }

    pub(crate) fn apply_to(&self, page: &mut Page) {
        apply(&self.0, page);
    }
}

/// The size of a diff with these ranges, without the diff's own header.
pub(crate) fn encoded_bytes(ranges: &[Range<usize>]) -> usize {
    ranges
        .iter()
        .map(|range| RANGE_HEADER_BYTES + range.len())
        .sum()
}

/// Copies validated, encoded ranges into `page`.
pub(super) fn apply(encoded: &[u8], page: &mut Page) {
    for (offset, bytes) in parts(encoded) {
        page.bytes_mut()[offset..][..bytes.len()].copy_from_slice(bytes);
    }
}

/// The lines that validated, encoded ranges touch, and that of the checksum.
pub(super) fn lines(encoded: &[u8]) -> Lines {
    let mut lines = Lines::CHECKSUM;
    for (offset, bytes) in parts(encoded) {
        lines.insert(&(offset..offset + bytes.len()));
    }
    lines
}

/// The offset after the last byte that validated, encoded ranges change.
pub(super) fn end(encoded: &[u8]) -> usize {
    let ends = parts(encoded).map(|(offset, bytes)| offset + bytes.len());
    ends.max().unwrap_or(0)
}

#[inline]
fn parts(mut encoded: &[u8]) -> impl Iterator<Item = (usize, &[u8])> {
    std::iter::from_fn(move || {
        let (header, body) = encoded.split_at_checked(RANGE_HEADER_BYTES)?;
        let (bytes, rest) = body.split_at(usize::from(u16_at(header, 2)));
        encoded = rest;
        Some((usize::from(u16_at(header, 0)), bytes))
    })
}

/// The lines that a patch touches, as they will be after it. That is all that a checksum and a diff
/// need. One preview serves for many patches in turn, so it stays in the CPU cache.
pub(crate) struct Preview {
    /// Only `lines` are meaningful.
    pub(crate) page: Box<Page>,
    pub(crate) lines: Lines,
}

impl Preview {
    pub(crate) fn new() -> Self {
        Self {
            page: Page::zeroed(),
            lines: Lines::CHECKSUM,
        }
    }

    pub(crate) fn show(&mut self, base: &Page, patch: &Patch) {
        self.lines = patch.lines();
        let (from, _) = base.bytes().as_chunks::<CACHE_LINE_BYTES>();
        let (to, _) = self.page.bytes_mut().as_chunks_mut::<CACHE_LINE_BYTES>();
        for line in self.lines.iter() {
            to[line] = from[line];
        }
        patch.apply_to(&mut self.page);
    }

    /// Returns a page in which `part` is as in `base` after `patch`. Its other bytes mean nothing.
    pub(super) fn part(&mut self, base: &Page, patch: &Patch, part: Range<usize>) -> &Page {
        self.page.bytes_mut()[part.clone()].copy_from_slice(&base.bytes()[part]);
        patch.apply_to(&mut self.page);
        &self.page
    }
}
