//! Stops the old site after a forced promotion.
//!
//! The record of the promotion lists every other member and stand-by. Each later leader calls them
//! twice a second until they have answered, so the duty survives any crash. A member that hears of
//! a later era stops taking writes, records its new role, tells its peers, and restarts as a
//! stand-by. It answers only after the record is durable.
//!
//! # Whose answer counts
//!
//! A new node may have the name and the address of an old one that returns later. So a record names
//! a raft id, and only an answer from the same lineage, or `standby forget`, ends the duty. The answer
//! is compared with the records as they are after the call, so a late one undoes nothing. An older
//! release neither records nor tells raft ids. Then the answer at the recorded address counts.
//!
//! # The old site asks too
//!
//! The new site cannot call a member that has moved, that it never knew, or that was forgotten. Nor
//! does it call again a member that has answered, and then lost the record of its new role. But such
//! a member lists the stand-by nodes and its peers, and obeys what any of them knows of a promotion.
//! It asks the stand-by nodes at its start, before any of its databases runs. Then it asks them and
//! its silent peers while it leads, and while it has no leader, because its named databases may have
//! one. If none answers, the member continues: it cannot tell a promoted site from a lost one.
//!
//! # Rival promotions
//!
//! Two promotions may not know of each other, for example if the first promoted node has died at
//! once. The later era wins, or else the later order. The winner may not list the loser's members,
//! so it also calls back each loser that calls it. A call back always has a higher rank than the
//! call, so this ends. The loser cannot tell from the winner's fork what it has lost. It keeps its
//! database, saves the end of its log that it has not applied, and follows no node.

use std::cmp::Ordering;
use std::sync::Arc;
use std::time::Duration;

use calamus_engine::StorageError;
use calamus_engine::replica::{Engine, FailPoints};
use calamus_proto::relay::v1::{FenceRequest, FenceResponse, Fork};
use calamus_proto::v1::{Member, Standby};
use calamus_proto::{era_of, is_same_node};
use calamus_replication::{Node, disk_reads};
use calamus_tls::Dialer;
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
use crate::registry::{self, Records};
use crate::role::{Change, Directory};
use crate::tree::{BEAT, addresses, texts};

/// How often a running member asks for promotions.
const QUESTION_INTERVAL: Duration = Duration::from_secs(5);
/// How long a start waits for stand-by nodes that are silent.
const START_LIMIT: Duration = Duration::from_secs(1);
const DEPOSED: &str = "a stand-by was promoted by force; this node stops, and becomes a stand-by";

