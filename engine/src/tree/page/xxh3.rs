//! The parts of XXH3-64 that `avx2.rs` and `sums.rs` share.

use calamus_disk::le::u64_at;

use super::PAGE_BYTES;

pub(super) const STRIPE_BYTES: usize = 64;
pub(super) const STRIPES_PER_BLOCK: usize = 16;
pub(super) const SECRET_BYTES: usize = 192;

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
pub(super) const PRIME32_1: u64 = 0x9e3779b1;
const PRIME64_1: u64 = 0x9e3779b185ebca87;
const PRIME_MX1: u64 = 0x165667919e3779f9;
pub(super) const INITIAL_SUMS: [[u64; 4]; 2] = [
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
pub(super) const SCRAMBLE_KEY: usize = 128;
pub(super) const LAST_STRIPE_KEY: usize = 121;
const MERGE_KEY: usize = 11;

/// The keys of all steps.
#[inline]
pub(super) fn secret(seed: u64) -> [u8; SECRET_BYTES] {
    let mut secret = [0; SECRET_BYTES];
    for (index, word) in secret.as_chunks_mut().0.iter_mut().enumerate() {
        let addend = [seed, seed.wrapping_neg()][index % 2];
        *word = DEFAULT_SECRET[index].wrapping_add(addend).to_le_bytes();
    }
    secret
}

/// The last step: turns the eight accumulators into the hash of a page.
#[inline]
pub(super) fn merge(sums: &[u64], secret: &[u8; SECRET_BYTES]) -> u64 {
    const HASHED_BYTES: u64 = PAGE_BYTES as u64 - 8;
    let keyed = |lane: usize| u128::from(sums[lane] ^ u64_at(secret, MERGE_KEY + lane * 8));
    let mut hash = HASHED_BYTES.wrapping_mul(PRIME64_1);
    for pair in 0..4 {
        let product = keyed(2 * pair) * keyed(2 * pair + 1);
        hash = hash.wrapping_add(product as u64 ^ (product >> 64) as u64);
    }
    hash = (hash ^ hash >> 37).wrapping_mul(PRIME_MX1);
    hash ^ hash >> 32
}
