//! The replicated state of a scheduled target: a [`Record`] as JSON in the tree `$backup`, keyed by
//! the target's name.
//!
//! Every update is guarded by the version that was read, so no node overwrites a change that it has
//! not seen. Unknown fields are ignored and missing fields have defaults, so different releases can
//! share a record.

use calamus_engine::ReadTxn;
use calamus_engine::replica::Engine;
use calamus_host::peer::clock;
use calamus_proto::v1::guard::Condition;
use calamus_proto::v1::operation::Kind;
use calamus_proto::v1::version_compare::Operator;
use calamus_proto::v1::{
    Consistency, Guard, Operation, Put, ScheduledBackup, TxnRequest, VersionCompare,
};
use calamus_replication::error::TxnError;
use calamus_replication::{Node, disk_reads};
use serde::{Deserialize, Serialize};

#[doc(hidden)]
#[deprecated(note = "use `Claim` and `VersionedRecord`")]
pub use self::{Claim as Running, VersionedRecord as Known};
use super::notes;

const TREE: &str = "$backup";

/// The state of one target. Times are in microseconds since 1970, by the clock of the node that
/// wrote them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    /// The cluster that wrote the record.
    pub cluster_id: String,
    /// The current claim, if a backup is running.
    pub running: Option<Claim>,
    /// When the newest full backup began.
    pub full_micros: Option<u64>,
    /// When the newest backup began.
    pub success_micros: Option<u64>,
    /// The node that took the newest backup.
    pub made_by: String,
    /// When the last attempt failed; 0 if it did not.
    pub failed_micros: u64,
    /// The error of that attempt.
    pub error: String,
}

/// A node's claim to take the next backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Claim {
    /// The node's raft id.
    pub raft_id: u64,
    /// The node's name.
    pub name: String,
    /// The number of renewals. Each one changes the record, which shows that the node is alive.
    pub renewed: u64,
}

/// A record with the version at which it was read.
#[derive(Clone, Debug, Default)]
pub struct VersionedRecord {
    /// The record.
    pub record: Record,
    /// The txn id of its last write; 0 if the entry does not exist.
    pub version: u64,
}

impl VersionedRecord {
    /// Reads this node's local copy of a target's record. Returns `None` if the read fails.
    pub async fn read(node: &Node, target: &str) -> Option<Self> {
        let (txn, _) = node.read(Consistency::Local).await.ok()?;
        let target = target.to_owned();
        disk_reads::read(node, move |node| Self::read_in(node, &txn, &target)).await
    }

    fn read_in(node: &Node, txn: &ReadTxn, target: &str) -> Option<Self> {
        let cluster_id = node.engine().identity().cluster_id.to_string();
        let entry = txn.get(TREE, target.as_bytes()).ok()?;
        let Some(entry) = entry else {
            return Some(Self {
                record: fresh(cluster_id),
                version: 0,
            });
        };
        let version = entry.version.0;
        let record =
            decode(&entry.value.to_vec().ok()?).filter(|record| record.cluster_id == cluster_id);
        Some(Self {
            record: record.unwrap_or_else(|| fresh(cluster_id)),
            version,
        })
    }

    /// Replaces the record if its version is unchanged. Returns the new version, or `None` after a
    /// concurrent update.
    ///
    /// # Errors
    /// If the transaction failed or its outcome is unknown. The next read shows the result.
    pub async fn replace(
        &self,
        node: &Node,
        target: &str,
        record: Record,
    ) -> Result<Option<Self>, TxnError> {
        let key = bytes::Bytes::copy_from_slice(target.as_bytes());
        let unchanged = VersionCompare {
            operator: Operator::Equal.into(),
            version: self.version,
        };
        let guard = Guard {
            tree: TREE.to_owned(),
            key: key.clone(),
            condition: Some(Condition::Version(unchanged)),
        };
        let value = serde_json::to_vec(&record)
            .expect("strings and numbers are always JSON")
            .into();
        let put = Put {
            tree: TREE.to_owned(),
            key,
            value,
            tree_must_exist: false,
        };
        let request = TxnRequest {
            guards: vec![guard],
            operations: vec![Operation {
                kind: Some(Kind::Put(put)),
            }],
            ..TxnRequest::default()
        };

        let response = node.system_txn(notes::counted(node, request)).await?;
        if !response.guards_held {
            return Ok(None);
        }
        debug_assert!(
            response.txn_id > self.version,
            "each change of a record gives it a later version"
        );
        Ok(Some(Self {
            record,
            version: response.txn_id,
        }))
    }
}

