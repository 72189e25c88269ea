//! The stored definitions and states. `KIND` is the name of the layer: `index` or `text`.
//!
//! | tree | key | value |
//! | --- | --- | --- |
//! | `$KIND` | the indexed tree, the byte 255, the index's name; for a successor, 255 again | `Stored` (protobuf) |
//! | `$KIND.ids` | `last` | the last id that was given (protobuf) |
//! | `$KIND.retired` | the name of a tree that is to be removed | empty |
//! | `$KIND.derived.ID`, also with suffixes | as the kind defines | |
//! | `$KIND.derived.ID.log`, only during a sorted run | see `build/log.rs` | |
//!
//! A salvage leaves out the trees with `.derived.` in their names. An index without them is built again.

use std::fmt;

use bytes::Bytes;
use calamus_engine::tree::page::PAGE_BYTES;
use calamus_proto::v1::IndexStatus;
use calamus_proto::v1::index_status::State as Stage;
use calamus_replication::error::reason;
use calamus_replication::layer::{LayerError, LayerTxn, State};
use calamus_replication::leader::execute::text::key_text;
use prost::Message;

use crate::{Definition, Flaw, Kind, survey};

const LAST_ID: &[u8] = b"last";

#[derive(Clone, Message)]
pub(crate) struct Stored {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(bytes = "bytes", tag = "2")]
    definition: Bytes,
    /// [`Kind::version_to_build`] at the start of the build.
    #[prost(uint32, tag = "3")]
    version: u32,
    #[prost(enumeration = "Stage", tag = "4")]
    pub stage: i32,
    /// The build has passed all keys before this one.
    #[prost(bytes = "vec", tag = "5")]
    pub cursor: Vec<u8>,
    #[prost(uint64, tag = "6")]
    pub built_keys: u64,
    #[prost(uint64, tag = "7")]
    pub skipped: u64,
    #[prost(string, tag = "8")]
    pub failure: String,
    /// Whether it is to replace the index of the same name.
    #[prost(bool, tag = "9")]
    pub is_successor: bool,
    /// Present while entries of covered keys may be missing.
    #[prost(message, optional, tag = "10")]
    pub run: Option<StoredRun>,
    /// It rises with each lost run, and falls with each finished one.
    #[prost(uint32, tag = "11")]
    pub lost_runs: u32,
}

/// How far a sorted run is; see `build/sorted.rs`. `start <= end <= cursor` always holds.
#[derive(Clone, Message)]
pub(crate) struct StoredRun {
    /// The home has all entries of the keys before this one.
    #[prost(bytes = "bytes", tag = "1")]
    pub start: Bytes,
    /// The run has read the keys before this one.
    #[prost(bytes = "bytes", tag = "2")]
    pub end: Bytes,
    /// The last entry that the inserts have passed. It is empty before the first.
    #[prost(bytes = "bytes", tag = "3")]
    pub position: Bytes,
    /// Its share of `built_keys`.
    #[prost(uint64, tag = "4")]
    pub keys: u64,
}

impl StoredRun {
    pub fn empty_at(key: Bytes) -> StoredRun {
        StoredRun {
            start: key.clone(),
            end: key,
            ..StoredRun::default()
        }
    }
}

/// An index, as one state has it. Its methods fail if the trees cannot be read or written.
pub struct Index<K: Kind> {
    pub definition: K::Definition,
    pub(crate) stored: Stored,
    home: String,
}

pub(crate) fn catalog_tree<K: Kind>() -> String {
    ["$", K::NAME].concat()
}

pub(crate) fn retired_tree<K: Kind>() -> String {
    ["$", K::NAME, ".retired"].concat()
}

fn home_tree<K: Kind>(id: u64) -> String {
    format!("${}.derived.{id}", K::NAME)
}

fn catalog_key(tree: &str, name: &str) -> Vec<u8> {
    [tree.as_bytes(), &[255], name.as_bytes()].concat()
}

/// No name has the byte 255, because it is UTF-8.
fn successor_key(tree: &str, name: &str) -> Vec<u8> {
    [catalog_key(tree, name), vec![255]].concat()
}

impl<K: Kind> Index<K> {
    /// The index of this name, in any stage.
    pub fn find(state: &impl State, tree: &str, name: &str) -> Result<Option<Self>, LayerError> {
        let value = state.value(&catalog_tree::<K>(), &catalog_key(tree, name))?;
        value.map(Self::decode).transpose()
    }

    /// The index that is being built to replace this one, or that has failed to.
    pub fn successor(&self, state: &impl State) -> Result<Option<Self>, LayerError> {
        Self::find_successor(state, self.definition.tree(), self.definition.name())
    }

