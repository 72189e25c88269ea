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
        for line in lines.iter() {
            for word in 0..CACHE_LINE_BYTES / 8 {
                let offset = line * CACHE_LINE_BYTES + word * 8;
                let old = u64_at(old.bytes(), offset);
                let new = u64_at(new.bytes(), offset);
                if old != new {
                    add_word(
                        &mut self.blocks,
                        &secret,
                        offset,
                        new.wrapping_sub(old),
                        |key| product(new ^ key).wrapping_sub(product(old ^ key)),
                    );
                }
            }
        }
        self.checksum = finish(&self.blocks, &secret);
    }
}

/// The sums of a page, on any processor.
pub(in crate::tree) fn sum_blocks(page: &Page, seed: u64) -> Blocks {
    let secret = secret(seed);
    let mut blocks = Blocks::default();
    for offset in (0..PAGE_BYTES).step_by(8) {
        let word = u64_at(page.bytes(), offset);
        add_word(&mut blocks, &secret, offset, word, |key| {
            product(word ^ key)
        });
    }
    blocks
}

/// Adds the two terms of the word at `offset`: `keyed` to its own lane, and `plain` to the
/// neighbouring one.
#[inline(always)]
fn add_word(
    blocks: &mut Blocks,
    secret: &[u8; SECRET_BYTES],
    offset: usize,
    plain: u64,
    keyed: impl Fn(u64) -> u64,
) {
    let mut add = |block: usize, stripe_key: usize, lane: usize| {
        let key = u64_at(secret, stripe_key + lane * 8);
        let sums = &mut blocks[block];
        sums[lane] = sums[lane].wrapping_add(keyed(key));
        sums[lane ^ 1] = sums[lane ^ 1].wrapping_add(plain);
    };
    if (8..=LAST_STRIPE).contains(&offset) {
        let word = offset / 8 - 1;
        let stripe = word / LANES;
        let stripe_key = stripe % STRIPES_PER_BLOCK * 8;
        add(stripe / STRIPES_PER_BLOCK, stripe_key, word % LANES);
    }
    if offset >= LAST_STRIPE {
        add(BLOCKS - 1, LAST_STRIPE_KEY, offset / 8 % LANES);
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
    use rand::{Rng, RngCore, SeedableRng};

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
