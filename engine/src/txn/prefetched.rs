//! Looks up the keys of the next transactions together, and remembers where they are.
//!
//! The misses of the CPU cache then overlap, and a get or a put of such a key needs no descent.
//!
//! # Why a remembered place never misleads
//!
//! A place is used only if its slot still holds the key, so moves within and between leaves do no
//! harm. It remains to show that the leaf still belongs to the tree that is asked.
//! - Only freeing a page takes it from its tree. No place is used once the batch has freed any.
//! - A rollback also gives up pages. But places are taken between transactions, so their pages stay.
//! - A name may pass to another tree, so places are filed under the root page instead.

use calamus_disk::ids::PageNumber;
use xxhash_rust::xxh3::xxh3_64;

use super::pages::BatchPages;
use crate::tree::btree::{self, ReadError, Step, TreeState};

/// A smaller tree stays in the CPU cache, and has few levels.
const LEAST_PAGES: u64 = 128;

/// The places of a few keys of one plain tree.
#[derive(Default)]
pub(super) struct Prefetched {
    root: Option<PageNumber>,
    /// By the hashes of their keys.
    places: Vec<(u64, Step)>,
}

impl Prefetched {
    /// Looks the keys up. No transaction may be open.
    pub(super) fn find(
        pages: &BatchPages,
        tree: &TreeState,
        keys: &[&[u8]],
    ) -> Result<Self, ReadError> {
        if tree.pages < LEAST_PAGES {
            return Ok(Self::default());
        }
        let mut places = Vec::with_capacity(keys.len());
        for (key, place) in keys.iter().zip(btree::place_many(pages, tree, keys)?) {
            if let Some(place) = place {
                places.push((xxh3_64(key), place));
            }
        }
        let root = tree.root;
        Ok(Self { root, places })
    }

    /// A place in a leaf of this tree, at which `key` probably is.
    #[inline]
    pub(super) fn place(&self, pages: &BatchPages, tree: &TreeState, key: &[u8]) -> Option<Step> {
        if self.places.is_empty() || self.root != tree.root || pages.copies.has_freed {
            return None;
        }
        let wanted = xxh3_64(key);
        let (_, place) = self.places.iter().find(|(hash, _)| *hash == wanted)?;
        Some(*place)
    }
}
