//! Builds the state of a closed directory in memory, by replaying frames over the data file.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use calamus_disk::error::StorageError;
use calamus_disk::ids::{Digest, Generation, LogIndex, PageNumber};
use calamus_disk::{Disk, OpenMode};

use super::patched_file::PatchedFile;
use super::verify::page_damage;
use crate::engine::recovery::DirectoryDamage;
use crate::engine::recovery::in_place::{PutError, put_in_place};
use crate::engine::recovery::replay::{advance, timeline_of, verify_replayed};
use crate::engine::{Engine, EngineOptions, OpenError, Paths, read_meta, take_read_lock};
use crate::journal::Journal;
use crate::store::damage::FoundBy;
use crate::store::meta::NodeMeta;
use crate::store::patch::Patch;
use crate::store::record::{PageDiff, Record};
use crate::store::versions::Image;
use crate::store::{AppliedState, DataFile, Home, PageCache, Store, StoreLimits, View};
use crate::tree::btree::{PageRef, PageSource, ReadError, TreeState};
use crate::tree::page::superblock::Superblock;
use crate::tree::page::{PAGE_BYTES, Page};
use crate::txn::ReadTxn;

/// The address space for mapping the data file, in bytes.
pub(super) const MAP_BYTES: u64 = 1 << 40;

/// The page cache of [`read_directory`].
const CACHE_BYTES: usize = 32 << 20;

/// A page with this many diffs is kept whole.
const PATCHES_PER_PAGE: usize = 32;

/// Locks a directory for reading. Fails if it holds no database.
pub(super) fn lock_existing(
    disk: &dyn Disk,
    directory: &Path,
) -> Result<Arc<dyn Send + Sync>, OpenError> {
    if !Engine::exists(disk, directory)? {
        return Err(OpenError::Missing(directory.to_path_buf()));
    }
    take_read_lock(disk, directory)
}

/// The generation that `node.meta` names or, if that file is lost, the newest one.
pub(super) fn find_generation(
    disk: &dyn Disk,
    directory: &Path,
    meta: Option<&NodeMeta>,
) -> Result<Option<Generation>, StorageError> {
    match meta {
        Some(meta) => Ok(Some(meta.generation)),
        None => Paths::highest_generation(disk, directory),
    }
}

/// The state of a directory at an entry of its log.
pub struct OfflineState {
    pub(super) data: DataFile,
    images: BTreeMap<PageNumber, Image>,
    /// The diffs to pages that are not in `images`. The whole pages may not fit into memory.
    patches: BTreeMap<PageNumber, Vec<Patch>>,
    /// Page 0, or a description of its damage.
    pub(super) superblock: Result<Superblock, String>,
    pub(super) applied: AppliedState,
    file: PathBuf,
    lock: Arc<dyn Send + Sync>,
}

/// Why replay ended early.
#[derive(Debug)]
pub(super) enum ReplayStop {
    /// The journal is unreadable from here on.
    Journal(StorageError),
    /// A frame does not follow the state.
    OtherHistory,
    /// A record is invalid.
    Record(LogIndex, String),
}

impl OfflineState {
    /// Builds the state at the checkpoint's target, or at the entry `upto` if that is later and the
    /// journal has it.
    ///
    /// # Errors
    /// [`OpenError::Locked`] if a node has the directory open. Other errors describe damage.
    pub fn open(
        disk: &Arc<dyn Disk>,
        directory: &Path,
        upto: Option<LogIndex>,
    ) -> Result<Self, OpenError> {
        let lock = take_read_lock(&**disk, directory)?;
        let meta = read_meta(&**disk, directory)?;
        let home = Paths::generation(directory, meta.generation);
        let target = meta.target.log_id;
        let until = target.map(|log_id| log_id.index).max(upto);
        let (state, stop) = Self::build(disk, &home, meta.checkpoint, until, lock)?;
        let damaged = |damage| OpenError::Damaged {
            directory: directory.to_path_buf(),
            damage,
        };
        match stop {
            None if state.applied.log_id < target => {
                Err(damaged(DirectoryDamage::JournalEndsEarly))
            }
            None => match &state.superblock {
                Ok(_) => Ok(state),
                Err(what) => Err(StorageError::corrupted(&state.file, 0, what).into()),
            },
            Some(ReplayStop::Journal(error)) => Err(error.into()),
            Some(ReplayStop::OtherHistory) => Err(damaged(DirectoryDamage::OtherHistory)),
            Some(ReplayStop::Record(index, what)) => {
                let what = format!("frame {index}: {what}");
                Err(StorageError::corrupted(&state.file, 0, what).into())
            }
        }
    }

