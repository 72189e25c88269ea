//! `calamus cluster status`.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use calamus_commands::common::{ClientArgs, print, waits_for};
use calamus_commands::credentials::{CHECK_CREDENTIALS, user_peers};
use calamus_commands::databases::as_table;
use calamus_commands::health::{self, Assessed};
use calamus_commands::replicas::Tree;
use calamus_commands::table::role_word;
use calamus_commands::unguarded;
use calamus_host::failure::{Exit, Failure};
use calamus_host::peer::{self, clock};
use calamus_proto::v1::{
    Aim, BackupCare, DatabaseInfo, DescribeVersionResponse, NodeStatus, Position, Quorum,
    ScheduledBackup, Security, StatusResponse, security,
};
use calamus_tls::{Certificate, WARN_BEFORE_EXPIRY};
use serde_json::{Value, json};
use tonic::{Code, Status};

use super::databases::{self, Listed};
use super::node_status::{lag, version};
use super::{STATUS_TIMEOUT, rows, unreachable_advice, version};

/// The delay before the next endpoint is also asked, while earlier endpoints have not responded.
const STAGGER: Duration = Duration::from_millis(100);

/// The delay before a command reports what it is waiting for.
pub(super) const NOTICE_DELAY: Duration = Duration::from_millis(1500);

const REPLICAS_SHOWN: usize = 20;

/// Fetches and prints the cluster status.
pub(super) async fn status(
    client: &ClientArgs,
    wide: bool,
    all_databases: bool,
) -> Result<Exit, Failure> {
    let (endpoint, mut found) = ask_any(client)
        .await
        .map_err(|error| failed(client, &error))?;
    if let Some(asked) = &found.node
        && asked.version.is_empty()
    {
        let relay = asked.raft_id;
        let others = found
            .members
            .iter_mut()
            .filter(|node| node.raft_id != relay && !node.unreachable);
        futures::future::join_all(others.map(ask_version)).await;
    }
    let (versions, listed, assessed) = futures::join!(
        version::fetch(endpoint, &found),
        databases::fetch(endpoint, &found),
        health::fetch(endpoint)
    );
    let listed = (all_databases || databases::has_catalog(&found)).then_some(listed);
    let text = report(
        client,
        found,
        versions.as_ref(),
        listed.as_ref(),
        &assessed,
        wide,
    );
    let exit = print(text, Exit::Done)?;
    if all_databases
        && !client.json
        && let Some(Ok(all)) = &listed
    {
        print(format!("\n{}", as_table(all)), exit)?;
    }
    if !client.json
        && let Ok(mut tree) = Tree::fetch(client).await
        && !tree.is_empty()
    {
        if matches!(&listed, Some(Ok(all)) if !all.is_empty()) {
            tree.ask_standbys().await;
        }
        return print(format!("\n{}", tree.to_text(REPLICAS_SHOWN)), exit);
    }
    Ok(exit)
}

/// Asks a member itself, because a node of version 0.1.0 drops the versions of the others.
async fn ask_version(member: &mut NodeStatus) {
    let own = user_peers()
        .status(&member.address, false, NOTICE_DELAY)
        .await
        .ok()
        .and_then(|answer| answer.node);
    member.version = match own {
        Some(own) if own.raft_id == member.raft_id => own.version,
        _ => "unknown".to_owned(),
    };
}

/// Reports that no endpoint gave the status.
pub(crate) fn failed(client: &ClientArgs, error: &Status) -> Failure {
    if peer::is_refusal(error) {
        return refused(client, error);
    }
    let reason = match error.code() {
        Code::NotFound => "no_such_database",
        _ => "unreachable",
    };
    client.tell(&json!({ "error": reason, "message": error.message() }));
    let usual = unreachable_advice(client);
    let next = calamus_commands::unreachable::advice(error.message(), &usual);
    Failure::new(
        "cannot get the status of the cluster",
        error.message(),
        next,
    )
}

