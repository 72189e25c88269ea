//! Reads a backup, and checks it against its manifest.
//!
//! [`read_chunks`] verifies each chunk's checksum before passing it on, and each part's hash at the
//! end of the part. [`replay`] also checks the order of the pages and frames, and the state that
//! they lead to. Some damage shows only at the end, so a consumer must be able to discard its
//! output until the call has returned.
//!
//! A second thread reads and hashes the parts, which hides the store's latency (tens of
//! milliseconds for a bucket). Memory holds three blocks: one being read, one queued and one in
//! use. An uncompressed chunk is copied only if it spans two blocks.

use std::ops::ControlFlow::{self, Break, Continue};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use bytes::Bytes;
use calamus_disk::ids::{PageNumber, TxnId};
use calamus_disk::le::array_at;
use xxhash_rust::xxh3::Xxh3;

use super::chunk::{self, CHUNK_HEADER_BYTES, ChunkHeader, ChunkKind, PART_HEADER_BYTES, PageRuns};
use super::error::{ChainError, RestoreError};
use super::manifest::{BackupKind, Manifest};
use super::progress::{Meter, Stage};
use super::store::{BackupStore, StoreError};
use crate::engine::recovery::in_place::PutError;
use crate::journal::Frame;
use crate::replica::seed::StateTracker;
use crate::store::record::Record;
use crate::tree::page::PAGE_BYTES;

/// The size of one read. Tiny in tests, so that their chunks span several reads.
const READ_BYTES: usize = if cfg!(test) { 5_000 } else { 4 << 20 };

/// A checked change to a data file. All pages precede the first record.
pub(super) enum ReplayItem<'i> {
    Pages(PageNumber, Bytes),
    /// A record that is not void, and its frame.
    Record(&'i Record, &'i Frame),
}

