//! Durable writes through io_uring, for a thread that must not wait for the disk.
//!
//! One request writes the bytes and syncs them: `RWF_DSYNC` makes a write behave as if `fdatasync`
//! followed it, for the range that it writes (`man 2 pwritev2`).
//!
//! A worker of the kernel issues it (`IOSQE_ASYNC`). Otherwise the kernel would first try on the
//! calling thread, and may sleep there: ext4 updates the file's time through its own journal. A hung
//! disk would then stop the thread that must notice it.
//!
//! # A write can outlive its process
//!
//! The kernel does not wait for such a write when the process is killed. On a slow disk it could
//! land after the next process has begun to use the file. So the file is locked first. The request
//! keeps the open file, and with it the lock, until it has ended. The next process waits for that
//! lock: see [`DiskFile::queue_descriptor`].
//!
//! # The buffer keeps the end of a log
//!
//! Small appends write one disk block again and again. Its earlier bytes are not copied again if the
//! buffer's last use was the preceding append, to the same open file and at the same offset. An
//! append that bypasses the ring leaves a gap in the numbers, and so does a truncation. A repeated
//! append has the same bytes, so the outcome of the last write does not matter.

#![allow(unsafe_code)]

use std::io::{self, IoSlice};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::sync::{Arc, Weak};

use io_uring::{IoUring, opcode, squeue, types};
use memmap2::MmapMut;
use parking_lot::Mutex;
use rustix::io::Errno;

use crate::error::StorageError;
use crate::{BLOCK_BYTES, DiskFile};

/// A longer write is not queued: the time to copy it outweighs a switch to another thread.
pub(crate) const MAX_WRITE_BYTES: usize = 256 << 10;