/// Reports that the credentials do not give the status.
pub(super) fn refused(client: &ClientArgs, error: &Status) -> Failure {
    client.tell(&json!({ "error": "refused", "message": error.message() }));
    Failure::new(
        "cannot get the status of the cluster",
        error.message(),
        CHECK_CREDENTIALS,
    )
}

/// Fetches the status from any endpoint, and says so if that takes long. Returns that endpoint too.
pub(super) async fn ask_any(client: &ClientArgs) -> Result<(&str, StatusResponse), Status> {
    let first = first_answer(client, |address| async move {
        let found = user_peers().status(address, true, STATUS_TIMEOUT).await?;
        Ok((address, found))
    });
    let mut first = std::pin::pin!(first);
    match tokio::time::timeout(NOTICE_DELAY, &mut first).await {
        Ok(answer) => answer,
        Err(_) => {
            waits_for("no node has answered yet", &unreachable_advice(client));
            first.await
        }
    }
}

/// Returns the first answer from any endpoint, so that a hung node causes no delay.
pub(crate) async fn first_answer<'c, T, F: Future<Output = Result<T, Status>>>(
    client: &'c ClientArgs,
    call: impl Fn(&'c str) -> F,
) -> Result<T, Status> {
    if client.endpoints.is_empty() {
        return Err(Status::unavailable("there are no endpoints"));
    }
    // A refusal says more than the failure of a later endpoint that is down.
    let refusal = &std::sync::OnceLock::new();
    let call = &call;
    let asked = client.endpoints.iter().zip(0..).map(|(endpoint, at)| {
        Box::pin(async move {
            tokio::time::sleep(STAGGER * at).await;
            let answer = call(endpoint.as_str()).await;
            if let Err(error) = &answer
                && (peer::is_refusal(error) || error.code() == Code::NotFound)
            {
                let _ = refusal.set(error.clone());
            }
            answer
        })
    });
    let answer = futures::future::select_ok(asked).await;
    answer
        .map(|(found, _)| found)
        .map_err(|last| refusal.get().cloned().unwrap_or(last))
}

/// The number of working voters, derived from the number of tolerated failures.
fn working(quorum: &Quorum) -> i64 {
    i64::from(quorum.tolerates) + i64::from(quorum.voters / 2 + 1)
}

/// The further failures that all databases survive. Without their health, it is that of `default`.
fn tolerated(quorum: &Quorum, assessed: &Assessed) -> i32 {
    let databases = assessed.iter().flat_map(|found| &found.databases);
    let known = databases.filter_map(|one| one.tolerates);
    known.fold(quorum.tolerates, i32::min)
}

/// How many voters answer, and how many further failures the data survives.
pub(crate) fn quorum_line(quorum: &Quorum, assessed: &Assessed) -> String {
    let mut voters = format!("{} of {} voters answer", quorum.answer, quorum.voters);
    if working(quorum) != i64::from(quorum.answer) {
        voters += &format!(", and {} work", working(quorum));
    }
    let tolerates = tolerated(quorum, assessed);
    let mut claim = match tolerates {
        0 => "tolerates no more failure".to_owned(),
        1 => "tolerates 1 more failure".to_owned(),
        more if more > 0 => format!("tolerates {more} more failures"),
        -1 => "no quorum, 1 is missing".to_owned(),
        missing => format!("no quorum, {} are missing", missing.unsigned_abs()),
    };

    let mut databases = assessed.iter().flat_map(|found| &found.databases);
    let weakest = databases.find(|one| one.tolerates == Some(tolerates));
    let is_checked = assessed.as_ref().is_ok_and(|all| all.tolerates.is_some());
    if !is_checked && tolerates > 0 {
        claim += " at most";
    }
    if let Some(weakest) = weakest
        && tolerates < quorum.tolerates
    {
        claim += &format!(" (database {})", health::title(weakest));
    }
    format!("{voters}: {claim}\n")
}

