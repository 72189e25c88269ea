//! Previous values for watches. The journal lists only new values, so a tree that keeps the old
//! ones has them written too.
//!
//! | key in `$previous` | value |
//! | --- | --- |
//! | `t` and the name of a tree that keeps them | empty |
//! | `v` and the version of an old value, big endian; 0 for a missing key | that value |
//!
//! A `v` key is put and deleted again directly before the change that replaces its value. So the
//! record carries it to every node, and no tree holds it afterwards. `Keepers` makes these three
//! writes together, and an error in any of them fails the transaction. Watchers never get the
//! changes of `$previous` itself.

use std::collections::HashMap;

use calamus_disk::ids::TxnId;
use calamus_engine::ReadTxn;
use calamus_engine::replica::feed::{Change, ChangeKind, ChangedValue, FrameChanges};
use calamus_engine::tree::btree::{Entry, ReadError};
use calamus_engine::txn::{Batch, BatchError};

/// The system tree that names the trees which keep previous values.
pub const TREE: &str = "$previous";

/// Puts and deletes in the trees of clients. It caches which trees keep previous values, for one
/// batch.
///
/// Only a batch's own transactions can change that set, or roll a change back. So the cache is off
/// from the first such change to the end of the batch, and needs no other care.
#[derive(Default)]
pub(crate) enum Keepers {
    #[default]
    Unread,
    NoTrees,
    Known(HashMap<String, bool>),
    Changing,
}

fn setting_key(tree: &str) -> Vec<u8> {
    [b"t", tree.as_bytes()].concat()
}

/// Whether a tree keeps previous values.
///
/// # Errors
/// If a page cannot be read.
pub fn are_kept(state: &ReadTxn, tree: &str) -> Result<bool, ReadError> {
    Ok(state.get(TREE, &setting_key(tree))?.is_some())
}

impl Keepers {
    /// Sets whether a tree keeps previous values. Returns whether that is a change.
    pub(crate) fn set(
        &mut self,
        batch: &mut Batch,
        tree: &str,
        keep: bool,
    ) -> Result<bool, BatchError> {
        *self = Self::Changing;
        if self.keeps(batch, tree)? == keep {
            return Ok(false);
        }
        if keep {
            batch.create_tree(TREE)?;
            batch.put(TREE, &setting_key(tree), &[])?;
        } else {
            batch.delete(TREE, &setting_key(tree))?;
            if batch.tree_info(TREE)?.is_some_and(|info| info.entries == 0) {
                batch.drop_tree(TREE)?;
            }
        }
        Ok(true)
    }

    /// As [`Batch::put`].
    pub(crate) fn put(
        &mut self,
        batch: &mut Batch,
        tree: &str,
        key: &[u8],
        value: &[u8],
    ) -> Result<Option<TxnId>, BatchError> {
        if self.keeps(batch, tree)? {
            let old = copy(batch.get(tree, key)?)?;
            note(batch, old.unwrap_or_default())?;
        }
        batch.put(tree, key, value)
    }

    /// As [`Batch::delete`].
    pub(crate) fn delete(
        &mut self,
        batch: &mut Batch,
        tree: &str,
        key: &[u8],
    ) -> Result<Option<TxnId>, BatchError> {
        if let Some(old) = copy(self.kept_entry(batch, tree, key)?)? {
            note(batch, old)?;
        }
        batch.delete(tree, key)
    }

    /// The entry that a delete of this key would write to the record.
    pub(crate) fn kept_entry<'a>(
        &mut self,
        batch: &'a Batch,
        tree: &str,
        key: &[u8],
    ) -> Result<Option<Entry<'a>>, BatchError> {
        if !self.keeps(batch, tree)? {
            return Ok(None);
        }
        match batch.get(tree, key) {
            // A key of a multi-value tree may be of any size.
            Err(BatchError::Read(ReadError::OtherKind(_))) => Ok(None),
            found => found,
        }
    }

    fn keeps(&mut self, batch: &Batch, tree: &str) -> Result<bool, BatchError> {
        if matches!(self, Self::Unread) {
            *self = if batch.tree_exists(TREE)? {
                Self::Known(HashMap::new())
            } else {
                Self::NoTrees
            };
        }
        let read = || {
            batch
                .get(TREE, &setting_key(tree))
                .map(|found| found.is_some())
        };
        match self {
            Self::NoTrees => Ok(false),
            Self::Known(known) => match known.get(tree) {
                Some(keeps) => Ok(*keeps),
                None => {
                    let keeps = read()?;
                    known.insert(tree.to_owned(), keeps);
                    Ok(keeps)
                }
            },
            Self::Unread | Self::Changing => read(),
        }
    }
}

fn copy(entry: Option<Entry<'_>>) -> Result<Option<(u64, Vec<u8>)>, ReadError> {
    let Some(entry) = entry else {
        return Ok(None);
    };
    Ok(Some((entry.version.0, entry.value.to_vec()?)))
}

fn note(batch: &mut Batch, (version, value): (u64, Vec<u8>)) -> Result<(), BatchError> {
    let key = [&b"v"[..], &version.to_be_bytes()].concat();
    batch.put(TREE, &key, &value)?;
    batch.delete(TREE, &key)?;
    Ok(())
}

/// The version and value that `changes[at]` replaced, if its tree kept them. Version 0 stands for a
/// missing key.
///
/// # Panics
/// If `changes` are not from `frame`, or `at` exceeds their number.
#[must_use]
pub fn before<'a>(
    frame: &FrameChanges,
    changes: &'a [Change],
    at: usize,
) -> Option<(u64, &'a ChangedValue)> {
    let noted = &changes[at.checked_sub(2)?];
    let ChangeKind::Put { key, value } = &noted.kind else {
        return None;
    };
    let version = key.strip_prefix(b"v")?;
    if frame.trees()[usize::from(noted.tree)] != TREE {
        return None;
    }
    Some((u64::from_be_bytes(version.try_into().ok()?), value))
}
