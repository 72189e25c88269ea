//! The first chunk of a seed stream.
//!
//! ```text
//! offset  size  field (little endian)
//!      0     8  magic "CALSEED1"
//!      8    16  database id
//!     24     4  page count of the checkpoint
//!     28     4  zero
//!     32        the finished checkpoint that the pages start from: a state as in `node.meta`
//!     ..     8  XXH3-64 of all preceding bytes
//! ```

use bytes::Bytes;
use calamus_disk::ids::DatabaseId;
use calamus_disk::le::{u32_at, u128_at};
use xxhash_rust::xxh3::xxh3_64;

use super::SeedError;
use crate::store::{AppliedState, meta};

const MAGIC: &[u8; 8] = b"CALSEED1";
const FIXED_BYTES: usize = 32;

/// Identifies the database and the checkpoint that a seed stream starts from.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SeedManifest {
    /// The database.
    pub database_id: DatabaseId,
    /// The length of the data file at the checkpoint, in pages.
    pub page_count: u32,
    /// The finished checkpoint that the pages start from.
    pub checkpoint: AppliedState,
}

impl SeedManifest {
    /// Encodes the manifest.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut bytes = Vec::with_capacity(256);
        bytes.extend_from_slice(MAGIC);
        bytes.extend_from_slice(&self.database_id.0.to_le_bytes());
        bytes.extend_from_slice(&self.page_count.to_le_bytes());
        bytes.extend_from_slice(&[0; 4]);
        bytes.extend_from_slice(&meta::encode_state(&self.checkpoint));
        let sum = xxh3_64(&bytes);
        bytes.extend_from_slice(&sum.to_le_bytes());
        bytes.into()
    }

    /// Decodes a manifest and verifies its checksum.
    pub fn decode(bytes: &[u8]) -> Result<Self, SeedError> {
        let bad = |what: &str| SeedError::Stream(format!("bad manifest: {what}"));
        let Some((body, sum)) = bytes.split_last_chunk::<8>() else {
            return Err(bad("it is truncated"));
        };
        if xxh3_64(body) != u64::from_le_bytes(*sum) {
            return Err(bad("it does not match its checksum"));
        }
        let Some((fixed, state)) = body.split_first_chunk::<FIXED_BYTES>() else {
            return Err(bad("too short"));
        };
        if &fixed[..8] != MAGIC {
            return Err(bad("wrong magic or unknown version"));
        }
        Ok(Self {
            database_id: DatabaseId(u128_at(fixed, 8)),
            page_count: u32_at(fixed, 24),
            checkpoint: meta::decode_state(state).map_err(bad)?,
        })
    }
}