/// The status as text, or as JSON if `client` asks for that.
pub(super) fn report(
    client: &ClientArgs,
    found: StatusResponse,
    versions: Option<&DescribeVersionResponse>,
    listed: Option<&Listed>,
    assessed: &Assessed,
    wide: bool,
) -> String {
    let asked = found.node.clone().unwrap_or_default();
    let members = if found.members.is_empty() {
        vec![asked.clone()]
    } else {
        found.members.clone()
    };
    if client.json {
        let nodes: Vec<Value> = members
            .iter()
            .map(|node| node_json(node, &members))
            .collect();
        let quorum = found.quorum.map(|quorum| {
            json!({
                "voters": quorum.voters,
                "answer": quorum.answer,
                "working": working(&quorum),
                "tolerates": tolerated(&quorum, assessed),
            })
        });
        let backups: Vec<Value> = found
            .backups
            .iter()
            .map(|backup| backup_json(backup, &asked))
            .collect();
        let (databases, databases_error) = match listed {
            Some(Ok(all)) => (Some(databases::to_json(all)), None),
            Some(Err(error)) => (None, Some(error.message())),
            None => (None, None),
        };
        let all = json!({
            "cluster_id": asked.cluster_id,
            "database_id": asked.database_id,
            "database_version": versions.map(version::to_json),
            "leader": asked.leader,
            "asked": asked.name,
            "quorum": quorum,
            "health": health::to_json(assessed),
            "nodes": nodes,
            "backups": backups,
            "databases": databases,
            "databases_error": databases_error,
        });
        return format!("{all:#}\n");
    }

    let mut text = format!("cluster {}", asked.cluster_id);
    if wide {
        text += &format!(", database {}\n", asked.database_id);
        text += &rows::wide(&members);
    } else {
        text.push('\n');
        text += &rows::narrow(&members);
    }
    if let Some(quorum) = &found.quorum {
        text += &quorum_line(quorum, assessed);
    }
    for node in &members {
        for damage in &node.damage {
            text += &format!("{}: {damage}\n", node.name);
        }
    }
    text += &version_line(&members);
    text += &versions.map(version::to_line).unwrap_or_default();
    text += &clock_lines(&members);
    text += &security_lines(&members, assessed);
    if let Some(Ok(all)) = listed {
        text += &unguarded_lines(&members, all);
    }
    text += &backup_lines(&found, &asked);
    // A replica is no part of any quorum, and its own row shows how it is.
    if found.quorum.is_some() {
        text += &health::to_lines(assessed);
    }
    if wide { text } else { rows::fold(&text) }
}

/// The versions of the nodes that answer and, if they differ, what that means.
fn version_line(members: &[NodeStatus]) -> String {
    let mut names = BTreeMap::<_, Vec<_>>::new();
    for node in members.iter().filter(|node| !node.unreachable) {
        names
            .entry(version(node))
            .or_default()
            .push(node.name.as_str());
    }
    if names.len() <= 1 {
        return names
            .keys()
            .map(|version| format!("version {version}\n"))
            .collect();
    }
    let versions: Vec<_> = names
        .iter()
        .map(|(version, names)| format!("{version} on {}", names.join(", ")))
        .collect();
    format!(
        "mixed versions: {}. Reads, writes, failovers, backups and membership changes work; \
         newer features are refused until the upgrade is finished\n",
        versions.join("; ")
    )
}

/// A line for each node whose clock differs from the majority's, or from this machine's where there
/// is no majority.
fn clock_lines(members: &[NodeStatus]) -> String {
    let clocks: Vec<u64> = members
        .iter()
        .filter_map(|node| node.clock_micros)
        .collect();
    let right = clock::majority(&clocks, clocks.len()).unwrap_or_else(clock::machine_micros);
    let line = |node: &NodeStatus| {
        let error = clock::describe_offset(node.clock_micros?, right)?;
        Some(format!(
            "{}: its clock is {error}; check its time service\n",
            node.name
        ))
    };
    members.iter().filter_map(line).collect()
}

