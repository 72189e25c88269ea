//! `Kv.Scan`: a range as a stream of chunks.
//!
//! A task in the read pool takes the snapshot, copies one chunk and returns the snapshot. Only the last key is kept
//! between chunks, so no reference to a mapped page is held across an await.
//!
//! The channel holds one chunk, so a slow client occupies its snapshot and up to two chunks, but no thread. If it holds
//! the snapshot too long, the engine expires it and the stream ends with an error.

use std::time::Duration;

use bytes::Bytes;
use calamus_engine::ReadTxn;
use calamus_engine::tree::btree::{Cursor, ReadError};
use calamus_proto::v1::{Entry, Range, ReadPoint, ScanRequest, ScanResponse};
use calamus_replication::Node;
use calamus_replication::error::{TxnError, reason};
use calamus_replication::leader::execute::range::KeyRange;
use calamus_replication::leader::execute::validate::{self, Limits};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::get::INLINE_BYTES;
use super::kv::consistency;
use super::read_pool;
use super::value_scan::{Room, ValueScan};
use crate::services::status::of_txn_error;

/// The approximate size of the keys and values in one message. A larger entry is sent alone.
const CHUNK_BYTES: usize = 1 << 20;
/// A scan limited to this many entries copies its first [`INLINE_BYTES`] directly on the worker thread of the call.
const INLINE_ENTRIES: u64 = 32;
/// How often a scan with a stalled client checks whether its snapshot has expired. The engine waits until an expired
/// snapshot is dropped.
const EXPIRY_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The size charged per entry in addition to its key and value.
pub(super) const ENTRY_OVERHEAD_BYTES: usize = 16;

/// The response stream of a scan.
pub type ScanStream = ReceiverStream<Result<ScanResponse, Status>>;

/// Opens a snapshot and starts a scan that copies chunks as fast as the client consumes them.
pub async fn start(node: &Node, request: ScanRequest, values: Option<ValueScan>) -> Result<ScanStream, TxnError> {
    let consistency = consistency(request.consistency)?;
    check_tree_name(&request.tree)?;
    let seen = request.at_least.unwrap_or_default();
    let mut scan = Scan::new(request)?;
    let (txn, read_point) = node.read_at_least(consistency, seen).await?;
    check_tree_exists(&txn, &scan.tree)?;
    if values.is_some() {
        ValueScan::check_kind(&txn, &scan.tree)?;
        scan.values = values;
    }
    let (sender, receiver) = mpsc::channel(1);
    let mut read_point = Some(read_point);
    if scan.left.is_some_and(|left| left <= INLINE_ENTRIES) {
        let small = ChunkLimit { max_bytes: INLINE_BYTES, larger_alone: false };
        let entries = scan.next_chunk(&txn, small).map_err(read_failed)?;
        // An empty chunk in an unfinished scan means that the first entry is too large to copy here.
        if scan.done || !entries.is_empty() {
            let first = ScanResponse { entries, read_point: read_point.take() };
            sender.try_send(Ok(first)).expect("the channel is empty");
        }
    }
    if !scan.done {
        tokio::spawn(produce(scan, txn, read_point, sender));
    }
    Ok(ReceiverStream::new(receiver))
}

/// Sends chunks until the range ends, the client disconnects or the snapshot expires.
async fn produce(
    mut scan: Scan,
    mut txn: ReadTxn,
    mut read_point: Option<ReadPoint>,
    sender: mpsc::Sender<Result<ScanResponse, Status>>,
) {
    let last = loop {
        let copied = read_pool::run(move || (scan.next_chunk(&txn, CHUNK), scan, txn));
        let entries;
        (entries, scan, txn) = match copied.await {
            Ok(copied) => copied,
            // The copy panicked. Send an error, so that the client does not mistake the range for complete.
            Err(error) => break Err(error),
        };
        let last = match entries.map(|entries| ScanResponse { entries, read_point: read_point.take() }) {
            Ok(message) if !scan.done => tokio::select! {
                permit = sender.reserve() => {
                    let Ok(permit) = permit else { return };
                    permit.send(Ok(message));
                    continue;
                }
                () = until_expired(&txn) => Err(ReadError::Expired),
            },
            last => last,
        };
        // Release the snapshot before waiting for the client to take the last message.
        drop(txn);
        break last.map_err(read_failed);
    };
    let _ = sender.send(last.map_err(|error| of_txn_error(&error))).await;
}

