//! Reads frames and raw pages for peers and backups, and registers the damage that it meets.

use std::io::ErrorKind;

use calamus_disk::error::StorageError;
use calamus_disk::ids::{LogId, LogIndex, PageNumber};

use crate::journal::Frame;
use crate::store::Store;
use crate::store::damage::{Damage, DamagedPart, FoundBy};
use crate::store::versions::Image;
use crate::tree::page::{PAGE_BYTES, Page, checksum};

impl Store {
    /// Reads frames from the journal, and registers one that is damaged, so that it is repaired.
    pub(crate) fn read_frames(
        &self,
        from: LogIndex,
        until: LogIndex,
        max_bytes: usize,
    ) -> Result<Vec<Frame>, StorageError> {
        let frames = self.journal.read(from, until, max_bytes);
        if let Err(error) = &frames {
            self.note_damage(error);
        }
        frames
    }

    /// A patch hashes only the bytes that it changes, so it misses a bit that has flipped in memory.
    /// This hashes the whole version before it goes into a file.
    pub(crate) fn verify_if_patched(
        &self,
        number: PageNumber,
        page: &Page,
    ) -> Result<(), StorageError> {
        if !self.versions.was_patched(number) {
            return Ok(());
        }
        self.verify_in_memory(number, page)
    }

    /// Hashes a version in full.
    pub(crate) fn verify_in_memory(
        &self,
        number: PageNumber,
        page: &Page,
    ) -> Result<(), StorageError> {
        if checksum::verify(number, page) {
            return Ok(());
        }
        Err(self.damaged_in_memory(number))
    }

    /// The error for a page in memory that fails its checksum. If the page is only cached, a leader's
    /// next batch reads it from the file. A follower stops.
    #[cold]
    pub(super) fn damaged_in_memory(&self, number: PageNumber) -> StorageError {
        self.data.uncache(number);
        let why = format!(
            "page {number} was damaged in memory, and was not written. Check the machine's memory, \
             and restart to rebuild the page from the journal"
        );
        StorageError::with_kind(&self.data.path(), "write", ErrorKind::InvalidData, why)
    }

    /// Registers the damaged frame that a journal error names, if any.
    pub(crate) fn note_damage(&self, error: &StorageError) {
        if let StorageError::DamagedFrame { log_id, .. } = error {
            let damage = Damage::new(DamagedPart::Frame(*log_id), error, FoundBy::Read);
            self.data.register().note(damage);
        }
    }

    /// Copies pages of the data file for a seeding or a backup. A damaged page is registered, and
    /// is an error.
    ///
    /// A page that has changed in memory is different: a checkpoint may be writing it, and a torn
    /// copy looks like a rotten one. Replay would mend only the first. So such a page is taken from
    /// memory. The result is then the entry that replay must reach, which is durable here.
    pub(crate) fn copy_pages(
        &self,
        first: PageNumber,
        buffer: &mut [u8],
    ) -> Result<Option<LogId>, StorageError> {
        let was_read = match self.data.copy_raw(first, buffer) {
            Err(error) if !error.is_unreadable() => return Err(error),
            read => read.is_ok(),
        };

        let mut replay_to = None;
        let numbers = (first.0..).map(PageNumber);
        let (pages, _) = buffer.as_chunks_mut::<PAGE_BYTES>();
        for (number, bytes) in numbers.zip(pages) {
            let page = Page::from_ref(bytes);
            let is_sound = was_read
                && self.is_expected(number, page.checksum())
                && !self.data.register().has_page(number)
                && checksum::verify(number, page);
            if !is_sound {
                replay_to = replay_to.max(self.copy_suspect(number, bytes)?);
            }
        }
        if self.journal.durable() < replay_to {
            self.journal.sync()?;
        }
        Ok(replay_to)
    }

    /// Whether the file may hold a page with this checksum. A zeroed page and a stale page both
    /// pass their own.
    fn is_expected(&self, number: PageNumber, found: u64) -> bool {
        let is_of_last_checkpoint = match self.data.checksums().get(number) {
            Some(known) => known == found,
            // A page is read before it changes, unless it was free.
            None => found != 0 || self.versions.has_any(number),
        };
        // A running checkpoint may have written one of the versions.
        let is_written = |image: &Image| image.checksum() == found;
        is_of_last_checkpoint || self.versions.all_of(number).iter().any(is_written)
    }

    /// Reads one page again, with the scrub's steps against false alarms: see
    /// `engine/scrub/mod.rs`. If the page comes from memory, returns the entry that it reflects.
    fn copy_suspect(
        &self,
        number: PageNumber,
        bytes: &mut [u8; PAGE_BYTES],
    ) -> Result<Option<LogId>, StorageError> {
        let reader = self.readers.open();
        if let Some(image) = self.versions.newest_at(number, reader.txn_id()) {
            let page = image.into_page();
            self.verify_if_patched(number, &page)?;
            bytes.copy_from_slice(page.bytes());
            return Ok(reader.state().applied.log_id);
        }
        if number.0 >= reader.state().superblock.page_count {
            self.data.copy_raw(number, bytes)?;
            return Ok(None);
        }

        let page = self
            .data
            .read_or_note(number, FoundBy::Read)?
            .unwrap_or_else(Page::zeroed);
        self.data.retry_unreadable(number);
        self.data.compare(number, &page, FoundBy::Read);
        bytes.copy_from_slice(page.bytes());
        match self.data.damage_of(number) {
            Some(damage) => Err(damage),
            None => Ok(None),
        }
    }
}
