//! The layout of an allocation bitmap, and its bits.
//!
//! ```text
//!  0        8     9         16                                8192
//!  +--------+-----+---------+----------------------------------+
//!  |checksum|kind | zeros   | bit i of byte b: page 8b+i of    |
//!  |        | 2   |         | the group; set if allocated      |
//!  +--------+-----+---------+----------------------------------+
//! ```
//!
//! Group g starts at page g * 65408, and its first page is its bitmap. Group 0 starts with the
//! superblock, so its bitmap is page 1. The superblock and the bitmaps count as allocated.

use std::ops::Range;

use calamus_disk::ids::PageNumber;

use crate::tree::page::{PAGE_BYTES, PAGE_HEADER_BYTES, Page};

/// The number of pages that one bitmap covers.
pub const PAGES_PER_GROUP: u32 = ((PAGE_BYTES - PAGE_HEADER_BYTES) * 8) as u32;
const _: () = assert!(PAGES_PER_GROUP == 65408 && PAGES_PER_GROUP.is_multiple_of(64));

/// The number of a group of pages.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct PageGroup(pub(super) u32);

impl PageGroup {
    pub(super) fn of(number: PageNumber) -> Self {
        Self(number.0 / PAGES_PER_GROUP)
    }

    /// The first page.
    pub(super) fn start(self) -> u64 {
        u64::from(self.0) * u64::from(PAGES_PER_GROUP)
    }

    pub(super) fn bitmap_page(self) -> PageNumber {
        match self.0 {
            0 => PageNumber(1),
            group => PageNumber(group * PAGES_PER_GROUP),
        }
    }

    /// The number of leading pages taken by the superblock and the bitmap.
    pub(super) fn fixed_pages(self) -> u32 {
        if self.0 == 0 { 2 } else { 1 }
    }
}

/// The bitmap page that covers this page.
#[must_use]
pub fn bitmap_page_of(number: PageNumber) -> PageNumber {
    PageGroup::of(number).bitmap_page()
}

/// Whether this page is a bitmap.
#[must_use]
pub fn is_bitmap_page(number: PageNumber) -> bool {
    bitmap_page_of(number) == number
}

/// Whether a page is allocated. `bitmap` must be the bitmap of its group.
#[must_use]
pub fn is_set(bitmap: &Page, number: PageNumber) -> bool {
    bit(bitmap, number.0 % PAGES_PER_GROUP)
}

pub(super) fn bit(bitmap: &Page, index: u32) -> bool {
    bitmap.bytes()[PAGE_HEADER_BYTES + index as usize / 8] & (1 << (index % 8)) != 0
}

fn word(bitmap: &Page, index: u32) -> u64 {
    calamus_disk::le::u64_at(bitmap.bytes(), PAGE_HEADER_BYTES + index as usize * 8)
}

pub(super) fn count_set(bitmap: &Page) -> u32 {
    (0..PAGES_PER_GROUP / 64)
        .map(|index| word(bitmap, index).count_ones())
        .sum()
}

/// The highest set bit.
pub(super) fn highest_set(bitmap: &Page) -> Option<u32> {
    let index = (0..PAGES_PER_GROUP / 64)
        .rev()
        .find(|index| word(bitmap, *index) != 0)?;
    Some(index * 64 + 63 - word(bitmap, index).leading_zeros())
}

/// Sets or clears bits. Panics if a bit already has the new value.
pub(super) fn flip(bitmap: &mut Page, bits: Range<u32>, to: bool) {
    for index in bits {
        let mask = 1 << (index % 8);
        let byte = &mut bitmap.bytes_mut()[PAGE_HEADER_BYTES + index as usize / 8];
        assert!(
            (*byte & mask != 0) != to,
            "page {index} of a group is {} already",
            if to { "taken" } else { "free" }
        );
        *byte ^= mask;
    }
}

/// The result of [`find_clear`].
pub(super) struct RunSearch {
    /// The start of the first run that is long enough.
    pub(super) found: Option<u32>,
    /// The start of the first run of at least `note` bits, or else the end of the group.
    pub(super) first_noted: u32,
    /// The longest run seen.
    pub(super) longest: u32,
    /// The number of words scanned.
    pub(super) words: u32,
}

/// Finds `count` consecutive clear bits, starting at bit `from`. Also records the first run of
/// `note` bits, where `note <= count`.
pub(super) fn find_clear(bitmap: &Page, from: u32, count: u32, note: u32) -> RunSearch {
    let mut search = RunSearch {
        found: None,
        first_noted: PAGES_PER_GROUP,
        longest: 0,
        words: 0,
    };
    let mut start = from;
    let mut at = from;
    while at < PAGES_PER_GROUP {
        let left = 64 - at % 64;
        let rest = word(bitmap, at / 64) >> (at % 64);
        let clear = rest.trailing_zeros().min(left);
        at += clear;
        search.longest = search.longest.max(at - start);
        if at - start >= note && search.first_noted == PAGES_PER_GROUP {
            search.first_noted = start;
        }
        if at - start >= count {
            search.found = Some(start);
            break;
        }
        if clear < left {
            at += (rest >> clear).trailing_ones();
            start = at;
        }
    }

    let first_word = from.min(PAGES_PER_GROUP - 1) / 64;
    let last_word = at.min(PAGES_PER_GROUP - 1) / 64;
    search.words = last_word + 1 - first_word;
    search
}

