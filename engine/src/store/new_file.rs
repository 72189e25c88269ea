//! Fills a new data file from a full backup or a seed stream, and verifies the result.
//!
//! # Writing
//!
//! Pages are written in large pieces that bypass the page cache, either by a background thread
//! ([`WriteBehind`]) or by the caller ([`SyncSink`]). Large *cached* writes would leave large
//! folios that slow down later checkpoints (see
//! [`DataFile::write_run`](crate::store::DataFile::write_run)). So without direct I/O,
//! [`DiskFile::write_past_cache`] writes one page at a time.
//!
//! The file must not be read or replayed onto until [`NewPages::end`] returns. The order of writes
//! does not matter, even for a crash, because the file is not yet in use.
//!
//! The input omits free pages. Short runs of them are written as zeros, and long runs stay holes.
//!
//! # Verifying
//!
//! After writing, replay and sync, every page is read back from the disk itself. Each page must
//! match its checksum, and all pages together must match the digest of the last record. This
//! detects:
//! - a page that was wrong at the source or changed in the backup, even if the backup's checksums
//!   were recomputed;
//! - frames from another history;
//! - lost, short and misdirected writes, whether caused by a bug or by the disk.
//!
//! Checksumming the pages before writing would save this pass, but miss the last case. Later damage
//! is found by reads and the scrub, as in any data file. If memory holds a newer version of a page,
//! that version counts, since readers and the next checkpoint use it.
//!
//! Several threads read, to keep the disk busy. The digest is a sum, so their order does not
//! matter. They claim blocks in ascending order and finish the blocks they have claimed, so the
//! lowest damaged page is always the one reported.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};

use bytes::Bytes;
use calamus_disk::error::StorageError;
use calamus_disk::ids::{Digest, PageNumber};
use calamus_disk::{DiskFile, WriteBehind};

use crate::store::data_file::{PUNCH_FROM_PAGES, offset_of};
use crate::tree::page::{PAGE_BYTES, Page, checksum};

/// The size of the write buffer. Tests use small sizes because their backups are small.
const PIECE_BYTES: usize = if cfg!(test) { 48 << 10 } else { 1 << 20 };
/// Runs of at least this size are written directly, without a copy into the buffer.
const LONG_RUN_BYTES: usize = if cfg!(test) { 16 << 10 } else { 128 << 10 };

/// The destination of [`NewPages`].
pub(crate) trait PageSink {
    /// Accepts whole pages. The error may come from an earlier write.
    fn write(&mut self, bytes: Bytes, offset: u64) -> Result<(), StorageError>;
    /// Waits until all accepted pages are written.
    fn wait(&mut self) -> Result<(), StorageError>;
}

impl PageSink for WriteBehind {
    fn write(&mut self, bytes: Bytes, offset: u64) -> Result<(), StorageError> {
        WriteBehind::write(self, bytes, offset)
    }

    fn wait(&mut self) -> Result<(), StorageError> {
        WriteBehind::wait(self)
    }
}

/// A sink that writes synchronously.
pub(crate) struct SyncSink(pub(crate) Arc<dyn DiskFile>);

impl PageSink for SyncSink {
    fn write(&mut self, bytes: Bytes, offset: u64) -> Result<(), StorageError> {
        self.0.write_past_cache(&bytes, offset)
    }

    fn wait(&mut self) -> Result<(), StorageError> {
        Ok(())
    }
}

/// Collects incoming pages into large writes.
pub(crate) struct NewPages<S> {
    page_count: u32,
    sink: S,
    /// The first page that may come next.
    next: u32,
    count: u64,
    /// Buffered pages, starting at page `first`.
    piece: Vec<u8>,
    first: u32,
}

impl<S: PageSink> NewPages<S> {
    /// For a file of `page_count` pages that are all still unwritten.
    pub(crate) fn new(sink: S, page_count: u32) -> Self {
        Self {
            page_count,
            sink,
            next: 0,
            count: 0,
            piece: Vec::new(),
            first: 0,
        }
    }

    /// For a file that already has all its pages.
    pub(crate) fn complete(sink: S, page_count: u32) -> Self {
        Self {
            next: page_count,
            ..Self::new(sink, page_count)
        }
    }

    /// The number of pages received.
    pub(crate) fn count(&self) -> u64 {
        self.count
    }

    /// The first page that may come next.
    pub(crate) fn next(&self) -> PageNumber {
        PageNumber(self.next)
    }

