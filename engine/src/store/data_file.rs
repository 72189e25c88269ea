//! The data file: page `n` stands at byte `n * 8192`.
//!
//! The first touch of a page goes through the Disk door and is verified; later reads use the map. What lies beyond the
//! end of the file is a page of zeros: the file gets its length only when a checkpoint ends.
//!
//! The map is touched only where a page has content in the state that is read. Beyond the end of the file it would be a
//! SIGBUS, and the checkpointer cuts the file while others read it. Why that never meets, for whoever reads a page at a
//! snapshot `s`, finds no version of it and so asks the file; `c` is the finished checkpoint, `t` the target of one that
//! runs, and `c <= t <= s` (see [`crate::store::versions`]):
//! - The page has content at `s`. Without a version it has not changed since `c`, so it has content at `t` too, and the
//!   file is not cut below it.
//! - The page is free at `s`. It may lie beyond the end that the file gets for `t`: the file shrank, and a later record
//!   made it grow again around that page. Such a page is never in the map: a page is *verified*, which is what lets it
//!   be read there, only after content was read through the door, and ceases to be so *before* it is zeroed or cut. Since
//!   there is no version, it was freed by `c`, so that has happened; and nobody made it verified since, because whoever
//!   saw content had a snapshot that `c` waited for, and who does not sees zeros, which verify nothing.
//!
//! # Read errors
//!
//! A page that the disk cannot read is damaged. The error may be temporary, and a database alone has no peer to repair it
//! from, so later reads try the disk again. They accept only what a first read would accept, and write nothing.
//!
//! # Zeroed pages
//!
//! A page of zeros is a valid free page, so its checksum cannot show that the disk erased it. The file's allocation bitmap
//! can. A page that is read from the file has not changed from `c` to `s`, and a bitmap in the file that passes its checksum
//! is of a state from `c` to `t`: the page's bit is the same in all of these. That needs a file that held one state when it
//! was opened. Blind replay may write a page without its bitmap, so after it only the digest finds a zeroed page.

use std::collections::BTreeMap;
use std::io::IoSlice;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering, fence};
use std::time::{Duration, Instant};

use calamus_disk::error::StorageError;
use calamus_disk::ids::PageNumber;
use calamus_disk::{Disk, DiskFile, FileMap, OpenMode};
use parking_lot::{Mutex, MutexGuard};

use crate::store::PageSums;
use crate::store::damage::{Damage, DamagedPart, FoundBy, Offers, Register};
use crate::store::page_tables::{PageBits, Recheck};
use crate::tree::alloc;
use crate::tree::btree::PageRef;
use crate::tree::page::{PAGE_BYTES, Page, PageKind, checksum};
use crate::tree::raw::mapped_page;

/// Free runs from this length on are punched; shorter ones are written as zeros. A punch of one page costs 145 us and
/// slows the journal's syncs to a third (design brief, part 6).
pub(crate) const PUNCH_FROM_PAGES: u32 = 32;
/// The most that is cut off the file's end by one call.
const CUT_BYTES: u64 = 128 << 20;
/// Pages of long values written by one call, 256 KiB.
const PAGES_PER_CALL: usize = 32;
/// A failed read that took this long is not repeated at once: a disk may spend seconds on a bad sector.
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
    /// Without it, a page stays verified.
    recheck: Option<Recheck>,
    /// What each page must hold.
    sums: PageSums,
    /// Which pages do not.
    register: Register,
    /// What was offered for pages of which that is not known.
    offers: Mutex<Offers>,
    /// Pages that are damaged by a read error, and when the disk may be tried again.
    unreadable: Mutex<BTreeMap<PageNumber, Instant>>,
    /// The page count of the one state that the file held when it was opened; 0 if it may have held a mixture.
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

impl DataFile {
    /// Makes a data file that holds `pages` from page 0 on, durable.
    pub(crate) fn create(disk: &dyn Disk, path: &Path, pages: &[Box<Page>]) -> Result<(), StorageError> {
        let file = disk.open(path, OpenMode::CreateNew)?;
        let parts: Vec<IoSlice<'_>> = pages.iter().map(|page| IoSlice::new(page.bytes())).collect();
        file.write_at(&parts, 0)?;
        file.sync_data()
    }

