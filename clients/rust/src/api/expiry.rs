//! Keys that expire.

use std::time::Duration;

use calamus_proto::v1::extension::Kind as Extension;
use calamus_proto::v1::{self, operation_result};
use prost::Message;
use tonic::Code;

use crate::api::tree::Tree;
use crate::api::txn::{Op, Txn};
use crate::model::committed::Committed;
use crate::model::key_range::copy;
use crate::model::outcome::{Failure, ReadError, TxnError};
use crate::model::time::millis;

/// How long a key still lives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Lifetime {
    /// The key does not exist.
    Missing,
    /// It has no lifetime. It may still be bound to a lease.
    Endless,
    /// It lives at least this much longer, unless it is written.
    Remaining(Duration),
}

impl Op {
    /// Writes a value that is deleted after `ttl`, which is 1 ms to ten years. That happens never
    /// earlier, and usually within seconds. A later put ends the lifetime, and an add keeps it.
    pub fn put_expiring(
        tree: impl Into<String>,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        ttl: Duration,
    ) -> Op {
        let mut expiring = v1::PutExpiring::default();
        expiring.put = Some(v1::Put {
            tree: tree.into(),
            key: copy(key),
            value: copy(value),
            tree_must_exist: false,
        });
        expiring.ttl_ms = millis(ttl);
        Op(Extension::PutExpiring(expiring).into())
    }

    /// As [`Op::add`]. The key gets the lifetime `ttl` unless it has one.
    pub fn add_expiring(
        tree: impl Into<String>,
        key: impl AsRef<[u8]>,
        amount: i64,
        ttl: Duration,
    ) -> Op {
        let mut expiring = v1::AddExpiring::default();
        expiring.add = Some(v1::Add {
            tree: tree.into(),
            key: copy(key),
            amount,
        });
        expiring.ttl_ms = millis(ttl);
        Op(Extension::AddExpiring(expiring).into())
    }
}

impl Tree {
    /// Runs one [`Op::put_expiring`].
    ///
    /// # Errors
    /// As [`Tree::put`].
    pub async fn put_expiring(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        ttl: Duration,
    ) -> Result<Committed, TxnError> {
        let put = Op::put_expiring(&self.name, key, value, ttl);
        self.client.txn(Txn::new().then(put)).await
    }

    /// Asks the leader how long a key still lives.
    ///
    /// # Errors
    /// If the key or the tree's name is invalid, or no leader answers within the deadline.
    pub async fn lifetime(&self, key: impl AsRef<[u8]>) -> Result<Lifetime, ReadError> {
        let get = v1::GetOperation {
            tree: self.name.clone(),
            key: copy(key),
        };
        let txn = Txn::new()
            .then(Op(Extension::GetLifetime(get).into()))
            .idempotent();
        let done = self
            .client
            .txn(txn)
            .await
            .map_err(|error| ReadError(error.failure().clone()))?;
        if let Some(operation_result::Kind::Layer(result)) = done.raw_result(0)
            && let Ok(found) = v1::Lifetime::decode(&result.response[..])
        {
            return Ok(match found.remaining_ms {
                Some(millis) => Lifetime::Remaining(Duration::from_millis(millis)),
                None if found.exists => Lifetime::Endless,
                None => Lifetime::Missing,
            });
        }
        Err(ReadError(Failure::new(
            "bad_answer",
            "the node's response has no lifetime",
            Code::Unknown,
        )))
    }
}