/// The number of consecutive clear bits just below bit `end`, up to `most`.
pub(super) fn clear_below(bitmap: &Page, end: u32, most: u32) -> u32 {
    let mut count = 0;
    while count < most && count < end {
        let last = end - count - 1;
        let rest = word(bitmap, last / 64) << (63 - last % 64);
        let clear = rest.leading_zeros().min(last % 64 + 1);
        count += clear;
        if clear < last % 64 + 1 {
            break;
        }
    }
    count.min(most)
}

/// The number of consecutive clear bits starting at bit `start`, up to `most`.
pub(super) fn clear_from(bitmap: &Page, start: u32, most: u32) -> u32 {
    let mut count = 0;
    while count < most && start + count < PAGES_PER_GROUP {
        let first = start + count;
        let rest = word(bitmap, first / 64) >> (first % 64);
        let clear = rest.trailing_zeros().min(64 - first % 64);
        count += clear;
        if clear < 64 - first % 64 {
            break;
        }
    }
    count.min(most)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bitmap_page_numbers() {
        let b = PAGES_PER_GROUP;
        assert_eq!(bitmap_page_of(PageNumber(0)), PageNumber(1));
        assert_eq!(bitmap_page_of(PageNumber(b - 1)), PageNumber(1));
        assert_eq!(bitmap_page_of(PageNumber(b)), PageNumber(b));
        assert_eq!(bitmap_page_of(PageNumber(2 * b + 5)), PageNumber(2 * b));
        let bitmaps: Vec<u32> = (0..=2 * b)
            .filter(|n| is_bitmap_page(PageNumber(*n)))
            .collect();
        assert_eq!(bitmaps, [1, b, 2 * b]);
    }

    #[test]
    fn golden_bits() {
        let mut page = Page::zeroed();
        flip(&mut page, 0..2, true);
        flip(&mut page, 15..17, true);
        flip(&mut page, PAGES_PER_GROUP - 1..PAGES_PER_GROUP, true);
        assert_eq!(page.bytes()[16..20], [0b11, 0b1000_0000, 1, 0]);
        assert_eq!(page.bytes()[PAGE_BYTES - 1], 0x80);
        assert_eq!(count_set(&page), 5);
        assert_eq!(highest_set(&page), Some(PAGES_PER_GROUP - 1));
        flip(&mut page, 15..17, false);
        assert_eq!(count_set(&page), 3);
    }

    #[test]
    fn search_matches_a_bit_by_bit_scan() {
        let mut seed = 0x9e37_79b9_7f4a_7c15_u64;
        for round in 0..40_u64 {
            let mut page = Page::zeroed();
            for index in 0..PAGES_PER_GROUP {
                seed = seed
                    .wrapping_mul(6364136223846793005)
                    .wrapping_add(round | 1);
                // Runs of very different lengths: the chance of a set bit changes along the page.
                if (seed >> 33) % 97 < u64::from(index / 4096) * round / 4 {
                    flip(&mut page, index..index + 1, true);
                }
            }
            let from = (seed >> 40) as u32 % 70;
            for count in [1_u32, 2, 3, 17, 64, 65, 200, 1027] {
                let note = 1 << count.ilog2();
                let search = find_clear(&page, from, count, note);
                let free =
                    |start: u32, count: u32| (start..start + count).all(|index| !bit(&page, index));
                let expected =
                    |count: u32| (from..=PAGES_PER_GROUP - count).find(|start| free(*start, count));
                assert_eq!(
                    search.found,
                    expected(count),
                    "round {round}, {count} bits from {from}"
                );
                let noted = expected(note).unwrap_or(PAGES_PER_GROUP);
                assert_eq!(
                    search.first_noted, noted,
                    "round {round}, {note} bits from {from}"
                );
                let at = noted.min(PAGES_PER_GROUP - 1);
                let below = (0..at)
                    .rev()
                    .take(count as usize)
                    .take_while(|index| !bit(&page, *index))
                    .count();
                assert_eq!(
                    clear_below(&page, at, count) as usize,
                    below,
                    "round {round}, {count} bits below {at}"
                );
                let above = (at..PAGES_PER_GROUP)
                    .take(count as usize)
                    .take_while(|index| !bit(&page, *index))
                    .count();
                assert_eq!(
                    clear_from(&page, at, count) as usize,
                    above,
                    "round {round}, {count} bits from {at}"
                );
            }
        }
    }
}