/// The named databases that lack the access control of `default`.
fn unguarded_lines(members: &[NodeStatus], all: &[DatabaseInfo]) -> String {
    let mut reported = members.iter().filter_map(|node| node.security.as_ref());
    if !reported.any(|one| one.access_control) {
        return String::new();
    }
    let warnings = unguarded::warnings(all).into_iter();
    warnings.map(|warning| warning + "\n").collect()
}

/// The state of access control if any node has TLS, and a line for each open port and each expiring
/// certificate.
fn security_lines(members: &[NodeStatus], assessed: &health::Assessed) -> String {
    let all = || {
        members
            .iter()
            .filter_map(|node| Some((&node.name, node.security.as_ref()?)))
    };
    let has_tls = all().any(|(_, one)| one.tls() != security::Tls::Off);
    let mut text = String::new();
    if has_tls {
        let is_on = all().any(|(_, one)| one.access_control);
        text += if is_on {
            "TLS and access control are on\n"
        } else {
            "access control is off: see `calamus auth enable`\n"
        };
    }
    for (name, one) in all() {
        if one.exposed {
            text += &format!(
                "{name}: open to the network without TLS; see docs/operations/security.md\n"
            );
        } else if has_tls && one.tls() != security::Tls::Required {
            text += &format!("{name}: takes connections without TLS\n");
        }
        if let Some(warning) = certificate_warning(name, one, assessed) {
            text += &format!("{name}: {warning}\n");
        }
    }
    text
}

/// The node's own warning. Only it knows a certificate's lifetime, so the date must do for a replica
/// and for an older release.
fn certificate_warning(
    name: &str,
    security: &Security,
    assessed: &health::Assessed,
) -> Option<String> {
    let mut nodes = assessed.iter().flat_map(|found| &found.nodes);
    if let Some(node) = nodes.find(|node| node.name == name) {
        return Some(node.certificate_warning.clone()).filter(|warning| !warning.is_empty());
    }
    let expires = UNIX_EPOCH.checked_add(Duration::from_secs(security.expires_at?))?;
    if expires >= SystemTime::now() + WARN_BEFORE_EXPIRY {
        return None;
    }
    let expiry = Certificate::describe_expiry(expires);
    Some(format!(
        "the certificate of {} {expiry}",
        security.expires_first
    ))
}

fn security_json(one: &Security) -> Value {
    let tls = one
        .tls()
        .as_str_name()
        .trim_start_matches("TLS_")
        .to_lowercase();
    json!({
        "tls": tls,
        "exposed": one.exposed,
        "access_control": one.access_control,
        "expires_at": one.expires_at,
    })
}

/// The state of all scheduled backups, with their tests and expiry.
pub(crate) fn backup_lines(found: &StatusResponse, asked: &NodeStatus) -> String {
    let mut text: String = found.backups.iter().map(backup_line).collect();
    for upkeep in &asked.backup_care {
        let BackupCare {
            target,
            tested_at,
            tested_by,
            test_error,
            expiry_error,
        } = upkeep;
        if let Some(at) = tested_at {
            let age = (asked.clock_micros() / 1_000_000).saturating_sub(*at);
            let result = if test_error.is_empty() {
                "passed".to_owned()
            } else {
                format!("FAILED: {test_error}")
            };
            text += &format!("test restore from {target}, {age} s ago on {tested_by}: {result}\n");
        }
        if !expiry_error.is_empty() {
            text += &format!("old backups in {target} are not removed: {expiry_error}\n");
        }
    }
    text
}

