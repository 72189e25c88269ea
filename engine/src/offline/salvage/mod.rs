//! Copies the readable data of a damaged directory into a new database, and reports the losses.
//!
//! Salvage only reads the damaged directory. It builds a state in memory from the data file and the
//! readable frames. It walks every tree, skipping damaged pages ([`walk`]). It then collects the
//! pages below lost branches ([`orphans`]). Ordinary transactions write the entries to the new
//! database ([`copy`]). The entries of plain trees keep their versions, because lifetimes and leases
//! name them. The txn ids of the new database continue after those of the old one.
//!
//! # Limits
//!
//! - A page does not record its tree. Salvage places an orphan by its keys, its height and the
//!   content of its leaves. An orphan that fits several places, or none, becomes a tree named
//!   `lost-page-N`.
//! - A page in a tree of values does not record its key, and looks like a plain leaf with empty
//!   values. If it cannot be placed, it becomes a plain tree with the values as keys.
//! - A page of a long value does not record its entry. If the entry is lost, so is the value.
//! - The keys of a multi-value tree get new, higher versions.
//! - If frames of an interrupted checkpoint are missing, the data file may mix several states. Each
//!   entry then existed at some time, but not all at the same time. [`SalvageReport::is_mixture`]
//!   reports this.
//!
//! # Indexes
//!
//! After any loss, the trees of all indexes are left out, and listed as lost. No query uses an index
//! without its trees. A leader builds it again, and the transaction that begins the build also
//! writes its entry of `$indexed`. So a lost entry there lets no write pass an index by.
//!
//! # Crash by crash
//!
//! The new database is built next to the destination with the suffix `.salvage`, closed, and
//! checked. One rename then moves it into place, and the parent directory is synced. After an
//! earlier crash, the suffix marks the result as unfinished. After an error, salvage removes it.
//!
//! While it is built, the folder holds the locked file `salvaging`. The next salvage removes a
//! folder in which that file is not locked, because its process has died. It never removes a folder
//! without the file, which may be the operator's.
//!
//! An existing destination may be a mount point, which a rename cannot replace. In that case the
//! database is built in a folder inside it, and the files are moved up. `node.meta` moves last,
//! after the other names are durable. So the destination holds either no database or a complete
//! one.

mod copy;
mod orphans;
mod owner;
mod walk;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use calamus_disk::error::StorageError;
use calamus_disk::ids::{ClusterId, LogId, LogIndex, PageNumber, TxnId};
use calamus_disk::{Disk, LockMode, OpenMode, belongs_to_file_system, create_dir_durable};

use super::check_directory;
use super::state::{OfflineState, ReplayStop, find_generation, lock_existing};
use crate::database::WriteError;
use crate::engine::{OpenError, Paths, take_lock};
use crate::journal::{Survey, survey};
use crate::offline::verify::Progress;
use crate::store::meta::{NodeMeta, SLOT_BYTES};
use crate::store::slots::SlotFile;
use crate::tree::btree::{ReadError, TreeKind};
use crate::txn::{INDEXED_TREES, format};
use copy::Copier;
use owner::Hole;
use walk::SalvageWalk;

/// Where the new database is built inside a destination that exists.
const UNFINISHED: &str = "unfinished.salvage";
/// The file that marks the folder in which a salvage builds. It is locked while that salvage runs.
const MARKER: &str = "salvaging";

/// The result of [`salvage()`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct SalvageReport {
    /// The log position of the copied state; `None` before the first entry, or if `node.meta` is
    /// unreadable.
    pub state_at: Option<LogId>,
    /// The transaction of that state.
    pub txn_id: TxnId,
    /// Whether the pages may come from several states.
    pub is_mixture: bool,
    /// The trees of the new database, by name.
    pub trees: BTreeMap<String, Salvaged>,
    /// The data that was lost, or could not be assigned to its tree.
    pub lost: Vec<Lost>,
    /// Pages of long values that no entry refers to any more.
    pub ownerless_value_pages: u64,
}

