//! Pages on their way into a new data file: those of a full backup, or of a seeding.
//!
//! They are written past the page cache, in pieces of many pages: by a thread of their own ([`WriteBehind`]), or by the one
//! that takes them, where that does nothing else ([`AtOnce`]). The reason for
//! which a checkpoint writes one page a call ([`DataFile::write_run`](crate::store::DataFile::write_run)) does not hold
//! here: it is the page cache that keeps what one call wrote in one folio, and writes all of it again when a page of it
//! changes; of what goes past it, it keeps nothing. It would hold for a new file too, though nobody maps it yet: the folios
//! stay when the file is switched in, and the node's checkpoints would pay for them. So where a disk cannot write past the
//! cache, [`DiskFile::write_past_cache`] writes a page at a time.
//!
//! Nothing may look at the file before [`NewPages::end`] has returned: the replay of the frames reads what the pages were. No
//! order among the pages matters before that, and none to a crash: until the switch the file is nobody's.
//!
//! Free pages between pages are left out of what comes. Where there are fewer of them than are punched in a data file, they
//! are written as the zeros that they are, with the pages around them; longer runs stay holes.
//!
//! What proves that a new data file is the state that it should be: one that was backed up, or a source's.
//!
//! Every page is read once more when all of them are written, replayed and synced, and each read goes past the page cache,
//! to the disk: each page must carry its checksum, and all of them together must be the digest of the last record. So
//! - a page that was another one when it was copied, or became one in the backup with every sum over it made anew, does
//!   not carry its checksum, or the digest is another one;
//! - frames that were not the ones that led to this state lead to another digest;
//! - a write that was lost, fell short, or landed elsewhere, by a fault of this program or of the disk, leaves a page that
//!   is not its number's, or an old one, or none.
//!
//! The last is why the sums are not simply taken of the pages as they pass by on their way to the disk, which would save a
//! reading: that proves what was handed to the disk, and not what the file holds. What rots after this reading is found as in
//! any data file, by the first read of a page and by the scrub.
//!
//! A page of which memory holds a newer version counts with that one: who reads it gets it from there, and the next checkpoint
//! writes it.
//!
//! Several threads read and sum up: one would either wait for the disk or let it wait. The digest is a sum, so that it does
//! not matter who read which page. Of several damaged pages the first is named: blocks are taken in
//! order, and whoever finds damage lets nobody take another one, so no page before it is left unread.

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

/// Pages are collected up to this many bytes. In tests this, and what is long, is little, as their backups are small.
const PIECE_BYTES: usize = if cfg!(test) { 48 << 10 } else { 1 << 20 };
/// A run from this length on is not copied to those around it, but written by itself.
const LONG_RUN_BYTES: usize = if cfg!(test) { 16 << 10 } else { 128 << 10 };

/// Where they go.
pub(crate) trait PageSink {
    /// Takes pages, in whole. The error may be that of earlier ones.
    fn write(&mut self, bytes: Bytes, offset: u64) -> Result<(), StorageError>;
    /// Waits until all that was taken is in the file.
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

/// Writes what it takes before it returns.
pub(crate) struct AtOnce(pub(crate) Arc<dyn DiskFile>);

impl PageSink for AtOnce {
    fn write(&mut self, bytes: Bytes, offset: u64) -> Result<(), StorageError> {
        self.0.write_past_cache(&bytes, offset)
    }

    fn wait(&mut self) -> Result<(), StorageError> {
        Ok(())
    }
}

/// The pages, as they come.
pub(crate) struct NewPages<S> {
    page_count: u32,
    sink: S,
    /// The first page that may come next.
    next: u32,
    count: u64,
    /// Pages that are not handed over yet, and the first of them.
    piece: Vec<u8>,
    first: u32,
}

impl<S: PageSink> NewPages<S> {
    /// Into a file that has the length of `page_count` pages, and none yet.
    pub(crate) fn new(sink: S, page_count: u32) -> Self {
        Self { page_count, sink, next: 0, count: 0, piece: Vec::new(), first: 0 }
    }

