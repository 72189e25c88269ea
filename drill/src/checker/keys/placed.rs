//! A compact set of the placed operations.
//!
//! Definite operations are placed almost in invocation order. Their bitmap is a run of ones, a
//! short mixed window, and a run of zeros, so a cache key needs only the window. An unknown
//! operation may never be placed, which would keep the window open. Unknown operations therefore
//! have a separate bitmap.

use super::entry::{Entry, KeyState};

/// The position of an entry's bit.
#[derive(Clone, Copy, Debug)]
struct Bit {
    definite: bool,
    word: u32,
    mask: u64,
}

/// The placed operations.
#[derive(Debug)]
pub(super) struct Placed {
    bits: Vec<Bit>,
    definite: Vec<u64>,
    unknown: Vec<u64>,
    /// All words of `definite` before this one are full.
    full: usize,
    /// All words of `definite` from this one on are empty.
    empty: usize,
    /// How many definite operations are not placed.
    missing: usize,
}

impl Placed {
    /// Creates the empty set.
    pub(super) fn none(entries: &[Entry]) -> Placed {
        let mut definite = 0usize;
        let mut unknown = 0usize;
        let mut bits = Vec::with_capacity(entries.len());
        for entry in entries {
            let count = if entry.ended.is_some() {
                &mut definite
            } else {
                &mut unknown
            };
            bits.push(Bit {
                definite: entry.ended.is_some(),
                word: (*count / 64) as u32,
                mask: 1 << (*count % 64),
            });
            *count += 1;
        }
        Placed {
            bits,
            definite: vec![0; definite.div_ceil(64)],
            unknown: vec![0; unknown.div_ceil(64)],
            full: 0,
            empty: 0,
            missing: definite,
        }
    }

    /// How many definite operations are not placed.
    pub(super) fn missing(&self) -> usize {
        self.missing
    }

    /// Adds an entry that is not in the set.
    pub(super) fn insert(&mut self, entry: u32) {
        let Bit {
            definite,
            word,
            mask,
        } = self.bits[entry as usize];
        let words = if definite {
            &mut self.definite
        } else {
            &mut self.unknown
        };
        assert_eq!(
            words[word as usize] & mask,
            0,
            "an operation is placed once"
        );
        words[word as usize] |= mask;
        if definite {
            self.missing -= 1;
            self.empty = self.empty.max(word as usize + 1);
            while self.definite.get(self.full) == Some(&u64::MAX) {
                self.full += 1;
            }
        }
    }

    /// Removes an entry that is in the set.
    pub(super) fn remove(&mut self, entry: u32) {
        let Bit {
            definite,
            word,
            mask,
        } = self.bits[entry as usize];
        let words = if definite {
            &mut self.definite
        } else {
            &mut self.unknown
        };
        assert_ne!(
            words[word as usize] & mask,
            0,
            "only a placed operation can be removed"
        );
        words[word as usize] &= !mask;
        if definite {
            self.missing += 1;
            self.full = self.full.min(word as usize);
            while self.empty > 0 && self.definite[self.empty - 1] == 0 {
                self.empty -= 1;
            }
        }
    }

    /// Encodes the set and a state as a cache key. Two keys are equal if and only if their sets and
    /// states are.
    pub(super) fn key(&self, state: KeyState) -> Box<[u64]> {
        let window = &self.definite[self.full.min(self.empty)..self.empty];
        let mut key = Vec::with_capacity(3 + self.unknown.len() + window.len());
        key.push(u64::from(state.is_some()));
        key.push(state.map_or(0, |value| value.0));
        key.push(self.full as u64);
        // This bitmap has a fixed length, so the window always starts at the same offset.
        key.extend_from_slice(&self.unknown);
        key.extend_from_slice(window);
        key.into_boxed_slice()
    }
}
