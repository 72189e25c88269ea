//! The buffer through which a walk or a survey reads a segment.
//!
//! A start reads the whole retained journal, which has hundreds of megabytes. So a window avoids
//! reading bytes twice, and it keeps its memory from one read to the next.

use std::sync::Arc;

use bytes::Bytes;
use calamus_disk::error::StorageError;
use calamus_disk::{BLOCK_BYTES, DiskFile};

use crate::journal::format::Geometry;

/// The read-ahead size among small frames.
pub(super) const WINDOW_BYTES: u64 = 1 << 20;
/// The read-ahead size when only frame headers are needed.
pub(super) const HEADER_WINDOW_BYTES: u64 = 16 << 10;
/// After a payload of this size, a window reads only far enough to find the next header. More would
/// usually end within the next payload, which would then be read again from its start.
const LARGE_PAYLOAD_BYTES: u64 = 256 << 10;

/// A read-ahead buffer for scanning a segment.
pub(super) struct Window {
    file: Arc<dyn DiskFile>,
    file_bytes: u64,
    read_bytes: u64,
    /// The offset in the file at which `buffer` begins.
    start: u64,
    buffer: Bytes,
    /// How many bytes of `buffer` the last read has filled. The rest is left from earlier reads.
    filled: usize,
}

impl Window {
    pub fn new(file: Arc<dyn DiskFile>, geometry: Geometry, read_bytes: u64) -> Self {
        Self {
            file,
            file_bytes: geometry.segment_bytes,
            read_bytes,
            start: 0,
            buffer: Bytes::new(),
            filled: 0,
        }
    }

    /// `length` bytes from `offset`; fewer if the file ends. Later reads do not change them.
    pub fn bytes(&mut self, offset: u64, length: u64) -> Result<Bytes, StorageError> {
        let covered = offset >= self.start && offset + length <= self.start + self.filled as u64;
        if !covered {
            match self.fill(offset, self.with_read_ahead(length)) {
                // The bad sector may be in the read-ahead only. From now on, read just the
                // requested blocks.
                Err(error) if error.is_unreadable() => {
                    self.read_bytes = 0;
                    let end = (offset + length).next_multiple_of(BLOCK_BYTES);
                    self.fill(offset, end - offset)?;
                }
                filled => filled?,
            }
        }
        let from = usize::try_from(offset - self.start).expect("within the window");
        let length = usize::try_from(length).expect("a frame fits memory");
        let to = self.filled.min(from + length);
        Ok(self.buffer.slice(from..to))
    }

    /// The bytes to read when `length` are needed.
    fn with_read_ahead(&self, length: u64) -> u64 {
        if length < LARGE_PAYLOAD_BYTES {
            return length.max(self.read_bytes);
        }
        length + self.read_bytes.min(HEADER_WINDOW_BYTES)
    }

    /// Moves the window to `offset`, and reads up to `length` bytes. An error leaves it empty.
    fn fill(&mut self, offset: u64, length: u64) -> Result<(), StorageError> {
        let wanted = length.min(self.file_bytes.saturating_sub(offset));
        let wanted = usize::try_from(wanted).expect("a frame fits memory");
        self.start = offset;
        self.filled = 0;

        // While a caller holds a part of the last read, this takes new memory.
        let last_read = std::mem::take(&mut self.buffer);
        let mut buffer = last_read.try_into_mut().unwrap_or_default();
        if buffer.len() < wanted {
            buffer.resize(wanted, 0);
        }
        self.filled = self.file.read_at(&mut buffer[..wanted], offset)?;
        self.buffer = buffer.freeze();
        Ok(())
    }
}