async fn until_expired(txn: &ReadTxn) {
    while !txn.is_expired() {
        tokio::time::sleep(EXPIRY_POLL_INTERVAL).await;
    }
}

/// The size limit of a chunk.
#[derive(Clone, Copy)]
struct ChunkLimit {
    /// Counts keys, values and overhead.
    max_bytes: usize,
    /// Whether a larger entry forms a chunk of its own. Otherwise it is left for the next chunk.
    larger_alone: bool,
}

/// The limit for chunks that are copied in the read pool.
const CHUNK: ChunkLimit = ChunkLimit { max_bytes: CHUNK_BYTES, larger_alone: true };

/// The state of a scan between chunks.
struct Scan {
    tree: String,
    range: KeyRange,
    reverse: bool,
    keys_only: bool,
    /// The number of entries that may still be returned; `None` means no limit.
    left: Option<u64>,
    /// The last key returned.
    last: Option<Bytes>,
    done: bool,
    /// Set for a scan of a multi-value tree.
    values: Option<ValueScan>,
}

impl Scan {
    fn new(request: ScanRequest) -> Result<Scan, TxnError> {
        let range = check_range(request.range.as_ref(), "the range to scan")?;
        let ScanRequest { tree, reverse, keys_only, limit, .. } = request;
        Ok(Scan {
            tree,
            range,
            reverse,
            keys_only,
            left: (limit > 0).then_some(limit),
            last: None,
            done: false,
            values: None,
        })
    }

    /// Copies the next chunk, and sets `done` if it is the last.
    fn next_chunk(&mut self, txn: &ReadTxn, chunk: ChunkLimit) -> Result<Vec<Entry>, ReadError> {
        if let Some(values) = &mut self.values {
            let room = Room { bytes: chunk.max_bytes, entries: self.left.unwrap_or(u64::MAX) };
            let (entries, is_last) = values.next_chunk(txn, &self.tree, &self.range, room)?;
            self.left = self.left.map(|left| left - entries.len() as u64);
            self.done = is_last || self.left == Some(0);
            return Ok(entries);
        }
        let mut entries = Vec::new();
        let mut bytes = 0;
        self.done = true;
        let Some(mut cursor) = txn.cursor(&self.tree)? else { return Ok(entries) };
        let mut at_entry = self.seek(&mut cursor)?;
        while at_entry && self.range.contains(cursor.key()) && self.left != Some(0) {
            let value_bytes = if self.keys_only { 0 } else { cursor.value().len() };
            let size = cursor.key().len() + value_bytes + ENTRY_OVERHEAD_BYTES;
            if bytes + size > chunk.max_bytes && (bytes > 0 || !chunk.larger_alone) {
                self.done = false;
                break;
            }
            bytes += size;
            let value = if self.keys_only {
                Bytes::new()
            } else {
                calamus_etcd::value_of(&self.tree, cursor.value().to_vec()?.into())
            };
            entries.push(Entry { key: Bytes::copy_from_slice(cursor.key()), value, version: cursor.version().0 });
            self.left = self.left.map(|left| left - 1);
            at_entry = if self.reverse { cursor.previous()? } else { cursor.next()? };
        }
        if let Some(last) = entries.last() {
            self.last = Some(last.key.clone());
        }
        Ok(entries)
    }

