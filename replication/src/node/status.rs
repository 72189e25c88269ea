//! A node's status message.

use std::time::SystemTime;

use calamus_disk::ids::LogId;
use calamus_engine::replica::{Engine, EngineStatus, Shortage};
use calamus_engine::store::damage::Damage;
use calamus_proto::v1::{Aim, NodeStatus, Position, Role, Seeding};
use openraft::ServerState;

use super::free_pages::PageCounts;
use super::member::Member;
use super::{Node, NodeKind};
use crate::cluster::membership::removal;
use crate::raft::view::RaftRole;
use crate::types::members::aim_to_wire;
use crate::types::to_log_id;

pub(super) fn position(log_id: Option<LogId>) -> Option<Position> {
    log_id.map(|log_id| Position {
        term: log_id.term.0,
        index: log_id.index.0,
    })
}

/// Builds the status from local information only.
pub(crate) fn of(node: &Node) -> NodeStatus {
    let counters = node.engine().status();
    let damaged = node.engine().damaged();
    let all = counters.page_count;
    let known = counters.free_pages.map(|free| PageCounts { all, free });
    let pages = node.inner.free_pages.count(node.engine(), known);
    let mut status = of_engine(node.engine(), &counters, pages, &damaged);
    match &node.inner.kind {
        NodeKind::Member(member) => of_member(member, status, counters, &damaged),
        NodeKind::Replica(replica) => {
            replica.upstream.describe(&mut status);
            status
        }
    }
}

/// Adds the state of the consensus to `of_engine`.
fn of_member(
    member: &Member,
    of_engine: NodeStatus,
    counters: EngineStatus,
    damaged: &[Damage],
) -> NodeStatus {
    let core = &member.core;
    let metrics = core.metrics();
    let membership = metrics.membership_config.membership();
    let id = of_engine.raft_id;
    let hangs = counters
        .stalled_for
        .is_some_and(|age| age > core.config.election_timeout.end * 2);
    let waits_for = match counters.waits_for {
        Some(shortage) => Some(Shortage::words(shortage)),
        None if hangs => Some("its disk: a sync hangs"),
        None => None,
    };
    // A core that is blocked on the disk still reports itself as elected after another node has
    // taken over.
    let deposed = waits_for.is_some() && core.is_elected() && !core.leads_a_quorum();
    let leader = if deposed { None } else { core.leader() };
    let role = match (membership.get_node(&id), core.role(), metrics.state) {
        _ if deposed => Role::Follower,
        (_, RaftRole::Elected { .. }, _) => Role::Leader,
        (None, _, _) => Role::Outside,
        _ if core.was_removed() => Role::Outside,
        (_, _, ServerState::Learner) => Role::Learner,
        (_, _, ServerState::Candidate) => Role::Candidate,
        _ => Role::Follower,
    };

    let stopped = counters.failed.is_some() || matches!(core.role(), RaftRole::Stopped { .. });
    let working = !stopped
        && waits_for.is_none()
        && !core.was_removed()
        && member.seeding.progress().is_none();

    NodeStatus {
        role: role.into(),
        term: metrics.current_term,
        leader: leader
            .as_ref()
            .map_or_else(String::new, |leader| leader.name.clone()),
        leader_address: leader.map_or_else(String::new, |leader| leader.address),
        committed: position(metrics.local_committed.as_ref().map(to_log_id)),
        voter: membership.voter_ids().any(|voter| voter == id) && !core.was_removed(),
        state: state_text(member, role, counters.failed, waits_for, damaged),
        frozen: member.merger.is_frozen(),
        seeding: seeding_progress(member),
        seedings_begun: member.seeding.begun(),
        seedings_resumed: member.seeding.resumed(),
        seedings_served: member.seed_pace.streams(),
        aim: membership
            .get_node(&id)
            .map_or(Aim::Unspecified, |node| aim_to_wire(node.aim))
            .into(),
        working: Some(working),
        ..of_engine
    }
}

