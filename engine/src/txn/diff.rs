//! Finding the bytes in which a changed page differs from its original.

use std::ops::Range;

use calamus_disk::le::u64_at;

use crate::tree::page::Page;
use crate::tree::page::lines::Lines;
use crate::tree::raw::CACHE_LINE_BYTES;

/// Changed ranges this close are merged, because each range costs a four-byte header.
const JOIN_BYTES: usize = 8;

/// Appends the ascending, disjoint ranges that cover all differences between `old` and `new` in the
/// `written` lines. Each range of `must` lies within one of them.
pub(super) fn append_ranges(
    ranges: &mut Vec<Range<usize>>,
    old: &Page,
    new: &Page,
    written: Lines,
    must: impl Iterator<Item = Range<usize>>,
) {
    let first = ranges.len();
    let (old, _) = old.bytes().as_chunks::<CACHE_LINE_BYTES>();
    let (new, _) = new.bytes().as_chunks::<CACHE_LINE_BYTES>();
    let mut add = |range: Range<usize>| {
        if !join_last(&mut ranges[first..], &range) {
            ranges.push(range);
        }
    };
    for line in written.iter() {
        let changes = changed_bits(&old[line], &new[line]);
        if changes.iter().fold(0, |any, word| any | word) == 0 {
            continue;
        }
        let start = line * CACHE_LINE_BYTES;
        // The inside of a new value is one range.
        if changes.iter().all(|bits| *bits != 0) {
            add(trimmed(start, &changes));
            continue;
        }
        for (index, bits) in changes.into_iter().enumerate() {
            if bits != 0 {
                add(trimmed(start + index * 8, &[bits]));
            }
        }
    }

    ranges.extend(must);
    ranges[first..].sort_unstable_by_key(|range| range.start);
    let mut end = first;
    for index in first..ranges.len() {
        let range = ranges[index].clone();
        if !join_last(&mut ranges[first..end], &range) {
            ranges[end] = range;
            end += 1;
        }
    }
    ranges.truncate(end);
}

/// The bits in which two lines differ, as little-endian words.
#[inline(always)]
fn changed_bits(
    old: &[u8; CACHE_LINE_BYTES],
    new: &[u8; CACHE_LINE_BYTES],
) -> [u64; CACHE_LINE_BYTES / 8] {
    let mut changes = [0; CACHE_LINE_BYTES / 8];
    for (word, bits) in changes.iter_mut().enumerate() {
        *bits = u64_at(old, word * 8) ^ u64_at(new, word * 8);
    }
    changes
}

/// The bytes of the changed words at `start`, without the unchanged bytes at both ends.
#[inline(always)]
fn trimmed(start: usize, changes: &[u64]) -> Range<usize> {
    let unchanged_before = changes[0].trailing_zeros() as usize / 8;
    let unchanged_after = changes[changes.len() - 1].leading_zeros() as usize / 8;
    start + unchanged_before..start + changes.len() * 8 - unchanged_after
}

/// Extends the last range over `next`, which starts no earlier, if they are close. Returns whether
/// it did.
#[inline]
fn join_last(ranges: &mut [Range<usize>], next: &Range<usize>) -> bool {
    let Some(last) = ranges.last_mut() else {
        return false;
    };
    if next.start > last.end + JOIN_BYTES {
        return false;
    }
    last.end = last.end.max(next.end);
    true
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::tree::page::PAGE_BYTES;

    proptest! {
        #[test]
        fn a_diff_repairs_any_torn_page(
            edits in prop::collection::vec((prop_oneof![0..PAGE_BYTES, 1000..1200_usize], any::<u8>()), 0..200),
            must in prop::collection::vec((0..PAGE_BYTES - 100, 1..100usize), 0..5),
            torn in any::<u64>(),
        ) {
            let old = Page::zeroed();
            let mut new = old.clone();
            let mut written = Lines::CHECKSUM;
            for (place, byte) in &edits {
                written.insert(&(*place..place + 1));
                new.bytes_mut()[*place] = *byte;
            }
            let must: Vec<_> = must.into_iter().map(|(start, length)| start..start + length).collect();
            // The ranges of an earlier page must stay as they are.
            let mut earlier = vec![0..8, 100..PAGE_BYTES];
            append_ranges(&mut earlier, &old, &new, written, must.iter().cloned());
            let ranges = earlier.split_off(2);
            prop_assert_eq!(earlier, [0..8, 100..PAGE_BYTES]);
            let needed = |at: usize| new.bytes()[at] != 0 || must.iter().any(|range| range.contains(&at));
            prop_assert!(ranges.iter().all(|range| needed(range.start) && needed(range.end - 1)));
            prop_assert!(ranges.windows(2).all(|pair| pair[0].end + JOIN_BYTES < pair[1].start));
            prop_assert!(must.iter().all(|m| ranges.iter().any(|r| r.start <= m.start && m.end <= r.end)));
            // Any mixture of old and new sectors, as a torn write leaves them.
            let mut mixed = old.clone();
            for sector in 0..16 {
                if torn >> sector & 1 == 1 {
                    let place = sector * 512..(sector + 1) * 512;
                    mixed.bytes_mut()[place.clone()].copy_from_slice(&new.bytes()[place]);
                }
            }
            for range in ranges {
                mixed.bytes_mut()[range.clone()].copy_from_slice(&new.bytes()[range]);
            }
            prop_assert!(mixed == new);
        }
    }
}
