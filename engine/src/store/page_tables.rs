//! Which checksum each page of the data file must carry, as far as this process knows.
//!
//! A page's own checksum tells damage of its content. It does not tell an old content that a disk brought back, or never
//! replaced: that one carries its own checksum too. This table does: it says which content the file must hold.
//!
//! An entry is about the file, as of the last checkpoint that wrote the page, and comes from
//! - the checkpoint: set when its pages are synced, and before it drops the versions that it wrote. Until then there is a
//!   version, nobody reads the page from the file, and nobody compares;
//! - the first reading of a page that nobody has read yet in this process: what was found is taken for right, since
//!   nothing says otherwise. The scrub proves all of them together: at the end of a pass the sum of the table must be the
//!   digest of the finished checkpoint ([`crate::engine::scrub`]).
//!
//! It takes 8 bytes for each page, a thousandth of the file, in leaves of 8 KiB that come into being when they are first
//! used.
//!
//! One bit per page, readable without a lock.
//!
//! When a mapped page is verified again.
//!
//! The kernel may evict a verified page and read it back rotten, and tells no one. A leader that changed such a page would seal
//! the damage under a new checksum, and all followers would stop at its frame, because their sound pages give another one. So a
//! verification holds only for [`PERIOD_MILLIS`]: a page in use stays in memory that long, and hot pages cost little.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use calamus_disk::ids::{Digest, PageNumber};

/// Entries of a leaf, and leaves of a branch.
const WIDTH: usize = 1 << 10;
const BRANCHES: usize = 1 << 12;
const _: () = assert!(BRANCHES * WIDTH * WIDTH == 1 << u32::BITS, "every page number has its place");

/// As it stands in the table: a page that is free has checksum 0, and one of checksum 1 counts as not known.
const UNKNOWN: u64 = 0;
const FREE: u64 = 1;

type Leaf = [AtomicU64; WIDTH];
type Branch = [OnceLock<Box<Leaf>>; WIDTH];

/// The table.
pub(crate) struct PageSums {
    branches: Box<[OnceLock<Box<Branch>>]>,
}

impl Default for PageSums {
    fn default() -> Self {
        Self { branches: (0..BRANCHES).map(|_| OnceLock::new()).collect() }
    }
}

fn encode(checksum: u64) -> u64 {
    match checksum {
        0 => FREE,
        1 => UNKNOWN,
        other => other,
    }
}

fn decode(entry: u64) -> Option<u64> {
    match entry {
        UNKNOWN => None,
        FREE => Some(0),
        other => Some(other),
    }
}

impl PageSums {
    fn place(number: PageNumber) -> (usize, usize, usize) {
        let number = number.0 as usize;
        (number / (WIDTH * WIDTH), number / WIDTH % WIDTH, number % WIDTH)
    }

    fn entry(&self, number: PageNumber) -> &AtomicU64 {
        let (branch, leaf, place) = Self::place(number);
        let branch = self.branches[branch].get_or_init(|| Box::new([const { OnceLock::new() }; WIDTH]));
        &branch[leaf].get_or_init(|| Box::new([const { AtomicU64::new(UNKNOWN) }; WIDTH]))[place]
    }

    /// The checksum that a page must carry, 0 for a free one; `None` where that is not known.
    pub(crate) fn get(&self, number: PageNumber) -> Option<u64> {
        let (branch, leaf, place) = Self::place(number);
        decode(self.branches[branch].get()?[leaf].get()?[place].load(Ordering::Acquire))
    }

    /// The file holds this now.
    pub(crate) fn set(&self, number: PageNumber, checksum: u64) {
        self.entry(number).store(encode(checksum), Ordering::Release);
    }

    /// What the page must carry: what is known, else what was found.
    pub(crate) fn get_or_adopt(&self, number: PageNumber, found: u64) -> u64 {
        let entry = self.entry(number);
        match entry.compare_exchange(UNKNOWN, encode(found), Ordering::AcqRel, Ordering::Acquire) {
            Ok(_) => found,
            Err(known) => decode(known).expect("what is not unknown is known"),
        }
    }

    /// The digest of the first pages, and the first of those that are not known, at most `most` of them.
    pub(crate) fn digest(&self, page_count: u32, most: usize) -> (Digest, Vec<PageNumber>) {
        let (mut digest, mut unknown) = (Digest::default(), Vec::new());
        for number in (0..page_count).map(PageNumber) {
            match self.get(number) {
                Some(checksum) => digest = digest.replace(number, 0, checksum),
                None if unknown.len() < most => unknown.push(number),
                None => break,
            }
        }
        (digest, unknown)
    }
}

