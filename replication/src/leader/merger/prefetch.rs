//! Looks up the keys of several queued transactions together, before they run.
//!
//! In a large tree, a small transaction mostly waits for memory, one miss of the CPU cache after the
//! other. The misses of a group overlap. That changes no outcome: see [`Batch::prefetch`].

use calamus_engine::txn::Batch;
use calamus_proto::v1::Operation;
use calamus_proto::v1::operation::Kind;

use super::worker::Worker;

/// The transactions whose keys are looked up together.
pub(super) const GROUP_TXNS: usize = 32;
/// Fewer lookups overlap too little to pay for the lists of a group.
const LEAST_KEYS: usize = 4;

impl Worker {
    /// Prefetches for the next group of the queue, as far as its keys are in one tree.
    pub(super) fn prefetch_group(&mut self, batch: &mut Batch) {
        if self.queue.len() < LEAST_KEYS {
            return;
        }
        let mut first_tree = None;
        let mut keys = Vec::with_capacity(GROUP_TXNS);
        for waiting in self.queue.iter().take(GROUP_TXNS) {
            if let Some(Operation {
                kind: Some(Kind::Layer(operation)),
            }) = waiting.request.operations.first()
                && let Some((tree, key)) = self.layers.first_key(operation)
                && *first_tree.get_or_insert(tree) == tree
            {
                keys.push(key);
            }
        }
        if let Some(tree) = first_tree
            && keys.len() >= LEAST_KEYS
        {
            batch.prefetch(tree, &keys);
            #[cfg(test)]
            self.counters.prefetched_keys.add(keys.len());
        }
    }
}
