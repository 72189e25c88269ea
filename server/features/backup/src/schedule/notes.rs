//! The tree `$backup-care`: JSON values that belong to the schedule, but not into its records. A
//! node of version 0.1.0 would drop them from `$backup`.

use calamus_engine::replica::Engine;
use calamus_proto::v1::operation::Kind;
use calamus_proto::v1::{Operation, Put, TxnRequest};
use calamus_replication::Node;
use calamus_replication::error::TxnError;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::rest;

pub(super) const TREE: &str = "$backup-care";

/// The value in this node's applied state; `None` if it is missing or unreadable.
pub(super) fn read<T: DeserializeOwned>(engine: &Engine, key: &str) -> Option<T> {
    let snapshot = engine.read();
    let entry = snapshot.get(TREE, key.as_bytes()).ok()??;
    serde_json::from_slice(&entry.value.to_vec().ok()?).ok()
}

/// Replaces a value.
pub(super) async fn write(node: &Node, key: &str, value: &impl Serialize) -> Result<(), TxnError> {
    let value = serde_json::to_vec(value)
        .expect("strings and numbers are always JSON")
        .into();
    let put = Put {
        tree: TREE.to_owned(),
        key: key.to_owned().into(),
        value,
        tree_must_exist: false,
    };
    let request = TxnRequest {
        operations: vec![Operation {
            kind: Some(Kind::Put(put)),
        }],
        ..TxnRequest::default()
    };
    node.system_txn(rest::counted(node, request))
        .await
        .map(drop)
}
