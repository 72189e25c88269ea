//! The two kinds of write transaction: [`Txn`] for closures, and [`WriteTxn`], which its owner
//! commits.

use std::ops::{Deref, DerefMut, RangeBounds};

use calamus_disk::ids::TxnId;

use super::committer::{Committer, Entered};
use super::{Durability, WriteError};
use crate::txn::{
    Batch, BatchError, BatchPages, DropProgress, Reserved, Savepoint, Tree, byte_bounds,
};

/// The transaction that [`Database::transact`](super::Database::transact) passes to its closure.
///
/// The closure cannot commit or end it, and gets only read access to the underlying [`Batch`].
///
/// The closure may handle an invalid argument, such as a missing tree, and continue. A write that
/// hits a size limit or an unreadable page may be half done. The whole transaction then fails with
/// that error, whatever the closure returns. After such an error, [`Self::tree`] fails too, but
/// direct reads of the batch may see the half-done write.
pub struct Txn<'a> {
    batch: &'a mut Batch,
    /// The error of a write that may be half done.
    failure: Option<BatchError>,
}

impl Txn<'_> {
    pub(super) fn run<R>(
        batch: &mut Batch,
        work: impl FnOnce(&mut Txn<'_>) -> R,
    ) -> Result<R, BatchError> {
        let mut txn = Txn {
            batch,
            failure: None,
        };
        let result = work(&mut txn);
        match txn.failure {
            Some(error) => Err(error),
            None => Ok(result),
        }
    }

    fn write<'t, T>(
        &'t mut self,
        write: impl FnOnce(&'t mut Batch) -> Result<T, BatchError>,
    ) -> Result<T, WriteError> {
        self.check()?;
        write(self.batch).map_err(|error| {
            if error.is_of_size() || matches!(error, BatchError::Read(_)) {
                self.failure = Some(error.clone());
            }
            error.into()
        })
    }

    fn check(&self) -> Result<(), BatchError> {
        match &self.failure {
            Some(error) => Err(error.clone()),
            None => Ok(()),
        }
    }

    /// Opens a tree for reading. The view includes the transaction's own writes.
    pub fn tree(&self, name: &str) -> Result<Tree<'_, BatchPages>, WriteError> {
        self.check()?;
        Ok(self.batch.tree(name)?)
    }

    /// Creates an empty plain tree. Returns `false` if it already exists.
    pub fn create_tree(&mut self, tree: &str) -> Result<bool, WriteError> {
        self.write(|batch| batch.create_tree(tree))
    }

    /// Creates an empty multi-value tree. Returns `false` if it already exists.
    pub fn create_multi_tree(&mut self, tree: &str) -> Result<bool, WriteError> {
        self.write(|batch| batch.create_multi_tree(tree))
    }

    /// Renames a tree. Returns `false` if it does not exist.
    pub fn rename_tree(&mut self, tree: &str, new_name: &str) -> Result<bool, WriteError> {
        self.write(|batch| batch.rename_tree(tree, new_name))
    }

    /// Drops a tree with all its entries. Returns `false` if it does not exist.
    pub fn drop_tree(&mut self, tree: &str) -> Result<bool, WriteError> {
        self.write(|batch| batch.drop_tree(tree))
    }

    /// Frees about `pages` pages of a large tree: see [`Batch::drop_tree_part`].
    pub fn drop_tree_part(&mut self, tree: &str, pages: u64) -> Result<DropProgress, WriteError> {
        self.write(|batch| batch.drop_tree_part(tree, pages))
    }

    /// Inserts or replaces an entry. Returns the version of the replaced entry.
    pub fn put(
        &mut self,
        tree: &str,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<Option<TxnId>, WriteError> {
        self.write(|batch| batch.put(tree, key.as_ref(), value.as_ref()))
    }

    /// Puts a value of `length` zero bytes and returns a writer for it: see
    /// [`Batch::put_reserved`].
    pub fn put_reserved(
        &mut self,
        tree: &str,
        key: impl AsRef<[u8]>,
        length: usize,
    ) -> Result<Reserved<'_>, WriteError> {
        self.write(|batch| batch.put_reserved(tree, key.as_ref(), length))
    }

    /// Deletes a key with all its values. Returns the version of the deleted entry.
    pub fn delete(
        &mut self,
        tree: &str,
        key: impl AsRef<[u8]>,
    ) -> Result<Option<TxnId>, WriteError> {
        self.write(|batch| batch.delete(tree, key.as_ref()))
    }

    /// Deletes the keys in a range and returns their number.
    pub fn delete_range<K: AsRef<[u8]>>(
        &mut self,
        tree: &str,
        range: impl RangeBounds<K>,
    ) -> Result<u64, WriteError> {
        let (start, end) = byte_bounds(&range);
        self.write(|batch| batch.delete_range(tree, start, end))
    }

    /// Adds a value to a key of a multi-value tree. Returns `false` if the key already has this
    /// value.
    pub fn add(
        &mut self,
        tree: &str,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<bool, WriteError> {
        self.write(|batch| batch.add(tree, key.as_ref(), value.as_ref()))
    }

    /// Removes a value from a key of a multi-value tree. Returns `false` if the value does not
    /// exist.
    pub fn remove_value(
        &mut self,
        tree: &str,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<bool, WriteError> {
        self.write(|batch| batch.remove_value(tree, key.as_ref(), value.as_ref()))
    }

    /// Removes a range of values from a key of a multi-value tree, and returns their number.
    pub fn remove_values<V: AsRef<[u8]>>(
        &mut self,
        tree: &str,
        key: impl AsRef<[u8]>,
        range: impl RangeBounds<V>,
    ) -> Result<u64, WriteError> {
        let (start, end) = byte_bounds(&range);
        self.write(|batch| batch.remove_values(tree, key.as_ref(), start, end))
    }

    /// Creates a savepoint for [`Self::rollback_to`]. Savepoints nest.
    pub fn savepoint(&mut self) -> Savepoint {
        self.batch.savepoint()
    }

    /// Undoes the changes since `savepoint`: see [`Batch::rollback_to`].
    pub fn rollback_to(&mut self, savepoint: Savepoint) -> Result<(), WriteError> {
        self.write(|batch| batch.rollback_to(savepoint))
    }
}

impl Deref for Txn<'_> {
    type Target = Batch;

    fn deref(&self) -> &Batch {
        self.batch
    }
}