/// Runs one durable write at a time, without a thread that waits for it.
pub trait WriteQueue: Send + Sync + 'static {
    /// Starts to write `parts` at the byte `offset` and to sync them. It does not wait for the disk.
    ///
    /// Returns `false` if the queue is in use or cannot take this write. Otherwise the caller must
    /// call [`Self::finish`].
    fn start(&self, file: &Arc<dyn DiskFile>, parts: &[IoSlice<'_>], offset: u64) -> bool;

    /// Like [`Self::start`], for an append to a log. The first part leads from `offset` to the end
    /// of the log, and the last part is zeros. `number` rises by one with each change of the log,
    /// also with those that bypass this queue.
    fn start_append(
        &self,
        file: &Arc<dyn DiskFile>,
        parts: &[IoSlice<'_>],
        offset: u64,
        number: u64,
    ) -> bool {
        let _ = number;
        self.start(file, parts, offset)
    }

    /// Whether [`Self::finish`] would return at once.
    fn has_ended(&self) -> bool;

    /// Waits for the write, on any thread. Returns whether it is durable. If not, any part of it may
    /// be written, and the caller repeats all of it with an ordinary write and sync.
    ///
    /// # Errors
    /// If the disk has failed. That counts as a failed sync.
    ///
    /// # Panics
    /// If no write was started.
    fn finish(&self) -> Result<bool, StorageError>;

    /// A descriptor that becomes readable when a write ends.
    fn descriptor(&self) -> Option<BorrowedFd<'_>>;
}

/// A [`WriteQueue`] on the kernel's io_uring.
pub(crate) struct Ring {
    descriptor: OwnedFd,
    state: Mutex<State>,
}

struct State {
    ring: IoUring,
    /// Aligned for direct I/O. `None` while the kernel reads it, and once the ring has proved
    /// unusable.
    buffer: Option<MmapMut>,
    running: Option<Running>,
    /// The append whose bytes the buffer holds.
    buffered: Option<Append>,
}

/// The place of an append in its log.
struct Append {
    file: Weak<dyn DiskFile>,
    offset: u64,
    number: u64,
}

impl Append {
    fn continues(&self, earlier: &Append) -> bool {
        self.file.ptr_eq(&earlier.file)
            && self.offset == earlier.offset
            && self.number == earlier.number + 1
    }
}

/// Makes `buffer`, which holds the append `buffered`, hold `parts`. It has their length.
fn fill(
    buffer: &mut [u8],
    buffered: Option<&Append>,
    mut parts: &[IoSlice<'_>],
    append: Option<&Append>,
) {
    let mut filled = 0;
    if let (Some(append), [before, .., _zeros]) = (append, parts) {
        parts = &parts[..parts.len() - 1];
        if buffered.is_some_and(|buffered| append.continues(buffered)) {
            debug_assert!(buffer.starts_with(before), "the log's end has changed");
            filled = before.len();
            parts = &parts[1..];
        }
    }
    for part in parts {
        buffer[filled..][..part.len()].copy_from_slice(part);
        filled += part.len();
    }
    buffer[filled..].fill(0);
}

/// What must live until a write has ended.
struct Running {
    buffer: MmapMut,
    file: Arc<dyn DiskFile>,
    offset: u64,
    length: usize,
}

impl Ring {
    /// # Errors
    /// If the kernel has no io_uring, or does not allow it. Most containers do not.
    pub(crate) fn new() -> io::Result<Self> {
        let ring = IoUring::new(2)?;
        if !ring.params().is_feature_native_workers() {
            return Err(io::Error::other("it needs Linux 5.12"));
        }
        let state = State {
            buffer: Some(MmapMut::map_anon(MAX_WRITE_BYTES)?),
            running: None,
            buffered: None,
            ring,
        };
        Ok(Self {
            descriptor: state.ring.as_fd().try_clone_to_owned()?,
            state: Mutex::new(state),
        })
    }
}

impl State {
    /// Waits for the result of the running write: a number of bytes, or a negated error code.
    fn wait(&mut self) -> io::Result<i32> {
        loop {
            if let Some(completion) = self.ring.completion().next() {
                return Ok(completion.result());
            }
            if let Err(error) = self.ring.submit_and_wait(1)
                && error.kind() != io::ErrorKind::Interrupted
            {
                return Err(error);
            }
        }
    }
}

impl Ring {
    fn submit(
        &self,
        file: &Arc<dyn DiskFile>,
        parts: &[IoSlice<'_>],
        offset: u64,
        append: Option<Append>,
    ) -> bool {
        let length: usize = parts.iter().map(|part| part.len()).sum();
        let is_aligned =
            offset.is_multiple_of(BLOCK_BYTES) && (length as u64).is_multiple_of(BLOCK_BYTES);
        if !is_aligned || length > MAX_WRITE_BYTES {
            return false;
        }
        let Some(descriptor) = file.queue_descriptor() else {
            return false;
        };
        let Some(mut state) = self.state.try_lock() else {
            return false;
        };
        let Some(mut buffer) = state.buffer.take() else {
            return false;
        };

        let buffered = state.buffered.as_ref();
        fill(&mut buffer[..length], buffered, parts, append.as_ref());
        state.buffered = append;
        let target = types::Fd(descriptor.as_raw_fd());
        let request = opcode::Write::new(target, buffer.as_ptr(), length as u32)
            .offset(offset)
            .rw_flags(libc::RWF_DSYNC)
            .build()
            .flags(squeue::Flags::ASYNC);
        // SAFETY: `running` keeps the buffer and the file until the request has ended. If the kernel
        // does not take the request, the ring has lost its buffer, and is never entered again.
        let pushed = unsafe { state.ring.submission().push(&request) };
        pushed.expect("the ring is empty");
        let submitted = state.ring.submit();
        if !matches!(submitted, Ok(1)) {
            tracing::warn!(?submitted, "io_uring refuses writes: a thread takes over");
            return false;
        }
        state.running = Some(Running {
            buffer,
            file: file.clone(),
            offset,
            length,
        });
        true
    }
}

impl WriteQueue for Ring {
    fn start(&self, file: &Arc<dyn DiskFile>, parts: &[IoSlice<'_>], offset: u64) -> bool {
        self.submit(file, parts, offset, None)
    }

    fn start_append(
        &self,
        file: &Arc<dyn DiskFile>,
        parts: &[IoSlice<'_>],
        offset: u64,
        number: u64,
    ) -> bool {
        let append = Append {
            file: Arc::downgrade(file),
            offset,
            number,
        };
        self.submit(file, parts, offset, Some(append))
    }

    fn has_ended(&self) -> bool {
        !self.state.lock().ring.completion().is_empty()
    }

    fn finish(&self) -> Result<bool, StorageError> {
        let mut state = self.state.lock();
        let running = state.running.take().expect("a write was started");
        let failed = |error| StorageError::io(running.file.path(), running.offset, "sync", &error);
        let result = match state.wait() {
            Ok(result) => result,
            Err(error) => {
                // The kernel may still read it.
                std::mem::forget(running.buffer);
                return Err(failed(error));
            }
        };
        state.buffer = Some(running.buffer);

        if let Ok(written) = usize::try_from(result) {
            return Ok(written == running.length);
        }
        match Errno::from_raw_os_error(-result) {
            Errno::NOSPC | Errno::DQUOT | Errno::NOMEM | Errno::FBIG => Ok(false),
            // The kernel cancels the requests of a thread that ends.
            Errno::AGAIN | Errno::INTR | Errno::CANCELED | Errno::FAULT => Ok(false),
            error @ (Errno::INVAL | Errno::OPNOTSUPP | Errno::PERM | Errno::ACCESS) => {
                tracing::info!(%error, "io_uring refuses writes: a thread takes over");
                state.buffer = None;
                Ok(false)
            }
            error => Err(failed(error.into())),
        }
    }

    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        Some(self.descriptor.as_fd())
    }
}

impl Drop for Ring {
    fn drop(&mut self) {
        if self.state.get_mut().running.is_some() {
            // Only the buffer matters: nothing waits for the outcome.
            let _ = self.finish();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Disk, OpenMode, RealDisk};

    #[test]
    fn the_buffer_is_reused_only_by_the_next_append_to_the_same_block() {
        let stored = tempfile::NamedTempFile::new().unwrap();
        let open = || RealDisk::new().open(stored.path(), OpenMode::Read).unwrap();
        let (file, other_file) = (open(), open());
        let append = |file: &Arc<dyn DiskFile>, offset, number| Append {
            file: Arc::downgrade(file),
            offset,
            number,
        };
        let buffered = append(&file, 0, 7);
        assert!(append(&file, 0, 8).continues(&buffered));
        for (next, before) in [
            (Some(append(&file, 0, 8)), b"old"),
            (Some(append(&file, 0, 7)), b"cut"),
            (Some(append(&file, 0, 9)), b"cut"),
            (Some(append(&file, BLOCK_BYTES, 8)), b"far"),
            (Some(append(&other_file, 0, 8)), b"two"),
            (None, b"any"),
        ] {
            let mut buffer = *b"old?????";
            let parts: [&[u8]; 3] = [before, b"new", &[0; 2]];
            let slices = parts.map(IoSlice::new);
            fill(&mut buffer, Some(&buffered), &slices, next.as_ref());
            assert_eq!(buffer[..], parts.concat());
        }
    }
}
