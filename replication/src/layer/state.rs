//! Reads that work alike on a snapshot and in an open transaction.

use calamus_engine::ReadTxn;
use calamus_engine::tree::btree::{Cursor, Entry, PageSource};
use calamus_engine::txn::{Batch, BatchPages, TreeInfo};

use super::LayerError;

/// A [`ReadTxn`] or a [`Batch`], so that one function answers a query on any node and inside a
/// transaction. [`LayerTxn::state`](super::LayerTxn::state) gives the batch.
///
/// # Errors
/// Each method fails if a page cannot be read.
pub trait State {
    /// What its cursors read.
    type Pages: PageSource;

    /// The entry of a key, or `None` if the key or its tree is missing.
    fn get(&self, tree: &str, key: &[u8]) -> Result<Option<Entry<'_>>, LayerError>;

    /// A cursor, or `None` if the tree is missing.
    fn cursor(&self, tree: &str) -> Result<Option<Cursor<'_, Self::Pages>>, LayerError>;

    /// The kind and size of a tree, or `None` if it is missing.
    fn tree_info(&self, tree: &str) -> Result<Option<TreeInfo>, LayerError>;

    /// The format in page 0. Layers ask the [version](crate::version) instead.
    #[doc(hidden)]
    fn format(&self) -> Result<u32, LayerError> {
        Ok(calamus_engine::txn::format::FIRST)
    }

    /// A copy of the value of a key.
    fn value(&self, tree: &str, key: &[u8]) -> Result<Option<Vec<u8>>, LayerError> {
        match self.get(tree, key)? {
            Some(entry) => Ok(Some(entry.value.to_vec()?)),
            None => Ok(None),
        }
    }
}

macro_rules! implement {
    ($state:ty, $pages:ty) => {
        impl State for $state {
            type Pages = $pages;

            fn format(&self) -> Result<u32, LayerError> {
                Ok(<$state>::format(self)?)
            }

            fn get(&self, tree: &str, key: &[u8]) -> Result<Option<Entry<'_>>, LayerError> {
                Ok(<$state>::get(self, tree, key)?)
            }

            fn cursor(&self, tree: &str) -> Result<Option<Cursor<'_, $pages>>, LayerError> {
                Ok(<$state>::cursor(self, tree)?)
            }

            fn tree_info(&self, tree: &str) -> Result<Option<TreeInfo>, LayerError> {
                Ok(<$state>::tree_info(self, tree)?)
            }
        }
    };
}

implement!(ReadTxn, ReadTxn);
implement!(Batch, BatchPages);
