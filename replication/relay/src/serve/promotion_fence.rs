//! Stops the old site after a forced promotion.
//!
//! The record of the promotion lists every other member and stand-by. Each later leader calls them
//! twice a second until they have answered, so the duty survives any crash. A member that hears of
//! a later era stops taking writes, records its new role, tells its peers, and restarts as a
//! stand-by. It answers only after the record is durable.
//!
//! Two promotions may not know of each other, for example if the first promoted node has died at
//! once. The later era wins, or else the later order. The winner may not list the loser's members,
//! so it also calls back each loser that calls it. A call back always has a higher rank than the
//! call, so this ends. The loser cannot tell from the winner's fork what it has lost. It keeps its
//! database, saves the end of its log that it has not applied, and follows no node.

use std::cmp::Ordering;
use std::convert::Infallible;
use std::sync::Arc;

use calamus_proto::era_of;
use calamus_proto::relay::v1::{FenceRequest, Fork};
use calamus_proto::v1::Standby;
use calamus_replication::{Node, disk_reads};
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::sync::oneshot;
use tokio::time::timeout;
use tonic::Status;

use super::Relay;
use crate::disk_work::blocking;
use crate::follow::Command;
use crate::history;
use crate::links::{Links, in_time};
use crate::registry;
use crate::role::Change;
use crate::tree::{BEAT, addresses, texts};

pub(super) async fn tell_old_site(node: &Node) -> Infallible {
    // The calls overlap, so that a dead machine delays no call to one that has come back.
    let mut calls = FuturesUnordered::new();
    loop {
        tokio::select! {
            Some(()) = calls.next() => continue,
            () = node.next_tick(BEAT) => {}
        }
        if !node.leads() {
            continue;
        }
        let standbys = disk_reads::read(node.engine(), registry::standbys).await;
        for standby in standbys.unwrap_or_default() {
            if standby.must_be_fenced {
                calls.push(fence(node, standby));
            }
        }
    }
}

/// The news of the promotions in this member's history.
fn own_request(node: &Node) -> Result<FenceRequest, Status> {
    let members = node.members().into_iter();
    Ok(FenceRequest {
        cluster_id: node.engine().identity().cluster_id.to_string(),
        forks: history::forks(node.engine()).map_err(Status::unavailable)?,
        sources: members.map(|member| member.address).collect(),
        is_passed_on: false,
    })
}

async fn fence(node: &Node, mut standby: Standby) {
    let Ok(request) = own_request(node) else {
        return;
    };
    if tell(node, &standby.address, request).await.is_err() {
        return;
    }
    standby.must_be_fenced = false;
    if registry::record_standby(node, &standby).await.is_ok() {
        tracing::info!(node = standby.name, "a node has heard of the promotion");
    }
}

async fn tell(node: &Node, address: &str, request: FenceRequest) -> Result<(), Status> {
    let links = Links::to_nodes(node.dialer().clone());
    in_time(async { links.connect(address).await?.fence(request).await })
        .await
        .map(drop)
}

/// What the caller's promotions mean for this node.
enum News {
    Known,
    /// This is the first that it has missed.
    Missed(Fork),
    /// It has followed a promotion that loses against them.
    Outdone,
    /// It has followed a promotion that wins against them.
    Outdated,
}

fn judge(node: &Node, forks: &[Fork]) -> Result<News, Status> {
    let engine = node.engine();
    let mut era = history::era(engine.log_state().last);
    if !node.is_replica() {
        // A new member of the promoted cluster replays the earlier eras, but has a vote of the last.
        let Some(vote) = engine.vote() else {
            return Err(Status::unavailable("this node has not joined yet"));
        };
        era = era.max(era_of(vote.term.0));
    }
    if let Some(&missed) = forks.iter().find(|fork| fork.era > era) {
        let is_replaying = history::era(engine.log_state().last) < era;
        if is_replaying || history::may_precede(&history::of(engine), &missed) {
            return Ok(News::Missed(missed));
        }
        return Ok(News::Outdone);
    }

    let own = history::forks(engine).map_err(Status::unavailable)?;
    let rank = |fork: &Fork| (fork.era, fork.ordered_at_micros, fork.timeline);
    let Some(own_last) = own.last().filter(|last| last.era == era) else {
        return Ok(News::Known);
    };
    match Some(rank(own_last)).cmp(&forks.last().map(rank)) {
        Ordering::Less => Ok(News::Outdone),
        Ordering::Equal => Ok(News::Known),
        Ordering::Greater => Ok(News::Outdated),
    }
}

/// Returns once this node can never again take writes outside the history of `request`.
pub(super) async fn obey(relay: &Arc<Relay>, request: FenceRequest) -> Result<(), Status> {
    let node = relay.node.clone();
    let sources = texts(&addresses(&request.sources));
    let fork: Option<history::Fork> = match judge(&node, &request.forks)? {
        News::Known if node.is_replica() => return sync_journal(&node).await,
        News::Known => return Ok(()),
        News::Missed(fork) => Some(fork.into()),
        News::Outdone => None,
        News::Outdated => {
            if !node.is_replica() {
                tell_all(&node, &sources, &own_request(&node)?).await;
            }
            return Err(Status::failed_precondition("it follows a later promotion"));
        }
    };
    if let Some(follower) = relay.follower() {
        let Some(fork) = fork else {
            let _ = follower.commands.try_send(Command::Outdone(sources));
            return Err(Status::failed_precondition(
                "it has followed another promotion",
            ));
        };
        let (reply, done) = oneshot::channel();
        let _ = follower
            .commands
            .try_send(Command::Fence(fork, sources, reply));
        done.await
            .map_err(|_| Status::unavailable("this replica is busy"))?;
        // The replica records nothing if the promotion has reached its log meanwhile.
        if history::era(node.engine().log_state().last) >= fork.era {
            sync_journal(&node).await?;
        }
        if relay.is_changing_role().await {
            return Err(Status::unavailable(
                "this node is restarting in another role",
            ));
        }
        return Ok(());
    }

    tracing::warn!("a stand-by was promoted by force; this node stops, and becomes a stand-by");
    // The first poll stops the admission. The transactions in flight need not be awaited.
    node.freeze(true).now_or_never();
    let change = Change::StandBy {
        sources,
        fork,
        is_planned: false,
    };
    let recorded = relay.restart_as(change, tell_peers(node, request)).await;
    recorded.map_err(|error| Status::unavailable(error.to_string()))
}

/// A replica's log shows a promotion before it is durable, and an answered fence is not repeated.
async fn sync_journal(node: &Node) -> Result<(), Status> {
    let engine = node.engine().clone();
    let synced = blocking(move || engine.sync_journal()).await;
    synced.map_err(|error| Status::unavailable(error.to_string()))
}

/// The promoted site may not reach all members, or know the newest.
async fn tell_peers(node: Node, request: FenceRequest) {
    if request.is_passed_on {
        return;
    }
    let request = FenceRequest {
        is_passed_on: true,
        ..request
    };
    let own = node.engine().identity().raft_id.0;
    let members = node.members();
    let peers = members.iter().filter(|member| member.raft_id != own);
    let addresses: Vec<String> = peers.map(|peer| node.way_to(peer)).collect();
    tell_all(&node, &addresses, &request).await;
}

/// Calls each address once, and waits for at most one beat.
async fn tell_all(node: &Node, addresses: &[String], request: &FenceRequest) {
    let calls: Vec<_> = addresses
        .iter()
        .map(|address| tell(node, address, request.clone()))
        .collect();
    let _ = timeout(BEAT, join_all(calls)).await;
}