/// Consumes the items of a backup or a journal.
pub(super) type ReplaySink<'s> = &'s mut dyn FnMut(ReplayItem<'_>) -> Result<(), PutError>;

/// The state before the first frame of a backup.
pub(super) fn start_of(manifest: &Manifest) -> StateTracker {
    StateTracker {
        state: manifest.start_state(),
        timeline: manifest.timeline(),
    }
}

/// Passes the pages and records of one backup to `sink`, and advances `tracker` over its frames.
///
/// Returns `Break` before the first record with a transaction after `until`.
pub(super) fn replay(
    store: &dyn BackupStore,
    manifest: &Manifest,
    tracker: &mut StateTracker,
    until: Option<TxnId>,
    meter: &mut Meter<'_>,
    sink: ReplaySink<'_>,
) -> Result<ControlFlow<()>, RestoreError> {
    let damaged = |what: String| {
        RestoreError::from(ChainError::damaged(
            manifest.backup_id().manifest_name(),
            what,
        ))
    };
    let rejected = |error, item: String| match error {
        PutError::Storage(error) => error.into(),
        PutError::Record(error) => damaged(format!("{item}: {error}")),
    };
    let mut pages = 0;
    let mut next_page = 0;
    let mut pages_allowed = manifest.kind == BackupKind::Full;
    let flow = read_chunks(store, manifest, |content, stored_bytes| {
        match content {
            ChunkContent::Pages(runs) => {
                for (first, bytes) in runs {
                    let start = u64::from(first.0);
                    let count = (bytes.len() / PAGE_BYTES) as u64;
                    let end = start + count;
                    let is_in_order = pages_allowed && start >= next_page;
                    if !is_in_order || end > u64::from(manifest.page_count) {
                        return Err(damaged(format!(
                            "the pages from {first} are out of order or past the end"
                        )));
                    }
                    pages += count;
                    next_page = end;
                    sink(ReplayItem::Pages(first, bytes))
                        .map_err(|error| rejected(error, format!("page {first}")))?;
                }
                meter.moved(Stage::Pages, stored_bytes)?;
            }
            ChunkContent::Frames(frames) => {
                pages_allowed = false;
                for frame in &frames {
                    let before = tracker.state.clone();
                    let Some(record) = tracker.accept(frame).map_err(damaged)? else {
                        continue;
                    };
                    if until.is_some_and(|until| record.header.last_txn > until) {
                        // The pages of a full backup are consistent only after all of its frames.
                        if manifest.kind == BackupKind::Full {
                            let what = "its frames go beyond the transaction at which it ends";
                            return Err(damaged(what.to_owned()));
                        }
                        tracker.state = before;
                        return Ok(Break(()));
                    }
                    sink(ReplayItem::Record(&record, frame))
                        .map_err(|error| rejected(error, format!("frame {}", frame.log_id())))?;
                }
                meter.moved(Stage::Frames, stored_bytes)?;
            }
        }
        Ok(Continue(()))
    })?;

    if flow.is_break() {
        return Ok(flow);
    }
    if tracker.state != manifest.end_state() || pages != manifest.pages {
        return Err(damaged(format!(
            "it does not match its pages and frames, which end at {:?}",
            tracker.state.log_id
        )));
    }
    Ok(flow)
}

/// A decoded chunk.
pub(super) enum ChunkContent {
    Pages(PageRuns),
    Frames(Vec<Frame>),
}

/// Calls `each` with every chunk of a backup and its stored size, until `each` returns `Break`.
pub(super) fn read_chunks(
    store: &dyn BackupStore,
    manifest: &Manifest,
    mut each: impl FnMut(ChunkContent, u64) -> Result<ControlFlow<()>, RestoreError>,
) -> Result<ControlFlow<()>, RestoreError> {
    let id = manifest.backup_id();
    std::thread::scope(|scope| {
        // An early return drops `blocks`, which stops the thread after its current read.
        let (sender, blocks) = sync_channel(1);
        let read = move || {
            if let Err(error) = read_ahead(store, manifest, &sender) {
                // The receiver may have stopped already.
                let _ = sender.send(Err(error));
            }
        };
        std::thread::Builder::new()
            .name("read-ahead".into())
            .spawn_scoped(scope, read)
            .map_err(|error| {
                let message = format!("cannot start a thread: {error}");
                StoreError::Other {
                    operation: "reading",
                    name: manifest.id.clone(),
                    message,
                }
            })?;

        for (number, info) in (1..).zip(&manifest.parts) {
            let name = id.part_name(number);
            let mut part = PartReader {
                name,
                blocks: &blocks,
                left: info.bytes,
                buffer: Bytes::new(),
                hash: 0,
            };
            if part.take(PART_HEADER_BYTES)?[..] != chunk::part_header(&id, number) {
                return Err(
                    ChainError::damaged(part.name, "its header does not match its name").into(),
                );
            }
            while part.left > 0 {
                let left_before = part.left;
                let content = part.next_chunk(info.bytes - left_before)?;
                let stored_bytes = left_before - part.left;
                if each(content, stored_bytes)?.is_break() {
                    return Ok(Break(()));
                }
            }
            if part.hash != info.hash {
                return Err(ChainError::damaged(
                    part.name,
                    "it does not match the hash in the manifest",
                )
                .into());
            }
        }
        Ok(Continue(()))
    })
}

/// The next bytes of a part, and the hash of the part up to their end.
type HashedBlock = Result<(Bytes, u128), ChainError>;

/// Sends all parts in order. Stops at the first error, or when the receiver is dropped.
fn read_ahead(
    store: &dyn BackupStore,
    manifest: &Manifest,
    sender: &SyncSender<HashedBlock>,
) -> Result<(), ChainError> {
    let id = manifest.backup_id();
    for (number, part) in (1..).zip(&manifest.parts) {
        let name = id.part_name(number);
        let mut offset = 0;
        let mut hash = Xxh3::new();
        while offset < part.bytes {
            let length = usize::try_from(part.bytes - offset)
                .unwrap_or(usize::MAX)
                .min(READ_BYTES);
            let block = store.read(&name, offset, length)?;
            if block.is_empty() {
                return Err(ChainError::damaged(
                    name,
                    format!("it ends after {offset} of {} bytes", part.bytes),
                ));
            }
            hash.update(&block);
            offset += block.len() as u64;
            if sender.send(Ok((block.into(), hash.digest128()))).is_err() {
                return Ok(());
            }
        }
    }
    Ok(())
}

/// Splits the blocks of one part into chunks.
struct PartReader<'p> {
    name: String,
    blocks: &'p Receiver<HashedBlock>,
    /// The unconsumed bytes of the part, including those in `buffer`.
    left: u64,
    buffer: Bytes,
    /// The hash of the blocks received so far.
    hash: u128,
}

impl PartReader<'_> {
    fn take(&mut self, count: usize) -> Result<Bytes, ChainError> {
        let truncated = || ChainError::damaged(&self.name, "its last chunk is truncated");
        self.left = self.left.checked_sub(count as u64).ok_or_else(truncated)?;
        let mut joined = Vec::new();
        while joined.len() < count {
            if self.buffer.is_empty() {
                let block = self.blocks.recv().expect("the read-ahead thread panicked");
                (self.buffer, self.hash) = block?;
            }
            let length = self.buffer.len().min(count - joined.len());
            let bytes = self.buffer.split_to(length);
            if bytes.len() == count {
                return Ok(bytes);
            }
            joined.reserve_exact(count - joined.len());
            joined.extend_from_slice(&bytes);
        }
        Ok(joined.into())
    }

    /// Decodes the next chunk. Its `offset` in the part is for error messages.
    fn next_chunk(&mut self, offset: u64) -> Result<ChunkContent, ChainError> {
        let damaged =
            |name: &str, what: &str| ChainError::damaged(name, format!("byte {offset}: {what}"));
        let header_bytes = array_at(&self.take(CHUNK_HEADER_BYTES)?, 0);
        let header = ChunkHeader::parse(&header_bytes).map_err(|what| damaged(&self.name, what))?;
        let stored = self.take(header.stored_bytes)?;
        let content = header
            .open(&header_bytes, &stored)
            .and_then(|raw| match header.kind {
                ChunkKind::Pages => Ok(ChunkContent::Pages(chunk::pages_of(&raw)?)),
                ChunkKind::Frames => Ok(ChunkContent::Frames(chunk::frames_of(&raw)?)),
            });
        content.map_err(|what| damaged(&self.name, &what))
    }
}