    /// Replays over the data file in `home`, from the state `from` up to the entry `until`, or as
    /// far as possible.
    pub(super) fn build(
        disk: &Arc<dyn Disk>,
        home: &Path,
        from: AppliedState,
        until: Option<LogIndex>,
        lock: Arc<dyn Send + Sync>,
    ) -> Result<(Self, Option<ReplayStop>), StorageError> {
        let file = Paths::data(home);
        let data = DataFile::open(&**disk, &file, OpenMode::Read, MAP_BYTES)?;
        let superblock = Err("it was not read yet".into());
        let mut state = Self {
            data,
            images: BTreeMap::new(),
            patches: BTreeMap::new(),
            superblock,
            applied: from,
            file,
            lock,
        };
        let stop = state.replay(disk, home, until)?;
        state.superblock = match state.page(PageNumber(0)) {
            Ok(page) => Superblock::decode(&page).map_err(str::to_owned),
            Err(error) => Err(page_damage(error).unwrap_or_else(|error| error.to_string())),
        };
        Ok((state, stop))
    }

    fn replay(
        &mut self,
        disk: &Arc<dyn Disk>,
        home: &Path,
        until: Option<LogIndex>,
    ) -> Result<Option<ReplayStop>, StorageError> {
        if until <= self.applied.log_id.map(|log_id| log_id.index) {
            return Ok(None);
        }
        // An unreadable page 0 matters only if there is a frame to replay.
        let has_superblock = timeline_of(&self.data).is_ok();
        let frames = match crate::journal::frames(disk.clone(), &Paths::journal(home)) {
            Ok(frames) => frames,
            Err(error) => return Ok(Some(ReplayStop::Journal(error))),
        };
        for found in frames {
            let frame = match found {
                Ok((frame, _)) => frame,
                Err(error) => return Ok(Some(ReplayStop::Journal(error))),
            };
            let index = frame.log_id().index;
            if Some(index) > until {
                break;
            }
            if Some(index) <= self.applied.log_id.map(|log_id| log_id.index) {
                continue;
            }
            if !frame.follows(self.applied.chain) {
                return Ok(Some(ReplayStop::OtherHistory));
            }
            if !has_superblock {
                return Ok(Some(ReplayStop::Record(
                    index,
                    "page 0 is damaged, so the timeline is unknown".into(),
                )));
            }

            let mut record = match advance(&mut self.applied, &frame) {
                Ok(Some(record)) => record,
                Ok(None) => continue,
                Err(error) => return Ok(Some(ReplayStop::Record(index, error.to_string()))),
            };
            let payload = frame.payload().bytes();
            // Replay itself reads page 0.
            let is_in_file = |diff: &mut PageDiff| {
                diff.page != PageNumber(0) && !self.images.contains_key(&diff.page)
            };
            let deferred: Vec<PageDiff> = record.diffs.extract_if(.., is_in_file).collect();
            match put_in_place(&self.data, &mut self.images, &record, payload) {
                Ok(()) => self.defer(&record, &deferred, payload),
                Err(PutError::Storage(error)) => return Err(error),
                Err(PutError::Record(error)) => {
                    return Ok(Some(ReplayStop::Record(index, error.to_string())));
                }
            }
        }
        Ok(None)
    }

    /// Keeps these diffs of a record, and forgets those of the pages that it frees.
    fn defer(&mut self, record: &Record, diffs: &[PageDiff], payload: &[u8]) {
        for (first, count) in &record.freed {
            let run = *first..PageNumber(first.0 + count);
            self.patches.extract_if(run, |_, _| true).for_each(drop);
        }
        for diff in diffs {
            let patch = Patch::from_encoded(diff.encoded_in(payload));
            let patches = self.patches.entry(diff.page).or_default();
            patches.push(patch);
            // A page that cannot be put together yet keeps its diffs.
            if patches.len().is_multiple_of(PATCHES_PER_PAGE)
                && let Ok(page) = self.patched(diff.page, &self.patches[&diff.page])
            {
                self.patches.remove(&diff.page);
                self.images.insert(diff.page, Image::Page(page));
            }
        }
    }

