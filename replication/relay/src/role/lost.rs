//! Saves the transactions that a forced promotion has lost, before this node gives them up.
//!
//! No node can know that another still has them, so each one saves its own.
//!
//! | name | content |
//! | --- | --- |
//! | `lost-T.jsonl` | the changes that the promotion to timeline T has lost |
//! | `lost-T.partial.jsonl` | the last of them, if the journal lacks the first |
//! | `lost-T.backup/` | in that case, a plain replica's database. A stand-by keeps its own in place |
//! | `lost-T.from-N.jsonl` | the entries from N on, of a member whose timeline T has lost to a rival |
//!
//! A file has one line of JSON for each change, in commit order. It appears whole or not at all,
//! and only an operator removes it.

use std::io::IoSlice;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use calamus_disk::ids::PAGE_BYTES;
use calamus_engine::backup::{BackupOptions, Backups, DirectoryStore};
use calamus_engine::replica::feed::{FeedError, FeedPosition, FrameChanges};
use calamus_engine::replica::{DiskFile, Engine, LogIndex, OpenMode};
use calamus_engine::{StorageError, TxnId};
use calamus_replication::layer::PublicTrees;

use super::lost_lines::LostLines;
use super::{ChangeError, Directory};
use crate::disk_work::READ_BYTES;
use crate::history::{self, Fork};

/// How the names of all these files begin.
pub const PREFIX: &str = "lost-";
const UNFINISHED: &str = "lost.new";

impl Directory {
    /// Whether it is known to hold lost transactions, in a file or in a backup.
    pub fn has_lost_txns(&self) -> bool {
        let names = self.disk.list_dir(&self.path).unwrap_or_default();
        names.iter().any(|name| name.starts_with(PREFIX))
    }

    /// The files with lost transactions.
    ///
    /// # Errors
    /// If the directory cannot be read.
    pub fn lost_files(&self) -> Result<Vec<PathBuf>, StorageError> {
        let mut names = self.disk.list_dir(&self.path)?;
        names.retain(|name| name.starts_with(PREFIX) && name.ends_with(".jsonl"));
        names.sort();
        Ok(names.iter().map(|name| self.path.join(name)).collect())
    }
}

/// How many entries of this node's log the promoted cluster has too.
#[derive(Clone, Copy)]
struct Kept {
    surely: u64,
    at_most: u64,
}

/// Saves all of the log after `fork`, unless that was done before. Returns whether nothing is
/// missing. It blocks.
pub(crate) fn save(
    directory: &Directory,
    engine: &Engine,
    public: &PublicTrees,
    fork: Fork,
) -> Result<bool, ChangeError> {
    let Directory { disk, path } = directory;
    let whole = path.join(format!("{PREFIX}{}.jsonl", fork.timeline));
    let partial = whole.with_extension("partial.jsonl");
    if disk.exists(&whole)? || disk.exists(&partial)? {
        // An earlier process may have been killed before this sync.
        disk.sync_dir(path)?;
        return Ok(disk.exists(&whole)?);
    }
    let (position, is_whole) = match engine.feed_after(TxnId(fork.shared_txn)) {
        Err(FeedError::NotHeld { .. }) => (engine.feed_oldest(), false),
        position => (position, true),
    };
    let position = position.map_err(unreadable)?;
    let kept = Kept {
        surely: surely_kept(engine, fork),
        at_most: fork.kept_entries,
    };
    let name = if is_whole { whole } else { partial };
    write_file(directory, &name, engine, public, kept, position)?;
    Ok(is_whole)
}

/// Saves the entries that the node has not applied. It blocks.
///
/// A truncation also removes the headers that show earlier entries to be committed. A start after
/// a crash may therefore apply fewer entries, and then saves those to a further file.
pub(super) fn save_unapplied(
    directory: &Directory,
    engine: &Engine,
    public: &PublicTrees,
) -> Result<(), ChangeError> {
    let Directory { disk, path } = directory;
    let applied = engine.applied();
    let first = history::entries(applied.log_id);
    let timeline = engine.timeline().0;
    let name = path.join(format!("{PREFIX}{timeline}.from-{first}.jsonl"));
    if disk.exists(&name)? {
        return Ok(disk.sync_dir(path)?);
    }
    let position = engine.feed_after(applied.txn_id).map_err(unreadable)?;
    let nothing = Kept {
        surely: 0,
        at_most: 0,
    };
    write_file(directory, &name, engine, public, nothing, position)
}