/// The data copied into one tree.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Salvaged {
    /// The kind of tree.
    pub kind: TreeKind,
    /// The number of keys.
    pub entries: u64,
    /// The number of values. In a plain tree it equals `entries`.
    pub values: u64,
    /// The bytes of their keys and values.
    pub bytes: u64,
}

/// Data that could not be copied.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Lost {
    /// The tree; `None` if it is unknown, or all trees are affected.
    pub tree: Option<String>,
    /// The key under which values are lost, in a multi-value tree: then `from` and `to` are values.
    /// `None` if keys are lost.
    pub key: Option<Vec<u8>>,
    /// The first key that may be lost; `None` if there is no bound.
    pub from: Option<Vec<u8>>,
    /// The exclusive end of the lost keys; `None` if there is no bound. Equals `from` for a single
    /// entry.
    pub to: Option<Vec<u8>>,
    /// The page.
    pub page: Option<PageNumber>,
    /// What is wrong.
    pub reason: String,
}

/// Why salvage failed. No new database was created.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum SalvageError {
    /// The damaged directory cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// A disk operation failed.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The destination is not empty.
    #[error("{} is not empty; choose another directory, or remove it", .0.display())]
    NotEmpty(PathBuf),
    /// The destination is inside the damaged directory.
    #[error("{} lies within the damaged directory; choose another one", .0.display())]
    Within(PathBuf),
    /// The folder in which the database would be built exists, and may still be needed.
    #[error("{} is in the way; unless another salvage is using it, remove it first", .0.display())]
    Unfinished(PathBuf),
    /// There is no data file to read from.
    #[error("there is no generation, or no data file in it: nothing can be read")]
    NoData,
    /// The new database could not be written.
    #[error("the new database could not be written: {0}")]
    Write(#[from] WriteError),
    /// The new database failed its check.
    #[error("the new database is damaged too, so the disk is probably faulty: {0}")]
    NewIsDamaged(String),
    /// The caller of [`salvage_until`] asked it to stop.
    #[error("the salvage was stopped")]
    Stopped,
}

impl From<ReadError> for SalvageError {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Storage(error) => Self::Storage(error),
            error => Self::Storage(StorageError::corrupted("data", 0, error.to_string())),
        }
    }
}

impl SalvageReport {
    /// Whether all data was copied.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.lost.is_empty() && !self.is_mixture && self.ownerless_value_pages == 0
    }

    fn lose(&mut self, tree: Option<&str>, page: Option<PageNumber>, reason: impl Into<String>) {
        let tree = tree.map(str::to_owned);
        let reason = reason.into();
        self.lost.push(Lost {
            tree,
            key: None,
            from: None,
            to: None,
            page,
            reason,
        });
    }
}

/// Copies the readable data of the directory `from` into a new database in `to`, which must be
/// empty or not exist.
///
/// # Errors
/// See [`SalvageError`]. After an error, `to` is unchanged.
pub fn salvage(
    disk: &Arc<dyn Disk>,
    from: &Path,
    to: &Path,
    progress: &mut dyn FnMut(Progress),
) -> Result<SalvageReport, SalvageError> {
    salvage_until(disk, from, to, progress, || false)
}

