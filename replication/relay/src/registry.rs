//! The tree `$relay`. It lists the stand-by nodes and the revoked and allowed names of replicas.
//!
//! | key | value |
//! | --- | --- |
//! | `standby/NAME` | an encoded [`Standby`] |
//! | `revoked/NAME` | empty |
//! | `promoted` | empty; its version is that of the last promotion that has orphaned the named databases |
//! | `allowed/NAME` | empty |
//!
//! A replica's certificate is good for the whole cluster, but a replica gets all data of its
//! database. So a named database with access control feeds only the certificates that it has
//! allowed. The list travels in its log, so its replicas obey it too. The rule begins with version 5,
//! because an older node cannot record a name. A revocation overrides it.

use calamus_engine::replica::Engine;
use calamus_engine::{ReadError, ReadTxn};
use calamus_proto::v1::operation::Kind;
use calamus_proto::v1::{Delete, Operation, Put, Standby, TxnRequest};
use calamus_replication::Node;
use calamus_replication::error::TxnError;
use calamus_replication::layer::LayerError;
use calamus_replication::version::{self, Capability};
use prost::Message;

pub(crate) const TREE: &str = "$relay";
pub(crate) const PROMOTED: &str = "promoted";
const STANDBY: &str = "standby/";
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

pub(crate) fn new_standby(engine: &Engine, name: &str, address: &str) -> Standby {
    let mut standby = Standby::default();
    standby.name = name.to_owned();
    standby.address = address.to_owned();
    standby.cluster_id = engine.identity().cluster_id.to_string();
    standby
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

/// The stand-by nodes of this cluster. A restored cluster does not inherit those of its origin.
///
/// # Errors
/// If the tree cannot be read.
pub fn standbys(engine: &Engine) -> Result<Vec<Standby>, ReadError> {
    let mut standbys = Vec::new();
    for (_, value) in list(engine, STANDBY)? {
        if let Ok(standby) = Standby::decode(&value[..])
            && standby.cluster_id == engine.identity().cluster_id.to_string()
        {
            standbys.push(standby);
        }
    }
    Ok(standbys)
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

pub(crate) async fn record_standby(node: &Node, standby: &Standby) -> Result<(), TxnError> {
    write(
        node,
        standby_key(&standby.name),
        Some(standby.encode_to_vec()),
    )
    .await
}

/// # Errors
/// Those of a transaction.
pub async fn forget_standby(node: &Node, name: &str) -> Result<(), TxnError> {
    write(node, standby_key(name), None).await
}

/// Puts `value`, or deletes the key.
#[calamus_proto::compiled_once]
async fn write(node: &Node, key: String, value: Option<Vec<u8>>) -> Result<(), TxnError> {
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
    let operations = vec![Operation { kind: Some(kind) }];
    node.system_txn(TxnRequest {
        operations,
        ..TxnRequest::default()
    })
    .await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes_of_a_standby_with_and_without_its_version() {
        let released = b"\x0a\x02s1\x12\x03h:1\x22\x01c";
        let mut standby = Standby::decode(&released[..]).unwrap();
        assert_eq!(standby.supported_version, 0);

        standby.supported_version = 5;
        let stored = standby.encode_to_vec();
        assert_eq!(stored, b"\x0a\x02s1\x12\x03h:1\x22\x01c\x28\x05");
    }
}