    /// Reads a page of the file, applies its diffs and verifies the result.
    fn patched(&self, number: PageNumber, patches: &[Patch]) -> Result<Arc<Page>, StorageError> {
        let page = self.data.read_or_note(number, FoundBy::Read)?;
        let mut page = page.unwrap_or_else(Page::zeroed);
        for patch in patches {
            patch.apply_to(&mut page);
        }
        verify_replayed(&self.data, number, &page)?;
        Ok(page.into())
    }

    /// The page count from the superblock or, if that is damaged, from the file's length.
    pub(super) fn page_count(&self) -> Result<u32, StorageError> {
        if let Ok(superblock) = &self.superblock {
            return Ok(superblock.page_count);
        }
        let pages = self.data.bytes()?.div_ceil(PAGE_BYTES as u64);
        Ok(u32::try_from(pages).unwrap_or(u32::MAX))
    }

    /// The log position of this state.
    #[must_use]
    pub fn applied(&self) -> &AppliedState {
        &self.applied
    }

    fn known_superblock(&self) -> Result<&Superblock, ReadError> {
        self.superblock
            .as_ref()
            .map_err(|what| StorageError::corrupted(&self.file, 0, what).into())
    }

    /// Reads and verifies every page, and computes their digest.
    pub fn compute_digest(&self) -> Result<Digest, ReadError> {
        let mut digest = Digest::default();
        for number in (0..self.known_superblock()?.page_count).map(PageNumber) {
            digest = digest.replace(number, 0, self.page(number)?.checksum());
        }
        Ok(digest)
    }

    /// All trees, by name.
    pub fn trees(&self) -> Result<Vec<(String, TreeState)>, ReadError> {
        crate::txn::list_trees(self, &self.known_superblock()?.trees)
    }
}

/// Reads a closed directory like an open one, and changes nothing in it. The state and the errors
/// are those of [`OfflineState::open`]. No node can open the directory while the reader exists.
pub fn read_directory(
    disk: &Arc<dyn Disk>,
    directory: &Path,
    upto: Option<LogIndex>,
) -> Result<ReadTxn, OpenError> {
    let mut state = OfflineState::open(disk, directory, upto)?;
    let txn_id = state.applied.txn_id;
    state
        .patches
        .retain(|number, _| !state.images.contains_key(number));
    for (number, patches) in &state.patches {
        state.patched(*number, patches)?;
    }
    let file = PatchedFile {
        file: disk.open(&state.file, OpenMode::Read)?,
        patches: state.patches,
    };
    let data = DataFile::with_cache(Arc::new(file), PageCache::new(CACHE_BYTES));

    let generation = read_meta(&**disk, directory)?.generation;
    let home = Home {
        generation,
        directory: Paths::generation(directory, generation),
        lock: state.lock,
    };
    let journal = Journal::closed(disk.clone(), &Paths::journal(&home.directory))?;
    let view = View {
        applied: state.applied,
        superblock: state.superblock.expect("opening has checked it"),
    };
    let limits = StoreLimits {
        version_bytes: usize::MAX,
        split_policy: EngineOptions::default().split_policy(),
    };
    let store = Store::new(home, data, journal, view, Arc::default(), limits, txn_id);
    for (number, image) in state.images {
        if let Image::Page(page) = &image {
            verify_replayed(&store.data, number, page)?;
        }
        store.versions.push(number, txn_id, image);
    }
    Ok(ReadTxn::open(Arc::new(Arc::new(store))))
}

impl PageSource for OfflineState {
    /// A page that the disk cannot read counts as damaged. The other pages stay readable.
    fn page(&self, number: PageNumber) -> Result<PageRef<'_>, ReadError> {
        match self.images.get(&number) {
            Some(Image::Page(page)) => {
                verify_replayed(&self.data, number, page)?;
                Ok(PageRef::Mapped(page))
            }
            Some(Image::Free) => Ok(PageRef::Version(Arc::from(Page::zeroed()))),
            None => match self.patches.get(&number) {
                Some(patches) => Ok(PageRef::Version(self.patched(number, patches)?)),
                None => Ok(self.data.read(number)?),
            },
        }
    }

    fn file(&self) -> &Path {
        &self.file
    }
}
