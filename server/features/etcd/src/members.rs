//! Makes the changes of etcd's `Cluster` service on the leader.

use std::time::{Duration, Instant};

use calamus_etcd::Refusal;
use calamus_host::catalog::Departure;
use calamus_host::database::Host;
use calamus_host::peer::{Peers, membership};
use calamus_host::status::of_txn_error;
use calamus_proto::v1::{AddRequest, Member, PromoteRequest, RemoveRequest, ReplaceRequest};
use calamus_replication::{Node, NodeConfig};
use tonic::{Code, Request, Response, Status};

/// How long a change waits for another one to end, for a leader, or for the promotion that it has
/// asked for.
const PATIENCE: Duration = Duration::from_secs(5);
/// How long a learner may take to show that it has caught up. kubeadm gives a call 2 s.
const CATCH_UP_LIMIT: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_millis(30);

pub async fn add(node: &Node, member: Member) -> Result<(), Status> {
    let request = entry_of(member);
    patiently(|| membership::add(node, Request::new(request.clone())))
        .await
        .map(drop)
}

/// A member that runs takes its new address from the membership: see `peer::address`.
pub async fn change_address(node: &Node, member: Member) -> Result<(), Status> {
    let request = ReplaceRequest {
        old: member.name.clone(),
        new: Some(entry_of(member)),
        old_may_be_alive: true,
    };
    patiently(|| membership::replace(node, Request::new(request.clone())))
        .await
        .map(drop)
}

/// The member's databases move first. If that takes long, the caller has to ask again.
pub async fn remove(host: &Host, node: &Node, name: String) -> Result<(), Status> {
    let request = RemoveRequest {
        name,
        ..RemoveRequest::default()
    };
    let departure = Departure {
        name: &request.name,
        successor: None,
    };
    let remove = || async {
        let drained = host.drain(node, departure).await;
        drained.map_err(|error| of_txn_error(&error))?;
        membership::remove(node, Request::new(request.clone())).await
    };
    patiently(remove).await.map(drop)
}

/// Calamus remembers a promotion until the learner has caught up. etcd's tools repeat a refused
/// one, and fail if it has happened in between. So this asks for it only once the learner is ready.
pub async fn promote(node: &Node, name: String) -> Result<(), Status> {
    let caught_up = async {
        while !has_caught_up(node, &name).await {
            tokio::time::sleep(PAUSE).await;
        }
    };
    tokio::time::timeout(CATCH_UP_LIMIT, caught_up)
        .await
        .map_err(|_| Refusal::LEARNER_BEHIND)?;
    let request = PromoteRequest { name };
    let deadline = Instant::now() + PATIENCE;
    loop {
        let promotion =
            patiently(|| membership::promote(node, Request::new(request.clone()))).await?;
        if promotion.done {
            return Ok(());
        }
        if Instant::now() >= deadline {
            return Err(Refusal::TIMEOUT.into());
        }
        tokio::time::sleep(PAUSE).await;
    }
}

async fn has_caught_up(node: &Node, name: &str) -> bool {
    let is_learner = |member: &Member| member.name == name && !member.voter;
    let Some(learner) = node.members().into_iter().find(is_learner) else {
        // The leader knows what has become of it.
        return true;
    };
    let needed = node
        .status()
        .committed
        .map_or(0, |committed| committed.index);
    let Ok(answer) = Peers::of(node)
        .status(&node.way_to(&learner), false, CATCH_UP_LIMIT)
        .await
    else {
        return false;
    };
    let status = answer.node.unwrap_or_default();
    let allowed_lag = NodeConfig::default().promotion_lag_entries;
    let is_close = status
        .last_log
        .is_some_and(|last| last.index + allowed_lag >= needed);
    status.raft_id == learner.raft_id && status.working != Some(false) && is_close
}

fn entry_of(member: Member) -> AddRequest {
    AddRequest {
        name: member.name,
        raft_id: member.raft_id,
        address: member.address,
        aim: member.aim,
        ..AddRequest::default()
    }
}

/// Repeats a call while it has changed nothing and may pass later.
async fn patiently<T, F>(call: impl Fn() -> F) -> Result<T, Status>
where
    F: Future<Output = Result<Response<T>, Status>>,
{
    let deadline = Instant::now() + PATIENCE;
    loop {
        match call().await {
            Err(status)
                if matches!(status.code(), Code::Aborted | Code::Unavailable)
                    && Instant::now() < deadline =>
            {
                tokio::time::sleep(PAUSE).await;
            }
            answer => return answer.map(Response::into_inner),
        }
    }
}
