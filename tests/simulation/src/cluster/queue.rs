//! The journal's queued writes, as io_uring runs them for `engine/disk/src/ring.rs`.
//!
//! | the kernel | here |
//! | --- | --- |
//! | a ring has one write at a time, in no order with other calls | a thread runs it |
//! | its sectors arrive in any order | some are readable at once, and a power cut keeps any of them |
//! | `RWF_DSYNC` covers only the written range (`man 2 pwritev2`) | so does `SimDisk::sync_range` |
//! | it may be short, cancelled or refused | [`Ending`] |
//! | it may be slow, hang, fail or find no space | it meets the faults of its disk |
//! | a kill does not stop it | the supervisor ends it, perhaps after the next process has started |
//! | it keeps its file open, and so keeps that file's lock | [`RunningWrites::locks`] |

use std::collections::BTreeMap;
use std::io::{ErrorKind, IoSlice, Read, Write};
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use calamus_disk::error::StorageError;
use calamus_disk::sim::FileId;
use calamus_disk::{BLOCK_BYTES, DiskFile, SimDisk, WriteQueue};
use parking_lot::Mutex;

use super::disk::{DirectFiles, NodeFile};
use super::{Member, cluster};
use crate::{kernel, trace};

/// The real ring takes no longer write.
const MAX_WRITE_BYTES: usize = 256 << 10;

/// How a write ends on a sound disk.
#[derive(Clone, Copy, PartialEq)]
enum Ending {
    Whole,
    /// Only so many bytes are written. A cancelled write has none.
    Short(usize),
    /// Nothing is written, and the ring takes no further write.
    Refused,
}

impl Ending {
    fn draw(length: usize) -> Ending {
        if !rand::random_bool(cluster().plan.short_writes) {
            return Ending::Whole;
        }
        if rand::random_bool(0.02) {
            trace::count("queued writes that were refused", 1);
            return Ending::Refused;
        }
        trace::count("queued writes that were short", 1);
        Ending::Short(sector_boundary(length - 1))
    }
}

/// A multiple of the sector's size, up to `most`.
fn sector_boundary(most: usize) -> usize {
    let sector_bytes = cluster().plan.sector_bytes;
    rand::random_range(0..=most / sector_bytes) * sector_bytes
}

/// What the kernel knows of a write.
struct Request {
    file: FileId,
    path: PathBuf,
    offset: u64,
    /// Where the write would end if it were whole.
    asked_end: u64,
    /// Only those that will be written.
    bytes: Vec<u8>,
    ending: Ending,
}

impl Request {
    fn range(&self) -> Range<u64> {
        self.offset..self.offset + self.bytes.len() as u64
    }

    fn write(&self, disk: &SimDisk, part: Range<usize>) -> Result<(), StorageError> {
        let offset = self.offset + part.start as u64;
        disk.write_to(self.file, &self.path, &self.bytes[part], offset)
    }

    fn complete(&self, disk: &SimDisk) -> Result<(), StorageError> {
        self.write(disk, 0..self.bytes.len())?;
        disk.sync_range(self.file, &self.path, self.range())
    }
}

/// The writes that the kernel of one machine has taken, and not ended.
#[derive(Default)]
pub(super) struct RunningWrites {
    of_process: BTreeMap<FileId, Arc<Request>>,
    /// The writes of killed processes, each with the time of its end.
    orphans: Vec<(Duration, Arc<Request>)>,
}

impl RunningWrites {
    /// Whether the write of a killed process has the lock of `file`.
    pub fn locks(&self, file: FileId) -> bool {
        self.orphans.iter().any(|(_, request)| request.file == file)
    }

    /// The process is killed. Its writes continue for `time`.
    pub fn orphan(&mut self, time: Duration) {
        for request in std::mem::take(&mut self.of_process).into_values() {
            trace::count("queued writes that outlived their process", 1);
            self.orphans.push((kernel::now() + time, request));
        }
    }

    pub fn end_due_orphans(&mut self, disk: &SimDisk) {
        let due = self.orphans.extract_if(.., |(at, _)| *at <= kernel::now());
        for (_, request) in due {
            let outcome = request.complete(disk);
            let path = request.path.display();
            trace::note(format_args!(
                "END of a killed process's write to {path}: {outcome:?}"
            ));
        }
    }

    /// Leaves all writes unsynced on `disk`, whose power is about to fail.
    pub fn interrupt(&mut self, disk: &SimDisk) {
        let Self {
            of_process,
            orphans,
        } = std::mem::take(self);
        let orphans = orphans.into_iter().map(|(_, request)| request);
        for request in orphans.chain(of_process.into_values()) {
            trace::count("queued writes that met a power cut", 1);
            // A failed write is one more way to be torn.
            let _ = request.write(disk, 0..request.bytes.len());
        }
    }
}