    /// Opens a data file; the map has room for `map_bytes`, or for less where the machine has no such addresses. Pages
    /// behind the map are read.
    pub(crate) fn open(disk: &dyn Disk, path: &Path, mode: OpenMode, map_bytes: u64) -> Result<Self, StorageError> {
        let file = disk.open(path, mode)?;
        let map = file.map(map_bytes)?;
        let map_bytes = map.as_ref().map_or(0, FileMap::bytes);
        let (verified, sums, register) = (PageBits::default(), PageSums::default(), Register::default());
        let (offers, unreadable, pages_at_open) = Default::default();
        Ok(Self { file, map, map_bytes, verified, recheck: None, sums, register, offers, unreadable, pages_at_open })
    }

    /// The same, which verifies mapped pages again if `wanted`.
    pub(crate) fn rechecking(self, wanted: bool) -> Self {
        Self { recheck: wanted.then(Recheck::new), ..self }
    }

    /// Declares that the file holds a finished checkpoint of `page_count` pages. Fails if it is too short for that.
    pub(crate) fn expect_pages(&self, page_count: u32) -> Result<(), StorageError> {
        let (found, expected) = (self.bytes()?, offset_of(PageNumber(page_count)));
        if found < expected {
            let what = format!("the file was cut short: its {page_count} pages need {expected} bytes");
            return Err(StorageError::corrupted(self.path(), found, what));
        }
        self.pages_at_open.store(page_count, Ordering::Relaxed);
        Ok(())
    }

    /// The file's name.
    #[must_use]
    pub(crate) fn path(&self) -> PathBuf {
        self.file.path().to_path_buf()
    }

