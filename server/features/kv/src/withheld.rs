//! Withholds the results of writes from a user who may not read their keys.
//!
//! A write's result says what was stored: the version that it replaced, the number of keys or
//! values that it removed, the highest number under a prefix. Even the txn id tells, because a
//! transaction that changes nothing has none.
//!
//! So the node ends each such branch with two operations of its own. They put a *mask* into the
//! tree `$withheld`, and get it again. The mask has a bit for each result to withhold.
//! - The put always changes something, so the transaction always has a txn id.
//! - The get makes the mask part of the results, which a session stores. So a retry and `Resolve`
//!   withhold the same results, on any node and whatever rights the user has by then.
//!
//! To the leader these are ordinary operations, so it may run any version. A user's own get can
//! return an entry that looks like a mask, but that only takes from the user's own results: where
//! the node adds a mask, it comes last.

use bytes::Bytes;
use calamus_host::access::rights::Rights;
use calamus_proto::v1::operation::Kind;
use calamus_proto::v1::operation_result::Kind as ResultKind;
use calamus_proto::v1::{
    GetOperation, GetResult, Operation, OperationResult, Put, TxnRequest, TxnResponse,
};
use calamus_replication::Node;
use calamus_replication::error::{TxnError, reason};
use calamus_replication::leader::execute::{Limits, validate};

const TREE: &str = "$withheld";
const KEY: &[u8] = b"\xff\0the mask of withheld results";
/// The put and the get.
const ADDED_OPERATIONS: usize = 2;

/// The results to withhold in each branch of a transaction. A mask is empty if there are none.
pub struct Masks {
    operations: Vec<u8>,
    otherwise: Vec<u8>,
}

impl Masks {
    /// `None` if the user may see all results.
    pub fn of(rights: &Rights, request: &TxnRequest) -> Option<Masks> {
        let operations = mask_of(rights, &request.operations);
        let otherwise = mask_of(rights, &request.otherwise);
        if operations.is_empty() && otherwise.is_empty() {
            None
        } else {
            Some(Masks {
                operations,
                otherwise,
            })
        }
    }

    /// Runs the transaction. The caller passes the response to [`apply`].
    pub async fn run(&self, node: &Node, request: TxnRequest) -> Result<TxnResponse, TxnError> {
        // It runs with access to system trees, which its own operations must not gain.
        validate(&request, &Limits::default())?;
        let mut marked = request.clone();
        append(&mut marked.operations, &self.operations);
        append(&mut marked.otherwise, &self.otherwise);
        match node.system_txn(marked).await {
            // A full disk takes only deletes, and they must not fail for the mask. A session needs
            // it stored.
            Err(error) if error.reason == reason::DISK_FULL && request.session.is_none() => {
                let mut response = node.txn(request).await?;
                let mask = if response.guards_held {
                    &self.operations
                } else {
                    &self.otherwise
                };
                blank(&mut response.results, mask);
                Ok(response)
            }
            ran => ran,
        }
    }
}

fn mask_of(rights: &Rights, operations: &[Operation]) -> Vec<u8> {
    let mut mask = Vec::new();
    for (at, operation) in operations.iter().enumerate() {
        if !rights.sees_result(operation) {
            mask.resize(at / 8 + 1, 0);
            mask[at / 8] |= 1 << (at % 8);
        }
    }
    mask
}

fn append(operations: &mut Vec<Operation>, mask: &[u8]) {
    if mask.is_empty() {
        return;
    }
    let key = Bytes::from_static(KEY);
    let put = Put {
        tree: TREE.to_owned(),
        key: key.clone(),
        value: mask.to_vec().into(),
        tree_must_exist: false,
    };
    let get = GetOperation {
        tree: TREE.to_owned(),
        key,
    };
    operations.extend([Kind::Put(put), Kind::Get(get)].map(|kind| Operation { kind: Some(kind) }));
}

/// If the results end with a mask, removes it, and blanks the results that it names.
pub fn apply(response: &mut TxnResponse) {
    let Some(own_results) = response.results.len().checked_sub(ADDED_OPERATIONS) else {
        return;
    };
    let last = response
        .results
        .last()
        .and_then(|result| result.kind.as_ref());
    let mask = match last {
        Some(ResultKind::Get(GetResult { entry: Some(entry) })) if entry.key == KEY => {
            entry.value.clone()
        }
        _ => return,
    };
    response.results.truncate(own_results);
    blank(&mut response.results, &mask);
}

fn blank(results: &mut [OperationResult], mask: &[u8]) {
    for (at, result) in results.iter_mut().enumerate() {
        let is_withheld = mask
            .get(at / 8)
            .is_some_and(|bits| bits & (1 << (at % 8)) != 0);
        if !is_withheld {
            continue;
        }
        match &mut result.kind {
            Some(ResultKind::Put(put)) => *put = Default::default(),
            Some(ResultKind::Delete(delete)) => *delete = Default::default(),
            Some(ResultKind::DeleteRange(delete)) => *delete = Default::default(),
            Some(ResultKind::PutNext(put)) => *put = Default::default(),
            Some(ResultKind::ValuesChanged(changed)) => *changed = Default::default(),
            other => *other = None,
        }
    }
}