const BITS_PER_CHUNK: usize = 1 << 16;
const CHUNKS: usize = 1 << 16;
const _: () = assert!(BITS_PER_CHUNK * CHUNKS == 1 << u32::BITS, "every page number has its bit");

type Chunk = [AtomicU64; BITS_PER_CHUNK / 64];

/// A set of page numbers. Chunks of 64 Ki pages (512 MiB of data) come into being when first set.
pub struct PageBits {
    chunks: Box<[OnceLock<Box<Chunk>>]>,
}

impl Default for PageBits {
    fn default() -> Self {
        Self { chunks: (0..CHUNKS).map(|_| OnceLock::new()).collect() }
    }
}

impl PageBits {
    fn place(number: PageNumber) -> (usize, usize, u64) {
        let number = number.0 as usize;
        (number / BITS_PER_CHUNK, number % BITS_PER_CHUNK / 64, 1 << (number % 64))
    }

    /// Whether the page is in the set.
    #[must_use]
    pub fn contains(&self, number: PageNumber) -> bool {
        let (chunk, word, mask) = Self::place(number);
        self.chunks[chunk].get().is_some_and(|words| words[word].load(Ordering::Acquire) & mask != 0)
    }

    /// Puts the page into the set.
    pub fn insert(&self, number: PageNumber) {
        let (chunk, word, mask) = Self::place(number);
        let words = self.chunks[chunk].get_or_init(|| Box::new([const { AtomicU64::new(0) }; BITS_PER_CHUNK / 64]));
        words[word].fetch_or(mask, Ordering::Release);
    }

    /// Takes the page out of the set.
    pub fn remove(&self, number: PageNumber) {
        let (chunk, word, mask) = Self::place(number);
        if let Some(words) = self.chunks[chunk].get() {
            words[word].fetch_and(!mask, Ordering::Release);
        }
    }
}

const PERIOD_MILLIS: u128 = 8;
/// Pages that share a slot are only verified more often.
const SLOTS: usize = 1024;

/// The pages that were verified in the current period.
pub(super) struct Recheck {
    began: Instant,
    /// The period, counted from 1, in the upper half of each, and the page number in the lower.
    slots: Box<[AtomicU64]>,
}

impl Recheck {
    pub(super) fn new() -> Self {
        Self { began: Instant::now(), slots: (0..SLOTS).map(|_| AtomicU64::new(0)).collect() }
    }

    /// Whether the page was found sound in this period, or `verify` finds it so now.
    pub(super) fn passes(&self, number: PageNumber, verify: impl FnOnce() -> bool) -> bool {
        let period = (self.began.elapsed().as_millis() / PERIOD_MILLIS + 1) as u64;
        let (slot, stamp) = (&self.slots[number.0 as usize % SLOTS], period << 32 | u64::from(number.0));
        if slot.load(Ordering::Relaxed) != stamp {
            if !verify() {
                return false;
            }
            slot.store(stamp, Ordering::Relaxed);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_known_stays_known_and_what_is_found_first_is_taken() {
        let sums = PageSums::default();
        let (page, free) = (PageNumber(70_000), PageNumber(3));
        assert_eq!(sums.get(page), None);
        assert_eq!(sums.get_or_adopt(page, 77), 77);
        assert_eq!(sums.get_or_adopt(page, 78), 77);
        sums.set(page, 79);
        assert_eq!((sums.get(page), sums.get_or_adopt(page, 77)), (Some(79), 79));
        assert_eq!(sums.get_or_adopt(free, 0), 0);
        assert_eq!((sums.get(free), sums.get_or_adopt(free, 9)), (Some(0), 0));
        sums.set(free, 1);
        assert_eq!(sums.get(free), None, "one checksum of 2^64 is not told from none");
    }

    #[test]
    fn the_digest_is_the_pages() {
        let sums = PageSums::default();
        for (number, checksum) in [(0, 5), (1, 0), (3, 7)] {
            sums.set(PageNumber(number), checksum);
        }
        assert_eq!(sums.digest(4, 10).1, [PageNumber(2)]);
        sums.set(PageNumber(2), 6);
        let expected = [(0, 5), (2, 6), (3, 7)].into_iter();
        let expected =
            expected.fold(Digest::default(), |sum, (page, checksum)| sum.replace(PageNumber(page), 0, checksum));
        assert_eq!(sums.digest(4, 10), (expected, Vec::new()));
    }
}
