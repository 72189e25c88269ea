//! The low-level API, which takes and returns generated protocol messages, and takes owned bytes
//! without copying them.
//!
//! The documented API is built on it, and Calamus's own tools use it. It is hidden because a new
//! major version of prost or tonic changes its types. Version 0.1.0 released it, so it stays
//! available.

use bytes::Bytes;
use calamus_proto::v1::guard::Condition;
use calamus_proto::v1::operation::Kind;
use calamus_proto::v1::{
    self, DescribeTreesRequest, DescribeTreesResponse, Entry, GetRequest, GetResponse,
    ListTreesRequest, ListTreesResponse, Range, SeenTxn, TxnRequest, operation_result,
};

use crate::api::client::Client;
use crate::api::txn::{Guard, Op, Txn};
use crate::model::committed::Committed;
use crate::model::options::ReadAs;
use crate::model::outcome::{ReadError, TxnError};
use crate::retries::call::rpc;
use crate::transport::connections::Connection;

#[doc(hidden)]
impl Client {
    pub async fn put(
        &self,
        tree: impl Into<String>,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<Committed, TxnError> {
        self.txn(Txn::new().put(tree, key, value)).await
    }

    pub async fn delete(
        &self,
        tree: impl Into<String>,
        key: impl Into<Bytes>,
    ) -> Result<Committed, TxnError> {
        self.txn(Txn::new().delete(tree, key)).await
    }

    pub async fn get(
        &self,
        tree: impl Into<String>,
        key: impl Into<Bytes>,
    ) -> Result<Option<Entry>, ReadError> {
        Ok(self.get_with(tree, key, ReadAs::default()).await?.entry)
    }

    pub async fn get_with(
        &self,
        tree: impl Into<String>,
        key: impl Into<Bytes>,
        read: impl Into<ReadAs>,
    ) -> Result<GetResponse, ReadError> {
        let ReadAs {
            consistency,
            at_least,
        } = read.into();
        let tree = tree.into();
        let key = key.into();
        let consistency = consistency.into();
        let request = GetRequest {
            tree,
            key,
            consistency,
            at_least: Some(at_least),
        };
        let call = |node: Connection, _| {
            let request = request.clone();
            async move {
                let got = node.get(request, self.open_stream).await?;
                Ok((node, got))
            }
        };
        let (_, response) = self
            .retrier
            .read_recent(call, |(node, got)| {
                (node.address(), got.read_point.as_ref())
            })
            .await?;
        Ok(response)
    }

    pub async fn trees(
        &self,
        read: impl Into<ReadAs>,
        include_system: bool,
    ) -> Result<ListTreesResponse, ReadError> {
        let ReadAs {
            consistency,
            at_least,
        } = read.into();
        let request = ListTreesRequest {
            consistency: consistency.into(),
            include_system,
            at_least: Some(at_least),
        };
        self.retrier.read(rpc!(kv.list_trees, request)).await
    }

    /// As [`Self::trees`], with bytes and depths. A node of version 0.1.0 answers UNIMPLEMENTED.
    pub async fn describe_trees(
        &self,
        read: ReadAs,
        include_system: bool,
    ) -> Result<DescribeTreesResponse, ReadError> {
        let ReadAs {
            consistency,
            at_least,
        } = read;
        let list = Some(ListTreesRequest {
            consistency: consistency.into(),
            include_system,
            at_least: Some(at_least),
        });
        self.retrier
            .read(rpc!(kv.describe_trees, DescribeTreesRequest { list }))
            .await
    }
}

#[doc(hidden)]
impl Txn {
    pub fn from_request(request: TxnRequest) -> Txn {
        Txn {
            request,
            ..Txn::default()
        }
    }

    #[must_use]
    pub fn request(&self) -> &TxnRequest {
        &self.request
    }

    #[must_use]
    pub fn guard_exists(self, tree: impl Into<String>, key: impl Into<Bytes>) -> Txn {
        self.guard(tree, key, Condition::Exists(true))
    }

