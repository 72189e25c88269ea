//! `calamus cluster status`.

use std::time::Duration;

use calamus_proto::v1::{Aim, NodeStatus, Position, Quorum, Role, ScheduledBackup, StatusResponse};
use serde_json::{Value, json};
use tonic::Status;

use super::{STATUS_LIMIT, nobody_there, rows};
use crate::cli::common::{print, waits_for};
use crate::cli::table::role_word;
use crate::cli::{ClientArgs, Exit, Failure};
use crate::peer::{self, clock};

/// After how long the next endpoint is asked as well, if the ones before it have not answered.
const STAGGER: Duration = Duration::from_millis(100);

/// After how long a command says what it waits for.
pub(super) const SAY_AFTER: Duration = Duration::from_millis(1500);

/// Asks the endpoints, and shows what the first one that answers says.
pub(super) async fn status(client: &ClientArgs, wide: bool) -> Result<Exit, Failure> {
    match ask(client).await {
        Ok(found) => show(client, found, wide),
        Err(error) => {
            client.tell(&json!({ "error": "unreachable", "message": error.message() }));
            Err(Failure::new("cannot get the status of the cluster", error.message(), nobody_there(client)))
        }
    }
}

/// What the first endpoint that answers says. Any node that answers at all is good enough, so a hung one holds nothing up.
pub(super) async fn ask(client: &ClientArgs) -> Result<StatusResponse, Status> {
    if client.endpoints.is_empty() {
        return Err(Status::unavailable("there are no endpoints"));
    }
    let asked = client.endpoints.iter().zip(0..).map(|(endpoint, at)| {
        Box::pin(async move {
            tokio::time::sleep(STAGGER * at).await;
            peer::status(endpoint.as_str(), true, STATUS_LIMIT).await
        })
    });
    let mut first = futures::future::select_ok(asked);
    let answer = match tokio::time::timeout(SAY_AFTER, &mut first).await {
        Ok(answer) => answer,
        Err(_) => {
            waits_for("no node has answered yet", &nobody_there(client));
            first.await
        }
    };
    answer.map(|(found, _)| found)
}

/// How many entries a node lacks of what the leader has; `None` where one of them does not say.
pub(super) fn lag(node: &NodeStatus, members: &[NodeStatus]) -> Option<u64> {
    let leader = leader(members)?;
    (!node.unreachable).then(|| last_index(leader).saturating_sub(last_index(node)))
}

/// Who leads, if anybody who answers does: in the newest term.
pub(super) fn leader(members: &[NodeStatus]) -> Option<&NodeStatus> {
    members.iter().filter(|node| node.role() == Role::Leader).max_by_key(|node| node.term)
}

/// The index of the last entry that a node has; 0 for none.
pub(super) fn last_index(node: &NodeStatus) -> u64 {
    node.last_log.as_ref().map_or(0, |at| at.index)
}

/// How many voters work: what the cluster tolerates is counted from them.
fn working(quorum: &Quorum) -> i64 {
    i64::from(quorum.tolerates) + i64::from(quorum.voters / 2 + 1)
}

/// What the cluster tolerates, in a line.
fn quorum_line(quorum: &Quorum) -> String {
    let mut voters = format!("{} of {} voters answer", quorum.answer, quorum.voters);
    if working(quorum) != i64::from(quorum.answer) {
        voters += &format!(", and {} work", working(quorum));
    }
    match quorum.tolerates {
        0 => format!("{voters}: tolerates no more failure\n"),
        1 => format!("{voters}: tolerates 1 more failure\n"),
        more if more > 0 => format!("{voters}: tolerates {more} more failures\n"),
        -1 => format!("{voters}: no quorum, 1 is missing\n"),
        missing => format!("{voters}: no quorum, {} are missing\n", missing.unsigned_abs()),
    }
}

fn show(client: &ClientArgs, found: StatusResponse, wide: bool) -> Result<Exit, Failure> {
    let asked = found.node.unwrap_or_default();
    let members = if found.members.is_empty() { vec![asked.clone()] } else { found.members };
    if client.json {
        let nodes: Vec<Value> = members.iter().map(|node| node_json(node, &members)).collect();
        let quorum = found.quorum.map(|quorum| {
            json!({ "voters": quorum.voters, "answer": quorum.answer, "working": working(&quorum), "tolerates": quorum.tolerates })
        });
        let all = json!({ "cluster_id": asked.cluster_id, "database_id": asked.database_id, "leader": asked.leader,
            "asked": asked.name, "quorum": quorum, "nodes": nodes, "backups": found.backups.iter().map(backup_json).collect::<Vec<_>>() });
        let text = serde_json::to_string_pretty(&all).expect("a value is always JSON");
        return print(format!("{text}\n"), Exit::Done);
    }
    let mut text = match wide {
        true => format!("cluster {}, database {}\n{}", asked.cluster_id, asked.database_id, rows::wide(&members)),
        false => format!("cluster {}\n{}", asked.cluster_id, rows::narrow(&members)),
    };
    text += &found.quorum.as_ref().map(quorum_line).unwrap_or_default();
    for node in &members {
        for damage in &node.damage {
            text += &format!("{}: {damage}\n", node.name);
        }
    }
    text += &clock_lines(&members);
    for backup in &found.backups {
        text += &backup_line(backup);
    }
    print(if wide { text } else { rows::fold(&text) }, Exit::Done)
}

