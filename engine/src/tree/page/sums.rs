//! Updates the checksum of a page from the changed bytes alone.
//!
//! XXH3 cuts its input into blocks of 1 KiB. Within a block, each word of eight bytes only *adds*
//! to two of eight accumulators, whatever the other words are. The accumulators are scrambled
//! between blocks. So with the sums of each block at hand, a change subtracts its old words, adds
//! its new ones, and repeats the seven scrambles. The result is the ordinary checksum, and no
//! format knows of the sums.

use calamus_disk::ids::PageNumber;
use calamus_disk::le::u64_at;

use super::lines::Lines;
use super::xxh3::*;
use super::{PAGE_BYTES, Page};
use crate::tree::raw::{self, CACHE_LINE_BYTES};

const LANES: usize = STRIPE_BYTES / 8;
const BLOCKS: usize = PAGE_BYTES / (STRIPE_BYTES * STRIPES_PER_BLOCK);
/// The hashed bytes begin after the checksum, so they are not a whole number of stripes. The last
/// stripe is moved back, and shares its first word with the stripe before it.
const LAST_STRIPE: usize = PAGE_BYTES - STRIPE_BYTES;

/// What each block adds to each accumulator.
pub(in crate::tree) type Blocks = [[u64; LANES]; BLOCKS];

/// The sums of one content of one page.
pub(crate) struct PageSums {
    checksum: u64,
    blocks: Blocks,
}

impl PageSums {
    /// Reads the whole page.
    pub(crate) fn of(number: PageNumber, page: &Page) -> Self {
        let seed = u64::from(number.0);
        let blocks = raw::sum_blocks(page, seed);
        let checksum = finish(&blocks, &secret(seed));
        Self { checksum, blocks }
    }

    /// The checksum of the content that the sums describe.
    pub(crate) fn checksum(&self) -> u64 {
        self.checksum
    }

    /// Starts to load the sums into the CPU cache.
    pub(crate) fn prefetch(&self) {
        raw::prefetch(&self.checksum);
        self.blocks.iter().for_each(raw::prefetch);
    }

    /// Replaces the given lines of `old`, which the sums describe, with those of `new`. Reads no
    /// other line of either page.
    pub(crate) fn replace(&mut self, number: PageNumber, old: &Page, new: &Page, lines: Lines) {
        let secret = secret(u64::from(number.0));
        let (old, _) = old.bytes().as_chunks();
        let (new, _) = new.bytes().as_chunks();
        for line in lines.iter() {
            replace_line(&mut self.blocks, &secret, line, &old[line], &new[line]);
        }
        self.checksum = finish(&self.blocks, &secret);
    }
}

/// The sums of a page, on any processor.
pub(in crate::tree) fn sum_blocks(page: &Page, seed: u64) -> Blocks {
    let secret = secret(seed);
    let mut blocks = Blocks::default();
    for (line, bytes) in page
        .bytes()
        .as_chunks::<CACHE_LINE_BYTES>()
        .0
        .iter()
        .enumerate()
    {
        add_line(&mut blocks, &secret, line, |offset, key| {
            let word = u64_at(bytes, offset);
            (product(word ^ key), word)
        });
    }
    blocks
}

#[inline]
fn replace_line(
    blocks: &mut Blocks,
    secret: &[u8; SECRET_BYTES],
    line: usize,
    old: &[u8; CACHE_LINE_BYTES],
    new: &[u8; CACHE_LINE_BYTES],
) {
    add_line(blocks, secret, line, |offset, key| {
        let old = u64_at(old, offset);
        let new = u64_at(new, offset);
        let keyed = product(new ^ key).wrapping_sub(product(old ^ key));
        (keyed, new.wrapping_sub(old))
    });
}

/// Adds the words of a line. `terms` takes a word's offset in the line and its key. Its first result
/// goes to the word's own lane, and its second to the neighbouring one.
#[inline(always)]
fn add_line(
    blocks: &mut Blocks,
    secret: &[u8; SECRET_BYTES],
    line: usize,
    terms: impl Fn(usize, u64) -> (u64, u64),
) {
    let add = |sums: &mut [u64; LANES], stripe_key: usize, lane: usize, word: usize| {
        let (keyed, plain) = terms(word * 8, u64_at(secret, stripe_key + lane * 8));
        sums[lane] = sums[lane].wrapping_add(keyed);
        sums[lane ^ 1] = sums[lane ^ 1].wrapping_add(plain);
    };
    let key_of = |stripe: usize| stripe % STRIPES_PER_BLOCK * 8;

    // The first word of a line ends the stripe before, or is the checksum.
    if let Some(stripe) = line.checked_sub(1) {
        add(
            &mut blocks[stripe / STRIPES_PER_BLOCK],
            key_of(stripe),
            LANES - 1,
            0,
        );
    }
    let sums = &mut blocks[line / STRIPES_PER_BLOCK];
    if line * CACHE_LINE_BYTES == LAST_STRIPE {
        for lane in 0..LANES {
            add(sums, LAST_STRIPE_KEY, lane, lane);
        }
    } else {
        for lane in 0..LANES - 1 {
            add(sums, key_of(line), lane, lane + 1);
        }
    }
}

/// The product of the two halves of a word.
#[inline]
fn product(word: u64) -> u64 {
    (word & 0xffff_ffff).wrapping_mul(word >> 32)
}

fn finish(blocks: &Blocks, secret: &[u8; SECRET_BYTES]) -> u64 {
    let [scrambled_blocks @ .., last_block] = blocks;
    let mut sums = INITIAL_SUMS;
    for (lane, sum) in sums.as_flattened_mut().iter_mut().enumerate() {
        let key = u64_at(secret, SCRAMBLE_KEY + lane * 8);
        for block in scrambled_blocks {
            let added = sum.wrapping_add(block[lane]);
            *sum = (added ^ added >> 47 ^ key).wrapping_mul(PRIME32_1);
        }
        *sum = sum.wrapping_add(last_block[lane]);
    }
    // Zero is reserved for free pages.
    merge(sums.as_flattened(), secret).max(1)
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{Rng, RngExt, SeedableRng};

    use super::*;

    #[test]
    fn a_change_at_any_offset_gives_the_hash_of_the_library() {
        for seed in [0, 1, 70_000, u32::MAX] {
            let number = PageNumber(seed);
            let mut random = SmallRng::seed_from_u64(seed.into());
            let mut page = Page::zeroed();
            random.fill_bytes(page.bytes_mut());
            let mut sums = PageSums::of(number, &page);
            assert_eq!(sums.blocks, sum_blocks(&page, seed.into()), "seed {seed}");

            for start in 0..PAGE_BYTES {
                let part = start..PAGE_BYTES.min(start + random.random_range(1..150));
                let old = page.clone();
                random.fill_bytes(&mut page.bytes_mut()[part.clone()]);
                let mut lines = Lines::CHECKSUM;
                lines.insert(&part);
                sums.replace(number, &old, &page, lines);

                let hashed = &page.bytes()[8..];
                let expected = xxhash_rust::xxh3::xxh3_64_with_seed(hashed, seed.into());
                assert_eq!(sums.checksum(), expected, "seed {seed}, bytes {part:?}");
            }
        }
    }
}