/// Like [`salvage()`], but asks `should_stop` after every few MiB that it has copied.
///
/// # Errors
/// [`SalvageError::Stopped`] once that returns `true`. Otherwise see [`salvage()`].
pub fn salvage_until(
    disk: &Arc<dyn Disk>,
    from: &Path,
    to: &Path,
    progress: &mut dyn FnMut(Progress),
    should_stop: impl Fn() -> bool + 'static,
) -> Result<SalvageReport, SalvageError> {
    if to.starts_with(from) {
        return Err(SalvageError::Within(to.to_path_buf()));
    }
    let exists = disk.exists(to)?;
    let unfinished = if exists {
        to.join(UNFINISHED)
    } else {
        to.with_added_extension("salvage")
    };
    if disk.exists(&unfinished)? {
        remove_abandoned(&**disk, &unfinished)?;
    }
    if exists {
        ensure_empty(&**disk, to)?;
    }

    let mut report = SalvageReport::default();
    let state = read_state(disk, from, &mut report)?;
    // Reading the state takes long, so another salvage may have started meanwhile.
    if disk.exists(&unfinished)? {
        return Err(SalvageError::Unfinished(unfinished));
    }

    let result = mark(&**disk, &unfinished).and_then(|lock| {
        let copy = Copier::new(disk.clone(), &unfinished, Box::new(should_stop))?;
        fill(disk, &state, &unfinished, copy, &mut report, progress)?;
        disk.remove_file(&unfinished.join(MARKER))?;
        drop(lock);
        disk.sync_dir(&unfinished)?;
        if exists {
            return move_up(&**disk, &unfinished, to);
        }
        disk.rename(&unfinished, to)?;
        let parent = to.parent().filter(|parent| !parent.as_os_str().is_empty());
        Ok(disk.sync_dir(parent.unwrap_or(Path::new(".")))?)
    });
    if result.is_err() && disk.exists(&unfinished).unwrap_or(false) {
        // If the removal fails too, the name still marks the folder as unfinished.
        disk.remove_dir_all(&unfinished).unwrap_or(());
    }
    result.map(|()| report)
}

/// Creates the folder in which the database is built, with its marker. Returns the lock on the
/// marker.
fn mark(disk: &dyn Disk, unfinished: &Path) -> Result<Box<dyn Send + Sync>, SalvageError> {
    create_dir_durable(disk, unfinished)?;
    let marker = unfinished.join(MARKER);
    disk.open(&marker, OpenMode::CreateNew)?;
    let lock = disk.lock_file(&marker, LockMode::Exclusive)?;
    lock.ok_or_else(|| SalvageError::Unfinished(unfinished.to_path_buf()))
}

/// Removes the folder of a salvage whose process has died.
fn remove_abandoned(disk: &dyn Disk, unfinished: &Path) -> Result<(), SalvageError> {
    let Ok(Some(lock)) = disk.lock_file(&unfinished.join(MARKER), LockMode::Exclusive) else {
        return Err(SalvageError::Unfinished(unfinished.to_path_buf()));
    };
    // NFS cannot remove a folder with an open file.
    drop(lock);
    Ok(disk.remove_dir_all(unfinished)?)
}

fn ensure_empty(disk: &dyn Disk, to: &Path) -> Result<(), SalvageError> {
    let is_harmless =
        |name: &String| name == "lock" || name == UNFINISHED || belongs_to_file_system(name);
    if disk.list_dir(to)?.iter().all(is_harmless) {
        Ok(())
    } else {
        Err(SalvageError::NotEmpty(to.to_path_buf()))
    }
}

/// Moves the database in `built` into the directory above it, `to`. After a failure it is moved
/// back.
fn move_up(disk: &dyn Disk, built: &Path, to: &Path) -> Result<(), SalvageError> {
    let _lock = take_lock(disk, to)?;
    // Again: another process may have written there while the database was built.
    ensure_empty(disk, to)?;
    let mut names = disk.list_dir(built)?;
    names.retain(|name| to.join(name) != Paths::lock(to));
    names.sort_by_key(|name| to.join(name) == Paths::meta(to));
    let moved = names.iter().try_for_each(|name| {
        disk.rename(&built.join(name), &to.join(name))?;
        disk.sync_dir(to)
    });
    if moved.is_err() {
        for name in names.iter().rev() {
            if disk.exists(&to.join(name))? {
                disk.rename(&to.join(name), &built.join(name))?;
            }
        }
    } else if let Err(error) = disk.remove_dir_all(built) {
        tracing::warn!(
            %error,
            "the new database is complete; the folder in which it was built can be removed"
        );
    }
    Ok(moved?)
}

