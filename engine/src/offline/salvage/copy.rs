//! Writes salvaged entries to the new database in ordinary transactions.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use calamus_disk::Disk;
use calamus_disk::ids::{NEVER_REACHED, PageNumber, TxnId};

use crate::database::Database;
use crate::engine::EngineOptions;
use crate::tree::btree::multi::check_value;
use crate::tree::btree::{TreeKind, check_entry};
use crate::txn::{DropProgress, is_derived};

use super::{Lost, SalvageError, SalvageReport};

/// The size at which a transaction is committed: bytes of keys and values, or number of entries.
const TXN_BYTES: usize = 2 << 20;
const TXN_ENTRIES: usize = 4096;
/// The pages that one transaction frees.
const TXN_FREED_PAGES: u64 = 10_000;
/// A higher version is damage, and would leave the new database no txn ids.
const MAX_VERSION: TxnId = TxnId(NEVER_REACHED / 2);

/// What the copier takes.
pub(super) enum FoundItem<'k> {
    /// An entry of a plain tree, with its page and its version.
    Entry(PageNumber, &'k [u8], &'k [u8], TxnId),
    /// A key of a multi-value tree, and one of its values.
    Value(&'k [u8], &'k [u8]),
}

struct PendingEntry {
    tree: String,
    key: Vec<u8>,
    value: Vec<u8>,
    kind: TreeKind,
    /// Only a plain tree keeps it.
    version: TxnId,
}

pub(super) struct Copier {
    database: Database,
    waiting: Vec<PendingEntry>,
    waiting_bytes: usize,
    /// The created trees, with the bytes of keys and values copied into each.
    copied: BTreeMap<String, u64>,
    /// Entries whose key or value has an invalid length.
    invalid: Vec<Lost>,
    should_stop: Box<dyn Fn() -> bool>,
}

impl Copier {
    pub fn new(
        disk: Arc<dyn Disk>,
        at: &Path,
        should_stop: Box<dyn Fn() -> bool>,
    ) -> Result<Self, SalvageError> {
        let database = Database::open_with(disk, at, EngineOptions::default())?;
        Ok(Self {
            database,
            waiting: Vec::new(),
            waiting_bytes: 0,
            copied: BTreeMap::new(),
            invalid: Vec::new(),
            should_stop,
        })
    }

    /// Creates a tree.
    pub fn tree(
        &mut self,
        name: &str,
        kind: TreeKind,
        report: &mut SalvageReport,
    ) -> Result<(), SalvageError> {
        self.database.write(|txn| {
            txn.skip_txn_ids_at_commit(report.txn_id.min(MAX_VERSION));
            match kind {
                TreeKind::Plain => txn.create_tree(name),
                TreeKind::Multi => txn.create_multi_tree(name),
            }
        })?;
        self.copied.entry(name.to_owned()).or_default();
        report.trees.entry(name.to_owned()).or_default();
        Ok(())
    }

    /// Gives the new database the newest format.
    pub fn raise_format(&mut self) -> Result<(), SalvageError> {
        let marker = crate::txn::format::NEWEST_MARKER;
        self.database.write(|txn| txn.create_tree(marker))?;
        self.database.write(|txn| txn.drop_tree(marker))?;
        Ok(())
    }

    /// Extends `name` until it differs from the names of all trees.
    pub fn unused_name(&self, mut name: String) -> String {
        while self.copied.contains_key(&name) {
            name.push('+');
        }
        name
    }

