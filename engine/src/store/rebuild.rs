//! Puts a page together from the data file and its [backlog](super::backlog).
//!
//! # Beside a checkpoint
//!
//! Take a reader at snapshot `s`, the finished checkpoint `c`, and a running one with the target
//! `t <= s`. The reader first takes the backlog, which has all changes from `c` to `s`, and then
//! reads the file. It may find the page of `c`, that of `t`, or a mixture. Patches set bytes, so
//! the result is the same. The read is a system call, because the map must not be read while it
//! changes.
//!
//! # When the result is wrong
//!
//! Every result is hashed before it is served or written, and compared with the leader's checksum.
//!
//! - If the file's page is intact, the patches are at fault. The read fails, and so does the next
//!   checkpoint, which stops the node.
//! - Otherwise the page is registered as damaged. Any version of it from `c` to the applied state
//!   can stand in for the file's, so a repair also works with a peer that has changed the page since.
//!   A checkpoint that comes first writes the patches over the damage, and the page stays registered.
//! - If the disk cannot read the page at all, the error may pass. So checkpoints fail and are
//!   retried, [`UNREADABLE_ATTEMPTS`] times, before one treats the page in the same way.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use calamus_disk::error::StorageError;
use calamus_disk::ids::PageNumber;
use parking_lot::Mutex;

use crate::store::backlog::Deferred;
use crate::store::damage::FoundBy;
use crate::store::patch::MAX_PATCH_BYTES;
use crate::store::versions::Found;
use crate::store::{Store, offset_of};
use crate::tree::page::{Page, checksum};
use crate::tree::raw;

/// How many rebuilt pages are kept: 1 MiB.
const RECENT_PAGES: usize = 128;

/// How many checkpoints in a row fail on unreadable pages. In the background that takes ten seconds.
pub(super) const UNREADABLE_ATTEMPTS: u32 = 20;

/// The pages that were rebuilt last, each in the slot that its number selects. A branch is read far
/// more often than it changes. A checksum identifies both the page and its version.
pub(super) struct RecentPages(Box<[Mutex<Option<Arc<Page>>>]>);

impl Default for RecentPages {
    fn default() -> Self {
        Self((0..RECENT_PAGES).map(|_| Mutex::default()).collect())
    }
}

/// A page with its backlog applied.
pub(crate) enum Rebuilt {
    Sound(Arc<Page>),
    /// The file's page is damaged, and is registered as such.
    Damaged(Arc<Page>),
}

impl Deferred {
    /// Applies the patches to `page`. Returns whether that gives the expected content.
    fn complete(&self, number: PageNumber, page: &mut Arc<Page>) -> bool {
        self.backlog.apply_to(raw::unshared(page), self.snapshot);
        page.checksum() == self.checksum && checksum::verify(number, page)
    }
}

impl Store {
    /// Whether a diff of this size should join the backlog of its page. The caller holds the batch
    /// lock.
    #[inline]
    pub(crate) fn should_defer(&self, number: PageNumber, diff_bytes: usize) -> bool {
        // The superblock is decoded at once.
        if diff_bytes > MAX_PATCH_BYTES || number == PageNumber(0) {
            return false;
        }
        let is_short_of_memory = self.charged_bytes() >= self.defer_from_bytes;
        is_short_of_memory && self.versions.can_defer(number)
    }

    /// The verified content of a page with a backlog.
    pub(super) fn read_deferred(
        &self,
        number: PageNumber,
        deferred: &Deferred,
    ) -> Result<Arc<Page>, StorageError> {
        let slot = &self.recent_pages.0[number.0 as usize % RECENT_PAGES];
        if let Some(page) = &*slot.lock()
            && page.checksum() == deferred.checksum
        {
            return Ok(page.clone());
        }
        match self.rebuild(number, deferred)? {
            Rebuilt::Sound(page) => {
                *slot.lock() = Some(page.clone());
                Ok(page)
            }
            Rebuilt::Damaged(_) => Err(self.data.damaged_page(number, MISMATCH.to_owned())),
        }
    }

    /// Reads a page, applies its backlog and verifies the result.
    ///
    /// # Errors
    /// If the disk cannot read the page, or the patches do not fit an intact page.
    pub(crate) fn rebuild(
        &self,
        number: PageNumber,
        deferred: &Deferred,
    ) -> Result<Rebuilt, StorageError> {
        deferred.backlog.prefetch();
        let mut page = match &deferred.backlog.substitute {
            Some(substitute) => substitute.clone(),
            None => self.data.read_shared(number)?,
        };
        if deferred.complete(number, &mut page) {
            return Ok(Rebuilt::Sound(page));
        }
        self.find_fault(number, deferred)
    }

    /// Like [`Self::rebuild`], but gives an unreadable page up after enough failed checkpoints.
    pub(crate) fn rebuild_for_checkpoint(
        &self,
        number: PageNumber,
        deferred: &Deferred,
    ) -> Result<Rebuilt, StorageError> {
        // A page that has never failed before gets another try.
        let has_failed_before = self.data.register().has_page(number);
        let error = match self.rebuild(number, deferred) {
            Err(error @ StorageError::DamagedPage { .. }) => error,
            rebuilt => return rebuilt,
        };
        let attempts = self.unreadable_attempts.fetch_add(1, Ordering::Relaxed);
        if attempts < UNREADABLE_ATTEMPTS || !has_failed_before {
            return Err(error);
        }
        let mut remains = Page::zeroed();
        remains.bytes_mut().fill(0xFF);
        deferred.backlog.apply_to(&mut remains, deferred.snapshot);
        Ok(Rebuilt::Damaged(remains.into()))
    }

    /// Verifies what the scrub has read from the disk. It must have taken `deferred` before.
    pub(crate) fn scrub_deferred(&self, number: PageNumber, deferred: &Deferred, found: &Page) {
        if deferred.complete(number, &mut raw::shared_copy(found)) {
            self.data.retry_unreadable(number);
        } else {
            self.data.note(number, MISMATCH, FoundBy::Scrub);
        }
    }

    /// Rebuilds the page once more, and this time also verifies what the file holds.
    #[cold]
    fn find_fault(&self, number: PageNumber, deferred: &Deferred) -> Result<Rebuilt, StorageError> {
        let mut page = self.data.read_shared(number)?;
        let was_intact = self.data.checksums().get(number) == Some(page.checksum())
            && checksum::verify(number, &page);
        if deferred.complete(number, &mut page) {
            return Ok(Rebuilt::Sound(page));
        }
        if was_intact {
            let what = format!(
                "page {number} is intact, but its changes up to transaction {} do not give the \
                 leader's checksum. Check this machine's memory, and restart. If other nodes stop \
                 at the same page, the leader's copy is damaged: remove nothing, and restore a backup",
                deferred.snapshot
            );
            let offset = offset_of(number);
            return Err(StorageError::corrupted(self.data.path(), offset, what));
        }
        self.data.note(number, MISMATCH, FoundBy::Read);
        Ok(Rebuilt::Damaged(page))
    }

    /// Lets `copy` stand in for a damaged page of the file, if the page's backlog turns it into the
    /// applied version. Returns whether it does.
    pub(crate) fn substitute(&self, number: PageNumber, copy: &Page) -> bool {
        let applied = self.readers.newest().applied.txn_id;
        let Some(Found::Deferred(deferred)) = self.versions.find(number, applied) else {
            return false;
        };
        let copy = raw::shared_copy(copy);
        let fits = deferred.complete(number, &mut copy.clone());
        if fits {
            self.versions.set_substitute(number, copy);
        }
        fits
    }
}

const MISMATCH: &str = "it does not match its checksum after its recent changes";
