//! Real files of which the kernel seems to cache nothing. A test can hold the reads of data files,
//! and learn whether a thread has made any.

use std::backtrace::Backtrace;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::thread::ThreadId;

use parking_lot::{Condvar, Mutex};

use crate::error::StorageError;
use crate::{Disk, DiskFile, DiskInFront, FileInFront, OpenMode, RealDisk};

/// A disk on which every read of a data file has to wait. Clones share its gate.
#[derive(Clone, Default)]
pub struct ColdDisk(Arc<Gate>);

#[derive(Default)]
struct Gate {
    state: Mutex<GateState>,
    opened: Condvar,
}

#[derive(Default)]
struct GateState {
    is_closed: bool,
    /// The offsets of the reads that have started and not ended.
    held: BTreeSet<u64>,
    most_started: usize,
    watched: Option<ThreadId>,
    watched_reads: Vec<Backtrace>,
}

struct Closed(Arc<Gate>);

impl Drop for Closed {
    fn drop(&mut self) {
        self.0.state.lock().is_closed = false;
        self.0.opened.notify_all();
    }
}

impl ColdDisk {
    /// Holds the reads until the guard is dropped.
    #[must_use]
    pub fn hold(&self) -> Box<dyn Send> {
        self.0.state.lock().is_closed = true;
        Box::new(Closed(self.0.clone()))
    }

    /// The number of reads that are held now, with those that were started in the background.
    #[must_use]
    pub fn held(&self) -> usize {
        self.0.state.lock().held.len()
    }

    /// The most reads that were in flight when one was started in the background.
    #[must_use]
    pub fn most_started(&self) -> usize {
        self.0.state.lock().most_started
    }

    /// From now on, the reads of `thread` are recorded, and never held.
    pub fn watch(&self, thread: ThreadId) {
        self.0.state.lock().watched = Some(thread);
    }

    /// # Panics
    /// If the watched thread has read. The message says where.
    #[track_caller]
    pub fn assert_no_watched_read(&self) {
        let reads = std::mem::take(&mut self.0.state.lock().watched_reads);
        assert!(reads.is_empty(), "the watched thread has read: {reads:#?}");
    }
}

impl DiskInFront for ColdDisk {
    fn behind(&self) -> &dyn Disk {
        &RealDisk
    }

    fn open(&self, path: &Path, mode: OpenMode) -> Result<Arc<dyn DiskFile>, StorageError> {
        let file = RealDisk.open(path, mode)?;
        if !path.ends_with("data") {
            return Ok(file);
        }
        let gate = self.0.clone();
        Ok(Arc::new(ColdFile { file, gate }))
    }
}

struct ColdFile {
    file: Arc<dyn DiskFile>,
    gate: Arc<Gate>,
}

impl FileInFront for ColdFile {
    fn behind(&self) -> &dyn DiskFile {
        &*self.file
    }

    fn start_read(&self, offset: u64, _: u64) {
        let mut state = self.gate.state.lock();
        state.held.insert(offset);
        state.most_started = state.most_started.max(state.held.len());
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<usize, StorageError> {
        let mut state = self.gate.state.lock();
        if state.watched == Some(std::thread::current().id()) {
            state.watched_reads.push(Backtrace::force_capture());
        } else {
            state.held.insert(offset);
            self.gate
                .opened
                .wait_while(&mut state, |state| state.is_closed);
        }
        state.held.remove(&offset);
        drop(state);
        self.file.read_at(buffer, offset)
    }
}
