//! Repairs damaged pages and frames with copies from the page cache or from other nodes.
//!
//! # Verifying a copy
//!
//! The engine does not trust the sender.
//! - *A page with a known checksum* ([`crate::store`]): the copy must have that checksum.
//! - *A page with an unknown checksum,* damaged before this process first read it: the digest of
//!   the finished checkpoint is a sum over all pages. After one scrub pass all other pages are
//!   known, and the copy must contribute exactly the difference. If several pages are unknown, the
//!   engine keeps their copies until it can check them together. The file has no digest after an
//!   interrupted checkpoint, so the engine first finishes that.
//! - *A frame:* the copy must match the chain value in memory, which covers the frame and the whole
//!   log before it.
//!
//! # Writing a page
//!
//! The engine blocks checkpoints, overwrites the page in place, and syncs. It then reads the page
//! back from the disk, verifies it, and removes it from the damage register. It writes no other
//! page or file.
//!
//! *A crash* leaves the page repaired, unchanged or torn. A torn page fails its checksum. Recovery
//! needs no special case: the copy is the page at the finished checkpoint, which the file may hold
//! during any checkpoint.
//!
//! A reader that holds a mapped slice of the damaged page sees the bytes change. The journal
//! rewrites frames itself.

use calamus_disk::error::StorageError;
use calamus_disk::ids::{PageNumber, TxnId};

use crate::engine::{Core, Engine};
use crate::journal::{BadPart, Frame};
use crate::store::Store;
use crate::store::damage::{Damage, DamageCounts, DamagedPart, FoundBy};
use crate::store::versions::Image;
use crate::tree::page::superblock::Superblock;
use crate::tree::page::{PAGE_BYTES, Page, checksum};

/// Why a repair failed. The copy was not written, except possibly after a disk error.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum RepairError {
    /// The part is not damaged, or is already repaired.
    #[error("{0} is not damaged")]
    NotDamaged(DamagedPart),
    /// The bytes are not a valid copy of this page.
    #[error("these {bytes} bytes are not page {page}: they do not carry its checksum")]
    NotThePage {
        /// The page.
        page: PageNumber,
        /// The length of the copy.
        bytes: usize,
    },
    /// The copy is another version of the page, or is forged.
    #[error(
        "this is another version of page {page}: its checksum is {found:016x}; try a copy from \
         another node"
    )]
    OtherVersion {
        /// The page.
        page: PageNumber,
        /// The checksum that was offered.
        found: u64,
    },
    /// The expected checksum of the page is not known yet.
    #[error(
        "the checksum of page {0} is unknown until the scrub has read all other pages; retry \
         after the next pass"
    )]
    NotKnownYet(PageNumber),
    /// The copy is kept until the other damaged pages have copies too. They can only be verified
    /// together.
    #[error("page {0} is kept until the other damaged pages have copies too")]
    Kept(PageNumber),
    /// The frame differs from this node's frame, or has been purged.
    #[error("this is not the frame that the journal must hold")]
    OtherFrame,
    /// The disk failed to write the copy or to read it back.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

impl Engine {
    /// The known damage that is not repaired yet.
    #[must_use]
    pub fn damaged(&self) -> Vec<Damage> {
        let store = self.core.store();
        let register = store.data.register();
        // Damage in purged frames no longer matters.
        let first = store.journal.first_kept();
        register.retain(|damage| match damage.part {
            DamagedPart::Frame(log_id) => {
                store.journal.log_id(log_id.index) == Some(log_id)
                    && log_id.index >= first.next_index()
            }
            DamagedPart::Block(position) => position >= store.journal.first_position(),
            _ => true,
        });
        register.list()
    }

    /// Counts of current and past damage.
    #[must_use]
    pub fn damage_counts(&self) -> DamageCounts {
        self.core.store().data.register().counts()
    }

    /// Durably replaces a damaged page with `bytes`, if they match its expected checksum or the
    /// digest.
    ///
    /// # Errors
    /// If the copy is rejected, or the disk fails. After [`RepairError::Storage`] the page is still
    /// damaged.
    pub fn repair_page(&self, number: PageNumber, bytes: &[u8]) -> Result<(), RepairError> {
        let core = &self.core;
        // No checkpoint may ever become due, because apply may be waiting for this page.
        if needs_checkpoint(core, number)
            && let Err(error) = core.checkpoint()
        {
            tracing::warn!(%error, "cannot finish the checkpoint that a repair needs");
        }

        let _maintenance = core.maintenance.lock();
        let store = core.store();
        let part = DamagedPart::Page(number);
        if !store.data.register().has_page(number) {
            return Err(RepairError::NotDamaged(part));
        }

        let whole = <&[u8; PAGE_BYTES]>::try_from(bytes)
            .ok()
            .map(Page::from_ref);
        let Some(page) = whole.filter(|page| checksum::verify(number, page)) else {
            return Err(RepairError::NotThePage {
                page: number,
                bytes: bytes.len(),
            });
        };
        if let Some(error) = core.failed.lock().clone() {
            return Err(error.into());
        }
        match store.data.checksums().get(number) {
            Some(expected) if expected == page.checksum() => Ok(write(core, &store, number, page)?),
            Some(_) => Err(RepairError::OtherVersion {
                page: number,
                found: page.checksum(),
            }),
            None => offer(core, &store, number, page),
        }
    }

