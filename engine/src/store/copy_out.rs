//! Reads frames and raw pages for peers and backups, and registers the damage that it meets.

use calamus_disk::error::StorageError;
use calamus_disk::ids::{LogIndex, PageNumber};

use crate::journal::Frame;
use crate::store::Store;
use crate::store::damage::{Damage, DamagedPart, FoundBy};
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

    /// Registers the damaged frame that a journal error names, if any.
    pub(crate) fn note_damage(&self, error: &StorageError) {
        if let StorageError::DamagedFrame { log_id, .. } = error {
            let damage = Damage::new(DamagedPart::Frame(*log_id), error, FoundBy::Read);
            self.data.register().note(damage);
        }
    }

    /// Copies pages of the data file for a seeding or a backup. A damaged page is registered, and
    /// is an error. A page that a checkpoint may be writing is copied as it is: replay makes it
    /// whole.
    pub(crate) fn copy_pages(
        &self,
        first: PageNumber,
        buffer: &mut [u8],
    ) -> Result<(), StorageError> {
        let was_read = match self.data.copy_raw(first, buffer) {
            Err(error) if !error.is_unreadable() => return Err(error),
            read => read.is_ok(),
        };

        let numbers = (first.0..).map(PageNumber);
        let (pages, _) = buffer.as_chunks_mut::<PAGE_BYTES>();
        for (number, bytes) in numbers.zip(pages) {
            let page = Page::from_ref(bytes);
            // A zeroed page and a stale page both pass their own checksum.
            let is_expected = match self.data.checksums().get(number) {
                Some(known) => known == page.checksum(),
                None => page.checksum() != 0,
            };
            let is_sound = was_read
                && is_expected
                && !self.data.register().has_page(number)
                && checksum::verify(number, page);
            if !is_sound {
                self.copy_suspect(number, bytes)?;
            }
        }
        Ok(())
    }

    /// Reads one page again, with the scrub's steps against false alarms: see
    /// `engine/scrub/mod.rs`.
    fn copy_suspect(
        &self,
        number: PageNumber,
        bytes: &mut [u8; PAGE_BYTES],
    ) -> Result<(), StorageError> {
        let reader = self.readers.open();
        if number.0 >= reader.state().superblock.page_count {
            return self.data.copy_raw(number, bytes);
        }
        let is_stable = self.versions.newest_at(number, reader.txn_id()).is_none();
        let page = self
            .data
            .read_or_note(number, FoundBy::Read)?
            .unwrap_or_else(Page::zeroed);
        if is_stable {
            self.data.retry_unreadable(number);
            self.data.compare(number, &page, FoundBy::Read);
        }
        bytes.copy_from_slice(page.bytes());
        match self.data.damage_of(number) {
            Some(damage) => Err(damage),
            None => Ok(()),
        }
    }
}
