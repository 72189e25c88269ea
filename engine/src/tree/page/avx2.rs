//! XXH3-64 of one page, with AVX2.
//!
//! Every node hashes each page that it reads from disk or copies.
//!
//! `xxhash-rust` picks its instructions at compile time, so a portable build gets only SSE2. This
//! loop also prefetches the caller's next page, which would otherwise take longer to load than to
//! hash.

use std::arch::x86_64::*;

use calamus_disk::le::u64_at;

use super::Page;
use super::sums::Blocks;
use super::xxh3::*;
use crate::tree::raw::prefetch_line;

/// The eight accumulators.
type Sums = [__m256i; 2];

/// The hash of bytes 8.. of `page`. Prefetches `next`.
#[target_feature(enable = "avx2")]
pub(in crate::tree) fn hash(page: &Page, seed: u64, next: &Page) -> u64 {
    let input = &page.bytes()[8..];
    let secret = secret(seed);
    let mut sums = [vector(INITIAL_SUMS[0]), vector(INITIAL_SUMS[1])];
    let (stripes, _) = input.as_chunks::<STRIPE_BYTES>();
    let (blocks, rest) = stripes.as_chunks::<STRIPES_PER_BLOCK>();
    for (number, block) in blocks.iter().enumerate() {
        for (index, stripe) in block.iter().enumerate() {
            prefetch_line(next, number * STRIPES_PER_BLOCK + index);
            accumulate(&mut sums, stripe, &secret[index * 8..]);
        }
        scramble(&mut sums, &secret[SCRAMBLE_KEY..]);
    }
    for (index, stripe) in rest.iter().enumerate() {
        prefetch_line(next, blocks.len() * STRIPES_PER_BLOCK + index);
        accumulate(&mut sums, stripe, &secret[index * 8..]);
    }
    let last_stripe = &input[input.len() - STRIPE_BYTES..];
    accumulate(&mut sums, last_stripe, &secret[LAST_STRIPE_KEY..]);
    merge([words(sums[0]), words(sums[1])].as_flattened(), &secret)
}

/// What each block of `page` adds to the accumulators.
#[target_feature(enable = "avx2")]
pub(in crate::tree) fn sum_blocks(page: &Page, seed: u64) -> Blocks {
    let input = &page.bytes()[8..];
    let secret = secret(seed);
    let (stripes, _) = input.as_chunks::<STRIPE_BYTES>();
    let mut blocks = Blocks::default();
    for (block, lanes) in stripes.chunks(STRIPES_PER_BLOCK).zip(&mut blocks) {
        let mut sums = [_mm256_setzero_si256(); 2];
        for (index, stripe) in block.iter().enumerate() {
            accumulate(&mut sums, stripe, &secret[index * 8..]);
        }
        if block.len() < STRIPES_PER_BLOCK {
            let last_stripe = &input[input.len() - STRIPE_BYTES..];
            accumulate(&mut sums, last_stripe, &secret[LAST_STRIPE_KEY..]);
        }
        lanes[..4].copy_from_slice(&words(sums[0]));
        lanes[4..].copy_from_slice(&words(sums[1]));
    }
    blocks
}

#[inline]
#[target_feature(enable = "avx2")]
fn accumulate(sums: &mut Sums, stripe: &[u8], key: &[u8]) {
    for (half, sum) in sums.iter_mut().enumerate() {
        let data = load(stripe, half);
        let keyed = _mm256_xor_si256(data, load(key, half));
        let product = _mm256_mul_epu32(keyed, _mm256_srli_epi64::<32>(keyed));
        let swapped = _mm256_shuffle_epi32::<0b01_00_11_10>(data);
        *sum = _mm256_add_epi64(*sum, _mm256_add_epi64(product, swapped));
    }
}

#[inline]
#[target_feature(enable = "avx2")]
fn scramble(sums: &mut Sums, key: &[u8]) {
    let prime = vector([PRIME32_1; 4]);
    for (half, sum) in sums.iter_mut().enumerate() {
        let mixed = _mm256_xor_si256(*sum, _mm256_srli_epi64::<47>(*sum));
        let keyed = _mm256_xor_si256(mixed, load(key, half));
        let high = _mm256_mul_epu32(_mm256_srli_epi64::<32>(keyed), prime);
        let low = _mm256_mul_epu32(keyed, prime);
        *sum = _mm256_add_epi64(low, _mm256_slli_epi64::<32>(high));
    }
}

#[inline]
#[target_feature(enable = "avx2")]
fn words(vector: __m256i) -> [u64; 4] {
    [
        _mm256_extract_epi64::<0>(vector) as u64,
        _mm256_extract_epi64::<1>(vector) as u64,
        _mm256_extract_epi64::<2>(vector) as u64,
        _mm256_extract_epi64::<3>(vector) as u64,
    ]
}

/// One half of the first 64 bytes.
#[inline]
#[target_feature(enable = "avx2")]
fn load(bytes: &[u8], half: usize) -> __m256i {
    let bytes = &bytes[half * 32..][..32];
    vector([
        u64_at(bytes, 0),
        u64_at(bytes, 8),
        u64_at(bytes, 16),
        u64_at(bytes, 24),
    ])
}

#[inline]
#[target_feature(enable = "avx2")]
fn vector([a, b, c, d]: [u64; 4]) -> __m256i {
    _mm256_setr_epi64x(a as i64, b as i64, c as i64, d as i64)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use rand::rngs::SmallRng;
    use rand::{Rng, SeedableRng};

    use super::*;

    proptest! {
        #[test]
        fn agrees_with_the_portable_hash(content: u64, seed in prop_oneof![Just(0), Just(u32::MAX), any::<u32>()]) {
            let mut page = Page::zeroed();
            SmallRng::seed_from_u64(content).fill_bytes(page.bytes_mut());
            let expected = xxhash_rust::xxh3::xxh3_64_with_seed(&page.bytes()[8..], seed.into());
            prop_assert_eq!(crate::tree::raw::hash_page(&page, seed.into(), &Page::zeroed()), expected);
        }
    }
}
