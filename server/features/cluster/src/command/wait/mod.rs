//! `calamus cluster wait`: polls the cluster status until a set of conditions holds.

mod named;

use std::time::Instant;

use calamus_commands::common::{ClientArgs, print, waits_for};
use calamus_host::failure::{Exit, Failure};
use calamus_proto::v1::{Role, StatusResponse};
use clap::Args;
use serde_json::json;

use self::named::NamedWait;
use super::node_status::{last_index, leader};
use super::status::{NOTICE_DELAY, ask_any, refused};
use super::{POLL_INTERVAL, WaitTime};

/// The most unmet conditions that a message names. JSON has all.
const MISSING_SHOWN: usize = 10;

/// The conditions to wait for. All must hold at the same time.
#[derive(Clone, Debug, Default, PartialEq, Args)]
pub(super) struct Conditions {
    /// Wait until there is a leader.
    #[arg(long)]
    leader: bool,
    /// Wait until all members are reachable and ready.
    #[arg(long)]
    ready: bool,
    /// Wait until there are exactly N voters and all are reachable.
    #[arg(long, value_name = "N")]
    voters: Option<usize>,
    /// Wait until this node is a voter. Can be repeated.
    #[arg(long, value_name = "NAME")]
    voter: Vec<String>,
    /// Wait until this node has every entry that the leader had when the wait began. Can be
    /// repeated.
    #[arg(long, value_name = "NAME")]
    caught_up: Vec<String>,
    /// Wait until no member has this name. Can be repeated.
    #[arg(long, value_name = "NAME")]
    gone: Vec<String>,
}

impl Conditions {
    /// Returns the default conditions if none were given.
    fn or_default(&self) -> Conditions {
        if *self == Conditions::default() {
            Conditions {
                leader: true,
                ready: true,
                ..Conditions::default()
            }
        } else {
            self.clone()
        }
    }

    /// Describes each unmet condition.
    ///
    /// `target` records the leader's last index when it is first seen. It stays fixed, because
    /// under constant writes a follower never reaches the leader's current index.
    fn missing(&self, found: &StatusResponse, target: &mut Option<u64>) -> Vec<String> {
        let members = &found.members;
        let called = |name: &String| {
            members
                .iter()
                .filter(|node| node.name == *name)
                .collect::<Vec<_>>()
        };
        let mut missing = Vec::new();
        let has_ready_leader = members
            .iter()
            .any(|node| node.role() == Role::Leader && node.state == "ready");
        if self.leader && !has_ready_leader {
            missing.push("no leader is ready".to_owned());
        }
        if self.ready {
            let late = members
                .iter()
                .filter(|node| node.unreachable || node.state != "ready");
            missing.extend(late.map(|node| format!("{}: {}", node.name, node.state)));
        }
        if let Some(wanted) = self.voters {
            let there = members.iter().filter(|node| node.voter);
            let all = there.clone().count();
            let answer = there.filter(|node| !node.unreachable).count();
            if all != wanted || answer != wanted {
                missing.push(format!(
                    "{all} voters, {answer} reachable, {wanted} expected"
                ));
            }
        }
        for name in &self.voter {
            let nodes = called(name);
            // While a node replaces a member of the same name, the new node does not vote yet.
            if nodes.is_empty() || !nodes.iter().all(|node| node.voter) {
                missing.push(format!("{name} is not a voter"));
            }
        }

        if target.is_none() {
            *target = leader(members).map(last_index);
        }
        for name in &self.caught_up {
            match called(name)[..] {
                [node] if node.unreachable => missing.push(format!("{name} does not answer")),
                [node] => match target.map(|target| target.saturating_sub(last_index(node))) {
                    Some(0) => {}
                    Some(lag) => missing.push(format!("{name} lacks {lag} entries")),
                    None => missing.push("no leader answers".to_owned()),
                },
                ref nodes => missing.push(format!("{} members are called {name}", nodes.len())),
            }
        }
        let there = self.gone.iter().filter(|name| !called(name).is_empty());
        missing.extend(there.map(|name| format!("{name} is a member")));
        missing
    }
}

