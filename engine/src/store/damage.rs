//! The register of known damage: bytes on disk that differ from the bytes written.
//!
//! A registered page is never served from the data file, so damage cannot spread. A copy in the page
//! cache was verified before the damage, and stays in use. The page leaves the register when a
//! repair or a checkpoint writes its correct content.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::SystemTime;

use calamus_disk::error::StorageError;
use calamus_disk::ids::PageNumber;

use crate::sync::Mutex;
use crate::sync::atomic::{AtomicU64, AtomicUsize, Ordering, fence};
use crate::tree::page::Page;

pub use calamus_disk::error::DamagedPart;

/// The activity that found the damage.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum FoundBy {
    /// An ordinary read.
    Read,
    /// The scrub: see [`crate::engine::scrub`].
    Scrub,
    /// Recovery, while opening the directory.
    Recovery,
}

/// A report of damage.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Damage {
    /// The damaged part.
    pub part: DamagedPart,
    /// The file.
    pub file: PathBuf,
    /// The byte offset in the file.
    pub offset: u64,
    /// What is wrong with it.
    pub what: String,
    /// The activity that found it.
    pub found_by: FoundBy,
    /// When it was found.
    pub found_at: SystemTime,
}

impl Damage {
    pub(crate) fn new(part: DamagedPart, error: &StorageError, found_by: FoundBy) -> Self {
        let (file, offset, what) = match error.damage() {
            Some((file, offset, what)) => (file.to_path_buf(), offset, what.to_owned()),
            None => (PathBuf::new(), 0, error.to_string()),
        };
        Self {
            part,
            file,
            offset,
            what,
            found_by,
            found_at: SystemTime::now(),
        }
    }
}

/// The damage of one generation.
#[derive(Default)]
pub(crate) struct Register {
    /// How many pages are in `list`.
    pages: AtomicUsize,
    list: Mutex<BTreeMap<DamagedPart, Damage>>,
    found: AtomicU64,
    repaired: AtomicU64,
}

/// Candidate contents for damaged pages whose expected checksum is unknown: see
/// [`crate::engine::scrub`].
pub(crate) type Offers = BTreeMap<PageNumber, Box<Page>>;

/// Damage counters since the directory was opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct DamageCounts {
    /// Parts that are damaged now.
    pub open: u64,
    /// Parts that were found damaged.
    pub found: u64,
    /// Parts that were repaired.
    pub repaired: u64,
}

impl Register {
    /// Registers damage. Returns whether it is new.
    pub(crate) fn note(&self, damage: Damage) -> bool {
        let mut list = self.list.lock();
        if list.contains_key(&damage.part) {
            return false;
        }
        tracing::error!(
            part = %damage.part,
            file = %damage.file.display(),
            offset = damage.offset,
            what = %damage.what,
            found_by = ?damage.found_by,
            "damage: it is not served until it is repaired"
        );
        self.found.fetch_add(1, Ordering::Relaxed);
        if matches!(damage.part, DamagedPart::Page(_)) {
            self.pages.fetch_add(1, Ordering::SeqCst);
        }
        list.insert(damage.part, damage);
        drop(list);
        // Pairs with the fence in `DataFile::read_first`, which marks a page verified and then
        // checks the register.
        fence(Ordering::SeqCst);
        true
    }

    /// Counts damage that was repaired as soon as it was found.
    pub(crate) fn note_repaired(&self, damage: &Damage) {
        tracing::warn!(
            part = %damage.part,
            file = %damage.file.display(),
            offset = damage.offset,
            what = %damage.what,
            found_by = ?damage.found_by,
            "damage, mended"
        );
        self.found.fetch_add(1, Ordering::Relaxed);
        self.repaired.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn has_page(&self, number: PageNumber) -> bool {
        self.pages.load(Ordering::SeqCst) > 0
            && self.list.lock().contains_key(&DamagedPart::Page(number))
    }

    pub(crate) fn get(&self, part: DamagedPart) -> Option<Damage> {
        self.list.lock().get(&part).cloned()
    }

    /// Unregisters a part that was repaired or deleted. Returns whether it was registered.
    pub(crate) fn clear(&self, part: DamagedPart, how: &str) -> bool {
        let mut list = self.list.lock();
        if list.remove(&part).is_none() {
            return false;
        }
        if matches!(part, DamagedPart::Page(_)) {
            self.pages.fetch_sub(1, Ordering::SeqCst);
        }
        self.repaired.fetch_add(1, Ordering::Relaxed);
        tracing::warn!(%part, how, "damage is gone");
        true
    }

    /// Unregisters the parts for which `keep` returns `false`.
    pub(crate) fn retain(&self, keep: impl Fn(&Damage) -> bool) {
        let gone: Vec<DamagedPart> = self
            .list
            .lock()
            .values()
            .filter(|damage| !keep(damage))
            .map(|damage| damage.part)
            .collect();
        for part in gone {
            self.clear(part, "nothing needs it any more");
        }
    }

    /// All registered damage, pages first.
    pub(crate) fn list(&self) -> Vec<Damage> {
        self.list.lock().values().cloned().collect()
    }

    pub(crate) fn counts(&self) -> DamageCounts {
        DamageCounts {
            open: self.list.lock().len() as u64,
            found: self.found.load(Ordering::Relaxed),
            repaired: self.repaired.load(Ordering::Relaxed),
        }
    }
}
