//! Tracks the keys seen so far, so that documents with the same key are sent in order and can be
//! reported.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

use tokio::sync::watch;

/// Keys of acknowledged batches are evicted when the table reaches this size, about 50 MB.
const MAX_KEYS: usize = 1 << 20;

/// The last occurrence of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LastSeen {
    pub line: u64,
    pub batch: u64,
}

/// The last occurrence of each key, by hash. A hash collision only makes one batch wait for
/// another.
pub(super) struct Keys {
    places: HashMap<u64, LastSeen>,
    hasher: RandomState,
    /// The first batch that is not acknowledged.
    next: watch::Receiver<u64>,
    limit: usize,
}

impl Keys {
    pub fn new(next: watch::Receiver<u64>) -> Keys {
        Keys {
            places: HashMap::new(),
            hasher: RandomState::new(),
            next,
            limit: MAX_KEYS,
        }
    }

    /// Records a key that an earlier run loaded, unless the table is full.
    pub fn note_loaded(&mut self, key: &[u8], line: u64) {
        if self.places.len() < MAX_KEYS {
            self.places
                .insert(self.hasher.hash_one(key), LastSeen { line, batch: 0 });
        }
    }

    /// Records an occurrence of a key, and returns the previous one.
    pub fn note(&mut self, key: &[u8], here: LastSeen) -> Option<LastSeen> {
        if self.places.len() >= self.limit {
            let next = *self.next.borrow();
            self.places.retain(|_, last| last.batch >= next);
            // If many keys are in flight, raise the limit, so that not every insert scans the
            // table.
            self.limit = MAX_KEYS.max(2 * self.places.len());
        }
        self.places.insert(self.hasher.hash_one(key), here)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_in_flight_are_never_evicted() {
        let (acknowledged, next) = watch::channel(0);
        let mut keys = Keys {
            limit: 4,
            ..Keys::new(next)
        };
        let at = |batch| LastSeen {
            line: batch + 1,
            batch,
        };
        for batch in 0..4 {
            assert_eq!(keys.note(&[batch as u8], at(batch)), None);
        }
        acknowledged.send_replace(2);
        assert_eq!(keys.note(b"new", at(4)), None);
        assert_eq!(
            keys.note(&[0], at(5)),
            None,
            "an acknowledged key is evicted"
        );
        assert_eq!(keys.note(&[2], at(5)), Some(at(2)));
        assert_eq!(keys.note(&[2], at(6)), Some(at(5)));
    }
}
