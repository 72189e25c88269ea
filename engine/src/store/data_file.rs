//! The data file. Page `n` is at byte `n * 8192`.
//!
//! The first read of a page is a verified `pread`. Later reads use the [page cache](super::cache),
//! or the memory map in an engine that has no cache. Pages past the end of the file read as zeros,
//! because a checkpoint sets the length only when it finishes.
//!
//! # Why the map never faults
//!
//! The checkpointer truncates the file while readers use the map, and touching the map past the end
//! raises SIGBUS. Take a reader at snapshot `s` that finds no version of a page. Let `c` be the
//! finished checkpoint and `t` the target of a running one, so `c <= t <= s` (see
//! [`crate::store::versions`]).
//! - If the page is allocated at `s`, it has not changed since `c`. So it is allocated at `t`, and
//!   truncation keeps it.
//! - If the page is free at `s`, it may lie past the end at `t`, but it is not read through the
//!   map. Only *verified* pages are, and a checkpoint clears that flag *before* it zeroes or
//!   truncates a page. The page was already free at `c`, so its flag was cleared. No reader has set
//!   it since: `c` waited for all snapshots that saw content, and reading zeros does not set it.
//!
//! # Half pages
//!
//! An insert into a leaf that is over half full changes only the first of its two disk blocks. The
//! second block is not written if the page is *verified* and the file already holds those bytes. A
//! crash then leaves what a whole write could have left too. A page is verified once this process
//! has read and hashed it, or has cached it after a checkpoint's sync.
//!
//! The comparison sees the kernel's cache, which after a failed sync may hold bytes that never reach
//! the disk. But a failed sync stops the engine, and the next start replays every page of the
//! unfinished checkpoint without marking it as verified. So these pages are written whole.
//!
//! The disk may also damage a block under an intact cache. The scrub reads cached pages from the
//! disk like all others. But it skips a page that has a version, and a busy page always has one.
//! So the next write of a skipped page is whole:
//! each pass verifies or renews every block.
//!
//! # Read errors
//!
//! An unreadable page counts as damaged. The error may be temporary, and an embedded database has
//! no peer to repair from, so later reads retry the disk. A retry verifies the page like a first
//! read, and writes nothing.
//!
//! # Zeroed pages
//!
//! A page of zeros is a valid free page, so its checksum cannot show that the disk erased it. The
//! file's allocation bitmap can. A page that is read from the file has not changed from `c` to `s`,
//! and a valid bitmap in the file dates from between `c` and `t`. So that bitmap has the right bit
//! for the page. This requires that the file held a single state when it was opened. Blind replay
//! may write a page without its bitmap, so afterwards only the digest detects a zeroed page.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io::IoSlice;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use calamus_disk::error::StorageError;
use calamus_disk::ids::PageNumber;
use calamus_disk::{BLOCK_BYTES, Disk, DiskFile, FileMap, OpenMode};

use crate::misses;
use crate::store::cache::{FileCache, PageCache};
use crate::store::damage::{Damage, DamagedPart, FoundBy, Offers, Register};
use crate::store::page_tables::{PageBits, PageChecksums};
use crate::sync::atomic::{AtomicU32, AtomicU64, Ordering, fence};
use crate::sync::{Mutex, MutexGuard, thread_local};
use crate::tree::alloc;
use crate::tree::btree::PageRef;
use crate::tree::page::{PAGE_BYTES, Page, PageKind, checksum};
use crate::tree::raw::{mapped_page, unshared};

/// Free runs of at least this length are punched; shorter runs are overwritten with zeros. Punching
/// a single page takes 145 us and cuts the journal's sync rate to a third.
pub(crate) const PUNCH_FROM_PAGES: u32 = 32;
/// The most bytes that one call truncates.
const TRUNCATE_STEP_BYTES: u64 = 128 << 20;
/// Overflow pages per write: 256 KiB.
const PAGES_PER_CALL: usize = 32;
/// A failed read that took this long is not repeated at once: a disk may spend seconds on a bad
/// sector.
const SLOW_READ: Duration = Duration::from_millis(100);
/// The pause after such a read, as a multiple of the time it took.
const SLOW_READ_PAUSE: u32 = 10;

#[cfg(test)]
#[path = "data_file_test.rs"]
mod data_file_test;

static ZERO_BYTES: [u8; PAGE_BYTES] = [0; PAGE_BYTES];

