//! `Kv.Scan` of a multi-value tree, which a caller asks for by [`SCAN_VALUES_METADATA`].
//!
//! Each value is an entry, so a key repeats, and may continue in the next chunk. Unlike the pages
//! of `Values.List`, all chunks come from one snapshot. A dump needs that.

use bytes::Bytes;
use calamus_engine::ReadTxn;
use calamus_engine::tree::btree::{ReadError, TreeKind};
use calamus_proto::SCAN_VALUES_METADATA;
use calamus_proto::v1::{Entry, ScanRequest};
use calamus_replication::error::{TxnError, reason};
use calamus_replication::leader::execute::range::KeyRange;
use tonic::Request;

use crate::reads::{ENTRY_OVERHEAD_BYTES, read_failed};

/// The place of a scan between its chunks.
#[derive(Clone, Default)]
pub struct ValueScan {
    /// The key and the value with which the next chunk begins; `None` before the first chunk.
    next: Option<(Bytes, Bytes)>,
}

/// What one chunk may hold.
pub struct ChunkLimits {
    /// The chunk ends with the entry that reaches this size. An entry has at most 4 KiB.
    pub bytes: usize,
    pub entries: u64,
}

impl ValueScan {
    /// Returns a new scan if the request asks for one.
    pub fn asked_by(request: &Request<ScanRequest>) -> Result<Option<ValueScan>, TxnError> {
        if !request.metadata().contains_key(SCAN_VALUES_METADATA) {
            return Ok(None);
        }
        if request.get_ref().reverse || request.get_ref().keys_only {
            let why = "a scan of a multi-value tree is ascending and has the values; Values.List \
                       reads only the keys";
            return Err(TxnError::invalid(reason::BAD_OPERATION, why));
        }
        Ok(Some(ValueScan::default()))
    }

    /// Rejects a plain tree.
    pub fn check_kind(txn: &ReadTxn, tree: &str) -> Result<(), TxnError> {
        let state = txn.tree(tree).map_err(read_failed)?;
        if state.is_some_and(|state| state.kind != TreeKind::Multi) {
            let why = "this tree has one value under each key; read it with a plain scan; nothing \
                       was read";
            return Err(TxnError::invalid(reason::TREE_KIND, why));
        }
        Ok(())
    }

    /// Copies the next chunk. Also returns whether it is the last of the range.
    pub fn next_chunk(
        &mut self,
        txn: &ReadTxn,
        tree: &str,
        range: &KeyRange,
        chunk_limits: ChunkLimits,
    ) -> Result<(Vec<Entry>, bool), ReadError> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        let Some(mut keys) = txn.keys(tree)? else {
            return Ok((entries, true));
        };
        let from_the_start = || (Bytes::copy_from_slice(range.start()), Bytes::new());
        let (first_key, mut first_value) = self.next.take().unwrap_or_else(from_the_start);
        let mut is_at_key = keys.seek(&first_key)?;
        while is_at_key && range.contains(keys.key()) {
            let key = Bytes::copy_from_slice(keys.key());
            let mut values = keys.values()?;
            // Only the first key continues at a value.
            let from = std::mem::take(&mut first_value);
            let mut is_at_value = values.seek(&from)?;
            while is_at_value {
                let value = Bytes::copy_from_slice(values.value());
                if bytes >= chunk_limits.bytes || entries.len() as u64 >= chunk_limits.entries {
                    self.next = Some((key, value));
                    return Ok((entries, false));
                }
                bytes += key.len() + value.len() + ENTRY_OVERHEAD_BYTES;
                entries.push(Entry {
                    key: key.clone(),
                    value,
                    version: keys.version().0,
                });
                is_at_value = values.next()?;
            }
            is_at_key = keys.next()?;
        }
        Ok((entries, true))
    }
}

#[cfg(test)]
mod tests {
    use calamus_engine::Database;
    use calamus_proto::v1::Range;

    use super::*;

    #[test]
    fn chunks_of_any_size_hold_each_value_of_the_range_once() {
        let temp = tempfile::tempdir().unwrap();
        let database = Database::open(temp.path()).unwrap();
        let pairs = ["a1", "b2", "b3", "b4", "c1", "d1", "d5", "e1"];
        let fill = |txn: &mut calamus_engine::Batch| {
            txn.create_multi_tree("t")?;
            pairs.iter().try_for_each(|pair| {
                txn.add("t", &pair.as_bytes()[..1], &pair.as_bytes()[1..])
                    .map(drop)
            })
        };
        database.write(fill).unwrap();
        let range = Range {
            start: "b".into(),
            end: "e".into(),
            ..Range::default()
        };
        let range = KeyRange::from_message(Some(&range)).unwrap();
        for (bytes, entries) in [(1, 9), (30, 9), (999, 2), (999, 4), (999, 9)] {
            let mut scan = ValueScan::default();
            let mut found = Vec::new();
            loop {
                let (chunk, is_last) = scan
                    .next_chunk(
                        &database.read(),
                        "t",
                        &range,
                        ChunkLimits { bytes, entries },
                    )
                    .unwrap();
                assert!(chunk.len() as u64 <= entries);
                found.extend(
                    chunk
                        .into_iter()
                        .map(|one| String::from_utf8([one.key, one.value].concat()).unwrap()),
                );
                if is_last {
                    break;
                }
            }
            assert_eq!(found, pairs[1..7], "{bytes} bytes, {entries} entries");
        }
    }
}
