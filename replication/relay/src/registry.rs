//! The tree `$relay`. It lists the stand-by nodes and the revoked and allowed names of replicas.
//!
//! | key | value |
//! | --- | --- |
//! | `standby/NAME` | an encoded [`Standby`] |
//! | `unfenced/NAME/RAFT_ID/ADDRESS` | the same, for a node that must be fenced and has lost its name to another |
//! | `switch` | during a switch of sites, the number of voters before it: 4 bytes, little endian |
//! | `revoked/NAME` | empty |
//! | `promoted` | empty; its version is that of the last promotion that has orphaned the named databases |
//! | `allowed/NAME` | empty |
//!
//! Every member changes the records of nodes, from a state that may be old. So each such change is
//! guarded by the values that it was computed from.
//!
//! A replica's certificate is good for the whole cluster, but a replica gets all data of its
//! database. So a named database with access control feeds only the certificates that it has
//! allowed. The list travels in its log, so its replicas obey it too. The rule begins with version 5,
//! because an older node cannot record a name. A revocation overrides it.

use std::collections::BTreeMap;
use std::error::Error;
use std::time::Duration;

use calamus_engine::replica::feed::{ChangeKind, FrameChanges};
use calamus_engine::replica::{Engine, LogIndex};
use calamus_engine::{ReadError, ReadTxn};
use calamus_proto::v1::guard::Condition;
use calamus_proto::v1::operation::Kind;
use calamus_proto::v1::{Delete, Guard, Operation, Put, Standby, TxnRequest};
use calamus_replication::Node;
use calamus_replication::error::TxnError;
use calamus_replication::layer::LayerError;
use calamus_replication::version::{self, Capability};
use prost::Message;

use crate::disk_work::READ_BYTES;

pub(crate) const TREE: &str = "$relay";
pub(crate) const PROMOTED: &str = "promoted";
const STANDBY: &str = "standby/";
const UNFENCED: &str = "unfenced/";
const SWITCH: &str = "switch";
const REVOKED: &str = "revoked/";
const ALLOWED: &str = "allowed/";

/// Where the host stores the users and roles.
const POLICY_TREE: &str = "$auth";
const POLICY_KEY: &[u8] = b"policy";

/// The fields of the host's policy that turn access control on.
#[derive(Message)]
struct Switches {
    #[prost(bool, tag = "1")]
    enabled: bool,
    #[prost(bool, tag = "4")]
    foreign_enabled: bool,
}

/// The most stand-by nodes that a cluster records.
pub(crate) const MAX_STANDBYS: usize = 16;

/// Whether stand-by nodes follow the named databases. `default` is the engine of that database.
pub fn covers_named_databases(default: &Engine) -> bool {
    version::allows(&default.read(), Capability::StandbyDatabases).unwrap_or(false)
}

/// The txn id of the last promotion that has orphaned the named databases; 0 if there was none.
///
/// # Errors
/// If the tree cannot be read.
pub fn promoted_version(default: &ReadTxn) -> Result<u64, ReadError> {
    let promoted = default.get(TREE, PROMOTED.as_bytes())?;
    Ok(promoted.map_or(0, |entry| entry.version.0))
}

pub(crate) fn standby_key(name: &str) -> String {
    format!("{STANDBY}{name}")
}

/// The key of a node that must be fenced, and whose name another node has.
pub(crate) fn unfenced_key(standby: &Standby) -> String {
    let Standby {
        name,
        raft_id,
        address,
        ..
    } = standby;
    format!("{UNFENCED}{name}/{raft_id:016x}/{address}")
}

pub(crate) fn new_standby(engine: &Engine, name: &str, address: &str, raft_id: u64) -> Standby {
    let mut standby = Standby::default();
    standby.name = name.to_owned();
    standby.address = address.to_owned();
    standby.raft_id = raft_id;
    standby.cluster_id = engine.identity().cluster_id.to_string();
    standby
}