/// A line for each node whose clock differs from the majority's, or from this machine's where there is no majority.
fn clock_lines(members: &[NodeStatus]) -> String {
    let clocks: Vec<u64> = members.iter().filter_map(|node| node.clock_micros).collect();
    let right = clock::majority(&clocks, clocks.len()).unwrap_or_else(clock::now_micros);
    let line = |node: &NodeStatus| {
        let error = clock::error_in_words(node.clock_micros?, right)?;
        Some(format!("{}: its clock is {error}; check its time service\n", node.name))
    };
    members.iter().filter_map(line).collect()
}

/// Scheduled backups of one target, in a line.
fn backup_line(backup: &ScheduledBackup) -> String {
    let mut line = match backup.age_seconds {
        Some(age) => format!("backups to {}: the newest {age} s ago, by {}", backup.target, backup.made_by),
        None if backup.last_success_at.is_some() => {
            format!("backups to {}: the newest is dated in the future, by {}", backup.target, backup.made_by)
        }
        None => format!("backups to {}: none yet", backup.target),
    };
    if !backup.running_on.is_empty() {
        line += &format!("; {} makes one", backup.running_on);
    }
    if !backup.error.is_empty() {
        line += &format!("; the last attempt failed: {}", backup.error);
    }
    line + "\n"
}

fn backup_json(backup: &ScheduledBackup) -> Value {
    let word = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
    json!({
        "target": backup.target, "running_on": word(&backup.running_on), "last_success_at": backup.last_success_at,
        "age_seconds": backup.age_seconds, "last_full_at": backup.last_full_at, "made_by": word(&backup.made_by),
        "error": word(&backup.error),
    })
}

fn node_json(node: &NodeStatus, members: &[NodeStatus]) -> Value {
    let at = |position: &Option<Position>| position.as_ref().map(|at| json!({ "term": at.term, "index": at.index }));
    let mut all = json!({
        "name": node.name, "raft_id": format!("{:016x}", node.raft_id), "address": node.address, "role": role_word(node.role()),
        "voter": node.voter, "unreachable": node.unreachable, "state": node.state, "frozen": node.frozen,
        "term": node.term, "leader": node.leader, "leader_address": node.leader_address,
        "last_log": at(&node.last_log), "durable": at(&node.durable), "committed": at(&node.committed),
        "applied": at(&node.applied), "checkpointed": at(&node.checkpointed), "purged": at(&node.purged),
        "applied_txn": node.applied_txn, "digest": node.digest, "page_count": node.page_count,
        "free_pages": node.free_pages, "journal_bytes": node.journal_bytes, "version_bytes": node.version_bytes,
        "checkpoints": node.checkpoints, "tree_mutations": node.tree_mutations, "void_records": node.void_records,
        "generation": node.generation, "free_disk_bytes": node.free_disk_bytes, "space_level": node.space_level,
        "reserve_bytes": node.reserve_bytes, "needed_bytes": node.needed_bytes, "process_id": node.process_id,
        "damaged": node.damaged, "damage_found": node.damage_found, "damage_repaired": node.damage_repaired,
        "damage": node.damage, "scrub_passes": node.scrub_passes, "scrub_done_bytes": node.scrub_done_bytes,
        "scrub_total_bytes": node.scrub_total_bytes, "scrub_pass_seconds": node.scrub_pass_seconds,
        "scrub_finished_at": node.scrub_finished_at,
    });
    all["seeding"] = json!(node.seeding.as_ref().map(|seeding| {
        json!({ "from": seeding.from, "received_bytes": seeding.received_bytes, "total_bytes": seeding.total_bytes })
    }));
    all["seedings_begun"] = json!(node.seedings_begun);
    all["seedings_resumed"] = json!(node.seedings_resumed);
    all["seedings_served"] = json!(node.seedings_served);
    all["lag"] = json!(lag(node, members));
    all["aim"] = json!(aim_word(node.aim()));
    all["working"] = json!(node.working);
    all["clock_micros"] = json!(node.clock_micros);
    all
}

/// What a member is to be.
pub(super) fn aim_word(aim: Aim) -> Option<&'static str> {
    match aim {
        Aim::Unspecified => None,
        Aim::Voter => Some("voter"),
        Aim::Learner => Some("learner"),
        Aim::Observer => Some("observer"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_line_says_what_may_fail_or_is_missing() {
        let line = |voters, answer, tolerates| quorum_line(&Quorum { voters, answer, tolerates });
        assert_eq!(line(5, 5, 2), "5 of 5 voters answer: tolerates 2 more failures\n");
        assert_eq!(line(3, 3, 1), "3 of 3 voters answer: tolerates 1 more failure\n");
        assert_eq!(line(3, 2, 0), "2 of 3 voters answer: tolerates no more failure\n");
        assert_eq!(line(5, 1, -2), "1 of 5 voters answer: no quorum, 2 are missing\n");
        assert_eq!(line(3, 1, -1), "1 of 3 voters answer: no quorum, 1 is missing\n");
        assert_eq!(line(3, 3, 0), "3 of 3 voters answer, and 2 work: tolerates no more failure\n");
    }

    #[test]
    fn a_node_lags_behind_the_leader_of_the_newest_term() {
        let at = |index| Some(Position { term: 1, index });
        let node = |role: Role, term, index| NodeStatus {
            role: role.into(),
            term,
            last_log: at(index),
            ..NodeStatus::default()
        };
        let (old, leader) = (node(Role::Leader, 3, 90), node(Role::Leader, 4, 100));
        let follower = node(Role::Follower, 4, 93);
        let silent = NodeStatus { unreachable: true, ..NodeStatus::default() };
        let all = [old, leader, follower.clone(), silent.clone()];
        assert_eq!((lag(&follower, &all), lag(&silent, &all), lag(&follower, &[])), (Some(7), None, None));
    }
}
