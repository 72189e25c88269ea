//! The hook by which a layer keeps an index: each write to an indexed tree calls it at once, in the
//! same transaction.
//!
//! # Why no write passes an index by
//!
//! - The tree `$indexed` has a key for each indexed tree. Its value names the layer of each index,
//!   with spaces between. So every leader knows them, and refuses the write if it lacks the layer.
//!   A program that does not know `$indexed` cannot open a database that has it.
//! - The operations of clients and of layers change plain trees only through the methods here.
//! - An error or a panic of the hook fails the transaction, which undoes both writes.
//! - A hook has no memory, so a rollback, a lost batch or a new leader leaves nothing stale. The only
//!   cache is `Unindexed`.

use std::ops::Bound;
use std::panic::{AssertUnwindSafe, catch_unwind};

use calamus_disk::ids::TxnId;
use calamus_engine::replica::FailPoints;
use calamus_engine::txn::Batch;
pub use calamus_engine::txn::INDEXED_TREES;

use super::txn::{LayerTxn, Setting, no_such_layer, panicked};
use super::{LayerError, State};
use crate::error::{TxnError, reason};

/// Other writers wait while a range delete visits its keys, so it is limited.
const MAX_RANGE_KEYS: usize = 10_000;
const MAX_RANGE_BYTES: usize = 16 << 20;
/// A batch with more changed pages than this needs a thread of its own for further hooks.
const SHORT_BATCH_BYTES: usize = 4 << 20;

/// See [`Layer::HOOK`](super::Layer::HOOK). The text is the name of the tree.
pub type Hook = fn(&mut LayerTxn<'_>, &str, TreeChange<'_>) -> Result<(), LayerError>;

/// What has just happened to an indexed tree.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum TreeChange<'a> {
    /// A key was put or deleted.
    Key {
        /// The key.
        key: &'a [u8],
        /// Its value before, if it existed.
        old: Option<&'a [u8]>,
        /// Its value now, unless it was deleted.
        new: Option<&'a [u8]>,
    },
    /// It has this name now.
    Renamed(&'a str),
    /// It was dropped. A later tree of that name has no index.
    Dropped,
}

/// The number of indexes of a tree, of all layers together.
///
/// # Errors
/// If a page cannot be read.
pub fn index_count(state: &impl State, tree: &str) -> Result<usize, LayerError> {
    let layers = layers_of(state, tree)?.unwrap_or_default();
    Ok(layers.split_whitespace().count())
}

fn layers_of(state: &impl State, tree: &str) -> Result<Option<String>, LayerError> {
    let value = state.value(INDEXED_TREES, tree.as_bytes())?;
    let text = value.map(String::from_utf8).transpose();
    text.map_err(|error| LayerError::unreadable(INDEXED_TREES, error))
}

/// The trees that are known to have no index. It lasts for one batch, and is off from the first
/// change of `$indexed`, which may be rolled back.
#[derive(Default)]
pub(crate) enum Unindexed {
    #[default]
    Unread,
    All,
    Tree(String),
    Changing,
}

impl Setting {
    /// Turns off what this batch knows about trees, before a load replaces them.
    pub(crate) fn distrust_caches(&mut self) {
        self.unindexed = Unindexed::Changing;
        self.keepers = super::previous::Keepers::Changing;
    }

    /// As [`Batch::put`].
    pub(crate) fn put(
        &mut self,
        batch: &mut Batch,
        tree: &str,
        key: &[u8],
        value: &[u8],
    ) -> Result<Option<TxnId>, LayerError> {
        let Some(layers) = self.indexing_layers(batch, tree)? else {
            return Ok(self.keepers.put(batch, tree, key, value)?);
        };
        let old = batch.value(tree, key)?;
        let version = self.keepers.put(batch, tree, key, value)?;
        let change = TreeChange::Key {
            key,
            old: old.as_deref(),
            new: Some(value),
        };
        self.call_hooks(batch, &layers, tree, change)?;
        Ok(version)
    }

    /// As [`Batch::delete`].
    pub(crate) fn delete(
        &mut self,
        batch: &mut Batch,
        tree: &str,
        key: &[u8],
    ) -> Result<Option<TxnId>, LayerError> {
        let Some(layers) = self.indexing_layers(batch, tree)? else {
            return Ok(self.keepers.delete(batch, tree, key)?);
        };
        let old = batch.value(tree, key)?;
        let version = self.keepers.delete(batch, tree, key)?;
        if let Some(old) = old {
            self.deleted(batch, &layers, tree, key, &old)?;
        }
        Ok(version)
    }

    /// As [`Batch::delete_range`].
    pub(crate) fn delete_range(
        &mut self,
        batch: &mut Batch,
        tree: &str,
        start: Bound<&[u8]>,
        end: Bound<&[u8]>,
    ) -> Result<u64, LayerError> {
        let Some(layers) = self.indexing_layers(batch, tree)? else {
            return Ok(batch.delete_range(tree, start, end)?);
        };
        if self.is_short {
            self.takes_long = true;
            return Err(LayerError::TakesLong);
        }
        let mut entries = Vec::new();
        let mut bytes = 0;
        if let Some(mut range) = batch.range(tree, start, end)? {
            while range.next()? {
                bytes += range.key().len() + range.value().len();
                if entries.len() == MAX_RANGE_KEYS || bytes > MAX_RANGE_BYTES {
                    return Err(range_too_large(tree));
                }
                entries.push((range.key().to_vec(), range.value().to_vec()?));
            }
        }
        let deleted = batch.delete_range(tree, start, end)?;
        for (key, old) in entries {
            self.deleted(batch, &layers, tree, &key, &old)?;
        }
        Ok(deleted)
    }

