//! `Kv.Scan`: a range as a stream of chunks.
//!
//! A task in the read pool takes the snapshot, copies one chunk and returns the snapshot. Only the
//! last key is kept between chunks, so no reference to a mapped page is held across an await.
//!
//! A chunk is copied only when the transport has taken the one before, and the node has memory for
//! it. So a slow client occupies its snapshot and one or two chunks, but no thread. If it holds the
//! snapshot too long, the engine expires it and the stream ends with an error.

use std::time::Duration;

use bytes::Bytes;
use calamus_engine::ReadTxn;
use calamus_engine::tree::btree::{Cursor, ReadError};
use calamus_host::service::consistency;
use calamus_host::service::memory::memory_of;
use calamus_host::service::read_pool::ReadPool;
use calamus_host::status::of_txn_error;
use calamus_memory::{Account, FREE_BYTES, Reservation};
use calamus_proto::v1::{Entry, ReadPoint, ScanRequest, ScanResponse};
use calamus_replication::error::TxnError;
use calamus_replication::layer::PublicTrees;
use calamus_replication::leader::execute::range::KeyRange;
use prost::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::kv::KvService;
use crate::reads::{
    ENTRY_OVERHEAD_BYTES, INLINE_BYTES, check_range, check_tree_exists, check_tree_name,
    read_failed,
};
use crate::value_scan::{ChunkLimits, ValueScan};

/// The approximate size of the keys and values in one message. A larger entry is sent alone.
const CHUNK_BYTES: usize = 1 << 20;
/// A scan limited to this many entries copies its first [`INLINE_BYTES`] directly on the worker
/// thread of the call.
const INLINE_ENTRIES: u64 = 32;
/// How often a scan with a stalled client checks whether its snapshot has expired. The engine waits
/// until an expired snapshot is dropped.
const EXPIRY_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The response stream of a scan.
pub type ScanStream = ReceiverStream<Result<ScanResponse, Status>>;

/// Opens a snapshot and starts a scan that copies chunks as fast as the client consumes them.
pub async fn start(
    KvService { node, reads }: &KvService,
    account: &Account,
    request: ScanRequest,
    values: Option<ValueScan>,
) -> Result<ScanStream, TxnError> {
    let consistency = consistency(request.consistency)?;
    check_tree_name(node, &request.tree)?;
    let seen = request.at_least.unwrap_or_default();
    let mut scan = Scan::new(request)?;
    scan.public = node.public_trees().clone();
    scan.values = values;
    let (txn, read_point) = node.read_at_least(consistency, seen).await?;
    let snapshot = txn.clone();
    let (scan, entries) = node
        .read_pages(move || scan.clone().begin(&snapshot))
        .await?;

    let (sender, receiver) = mpsc::channel(1);
    let mut read_point = Some(read_point);
    if scan.done || !entries.is_empty() {
        let first = ScanResponse {
            entries,
            read_point: read_point.take(),
        };
        sender.try_send(Ok(first)).expect("the channel is empty");
    }
    if !scan.done {
        tokio::spawn(produce(
            reads.clone(),
            scan,
            txn,
            read_point,
            account.clone(),
            sender,
            |_, chunk| Ok(chunk),
        ));
    }
    Ok(ReceiverStream::new(receiver))
}

