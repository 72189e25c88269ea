//! Limits a record to the space that this node and a quorum have for it.
//!
//! A node that is not full has space for an ordinary frame, which on a small disk is less than the
//! largest. A larger record that a quorum cannot store would never commit, and would block the
//! deletes after it. So it is rejected before it is proposed.

use calamus_engine::txn::{Batch, BatchError};

use super::worker::Worker;
use crate::consensus::CATALOG_RECORD_BYTES;
use crate::error::{TxnError, reason};
use crate::leader::execute::batch_fault;

impl Worker {
    /// Limits the record of a new batch by the options and by the space.
    pub(super) fn limit_record(&mut self, batch: &mut Batch) {
        batch.limit_record(self.options.record_bytes);
        let own = self.engine.frame_limit(self.chain.bytes() as u64);
        let quorum = self.consensus.quorum_frame_limit();
        let space_bytes = usize::try_from(own.min(quorum)).unwrap_or(usize::MAX);
        self.largest_record_bytes = batch.record_limit();
        batch.lower_record_limit(space_bytes);
    }

    /// Whether this node and a quorum can store a change of the catalog, although one is full.
    pub(super) fn has_space_for_catalog_change(&self) -> bool {
        let bytes = self.chain.bytes() + CATALOG_RECORD_BYTES;
        self.engine.has_journal_space_for(bytes as u64)
            && self.consensus.quorum_takes_catalog_change()
    }

    /// Whether the next batch may begin before the batches in flight are applied. On a crowded disk
    /// it may not: their space is only estimated until then, and the estimate would reject
    /// transactions that fit.
    pub(super) fn has_space_to_pipeline(&self) -> bool {
        self.chain.is_empty() || !self.engine.is_crowded(self.chain.bytes() as u64)
    }

    /// The error for the transactions of a batch that could not be sealed.
    pub(super) fn seal_fault(&self, error: BatchError) -> TxnError {
        let BatchError::TooLarge { bytes, limit } = error else {
            return batch_fault(error);
        };
        if bytes > self.largest_record_bytes {
            return batch_fault(BatchError::TooLarge {
                bytes,
                limit: self.largest_record_bytes,
            });
        }
        self.counters.refused_for_space.add(1);
        let message = format!(
            "the disks are short of space for this transaction: it changes {bytes} bytes, and a \
             quorum has space for {limit} now. Nothing was changed. Free space on those file \
             systems, or send smaller transactions; `calamus cluster status` shows the disk of \
             each node"
        );
        TxnError::invalid(reason::DISK_FULL, message)
    }
}
