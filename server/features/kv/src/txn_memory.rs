//! Estimates and reserves the memory of a transaction's answer.

use calamus_engine::ReadTxn;
use calamus_engine::misses::from_memory;
use calamus_engine::tree::btree::{MAX_VALUE_BYTES, ReadError};
use calamus_host::service::memory::{error_of, memory_of};
use calamus_memory::{Account, Reservation};
use calamus_proto::v1::extension::Kind as Extension;
use calamus_proto::v1::operation::Kind;
use calamus_proto::v1::{Operation, ScanOperation, TxnRequest};
use calamus_replication::Node;
use calamus_replication::error::TxnError;
use calamus_replication::leader::execute::range::KeyRange;
use calamus_replication::leader::execute::validate::MAX_SCAN_ENTRIES;
use prost::Message;

/// The memory of the largest answer of a transaction.
const LARGEST_TXN_BYTES: usize = 48 << 20;

/// An estimate looks at so many entries at most.
const MEASURED_ENTRIES: usize = 2048;

/// Waits for the memory of a transaction's answer. That answer must not be lost, so it is estimated
/// beforehand, from this node's copy of the data. A transaction that reads nothing needs none.
pub async fn reserve_for_txn(
    node: &Node,
    account: &Account,
    txn: &TxnRequest,
) -> Result<Reservation, TxnError> {
    let reads = |operation: &Operation| {
        matches!(
            operation.kind,
            Some(Kind::Get(_) | Kind::Scan(_) | Kind::GetValues(_))
        ) || is_query(operation)
    };
    if !account.is_limited() || !txn.operations.iter().chain(&txn.otherwise).any(reads) {
        return Ok(Reservation::default());
    }
    let bytes = if let Some(bytes) = from_memory(|| estimate(&node.engine().read(), txn)) {
        bytes
    } else {
        let snapshot = node.engine().read();
        let txn = Box::new(txn.clone());
        node.read_from_disk(move || estimate(&snapshot, &txn)).await
    };
    account.reserve_at_most(bytes).await.map_err(error_of)
}

fn is_query(operation: &Operation) -> bool {
    matches!(
        operation.extension(),
        Some(Extension::QueryIndex(_) | Extension::SearchText(_))
    )
}

fn estimate(snapshot: &ReadTxn, txn: &TxnRequest) -> usize {
    let mut estimate = Estimate {
        snapshot,
        left_entries: MEASURED_ENTRIES,
    };
    let operations = estimate.of_branch(&txn.operations);
    let otherwise = estimate.of_branch(&txn.otherwise);
    operations.max(otherwise).min(LARGEST_TXN_BYTES)
}

struct Estimate<'a> {
    snapshot: &'a ReadTxn,
    left_entries: usize,
}