    /// Adds an entry to an existing tree. An earlier entry with the same key wins, because it was
    /// reached from the tree's root.
    pub fn take(&mut self, tree: &str, found: FoundItem<'_>) -> Result<(), SalvageError> {
        let (key, value, kind, version) = match found {
            FoundItem::Entry(_, key, value, version) => (key, value, TreeKind::Plain, version),
            FoundItem::Value(key, value) => (key, value, TreeKind::Multi, TxnId(0)),
        };
        let is_valid = match kind {
            TreeKind::Plain => check_entry(key, value.len()).is_ok(),
            TreeKind::Multi => check_entry(key, 0).is_ok() && check_value(value).is_ok(),
        };
        if !is_valid {
            let reason = "a key or a value has an invalid length".to_owned();
            let tree = Some(tree.to_owned());
            let from = Some(key.to_vec());
            self.invalid.push(Lost {
                tree,
                key: None,
                from: from.clone(),
                to: from,
                page: None,
                reason,
            });
            return Ok(());
        }
        self.waiting_bytes += key.len() + value.len();
        self.waiting.push(PendingEntry {
            tree: tree.to_owned(),
            key: key.to_vec(),
            value: value.to_vec(),
            kind,
            version: version.clamp(TxnId(1), MAX_VERSION),
        });
        if self.waiting_bytes >= TXN_BYTES || self.waiting.len() >= TXN_ENTRIES {
            self.flush()?;
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), SalvageError> {
        if (self.should_stop)() {
            return Err(SalvageError::Stopped);
        }
        let waiting = std::mem::take(&mut self.waiting);
        self.waiting_bytes = 0;
        // In a mixture of states, an entry may be newer than the state.
        let newest = waiting.iter().map(|entry| entry.version).max();
        let copied = self.database.write(|txn| {
            txn.skip_txn_ids_at_commit(newest.unwrap_or_default());
            let mut copied: BTreeMap<&str, usize> = BTreeMap::new();
            for entry in &waiting {
                let PendingEntry {
                    tree,
                    key,
                    value,
                    kind,
                    version,
                } = entry;
                let bytes = match kind {
                    TreeKind::Plain if txn.get(tree, key)?.is_some() => 0,
                    TreeKind::Plain => {
                        txn.put_copy(tree, key, value, *version)?;
                        key.len() + value.len()
                    }
                    TreeKind::Multi => {
                        let is_new = txn.add(tree, key, value)?;
                        if !is_new {
                            0
                        } else if txn.count_values(tree, key)? == 1 {
                            // Count the key once, with its first value.
                            key.len() + value.len()
                        } else {
                            value.len()
                        }
                    }
                };
                *copied.entry(tree).or_default() += bytes;
            }
            Ok(copied)
        })?;
        for (tree, bytes) in copied.value {
            *self.copied.entry(tree.to_owned()).or_default() += bytes as u64;
        }
        Ok(())
    }

    /// Removes the trees of all indexes. Only the end of the walk shows that this is needed.
    fn drop_derived(&self, report: &mut SalvageReport) -> Result<(), SalvageError> {
        for tree in self.copied.keys().filter(|tree| is_derived(tree)) {
            let mut progress = DropProgress::More;
            while progress == DropProgress::More {
                let dropped = self
                    .database
                    .write(|txn| txn.drop_tree_part(tree, TXN_FREED_PAGES))?;
                progress = dropped.value;
            }
            report.trees.remove(tree);
            let reason =
                "left out, because this index may differ from its tree; a node builds it again";
            report.lose(Some(tree), None, reason);
        }
        Ok(())
    }

    /// Flushes the remaining entries, runs a checkpoint, and closes the database.
    pub fn finish(mut self, report: &mut SalvageReport) -> Result<(), SalvageError> {
        self.flush()?;
        report.lost.append(&mut self.invalid);
        if !report.is_complete() {
            self.drop_derived(report)?;
        }
        for info in self.database.read().list_trees()? {
            let all = report.trees.entry(info.name.clone()).or_default();
            all.kind = info.kind;
            all.entries = info.entries;
            all.values = info.values;
            all.bytes = self.copied.get(&info.name).copied().unwrap_or(0);
        }
        self.database
            .engine()
            .checkpoint()
            .map_err(crate::database::WriteError::Unknown)?;
        Ok(())
    }
}
