//! Saves the transactions that a forced promotion has lost, before this node gives them up.
//!
//! The file has one line of JSON for each change, in commit order. It appears whole or not at all,
//! and only an operator removes it. If the journal does not reach back to the promotion, the name
//! ends with `.partial.jsonl`, and a stand-by keeps its database too.

use std::io::IoSlice;
use std::ops::Bound;
use std::path::PathBuf;
use std::sync::Arc;

use calamus_engine::replica::feed::{
    Change, ChangeKind, FeedError, FeedPlace, FrameChanges, KeyBounds,
};
use calamus_engine::replica::{DiskFile, Engine, LogIndex, OpenMode};
use calamus_engine::{StorageError, TxnId};
use calamus_replication::layer::PublicTrees;
use serde_json::{Value, json};

use super::{ChangeError, Directory};
use crate::disk_work::READ_BYTES;
use crate::history::{self, Fork};

const PREFIX: &str = "lost-";
const UNFINISHED: &str = "lost.new";
/// These trees mean nothing outside the history that has written them.
const BOOKKEEPING: [&str; 7] = [
    "$sessions",
    "$leases",
    "$clock",
    "$backup",
    "$backup-care",
    "$withheld",
    "$timelines",
];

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
    let mut written = 0;
    while place.next() < end {
        let mut lines = String::new();
        for frame in engine.read_frames(place.next(), end, READ_BYTES)? {
            let index = frame.log_id().index.0;
            let frame = FrameChanges::decode(frame).map_err(unreadable)?;
            for change in place.take(&frame).map_err(unreadable)? {
                let tree = &frame.trees()[usize::from(change.tree)];
                let family = tree.split('.').next().unwrap_or_default();
                if index < kept || BOOKKEEPING.contains(&family) {
                    continue;
                }
                let mut line = describe(change, tree, public);
                line["time_micros"] = frame.wall_time_micros().into();
                line["known_committed"] = (change.txn <= applied).into();
                if index < fork.kept_entries {
                    line["maybe_kept"] = true.into();
                }
                lines += &format!("{line}\n");
            }
        }
        if !lines.is_empty() {
            file.write_at(&[IoSlice::new(lines.as_bytes())], written)?;
            written += lines.len() as u64;
        }
    }
    Ok(written)
}

fn describe(change: &Change, tree: &str, public: &PublicTrees) -> Value {
    let mut line = json!({ "txn_id": change.txn.0, "tree": tree });
    if tree.starts_with('$') && !public.contains(tree) {
        line["internal"] = true.into();
    }
    let (operation, key, value, range) = match &change.kind {
        ChangeKind::Put { key, value } => ("put", Some(key), Some(value), None),
        ChangeKind::Delete { key } => ("delete", Some(key), None, None),
        ChangeKind::DeleteRange { range } => ("delete_range", None, None, Some(range)),
        ChangeKind::CreateTree { multi: false } => ("create_tree", None, None, None),
        ChangeKind::CreateTree { multi: true } => ("create_multi_tree", None, None, None),
        ChangeKind::DropTree => ("drop_tree", None, None, None),
        ChangeKind::RenameTree { new_name } => {
            line["new_name"] = new_name.as_str().into();
            ("rename_tree", None, None, None)
        }
        ChangeKind::AddValue { key, value } => ("add_value", Some(key), Some(value), None),
        ChangeKind::RemoveValue { key, value } => ("remove_value", Some(key), Some(value), None),
        ChangeKind::RemoveValues { key, range } => ("remove_values", Some(key), None, Some(range)),
    };
    line["op"] = operation.into();
    if let Some(key) = key {
        set_bytes(&mut line, "key", key);
    }
    if let Some(value) = value {
        set_bytes(&mut line, "value", &public.value_of(tree, value.to_bytes()));
    }
    if let Some(range) = range {
        set_range(&mut line, range);
    }
    line
}

fn set_range(line: &mut Value, range: &KeyBounds) {
    for (bound, included, excluded) in [
        (&range.start, "from", "after"),
        (&range.end, "through", "before"),
    ] {
        match bound {
            Bound::Included(bytes) => set_bytes(line, included, bytes),
            Bound::Excluded(bytes) => set_bytes(line, excluded, bytes),
            Bound::Unbounded => {}
        }
    }
}

/// Sets the field `name` to a text, or else `name_hex` to hex digits.
fn set_bytes(line: &mut Value, name: &str, bytes: &[u8]) {
    match std::str::from_utf8(bytes) {
        Ok(text) => line[name] = text.into(),
        Err(_) => line[format!("{name}_hex")] = hex::encode(bytes).into(),
    }
}
