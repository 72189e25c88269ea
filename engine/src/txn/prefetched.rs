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

use super::batch::Batch;
use crate::misses::from_memory;
use crate::tree::btree::{self, Step, TreeState};

/// A smaller tree stays in the CPU cache, and has few levels.
const LEAST_PAGES: u64 = 128;

/// The places of a few keys of one plain tree.
#[derive(Default)]
pub(super) struct Prefetched {
    root: Option<PageNumber>,
    /// By the hashes of their keys.
    places: Vec<(u64, Step)>,
}

impl Batch {
    /// Prepares gets and puts of a few dozen keys, in place of those of the last call. It changes no
    /// result, never waits for the disk, and ignores errors: the operations meet those again.
    ///
    /// # Panics
    /// If a transaction is open.
    #[doc(hidden)]
    pub fn prefetch(&mut self, tree: &str, keys: &[&[u8]]) {
        assert!(self.open.is_none(), "a transaction is open");
        self.prefetched.places.clear();
        let found = from_memory(|| {
            let state = self.trees.get(&self.pages, tree).ok()??;
            if state.pages < LEAST_PAGES {
                return None;
            }
            let places = btree::place_many(&self.pages, &state, keys).ok()?;
            Some((state.root, places))
        });
        let Some((root, places)) = found.flatten() else {
            return;
        };
        self.prefetched.root = root;
        self.prefetched.places.reserve(keys.len());
        for (key, place) in keys.iter().zip(places) {
            if let Some(place) = place {
                self.prefetched.places.push((xxh3_64(key), place));
            }
        }
    }

    /// A place in a leaf of this tree, at which `key` probably is.
    #[inline]
    pub(super) fn prefetched_place(&self, tree: &TreeState, key: &[u8]) -> Option<Step> {
        let Prefetched { root, places } = &self.prefetched;
        if places.is_empty() || *root != tree.root || self.pages.copies.has_freed {
            return None;
        }
        let wanted = xxh3_64(key);
        let (_, place) = places.iter().find(|(hash, _)| *hash == wanted)?;
        Some(*place)
    }
}