/// Whether two records describe one node. Name and address decide only if an older release has
/// left a raft id out.
pub(crate) fn is_same_node(one: &Standby, other: &Standby) -> bool {
    let is_same = calamus_proto::is_same_node(one.raft_id, other.raft_id);
    one.name == other.name && is_same.unwrap_or(one.address == other.address)
}

/// The names and values of the entries with this prefix.
fn list(engine: &Engine, prefix: &str) -> Result<Vec<(String, Vec<u8>)>, ReadError> {
    let snapshot = engine.read();
    let mut found = Vec::new();
    let Some(mut cursor) = snapshot.cursor(TREE)? else {
        return Ok(found);
    };
    let mut at_entry = cursor.seek(prefix.as_bytes())?;
    while at_entry && let Some(name) = cursor.key().strip_prefix(prefix.as_bytes()) {
        found.push((
            String::from_utf8_lossy(name).into_owned(),
            cursor.value().to_vec()?,
        ));
        at_entry = cursor.next()?;
    }
    Ok(found)
}

/// The records of the stand-by nodes, and of the nodes that must be fenced.
pub(crate) struct Records {
    /// Those of this cluster, by key. A restored cluster does not inherit those of its origin.
    pub nodes: BTreeMap<String, Standby>,
    /// The values of all such keys.
    stored: BTreeMap<String, Vec<u8>>,
}

/// A key, and its new record. `None` deletes it.
pub(crate) type RecordChange = (String, Option<Standby>);

impl Records {
    pub fn read(engine: &Engine) -> Result<Records, ReadError> {
        let cluster_id = engine.identity().cluster_id.to_string();
        let mut nodes = BTreeMap::new();
        let mut stored = BTreeMap::new();
        // A record moves only from the first prefix to the second, so this order misses none.
        for prefix in [STANDBY, UNFENCED] {
            for (rest, value) in list(engine, prefix)? {
                let key = format!("{prefix}{rest}");
                if let Ok(standby) = Standby::decode(&value[..])
                    && standby.cluster_id == cluster_id
                {
                    nodes.insert(key.clone(), standby);
                }
                stored.insert(key, value);
            }
        }
        Ok(Records { nodes, stored })
    }

    /// The records that have a name of their own.
    pub fn named(&self) -> impl Iterator<Item = &Standby> {
        let nodes = self.nodes.iter();
        nodes.filter_map(|(key, standby)| key.starts_with(STANDBY).then_some(standby))
    }

    /// Makes all `changes`, unless one of their keys has changed since it was read. Returns whether
    /// it has made them.
    #[calamus_proto::compiled_once]
    pub async fn change(&self, node: &Node, changes: Vec<RecordChange>) -> Result<bool, TxnError> {
        let mut request = TxnRequest::default();
        for (key, standby) in changes {
            let unchanged = match self.stored.get(&key) {
                Some(value) => Condition::ValueEquals(value.clone().into()),
                None => Condition::Exists(false),
            };
            request.guards.push(Guard {
                tree: TREE.to_owned(),
                key: key.clone().into(),
                condition: Some(unchanged),
            });
            let value = standby.map(|standby| standby.encode_to_vec());
            request.operations.push(operation(key, value));
        }
        Ok(node.system_txn(request).await?.guards_held)
    }
}

/// The stand-by nodes of this cluster, and the nodes that it must still fence. A name may occur more
/// than once.
///
/// # Errors
/// If the tree cannot be read.
pub fn standbys(engine: &Engine) -> Result<Vec<Standby>, ReadError> {
    Ok(Records::read(engine)?.nodes.into_values().collect())
}

/// The records in the entries that `engine` has stored but not applied. After a start, that is at
/// least the last write. It blocks.
pub(crate) fn unapplied_standbys(engine: &Engine) -> Result<Vec<Standby>, Box<dyn Error>> {
    let mut standbys = Vec::new();
    let mut position = engine.feed_after(engine.applied().txn_id)?;
    let end = engine
        .log_state()
        .last
        .map_or(LogIndex(0), |last| last.index.next());
    while position.next() < end {
        for frame in engine.read_frames(position.next(), end, READ_BYTES)? {
            let frame = FrameChanges::decode(frame)?;
            for change in position.take(&frame)? {
                if frame.trees()[usize::from(change.tree)] == TREE
                    && let ChangeKind::Put { key, value } = &change.kind
                    && key.starts_with(STANDBY.as_bytes())
                {
                    standbys.push(Standby::decode(value.to_bytes())?);
                }
            }
        }
    }
    Ok(standbys)
}

