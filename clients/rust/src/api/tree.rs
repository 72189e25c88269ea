//! Reads and single writes on one tree.

use calamus_proto::v1::{CountRequest, TreeInfo};

use crate::api::client::Client;
use crate::api::delete::RangeDelete;
use crate::api::scan::{Scan, ScanOptions};
use crate::api::txn::{Op, Txn};
use crate::api::watch::{Watch, WatchFrom, WatchOptions};
use crate::model::committed::Committed;
use crate::model::entries::{KeyValue, ReadInfo};
use crate::model::key_range::{KeyRange, copy};
use crate::model::options::ReadAs;
use crate::model::outcome::{ReadError, TxnError};
use crate::model::position::Position;
use crate::retries::call::rpc;

/// A named, sorted map of byte keys to byte values. Created by [`Client::tree`].
#[derive(Clone, Debug)]
pub struct Tree {
    pub(crate) client: Client,
    pub(crate) name: String,
    pub(crate) read: ReadAs,
}

/// The name and size of a tree.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TreeStats {
    /// The tree's name.
    pub name: String,
    /// The number of entries.
    pub entries: u64,
    /// The number of pages, of 8 KiB each.
    pub pages: u64,
}

impl Client {
    /// Returns a handle to a tree, without contacting the cluster. The first put creates the tree.
    pub fn tree(&self, name: impl Into<String>) -> Tree {
        Tree {
            client: self.clone(),
            name: name.into(),
            read: ReadAs::linearizable(),
        }
    }

    /// Lists the trees, except the system trees (`$...`).
    ///
    /// # Errors
    /// If no node responds within the deadline.
    pub async fn list_trees(&self) -> Result<Vec<TreeStats>, ReadError> {
        let trees = self.trees(ReadAs::linearizable(), false).await?.trees;
        let stats = |tree: TreeInfo| TreeStats {
            name: tree.name,
            entries: tree.entries,
            pages: tree.pages,
        };
        Ok(trees.into_iter().map(stats).collect())
    }
}

impl Tree {
    /// Returns a handle whose reads skip the quorum round and may be stale. Reads are linearizable
    /// by default.
    ///
    /// With `at_least`, a read waits until a node has applied that position, or the deadline
    /// expires. Pass [`Committed::position`] to read your own write, or [`ReadInfo::position`] to
    /// never see older data than before.
    #[must_use]
    pub fn local(&self, at_least: Option<Position>) -> Tree {
        Tree {
            read: ReadAs::local_from(at_least),
            ..self.clone()
        }
    }

    /// Reads one key.
    ///
    /// # Errors
    /// If the tree does not exist, the request is invalid, or no node responds within the deadline.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<KeyValue>, ReadError> {
        Ok(self.get_with_info(key).await?.0)
    }

    /// Reads one key, and reports which state the read saw.
    ///
    /// # Errors
    /// As [`Tree::get`].
    pub async fn get_with_info(
        &self,
        key: impl AsRef<[u8]>,
    ) -> Result<(Option<KeyValue>, ReadInfo), ReadError> {
        let response = self
            .client
            .get_with(&self.name, copy(key), self.read)
            .await?;
        Ok((
            response.entry.map(KeyValue::from),
            response.read_point.unwrap_or_default().into(),
        ))
    }

    /// Reads a range from one snapshot. Set options on the result, then await it.
    pub fn scan(&self, range: impl Into<KeyRange>) -> Scan {
        let options = ScanOptions {
            range: range.into().0,
            read: self.read,
            ..ScanOptions::default()
        };
        Scan {
            client: self.client.clone(),
            tree: self.name.clone(),
            options,
            limit: None,
        }
    }

    /// Counts the keys of a range, without reading them.
    ///
    /// # Errors
    /// As [`Tree::get`].
    pub async fn count(&self, range: impl Into<KeyRange>) -> Result<u64, ReadError> {
        let consistency = self.read.consistency.into();
        let at_least = Some(self.read.at_least);
        let request = CountRequest {
            tree: self.name.clone(),
            range: Some(range.into().0),
            consistency,
            at_least,
        };
        let call = rpc!(ranges.count, request.clone());
        let response = self.client.retrier.read_unhedged(call).await?;
        Ok(response.keys)
    }

    /// Writes one value. It is not retried after an unknown outcome: see [`Txn::idempotent`] and
    /// [`crate::Session`].
    ///
    /// # Errors
    /// As [`Client::txn`].
    pub async fn put(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<Committed, TxnError> {
        self.client
            .txn(Txn::new().then(Op::put(&self.name, key, value)))
            .await
    }

    /// Deletes one key, if it exists.
    ///
    /// # Errors
    /// As [`Client::txn`].
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<Committed, TxnError> {
        self.client
            .txn(Txn::new().then(Op::delete(&self.name, key)))
            .await
    }

    /// Deletes a range of any size without blocking other writers:
    /// `tree.delete_range(.."2020").finish().await?`.
    ///
    /// The delete runs in key order, in transactions of about 10 ms each, so it is not atomic.
    /// Readers see the range shrink, and keys written to it meanwhile may be deleted too.
    /// [`Op::delete_range`] is the atomic alternative.
    pub fn delete_range(&self, range: impl Into<KeyRange>) -> RangeDelete {
        self.client.delete_range(&self.name, range.into().0)
    }

    /// Watches the committed changes to a range of keys, and to the tree as a whole.
    pub fn watch(&self, range: impl Into<KeyRange>, from: WatchFrom) -> Watch {
        let options = WatchOptions {
            from,
            range: range.into().0,
            ..WatchOptions::default()
        };
        self.client.watch(&self.name, options)
    }
}
