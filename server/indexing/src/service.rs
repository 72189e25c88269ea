//! The calls that all kinds of index have, with their checks of rights.

use calamus_engine::ReadTxn;
use calamus_host::access::Caller;
use calamus_host::access::rights::{Action, Rights, Verdict, quote};
use calamus_host::database::Database;
use calamus_proto::v1::{
    Consistency, DropIndexRequest, DropIndexResponse, ListIndexesRequest, Privilege, ReadPoint,
};
use calamus_replication::error::{TxnError, reason};
use calamus_replication::layer::{INDEXED_TREES, LayerError};
use prost::Message;

use crate::{Definition, Index, IndexLayer, Kind, Request, members};

/// The failure of a build names keys, so a definition needs the right to read too.
fn may_define(rights: &Rights, tree: &str) -> Verdict {
    rights.range(Action::Write, tree, None)?;
    rights.range(Action::Read, tree, None)
}

fn audit_line<K: Kind>(verb: &str, tree: &str, name: &str) -> String {
    format!(
        "{verb} {} {} {}",
        K::NOUN,
        quote(tree.as_bytes()),
        quote(name.as_bytes())
    )
}

/// Creates an index, and returns what `describe` makes of it.
pub async fn create<K: Kind, R>(
    database: &Database,
    caller: &Caller,
    definition: K::Definition,
    upgrade_format: bool,
    describe: fn(&ReadTxn, Index<K>) -> Result<R, LayerError>,
) -> Result<R, TxnError> {
    let tree = definition.tree();
    let name = definition.name();
    let is_allowed = |rights: &Rights| may_define(rights, tree);
    let upgrades = upgrade_format && !has_new_format(database).await?;
    if upgrades {
        caller
            .require_current(|rights| {
                let verdict = rights.has(Privilege::Membership);
                verdict.map_err(|what| {
                    format!("raise the format for the first index, which takes the right to {what}")
                })
            })
            .await?;
        members::require_support(database).await?;
    }

    let request = Request::create(&definition, upgrades);
    let line = || audit_line::<K>("create", tree, name);
    let calls = database.layer_calls();
    calls
        .change::<IndexLayer<K>>(caller, &request, None, is_allowed, line)
        .await?;

    // From here on, no error may claim that nothing was committed.
    let unknown = |error: TxnError| TxnError::unknown(error.reason, error.message);
    let (state, _) = database
        .node
        .read(Consistency::Linearizable)
        .await
        .map_err(unknown)?;
    let described = Index::find(&state, tree, name).and_then(|found| match found {
        Some(index) => describe(&state, index),
        None => Err(LayerError::invalid(
            reason::NO_SUCH_INDEX,
            "the index was dropped right after its creation",
        )),
    });
    described.map_err(|error| unknown(error.into()))
}

async fn has_new_format(database: &Database) -> Result<bool, TxnError> {
    let (state, _) = database.node.read(Consistency::Linearizable).await?;
    let tree = state.tree_info(INDEXED_TREES).map_err(LayerError::from)?;
    Ok(tree.is_some())
}

/// Drops an index.
pub async fn drop<K: Kind>(
    database: &Database,
    request: tonic::Request<DropIndexRequest>,
) -> Result<DropIndexResponse, TxnError> {
    let caller = Caller::of(&request);
    let DropIndexRequest { tree, name, .. } = request.into_inner();
    let request = Request::drop(&tree, &name);
    let is_allowed = |rights: &Rights| may_define(rights, &tree);
    let line = || audit_line::<K>("drop", &tree, &name);
    let calls = database.layer_calls();
    let (_, txn) = calls
        .change::<IndexLayer<K>>(&caller, &request, None, is_allowed, line)
        .await?;
    let mut response = DropIndexResponse::default();
    response.dropped = txn.txn_id != 0;
    Ok(response)
}

/// Passes the indexes that the caller may see to `respond`.
pub async fn list<K: Kind, R: Message + 'static>(
    database: &Database,
    request: tonic::Request<ListIndexesRequest>,
    respond: impl Fn(&ReadTxn, Vec<Index<K>>, ReadPoint) -> Result<R, LayerError>
    + Send
    + Sync
    + 'static,
) -> Result<R, TxnError> {
    let caller = Caller::of(&request);
    let tree = request.get_ref().tree.clone();
    caller.require_throughout(|| {
        move |rights: &Rights| match tree.as_str() {
            "" => Ok(()),
            tree => rights.range(Action::Read, tree, None),
        }
    })?;
    let answer = move |request: &ListIndexesRequest, state: &ReadTxn, point| {
        let mut indexes = match request.tree.as_str() {
            "" => Index::<K>::all(state)?,
            tree => Index::of_tree(state, tree)?,
        };
        indexes.sort_by(|a, b| a.definition.tree().cmp(b.definition.tree()));
        caller.with_user(|user| {
            if let Some((_, rights)) = user {
                indexes.retain(|index| {
                    rights
                        .range(Action::Read, index.definition.tree(), None)
                        .is_ok()
                });
            }
        })?;
        respond(state, indexes, point)
    };
    let calls = database.layer_calls();
    calls
        .query(request, |list| (list.consistency, list.at_least), answer)
        .await
}