/// What the engine knows. The server adds the security and the backups.
fn of_engine(
    engine: &Engine,
    counters: &EngineStatus,
    pages: PageCounts,
    damaged: &[Damage],
) -> NodeStatus {
    let identity = engine.identity();
    let log = engine.log_state();
    let applied = engine.applied();
    NodeStatus {
        name: identity.name,
        raft_id: identity.raft_id.0,
        address: identity.advertise,
        cluster_id: identity.cluster_id.to_string(),
        database_id: engine.database_id().to_string(),
        last_log: position(log.last),
        durable: position(log.durable),
        applied: position(applied.log_id),
        checkpointed: position(engine.checkpointed().log_id),
        purged: position(log.last_purged),
        applied_txn: applied.txn_id.0,
        digest: applied.digest.to_string(),
        page_count: pages.all,
        free_pages: pages.free,
        journal_bytes: counters.journal_bytes,
        version_bytes: counters.version_bytes as u64,
        checkpoints: counters.checkpoints,
        tree_mutations: counters.tree_mutations,
        generation: counters.generation.0,
        void_records: counters.void_records,
        free_disk_bytes: counters.space.free_bytes.unwrap_or(0),
        space_level: counters.space.level.words().to_owned(),
        reserve_bytes: counters.space.reserve_bytes,
        needed_bytes: counters.space.needed_bytes,
        version: crate::version::release().to_owned(),
        process_id: u64::from(std::process::id()),
        damaged: counters.damage.open,
        damage_found: counters.damage.found,
        damage_repaired: counters.damage.repaired,
        damage: damaged
            .iter()
            .take(DAMAGE_LISTED)
            .map(|damage| format!("{}: {}", damage.part, damage.what))
            .collect(),
        scrub_passes: counters.scrub.passes,
        scrub_done_bytes: counters.scrub.running.map_or(0, |(done, _)| done),
        scrub_total_bytes: counters.scrub.running.map_or(0, |(_, total)| total),
        scrub_pass_seconds: counters
            .scrub
            .expected_pass
            .map_or(0, |pass| pass.as_secs().max(1)),
        scrub_finished_at: counters
            .scrub
            .last
            .and_then(|last| seconds(last.finished_at?)),
        clock_micros: Some(crate::leader::merger::WallClock::system().micros()),
        ..NodeStatus::default()
    }
}

fn seeding_progress(member: &Member) -> Option<Seeding> {
    let (received_bytes, total_bytes) = member.seeding.progress()?;
    let from = member.seeding.source().unwrap_or_default();
    Some(Seeding {
        from,
        received_bytes,
        total_bytes,
    })
}

/// The maximum number of damaged parts that a status lists.
const DAMAGE_LISTED: usize = 10;

fn seconds(time: SystemTime) -> Option<u64> {
    time.duration_since(SystemTime::UNIX_EPOCH)
        .ok()
        .map(|since| since.as_secs())
}

fn state_text(
    member: &Member,
    role: Role,
    failed: Option<String>,
    waits_for: Option<&str>,
    damaged: &[Damage],
) -> String {
    if let Some(why) = failed {
        return format!("stopped: {why}");
    }
    if let RaftRole::Stopped { why } = member.core.role() {
        return format!("stopped: {why}");
    }
    if member.core.was_removed() {
        return removal::text(member.core.peers.this());
    }
    if let Some(what) = waits_for {
        return format!("waits for {what}");
    }
    if let Some((received, total)) = member.seeding.progress() {
        let from = member
            .seeding
            .source()
            .unwrap_or_else(|| "no source yet".to_owned());
        let of = if total == 0 {
            String::new()
        } else {
            format!(" of about {}", total >> 20)
        };
        return format!("seeding from {from}, {}{of} MiB received", received >> 20);
    }
    if let Some(why) = member.election.trouble() {
        return why;
    }
    match (role, member.core.leader()) {
        (Role::Outside, _) => "waiting to be added".to_owned(),
        (_, None) => "no leader known".to_owned(),
        _ => match damaged {
            [] => "ready".to_owned(),
            [one] => format!("{} is damaged", one.part),
            [first, others @ ..] => format!("{} and {} more are damaged", first.part, others.len()),
        },
    }
}