impl Estimate<'_> {
    fn of_branch(&mut self, operations: &[Operation]) -> usize {
        let mut bytes = 0;
        // A read may return what the branch has written before it.
        let mut all_written = 0;
        let mut largest_written = 0;
        for operation in operations {
            if self.left_entries == 0 || bytes >= LARGEST_TXN_BYTES {
                return LARGEST_TXN_BYTES;
            }
            // A read that fails here fails on the leader too, and returns nothing.
            match &operation.kind {
                Some(Kind::Get(get)) => {
                    let stored = self.of_key(&get.tree, &get.key).unwrap_or(0);
                    bytes += largest_written.max(stored);
                }
                Some(Kind::Scan(scan)) => bytes += all_written + self.of_scan(scan).unwrap_or(0),
                Some(Kind::GetValues(get)) => {
                    bytes += all_written + self.of_values(&get.tree, &get.key, get.limit)
                }
                _ if is_query(operation) => {
                    // A page holds its first document, however large that is.
                    bytes += memory_of(1, MAX_VALUE_BYTES);
                }
                _ => {
                    let written = memory_of(1, operation.encoded_len());
                    all_written += written;
                    largest_written = written.max(largest_written);
                }
            }
        }
        bytes
    }

    fn of_key(&mut self, tree: &str, key: &[u8]) -> Result<usize, ReadError> {
        self.left_entries -= 1;
        let value_bytes = self
            .snapshot
            .get(tree, key)?
            .map_or(0, |entry| entry.value.len());
        Ok(memory_of(1, key.len() + value_bytes))
    }

    fn of_scan(&mut self, scan: &ScanOperation) -> Result<usize, ReadError> {
        self.left_entries -= 1;
        let Ok(range) = KeyRange::from_message(scan.range.as_ref()) else {
            return Ok(0);
        };
        let Some(mut cursor) = self.snapshot.cursor(&scan.tree)? else {
            return Ok(0);
        };
        let mut at_entry = match (scan.reverse, range.end()) {
            (false, _) => cursor.seek(range.start())?,
            (true, None) => cursor.last()?,
            (true, Some(end)) => {
                let found = cursor.seek_back(end)?;
                if found && cursor.key() >= end {
                    cursor.previous()?
                } else {
                    found
                }
            }
        };
        let mut bytes = 0;
        for _ in 0..entries_within(scan.limit) {
            if !at_entry || !range.contains(cursor.key()) {
                break;
            }
            if self.left_entries == 0 {
                return Ok(LARGEST_TXN_BYTES);
            }
            self.left_entries -= 1;
            bytes += memory_of(1, cursor.key().len() + cursor.value().len());
            at_entry = if scan.reverse {
                cursor.previous()?
            } else {
                cursor.next()?
            };
        }
        Ok(bytes)
    }

    /// A value of a multi-value tree is no longer than a key.
    fn of_values(&mut self, tree: &str, key: &[u8], limit: u32) -> usize {
        self.left_entries -= 1;
        let stored = self
            .snapshot
            .values(tree, key)
            .map_or(0, |values| values.count());
        let count = entries_within(limit).min(stored as usize);
        memory_of(count, count * calamus_engine::MAX_KEY_BYTES)
    }
}

fn entries_within(limit: u32) -> usize {
    let entries = if limit == 0 {
        MAX_SCAN_ENTRIES
    } else {
        limit.min(MAX_SCAN_ENTRIES)
    };
    entries as usize
}

#[cfg(test)]
mod tests {
    use calamus_client::{Op, Range, Txn};
    use calamus_engine::Database;
    use calamus_memory::FREE_BYTES;

    use super::*;

    #[test]
    fn the_estimate_covers_what_a_transaction_reads_and_leaves_a_small_one_free() {
        const VALUE_BYTES: usize = 1 << 20;
        let temp = tempfile::tempdir().unwrap();
        let database = Database::open(temp.path()).unwrap();
        let fill = |txn: &mut calamus_engine::Batch| {
            txn.create_tree("t")?;
            txn.put("t", b"a", b"small")?;
            txn.put("t", b"b", &vec![0; VALUE_BYTES])?;
            txn.put("t", b"c", &vec![0; VALUE_BYTES])
        };
        database.write(fill).unwrap();
        let values_in = |txn: Txn| estimate(&database.read(), txn.request()) / (2 * VALUE_BYTES);
        let scan = |limit, reverse| {
            Op::scan(
                "t",
                Range::default(),
                std::num::NonZeroU32::new(limit),
                reverse,
            )
        };

        assert!(
            estimate(
                &database.read(),
                Txn::new().then(Op::get("t", "a")).request()
            ) < FREE_BYTES
        );
        assert_eq!(
            values_in(
                Txn::new()
                    .then(Op::get("t", "a"))
                    .or_else(Op::get("t", "b"))
            ),
            1
        );
        assert_eq!(values_in(Txn::new().then(scan(0, false))), 2);
        assert_eq!(values_in(Txn::new().then(scan(1, false))), 0);
        assert_eq!(values_in(Txn::new().then(scan(1, true))), 1);
        let rereads = Txn::new()
            .put("t", "new", vec![0; VALUE_BYTES])
            .then(Op::get("t", "new"))
            .then(Op::get("t", "new"));
        assert_eq!(values_in(rereads), 2);
    }
}
