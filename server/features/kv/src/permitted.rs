//! Transactions and session calls, with their checks. Single calls and those of a stream share
//! them.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::time::Duration;

use calamus_host::access::Caller;
use calamus_host::access::rights::{Rights, quote};
use calamus_host::service::layers::WriteRecord;
use calamus_host::service::owners::{Owned, check_owner, owner_id};
use calamus_proto::v1::operation::Kind;
use calamus_proto::v1::{
    CloseSessionRequest, CloseSessionResponse, OpenSessionRequest, OpenSessionResponse, Operation,
    ResolveRequest, ResolveResponse, TxnRequest, TxnResponse,
};
use calamus_replication::Node;
use calamus_replication::error::{TxnError, reason};
use futures::future::Either;

use crate::withheld::{self, Masks};

/// How many writes of a transaction the audit log names.
const AUDITED_WRITES: usize = 16;

/// As an `async fn`, this would add a copy of the request to each call's future.
pub fn txn(
    node: &Node,
    caller: &Caller,
    request: TxnRequest,
) -> impl Future<Output = Result<TxnResponse, TxnError>> {
    if !caller.is_active() {
        return Either::Left(node.txn(request));
    }
    // Boxed, so that the future of an unchecked transaction stays small.
    Either::Right(Box::pin(checked_txn(node, caller, request)))
}

async fn checked_txn(
    node: &Node,
    caller: &Caller,
    request: TxnRequest,
) -> Result<TxnResponse, TxnError> {
    let check = check_txn(node, caller, &request);
    // Only a follower's check waits. It must not outlast the time that the client has given.
    if request.timeout_ms == 0 || node.leads() {
        check.await?;
    } else {
        let late = |_| {
            TxnError::not_committed(
                reason::TIMEOUT,
                "this node reached no leader in time; nothing was changed",
            )
        };
        let limit = Duration::from_millis(request.timeout_ms.into());
        tokio::time::timeout(limit, check).await.map_err(late)??;
    }

    let masks =
        caller.with_user(|user| user.and_then(|(_, rights)| Masks::of(rights, &request)))?;
    let what = if caller.audits_writes() {
        describe_writes(&request)
    } else {
        None
    };
    let mut record = WriteRecord { caller, what };

    let mut result = match masks {
        Some(masks) => masks.run(node, request).await,
        None => node.txn(request).await,
    };
    // A session may repeat a response that has a mask, although the user has gained the right
    // since.
    if let Ok(response) = &mut result {
        withheld::apply(response);
    }

    if let Some(what) = record.what.take() {
        let line = match &result {
            Ok(done) if done.guards_held => format!("txn {}: {what}", done.txn_id),
            Ok(done) => format!("txn {}, guards failed: {what}", done.txn_id),
            Err(_) => what,
        };
        caller.record(&line, result.as_ref().map(drop));
    }
    result
}

/// Checks the caller's rights, and that the session and the leases are the caller's own.
async fn check_txn(node: &Node, caller: &Caller, request: &TxnRequest) -> Result<(), TxnError> {
    caller.require_current(|rights| rights.txn(request)).await?;
    let used = owned_things(request);
    if used.is_empty() {
        return Ok(());
    }

    for owned in used {
        match check_owner(node, caller, owned).await {
            // The leader decides: the lease may be in the branch that does not run, or the session
            // may hold the answer already. Ids are random, so no other user gets this id meanwhile.
            Err(error) if error.reason == reason::NO_SUCH_LEASE => {}
            checked => checked?,
        }
    }
    // A deposed leader may have caught up meanwhile.
    caller.require(|rights| rights.txn(request))
}

/// The session of a transaction, and the leases of both its branches.
fn owned_things(request: &TxnRequest) -> BTreeSet<Owned> {
    let leases = request
        .operations
        .iter()
        .chain(&request.otherwise)
        .filter_map(|operation| match &operation.kind {
            Some(Kind::PutLeased(put)) => Some(Owned::Lease(put.lease_id)),
            _ => None,
        });
    leases
        .chain(request.session.map(|session| Owned::Session(session.id)))
        .collect()
}

