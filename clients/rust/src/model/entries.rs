//! What reads return.

use std::time::Duration;

use bytes::Bytes;
use calamus_proto::v1::{self, Entry, ReadPoint};

use crate::model::position::Position;

/// An entry of a tree.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyValue {
    /// The key.
    pub key: Bytes,
    /// The value; empty in a scan of keys only.
    pub value: Bytes,
    /// The id of the transaction that last wrote the key.
    pub version: u64,
}

/// The state that a read saw.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReadInfo {
    /// The newest visible transaction. A watch can start from here.
    pub position: Position,
    /// The time since the node last knew that it was up to date; zero for a linearizable read.
    pub age: Duration,
    /// The name of the node that served the read.
    pub node: String,
}

#[doc(hidden)]
impl From<Entry> for KeyValue {
    fn from(entry: Entry) -> KeyValue {
        KeyValue {
            key: entry.key,
            value: entry.value,
            version: entry.version,
        }
    }
}

impl From<ReadPoint> for ReadInfo {
    fn from(point: ReadPoint) -> ReadInfo {
        let position = Position {
            timeline: point.timeline,
            ..Position::after_txn(point.txn_id)
        };
        ReadInfo {
            position,
            age: Duration::from_micros(point.age_micros),
            node: point.node,
        }
    }
}

/// A key of a multi-value tree, with some of its values.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyValues {
    /// The key.
    pub key: Bytes,
    /// The values that were read.
    pub values: Vec<Bytes>,
    /// The number of all its values; 0 if the key does not exist.
    pub count: u64,
    /// The id of the transaction that last changed the key; 0 if the key does not exist.
    pub version: u64,
}

#[doc(hidden)]
impl From<v1::KeyValues> for KeyValues {
    fn from(found: v1::KeyValues) -> KeyValues {
        KeyValues {
            key: found.key,
            values: found.values,
            count: found.count,
            version: found.version,
        }
    }
}