/// Builds the newest state that can be recovered.
fn read_state(
    disk: &Arc<dyn Disk>,
    directory: &Path,
    report: &mut SalvageReport,
) -> Result<OfflineState, SalvageError> {
    let lock = lock_existing(&**disk, directory)?;
    let file = Paths::meta(directory);
    let found = SlotFile::look(&**disk, &file, SLOT_BYTES).ok();
    let meta = found.and_then(|found| NodeMeta::decode(&found.payload).ok());
    let generation = find_generation(&**disk, directory, meta.as_ref())?;
    let home = Paths::generation(directory, generation.ok_or(SalvageError::NoData)?);
    if meta.is_none() {
        report.is_mixture = true;
        report.lose(
            None,
            None,
            "node.meta: the state of the data file is unknown",
        );
    }

    let journal = survey(disk, &Paths::journal(&home), &mut |_, _, _| {});
    let journal = journal.unwrap_or_else(|error| {
        report.lose(None, None, format!("the journal cannot be read: {error}"));
        Survey::default()
    });
    for damage in &journal.damage {
        let reason = format!(
            "frame {} of the journal, and what builds on it: {}",
            damage.index,
            damage.error()
        );
        report.lose(None, None, reason);
    }

    let (start, target) = meta
        .as_ref()
        .map(|meta| (meta.checkpoint.clone(), meta.target.log_id))
        .unwrap_or_default();
    let last_committed = meta.as_ref().and_then(|meta| committed(meta, &journal));
    let until = target.map(|log_id| log_id.index).max(last_committed);
    if !disk.exists(&Paths::data(&home))? {
        return Err(SalvageError::NoData);
    }
    let (state, stop) = OfflineState::build(disk, &home, start, until, lock)?;
    if let Some(ReplayStop::Record(index, what)) = &stop {
        report.lose(
            None,
            None,
            format!("frame {index} of the journal, and what builds on it: {what}"),
        );
    }
    if matches!(stop, Some(ReplayStop::OtherHistory)) {
        report.lose(
            None,
            None,
            "the journal, whose history differs from that of the data file",
        );
    }
    report.is_mixture |= state.applied.log_id < target;
    report.state_at = state.applied.log_id;
    report.txn_id = state.applied.txn_id;
    Ok(state)
}

/// The last frame known to be committed. In an embedded database, every durable frame is committed.
fn committed(meta: &NodeMeta, journal: &Survey) -> Option<LogIndex> {
    if meta.identity.cluster_id == ClusterId(0) {
        journal.last.map(|last| last.index)
    } else {
        journal.commit
    }
}

/// Fills the new database and checks it.
fn fill(
    disk: &Arc<dyn Disk>,
    state: &OfflineState,
    at: &Path,
    mut copy: Copier,
    report: &mut SalvageReport,
    progress: &mut dyn FnMut(Progress),
) -> Result<(), SalvageError> {
    let mut walk = SalvageWalk::new(state, state.page_count()?);
    match &state.superblock {
        Ok(superblock) => {
            for (name, tree) in &walk.names(&superblock.trees, report)? {
                progress(Progress::Trees(report.trees.len() as u64));
                copy.tree(name, tree.kind, report)?;
                walk.tree(name, tree, &mut copy, report)?;
            }
            let format = format::stored(state)?;
            if format == format::NEWEST {
                copy.raise_format()?;
            }
            // The format stays raised even if the name of this tree is lost.
            if format == format::INDEXED && !report.trees.contains_key(INDEXED_TREES) {
                copy.tree(INDEXED_TREES, TreeKind::Plain, report)?;
            }
        }
        Err(what) => {
            walk.holes.push(Hole::all_names());
            report.lose(
                None,
                Some(PageNumber(0)),
                format!("{what}; the names of all trees are lost"),
            );
        }
    }
    orphans::copy(&mut walk, &mut copy, report, progress)?;
    copy.finish(report)?;
    match check_directory(disk, at, &mut |_| {})?.findings.first() {
        None => Ok(()),
        Some(finding) => Err(SalvageError::NewIsDamaged(finding.to_string())),
    }
}