    /// As [`Batch::drop_tree`].
    pub(crate) fn drop_tree(&mut self, batch: &mut Batch, tree: &str) -> Result<bool, LayerError> {
        let existed = batch.drop_tree(tree)?;
        if let Some(layers) = self.indexing_layers(batch, tree)? {
            self.unindexed = Unindexed::Changing;
            batch.delete(INDEXED_TREES, tree.as_bytes())?;
            self.call_hooks(batch, &layers, tree, TreeChange::Dropped)?;
        }
        Ok(existed)
    }

    /// As [`Batch::rename_tree`].
    pub(crate) fn rename_tree(
        &mut self,
        batch: &mut Batch,
        tree: &str,
        new_name: &str,
    ) -> Result<bool, LayerError> {
        if !batch.rename_tree(tree, new_name)? {
            return Ok(false);
        }
        if let Some(layers) = self.indexing_layers(batch, tree)? {
            self.unindexed = Unindexed::Changing;
            batch.delete(INDEXED_TREES, tree.as_bytes())?;
            batch.put(INDEXED_TREES, new_name.as_bytes(), layers.as_bytes())?;
            self.call_hooks(batch, &layers, tree, TreeChange::Renamed(new_name))?;
        }
        Ok(true)
    }

    pub(super) fn set_index_count(
        &mut self,
        batch: &mut Batch,
        tree: &str,
        layer: &str,
        count: usize,
    ) -> Result<(), LayerError> {
        self.unindexed = Unindexed::Changing;
        let before = layers_of(batch, tree)?.unwrap_or_default();
        let mut layers: Vec<&str> = before.split_whitespace().collect();
        layers.retain(|other| *other != layer);
        layers.extend(std::iter::repeat_n(layer, count));
        batch.create_tree(INDEXED_TREES)?;
        if layers.is_empty() {
            batch.delete(INDEXED_TREES, tree.as_bytes())?;
        } else {
            batch.put(INDEXED_TREES, tree.as_bytes(), layers.join(" ").as_bytes())?;
        }
        Ok(())
    }

    #[inline]
    fn indexing_layers(&mut self, batch: &Batch, tree: &str) -> Result<Option<String>, LayerError> {
        match &self.unindexed {
            Unindexed::All => return Ok(None),
            Unindexed::Tree(known) if known == tree => return Ok(None),
            _ if tree.starts_with('$') => return Ok(None),
            Unindexed::Changing => return layers_of(batch, tree),
            Unindexed::Unread | Unindexed::Tree(_) => {}
        }
        if !batch.tree_exists(INDEXED_TREES)? {
            self.unindexed = Unindexed::All;
            return Ok(None);
        }
        let layers = layers_of(batch, tree)?;
        if layers.is_none() {
            self.unindexed = Unindexed::Tree(tree.to_owned());
        }
        Ok(layers)
    }

    fn deleted(
        &mut self,
        batch: &mut Batch,
        layers: &str,
        tree: &str,
        key: &[u8],
        old: &[u8],
    ) -> Result<(), LayerError> {
        self.hooked_bytes += old.len();
        if FailPoints::from_environment().is_set("index_hook_skipped") {
            return Ok(());
        }
        let change = TreeChange::Key {
            key,
            old: Some(old),
            new: None,
        };
        self.call_hooks(batch, layers, tree, change)
    }

    fn call_hooks(
        &mut self,
        batch: &mut Batch,
        layers: &str,
        tree: &str,
        change: TreeChange<'_>,
    ) -> Result<(), LayerError> {
        let mut previous = "";
        for layer in layers.split_whitespace() {
            if layer != previous {
                let result = self.call_hook(batch, layer, tree, change);
                self.takes_long = matches!(result, Err(LayerError::TakesLong));
                result?;
            }
            previous = layer;
        }
        Ok(())
    }

    fn call_hook(
        &mut self,
        batch: &mut Batch,
        layer: &str,
        tree: &str,
        change: TreeChange<'_>,
    ) -> Result<(), LayerError> {
        let Some(&(layer, hook)) = self.hooks.iter().find(|(name, _)| *name == layer) else {
            return Err(no_such_layer(layer));
        };
        let mut has_written = false;
        let mut txn = LayerTxn::new(batch, layer, self, &mut has_written);
        if txn.memory_bytes() > SHORT_BATCH_BYTES {
            txn.may_take_long()?;
        }
        catch_unwind(AssertUnwindSafe(|| hook(&mut txn, tree, change)))
            .unwrap_or_else(|_| Err(panicked(layer)))
    }
}

fn range_too_large(tree: &str) -> LayerError {
    let text = format!(
        "the tree {tree:?} has an index, so one range delete may cover {MAX_RANGE_KEYS} keys and \
         {MAX_RANGE_BYTES} bytes; delete the range in parts, as `calamus del` does; nothing was changed"
    );
    TxnError::invalid(reason::TXN_TOO_LARGE, text).into()
}