/// The background task of a member: calls the nodes that must be fenced.
pub(super) async fn tell_old_site(node: &Node) -> ! {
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

/// The background task of a member: obeys a promotion that another node knows of.
pub(super) async fn look_for_promotion(relay: &Arc<Relay>) -> ! {
    let node = &relay.node;
    loop {
        let addresses = disk_reads::read(node, nodes_to_ask).await;
        join_all(addresses.iter().map(|address| ask_and_obey(relay, address))).await;
        node.next_tick(QUESTION_INTERVAL).await;
    }
}

/// The addresses of the nodes that may have been promoted without this member's knowledge.
fn nodes_to_ask(node: &Node) -> Vec<String> {
    let leads = node.leads();
    if node.own_entry().is_none() || (node.has_live_leader() && !leads) {
        return Vec::new();
    }
    let mut members = node.members();
    members.retain(|member| member.raft_id != node.engine().identity().raft_id.0);
    if leads {
        let peers = node.peer_lags();
        let is_silent = |name: &str| peers.iter().any(|peer| peer.name == name && !peer.answers);
        members.retain(|member| is_silent(&member.name));
    }
    let mut addresses: Vec<String> = members.iter().map(|member| node.way_to(member)).collect();
    let standbys = registry::standbys(node.engine()).unwrap_or_default();
    addresses.extend(standbys.into_iter().map(|standby| standby.address));
    addresses
}

/// The news of the promotions in the history of `engine`.
fn news_of(engine: &Engine, members: Vec<Member>) -> Result<FenceRequest, Status> {
    Ok(FenceRequest {
        cluster_id: engine.identity().cluster_id.to_string(),
        forks: history::forks(engine).map_err(Status::unavailable)?,
        sources: members.into_iter().map(|member| member.address).collect(),
        ..FenceRequest::default()
    })
}

fn own_request(node: &Node) -> Result<FenceRequest, Status> {
    news_of(node.engine(), node.members())
}

async fn fence(node: &Node, called: Standby) {
    let Ok(request) = own_request(node) else {
        return;
    };
    if let Ok(answer) = call(node.dialer(), &called.address, request).await {
        note_answer(node, &called, &answer).await;
    }
}

/// Ends the duty to fence the node that has answered at the address of `called`.
pub(super) async fn note_answer(node: &Node, called: &Standby, answer: &FenceResponse) {
    let Ok(records) = disk_reads::read(node.engine(), Records::read).await else {
        return;
    };
    let has_answered = |duty: &Standby| {
        let has_name = answer.name.is_empty() || answer.name == duty.name;
        if FailPoints::from_environment().is_set("relay.namesake_ends_fence") {
            return has_name;
        }
        has_name && is_same_node(duty.raft_id, answer.raft_id).unwrap_or(duty == called)
    };
    for (key, duty) in &records.nodes {
        if !duty.must_be_fenced || !has_answered(duty) {
            continue;
        }
        let mut fenced = duty.clone();
        fenced.must_be_fenced = false;
        let has_own_name = *key == registry::standby_key(&duty.name);
        let change = (key.clone(), has_own_name.then_some(fenced));
        if matches!(records.change(node, vec![change]).await, Ok(true)) {
            tracing::info!(node = duty.name, "a node has heard of the promotion");
        }
    }
}

async fn call(
    dialer: &Dialer,
    address: &str,
    request: FenceRequest,
) -> Result<FenceResponse, Status> {
    let links = Links::to_nodes(dialer.clone());
    let answer = in_time(async { links.connect(address).await?.fence(request).await });
    Ok(answer.await?.into_inner())
}

/// What the node at `address` knows of promotions. `own` is what the caller knows.
async fn ask(dialer: &Dialer, address: &str, own: FenceRequest) -> Option<FenceRequest> {
    let question = FenceRequest {
        is_question: true,
        ..own
    };
    let mut news = call(dialer, address, question).await.ok()?.news?;
    // A stand-by may not have heard yet who the new members are.
    if !news.sources.iter().any(|source| source == address) {
        news.sources.push(address.to_owned());
    }
    Some(news)
}

async fn ask_and_obey(relay: &Arc<Relay>, address: &str) {
    let node = &relay.node;
    let Ok(own) = own_request(node) else {
        return;
    };
    if let Some(news) = ask(node.dialer(), address, own).await
        && deposing_change(node.engine(), &news).is_some()
    {
        // After a failure, the next question repeats this.
        let _ = obey(relay, news).await;
    }
}

/// For a member that is about to start: asks the stand-by nodes whether a promotion has deposed it.
/// If so, it records and returns the change that the start must complete. It waits for at most a
/// second.
///
/// # Errors
/// If the change cannot be recorded.
#[calamus_proto::compiled_once]
pub async fn ask_before_start(
    engine: &Engine,
    directory: &Directory,
    dialer: &Dialer,
) -> Result<Option<Change>, StorageError> {
    let Ok(Some(change)) = timeout(START_LIMIT, find_promotion(engine, dialer)).await else {
        return Ok(None);
    };
    tracing::warn!("{DEPOSED}");
    directory.set_next_role(&change)?;
    Ok(Some(change))
}

async fn find_promotion(engine: &Engine, dialer: &Dialer) -> Option<Change> {
    let mut standbys = registry::standbys(engine).unwrap_or_default();
    standbys.extend(registry::unapplied_standbys(engine).unwrap_or_default());
    // The machines of a lost site would delay each start of the new one.
    standbys.retain(|standby| !standby.must_be_fenced);
    if standbys.is_empty() {
        return None;
    }
    // An older release would call the sources back, but this node takes no calls yet.
    let own = news_of(engine, Vec::new()).ok()?;
    let mut answers = FuturesUnordered::new();
    for standby in &standbys {
        answers.push(ask(dialer, &standby.address, own.clone()));
    }
    while let Some(answer) = answers.next().await {
        if let Some(change) = answer.and_then(|news| deposing_change(engine, &news)) {
            return Some(change);
        }
    }
    None
}

/// What `news` makes of a member; `None` if it stays one.
pub(super) fn deposing_change(engine: &Engine, news: &FenceRequest) -> Option<Change> {
    let fork = match judge(engine, false, &news.forks).ok()? {
        News::Missed(fork) => Some(fork.into()),
        News::Outdone => None,
        News::Known | News::Outdated => return None,
    };
    Some(Change::StandBy {
        sources: texts(&addresses(&news.sources)),
        fork,
        is_planned: false,
    })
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

fn judge(engine: &Engine, is_replica: bool, forks: &[Fork]) -> Result<News, Status> {
    let mut era = history::era(engine.log_state().last);
    if !is_replica {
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

/// Serves the call `Fence`.
pub(super) async fn answer(
    relay: &Arc<Relay>,
    request: FenceRequest,
) -> Result<FenceResponse, Status> {
    let mut news = None;
    if request.is_question {
        news = Some(own_request(&relay.node)?);
    } else {
        obey(relay, request).await?;
    }
    let identity = relay.node.engine().identity();
    Ok(FenceResponse {
        name: identity.name,
        raft_id: identity.raft_id.0,
        news,
    })
}

/// Returns once this node can never again take writes outside the history of `request`.
async fn obey(relay: &Arc<Relay>, request: FenceRequest) -> Result<(), Status> {
    let node = relay.node.clone();
    let sources = texts(&addresses(&request.sources));
    let news = judge(node.engine(), node.is_replica(), &request.forks)?;
    let fork: Option<history::Fork> = match news {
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

    tracing::warn!("{DEPOSED}");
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
        .map(|address| call(node.dialer(), address, request.clone()))
        .collect();
    let _ = timeout(BEAT, join_all(calls)).await;
}
