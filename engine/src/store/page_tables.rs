//! Lock-free tables indexed by page number: expected checksums, and sets of pages.

use std::sync::OnceLock;

use calamus_disk::ids::{Digest, PageNumber};

use crate::sync::atomic::{AtomicU64, Ordering};

/// Entries per leaf, and leaves per branch.
const WIDTH: usize = 1 << 10;
const BRANCHES: usize = 1 << 12;
const _: () = assert!(
    BRANCHES * WIDTH * WIDTH == 1 << u32::BITS,
    "every page number has an entry"
);

/// Special entries. Checksum 0 (a free page) is stored as `FREE`, so a real checksum of 1 is stored
/// as `UNKNOWN`.
const UNKNOWN: u64 = 0;
const FREE: u64 = 1;

type Leaf = [AtomicU64; WIDTH];
type Branch = [OnceLock<Box<Leaf>>; WIDTH];

/// The checksum that each page of the data file must have, as far as this process knows.
///
/// A page's own checksum cannot reveal a lost write, because stale content is self-consistent. This
/// table can. Its entries have two sources:
/// - A checkpoint sets them after its sync and before it drops its versions. Until then, readers
///   use the versions.
/// - The first read of an unknown page adopts the checksum that it finds. The scrub later confirms
///   all entries by comparing their digest with that of the finished checkpoint
///   ([`crate::engine::scrub`]).
///
/// The table takes 8 bytes per page, a thousandth of the file, in lazily allocated leaves of 8 KiB.
pub(crate) struct PageChecksums {
    branches: Box<[OnceLock<Box<Branch>>]>,
}

impl Default for PageChecksums {
    fn default() -> Self {
        Self {
            branches: (0..BRANCHES).map(|_| OnceLock::new()).collect(),
        }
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

impl PageChecksums {
    fn place(number: PageNumber) -> (usize, usize, usize) {
        let number = number.0 as usize;
        (
            number / (WIDTH * WIDTH),
            number / WIDTH % WIDTH,
            number % WIDTH,
        )
    }

    fn entry(&self, number: PageNumber) -> &AtomicU64 {
        let (branch, leaf, place) = Self::place(number);
        let branch =
            self.branches[branch].get_or_init(|| Box::new([const { OnceLock::new() }; WIDTH]));
        let leaf =
            branch[leaf].get_or_init(|| Box::new([const { AtomicU64::new(UNKNOWN) }; WIDTH]));
        &leaf[place]
    }

    /// The expected checksum, if known. It is 0 for a free page.
    pub(crate) fn get(&self, number: PageNumber) -> Option<u64> {
        let (branch, leaf, place) = Self::place(number);
        let branch = self.branches[branch].get()?;
        let leaf = branch[leaf].get()?;
        decode(leaf[place].load(Ordering::Acquire))
    }

    pub(crate) fn set(&self, number: PageNumber, checksum: u64) {
        self.entry(number)
            .store(encode(checksum), Ordering::Release);
    }

    /// The expected checksum. If it was unknown, `found` becomes the expected checksum.
    pub(crate) fn get_or_adopt(&self, number: PageNumber, found: u64) -> u64 {
        let entry = self.entry(number);
        match entry.compare_exchange(UNKNOWN, encode(found), Ordering::AcqRel, Ordering::Acquire) {
            Ok(_) => found,
            Err(known) => decode(known).expect("the exchange fails only for a known entry"),
        }
    }

    /// The digest of the first `page_count` pages, and at most `limit` pages whose checksum is
    /// unknown.
    pub(crate) fn digest(&self, page_count: u32, limit: usize) -> (Digest, Vec<PageNumber>) {
        let mut digest = Digest::default();
        let mut unknown = Vec::new();
        for number in (0..page_count).map(PageNumber) {
            match self.get(number) {
                Some(checksum) => digest = digest.replace(number, 0, checksum),
                None if unknown.len() < limit => unknown.push(number),
                None => break,
            }
        }
        (digest, unknown)
    }
}

const BITS_PER_CHUNK: usize = 1 << 19;
const CHUNKS: usize = 1 << 13;
const _: () = assert!(
    BITS_PER_CHUNK * CHUNKS == 1 << u32::BITS,
    "every page number has its bit"
);

type Chunk = [AtomicU64; BITS_PER_CHUNK / 64];

/// A lock-free set of page numbers. Chunks of 512 Ki pages (4 GiB of data) are allocated on first
/// use.
pub struct PageBits {
    chunks: Box<[OnceLock<Box<Chunk>>]>,
}

impl Default for PageBits {
    fn default() -> Self {
        Self {
            chunks: (0..CHUNKS).map(|_| OnceLock::new()).collect(),
        }
    }
}

impl PageBits {
    fn place(number: PageNumber) -> (usize, usize, u64) {
        let number = number.0 as usize;
        (
            number / BITS_PER_CHUNK,
            number % BITS_PER_CHUNK / 64,
            1 << (number % 64),
        )
    }

    /// Whether the page is in the set.
    #[must_use]
    pub fn contains(&self, number: PageNumber) -> bool {
        let (chunk, word, mask) = Self::place(number);
        self.chunks[chunk]
            .get()
            .is_some_and(|words| words[word].load(Ordering::Acquire) & mask != 0)
    }

    /// Adds the page to the set.
    pub fn insert(&self, number: PageNumber) {
        let (chunk, word, mask) = Self::place(number);
        let words = self.chunks[chunk]
            .get_or_init(|| Box::new([const { AtomicU64::new(0) }; BITS_PER_CHUNK / 64]));
        words[word].fetch_or(mask, Ordering::Release);
    }

    /// Removes all pages.
    pub(crate) fn clear(&self) {
        for words in self.chunks.iter().filter_map(OnceLock::get) {
            for word in words.iter() {
                word.store(0, Ordering::Release);
            }
        }
    }

    /// Removes the page from the set.
    pub fn remove(&self, number: PageNumber) {
        let (chunk, word, mask) = Self::place(number);
        if let Some(words) = self.chunks[chunk].get() {
            words[word].fetch_and(!mask, Ordering::Release);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_checksum_is_adopted_and_only_set_replaces_it() {
        let table = PageChecksums::default();
        let page = PageNumber(70_000);
        let free = PageNumber(3);
        assert_eq!(table.get(page), None);
        assert_eq!(table.get_or_adopt(page, 77), 77);
        assert_eq!(table.get_or_adopt(page, 78), 77);
        table.set(page, 79);
        assert_eq!(
            (table.get(page), table.get_or_adopt(page, 77)),
            (Some(79), 79)
        );
        assert_eq!(table.get_or_adopt(free, 0), 0);
        assert_eq!((table.get(free), table.get_or_adopt(free, 9)), (Some(0), 0));
        table.set(free, 1);
        assert_eq!(table.get(free), None, "checksum 1 is stored as unknown");
    }

    #[test]
    fn the_digest_covers_known_pages_and_lists_the_others() {
        let table = PageChecksums::default();
        for (number, checksum) in [(0, 5), (1, 0), (3, 7)] {
            table.set(PageNumber(number), checksum);
        }
        assert_eq!(table.digest(4, 10).1, [PageNumber(2)]);
        table.set(PageNumber(2), 6);
        let expected = [(0, 5), (2, 6), (3, 7)].into_iter();
        let expected = expected.fold(Digest::default(), |sum, (page, checksum)| {
            sum.replace(PageNumber(page), 0, checksum)
        });
        assert_eq!(table.digest(4, 10), (expected, Vec::new()));
    }
}