/// Summarizes the scheduled backups of one target.
fn backup_line(backup: &ScheduledBackup) -> String {
    let mut line = match backup.age_seconds {
        Some(age) => format!(
            "backups to {}: the newest {age} s ago, by {}",
            backup.target, backup.made_by
        ),
        None if backup.last_success_at.is_some() => {
            format!(
                "backups to {}: the newest is dated in the future, by {}",
                backup.target, backup.made_by
            )
        }
        None => format!("backups to {}: none yet", backup.target),
    };
    if !backup.running_on.is_empty() {
        line += &format!("; a backup is running on {}", backup.running_on);
    }
    if !backup.error.is_empty() {
        line += &format!("; the last attempt failed: {}", backup.error);
    }
    line + "\n"
}

fn backup_json(backup: &ScheduledBackup, asked: &NodeStatus) -> Value {
    let upkeep = asked
        .backup_care
        .iter()
        .find(|upkeep| upkeep.target == backup.target)
        .cloned()
        .unwrap_or_default();
    let word = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
    json!({
        "target": backup.target,
        "running_on": word(&backup.running_on),
        "last_success_at": backup.last_success_at,
        "age_seconds": backup.age_seconds,
        "last_full_at": backup.last_full_at,
        "made_by": word(&backup.made_by),
        "error": word(&backup.error),
        "tested_at": upkeep.tested_at,
        "tested_by": word(&upkeep.tested_by),
        "test_error": word(&upkeep.test_error),
        "expiry_error": word(&upkeep.expiry_error),
    })
}

fn node_json(node: &NodeStatus, members: &[NodeStatus]) -> Value {
    let at = |position: &Option<Position>| {
        position
            .as_ref()
            .map(|at| json!({ "term": at.term, "index": at.index }))
    };
    let mut all = json!({
        "name": node.name,
        "raft_id": format!("{:016x}", node.raft_id),
        "address": node.address,
        "role": role_word(node.role()),
        "voter": node.voter,
        "unreachable": node.unreachable,
        "state": node.state,
        "frozen": node.frozen,
        "term": node.term,
        "leader": node.leader,
        "leader_address": node.leader_address,
        "last_log": at(&node.last_log),
        "durable": at(&node.durable),
        "committed": at(&node.committed),
        "applied": at(&node.applied),
        "checkpointed": at(&node.checkpointed),
        "purged": at(&node.purged),
        "applied_txn": node.applied_txn,
        "digest": node.digest,
        "page_count": node.page_count,
        "free_pages": node.free_pages,
        "journal_bytes": node.journal_bytes,
        "version_bytes": node.version_bytes,
        "checkpoints": node.checkpoints,
        "tree_mutations": node.tree_mutations,
        "void_records": node.void_records,
        "generation": node.generation,
        "free_disk_bytes": node.free_disk_bytes,
        "space_level": node.space_level,
        "reserve_bytes": node.reserve_bytes,
        "needed_bytes": node.needed_bytes,
        "process_id": node.process_id,
        "damaged": node.damaged,
        "damage_found": node.damage_found,
        "damage_repaired": node.damage_repaired,
        "damage": node.damage,
        "scrub_passes": node.scrub_passes,
        "scrub_done_bytes": node.scrub_done_bytes,
        "scrub_total_bytes": node.scrub_total_bytes,
        "scrub_pass_seconds": node.scrub_pass_seconds,
        "scrub_finished_at": node.scrub_finished_at,
    });
    all["seeding"] = json!(node.seeding.as_ref().map(|seeding| {
        json!({
            "from": seeding.from,
            "received_bytes": seeding.received_bytes,
            "total_bytes": seeding.total_bytes,
        })
    }));
    all["seedings_begun"] = json!(node.seedings_begun);
    all["seedings_resumed"] = json!(node.seedings_resumed);
    all["seedings_served"] = json!(node.seedings_served);
    all["lag"] = json!(lag(node, members));
    all["aim"] = json!(aim_word(node.aim()));
    all["working"] = json!(node.working);
    all["security"] = json!(node.security.as_ref().map(security_json));
    all["version"] = json!((!node.unreachable).then(|| version(node)));
    all["clock_micros"] = json!(node.clock_micros);
    all
}