    pub(crate) fn sink(&self) -> &S {
        &self.sink
    }

    /// Checks that `bytes` are whole pages, in order and within the file.
    pub(crate) fn check(&self, first: PageNumber, bytes: &[u8]) -> Result<(), String> {
        let end = u64::from(first.0) + (bytes.len() / PAGE_BYTES) as u64;
        if bytes.is_empty() || !bytes.len().is_multiple_of(PAGE_BYTES) {
            return Err(format!(
                "{} bytes of pages from {first} on are not whole pages",
                bytes.len()
            ));
        }
        if first.0 < self.next || end > u64::from(self.page_count) {
            return Err(format!(
                "pages from {first} on are out of order, or past the end"
            ));
        }
        Ok(())
    }

    /// Accepts pages that passed [`Self::check`]. The error may come from an earlier write.
    pub(crate) fn take(&mut self, first: PageNumber, bytes: Bytes) -> Result<(), StorageError> {
        let count = u32::try_from(bytes.len() / PAGE_BYTES).expect("a part of a chunk");
        let free = first.0 - self.next;
        let zeros = free as usize * PAGE_BYTES;
        let joins =
            free < PUNCH_FROM_PAGES && self.piece.len() + zeros + bytes.len() <= PIECE_BYTES;
        if self.piece.is_empty() || !joins || bytes.len() >= LONG_RUN_BYTES {
            self.flush()?;
            self.first = first.0;
        } else {
            self.piece.resize(self.piece.len() + zeros, 0);
        }
        self.next = first.0 + count;
        self.count += u64::from(count);
        if bytes.len() >= LONG_RUN_BYTES {
            return self.sink.write(bytes, offset_of(first));
        }
        self.piece.extend_from_slice(&bytes);
        Ok(())
    }

    fn flush(&mut self) -> Result<(), StorageError> {
        if self.piece.is_empty() {
            return Ok(());
        }
        let piece = std::mem::take(&mut self.piece);
        self.sink
            .write(piece.into(), offset_of(PageNumber(self.first)))
    }

    /// Waits until all received pages are written.
    pub(crate) fn end(&mut self) -> Result<(), StorageError> {
        self.flush()?;
        self.sink.wait()
    }
}

/// Pages that are read at a time: 1 MiB.
const BLOCK_PAGES: u64 = 128;
/// Chosen for the disk's queue depth, not for hashing: four readers were 1.6 times as fast as two.
const READERS: usize = 4;
/// A block number past the end of any file, which stops all readers.
const STOPPED: u64 = u64::MAX / 2;

/// Why no digest was computed.
#[derive(Debug)]
pub(crate) enum DigestError {
    /// A read failed.
    Storage(StorageError),
    /// Describes the first damaged page.
    Damaged(String),
    /// The progress callback cancelled the check.
    Stopped,
}

/// Given a page as read from the file, returns the checksum that counts for the digest, or
/// describes the damage.
pub(crate) type ChecksumOf<'s> = &'s (dyn Fn(PageNumber, &Page) -> Result<u64, String> + Sync);

/// The page's checksum, if its content matches.
pub(crate) fn verified_checksum(number: PageNumber, page: &Page) -> Result<u64, String> {
    if checksum::verify(number, page) {
        return Ok(page.checksum());
    }
    Err(format!(
        "page {number} does not match its checksum {:016x}",
        page.checksum()
    ))
}

/// The digest of the first `page_count` pages. Calls `progress` with the bytes read since the
/// previous call.
pub(crate) fn digest_of_file(
    file: &dyn DiskFile,
    page_count: u32,
    checksum_of: ChecksumOf<'_>,
    progress: &mut dyn FnMut(u64) -> ControlFlow<()>,
) -> Result<Digest, DigestError> {
    let next_block = AtomicU64::new(0);
    let (sender, receiver) = sync_channel(2 * READERS);
    std::thread::scope(|scope| {
        let mut readers = Vec::with_capacity(READERS);
        for _ in 0..READERS {
            let sender = sender.clone();
            let next_block = &next_block;
            let read = move || digest_of_blocks(file, page_count, checksum_of, next_block, &sender);
            readers.push(scope.spawn(read));
        }
        drop(sender);

        let stopped = receiver.iter().any(|bytes| progress(bytes).is_break());
        // Closing the channel stops the remaining readers.
        drop(receiver);

        let mut results = Vec::with_capacity(READERS);
        for reader in readers {
            match reader.join() {
                Ok(result) => results.push(result),
                Err(panic) => std::panic::resume_unwind(panic),
            }
        }
        if stopped {
            return Err(DigestError::Stopped);
        }
        combine(results)
    })
}