    /// Durably replaces a damaged frame with `frame`, if it matches the expected chain value.
    ///
    /// # Errors
    /// If the copy is rejected, or the disk fails.
    pub fn repair_frame(&self, frame: &Frame) -> Result<(), RepairError> {
        let store = self.core.store();
        let part = DamagedPart::Frame(frame.log_id());
        if store.data.register().get(part).is_none() {
            return Err(RepairError::NotDamaged(part));
        }
        let is_same_frame = store.journal.repair_frame(frame)?;
        if !is_same_frame {
            return Err(RepairError::OtherFrame);
        }
        let index = frame.log_id().index;
        let piece = store.journal.scrub_from(index, 1)?;
        let bad = piece.map(|piece| piece.bad).unwrap_or_default();
        if let Some(bad) = bad.into_iter().find(|bad| bad.part == part) {
            return Err(bad.error.into());
        }
        store.data.register().clear(part, "written again");
        // A bad disk block also damages the frame's neighbours, which the next start needs too.
        repair_or_register(&store, store.journal.scrub_around(index)?)?;
        Ok(())
    }

    /// Whether the applied state has replaced a damaged page, or ends before it. Other nodes may have
    /// no copy of such a page, but a [checkpoint](Self::checkpoint) of that state removes the damage.
    #[must_use]
    pub fn has_outdated_damage(&self) -> bool {
        let store = self.core.store();
        let state = store.readers.newest();
        store.data.register().list().iter().any(|damage| {
            let DamagedPart::Page(number) = damage.part else {
                return false;
            };
            let version = store.versions.newest_at(number, state.applied.txn_id);
            version.is_some() || number.0 >= state.superblock.page_count
        })
    }

    /// Returns this node's copies of a page from memory and from the data file, newest first. A
    /// node that repairs the page selects one by its checksum.
    ///
    /// # Errors
    /// If the disk fails.
    #[doc(hidden)]
    pub fn copies_of_page(&self, number: PageNumber) -> Result<Vec<Box<Page>>, StorageError> {
        let store = self.core.store();
        // The reader stops checkpoints from writing newer versions during the read.
        let reader = store.readers.open();
        if number.0 >= reader.state().superblock.page_count {
            return Ok(Vec::new());
        }
        let as_page = |image: Image| match image {
            Image::Page(page) => Box::new((*page).clone()),
            Image::Free => Page::zeroed(),
        };
        let mut copies: Vec<Box<Page>> = store
            .versions
            .all_of(number)
            .into_iter()
            .rev()
            .map(as_page)
            .collect();
        if store.versions.newest_at(number, reader.txn_id()).is_none() {
            match store.data.read(number) {
                Ok(page) => copies.push(Box::new((*page).clone())),
                Err(StorageError::DamagedPage { .. }) => {}
                Err(error) => return Err(error),
            }
        } else if let Ok(Some(page)) = store.data.read_unverified(number)
            && checksum::verify(number, &page)
        {
            // A checkpoint may be overwriting this older copy, but the checksum shows that it is
            // whole.
            copies.push(page);
        }
        Ok(copies)
    }
}

/// Whether only the digest can verify a copy of this page, and an interrupted checkpoint has left
/// the file without one.
fn needs_checkpoint(core: &Core, number: PageNumber) -> bool {
    let _maintenance = core.maintenance.lock();
    let store = core.store();
    let meta = core.meta.lock().value;
    meta.checkpoint_running()
        && store.data.register().has_page(number)
        && store.data.checksums().get(number).is_none()
}

fn write(core: &Core, store: &Store, number: PageNumber, page: &Page) -> Result<(), StorageError> {
    let repaired = store.data.repair(number, page);
    if let Err(error @ StorageError::Io { .. }) = &repaired {
        // A failed write or sync is not retried, and nothing is written to the file after it.
        core.fail(error);
    }
    repaired
}