    /// Into a file that has all of them.
    pub(crate) fn complete(sink: S, page_count: u32) -> Self {
        Self { next: page_count, ..Self::new(sink, page_count) }
    }

    /// How many came.
    pub(crate) fn count(&self) -> u64 {
        self.count
    }

    /// The first page that may come next.
    pub(crate) fn next(&self) -> PageNumber {
        PageNumber(self.next)
    }

    /// Where they go.
    pub(crate) fn sink(&self) -> &S {
        &self.sink
    }

    /// Whether these pages may come next; the error says why not.
    pub(crate) fn check(&self, first: PageNumber, bytes: &[u8]) -> Result<(), String> {
        let end = u64::from(first.0) + (bytes.len() / PAGE_BYTES) as u64;
        if bytes.is_empty() || !bytes.len().is_multiple_of(PAGE_BYTES) {
            return Err(format!("{} bytes of pages from {first} on are not whole pages", bytes.len()));
        }
        if first.0 < self.next || end > u64::from(self.page_count) {
            return Err(format!("pages from {first} on are out of order, or behind the end"));
        }
        Ok(())
    }

    /// Takes pages that were checked. The error may be that of earlier ones.
    pub(crate) fn take(&mut self, first: PageNumber, bytes: Bytes) -> Result<(), StorageError> {
        let count = u32::try_from(bytes.len() / PAGE_BYTES).expect("a part of a chunk");
        let free = first.0 - self.next;
        let zeros = free as usize * PAGE_BYTES;
        let joins = free < PUNCH_FROM_PAGES && self.piece.len() + zeros + bytes.len() <= PIECE_BYTES;
        if self.piece.is_empty() || !joins || bytes.len() >= LONG_RUN_BYTES {
            self.hand_over()?;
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

    fn hand_over(&mut self) -> Result<(), StorageError> {
        if self.piece.is_empty() {
            return Ok(());
        }
        let piece = std::mem::take(&mut self.piece);
        self.sink.write(piece.into(), offset_of(PageNumber(self.first)))
    }

    /// Waits until all that came is in the file.
    pub(crate) fn end(&mut self) -> Result<(), StorageError> {
        self.hand_over()?;
        self.sink.wait()
    }
}

/// Pages that are read at a time: 1 MiB.
const BLOCK_PAGES: u64 = 128;
/// How many read and sum up. Not for their sums, for which one would do, but for the disk: with four reads under way it gave 1.6 times
/// the bytes that it gave with two.
const READERS: usize = 4;
/// Nobody takes a block from here on.
const STOPPED: u64 = u64::MAX / 2;

/// Why there is no sum.
#[derive(Debug)]
pub(crate) enum NoProof {
    /// The disk does not read.
    Storage(StorageError),
    /// A page is not what it should be; the first that is not, and what it is.
    Damaged(String),
    /// Whoever hears of progress wanted it to end.
    Stopped,
}

/// What a page counts with: the checksum of what it is, given what the file has; the error says what is wrong with that.
pub(crate) type SumOf<'s> = &'s (dyn Fn(PageNumber, &Page) -> Result<u64, String> + Sync);

/// The checksum that the page must carry, and does.
pub(crate) fn carried(number: PageNumber, page: &Page) -> Result<u64, String> {
    if checksum::verify(number, page) {
        return Ok(page.checksum());
    }
    Err(format!("page {number} does not match its checksum {:016x}", page.checksum()))
}

/// The digest of the first pages of a file. `seen` hears how many bytes were read since it last did.
pub(crate) fn digest_of_file(
    file: &dyn DiskFile,
    page_count: u32,
    sum_of: SumOf<'_>,
    seen: &mut dyn FnMut(u64) -> ControlFlow<()>,
) -> Result<Digest, NoProof> {
    let next_block = AtomicU64::new(0);
    let (tell, told) = sync_channel(2 * READERS);
    std::thread::scope(|scope| {
        let reader = || {
            let (tell, next_block) = (tell.clone(), &next_block);
            scope.spawn(move || digest_of_blocks(file, page_count, sum_of, next_block, &tell))
        };
        let readers: Vec<_> = (0..READERS).map(|_| reader()).collect();
        drop(tell);
        let stopped = told.iter().any(|bytes| seen(bytes).is_break());
        // Whoever still reads hears that nobody listens.
        drop(told);
        let joined =
            readers.into_iter().map(|reader| reader.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        let sums: Vec<Result<Digest, (PageNumber, NoProof)>> = joined.collect();
        if stopped {
            return Err(NoProof::Stopped);
        }
        let (sums, wrong): (Vec<_>, Vec<_>) = sums.into_iter().partition(Result::is_ok);
        match wrong.into_iter().filter_map(Result::err).min_by_key(|(number, _)| *number) {
            Some((_, error)) => Err(error),
            None => Ok(sums.into_iter().flatten().fold(Digest::default(), Digest::and)),
        }
    })
}

/// The digest of the blocks that this reader takes; the error is that of the first page of them that is not as it should be.
fn digest_of_blocks(
    file: &dyn DiskFile,
    page_count: u32,
    sum_of: SumOf<'_>,
    next_block: &AtomicU64,
    tell: &SyncSender<u64>,
) -> Result<Digest, (PageNumber, NoProof)> {
    let mut digest = Digest::default();
    let mut buffer = vec![0; BLOCK_PAGES as usize * PAGE_BYTES];
    loop {
        let first = next_block.fetch_add(1, Ordering::Relaxed).saturating_mul(BLOCK_PAGES);
        let Some(first) = u32::try_from(first).ok().filter(|first| *first < page_count) else { return Ok(digest) };
        let count = u64::from(page_count - first).min(BLOCK_PAGES);
        let block = &mut buffer[..count as usize * PAGE_BYTES];
        let stop = |number: u32, error: NoProof| {
            next_block.store(STOPPED, Ordering::Relaxed);
            (PageNumber(number), error)
        };
        let got = file.read_past_cache(block, offset_of(PageNumber(first)));
        let got = got.map_err(|error| stop(first, NoProof::Storage(error)))?;
        // What lies beyond the end reads as free pages.
        block[got..].fill(0);
        for (number, bytes) in (first..).zip(block.as_chunks::<PAGE_BYTES>().0) {
            let sum = sum_of(PageNumber(number), Page::from_ref(bytes));
            let sum = sum.map_err(|what| stop(number, NoProof::Damaged(what)))?;
            digest = digest.replace(PageNumber(number), 0, sum);
        }
        if tell.send(block.len() as u64).is_err() {
            return Ok(digest);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use rand::rngs::StdRng;
    use rand::{Rng, SeedableRng};

    use super::*;
    use calamus_disk::{Disk, OpenMode, SimDisk};

    /// Runs of any length with gaps of any length: the file has each page in its place, and zeros elsewhere.
    #[test]
    fn every_page_is_in_its_place() {
        let disk = SimDisk::new(1);
        for seed in 0..50 {
            let mut random = StdRng::seed_from_u64(seed);
            let path = format!("/data-{seed}");
            let file = disk.open(Path::new(&path), OpenMode::CreateNew).expect("made");
            let page_count = 400;
            file.set_len(u64::from(page_count) * PAGE_BYTES as u64).expect("works");
            let mut pages = NewPages::new(WriteBehind::new(file.clone()), page_count);
            let mut model = vec![0; page_count as usize * PAGE_BYTES];
            let (mut next, mut count) = (0, 0);
            loop {
                let first = next + [0, 1, random.random_range(0..80)][random.random_range(0..3)];
                let run = random.random_range(1..9);
                if first + run > page_count {
                    break;
                }
                let bytes: Vec<u8> = (0..run as usize * PAGE_BYTES).map(|_| random.random()).collect();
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
            assert!(next == 0 || pages.check(PageNumber(next - 1), &page).is_err(), "seed {seed}: out of order");
            assert!(pages.check(PageNumber(page_count), &page).is_err(), "seed {seed}: behind the end");
        }
    }
}