/// Sends chunks until the range ends, the client disconnects or the snapshot expires. `finish`
/// turns a chunk into its message, in the read pool.
pub(super) async fn produce<M: Message + 'static>(
    reads: ReadPool,
    mut scan: Scan,
    mut txn: ReadTxn,
    mut read_point: Option<ReadPoint>,
    account: Account,
    sender: mpsc::Sender<Result<M, Status>>,
    finish: impl FnOnce(&ReadTxn, ScanResponse) -> Result<M, TxnError> + Clone + Send + 'static,
) {
    let error = loop {
        let turn = async {
            let place = sender.reserve().await.ok()?;
            account.taken().await;
            let memory = chunk_memory(&account, scan.next_bytes, read_point.is_some()).await;
            Some((place, memory))
        };
        let (place, (mut memory, max_bytes)) = tokio::select! {
            biased;
            Some(turn) = turn => turn,
            () = sender.closed() => return,
            () = until_expired(&txn) => break read_failed(ReadError::Expired),
        };
        let finish = finish.clone();
        let point = read_point.clone();
        let copied = reads.run(move || {
            let entries = scan.next_chunk(&txn, max_bytes).map_err(read_failed)?;
            let count = entries.len();
            let chunk = ScanResponse {
                entries,
                read_point: point,
            };
            Ok((finish(&txn, chunk)?, count, scan, txn))
        });
        let (message, count) = match copied.await {
            Ok(Ok((message, count, copier, snapshot))) => {
                scan = copier;
                txn = snapshot;
                (message, count)
            }
            // The copy failed or panicked. Send an error, so that the client does not mistake the
            // range for complete.
            Ok(Err(error)) | Err(error) => return place.send(Err(of_txn_error(&error))),
        };
        if count == 0 && !scan.done {
            continue;
        }
        read_point = None;
        let encoded_bytes = message.encoded_len();
        memory.shrink(memory_of(count, encoded_bytes));
        account.queue(memory, || encoded_bytes);
        place.send(Ok(message));
        if scan.done {
            return;
        }
    };
    // Release the snapshot before waiting for the client to take the last message.
    drop(txn);
    let _ = sender.send(Err(of_txn_error(&error))).await;
}

/// Returns the memory of the next chunk, and the chunk's size in bytes. A short scan need not wait:
/// its first chunk is small if the memory is not there.
async fn chunk_memory(
    account: &Account,
    next_bytes: usize,
    is_first: bool,
) -> (Reservation, usize) {
    let max_bytes = CHUNK_BYTES.max(next_bytes);
    let mut memory = Reservation::default();
    if account.try_cover(&mut memory, 2 * max_bytes) {
        return (memory, max_bytes);
    }
    if is_first && 2 * next_bytes <= FREE_BYTES {
        return (memory, FREE_BYTES / 2);
    }
    (account.wait_for(2 * max_bytes).await, max_bytes)
}

async fn until_expired(txn: &ReadTxn) {
    while !txn.is_expired() {
        tokio::time::sleep(EXPIRY_POLL_INTERVAL).await;
    }
}

/// The state of a scan between chunks.
#[derive(Clone)]
pub(super) struct Scan {
    pub public: PublicTrees,
    tree: String,
    range: KeyRange,
    reverse: bool,
    keys_only: bool,
    /// The number of entries that may still be returned; `None` means no limit.
    left: Option<u64>,
    /// The last key returned.
    last: Option<Bytes>,
    /// The size of the entry at which the last chunk stopped.
    next_bytes: usize,
    done: bool,
    /// Set for a scan of a multi-value tree.
    pub values: Option<ValueScan>,
}

impl Scan {
    pub fn new(request: ScanRequest) -> Result<Scan, TxnError> {
        let range = check_range(request.range.as_ref(), "the range to scan")?;
        let ScanRequest {
            tree,
            reverse,
            keys_only,
            limit,
            ..
        } = request;
        Ok(Scan {
            public: PublicTrees::default(),
            tree,
            range,
            reverse,
            keys_only,
            left: (limit > 0).then_some(limit),
            last: None,
            next_bytes: 0,
            done: false,
            values: None,
        })
    }

    /// Checks the tree. A short scan also copies its first entries, as far as they are small.
    fn begin(mut self, txn: &ReadTxn) -> Result<(Scan, Vec<Entry>), TxnError> {
        check_tree_exists(txn, &self.tree)?;
        if self.values.is_some() {
            ValueScan::check_kind(txn, &self.tree)?;
        }
        if self.left.is_none_or(|left| left > INLINE_ENTRIES) {
            return Ok((self, Vec::new()));
        }
        let entries = self.next_chunk(txn, INLINE_BYTES).map_err(read_failed)?;
        Ok((self, entries))
    }