type Outcome = Result<bool, StorageError>;

pub(super) struct Queue {
    member: &'static Member,
    files: DirectFiles,
    requests: mpsc::Sender<(Arc<Request>, Arc<NodeFile>)>,
    is_in_use: AtomicBool,
    is_refused: AtomicBool,
    outcome: Arc<Mutex<Option<Outcome>>>,
    /// Gets one byte after each outcome.
    completions: UnixStream,
}

impl Queue {
    /// Starts the thread, which ends with the queue.
    pub fn new(member: &'static Member, files: DirectFiles) -> Queue {
        let (requests, incoming) = mpsc::channel::<(Arc<Request>, Arc<NodeFile>)>();
        let (completions, mut notifier) = UnixStream::pair().expect("the kernel has pairs");
        let outcome = Arc::new(Mutex::new(None));
        let reported = Arc::clone(&outcome);
        std::thread::spawn(move || {
            for (request, file) in incoming {
                let ended = match run(member, &request, file) {
                    Err(StorageError::Io {
                        kind: ErrorKind::StorageFull,
                        ..
                    }) => Ok(false),
                    ended => ended,
                };
                member
                    .state()
                    .running_writes
                    .of_process
                    .remove(&request.file);
                *reported.lock() = Some(ended);
                notifier.write_all(&[1]).expect("the queue waits for it");
            }
        });
        Queue {
            member,
            files,
            requests,
            is_in_use: AtomicBool::new(false),
            is_refused: AtomicBool::new(false),
            outcome,
            completions,
        }
    }
}

/// Closes `file` when the write has ended.
fn run(member: &Member, request: &Request, file: Arc<NodeFile>) -> Outcome {
    let disk = member.state().disk.clone();
    file.before_write(request.offset..request.asked_end);
    let early_end = sector_boundary(request.bytes.len());
    request.write(&disk, sector_boundary(early_end)..early_end)?;

    let outlives_by = member.state().disk_faults.kills_in_write.take();
    if let Some(time) = outlives_by {
        trace::note("FAULT the process is killed during a queued write");
        member.state().running_writes.orphan(time);
        member.kill();
        kernel::exit();
    }

    file.before_sync();
    request.complete(&disk)?;
    let is_whole = request.ending == Ending::Whole;
    if is_whole {
        file.after_write(request.range());
    }
    drop(file);
    Ok(is_whole)
}

impl WriteQueue for Queue {
    fn start(&self, file: &Arc<dyn DiskFile>, parts: &[IoSlice<'_>], offset: u64) -> bool {
        let length: usize = parts.iter().map(|part| part.len()).sum();
        let is_aligned =
            offset.is_multiple_of(BLOCK_BYTES) && (length as u64).is_multiple_of(BLOCK_BYTES);
        if !is_aligned || length > MAX_WRITE_BYTES {
            return false;
        }
        let Some((id, file)) = self.files.lock_shared(file) else {
            return false;
        };
        if self.is_refused.load(Ordering::Relaxed) || self.is_in_use.swap(true, Ordering::Relaxed) {
            return false;
        }

        let mut bytes = Vec::with_capacity(length);
        for part in parts {
            bytes.extend_from_slice(part);
        }
        let ending = Ending::draw(length);
        match ending {
            Ending::Whole => trace::count("queued writes", 1),
            Ending::Short(written) => bytes.truncate(written),
            Ending::Refused => {
                bytes.clear();
                self.is_refused.store(true, Ordering::Relaxed);
            }
        }
        let request = Arc::new(Request {
            file: id,
            path: file.path().to_owned(),
            offset,
            asked_end: offset + length as u64,
            bytes,
            ending,
        });
        let running = Arc::clone(&request);
        self.member
            .state()
            .running_writes
            .of_process
            .insert(id, running);
        self.requests
            .send((request, file))
            .expect("the thread runs");
        true
    }

    fn has_ended(&self) -> bool {
        self.outcome.lock().is_some()
    }

    fn finish(&self) -> Outcome {
        assert!(
            self.is_in_use.load(Ordering::Relaxed),
            "no write was started"
        );
        (&self.completions)
            .read_exact(&mut [0])
            .expect("the thread runs");
        self.is_in_use.store(false, Ordering::Relaxed);
        self.outcome.lock().take().expect("it is set first")
    }

    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        Some(self.completions.as_fd())
    }
}

impl Drop for Queue {
    fn drop(&mut self) {
        if *self.is_in_use.get_mut() {
            // Nothing waits for the outcome.
            let _ = self.finish();
        }
    }
}