/// An open write transaction, with the methods of [`Batch`]. It begins after earlier transactions
/// have committed, and blocks other writers until it ends. Dropping it without [`Self::commit`]
/// rolls it back.
///
/// Beginning a second transaction on the same thread fails with [`WriteError::Nested`].
pub struct WriteTxn<'a> {
    committer: &'a Committer,
    /// `None` once it has ended.
    open: Option<Entered<'a>>,
    durability: Durability,
}

impl<'a> WriteTxn<'a> {
    pub(super) fn begin(
        committer: &'a Committer,
        durability: Durability,
    ) -> Result<Self, WriteError> {
        let mut open = committer.enter(|open| open.batch.is_empty())?;
        open.batch.lend();
        let txn = Self {
            committer,
            open: Some(open),
            durability,
        };
        committer.wait_for_led(txn.open.as_ref().expect("the transaction is open"))?;
        Ok(txn)
    }

    /// Commits the transaction. Returns its id, or `None` if it changed nothing.
    pub fn commit(mut self) -> Result<Option<TxnId>, WriteError> {
        let open = self.open.as_mut().expect("the transaction is open");
        open.batch.take_back()?;
        open.admit()?;

        let open = self.open.take().expect("the transaction is open");
        let (txn_id, group) = open.keep(self.durability);
        self.committer.settle(&group)?;
        Ok(txn_id)
    }

    /// Rolls the transaction back, like dropping it.
    pub fn abort(self) {}
}

impl Drop for WriteTxn<'_> {
    fn drop(&mut self) {
        if let Some(open) = self.open.take() {
            open.abort();
        }
    }
}

impl Deref for WriteTxn<'_> {
    type Target = Batch;

    fn deref(&self) -> &Batch {
        &self.open.as_ref().expect("the transaction is open").batch
    }
}

impl DerefMut for WriteTxn<'_> {
    fn deref_mut(&mut self) -> &mut Batch {
        &mut self.open.as_mut().expect("the transaction is open").batch
    }
}