/// The sum of the readers' digests, or the error at the lowest page.
fn combine(results: Vec<Result<Digest, (PageNumber, DigestError)>>) -> Result<Digest, DigestError> {
    let mut digest = Digest::default();
    let mut errors = Vec::new();
    for result in results {
        match result {
            Ok(part) => digest = digest.and(part),
            Err(error) => errors.push(error),
        }
    }
    match errors.into_iter().min_by_key(|(number, _)| *number) {
        Some((_, error)) => Err(error),
        None => Ok(digest),
    }
}

/// The digest of the blocks that this reader claims, or its first error.
fn digest_of_blocks(
    file: &dyn DiskFile,
    page_count: u32,
    checksum_of: ChecksumOf<'_>,
    next_block: &AtomicU64,
    sender: &SyncSender<u64>,
) -> Result<Digest, (PageNumber, DigestError)> {
    let mut digest = Digest::default();
    let mut buffer = vec![0; BLOCK_PAGES as usize * PAGE_BYTES];
    loop {
        let claimed = next_block.fetch_add(1, Ordering::Relaxed);
        let first = match u32::try_from(claimed.saturating_mul(BLOCK_PAGES)) {
            Ok(first) if first < page_count => first,
            _ => return Ok(digest),
        };

        let count = u64::from(page_count - first).min(BLOCK_PAGES);
        let block = &mut buffer[..count as usize * PAGE_BYTES];
        let stop = |number: u32, error: DigestError| {
            next_block.store(STOPPED, Ordering::Relaxed);
            (PageNumber(number), error)
        };
        let got = file.read_past_cache(block, offset_of(PageNumber(first)));
        let got = got.map_err(|error| stop(first, DigestError::Storage(error)))?;
        // Pages past the end of the file are free.
        block[got..].fill(0);
        for (number, bytes) in (first..).zip(block.as_chunks::<PAGE_BYTES>().0) {
            let sum = checksum_of(PageNumber(number), Page::from_ref(bytes));
            let sum = sum.map_err(|what| stop(number, DigestError::Damaged(what)))?;
            digest = digest.replace(PageNumber(number), 0, sum);
        }
        if sender.send(block.len() as u64).is_err() {
            return Ok(digest);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use calamus_disk::{Disk, OpenMode, SimDisk};

    /// Runs of any length with gaps of any length: the file has each page in its place, and zeros
    /// elsewhere.
    #[test]
    fn every_page_is_in_its_place() {
        let disk = SimDisk::new(1);
        for seed in 0..50 {
            let mut random = StdRng::seed_from_u64(seed);
            let path = format!("/data-{seed}");
            let file = disk
                .open(Path::new(&path), OpenMode::CreateNew)
                .expect("created");
            let page_count = 400;
            file.set_len(u64::from(page_count) * PAGE_BYTES as u64)
                .expect("works");
            let mut pages = NewPages::new(WriteBehind::new(file.clone()), page_count);
            let mut model = vec![0; page_count as usize * PAGE_BYTES];
            let mut next = 0;
            let mut count = 0;
            loop {
                let first = next + [0, 1, random.random_range(0..80)][random.random_range(0..3)];
                let run = random.random_range(1..9);
                if first + run > page_count {
                    break;
                }
                let bytes: Vec<u8> = (0..run as usize * PAGE_BYTES)
                    .map(|_| random.random())
                    .collect();
                let at = first as usize * PAGE_BYTES;
                model[at..at + bytes.len()].copy_from_slice(&bytes);
                pages.check(PageNumber(first), &bytes).expect("in order");
                pages.take(PageNumber(first), bytes.into()).expect("taken");
                (next, count) = (first + run, count + u64::from(run));
            }
            pages.end().expect("written");
            assert_eq!(pages.next().0, next);
            assert_eq!(pages.count(), count);
            let mut found = vec![0; model.len()];
            file.read_exact_at(&mut found, 0).expect("readable");
            assert!(found == model, "seed {seed}");
            let page = [1; PAGE_BYTES];
            assert!(
                next == 0 || pages.check(PageNumber(next - 1), &page).is_err(),
                "seed {seed}: out of order"
            );
            assert!(
                pages.check(PageNumber(page_count), &page).is_err(),
                "seed {seed}: past the end"
            );
        }
    }
}
