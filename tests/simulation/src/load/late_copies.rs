//! A client sends the requests of a session again, long after it has learnt their outcomes.
//!
//! A network or a stalled node can do the same, but seldom late enough: after the stored outcome was
//! dropped, and under another leader. Each transaction adds 1 to a key of its own.

use calamus_client::{Client, Op, Txn};
use calamus_proto::v1::kv_client::KvClient;
use calamus_proto::v1::{
    CloseSessionRequest, OpenSessionRequest, ResolveRequest, TxnRequest, TxnResponse, TxnSession,
};
use calamus_replication::error::reason;
use futures::future::join_all;
use tokio::time::sleep;
use tonic::Status;

use super::nodes::{Nodes, reason_of};
use super::{insist, is_ending};
use crate::plan::{one_of, time_between};
use crate::trace::{self, require};

const TREE: &str = "copies";

/// A transaction whose outcome is final.
#[derive(Clone)]
struct Settled {
    identity: TxnSession,
    /// `None` if it was resolved as not committed.
    txn_id: Option<u64>,
}

fn key_of(identity: TxnSession) -> [u8; 8] {
    identity.sequence.to_be_bytes()
}

async fn send(nodes: &Nodes, identity: TxnSession) -> Result<TxnResponse, Status> {
    let add = Txn::new().then(Op::add(TREE, key_of(identity), 1));
    let request = TxnRequest {
        session: Some(identity),
        ..add.request().clone()
    };
    let call = |channel| async { KvClient::new(channel).txn(request).await };
    nodes.call_any(call).await
}

pub async fn run(client: Client) {
    let nodes = Nodes::default();
    let create = Txn::new().then(Op::create_tree(TREE));
    insist("creating a tree", || client.txn(create.clone())).await;
    let request = OpenSessionRequest::default();
    let open = |channel| async move { KvClient::new(channel).open_session(request).await };
    let id = insist("opening a session", || nodes.call_any(open))
        .await
        .session_id;

    let mut settled: Vec<Settled> = Vec::new();
    let mut lowest_unanswered: u64 = 1;
    while !is_ending() {
        let next = settled.len() as u64 + 1;
        // The floor may stop at a transaction that has committed, as if its answer was lost.
        lowest_unanswered = lowest_unanswered.max(next - one_of(&[0, 1]));
        let round = (0..rand::random_range(1..=3)).map(|ahead| TxnSession {
            id,
            sequence: next + ahead,
            lowest_unanswered,
        });
        settled.extend(join_all(round.map(|identity| settle(&nodes, identity))).await);

        // If the leader changes meanwhile, a late copy is the first that the new one sees of the session.
        sleep(time_between(300.0, 1200.0)).await;
        send_late_copy(&nodes, one_of(&settled)).await;
        let unanswered = &settled[lowest_unanswered as usize - 1..];
        send_late_copy(&nodes, one_of(unanswered)).await;
    }

    let request = CloseSessionRequest { session_id: id };
    let close = |channel| async move { KvClient::new(channel).close_session(request).await };
    insist("closing a session", || nodes.call_any(close)).await;
    if let Some(last) = settled.last() {
        send_late_copy(&nodes, last.clone()).await;
    }
    check_sums(&client, &settled).await;
}

/// Some requests are held back, so that their first copy arrives after they were resolved.
async fn settle(nodes: &Nodes, identity: TxnSession) -> Settled {
    for _ in 0..one_of(&[0, 1, 2, 2]) {
        if let Ok(response) = send(nodes, identity).await {
            let txn_id = Some(response.txn_id);
            return Settled { identity, txn_id };
        }
    }
    let request = ResolveRequest {
        transaction: Some(identity),
    };
    let resolve = |channel| async move { KvClient::new(channel).resolve(request).await };
    let resolved = insist("resolving a transaction", || nodes.call_any(resolve)).await;
    let txn_id = resolved.committed.map(|response| response.txn_id);
    Settled { identity, txn_id }
}

/// Repeats the copy until a leader has decided about it.
async fn send_late_copy(nodes: &Nodes, Settled { identity, txn_id }: Settled) {
    let attempt = || async {
        let status = match send(nodes, identity).await {
            Ok(response) => return Ok(Some(response.txn_id)),
            Err(status) => status,
        };
        match reason_of(&status).as_str() {
            reason::SEQUENCE_ANSWERED | reason::NO_SUCH_SESSION => Ok(txn_id),
            reason::RESOLVED => Ok(None),
            _ => Err(status),
        }
    };
    let answered = insist("a late copy", attempt).await;
    require!(
        answered == txn_id,
        "a late copy of {identity:?} has the txn id {answered:?}, but its outcome was {txn_id:?}"
    );
    trace::count("late copies in a session", 1);
}

/// A copy without an answer must not have run either.
async fn check_sums(client: &Client, settled: &[Settled]) {
    let tree = client.tree(TREE);
    for Settled { identity, txn_id } in settled {
        let entry = insist("reading a sum", || tree.get(key_of(*identity))).await;
        let found = entry.map(|entry| (entry.version, entry.value.to_vec()));
        let expected = txn_id.map(|txn_id| (txn_id, 1_i64.to_le_bytes().to_vec()));
        require!(
            found == expected,
            "{identity:?} had the outcome {txn_id:?}, but its key has the version and value {found:?}"
        );
    }
}
