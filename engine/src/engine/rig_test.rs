//! Helpers for tests of the engine.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, mpsc};

use calamus_disk::error::StorageError;
use calamus_disk::ids::{ClusterId, DatabaseId, LogId, LogIndex, RaftId};
use calamus_disk::{Disk, DiskFile, DiskInFront, FileInFront, OpenMode, SimDisk};

use super::{Engine, EngineOptions};
use crate::journal::{Frame, FrameKind};
use crate::journal::{JournalMode, JournalOptions};
use crate::offline::verify::check_pages;
use crate::store::meta::NodeIdentity;
use crate::txn::{Batch, Staged};

pub(crate) fn options() -> EngineOptions {
    EngineOptions {
        journal: JournalOptions {
            segment_bytes: 1 << 20,
            mode: JournalMode::Inline,
            ..JournalOptions::default()
        },
        background: false,
        retention_bytes: 1 << 20,
        ..EngineOptions::default()
    }
}

pub(crate) fn identity(raft_id: u64) -> NodeIdentity {
    NodeIdentity {
        cluster_id: ClusterId(7),
        raft_id: RaftId(raft_id),
        name: format!("n{raft_id}"),
        listen: "127.0.0.1:0".into(),
        advertise: "127.0.0.1:0".into(),
    }
}

pub(crate) fn create(disk: &Arc<dyn Disk>, directory: &Path, raft_id: u64) -> Engine {
    Engine::create(
        disk.clone(),
        directory,
        &identity(raft_id),
        DatabaseId(9),
        options(),
    )
    .expect("a new directory")
}

/// Appends frames and waits until they are durable.
pub(crate) fn append(engine: &Engine, frames: Vec<Frame>) {
    let (done, synced) = mpsc::channel();
    engine
        .append(
            frames,
            Box::new(move |result| done.send(result).expect("waited for")),
        )
        .expect("not poisoned");
    synced.recv().expect("called").expect("synced");
}

/// Encodes a staged batch as the next frame of the log.
pub(crate) fn frame_of(engine: &Engine, staged: &Staged) -> Frame {
    let index = engine.log_state().last.map_or(0, |last| last.index.0 + 1);
    let commit = engine.applied().log_id.map(|log_id| log_id.index);
    Frame::encode(
        FrameKind::Record,
        LogId::new(1, index),
        commit,
        engine.last_chain(),
        staged.payload.clone(),
    )
}

/// Runs `work` as one transaction of one batch and commits it.
pub(crate) fn commit(engine: &Engine, work: impl FnOnce(&mut Batch)) -> Option<Frame> {
    let frame = commit_later(engine, work)?;
    append(engine, vec![frame.clone()]);
    engine.apply(&frame).expect("applies");
    Some(frame)
}

pub(crate) fn check(engine: &Engine) {
    let read = engine.read();
    let report = check_pages(&read, &mut |_| {}).expect("readable");
    assert!(report.is_clean(), "{report:?}");
    assert_eq!(
        report.digest,
        engine.applied().digest,
        "the digest matches the pages"
    );
}

pub(crate) fn contents(engine: &Engine, tree: &str) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let read = engine.read();
    let mut found = BTreeMap::new();
    let Some(mut cursor) = read.cursor(tree).expect("readable") else {
        return found;
    };
    let mut on_entry = cursor.first().expect("readable");
    while on_entry {
        found.insert(
            cursor.key().to_vec(),
            cursor.value().to_vec().expect("readable"),
        );
        on_entry = cursor.next().expect("readable");
    }
    found
}

/// Applies the frames that recovery left to the consensus layer.
pub(crate) fn catch_up(engine: &Engine) {
    let state = engine.log_state();
    let from = engine
        .applied()
        .log_id
        .map_or(0, |log_id| log_id.index.0 + 1);
    let until = state.last.map_or(0, |log_id| log_id.index.0 + 1);
    for index in from..until {
        let frames = engine
            .read_frames(LogIndex(index), LogIndex(index + 1), 1)
            .expect("readable");
        engine.apply(&frames[0]).expect("applies");
    }
}

/// Stages `work` as one transaction, and returns its frame without appending it.
pub(super) fn commit_later(engine: &Engine, work: impl FnOnce(&mut Batch)) -> Option<Frame> {
    let mut batch = engine.begin_batch().unwrap();
    batch.begin_txn();
    work(&mut batch);
    batch.commit_txn();
    let staged = batch.seal(1).expect("fits")?;
    Some(frame_of(engine, &staged))
}

/// The data file.
pub(super) fn data_bytes(directory: &Path) -> Vec<u8> {
    std::fs::read(directory.join("g1/data")).expect("a data file")
}

/// Selects reads by their file and their range of bytes.
type ReadFilter = fn(&Path, Range<u64>) -> bool;

/// A view of `disk` in which the selected reads fail with the error number `errno`.
pub(crate) fn failing_reads(disk: &SimDisk, errno: i32, selects: ReadFilter) -> Arc<dyn Disk> {
    Arc::new(FailingReads {
        inner: disk.clone(),
        errno,
        selects,
    })
}

/// A disk or a file of [`failing_reads`].
struct FailingReads<T> {
    inner: T,
    errno: i32,
    selects: ReadFilter,
}

impl DiskInFront for FailingReads<SimDisk> {
    fn behind(&self) -> &dyn Disk {
        &self.inner
    }

    fn open(&self, path: &Path, mode: OpenMode) -> Result<Arc<dyn DiskFile>, StorageError> {
        let inner = self.inner.open(path, mode)?;
        Ok(Arc::new(FailingReads {
            inner,
            errno: self.errno,
            selects: self.selects,
        }))
    }
}

impl FileInFront for FailingReads<Arc<dyn DiskFile>> {
    fn behind(&self) -> &dyn DiskFile {
        &*self.inner
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<usize, StorageError> {
        let path = self.inner.path();
        if (self.selects)(path, offset..offset + buffer.len() as u64) {
            let error = std::io::Error::from_raw_os_error(self.errno);
            return Err(StorageError::io(path, offset, "read", &error));
        }
        self.inner.read_at(buffer, offset)
    }

    fn read_past_cache(&self, buffer: &mut [u8], offset: u64) -> Result<usize, StorageError> {
        FileInFront::read_at(self, buffer, offset)
    }
}

/// Durably changes the header of a segment or a frame, and gives it a matching checksum.
pub(crate) fn edit_journal_header(
    disk: &SimDisk,
    path: &Path,
    offset: u64,
    edit: impl FnOnce(&mut [u8]),
) {
    const CRC_OFFSET: usize = 68;
    let file = disk.open(path, OpenMode::Write).unwrap();
    let mut header = [0; CRC_OFFSET + 4];
    file.read_exact_at(&mut header, offset).unwrap();
    let (fields, crc) = header.split_at_mut(CRC_OFFSET);
    edit(fields);
    crc.copy_from_slice(&crc32fast::hash(fields).to_le_bytes());
    file.write_at(&[std::io::IoSlice::new(&header)], offset)
        .unwrap();
    file.sync_data().unwrap();
}