/// The record in this node's applied state, however old that is.
pub(crate) fn local(engine: &Engine, target: &str) -> Record {
    let value = engine
        .read()
        .get(TREE, target.as_bytes())
        .ok()
        .flatten()
        .and_then(|entry| entry.value.to_vec().ok());
    let cluster_id = engine.identity().cluster_id.to_string();
    value
        .and_then(|value| decode(&value))
        .filter(|record| record.cluster_id == cluster_id)
        .unwrap_or_default()
}

fn fresh(cluster_id: String) -> Record {
    Record {
        cluster_id,
        ..Record::default()
    }
}

fn decode(bytes: &[u8]) -> Option<Record> {
    serde_json::from_slice(bytes).ok()
}

/// The state of all targets, for the cluster status. Unreadable records are omitted.
pub async fn all(node: &Node) -> Vec<ScheduledBackup> {
    let Ok((txn, _)) = node.read(Consistency::Local).await else {
        return Vec::new();
    };
    disk_reads::read(node, move |node| all_in(node, &txn)).await
}

fn all_in(node: &Node, txn: &ReadTxn) -> Vec<ScheduledBackup> {
    let cluster_id = node.engine().identity().cluster_id.to_string();
    let mut found = Vec::new();
    let Ok(Some(mut cursor)) = txn.cursor(TREE) else {
        return found;
    };

    let mut at_entry = cursor.first();
    while let Ok(true) = at_entry {
        let record = cursor
            .value()
            .to_vec()
            .ok()
            .and_then(|value| decode(&value));
        if let Some(record) = record
            && record.cluster_id == cluster_id
        {
            let target = String::from_utf8_lossy(cursor.key()).into_owned();
            found.push(to_message(target, record, node.wall_clock().micros()));
        }
        at_entry = cursor.next();
    }
    found
}

fn to_message(target: String, record: Record, now_micros: u64) -> ScheduledBackup {
    let seconds = |micros: u64| micros / 1_000_000;
    let age = |since: u64| clock::age(since, now_micros).map(|age| age.as_secs());
    ScheduledBackup {
        target,
        running_on: record
            .running
            .map(|running| running.name)
            .unwrap_or_default(),
        last_success_at: record.success_micros.map(seconds),
        age_seconds: record.success_micros.and_then(age),
        last_full_at: record.full_micros.map(seconds),
        made_by: record.made_by,
        error: record.error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes_with_missing_and_unknown_fields() {
        let record = Record {
            cluster_id: "c".to_owned(),
            running: Some(Claim {
                raft_id: 7,
                name: "n2".to_owned(),
                renewed: 3,
            }),
            success_micros: Some(5),
            ..Record::default()
        };
        let text = r#"{"cluster_id":"c","running":{"raft_id":7,"name":"n2","renewed":3},"full_micros":null,"success_micros":5,"made_by":"","failed_micros":0,"error":""}"#;
        assert_eq!(serde_json::to_string(&record).unwrap(), text);
        assert_eq!(decode(text.as_bytes()), Some(record));
        let other = decode(br#"{"cluster_id":"c","running":{"raft_id":7},"to_come":1}"#).unwrap();
        assert_eq!(other.running.map(|running| running.raft_id), Some(7));
        assert_eq!(decode(b"{"), None);
    }
}
