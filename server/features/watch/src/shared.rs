//! A decoded frame with its encoded batches. The first watcher to need a batch encodes it, and all
//! watchers with an equal filter send the same bytes. The batches are freed with the frame.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use calamus_engine::replica::feed::FrameChanges;
use parking_lot::Mutex;
use prost::Message;

use crate::filter::Filter;

/// A frame keeps batches of up to this many times its own size. Watchers with further filters
/// encode their own.
const KEPT_FACTOR: usize = 3;

/// An encoded `WatchBatch` of at least one transaction.
#[derive(Clone)]
pub struct EncodedBatch {
    pub bytes: Bytes,
    pub last_txn: u64,
}

struct KeptBatch {
    filter: Weak<Filter>,
    /// How many of the frame's changes were considered: fewer than all for a watcher that starts
    /// within the frame.
    new: usize,
    batch: EncodedBatch,
}

/// A frame that many watchers read.
pub struct SharedFrame {
    pub changes: FrameChanges,
    kept: Mutex<Vec<KeptBatch>>,
}

impl SharedFrame {
    pub fn new(changes: FrameChanges) -> Arc<SharedFrame> {
        Arc::new(SharedFrame {
            changes,
            kept: Mutex::default(),
        })
    }

    /// The size of the frame in the journal.
    pub fn bytes(&self) -> usize {
        self.changes.frame().frame_bytes()
    }

    /// Returns what `filter` selects from the last `new` changes, if anything. Blocks while another
    /// watcher encodes.
    pub fn batch(&self, filter: &Arc<Filter>, new: usize) -> Option<EncodedBatch> {
        let changes = self.changes.last(new);
        // Narrow filters seldom match, and then need no lock.
        let last = changes
            .iter()
            .rfind(|change| filter.wants(&self.changes, change))?;
        let last_txn = last.txn.0;
        let mut kept = self.kept.lock();
        let is_same =
            |kept: &&KeptBatch| kept.new == new && kept.filter.upgrade().as_ref() == Some(filter);
        if let Some(same) = kept.iter().find(is_same) {
            return Some(same.batch.clone());
        }

        let batch = EncodedBatch {
            bytes: filter.batch(&self.changes, changes).encode_to_vec().into(),
            last_txn,
        };
        let kept_bytes: usize = kept
            .iter()
            .map(|kept| size_of::<KeptBatch>() + kept.batch.bytes.len())
            .sum();
        if kept_bytes + batch.bytes.len() <= KEPT_FACTOR * self.bytes() {
            kept.push(KeptBatch {
                filter: Arc::downgrade(filter),
                new,
                batch: batch.clone(),
            });
        }
        Some(batch)
    }
}
