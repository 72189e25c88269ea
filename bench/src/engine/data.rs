//! Incompressible keys and values, identical for all engines.

use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng};

const POOL_BYTES: usize = 16 << 20;

/// A pseudorandom key that is the same in every run.
pub fn key(number: u64) -> [u8; 16] {
    let mut rng = SmallRng::seed_from_u64(number ^ 0x5eed_ca1a);
    rng.random()
}

/// A key that sorts by `number`.
pub fn ascending_key(number: u64) -> [u8; 16] {
    let mut key = key(number);
    key[..8].copy_from_slice(&number.to_be_bytes());
    key
}

/// A pool of random bytes that values are sliced from.
pub struct Values {
    pool: Vec<u8>,
    length: usize,
}

impl Values {
    /// Creates a pool for values of `length` bytes.
    pub fn new(length: usize) -> Self {
        let mut pool = vec![0; POOL_BYTES + length];
        SmallRng::seed_from_u64(length as u64).fill_bytes(&mut pool);
        Self { pool, length }
    }

    /// Returns a random value.
    pub fn any(&self, rng: &mut SmallRng) -> &[u8] {
        let start = rng.random_range(0..POOL_BYTES);
        &self.pool[start..start + self.length]
    }
}
