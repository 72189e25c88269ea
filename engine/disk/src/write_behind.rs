//! Writes a file on a background thread, with direct I/O, while the caller produces the next bytes.
//!
//! A direct write blocks until the disk is done, which would idle a caller that also reads and
//! hashes. Cached writes only look faster: gigabytes of dirty pages delay the final sync, and every
//! other sync on that disk.
//!
//! Pieces are written in order, and the first failure stops all writing. They are in the file once
//! [`WriteBehind::wait`] succeeds, and durable after a later sync. Memory use is [`WAITING`] queued
//! pieces, plus the pieces being written and filled.

use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::JoinHandle;

use bytes::Bytes;

use crate::DiskFile;
use crate::error::StorageError;

/// The capacity of the queue.
const WAITING: usize = 2;

/// Bytes and their file offset.
type Piece = (Bytes, u64);

/// A file that is written from another thread.
pub struct WriteBehind {
    file: Arc<dyn DiskFile>,
    /// Runs from the first piece until `wait`.
    thread: Option<Thread>,
    failed: Option<StorageError>,
}

struct Thread {
    pieces: SyncSender<Piece>,
    handle: JoinHandle<Result<(), StorageError>>,
}

impl WriteBehind {
    /// Wraps `file`. The thread starts with the first write.
    pub fn new(file: Arc<dyn DiskFile>) -> Self {
        Self {
            file,
            thread: None,
            failed: None,
        }
    }

    /// Queues whole blocks for [`DiskFile::write_past_cache`]. Blocks while the queue is full. The
    /// error may come from an earlier piece.
    pub fn write(&mut self, bytes: Bytes, offset: u64) -> Result<(), StorageError> {
        if let Some(error) = &self.failed {
            return Err(error.clone());
        }
        let thread = match self.thread.take() {
            Some(thread) => thread,
            None => Thread::start(self.file.clone())?,
        };
        let taken = thread.pieces.send((bytes, offset)).is_ok();
        self.thread = Some(thread);
        if taken {
            return Ok(());
        }
        self.wait()?;
        unreachable!("the thread takes pieces until one fails, or until it is waited for");
    }

    /// Waits until all queued pieces are written.
    pub fn wait(&mut self) -> Result<(), StorageError> {
        if let Some(Thread { pieces, handle }) = self.thread.take() {
            drop(pieces);
            let written = handle
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            self.failed = written.err();
        }
        match &self.failed {
            Some(error) => Err(error.clone()),
            None => Ok(()),
        }
    }
}

impl Thread {
    fn start(file: Arc<dyn DiskFile>) -> Result<Self, StorageError> {
        let path = file.path().to_path_buf();
        let (pieces, queue) = sync_channel::<Piece>(WAITING);
        let write = move || -> Result<(), StorageError> {
            for (bytes, offset) in queue {
                file.write_past_cache(&bytes, offset)?;
            }
            Ok(())
        };
        let started = std::thread::Builder::new()
            .name("write-behind".into())
            .spawn(write);
        let handle = started
            .map_err(|error| StorageError::io(path, 0, "start a thread to write", &error))?;
        Ok(Self { pieces, handle })
    }
}

impl Drop for WriteBehind {
    /// Joins the thread, because the owner may delete the file and reuse its name.
    fn drop(&mut self) {
        if let Some(Thread { pieces, handle }) = self.thread.take() {
            drop(pieces);
            // The file is abandoned, so the result does not matter.
            let _ = handle.join();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::{BLOCK_BYTES, Disk, Fault, OpenMode, RealDisk, SimDisk, Trouble};

    fn pieces(count: u8) -> impl Iterator<Item = Piece> {
        let block = |number: u8| Bytes::from(vec![number + 1; BLOCK_BYTES as usize]);
        (0..count).map(move |number| (block(number), u64::from(number) * BLOCK_BYTES))
    }

    fn contents(file: &dyn DiskFile) -> Vec<u8> {
        let mut bytes = vec![0; usize::try_from(file.len().expect("known")).expect("small")];
        file.read_exact_at(&mut bytes, 0).expect("readable");
        bytes
    }

    #[test]
    fn all_pieces_are_written_after_wait() {
        let folder = tempfile::tempdir().expect("a folder");
        let real: Arc<dyn Disk> = Arc::new(RealDisk::new());
        let simulated: Arc<dyn Disk> = Arc::new(SimDisk::new(1));
        for (disk, path) in [
            (real, folder.path().join("file")),
            (simulated, Path::new("/file").to_path_buf()),
        ] {
            let file = disk.open(&path, OpenMode::CreateNew).expect("created");
            let mut writer = WriteBehind::new(file.clone());
            writer.wait().expect("nothing is queued");
            let expected: Vec<u8> = pieces(20).flat_map(|(bytes, _)| bytes).collect();
            for (bytes, offset) in pieces(20) {
                writer.write(bytes, offset).expect("taken");
            }
            writer.wait().expect("written");
            assert!(contents(&*file) == expected);
            // The writer is reusable after `wait`.
            writer
                .write(Bytes::from(vec![77; BLOCK_BYTES as usize]), 0)
                .expect("taken");
            writer.wait().expect("written");
            assert_eq!(contents(&*file)[0], 77);
        }
    }

    #[test]
    fn the_first_failure_stops_all_writing() {
        for failing in 0..6 {
            let disk = SimDisk::new(1);
            let file = disk
                .open(Path::new("/file"), OpenMode::CreateNew)
                .expect("created");
            file.set_len(6 * BLOCK_BYTES).expect("works");
            disk.plan(Trouble::new(Fault::FailWrite).after(failing));
            let mut writer = WriteBehind::new(file.clone());
            let refused = pieces(6).any(|(bytes, offset)| writer.write(bytes, offset).is_err());
            writer.wait().expect_err("a piece failed");
            writer.wait().expect_err("the error persists");
            writer
                .write(Bytes::from(vec![9; BLOCK_BYTES as usize]), 0)
                .expect_err("nothing more is written");
            assert!(
                !refused || failing < 5,
                "write reports only earlier failures"
            );
            let found = contents(&*file);
            let after_it = &found[(failing as usize + 1) * BLOCK_BYTES as usize..];
            assert!(
                after_it.iter().all(|byte| *byte == 0),
                "written after piece {failing}"
            );
            let before_it = &found[..failing as usize * BLOCK_BYTES as usize];
            assert!(
                before_it.iter().all(|byte| *byte != 0),
                "not written before piece {failing}"
            );
        }
    }

    #[test]
    fn dropping_ends_the_thread() {
        let disk = SimDisk::new(1);
        let file = disk
            .open(Path::new("/file"), OpenMode::CreateNew)
            .expect("created");
        let mut writer = WriteBehind::new(file.clone());
        for (bytes, offset) in pieces(3) {
            writer.write(bytes, offset).expect("taken");
        }
        drop(writer);
        assert_eq!(Arc::strong_count(&file), 1, "the thread has ended");
    }
}