    pub(crate) fn find_successor(
        state: &impl State,
        tree: &str,
        name: &str,
    ) -> Result<Option<Self>, LayerError> {
        let value = state.value(&catalog_tree::<K>(), &successor_key(tree, name))?;
        value.map(Self::decode).transpose()
    }

    /// As [`Index::find`], but fails unless it exists.
    pub(crate) fn existing(state: &impl State, tree: &str, name: &str) -> Result<Self, LayerError> {
        Self::find(state, tree, name)?.ok_or_else(|| {
            let text = format!(
                "the tree {} has no {} {}; `calamus {} list` shows those of all trees",
                key_text(tree.as_bytes()),
                K::NOUN,
                key_text(name.as_bytes()),
                K::NAME,
            );
            LayerError::invalid(reason::NO_SUCH_INDEX, text)
        })
    }

    /// The index of this name, for a query. Fails unless it exists and is ready.
    pub fn ready(state: &impl State, tree: &str, name: &str) -> Result<Self, LayerError> {
        let command = K::NAME;
        let index = Self::existing(state, tree, name)?;
        let text = match index.stored.stage() {
            Stage::Ready if !index.is_stale(state)? => return Ok(index),
            Stage::Failed => format!(
                "the build has failed: {}; then create the index again",
                index.stored.failure
            ),
            _ => {
                format!("{index} is still being built; `calamus {command} list` shows its progress")
            }
        };
        Err(LayerError::invalid(reason::INDEX_NOT_READY, text))
    }

    /// The indexes of one tree, by name.
    pub fn of_tree(state: &impl State, tree: &str) -> Result<Vec<Self>, LayerError> {
        Self::with_successors(state, Some(tree)).map(Self::without_successors)
    }

    /// All indexes of this kind.
    pub fn all(state: &impl State) -> Result<Vec<Self>, LayerError> {
        Self::with_successors(state, None).map(Self::without_successors)
    }

    fn without_successors(mut indexes: Vec<Self>) -> Vec<Self> {
        indexes.retain(|index| !index.stored.is_successor);
        indexes
    }

    /// The indexes of one tree or of all, and their successors.
    pub(crate) fn with_successors(
        state: &impl State,
        tree: Option<&str>,
    ) -> Result<Vec<Self>, LayerError> {
        let prefix = &tree.map(|tree| catalog_key(tree, "")).unwrap_or_default();
        let mut indexes = Vec::new();
        if let Some(mut cursor) = state.cursor(&catalog_tree::<K>())? {
            let mut at_entry = cursor.seek(prefix)?;
            while at_entry && cursor.key().starts_with(prefix) {
                indexes.push(Self::decode(cursor.value().to_vec()?)?);
                at_entry = cursor.next()?;
            }
        }
        Ok(indexes)
    }

    fn decode(value: Vec<u8>) -> Result<Self, LayerError> {
        let unreadable = |error| LayerError::unreadable(&catalog_tree::<K>(), error);
        let stored = Stored::decode(Bytes::from(value)).map_err(unreadable)?;
        let definition = K::Definition::decode(&stored.definition[..]).map_err(unreadable)?;
        let home = home_tree::<K>(stored.id);
        Ok(Index {
            definition,
            stored,
            home,
        })
    }

    /// A number that no other index of this kind has had. It changes when the build starts again.
    pub fn id(&self) -> u64 {
        self.stored.id
    }

    /// The [version](Kind::VERSION) in which it stores documents.
    pub fn version(&self) -> u32 {
        self.stored.version
    }

    /// The name of its first tree.
    pub fn home(&self) -> &str {
        &self.home
    }

    /// The name of its tree with this one of [`Kind::PARTS`].
    pub fn part(&self, suffix: &str) -> String {
        [&self.home, suffix].concat()
    }

    fn trees(&self) -> impl Iterator<Item = String> {
        [""].iter().chain(K::PARTS).map(|suffix| self.part(suffix))
    }

    pub(crate) fn log_tree(&self) -> String {
        self.part(".log")
    }

    /// Whether a sorted run has yet to add entries of this covered key.
    pub fn awaits_run(&self, key: &[u8]) -> bool {
        let run = self.stored.run.as_ref();
        run.is_some_and(|run| key >= &run.start[..])
    }

    /// Whether the hook follows the changes of this key.
    pub fn covers(&self, key: &[u8]) -> bool {
        match self.stored.stage() {
            Stage::Ready => true,
            Stage::Building => key < &self.stored.cursor[..],
            _ => false,
        }
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.stored.stage() == Stage::Failed
    }

