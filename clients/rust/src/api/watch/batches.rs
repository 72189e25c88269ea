//! Unpacks a list of batches, one transaction at a time.

use bytes::Bytes;
use calamus_proto::v1::watch_change::Kind;
use calamus_proto::v1::{PutChange, WatchBatch, WatchBatchList, WatchChange};
use prost::Message;

use super::WatchedTxn;
use super::order::OrderViolation;

/// The transactions that have been received but not delivered.
#[derive(Default)]
pub(super) struct Unpacker {
    /// The position before the next transaction, according to the node.
    follows: u64,
    waiting: std::vec::IntoIter<Bytes>,
    /// The current batch. The next one reuses its columns.
    batch: WatchBatch,
    read: RowsRead,
}

/// How far the columns of a batch have been read.
#[derive(Default)]
struct RowsRead {
    txns: usize,
    changes: usize,
    puts: usize,
}

impl Unpacker {
    /// Starts on a list. [`Self::next`] must have exhausted the previous one.
    pub(super) fn load(&mut self, list: WatchBatchList) {
        self.follows = list.follows;
        self.waiting = list.batches.into_iter();
    }

    /// Returns the next transaction, if any, with the position that it follows.
    pub(super) fn next(&mut self) -> Result<Option<(u64, WatchedTxn)>, OrderViolation> {
        let malformed = || OrderViolation("a malformed batch".to_owned());
        while self.read.txns == self.batch.txn_ids.len() {
            let Some(encoded) = self.waiting.next() else {
                return Ok(None);
            };
            self.batch.clear();
            self.read = RowsRead::default();
            // Decoding a slice copies it, so a value that the application keeps does not pin the
            // whole message.
            let decoded = self.batch.merge(&encoded[..]);
            if decoded.is_err() || !columns_agree(&self.batch) {
                return Err(malformed());
            }
        }

        let txn_id = self.batch.txn_ids[self.read.txns];
        let count = self.batch.change_counts[self.read.txns];
        self.read.txns += 1;
        let mut changes = Vec::with_capacity(count as usize);
        for _ in 0..count {
            let change = self.next_change();
            let tree = self.batch.trees.get(change.tree as usize);
            let tree = tree.ok_or_else(malformed)?;
            changes.push((tree.clone(), change));
        }
        let txn = WatchedTxn {
            txn_id,
            wall_time_micros: self.batch.wall_time_micros,
            changes,
        };
        let follows = std::mem::replace(&mut self.follows, txn_id);
        Ok(Some((follows, txn)))
    }

    fn next_change(&mut self) -> WatchChange {
        let batch = &mut self.batch;
        let row = self.read.changes;
        let put = self.read.puts;
        self.read.changes += 1;
        let Some(tree) = batch.put_trees[row].checked_sub(1) else {
            return std::mem::take(&mut batch.other_changes[row - put]);
        };
        self.read.puts += 1;
        let key = batch
            .keys_and_values
            .split_to(batch.key_lengths[put] as usize);
        let value = batch
            .keys_and_values
            .split_to(batch.value_lengths[put] as usize);
        WatchChange {
            tree,
            kind: Some(Kind::Put(PutChange { key, value })),
        }
    }
}

/// Whether each column has exactly the rows that the others call for.
fn columns_agree(batch: &WatchBatch) -> bool {
    let sum = |column: &[u32]| column.iter().copied().map(u64::from).sum::<u64>();
    let puts = batch.put_trees.iter().filter(|tree| **tree != 0).count();
    batch.change_counts.len() == batch.txn_ids.len()
        && sum(&batch.change_counts) == batch.put_trees.len() as u64
        && batch.other_changes.len() == batch.put_trees.len() - puts
        && batch.key_lengths.len() == puts
        && batch.value_lengths.len() == puts
        && sum(&batch.key_lengths) + sum(&batch.value_lengths) == batch.keys_and_values.len() as u64
}