/// Takes a full backup into the node's directory, unless that was done before. It blocks.
pub(crate) fn save_database(
    directory: &Directory,
    engine: &Engine,
    fork: Fork,
) -> Result<(), Box<dyn std::error::Error>> {
    let Directory { disk, path } = directory;
    let folder = path.join(format!("{PREFIX}{}.backup", fork.timeline));
    let store = DirectoryStore::new(disk.clone(), &folder);
    let backups = Backups::new(Arc::new(store), BackupOptions::default());
    if let Some(chain) = backups.list()?.chains.last() {
        // An earlier process may have been killed before it synced the manifest's name.
        return Ok(disk.sync_dir(&folder.join(&chain.full().id))?);
    }
    let pages = engine.read().view().superblock.page_count;
    if !engine.has_space_for(u64::from(pages) * PAGE_BYTES as u64) {
        return Err("its disk is too full; free some space".into());
    }
    // A backup has only durable frames.
    engine.sync_journal()?;
    backups.full(engine, &mut |_| ControlFlow::Continue(()))?;
    tracing::warn!(
        backup = %folder.display(),
        "saved the database, because the journal lacks transactions that a forced promotion has lost"
    );
    Ok(())
}

/// Writes the changes from `position` on to the file `name`, if there are any.
fn write_file(
    directory: &Directory,
    name: &Path,
    engine: &Engine,
    public: &PublicTrees,
    kept: Kept,
    position: FeedPosition,
) -> Result<(), ChangeError> {
    let Directory { disk, path } = directory;
    let _pin = engine
        .pin("lost transactions", position.next(), u64::MAX)
        .map_err(unreadable)?;

    let unfinished = path.join(UNFINISHED);
    if disk.exists(&unfinished)? {
        disk.remove_file(&unfinished)?;
    }
    let file = disk.open(&unfinished, OpenMode::CreateNew)?;
    let bytes = write_changes(&file, engine, public, kept, position)?;
    if bytes == 0 {
        disk.remove_file(&unfinished)?;
        return Ok(());
    }
    file.sync_data()?;
    disk.rename(&unfinished, name)?;
    disk.sync_dir(path)?;
    tracing::warn!(file = %name.display(), "saved the transactions that a forced promotion has lost");
    Ok(())
}

fn unreadable(error: impl ToString) -> ChangeError {
    ChangeError::Log(error.to_string())
}

/// The number of this node's entries that the promoted node had too. Entries of one term come from
/// one leader, so two logs agree up to any entry in the last term of the longer one.
fn surely_kept(engine: &Engine, fork: Fork) -> u64 {
    let common = history::entries(engine.log_state().last).min(fork.kept_entries);
    let last_common = engine.log_id(LogIndex(common.saturating_sub(1)));
    if last_common.is_some_and(|last| last.term.0 == fork.kept_term) {
        return common;
    }
    fork.shared_entries
}

/// Returns the number of bytes written.
fn write_changes(
    file: &Arc<dyn DiskFile>,
    engine: &Engine,
    public: &PublicTrees,
    kept: Kept,
    mut position: FeedPosition,
) -> Result<u64, ChangeError> {
    let end = history::end_of(engine).next_index();
    let applied = engine.applied().txn_id;
    let mut report = LostLines::new(public, engine.read());
    let mut written = 0;
    while position.next() < end {
        let mut lines = String::new();
        for frame in engine.read_frames(position.next(), end, READ_BYTES)? {
            let index = frame.log_id().index.0;
            let frame = FrameChanges::decode(frame).map_err(unreadable)?;
            let changes = position.take(&frame).map_err(unreadable)?;
            if index < kept.surely {
                continue;
            }
            for of_txn in changes.chunk_by(|first, second| first.txn == second.txn) {
                let txn_id = of_txn[0].txn;
                let trees = frame.trees();
                let named = of_txn
                    .iter()
                    .map(|change| (&*trees[usize::from(change.tree)], &change.kind));
                report.write(&named.collect::<Vec<_>>(), |mut line| {
                    line["txn_id"] = txn_id.0.into();
                    line["time_micros"] = frame.wall_time_micros().into();
                    line["known_committed"] = (txn_id <= applied).into();
                    if index < kept.at_most {
                        line["maybe_kept"] = true.into();
                    }
                    lines += &format!("{line}\n");
                });
            }
        }
        if !lines.is_empty() {
            file.write_at(&[IoSlice::new(lines.as_bytes())], written)?;
            written += lines.len() as u64;
        }
    }
    Ok(written)
}