    pub(crate) fn is_ready(&self, state: &impl State) -> Result<bool, LayerError> {
        Ok(self.stored.stage() == Stage::Ready && !self.is_stale(state)?)
    }

    /// Whether it must be built again: after a salvage, or because a later version has built it.
    pub(crate) fn is_stale(&self, state: &impl State) -> Result<bool, LayerError> {
        if self.has_failed() {
            return Ok(false);
        }
        Ok(self.stored.version > K::VERSION || state.cursor(&self.home)?.is_none())
    }

    /// The document of a value, or `None` if the index skips it. Fails if it cannot hold it.
    pub fn document(&self, key: &[u8], value: &[u8]) -> Result<Option<K::Document>, LayerError> {
        let why = match K::parse(self, key, value) {
            Ok(document) => return Ok(Some(document)),
            Err(Flaw::OtherValue(_)) if self.definition.skips_other_values() => return Ok(None),
            Err(Flaw::OtherValue(why)) => {
                format!("{why}; correct it, or define the index to skip other values")
            }
            Err(Flaw::Field(why)) => why,
        };
        let key = key_text(key);
        let text = format!("{self} cannot hold the value of the key {key}: {why}");
        Err(LayerError::invalid(reason::BAD_DOCUMENT, text))
    }

    /// Calls `visit` with each document that the index covers, in the order of their keys.
    pub fn visit_documents(
        &self,
        state: &impl State,
        mut visit: impl FnMut(&[u8], K::Document) -> Result<(), LayerError>,
    ) -> Result<(), LayerError> {
        let Some(mut cursor) = state.cursor(self.definition.tree())? else {
            return Ok(());
        };
        while cursor.next()? && self.covers(cursor.key()) {
            if let Some(document) = self.document(cursor.key(), &cursor.value().to_vec()?)? {
                visit(cursor.key(), document)?;
            }
        }
        Ok(())
    }

    /// Its stage, progress and size.
    pub fn status(&self, state: &impl State) -> Result<IndexStatus, LayerError> {
        let mut status = IndexStatus::default();
        if let Some(tree) = state.tree_info(self.definition.tree())? {
            status.tree_keys = tree.entries;
        }
        if self.is_stale(state)? {
            return Ok(status);
        }
        status.state = self.stored.stage;
        status.failure.clone_from(&self.stored.failure);
        status.built_keys = self.stored.built_keys;
        status.skipped = self.stored.skipped;
        for tree in self.trees() {
            let pages = state.tree_info(&tree)?.map_or(0, |tree| tree.pages);
            status.bytes += pages * PAGE_BYTES as u64;
        }
        Ok(status)
    }

    /// As [`Index::status`], with warnings. They may take a look at some thousand documents.
    pub fn status_with_warnings(&self, state: &impl State) -> Result<IndexStatus, LayerError> {
        let mut status = self.status(state)?;
        if !self.has_failed() {
            status.warnings = survey::warnings(state, self)?;
        }
        Ok(status)
    }

    /// Stores an empty index under a new id, in place of any with the same name.
    pub(crate) fn begin(
        txn: &mut LayerTxn<'_>,
        definition: K::Definition,
    ) -> Result<Self, LayerError> {
        Self::begin_as(txn, definition, false)
    }

    /// Stores an empty successor, in place of any that has failed.
    pub(crate) fn begin_successor(self, txn: &mut LayerTxn<'_>) -> Result<Self, LayerError> {
        Self::begin_as(txn, self.definition, true)
    }

    fn begin_as(
        txn: &mut LayerTxn<'_>,
        definition: K::Definition,
        is_successor: bool,
    ) -> Result<Self, LayerError> {
        let id = Self::next_id(txn)?;
        let stored = Stored {
            id,
            version: K::version_to_build(txn)?,
            is_successor,
            ..Stored::default()
        };
        let mut index = Self {
            definition,
            stored,
            home: home_tree::<K>(id),
        };
        txn.create_tree(index.definition.tree())?;
        for tree in index.trees() {
            txn.create_tree(&tree)?;
        }
        index.save(txn)?;
        index.declare(txn)?;
        Ok(index)
    }

    fn next_id(txn: &mut LayerTxn<'_>) -> Result<u64, LayerError> {
        let ids = ["$", K::NAME, ".ids"].concat();
        let stored = txn.state().value(&ids, LAST_ID)?.unwrap_or_default();
        let mut last =
            u64::decode(&stored[..]).map_err(|error| LayerError::unreadable(&ids, error))?;
        if last == 0 {
            // A salvage may have lost the last id, and kept indexes.
            last = Self::highest_id_in_use(txn.state())?;
        }
        let id = txn.id().0.max(last + 1);
        txn.put(&ids, LAST_ID, &id.encode_to_vec())?;
        Ok(id)
    }