    #[must_use]
    pub fn guard_missing(self, tree: impl Into<String>, key: impl Into<Bytes>) -> Txn {
        self.guard(tree, key, Condition::Exists(false))
    }

    #[must_use]
    pub fn guard_value(
        self,
        tree: impl Into<String>,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Txn {
        self.guard(tree, key, Condition::ValueEquals(value.into()))
    }

    fn guard(self, tree: impl Into<String>, key: impl Into<Bytes>, condition: Condition) -> Txn {
        self.when(Guard(v1::Guard {
            tree: tree.into(),
            key: key.into(),
            condition: Some(condition),
        }))
    }

    #[must_use]
    pub fn put(
        self,
        tree: impl Into<String>,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Txn {
        let tree = tree.into();
        let key = key.into();
        let value = value.into();
        self.operation(Kind::Put(v1::Put {
            tree,
            key,
            value,
            tree_must_exist: false,
        }))
    }

    #[must_use]
    pub fn put_existing_tree(
        self,
        tree: impl Into<String>,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Txn {
        let tree = tree.into();
        let key = key.into();
        let value = value.into();
        self.operation(Kind::Put(v1::Put {
            tree,
            key,
            value,
            tree_must_exist: true,
        }))
    }

    #[must_use]
    pub fn delete(self, tree: impl Into<String>, key: impl Into<Bytes>) -> Txn {
        self.operation(Kind::Delete(v1::Delete {
            tree: tree.into(),
            key: key.into(),
        }))
    }

    #[must_use]
    pub fn delete_range(self, tree: impl Into<String>, range: Range) -> Txn {
        self.operation(Kind::DeleteRange(v1::DeleteRange {
            tree: tree.into(),
            range: Some(range),
        }))
    }

    #[must_use]
    pub fn get(self, tree: impl Into<String>, key: impl Into<Bytes>) -> Txn {
        self.operation(Kind::Get(v1::GetOperation {
            tree: tree.into(),
            key: key.into(),
        }))
    }

    #[must_use]
    pub fn scan(self, tree: impl Into<String>, range: Range, limit: u32, reverse: bool) -> Txn {
        self.operation(Kind::Scan(v1::ScanOperation {
            tree: tree.into(),
            range: Some(range),
            limit,
            reverse,
        }))
    }

    #[must_use]
    pub fn add(self, tree: impl Into<String>, key: impl Into<Bytes>, amount: i64) -> Txn {
        self.operation(Kind::Add(v1::Add {
            tree: tree.into(),
            key: key.into(),
            amount,
        }))
    }

    #[must_use]
    pub fn put_next(
        self,
        tree: impl Into<String>,
        prefix: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Txn {
        let tree = tree.into();
        let prefix = prefix.into();
        let value = value.into();
        self.operation(Kind::PutNext(v1::PutNext {
            tree,
            prefix,
            value,
        }))
    }

    #[must_use]
    pub fn create_tree(self, tree: impl Into<String>) -> Txn {
        self.operation(Kind::CreateTree(v1::CreateTree { tree: tree.into() }))
    }

    #[must_use]
    pub fn drop_tree(self, tree: impl Into<String>) -> Txn {
        self.operation(Kind::DropTree(v1::DropTree { tree: tree.into() }))
    }

    fn operation(self, kind: Kind) -> Txn {
        self.then(Op(kind))
    }
}

#[doc(hidden)]
impl Committed {
    #[must_use]
    pub fn seen(&self) -> SeenTxn {
        SeenTxn {
            txn_id: self.txn_id,
            timeline: self.timeline,
        }
    }

    pub fn entries(&self, operation: usize) -> Option<&[Entry]> {
        let operation_result::Kind::Scan(scan) = self.raw_result(operation)? else {
            return None;
        };
        Some(&scan.entries)
    }
}