/// The open data file of a generation.
pub(crate) struct DataFile {
    file: Arc<dyn DiskFile>,
    map: Option<FileMap>,
    map_bytes: u64,
    verified: PageBits,
    /// Pages that the scrub has skipped, and that must be written whole once.
    unscrubbed: OnceLock<PageBits>,
    /// A file with a cache has no map.
    cache: Option<FileCache>,
    page_reads: AtomicU64,
    checksums: PageChecksums,
    register: Register,
    offers: Mutex<Offers>,
    /// Unreadable pages, and the earliest time to retry each.
    unreadable: Mutex<BTreeMap<PageNumber, Instant>>,
    /// The page count at opening if the file held a single state; otherwise 0.
    pages_at_open: AtomicU32,
}

/// The byte offset of a page in the data file.
#[must_use]
pub(crate) fn offset_of(number: PageNumber) -> u64 {
    u64::from(number.0) * PAGE_BYTES as u64
}

fn zero_page() -> &'static Page {
    Page::from_ref(&ZERO_BYTES)
}

/// Notes a read, and returns whether it closely follows this thread's last one. Only then should
/// the kernel read ahead. Its own rule takes any page after cached ones for a scan.
fn continues_scan(number: PageNumber) -> bool {
    const NEAR_PAGES: u32 = 8;
    thread_local!(static LAST_READ: Cell<u32> = const { Cell::new(0) });
    let last = LAST_READ.replace(number.0);
    number.0.wrapping_sub(last) <= NEAR_PAGES
}

impl DataFile {
    /// Creates and syncs a data file that starts with `pages`.
    pub(crate) fn create(
        disk: &dyn Disk,
        path: &Path,
        pages: &[Box<Page>],
    ) -> Result<(), StorageError> {
        let file = disk.open(path, OpenMode::CreateNew)?;
        let parts: Vec<IoSlice<'_>> = pages
            .iter()
            .map(|page| IoSlice::new(page.bytes()))
            .collect();
        file.write_at(&parts, 0)?;
        file.sync_data()
    }

    /// Opens a data file and maps up to `map_bytes`, as the address space allows. Pages beyond the
    /// map use `pread`.
    pub(crate) fn open(
        disk: &dyn Disk,
        path: &Path,
        mode: OpenMode,
        map_bytes: u64,
    ) -> Result<Self, StorageError> {
        let file = disk.open(path, mode)?;
        let map = file.map(map_bytes)?;
        Ok(Self::new(file, map, None))
    }

    /// A data file that is read through the page cache.
    pub(crate) fn with_cache(file: Arc<dyn DiskFile>, cache: Arc<PageCache>) -> Self {
        Self::new(file, None, Some(FileCache::new(cache)))
    }

    fn new(file: Arc<dyn DiskFile>, map: Option<FileMap>, cache: Option<FileCache>) -> Self {
        let map_bytes = map.as_ref().map_or(0, FileMap::bytes);
        Self {
            file,
            map,
            map_bytes,
            verified: PageBits::default(),
            unscrubbed: OnceLock::new(),
            cache,
            page_reads: AtomicU64::new(0),
            checksums: PageChecksums::default(),
            register: Register::default(),
            offers: Mutex::default(),
            unreadable: Mutex::default(),
            pages_at_open: AtomicU32::new(0),
        }
    }

    /// Declares that the file holds a finished checkpoint of `page_count` pages. Fails if it is too
    /// short for that.
    pub(crate) fn expect_pages(&self, page_count: u32) -> Result<(), StorageError> {
        let found = self.bytes()?;
        let expected = offset_of(PageNumber(page_count));
        if found < expected {
            let what =
                format!("the file was cut short: its {page_count} pages need {expected} bytes");
            return Err(StorageError::corrupted(self.path(), found, what));
        }
        self.pages_at_open.store(page_count, Ordering::Relaxed);
        Ok(())
    }

    #[must_use]
    pub(crate) fn path(&self) -> PathBuf {
        self.file.path().to_path_buf()
    }

    /// The open file.
    pub(crate) fn file(&self) -> &dyn DiskFile {
        &*self.file
    }