    /// Copies the next chunk, and sets `done` if it is the last. It is empty if the next entry
    /// exceeds `max_bytes`.
    fn next_chunk(&mut self, txn: &ReadTxn, max_bytes: usize) -> Result<Vec<Entry>, ReadError> {
        if let Some(values) = &mut self.values {
            let chunk_limits = ChunkLimits {
                bytes: max_bytes,
                entries: self.left.unwrap_or(u64::MAX),
            };
            let (entries, is_last) =
                values.next_chunk(txn, &self.tree, &self.range, chunk_limits)?;
            self.left = self.left.map(|left| left - entries.len() as u64);
            self.done = is_last || self.left == Some(0);
            return Ok(entries);
        }

        let mut entries = Vec::new();
        let mut bytes = 0;
        self.done = true;
        let Some(mut cursor) = txn.cursor(&self.tree)? else {
            return Ok(entries);
        };
        let mut at_entry = self.seek(&mut cursor)?;
        let (start, end) = self.range.bounds();
        let limit = self.left.and_then(|left| usize::try_from(left).ok());
        let expected_entries = limit.unwrap_or(usize::MAX).saturating_add(1);
        let mut cursor = cursor.into_scan(if self.reverse { start } else { end }, expected_entries);
        if self.reverse {
            cursor.reverse();
        }
        while at_entry && self.range.contains(cursor.key()) && self.left != Some(0) {
            let value_bytes = if self.keys_only {
                0
            } else {
                cursor.value().len()
            };
            let size = cursor.key().len() + value_bytes + ENTRY_OVERHEAD_BYTES;
            if bytes + size > max_bytes {
                self.next_bytes = size;
                self.done = false;
                break;
            }
            bytes += size;
            let value = if self.keys_only {
                Bytes::new()
            } else {
                self.public
                    .value_of(&self.tree, cursor.value().to_vec()?.into())
            };
            entries.push(Entry {
                key: Bytes::copy_from_slice(cursor.key()),
                value,
                version: cursor.version().0,
            });
            self.left = self.left.map(|left| left - 1);
            at_entry = cursor.next()?;
        }
        if let Some(last) = entries.last() {
            self.last = Some(last.key.clone());
        }
        Ok(entries)
    }

    /// Positions the cursor on the first entry of the next chunk. Returns `false` if no entry
    /// remains.
    fn seek(&self, cursor: &mut Cursor<'_, ReadTxn>) -> Result<bool, ReadError> {
        let given = self.last.as_deref();
        if !self.reverse {
            let from = given.unwrap_or(self.range.start());
            let found = if from.is_empty() {
                cursor.first()?
            } else {
                cursor.seek(from)?
            };
            return if found && given == Some(cursor.key()) {
                cursor.next()
            } else {
                Ok(found)
            };
        }
        // A reverse scan excludes both the end of the range and the last key returned.
        match given.or(self.range.end()) {
            None => cursor.last(),
            Some(below) => {
                let found = cursor.seek_back(below)?;
                if found && cursor.key() == below {
                    cursor.previous()
                } else {
                    Ok(found)
                }
            }
        }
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
        for (lengths, at_once) in [
            ([10, INLINE_BYTES, 10], 1),
            ([INLINE_BYTES, 10, 10], 0),
            ([10, 20, 30], 3),
        ] {
            let temp = tempfile::tempdir().unwrap();
            let txn = database(temp.path(), &lengths).read();
            let request = ScanRequest {
                tree: "t".to_owned(),
                limit: 3,
                ..ScanRequest::default()
            };
            let mut scan = Scan::new(request).unwrap();
            assert_eq!(
                scan.next_chunk(&txn, INLINE_BYTES).unwrap().len(),
                at_once,
                "{lengths:?}"
            );
            assert_eq!(scan.done, at_once == 3, "{lengths:?}");
            if !scan.done {
                let rest = scan.next_chunk(&txn, CHUNK_BYTES).unwrap();
                let found: Vec<usize> = rest.iter().map(|entry| entry.value.len()).collect();
                assert_eq!(found, lengths[at_once..]);
                assert!(scan.done);
            }
        }
    }
}