/// Repairs a page with an unknown checksum, once this copy and the earlier ones complete the
/// digest.
fn offer(core: &Core, store: &Store, number: PageNumber, page: &Page) -> Result<(), RepairError> {
    let meta = core.meta.lock().value;
    let not_known = Err(RepairError::NotKnownYet(number));
    let other_version = Err(RepairError::OtherVersion {
        page: number,
        found: page.checksum(),
    });
    if meta.checkpoint_running() || meta.generation != store.generation {
        return not_known;
    }

    // The page count is in page 0. If that is the damaged page, take the count from the copy.
    let page_count = match checkpointed_page_count(store, meta.checkpoint.txn_id)? {
        Some(page_count) => page_count,
        None if number == PageNumber(0) => match Superblock::decode(page) {
            Ok(superblock) if superblock.txn_id == meta.checkpoint.txn_id => superblock.page_count,
            _ => return other_version,
        },
        None => return not_known,
    };

    let damaged = store.data.register().counts().open as usize;
    let (mut digest, unknown) = store.data.checksums().digest(page_count, damaged + 1);
    let is_damaged = |number: &PageNumber| store.data.register().has_page(*number);
    if !unknown.contains(&number) || !unknown.iter().all(is_damaged) {
        return not_known;
    }

    let mut offers = store.data.offers();
    offers.retain(|number, _| unknown.contains(number));
    offers.insert(number, Box::new(page.clone()));
    if offers.len() < unknown.len() {
        return Err(RepairError::Kept(number));
    }
    for (number, page) in &*offers {
        digest = digest.replace(*number, 0, page.checksum());
    }
    if digest != meta.checkpoint.digest {
        offers.remove(&number);
        return other_version;
    }

    let proven = std::mem::take(&mut *offers);
    for (number, page) in &proven {
        write(core, store, *number, page)?;
    }
    Ok(())
}

/// Repairs a page if it is damaged on the disk and intact in the page cache.
pub(super) fn repair_from_cache(
    core: &Core,
    store: &Store,
    number: PageNumber,
) -> Result<(), StorageError> {
    let is_damaged = || store.data.register().has_page(number);
    if !is_damaged() {
        return Ok(());
    }
    let Some(page) = store.data.cache().and_then(|cache| cache.get(number)) else {
        return Ok(());
    };

    let _maintenance = core.maintenance.lock();
    let is_current = store.data.checksums().get(number) == Some(page.checksum());
    let may_write = core.failed.lock().is_none();
    if !is_damaged() || !is_current || !may_write || !checksum::verify(number, &page) {
        return Ok(());
    }
    match write(core, store, number, &page) {
        // The disk has lost the write. The page stays registered, and the pass continues.
        Err(StorageError::DamagedPage { .. }) => Ok(()),
        written => written,
    }
}

/// Repairs damaged free pages. They must be zero, so no copy is needed.
pub(super) fn zero_free_pages(core: &Core, store: &Store) -> Result<(), StorageError> {
    for damage in store.data.register().list() {
        let DamagedPart::Page(number) = damage.part else {
            continue;
        };
        let _maintenance = core.maintenance.lock();
        if store.data.checksums().get(number) == Some(0)
            && store.data.register().has_page(number)
            && !store.versions.has_any(number)
        {
            write(core, store, number, &Page::zeroed())?;
        }
    }
    Ok(())
}

/// The page count of the finished checkpoint, read from page 0 in the file; `None` if that page is
/// damaged or belongs to another state.
pub(super) fn checkpointed_page_count(
    store: &Store,
    checkpointed: TxnId,
) -> Result<Option<u32>, StorageError> {
    if store.data.register().has_page(PageNumber(0)) {
        return Ok(None);
    }
    let page = match store.data.read_or_note(PageNumber(0), FoundBy::Scrub) {
        Ok(Some(page)) => page,
        Ok(None) | Err(StorageError::DamagedPage { .. }) => return Ok(None),
        Err(error) => return Err(error),
    };
    let superblock = Superblock::decode(&page)
        .ok()
        .filter(|superblock| superblock.txn_id == checkpointed);
    Ok(superblock.map(|superblock| superblock.page_count))
}

/// Rewrites the bad parts of the journal that this node can rebuild, and registers the others.
pub(super) fn repair_or_register(store: &Store, bad: Vec<BadPart>) -> Result<(), StorageError> {
    for BadPart {
        part,
        error,
        rebuilt,
    } in bad
    {
        let damage = Damage::new(part, &error, FoundBy::Scrub);
        let mended = match rebuilt {
            Some(rebuilt) => store.journal.write_rebuilt(rebuilt)?,
            None => false,
        };
        if mended {
            store.data.register().clear(part, "rebuilt");
            store.data.register().note_repaired(&damage);
        } else {
            store.data.register().note(damage);
        }
    }
    Ok(())
}