    /// Reads a verified page. No checkpoint may write that page meanwhile.
    #[inline]
    pub(crate) fn read(&self, number: PageNumber) -> Result<PageRef<'_>, StorageError> {
        if let Some(page) = self.mapped_page(number) {
            return Ok(PageRef::Mapped(page));
        }
        if let Some(cache) = &self.cache
            && let Some(page) = cache.get(number)
        {
            return Ok(PageRef::Version(page));
        }
        self.read_first(number, self.cache.as_ref())
    }

    /// Like [`Self::read`], but adds nothing to the page cache.
    pub(super) fn read_once(&self, number: PageNumber) -> Result<PageRef<'_>, StorageError> {
        let Some(cache) = &self.cache else {
            return self.read(number);
        };
        match cache.get(number) {
            Some(page) => Ok(PageRef::Version(page)),
            None => self.read_first(number, None),
        }
    }

    /// Whether [`Self::read`] needs no read call for this page.
    pub(super) fn is_in_memory(&self, number: PageNumber) -> bool {
        match &self.cache {
            Some(cache) => cache.contains(number),
            None => self.mapped_page(number).is_some(),
        }
    }

    /// Lets the disk begin to read a page.
    pub(crate) fn start_read(&self, number: PageNumber) {
        self.file.start_read(offset_of(number), PAGE_BYTES as u64);
    }

    pub(crate) fn cache(&self) -> Option<&FileCache> {
        self.cache.as_ref()
    }

    /// Caches a page that a checkpoint has written and synced.
    pub(super) fn cache_written(&self, number: PageNumber, page: Arc<Page>) {
        if let Some(cache) = &self.cache {
            self.verified.insert(number);
            cache.insert_written(number, page);
        }
    }

    #[inline]
    pub(super) fn uncache(&self, number: PageNumber) {
        if let Some(cache) = &self.cache {
            cache.remove(number);
        }
    }

    /// The bytes of this file's pages in the cache.
    pub(crate) fn cached_bytes(&self) -> usize {
        self.cache.as_ref().map_or(0, FileCache::bytes)
    }

    /// How many pages [`Self::read`] has had to read from the file.
    pub(crate) fn page_reads(&self) -> u64 {
        self.page_reads.load(Ordering::Relaxed)
    }

    /// The page in the map, if it was verified.
    #[inline]
    pub(super) fn mapped_page(&self, number: PageNumber) -> Option<&Page> {
        let map = self.map.as_ref()?;
        if !self.verified.contains(number) {
            return None;
        }
        Some(mapped_page(map, number))
    }

    /// Reads a page from the file, verifies it, and adds it to `cache`.
    #[cold]
    fn read_first(
        &self,
        number: PageNumber,
        cache: Option<&FileCache>,
    ) -> Result<PageRef<'_>, StorageError> {
        if let Some(damage) = self.damage_of(number)
            && !self.retry_unreadable(number)
        {
            return Err(damage);
        }

        let mut page = Page::shared_zeroed();
        let target = unshared(&mut page);
        self.noting_errors(number, FoundBy::Read, || self.read_into(number, target))?;
        self.page_reads.fetch_add(1, Ordering::Relaxed);
        self.compare(number, &page, FoundBy::Read);
        if let Some(damage) = self.damage_of(number) {
            return Err(damage);
        }
        if page.checksum() == 0 {
            return Ok(PageRef::Mapped(zero_page()));
        }

        let is_within_map = offset_of(number) + PAGE_BYTES as u64 <= self.map_bytes;
        // Without a map, the flag only permits half pages.
        if self.map.is_none() || is_within_map {
            self.mark_verified(number)?;
            if let Some(map) = &self.map {
                return Ok(PageRef::Mapped(mapped_page(map, number)));
            }
        }
        if let Some(cache) = cache {
            cache.insert(number, page.clone());
        }
        Ok(PageRef::Version(page))
    }

    /// Marks a page as verified, unless another thread has registered it as damaged meanwhile.
    fn mark_verified(&self, number: PageNumber) -> Result<(), StorageError> {
        self.verified.insert(number);
        // `note` registers damage and then clears the flag. The order here is the reverse, so at
        // least one side sees the other's write.
        fence(Ordering::SeqCst);
        if let Some(damage) = self.damage_of(number) {
            self.verified.remove(number);
            return Err(damage);
        }
        Ok(())
    }

    /// Like [`Self::read_unverified`], but registers an unreadable page as damaged.
    pub(crate) fn read_or_note(
        &self,
        number: PageNumber,
        found_by: FoundBy,
    ) -> Result<Option<Box<Page>>, StorageError> {
        self.noting_errors(number, found_by, || self.read_unverified(number))
    }

    /// Runs a read of a page, and registers the page as damaged if the disk cannot read it.
    fn noting_errors<T>(
        &self,
        number: PageNumber,
        found_by: FoundBy,
        read: impl FnOnce() -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        let began = Instant::now();
        match read() {
            Err(error) if error.is_unreadable() => {
                self.note_unreadable(number, &error, began, found_by);
                Err(self.damaged_page(number, error.to_string()))
            }
            read => read,
        }
    }

    /// Registers a page whose read, started at `began`, has failed.
    pub(crate) fn note_unreadable(
        &self,
        number: PageNumber,
        error: &StorageError,
        began: Instant,
        found_by: FoundBy,
    ) {
        self.note(number, &error.to_string(), found_by);
        self.retry_later(number, began);
    }

    fn retry_later(&self, number: PageNumber, began: Instant) {
        let took = began.elapsed();
        let pause = if took < SLOW_READ {
            Duration::ZERO
        } else {
            took * SLOW_READ_PAUSE
        };
        self.unreadable
            .lock()
            .insert(number, Instant::now() + pause);
    }

    /// Retries an unreadable page, on one thread at a time. Returns whether the page is now intact.
    pub(crate) fn retry_unreadable(&self, number: PageNumber) -> bool {
        let began = Instant::now();
        let mut unreadable = self.unreadable.lock();
        if unreadable.get(&number).is_none_or(|due| *due > began) {
            return false;
        }
        if misses::before_wait(self.file.path(), Some(number)).is_err() {
            return false;
        }
        unreadable.remove(&number);
        drop(unreadable);
        let mut page = Page::zeroed();
        if self.read_from_disk(number, page.bytes_mut()).is_err() {
            self.retry_later(number, began);
            return false;
        }
        let is_sound = self.mismatch(number, &page).is_none();
        if is_sound {
            self.register
                .clear(DamagedPart::Page(number), "the disk reads it again");
        }
        is_sound
    }

    /// Verifies a page read from the file, and registers it as damaged on a mismatch. The caller
    /// must know that the file's copy is current.
    pub(crate) fn compare(&self, number: PageNumber, page: &Page, found_by: FoundBy) {
        if let Some(what) = self.mismatch(number, page) {
            self.note(number, &what, found_by);
        }
    }

    /// Describes the page's defect, if any.
    fn mismatch(&self, number: PageNumber, page: &Page) -> Option<String> {
        let found = page.checksum();
        if !checksum::verify(number, page) {
            return Some(format!("it does not match its checksum {found:016x}"));
        }
        if found == 0 && self.checksums.get(number).is_none() && self.is_allocated(number) {
            return Some("it is all zeros, and is not a free page".to_owned());
        }
        let expected = self.checksums.get_or_adopt(number, found);
        if expected == found {
            return None;
        }
        Some(format!(
            "its checksum is {found:016x} and should be {expected:016x}: it has old content"
        ))
    }

    /// Whether the file's own bitmap proves that a page is in use: see "Zeroed pages" above.
    fn is_allocated(&self, number: PageNumber) -> bool {
        if number.0 >= self.pages_at_open.load(Ordering::Relaxed) {
            return false;
        }
        let place = alloc::bitmap_page_of(number);
        let Ok(Some(bitmap)) = self.read_unverified(place) else {
            return false;
        };
        if place == number {
            return true;
        }
        checksum::verify(place, &bitmap) && alloc::is_set(&bitmap, number)
    }

    /// Registers a page as damaged.
    pub(crate) fn note(&self, number: PageNumber, what: &str, found_by: FoundBy) {
        let error = self.damaged_page(number, what.to_owned());
        self.register
            .note(Damage::new(DamagedPart::Page(number), &error, found_by));
        self.verified.remove(number);
    }

    pub(super) fn damaged_page(&self, page: PageNumber, what: String) -> StorageError {
        StorageError::DamagedPage {
            file: self.path(),
            offset: offset_of(page),
            page,
            what,
        }
    }

    /// The error for a page that is in the register.
    pub(crate) fn damage_of(&self, number: PageNumber) -> Option<StorageError> {
        if !self.register.has_page(number) {
            return None;
        }
        let known = self.register.get(DamagedPart::Page(number))?;
        Some(self.damaged_page(number, known.what))
    }

    pub(crate) fn register(&self) -> &Register {
        &self.register
    }

    /// The expected checksum of each page.
    pub(crate) fn checksums(&self) -> &PageChecksums {
        &self.checksums
    }

    pub(crate) fn offers(&self) -> MutexGuard<'_, Offers> {
        self.offers.lock()
    }

    /// Records the checksums of the pages that a checkpoint has written and synced. Call it before
    /// dropping their versions.
    pub(crate) fn written(&self, pages: &[(PageNumber, u64)]) {
        for (number, checksum) in pages {
            self.checksums.set(*number, *checksum);
            if self.register.has_page(*number) {
                self.register
                    .clear(DamagedPart::Page(*number), "a checkpoint has rewritten it");
            }
        }
    }

    /// Forgets the damage in pages that a checkpoint has durably cut off. A page that was free before
    /// has no version, so [`Self::written`] does not cover it.
    pub(crate) fn truncated_to(&self, page_count: u32) {
        self.register.retain(|damage| match damage.part {
            DamagedPart::Page(number) => number.0 < page_count,
            _ => true,
        });
    }

    /// Durably overwrites a damaged page with its correct content, and reads it back. See
    /// [`crate::engine::scrub`].
    pub(crate) fn repair(&self, number: PageNumber, page: &Page) -> Result<(), StorageError> {
        self.file
            .write_at(&[IoSlice::new(page.bytes())], offset_of(number))?;
        self.file.sync_data()?;
        let mut found = Page::zeroed();
        self.read_from_disk(number, found.bytes_mut())?;
        if found.bytes() != page.bytes() {
            return Err(self.damaged_page(
                number,
                "it was rewritten, but the disk lost the write".to_owned(),
            ));
        }
        self.checksums.set(number, page.checksum());
        self.register.clear(DamagedPart::Page(number), "repaired");
        Ok(())
    }

    /// Reads pages starting at `first`, bypassing all caches. Bytes past the end of the file
    /// are zeros.
    pub(crate) fn read_from_disk(
        &self,
        first: PageNumber,
        buffer: &mut [u8],
    ) -> Result<(), StorageError> {
        let got = self.file.read_past_cache(buffer, offset_of(first))?;
        buffer[got..].fill(0);
        Ok(())
    }

    /// Reads a page without verifying it. Returns `None` past the end of the file.
    pub(crate) fn read_unverified(
        &self,
        number: PageNumber,
    ) -> Result<Option<Box<Page>>, StorageError> {
        let mut page = Page::zeroed();
        let got = self.read_into(number, &mut page)?;
        // A partial last page comes from an unfinished write. Its rest reads as zeros, and replay
        // completes it.
        Ok((got > 0).then_some(page))
    }

    /// Reads as much of a page as the file has, and returns the number of bytes.
    fn read_into(&self, number: PageNumber, page: &mut Page) -> Result<usize, StorageError> {
        if !misses::may_wait() {
            let is_read = self
                .file
                .read_without_waiting(page.bytes_mut(), offset_of(number));
            // A page of zeros is verified against its bitmap, and that read must not miss.
            if is_read && page.checksum() != 0 {
                return Ok(PAGE_BYTES);
            }
        }
        misses::before_wait(self.file.path(), Some(number))?;
        if continues_scan(number) {
            self.file.read_at(page.bytes_mut(), offset_of(number))
        } else {
            self.file.read_alone(page.bytes_mut(), offset_of(number))
        }
    }

    /// Writes consecutive pages, and passes the page count of each write to `wrote`.
    ///
    /// Each page gets its own write: the kernel keeps one write in one folio, and later writes
    /// back the whole folio for any change. Overflow pages only change together, so they share
    /// larger writes.
    pub(crate) fn write_run(
        &self,
        first: PageNumber,
        pages: &[Arc<Page>],
        wrote: &dyn Fn(usize) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let is_overflow = |page: &Arc<Page>| page.kind() == Some(PageKind::Overflow);
        let mut number = first.0;
        for run in pages.chunk_by(|page, next| is_overflow(page) && is_overflow(next)) {
            for call in run.chunks(PAGES_PER_CALL) {
                let parts: Vec<IoSlice<'_>> = match call {
                    [page] => vec![IoSlice::new(self.changed_part(PageNumber(number), page))],
                    _ => call.iter().map(|page| IoSlice::new(page.bytes())).collect(),
                };
                self.file.write_at(&parts, offset_of(PageNumber(number)))?;
                number += u32::try_from(call.len()).expect("a few");
                wrote(call.len())?;
            }
        }
        Ok(())
    }

    /// Makes the next write of a page whole, because the scrub could not verify it.
    pub(crate) fn note_unscrubbed(&self, number: PageNumber) {
        self.unscrubbed
            .get_or_init(PageBits::default)
            .insert(number);
    }

    /// Notes a change that ends at byte `end` of a page. If it reaches the second block, the
    /// checkpoint need not read that block to compare it.
    #[inline]
    pub(crate) fn note_change(&self, number: PageNumber, end: impl FnOnce() -> usize) {
        // With a map, the flag also spares the readers of older snapshots a system call.
        let may_be_half = self.cache.is_some() && self.verified.contains(number);
        if may_be_half && end() > BLOCK_BYTES as usize {
            self.verified.remove(number);
        }
    }

    /// Whether a write of this page compares a block that the kernel may have dropped. A page in the
    /// map was used through the kernel's cache, so it is usually still there.
    pub(crate) fn may_compare_cold_block(&self, number: PageNumber) -> bool {
        self.cache.is_some() && self.verified.contains(number)
    }

    /// Lets the disk begin to read the block that a write of this page compares.
    pub(crate) fn start_comparison(&self, number: PageNumber) {
        self.file
            .start_read(offset_of(number) + BLOCK_BYTES, BLOCK_BYTES);
    }

    /// The page, or its first block if the file has the second: see "Half pages" above.
    fn changed_part<'a>(&self, number: PageNumber, page: &'a Page) -> &'a [u8] {
        if let Some(unscrubbed) = self.unscrubbed.get()
            && unscrubbed.contains(number)
        {
            unscrubbed.remove(number);
            return page.bytes();
        }

        if !self.verified.contains(number) {
            return page.bytes();
        }

        let (first, second) = page.bytes().split_at(BLOCK_BYTES as usize);
        let mut found = [0; PAGE_BYTES - BLOCK_BYTES as usize];
        let read = self
            .file
            .read_exact_at(&mut found, offset_of(number) + BLOCK_BYTES);
        let is_there = read.is_ok() && found == second;
        if is_there { first } else { page.bytes() }
    }

    /// Zeroes a run of pages. Punches a hole if the run is long enough.
    pub(crate) fn zero_run(&self, first: PageNumber, count: u32) -> Result<(), StorageError> {
        self.clear_verified(first.0..first.0 + count);
        if count >= PUNCH_FROM_PAGES {
            return self
                .file
                .punch(offset_of(first), u64::from(count) * PAGE_BYTES as u64);
        }
        let zeros: Vec<IoSlice<'_>> = (0..count).map(|_| IoSlice::new(&ZERO_BYTES)).collect();
        self.file.write_at(&zeros, offset_of(first))
    }

    /// Truncates or extends the file to `page_count` pages.
    pub(crate) fn set_page_count(&self, page_count: u32) -> Result<(), StorageError> {
        let length = u64::from(page_count) * PAGE_BYTES as u64;
        let old = self.file.len()?;
        if old > length {
            let end =
                u32::try_from(old.div_ceil(PAGE_BYTES as u64)).expect("page numbers are 32 bits");
            self.clear_verified(page_count..end);
        }
        // Truncation blocks page faults on the file, so it is done in steps. A crash between steps
        // leaves a file that is too long, just like a crash before the first.
        let mut end = old;
        while end > length {
            end = length.max(end.saturating_sub(TRUNCATE_STEP_BYTES));
            self.file.set_len(end)?;
        }
        if end < length {
            self.file.set_len(length)?;
        }
        Ok(())
    }

    /// Makes the next read of each page a first read.
    pub(crate) fn forget_verified(&self) {
        self.verified.clear();
        if let Some(cache) = &self.cache {
            cache.clear();
        }
    }

    /// Stops reads of these pages through the map.
    fn clear_verified(&self, pages: std::ops::Range<u32>) {
        for number in pages {
            self.verified.remove(PageNumber(number));
        }
    }

    pub(crate) fn sync(&self) -> Result<(), StorageError> {
        self.file.sync_data()
    }

    /// The file's length in bytes.
    pub(crate) fn bytes(&self) -> Result<u64, StorageError> {
        self.file.len()
    }

    /// Reads unverified pages starting at `first`. Bytes past the end of the file are zeros.
    pub(crate) fn copy_raw(
        &self,
        first: PageNumber,
        buffer: &mut [u8],
    ) -> Result<(), StorageError> {
        let got = self.file.read_at(buffer, offset_of(first))?;
        buffer[got..].fill(0);
        Ok(())
    }
}