/// The writes of a transaction without their values; `None` if it only reads.
fn describe_writes(request: &TxnRequest) -> Option<String> {
    let operations = request.operations.iter().map(|one| ("", one));
    let all = operations.chain(request.otherwise.iter().map(|one| ("otherwise ", one)));
    let plain = all.map(|(branch, one)| {
        (
            branch,
            one.extension().and_then(|kind| kind.layer_and_name()),
            one.plain_form().map_or(Cow::Borrowed(one), Cow::Owned),
        )
    });
    let mut writes = plain.filter(|(_, _, operation)| write_of(operation).is_some());
    let describe =
        |(branch, of_layer, operation): (&str, Option<(&str, &str)>, Cow<'_, Operation>)| {
            let (verb, tree, keys) = write_of(&operation).expect("it is a write");
            let verb = of_layer.map_or(verb, |(_, name)| name);
            let keys = keys
                .iter()
                .filter(|key| !key.is_empty())
                .map(|key| format!(" {}", quote(key)));
            format!(
                "{branch}{verb} {}{}",
                quote(tree.as_bytes()),
                keys.collect::<String>()
            )
        };
    let mut parts: Vec<String> = writes.by_ref().take(AUDITED_WRITES).map(describe).collect();
    let more = writes.count();
    if more > 0 {
        parts.push(format!("and {more} more"));
    }
    (!parts.is_empty()).then(|| parts.join("; "))
}

/// A verb, a tree, and up to two keys or names.
type Write<'a> = (&'static str, &'a str, [&'a [u8]; 2]);

fn write_of(operation: &Operation) -> Option<Write<'_>> {
    const NONE: &[u8] = &[];
    Some(match operation.kind.as_ref()? {
        Kind::Put(put) => ("put", &put.tree, [&put.key, NONE]),
        Kind::PutLeased(leased) => {
            let put = leased.put.as_ref()?;
            ("put_leased", &put.tree, [&put.key, NONE])
        }
        Kind::Delete(delete) => ("delete", &delete.tree, [&delete.key, NONE]),
        Kind::DeleteRange(delete) => match &delete.range {
            Some(range) if !range.prefix.is_empty() => {
                ("delete_prefix", &delete.tree, [&range.prefix, NONE])
            }
            Some(range) if range.start.is_empty() && !range.end.is_empty() => {
                ("delete_before", &delete.tree, [&range.end, NONE])
            }
            Some(range) => ("delete_range", &delete.tree, [&range.start, &range.end]),
            None => ("delete_range", &delete.tree, [NONE; 2]),
        },
        Kind::Add(add) => ("add", &add.tree, [&add.key, NONE]),
        Kind::PutNext(put) => ("put_next", &put.tree, [&put.prefix, NONE]),
        Kind::AddValue(add) => ("add_value", &add.tree, [&add.key, NONE]),
        Kind::RemoveValue(remove) => ("remove_value", &remove.tree, [&remove.key, NONE]),
        Kind::RemoveValues(remove) => ("remove_values", &remove.tree, [&remove.key, NONE]),
        Kind::KeepPrevious(keep) => (
            "keep_previous",
            &keep.tree,
            [if keep.keep { b"on" } else { b"off" }, NONE],
        ),
        Kind::GetValues(_) => return None,
        Kind::CreateTree(create) => ("create_tree", &create.tree, [NONE; 2]),
        Kind::DropTree(drop) => ("drop_tree", &drop.tree, [NONE; 2]),
        Kind::RenameTree(rename) => (
            "rename_tree",
            &rename.tree,
            [rename.new_name.as_bytes(), NONE],
        ),
        Kind::Get(_) | Kind::Scan(_) | Kind::Session(_) | Kind::Layer(_) => return None,
    })
}

pub async fn open_session(
    node: &Node,
    caller: &Caller,
    request: OpenSessionRequest,
) -> Result<OpenSessionResponse, TxnError> {
    caller.require_current(Rights::writes_anywhere).await?;
    node.open_session_for(request, owner_id(caller)).await
}

pub async fn close_session(
    node: &Node,
    caller: &Caller,
    request: CloseSessionRequest,
) -> Result<CloseSessionResponse, TxnError> {
    caller.require_current(|_| Ok(())).await?;
    match check_owner(node, caller, Owned::Session(request.session_id)).await {
        Err(error) if error.reason == reason::NO_SUCH_SESSION => {
            Ok(CloseSessionResponse { closed: false })
        }
        Err(error) => Err(error),
        Ok(()) => node.close_session(request).await,
    }
}

/// Needs no grant: a user who has lost a right must still be able to learn what became of earlier
/// transactions.
pub async fn resolve(
    node: &Node,
    caller: &Caller,
    request: ResolveRequest,
) -> Result<ResolveResponse, TxnError> {
    caller.require_current(|_| Ok(())).await?;
    let session_id = request.transaction.unwrap_or_default().id;
    check_owner(node, caller, Owned::Session(session_id)).await?;
    let mut response = node.resolve(request).await?;
    if let Some(committed) = &mut response.committed {
        withheld::apply(committed);
    }
    Ok(response)
}
