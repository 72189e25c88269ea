//! Saves the transactions that a forced promotion has lost, before this node gives them up.
//!
//! The file has one line of JSON for each change, in commit order. It appears whole or not at all,
//! and only an operator removes it. If the journal does not reach back to the promotion, the name
//! ends with `.partial.jsonl`, and a stand-by keeps its database too.

use std::io::IoSlice;
use std::path::PathBuf;
use std::sync::Arc;

use calamus_engine::replica::feed::{FeedError, FeedPlace, FrameChanges};
use calamus_engine::replica::{DiskFile, Engine, LogIndex, OpenMode};
use calamus_engine::{StorageError, TxnId};
use calamus_replication::layer::PublicTrees;

use super::lost_lines::LostLines;
use super::{ChangeError, Directory};
use crate::disk_work::READ_BYTES;
use crate::history::{self, Fork};

const PREFIX: &str = "lost-";
const UNFINISHED: &str = "lost.new";

impl Directory {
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
    let (place, is_whole) = match engine.feed_after(TxnId(fork.shared_txn)) {
        Err(FeedError::NotHeld { .. }) => (engine.feed_oldest(), false),
        place => (place, true),
    };
    let place = place.map_err(unreadable)?;
    let _pin = engine
        .pin("lost transactions", place.next(), u64::MAX)
        .map_err(unreadable)?;

    let unfinished = path.join(UNFINISHED);
    if disk.exists(&unfinished)? {
        disk.remove_file(&unfinished)?;
    }
    let file = disk.open(&unfinished, OpenMode::CreateNew)?;
    let bytes = write_changes(&file, engine, public, fork, place)?;
    if bytes == 0 {
        disk.remove_file(&unfinished)?;
        return Ok(is_whole);
    }
    file.sync_data()?;
    let name = if is_whole { whole } else { partial };
    disk.rename(&unfinished, &name)?;
    disk.sync_dir(path)?;
    tracing::warn!(file = %name.display(), "saved the transactions that a forced promotion has lost");
    Ok(is_whole)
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
    fork: Fork,
    mut place: FeedPlace,
) -> Result<u64, ChangeError> {
    let end = history::end_of(engine).next_index();
    let applied = engine.applied().txn_id;
    let kept = surely_kept(engine, fork);
    let mut report = LostLines::new(public, engine.read());
    let mut written = 0;
    while place.next() < end {
        let mut lines = String::new();
        for frame in engine.read_frames(place.next(), end, READ_BYTES)? {
            let index = frame.log_id().index.0;
            let frame = FrameChanges::decode(frame).map_err(unreadable)?;
            let changes = place.take(&frame).map_err(unreadable)?;
            if index < kept {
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
                    if index < fork.kept_entries {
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