/// During a switch of sites, the number of voters before it began; otherwise 0.
///
/// # Errors
/// If the tree cannot be read.
pub fn voters_before_switch(engine: &Engine) -> Result<u32, ReadError> {
    let snapshot = engine.read();
    let Some(entry) = snapshot.get(TREE, SWITCH.as_bytes())? else {
        return Ok(0);
    };
    Ok(decode_switch(&entry.value.to_vec()?))
}

fn decode_switch(bytes: &[u8]) -> u32 {
    bytes.try_into().map_or(0, u32::from_le_bytes)
}

fn encode_switch(voters: u32) -> Option<Vec<u8>> {
    (voters > 0).then(|| voters.to_le_bytes().to_vec())
}

/// Records the beginning of a switch, or with 0 its end.
///
/// # Errors
/// Those of a transaction.
pub async fn set_voters_before_switch(node: &Node, voters: u32) -> Result<(), TxnError> {
    write(node, SWITCH.to_owned(), encode_switch(voters)).await
}

/// # Errors
/// If the tree cannot be read.
pub fn revoked(engine: &Engine) -> Result<Vec<String>, ReadError> {
    Ok(list(engine, REVOKED)?
        .into_iter()
        .map(|(name, _)| name)
        .collect())
}

/// The replicas that a named database has allowed, and has not revoked since.
///
/// # Errors
/// If the tree cannot be read.
pub fn chosen(engine: &Engine) -> Result<Vec<String>, ReadError> {
    let revoked = revoked(engine)?;
    let names = list(engine, ALLOWED)?.into_iter().map(|(name, _)| name);
    Ok(names.filter(|name| !revoked.contains(name)).collect())
}

/// Fails if the replica of this name is revoked, or if that cannot be known.
pub(crate) fn check_allowed(engine: &Engine, name: &str) -> Result<(), String> {
    match engine
        .read()
        .get(TREE, format!("{REVOKED}{name}").as_bytes())
    {
        Ok(None) => Ok(()),
        Ok(Some(_)) => Err(format!(
            "the replica {name:?} is revoked; `calamus replica allow` undoes that"
        )),
        Err(error) => Err(format!("the revoked replicas cannot be read: {error}")),
    }
}

/// # Errors
/// Those of a transaction.
pub async fn set_revoked(node: &Node, name: &str, is_revoked: bool) -> Result<(), TxnError> {
    write(node, format!("{REVOKED}{name}"), is_revoked.then(Vec::new)).await
}

/// Fails if a named database keeps its data from the replica's certificate of this name, or if that
/// cannot be known.
pub(crate) fn check_chosen(engine: &Engine, name: &str) -> Result<(), String> {
    match is_chosen(engine, name) {
        Ok(true) => Ok(()),
        Ok(false) => Err(format!(
            "this database has access control, and has not allowed the replica {name:?}; its admin \
             can run `calamus replica allow {name} --database NAME`"
        )),
        Err(error) => {
            let why = TxnError::from(error).message;
            Err(format!("the allowed replicas cannot be read: {why}"))
        }
    }
}

fn is_chosen(engine: &Engine, name: &str) -> Result<bool, LayerError> {
    let state = engine.read();
    let key = format!("{ALLOWED}{name}");
    if state.get(TREE, key.as_bytes())?.is_some() {
        return Ok(true);
    }
    let Some(policy) = state.get(POLICY_TREE, POLICY_KEY)? else {
        return Ok(true);
    };
    let switches = Switches::decode(&policy.value.to_vec()?[..])
        .map_err(|error| LayerError::unreadable(POLICY_TREE, error))?;
    if !switches.enabled && !switches.foreign_enabled {
        return Ok(true);
    }
    Ok(!version::allows(&state, Capability::ChosenReplicas)?)
}

