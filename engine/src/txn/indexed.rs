//! Keeps programs that maintain no indexes away from indexed trees. The leader of a cluster
//! maintains them. The engine knows only the system tree that lists the indexed trees.
//!
//! Older programs stay away because the first index raises the [format](super::format).
//!
//! # The embedded database
//!
//! It reads everything, but commits no change to an indexed tree or to an index. Every change is in
//! the batch's list of operations, so one check before the commit covers all ways to write.

use super::batch::Batch;
use super::error::BatchError;
use super::format::{self, INDEXED_TREES};
use super::operations::PendingValue;
use crate::store::record::OperationKind;
use crate::tree::btree::{PageSource, ReadError};

/// Whether a tree holds only what a leader can compute again from other trees.
pub(crate) fn is_derived(tree: &str) -> bool {
    tree.starts_with('$') && tree.contains(".derived.")
}

/// Whether a state may have indexes.
pub(crate) fn has_indexed_format(state: &impl PageSource) -> Result<bool, ReadError> {
    Ok(format::stored(state)? >= format::INDEXED)
}

impl Batch {
    /// Fails if the open transaction would make an index differ from its tree.
    pub(crate) fn check_indexes_untouched(&self) -> Result<(), BatchError> {
        let mut checked = None;
        for operation in self.operations_of_txn() {
            if checked != Some(operation.tree) {
                self.check_unindexed(self.names.get(operation.tree))?;
                checked = Some(operation.tree);
            }
            if operation.kind == OperationKind::RenameTree
                && let PendingValue::Inline(new_name) = &operation.value
            {
                self.check_unindexed(&String::from_utf8_lossy(new_name))?;
            }
        }
        Ok(())
    }

    fn check_unindexed(&self, tree: &str) -> Result<(), BatchError> {
        let is_part_of_index = tree == INDEXED_TREES || is_derived(tree);
        if is_part_of_index || self.get(INDEXED_TREES, tree.as_bytes())?.is_some() {
            return Err(BatchError::Indexed(tree.to_owned()));
        }
        Ok(())
    }
}
