//! Which keys the file had so far: documents of one key are sent in their order, and can be named.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

use tokio::sync::watch;

/// So many keys are remembered after their batches are acknowledged: some 50 MB.
const REMEMBERED: usize = 1 << 20;

/// Where a key was last.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Last {
    pub line: u64,
    pub batch: u64,
}

/// The last places of keys, by their hashes. Two keys of one hash only make one batch wait for another.
pub(super) struct Keys {
    places: HashMap<u64, Last>,
    hasher: RandomState,
    /// The first batch that is not acknowledged.
    next: watch::Receiver<u64>,
    most: usize,
}

impl Keys {
    pub fn new(next: watch::Receiver<u64>) -> Keys {
        Keys { places: HashMap::new(), hasher: RandomState::new(), next, most: REMEMBERED }
    }

    /// Notes a key that an earlier run has loaded, as long as there is room.
    pub fn note_loaded(&mut self, key: &[u8], line: u64) {
        if self.places.len() < REMEMBERED {
            self.places.insert(self.hasher.hash_one(key), Last { line, batch: 0 });
        }
    }

    /// Notes where a key is; where it was before.
    pub fn note(&mut self, key: &[u8], here: Last) -> Option<Last> {
        if self.places.len() >= self.most {
            let next = *self.next.borrow();
            self.places.retain(|_, last| last.batch >= next);
            // Many are under way: they are not looked through again for each new one.
            self.most = REMEMBERED.max(2 * self.places.len());
        }
        self.places.insert(self.hasher.hash_one(key), here)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_under_way_is_never_forgotten() {
        let (acknowledged, next) = watch::channel(0);
        let mut keys = Keys { most: 4, ..Keys::new(next) };
        let at = |batch| Last { line: batch + 1, batch };
        for batch in 0..4 {
            assert_eq!(keys.note(&[batch as u8], at(batch)), None);
        }
        acknowledged.send_replace(2);
        assert_eq!(keys.note(b"new", at(4)), None);
        assert_eq!(keys.note(&[0], at(5)), None, "it is acknowledged, and forgotten");
        assert_eq!(keys.note(&[2], at(5)), Some(at(2)));
        assert_eq!(keys.note(&[2], at(6)), Some(at(5)));
    }
}
