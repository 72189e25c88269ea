//! The model that the engine is compared with: one map per tree, and a log.
//!
//! Every log entry carries the whole state after it, so a test can check any prefix of the log that
//! a crash leaves.
//!
//! The fuzz target `operations` compiles this folder too, so it may depend only on the engine and
//! on `bytes`.

pub mod generator;
pub mod operation;

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::sync::Arc;

use bytes::Bytes;
use calamus_disk::ids::{LogId, TxnId};
use calamus_engine::journal::{Frame, FrameKind};
use calamus_engine::{ReadTxn, TreeKind};

/// The expected content of a key.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Item {
    /// The last transaction that changed it.
    pub version: TxnId,
    /// Exactly one value in a plain tree.
    pub values: BTreeSet<Bytes>,
}

impl Item {
    fn is(&self, version: TxnId, value: &[u8]) -> bool {
        self.version == version && self.values.contains(value)
    }
}

/// The expected content of a tree.
#[derive(Clone, PartialEq, Eq)]
pub struct Tree {
    pub kind: TreeKind,
    pub items: BTreeMap<Bytes, Item>,
}

/// The whole state at one position of the log.
#[derive(Clone, Default)]
pub struct State {
    /// The newest transaction.
    pub txn_id: TxnId,
    /// The trees by name. States share the unchanged ones.
    pub trees: BTreeMap<String, Arc<Tree>>,
    /// The membership, and the entry that set it.
    pub membership: Option<(LogId, Bytes)>,
}

impl State {
    fn item(&self, tree: &str, key: &[u8]) -> Option<&Item> {
        self.trees.get(tree)?.items.get(key)
    }

    /// Compares a snapshot with this state: trees, keys in both directions, versions and values.
    ///
    /// # Errors
    /// Describes the first difference or read error.
    pub fn compare(&self, read: &ReadTxn) -> Result<(), String> {
        if read.txn_id() != self.txn_id {
            return Err(format!(
                "the snapshot is of txn {}, and should be of txn {}",
                read.txn_id(),
                self.txn_id
            ));
        }
        let found = read.list_trees().map_err(|error| error.to_string())?;
        let found: BTreeMap<_, _> = found
            .iter()
            .map(|tree| (&tree.name, (tree.kind, tree.entries, tree.values)))
            .collect();
        let summary = |tree: &Tree| {
            (
                tree.kind,
                tree.items.len() as u64,
                tree.items
                    .values()
                    .map(|item| item.values.len() as u64)
                    .sum(),
            )
        };
        let expected: BTreeMap<_, _> = self
            .trees
            .iter()
            .map(|(name, tree)| (name, summary(tree)))
            .collect();
        if found != expected {
            return Err(format!(
                "the trees (kind, keys, values) are {found:?} and should be {expected:?}"
            ));
        }
        self.trees.iter().try_for_each(|(name, tree)| {
            let compare = if tree.kind == TreeKind::Plain {
                compare_plain
            } else {
                compare_multi
            };
            compare(read, name, tree).map_err(|what| format!("tree {name:?}: {what}"))
        })
    }
}

fn compare_multi(read: &ReadTxn, name: &str, tree: &Tree) -> Result<(), Box<dyn Error>> {
    let mut keys = read
        .keys(name)?
        .ok_or("it is listed but cannot be opened")?;
    for (key, item) in &tree.items {
        require(keys.next()? && keys.key() == key, key, "is missing")?;
        require(keys.version() == item.version, key, "has the wrong version")?;
        let mut values = keys.values()?;
        for value in &item.values {
            require(
                values.next()? && values.value() == value,
                key,
                "lacks a value",
            )?;
        }
        require(!values.next()?, key, "has an extra value")?;
        for value in item.values.iter().rev() {
            require(
                values.previous()? && values.value() == value,
                key,
                "lacks a value in a backward scan",
            )?;
        }
    }
    if keys.next()? {
        require(false, keys.key(), "should not exist")
    } else {
        Ok(())
    }
}

fn compare_plain(read: &ReadTxn, name: &str, tree: &Tree) -> Result<(), Box<dyn Error>> {
    let mut cursor = read
        .cursor(name)?
        .ok_or("it is listed but cannot be opened")?;
    let mut found = cursor.first()?;
    for (key, item) in &tree.items {
        require(found && cursor.key() == key, key, "is missing")?;
        require(
            item.is(cursor.version(), &cursor.value().to_vec()?),
            key,
            "has the wrong version or value",
        )?;
        found = cursor.next()?;
    }
    if found {
        return require(false, cursor.key(), "should not exist");
    }
    found = cursor.last()?;
    for (key, item) in tree.items.iter().rev() {
        require(
            found && cursor.key() == key,
            key,
            "is missing in a backward scan",
        )?;
        require(
            item.is(cursor.version(), &cursor.value().to_vec()?),
            key,
            "differs in a backward scan",
        )?;
        found = cursor.previous()?;
    }
    if found {
        require(false, cursor.key(), "appears only in a backward scan")
    } else {
        Ok(())
    }
}

fn require(holds: bool, key: &[u8], what: &str) -> Result<(), Box<dyn Error>> {
    let start = &key[..key.len().min(6)];
    if holds {
        Ok(())
    } else {
        Err(format!("the key {start:02x?} of {} bytes {what}", key.len()).into())
    }
}

/// An entry of the log, and the state after it.
pub struct Entry {
    /// The frame, identical in every journal.
    pub frame: Frame,
    /// The state after it, if all entries before it are applied.
    pub state: Arc<State>,
    /// Whether it is a record that does not build on the state before it.
    pub void: bool,
}

impl Entry {
    /// A record that was executed on txn `builds_on` and produced the state `after`.
    #[must_use]
    pub fn record(frame: Frame, before: &Arc<State>, builds_on: TxnId, after: &State) -> Self {
        assert_eq!(frame.kind(), FrameKind::Record);
        let void = before.txn_id != builds_on;
        let state = if void {
            before.clone()
        } else {
            Arc::new(State {
                membership: before.membership.clone(),
                ..after.clone()
            })
        };
        Self { frame, state, void }
    }

    /// A blank entry or a membership.
    #[must_use]
    pub fn other(frame: Frame, before: &Arc<State>) -> Self {
        assert_ne!(frame.kind(), FrameKind::Record);
        let mut state = before.clone();
        if frame.kind() == FrameKind::Membership {
            let membership = Some((frame.log_id(), frame.payload().bytes().clone()));
            state = Arc::new(State {
                membership,
                ..(*state).clone()
            });
        }
        Self {
            frame,
            state,
            void: false,
        }
    }
}

/// The state after the first `count` entries of a log.
#[must_use]
pub fn state_at(log: &[Arc<Entry>], count: usize) -> Arc<State> {
    count
        .checked_sub(1)
        .map_or_else(Arc::default, |last| log[last].state.clone())
}

/// The length of the common prefix of two logs.
#[must_use]
pub fn common(one: &[Arc<Entry>], other: &[Arc<Entry>]) -> usize {
    let same = |one: &Entry, other: &Entry| {
        one.frame.log_id() == other.frame.log_id() && one.frame.chain() == other.frame.chain()
    };
    one.iter()
        .zip(other)
        .take_while(|(one, other)| same(one, other))
        .count()
}
