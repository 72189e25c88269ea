//! XXH3-64 of one page, with AVX2.
//!
//! Every node hashes every changed page. `xxhash-rust` picks its instructions at compile time, so a
//! portable build gets only SSE2. This loop also prefetches the caller's next page, which would
//! otherwise take longer to load than to hash.

use std::arch::x86_64::*;

use calamus_disk::le::u64_at;

use super::Page;
use crate::tree::raw::prefetch_line;

const STRIPE_BYTES: usize = 64;
const STRIPES_PER_BLOCK: usize = 16;
const SECRET_BYTES: usize = 192;

// The constants of the XXH3 specification.
#[rustfmt::skip]
const DEFAULT_SECRET: [u64; SECRET_BYTES / 8] = [
    0xbe4ba423396cfeb8, 0x1cad21f72c81017c, 0xdb979083e96dd4de, 0x1f67b3b7a4a44072,
    0x78e5c0cc4ee679cb, 0x2172ffcc7dd05a82, 0x8e2443f7744608b8, 0x4c263a81e69035e0,
    0xcb00c391bb52283c, 0xa32e531b8b65d088, 0x4ef90da297486471, 0xd8acdea946ef1938,
    0x3f349ce33f76faa8, 0x1d4f0bc7c7bbdcf9, 0x3159b4cd4be0518a, 0x647378d9c97e9fc8,
    0xc3ebd33483acc5ea, 0xeb6313faffa081c5, 0x49daf0b751dd0d17, 0x9e68d429265516d3,
    0xfca1477d58be162b, 0xce31d07ad1b8f88f, 0x280416958f3acb45, 0x7e404bbbcafbd7af,
];
const PRIME32_1: u64 = 0x9e3779b1;
const PRIME64_1: u64 = 0x9e3779b185ebca87;
const PRIME_MX1: u64 = 0x165667919e3779f9;
const INITIAL_SUMS: [[u64; 4]; 2] = [
    [
        0xc2b2ae3d,
        PRIME64_1,
        0xc2b2ae3d27d4eb4f,
        0x165667b19e3779f9,
    ],
    [
        0x85ebca77c2b2ae63,
        0x85ebca77,
        0x27d4eb2f165667c5,
        PRIME32_1,
    ],
];
/// Where in the secret each step takes its key.
const SCRAMBLE_KEY: usize = 128;
const LAST_STRIPE_KEY: usize = 121;
const MERGE_KEY: usize = 11;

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
    merge(sums, &secret[MERGE_KEY..], input.len() as u64)
}

#[inline]
fn secret(seed: u64) -> [u8; SECRET_BYTES] {
    let mut secret = [0; SECRET_BYTES];
    for (index, word) in secret.as_chunks_mut().0.iter_mut().enumerate() {
        let addend = [seed, seed.wrapping_neg()][index % 2];
        *word = DEFAULT_SECRET[index].wrapping_add(addend).to_le_bytes();
    }
    secret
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
fn merge(sums: Sums, key: &[u8], length: u64) -> u64 {
    let fold = |a: i64, b: i64| {
        let product = u128::from(a as u64) * u128::from(b as u64);
        product as u64 ^ (product >> 64) as u64
    };
    let mut hash = length.wrapping_mul(PRIME64_1);
    for (half, sum) in sums.iter().enumerate() {
        let keyed = _mm256_xor_si256(*sum, load(key, half));
        hash = hash.wrapping_add(fold(
            _mm256_extract_epi64::<0>(keyed),
            _mm256_extract_epi64::<1>(keyed),
        ));
        hash = hash.wrapping_add(fold(
            _mm256_extract_epi64::<2>(keyed),
            _mm256_extract_epi64::<3>(keyed),
        ));
    }
    hash = (hash ^ hash >> 37).wrapping_mul(PRIME_MX1);
    hash ^ hash >> 32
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
    use rand::{RngCore, SeedableRng};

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