/// Lets the replica of this name follow a named database that has access control.
///
/// # Errors
/// Those of a transaction.
pub async fn choose(node: &Node, name: &str) -> Result<(), TxnError> {
    write(node, format!("{ALLOWED}{name}"), Some(Vec::new())).await
}

/// Removes all records with this name, and so ends the duty to fence their nodes. A stand-by that
/// still follows is recorded again.
///
/// # Errors
/// Those of a transaction, and if the tree cannot be read.
#[calamus_proto::compiled_once]
pub async fn forget_standby(node: &Node, name: &str) -> Result<(), TxnError> {
    loop {
        let records = Records::read(node.engine()).map_err(LayerError::from)?;
        let namesakes = records.nodes.iter().filter(|(_, one)| one.name == name);
        let deletions = namesakes.map(|(key, _)| (key.clone(), None)).collect();
        if records.change(node, deletions).await? {
            return Ok(());
        }
        node.ensure_age(Duration::ZERO).await?;
    }
}

/// Puts `value`, or deletes the key.
fn operation(key: String, value: Option<Vec<u8>>) -> Operation {
    let tree = TREE.to_owned();
    let key = key.into();
    let kind = match value {
        Some(value) => Kind::Put(Put {
            tree,
            key,
            value: value.into(),
            tree_must_exist: false,
        }),
        None => Kind::Delete(Delete { tree, key }),
    };
    Operation { kind: Some(kind) }
}

#[calamus_proto::compiled_once]
async fn write(node: &Node, key: String, value: Option<Vec<u8>>) -> Result<(), TxnError> {
    node.system_txn(TxnRequest {
        operations: vec![operation(key, value)],
        ..TxnRequest::default()
    })
    .await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use calamus_disk::{CrashChoice, Fault, Trouble};

    use super::*;
    use crate::rig_test::{Site, options};

    #[test]
    fn golden_bytes_of_a_switch() {
        assert_eq!(encode_switch(5), Some(vec![5, 0, 0, 0]));
        assert_eq!(decode_switch(&[5, 0, 0, 0]), 5);
        assert_eq!(encode_switch(0), None);
    }

    #[test]
    fn golden_bytes_of_a_standby_with_and_without_its_later_fields() {
        let released = b"\x0a\x02s1\x12\x03h:1\x22\x01c";
        let mut standby = Standby::decode(&released[..]).unwrap();
        assert_eq!(standby.supported_version, 0);

        standby.supported_version = 5;
        let stored = standby.encode_to_vec();
        assert_eq!(stored, b"\x0a\x02s1\x12\x03h:1\x22\x01c\x28\x05");

        standby.raft_id = 7;
        let stored = standby.encode_to_vec();
        assert_eq!(stored, b"\x0a\x02s1\x12\x03h:1\x22\x01c\x28\x05\x30\x07");
        assert_eq!(unfenced_key(&standby), "unfenced/s1/0000000000000007/h:1");
    }

    #[test]
    fn no_replica_is_allowed_while_the_tree_cannot_be_read() {
        let site = Site::new(0);
        site.write(TREE);
        site.engine.checkpoint().unwrap();
        let disk = site.disk.crash(CrashChoice::KeepAll);
        let mut options = options();
        options.page_cache_bytes = Some(8 << 20);
        let opened = Engine::open(Arc::new(disk.clone()), &site.directory.path, options);
        let (engine, _) = opened.unwrap();

        disk.plan(Trouble::new(Fault::FailRead).times(u64::MAX));
        let why = check_allowed(&engine, "r1").unwrap_err();
        assert!(why.contains("revoked replicas cannot be read"), "{why}");
        let why = check_chosen(&engine, "r1").unwrap_err();
        assert!(why.contains("allowed replicas cannot be read"), "{why}");

        disk.forget_troubles();
        check_allowed(&engine, "r1").unwrap();
        check_chosen(&engine, "r1").unwrap();
    }
}