    /// The page as the file has it; verified.
    pub(crate) fn read(&self, number: PageNumber) -> Result<PageRef<'_>, StorageError> {
        if let Some(map) = &self.map
            && self.verified.contains(number)
        {
            let page = mapped_page(map, number);
            let is_sound = || self.sums.get(number) == Some(page.checksum()) && checksum::verify(number, page);
            if self.recheck.as_ref().is_none_or(|recheck| recheck.passes(number, is_sound)) {
                return Ok(PageRef::Mapped(page));
            }
        }
        self.read_first(number)
    }

    /// The page in the map, if it was verified.
    pub(crate) fn page_at_hand(&self, number: PageNumber) -> Option<&Page> {
        let map = self.map.as_ref()?;
        self.verified.contains(number).then(|| mapped_page(map, number))
    }

    #[cold]
    fn read_first(&self, number: PageNumber) -> Result<PageRef<'_>, StorageError> {
        if let Some(damage) = self.damage_of(number)
            && !self.retry_unreadable(number)
        {
            return Err(damage);
        }
        let page = self.read_or_note(number, FoundBy::Read)?;
        self.compare(number, page.as_deref().unwrap_or(zero_page()), FoundBy::Read);
        if let Some(damage) = self.damage_of(number) {
            return Err(damage);
        }
        let Some(page) = page.filter(|page| page.checksum() != 0) else { return Ok(PageRef::Mapped(zero_page())) };
        if let Some(map) = &self.map
            && offset_of(number) + PAGE_BYTES as u64 <= self.map_bytes
        {
            self.verified.insert(number);
            // Whoever finds damage puts it into the register, and then takes away the mark; here it is the other way
            // round. One of the two sees what the other did.
            fence(Ordering::SeqCst);
            if let Some(damage) = self.damage_of(number) {
                self.verified.remove(number);
                return Err(damage);
            }
            return Ok(PageRef::Mapped(mapped_page(map, number)));
        }
        Ok(PageRef::Version(Arc::from(page)))
    }

    /// As [`Self::read_unverified`], and a page that the disk cannot read is registered as damaged.
    pub(crate) fn read_or_note(
        &self,
        number: PageNumber,
        found_by: FoundBy,
    ) -> Result<Option<Box<Page>>, StorageError> {
        let began = Instant::now();
        self.read_unverified(number).map_err(|error| {
            if !error.is_unreadable() {
                return error;
            }
            self.note_unreadable(number, &error, began, found_by);
            self.damaged_page(number, error.to_string())
        })
    }

    /// Registers a page whose read, started at `began`, has failed.
    pub(crate) fn note_unreadable(&self, number: PageNumber, error: &StorageError, began: Instant, found_by: FoundBy) {
        self.note(number, &error.to_string(), found_by);
        self.retry_later(number, began);
    }

    fn retry_later(&self, number: PageNumber, began: Instant) {
        let took = began.elapsed();
        let pause = if took < SLOW_READ { Duration::ZERO } else { took * SLOW_READ_PAUSE };
        self.unreadable.lock().insert(number, Instant::now() + pause);
    }

    /// Tries the disk again for a page that it could not read, one thread at a time; whether the damage is gone.
    pub(crate) fn retry_unreadable(&self, number: PageNumber) -> bool {
        let began = Instant::now();
        let mut unreadable = self.unreadable.lock();
        if unreadable.get(&number).is_none_or(|due| *due > began) {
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
            self.register.clear(DamagedPart::Page(number), "the disk reads it again");
        }
        is_sound
    }

    /// Compares what was read of a page, of which the caller knows that it stands in the file, with what it must be. What
    /// does not fit is noted, and served to nobody from now on.
    pub(crate) fn compare(&self, number: PageNumber, page: &Page, found_by: FoundBy) {
        if let Some(what) = self.mismatch(number, page) {
            self.note(number, &what, found_by);
        }
    }

    /// What is wrong with a page that was read, if anything.
    fn mismatch(&self, number: PageNumber, page: &Page) -> Option<String> {
        let found = page.checksum();
        if !checksum::verify(number, page) {
            return Some(format!("it does not match its checksum {found:016x}"));
        }
        if found == 0 && self.sums.get(number).is_none() && self.is_allocated(number) {
            return Some("it is all zeros, and is not a free page".to_owned());
        }
        let expected = self.sums.get_or_adopt(number, found);
        (expected != found)
            .then(|| format!("its checksum is {found:016x} and should be {expected:016x}: it is an old content"))
    }

    /// Whether the file's own bitmap proves that a page is in use: see "Zeroed pages" above.
    fn is_allocated(&self, number: PageNumber) -> bool {
        if number.0 >= self.pages_at_open.load(Ordering::Relaxed) {
            return false;
        }
        let place = alloc::bitmap_page_of(number);
        let Ok(Some(bitmap)) = self.read_unverified(place) else { return false };
        place == number || (checksum::verify(place, &bitmap) && alloc::is_set(&bitmap, number))
    }

    /// A page is damaged.
    pub(crate) fn note(&self, number: PageNumber, what: &str, found_by: FoundBy) {
        let error = self.damaged_page(number, what.to_owned());
        self.register.note(Damage::new(DamagedPart::Page(number), &error, found_by));
        self.verified.remove(number);
    }

    fn damaged_page(&self, page: PageNumber, what: String) -> StorageError {
        StorageError::DamagedPage { file: self.path(), offset: offset_of(page), page, what }
    }

    /// The error for a page that is in the register.
    pub(crate) fn damage_of(&self, number: PageNumber) -> Option<StorageError> {
        if !self.register.has_page(number) {
            return None;
        }
        let known = self.register.get(DamagedPart::Page(number))?;
        Some(self.damaged_page(number, known.what))
    }

    /// What is damaged.
    pub(crate) fn register(&self) -> &Register {
        &self.register
    }

    /// What the pages must hold.
    pub(crate) fn sums(&self) -> &PageSums {
        &self.sums
    }

    /// What was offered for pages of which it is not known what they must hold.
    pub(crate) fn offers(&self) -> MutexGuard<'_, Offers> {
        self.offers.lock()
    }

    /// A checkpoint has written these pages and synced them: this is what the file holds. Said before their versions go.
    pub(crate) fn written(&self, pages: &[(PageNumber, u64)]) {
        for (number, checksum) in pages {
            self.sums.set(*number, *checksum);
            if self.register.has_page(*number) {
                self.register.clear(DamagedPart::Page(*number), "a checkpoint has written it anew");
            }
        }
    }

    /// Writes a damaged page, which must hold this, and makes it durable: see [`crate::engine::scrub`].
    pub(crate) fn repair(&self, number: PageNumber, page: &Page) -> Result<(), StorageError> {
        self.file.write_at(&[IoSlice::new(page.bytes())], offset_of(number))?;
        self.file.sync_data()?;
        let mut found = Page::zeroed();
        self.read_from_disk(number, found.bytes_mut())?;
        if found.bytes() != page.bytes() {
            return Err(self.damaged_page(number, "it was written anew, and the disk does not have it".to_owned()));
        }
        self.sums.set(number, page.checksum());
        self.register.clear(DamagedPart::Page(number), "repaired");
        Ok(())
    }

    /// Fills `buffer` from a page on, from the disk and not from what is cached; what lies beyond the end is zeros.
    pub(crate) fn read_from_disk(&self, first: PageNumber, buffer: &mut [u8]) -> Result<(), StorageError> {
        let got = self.file.read_past_cache(buffer, offset_of(first))?;
        buffer[got..].fill(0);
        Ok(())
    }

    /// The page's bytes as the file has them, whatever they are; `None` where the file does not reach.
    pub(crate) fn read_unverified(&self, number: PageNumber) -> Result<Option<Box<Page>>, StorageError> {
        let mut page = Page::zeroed();
        let got = self.file.read_at(page.bytes_mut(), offset_of(number))?;
        // A page cut short by the end of the file was never finished, so it is made whole by replay: zeros for the rest.
        Ok((got > 0).then_some(page))
    }

    /// Writes pages that follow each other; `wrote` hears after each call how many pages it wrote. One call a page: the page cache keeps
    /// what one call wrote in one folio, and a later change of one page of it would write all of it again. Pages of a long
    /// value only ever change together, so those go in larger calls.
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
                let parts: Vec<IoSlice<'_>> = call.iter().map(|page| IoSlice::new(page.bytes())).collect();
                self.file.write_at(&parts, offset_of(PageNumber(number)))?;
                number += u32::try_from(call.len()).expect("a few");
                wrote(call.len())?;
            }
        }
        Ok(())
    }

    /// Makes a run of pages zero, and gives the space back where that is cheap.
    pub(crate) fn zero_run(&self, first: PageNumber, count: u32) -> Result<(), StorageError> {
        self.take_from_the_map(first.0..first.0 + count);
        if count >= PUNCH_FROM_PAGES {
            return self.file.punch(offset_of(first), u64::from(count) * PAGE_BYTES as u64);
        }
        let zeros: Vec<IoSlice<'_>> = (0..count).map(|_| IoSlice::new(&ZERO_BYTES)).collect();
        self.file.write_at(&zeros, offset_of(first))
    }

    /// Gives the file the length of `page_count` pages.
    pub(crate) fn set_page_count(&self, page_count: u32) -> Result<(), StorageError> {
        let length = u64::from(page_count) * PAGE_BYTES as u64;
        let old = self.file.len()?;
        if old > length {
            let end = u32::try_from(old.div_ceil(PAGE_BYTES as u64)).expect("page numbers are 32 bits");
            self.take_from_the_map(page_count..end);
        }
        // In steps, since the kernel lets nobody fault in a page of the file while it cuts: see `checkpoint/run.rs`. What a crash
        // leaves between two of them is a file that is too long, as before the first.
        let mut end = old;
        while end > length {
            end = length.max(end.saturating_sub(CUT_BYTES));
            self.file.set_len(end)?;
        }
        if end < length {
            self.file.set_len(length)?;
        }
        Ok(())
    }

    /// Pages that are free from a running checkpoint on are not read through the map any more.
    fn take_from_the_map(&self, pages: std::ops::Range<u32>) {
        for number in pages {
            self.verified.remove(PageNumber(number));
        }
    }

    /// Makes all of it durable.
    pub(crate) fn sync(&self) -> Result<(), StorageError> {
        self.file.sync_data()
    }

    /// The file's length in bytes.
    pub(crate) fn bytes(&self) -> Result<u64, StorageError> {
        self.file.len()
    }

    /// Fills `buffer` from a page on, as the file is; what lies beyond its end is zeros.
    pub(crate) fn copy_raw(&self, first: PageNumber, buffer: &mut [u8]) -> Result<(), StorageError> {
        let got = self.file.read_at(buffer, offset_of(first))?;
        buffer[got..].fill(0);
        Ok(())
    }
}
