//! A [`WriteQueue`] for any file, with a thread in place of the kernel. Drills and tests use it to
//! put their faulty disks under the code that drives io_uring.

use std::io::{self, IoSlice, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};

use parking_lot::Mutex;

use crate::error::StorageError;
use crate::ring::MAX_WRITE_BYTES;
use crate::{DiskFile, WriteQueue};

struct Request {
    file: Arc<dyn DiskFile>,
    bytes: Vec<u8>,
    offset: u64,
}

impl Request {
    fn run(self) -> Result<bool, StorageError> {
        match self
            .file
            .write_at(&[IoSlice::new(&self.bytes)], self.offset)
        {
            Ok(()) => self.file.sync_data().map(|()| true),
            // The caller's ordinary write finds out whether the error passes.
            Err(_) => Ok(false),
        }
    }
}

pub(super) struct ThreadQueue {
    requests: mpsc::Sender<Request>,
    is_in_use: AtomicBool,
    outcome: Arc<Mutex<Option<Result<bool, StorageError>>>>,
    /// Gets one byte after each outcome.
    wakeup: UnixStream,
}

impl ThreadQueue {
    /// Starts the thread, which ends with the queue.
    pub(super) fn new() -> io::Result<Self> {
        let (requests, incoming) = mpsc::channel::<Request>();
        let (wakeup, mut waker) = UnixStream::pair()?;
        let outcome = Arc::new(Mutex::new(None));
        let shared = outcome.clone();
        std::thread::Builder::new().spawn(move || {
            for request in incoming {
                let ended = request.run();
                *shared.lock() = Some(ended);
                waker.write_all(&[1])?;
            }
            io::Result::Ok(())
        })?;
        Ok(Self {
            requests,
            is_in_use: AtomicBool::new(false),
            outcome,
            wakeup,
        })
    }
}

impl WriteQueue for ThreadQueue {
    fn start(&self, file: &Arc<dyn DiskFile>, parts: &[IoSlice<'_>], offset: u64) -> bool {
        let length: usize = parts.iter().map(|part| part.len()).sum();
        if length > MAX_WRITE_BYTES || self.is_in_use.swap(true, Ordering::SeqCst) {
            return false;
        }
        let mut bytes = Vec::with_capacity(length);
        for part in parts {
            bytes.extend_from_slice(part);
        }
        let file = file.clone();
        self.requests
            .send(Request {
                file,
                bytes,
                offset,
            })
            .is_ok()
    }

    fn has_ended(&self) -> bool {
        self.outcome.lock().is_some()
    }

    fn finish(&self) -> Result<bool, StorageError> {
        assert!(
            self.is_in_use.load(Ordering::SeqCst),
            "no write was started"
        );
        (&self.wakeup)
            .read_exact(&mut [0])
            .expect("the thread runs");
        let outcome = self
            .outcome
            .lock()
            .take()
            .expect("the thread has sent its wake-up");
        self.is_in_use.store(false, Ordering::SeqCst);
        outcome
    }

    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        Some(self.wakeup.as_fd())
    }
}
