//! The tables that are indexed by page number, at numbers that only a large data file has.

use std::collections::BTreeSet;

use calamus_disk::ids::PageNumber;

use super::page_tables::{PageBits, PageChecksums};
use super::tails::{TailCache, TailKey};
use crate::tree::btree::TAIL_BYTES;

/// The numbers around each power of two, where the parts of the tables begin.
fn numbers() -> BTreeSet<u32> {
    let around = |bit: u32| [(1 << bit) - 1, 1 << bit, (1 << bit) + 1];
    (0..u32::BITS).flat_map(around).chain([u32::MAX]).collect()
}

#[test]
fn no_two_pages_share_a_checksum() {
    let table = PageChecksums::default();
    let checksum = |number: u32| u64::from(number) + 2;
    for number in numbers() {
        assert_eq!(table.get(PageNumber(number)), None, "page {number}");
        table.set(PageNumber(number), checksum(number));
    }
    for number in numbers() {
        assert_eq!(table.get(PageNumber(number)), Some(checksum(number)));
    }
}

#[test]
fn no_two_pages_share_a_bit() {
    let bits = PageBits::default();
    let pages = || numbers().into_iter().map(PageNumber);
    for page in pages() {
        assert!(!bits.contains(page), "page {page}");
        bits.insert(page);
    }
    for page in pages() {
        assert!(bits.contains(page), "page {page}");
        bits.remove(page);
        assert!(!bits.contains(page), "page {page}");
    }

    pages().for_each(|page| bits.insert(page));
    bits.clear();
    assert!(pages().all(|page| !bits.contains(page)));
}

#[test]
fn a_tail_is_found_only_by_its_whole_key() {
    let cache = TailCache::new(0);
    let key = TailKey {
        file: 0,
        number: PageNumber(0),
        checksum: 0,
        end: 100,
    };
    cache.insert(key, &[7; TAIL_BYTES]);
    assert_eq!(cache.get(key), Some([7; TAIL_BYTES]));

    // The table has 63 sets, so many of these keys belong to the same one.
    for other in 1..1_000 {
        let others = [
            TailKey { file: other, ..key },
            TailKey {
                number: PageNumber(other),
                ..key
            },
            TailKey {
                checksum: u64::from(other),
                ..key
            },
            TailKey {
                end: key.end + other as usize,
                ..key
            },
        ];
        assert!(others.into_iter().all(|key| cache.get(key).is_none()));
    }
}