/// Waits until all conditions hold.
///
/// # Errors
/// [`Exit::No`] with the unmet conditions, on a timeout.
pub(super) async fn wait(
    client: &ClientArgs,
    until: &Conditions,
    all_databases: bool,
    timeout: WaitTime,
) -> Result<Exit, Failure> {
    let until = until.or_default();
    let end = Instant::now() + timeout.limit;
    let mut target = None;
    let mut reported = Vec::new();
    let mut report_at = Instant::now() + NOTICE_DELAY;
    let mut named = NamedWait::default();
    let mut poll = async || {
        let (endpoint, found) = ask_any(client).await?;
        let missing = until.missing(&found, &mut target);
        if !missing.is_empty() {
            return Ok(missing);
        }
        if all_databases {
            return named.poll(&until, endpoint, &found).await;
        }
        named::warn_of_omitted(endpoint, &found).await;
        Ok::<_, tonic::Status>(Vec::new())
    };
    loop {
        let missing = match poll().await {
            Ok(missing) => missing,
            Err(error) if calamus_host::peer::is_refusal(&error) => {
                return Err(refused(client, &error));
            }
            Err(error) if error.code() == tonic::Code::NotFound => {
                return Err(super::status::failed(client, &error));
            }
            Err(error) => vec![format!("no node answers: {}", error.message())],
        };
        if missing.is_empty() {
            let text = if client.json {
                json!({ "met": true, "missing": [] }).to_string()
            } else {
                "all conditions are met".to_owned()
            };
            return print(format!("{text}\n"), Exit::Done);
        }
        if Instant::now() >= end {
            client.tell(&json!({ "met": false, "missing": missing }));
            let what = format!("timed out after {} s", timeout.limit.as_secs_f64());
            let next = "`calamus cluster status` shows more";
            return Err(
                Failure::new(what, first_of(&missing, MISSING_SHOWN, "; "), next)
                    .with_exit(Exit::No),
            );
        }
        if Instant::now() >= report_at && missing != reported {
            waits_for(
                first_of(&missing, MISSING_SHOWN, "; "),
                "start the nodes that are down; `calamus cluster status` shows more",
            );
            reported = missing;
            report_at = Instant::now() + 4 * NOTICE_DELAY;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Joins the first `most` texts, and counts the others.
fn first_of(texts: &[String], most: usize, separator: &str) -> String {
    if texts.len() <= most {
        return texts.join(separator);
    }
    let shown = texts[..most].join(separator);
    format!("{shown}{separator}and {} more", texts.len() - most)
}

#[cfg(test)]
mod tests {
    use calamus_proto::v1::{NodeStatus, Position};

    use super::*;

    fn node(name: &str, role: Role, voter: bool, index: u64) -> NodeStatus {
        let last_log = Some(Position { term: 1, index });
        NodeStatus {
            name: name.into(),
            role: role.into(),
            voter,
            last_log,
            state: "ready".into(),
            ..NodeStatus::default()
        }
    }

    fn met(until: &Conditions, members: &[NodeStatus]) -> bool {
        met_since(until, members, &mut None)
    }

    fn met_since(until: &Conditions, members: &[NodeStatus], target: &mut Option<u64>) -> bool {
        let found = StatusResponse {
            members: members.to_vec(),
            ..StatusResponse::default()
        };
        until.or_default().missing(&found, target).is_empty()
    }

    #[test]
    fn caught_up_ignores_writes_after_the_wait_began() {
        let until = Conditions {
            caught_up: vec!["n2".to_owned()],
            ..Conditions::default()
        };
        let at = |leader, follower| {
            [
                node("n1", Role::Leader, true, leader),
                node("n2", Role::Follower, true, follower),
            ]
        };
        let mut target = None;
        assert!(
            !met_since(&until, &at(9, 5)[1..], &mut target),
            "there is no target without a leader"
        );
        assert!(!met_since(&until, &at(9, 5), &mut target));
        assert!(!met_since(&until, &at(20, 8), &mut target));
        assert!(
            met_since(&until, &at(30, 9), &mut target),
            "later writes do not move the target"
        );
        let mut silent = at(30, 9);
        silent[1].unreachable = true;
        assert!(!met_since(&until, &silent, &mut target));
    }

    #[test]
    fn each_condition_is_met_only_by_a_matching_status() {
        let good = [
            node("n1", Role::Leader, true, 9),
            node("n2", Role::Follower, true, 9),
            node("n3", Role::Learner, false, 7),
        ];
        let silent = |at: usize| {
            let mut members = good.to_vec();
            members[at] = NodeStatus {
                unreachable: true,
                state: "no answer".into(),
                ..members[at].clone()
            };
            members
        };
        let name = |name: &str| vec![name.to_owned()];
        let default = Conditions::default();
        assert!(met(&default, &good) && !met(&default, &silent(1)) && !met(&default, &good[1..]));
        let leader = Conditions {
            leader: true,
            ..Conditions::default()
        };
        assert!(met(&leader, &silent(1)) && !met(&leader, &good[1..]));
        let voters = |voters| Conditions {
            voters: Some(voters),
            ..Conditions::default()
        };
        assert!(
            met(&voters(2), &good)
                && !met(&voters(3), &good)
                && !met(&voters(1), &good)
                && !met(&voters(2), &silent(1))
        );
        let voter = |of: &str| Conditions {
            voter: name(of),
            ..Conditions::default()
        };
        assert!(met(&voter("n2"), &good) && !met(&voter("n3"), &good) && !met(&voter("n4"), &good));
        let replaced = [good.to_vec(), vec![node("n2", Role::Learner, false, 9)]].concat();
        assert!(
            !met(&voter("n2"), &replaced),
            "its successor does not vote yet"
        );
        let caught_up = |of: &str| Conditions {
            caught_up: name(of),
            ..Conditions::default()
        };
        assert!(
            met(&caught_up("n2"), &good)
                && !met(&caught_up("n3"), &good)
                && !met(&caught_up("n4"), &good)
        );
        let gone = |of: &str| Conditions {
            gone: name(of),
            ..Conditions::default()
        };
        assert!(met(&gone("n4"), &good) && !met(&gone("n3"), &good));
    }
}