    fn highest_id_in_use(state: &impl State) -> Result<u64, LayerError> {
        let mut highest = Self::with_successors(state, None)?
            .iter()
            .map(Self::id)
            .max();
        if let Some(mut retired) = state.cursor(&retired_tree::<K>())? {
            while retired.next()? {
                let name = String::from_utf8_lossy(retired.key());
                let id = name.split('.').find_map(|part| part.parse().ok());
                highest = highest.max(id);
            }
        }
        Ok(highest.unwrap_or(0))
    }

    /// Gives up what was built, and begins with an empty index.
    pub(crate) fn start_again(self, txn: &mut LayerTxn<'_>) -> Result<Self, LayerError> {
        self.retire_trees(txn)?;
        Self::begin_as(txn, self.definition, self.stored.is_successor)
    }

    /// Stores a successor in the place of the old index.
    pub(crate) fn succeed(mut self, txn: &mut LayerTxn<'_>) -> Result<(), LayerError> {
        let tree = self.definition.tree();
        if let Some(old) = Self::find(txn.state(), tree, self.definition.name())? {
            old.retire_trees(txn)?;
        }
        txn.delete(&catalog_tree::<K>(), &self.key())?;
        self.stored.is_successor = false;
        self.save(txn)?;
        self.declare(txn)
    }

    pub(crate) fn save(&mut self, txn: &mut LayerTxn<'_>) -> Result<(), LayerError> {
        self.stored.definition = self.definition.encode_to_vec().into();
        txn.put(
            &catalog_tree::<K>(),
            &self.key(),
            &self.stored.encode_to_vec(),
        )
    }

    pub(crate) fn move_to(mut self, txn: &mut LayerTxn<'_>, tree: &str) -> Result<(), LayerError> {
        txn.delete(&catalog_tree::<K>(), &self.key())?;
        self.definition.set_tree(tree);
        self.save(txn)
    }

    pub(crate) fn remove(self, txn: &mut LayerTxn<'_>) -> Result<(), LayerError> {
        txn.delete(&catalog_tree::<K>(), &self.key())?;
        self.retire_trees(txn)?;
        self.declare(txn)
    }

    pub(crate) fn remove_successor(&self, txn: &mut LayerTxn<'_>) -> Result<(), LayerError> {
        match self.successor(txn.state())? {
            Some(successor) => successor.remove(txn),
            None => Ok(()),
        }
    }

    pub(crate) fn retire_trees(&self, txn: &mut LayerTxn<'_>) -> Result<(), LayerError> {
        for tree in self.trees() {
            txn.put(&retired_tree::<K>(), tree.as_bytes(), &[])?;
        }
        if self.stored.run.is_some() {
            txn.put(&retired_tree::<K>(), self.log_tree().as_bytes(), &[])?;
        }
        Ok(())
    }

    /// Tells the leader whether to call the hook for its tree.
    fn declare(&self, txn: &mut LayerTxn<'_>) -> Result<(), LayerError> {
        let tree = self.definition.tree();
        let count = Self::of_tree(txn.state(), tree)?.len();
        txn.set_index_count(tree, count)
    }

    fn key(&self) -> Vec<u8> {
        if self.stored.is_successor {
            return successor_key(self.definition.tree(), self.definition.name());
        }
        catalog_key(self.definition.tree(), self.definition.name())
    }
}

impl<K: Kind> fmt::Display for Index<K> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.definition.name();
        let tree = self.definition.tree();
        write!(out, "the {} {name:?} of the tree {tree:?}", K::NOUN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes_of_a_run() {
        let run = StoredRun {
            start: "s".into(),
            end: "t".into(),
            position: "p".into(),
            keys: 3,
        };
        let stored = Stored {
            run: Some(run),
            lost_runs: 2,
            ..Stored::default()
        };
        assert_eq!(
            stored.encode_to_vec(),
            b"\x52\x0b\x0a\x01s\x12\x01t\x1a\x01p\x20\x03\x58\x02"
        );
    }

    #[test]
    fn golden_bytes_of_a_successor() {
        let stored = Stored {
            id: 7,
            version: 2,
            is_successor: true,
            ..Stored::default()
        };
        assert_eq!(stored.encode_to_vec(), b"\x08\x07\x18\x02\x48\x01");
        let released = Stored::decode(&b"\x08\x07\x18\x01"[..]).unwrap();
        assert!(!released.is_successor);
    }
}