    /// Positions the cursor on the first entry of the next chunk. Returns `false` if no entry remains.
    fn seek(&self, cursor: &mut Cursor<'_, ReadTxn>) -> Result<bool, ReadError> {
        let given = self.last.as_deref();
        if !self.reverse {
            let from = given.unwrap_or(self.range.start());
            let found = if from.is_empty() { cursor.first()? } else { cursor.seek(from)? };
            return if found && given == Some(cursor.key()) { cursor.next() } else { Ok(found) };
        }
        // A reverse scan excludes both the end of the range and the last key returned.
        match given.or(self.range.end()) {
            None => cursor.last(),
            Some(below) => {
                let found = cursor.seek_back(below)?;
                if found && cursor.key() == below { cursor.previous() } else { Ok(found) }
            }
        }
    }
}

/// Rejects a tree name that clients may not read.
pub fn check_tree_name(tree: &str) -> Result<(), TxnError> {
    if tree == calamus_etcd::KEYS {
        return Ok(());
    }
    validate::check_tree(tree).map(|_| ()).map_err(|(word, text)| TxnError::invalid(word, text))
}

/// Rejects a malformed range. `what` begins the message.
pub fn check_range(range: Option<&Range>, what: &str) -> Result<KeyRange, TxnError> {
    KeyRange::from_message(range).map_err(|(word, text)| TxnError::invalid(word, format!("{what}: {text}")))
}

/// Rejects an invalid key.
pub fn check_key(key: &[u8]) -> Result<(), TxnError> {
    validate::check_key(key, &Limits::default()).map(|_| ()).map_err(|(word, text)| TxnError::invalid(word, text))
}

/// Rejects a read from a tree that does not exist.
pub fn check_tree_exists(txn: &ReadTxn, tree: &str) -> Result<(), TxnError> {
    if txn.tree(tree).map_err(read_failed)?.is_some() {
        return Ok(());
    }
    let message = format!("there is no tree {tree:?}; the first put creates a tree, and ListTrees lists all trees");
    Err(TxnError::invalid(reason::NO_SUCH_TREE, message))
}

/// Converts an engine read error for the client.
pub fn read_failed(error: ReadError) -> TxnError {
    match error {
        ReadError::Expired => TxnError::not_committed(
            reason::READER_EXPIRED,
            format!("the read was aborted: {error}; read again from the last key, with a lower limit"),
        ),
        ReadError::OtherKind(_) => TxnError::invalid(
            reason::TREE_KIND,
            "this is a multi-value tree; read it with `calamus values list`, or Values.List; nothing was read",
        ),
        other => TxnError::not_committed(
            reason::STORAGE,
            format!("this node cannot read its pages: {other}; use another node, and run `calamus check` here"),
        ),
    }
}

#[cfg(test)]
mod tests {
    use calamus_engine::Database;

    use super::*;

    /// Creates a database with values of these lengths under the keys 0, 1, ...
    fn database(directory: &std::path::Path, lengths: &[usize]) -> Database {
        let database = Database::open(directory).unwrap();
        let put_all = |txn: &mut calamus_engine::Batch| {
            txn.create_tree("t")?;
            for (key, length) in lengths.iter().enumerate() {
                txn.put("t", &[key as u8], &vec![7; *length])?;
            }
            Ok(())
        };
        database.write(put_all).unwrap();
        database
    }

    #[test]
    fn the_inline_chunk_stops_before_a_large_entry() {
        let small = ChunkLimit { max_bytes: INLINE_BYTES, larger_alone: false };
        for (lengths, at_once) in [([10, INLINE_BYTES, 10], 1), ([INLINE_BYTES, 10, 10], 0), ([10, 20, 30], 3)] {
            let temp = tempfile::tempdir().unwrap();
            let txn = database(temp.path(), &lengths).read();
            let request = ScanRequest { tree: "t".to_owned(), limit: 3, ..ScanRequest::default() };
            let mut scan = Scan::new(request).unwrap();
            assert_eq!(scan.next_chunk(&txn, small).unwrap().len(), at_once, "{lengths:?}");
            assert_eq!(scan.done, at_once == 3, "{lengths:?}");
            if !scan.done {
                let rest = scan.next_chunk(&txn, CHUNK).unwrap();
                let found: Vec<usize> = rest.iter().map(|entry| entry.value.len()).collect();
                assert_eq!(found, lengths[at_once..]);
                assert!(scan.done);
            }
        }
    }
}