/// The name of a member's intended role.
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
    use calamus_proto::v1::Role;

    use super::*;

    /// The health of databases that tolerate so many failures.
    fn assessed(databases: &[(&str, Option<i32>)]) -> Assessed {
        let database = |(name, tolerates): &(&str, Option<i32>)| {
            let mut health = calamus_proto::v1::DatabaseHealth::default();
            health.name = (*name).to_owned();
            health.tolerates = *tolerates;
            health
        };
        let all = databases.iter().map(database).collect();
        Ok(calamus_host::health::summarise(all))
    }

    #[test]
    fn five_voters_tolerate_only_what_the_weakest_database_does() {
        let five = Quorum {
            voters: 5,
            answer: 5,
            tolerates: 2,
        };
        for (of_shop, claim) in [
            (Some(2), "tolerates 2 more failures"),
            (Some(1), "tolerates 1 more failure (database shop)"),
            (Some(-1), "no quorum, 1 is missing (database shop)"),
            (None, "tolerates 2 more failures at most"),
        ] {
            let found = assessed(&[("default", Some(2)), ("shop", of_shop)]);
            let expected = format!("5 of 5 voters answer: {claim}\n");
            assert_eq!(quorum_line(&five, &found), expected);
        }
    }

    #[test]
    fn the_quorum_line_reports_tolerated_failures_or_missing_voters() {
        let line = |voters, answer, tolerates| {
            let quorum = Quorum {
                voters,
                answer,
                tolerates,
            };
            quorum_line(&quorum, &assessed(&[("default", Some(tolerates))]))
        };
        assert_eq!(
            line(5, 5, 2),
            "5 of 5 voters answer: tolerates 2 more failures\n"
        );
        assert_eq!(
            line(3, 3, 1),
            "3 of 3 voters answer: tolerates 1 more failure\n"
        );
        assert_eq!(
            line(3, 2, 0),
            "2 of 3 voters answer: tolerates no more failure\n"
        );
        assert_eq!(
            line(5, 1, -2),
            "1 of 5 voters answer: no quorum, 2 are missing\n"
        );
        assert_eq!(
            line(3, 1, -1),
            "1 of 3 voters answer: no quorum, 1 is missing\n"
        );
        assert_eq!(
            line(3, 3, 0),
            "3 of 3 voters answer, and 2 work: tolerates no more failure\n"
        );
    }

    #[test]
    fn a_node_without_a_version_runs_the_first_and_a_silent_one_runs_none() {
        let node = |name: &str, version: &str| NodeStatus {
            name: name.into(),
            version: version.into(),
            ..NodeStatus::default()
        };
        let silent = NodeStatus {
            unreachable: true,
            ..node("n3", "")
        };
        assert_eq!(
            version_line(&[node("n1", "0.1.1"), silent]),
            "version 0.1.1\n"
        );
        let mixed = version_line(&[node("n1", "0.1.1"), node("n2", ""), node("n3", "")]);
        assert!(
            mixed.starts_with("mixed versions: 0.1.0 on n2, n3; 0.1.1 on n1."),
            "{mixed}"
        );
    }

    #[test]
    fn lag_is_relative_to_the_leader_of_the_newest_term() {
        let at = |index| Some(Position { term: 1, index });
        let node = |role: Role, term, index| NodeStatus {
            role: role.into(),
            term,
            last_log: at(index),
            ..NodeStatus::default()
        };
        let old = node(Role::Leader, 3, 90);
        let leader = node(Role::Leader, 4, 100);
        let follower = node(Role::Follower, 4, 93);
        let silent = NodeStatus {
            unreachable: true,
            ..NodeStatus::default()
        };
        let all = [old, leader, follower.clone(), silent.clone()];
        assert_eq!(
            (
                lag(&follower, &all),
                lag(&silent, &all),
                lag(&follower, &[])
            ),
            (Some(7), None, None)
        );
    }
}
