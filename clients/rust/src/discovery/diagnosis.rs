//! Diagnoses why a call is slow. Concurrent calls share one diagnosis.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use calamus_proto::v1::{NodeStatus, Quorum, Role, StatusResponse};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, timeout};

use crate::discovery::waiting::{Waiting, WaitingReason};
use crate::discovery::{Discovery, Wanted};

/// How long a call runs before the first diagnosis.
const DIAGNOSE_AFTER: Duration = Duration::from_secs(1);
/// The interval between further diagnoses.
const DIAGNOSE_EVERY: Duration = Duration::from_secs(3);
/// The time limit for a node to collect the status of all members.
const VIEW_TIMEOUT: Duration = Duration::from_millis(1500);

impl Discovery {
    /// Runs a call. If it is slow, diagnoses and reports the reason concurrently.
    pub async fn with_diagnosis<T>(self: &Arc<Self>, call: impl Future<Output = T>) -> T {
        let mut call = pin!(call);
        if let Ok(done) = timeout(DIAGNOSE_AFTER, &mut call).await {
            return done;
        }
        let diagnose = async {
            let mut is_repeated = false;
            loop {
                Box::pin(self.diagnose(is_repeated)).await;
                is_repeated = true;
                sleep(DIAGNOSE_EVERY).await;
            }
        };
        tokio::select! {
            biased;
            done = &mut call => done,
            never = diagnose => never,
        }
    }

    /// Runs a diagnosis, unless one is running or has just ended. Reports [`WaitingReason::Slow`]
    /// only with `report_slow`.
    #[calamus_proto::compiled_once]
    pub async fn diagnose(self: &Arc<Self>, report_slow: bool) {
        let Ok(mut last) = self.diagnostics.diagnosed_at.try_lock() else {
            return;
        };
        if last.is_some_and(|last| last.elapsed() < DIAGNOSE_EVERY / 2) {
            return;
        }

        let waiting = self.find_reason().await;
        let is_worth_reporting = report_slow || waiting.reason != WaitingReason::Slow;
        let found = if is_worth_reporting {
            Some(waiting)
        } else {
            None
        };
        self.diagnostics.note(found);
        *last = Some(Instant::now());
    }

    async fn find_reason(self: &Arc<Self>) -> Waiting {
        let addresses = self.routing().addresses(false);
        let mut probes: FuturesUnordered<_> = addresses
            .into_iter()
            .map(|address| self.probe(address))
            .collect();
        let mut silent = Vec::new();
        while let Some((address, answer)) = probes.next().await {
            let answer = answer.map_err(|error| error.cause);
            if let Err(why) = answer.and_then(|status| self.learn(&address, status)) {
                silent.push(format!("{address}: {why}"));
                continue;
            }
            // Ask the first responding node about the others. It may reach nodes that this client
            // cannot.
            if let Ok(view) = self
                .request_status(&address, Wanted::AllNodes, VIEW_TIMEOUT)
                .await
            {
                let refused = self.diagnostics.refused_within(2 * DIAGNOSE_AFTER);
                return reason_from(&view, refused);
            }
            silent.push(format!(
                "{address}: it did not report the status of the other nodes"
            ));
        }

        let known = self.routing();
        if known.only_foreign() {
            return Waiting {
                reason: WaitingReason::OtherCluster,
                message: known.only_foreign_message(),
            };
        }
        silent.sort();
        let message = format!("no node answers: {}", silent.join("; "));
        Waiting {
            reason: WaitingReason::Unreachable,
            message,
        }
    }
}

/// Derives the reason from one node's view of the cluster. `refused` is the most recent retryable
/// error.
fn reason_from(view: &StatusResponse, refused: Option<String>) -> Waiting {
    let waiting = |reason, message| Waiting { reason, message };
    let voters = view.members.iter().filter(|member| member.voter);
    if let Some(Quorum {
        voters: all,
        tolerates,
        ..
    }) = view.quorum
        && tolerates < 0
    {
        let asked = view.node.as_ref().map_or("this client", |node| &node.name);
        let missing: Vec<String> = voters
            .filter(|voter| voter.unreachable)
            .map(missing)
            .collect();
        let count = missing.len();
        let least = tolerates.unsigned_abs();
        let names = missing.join("; ");
        let message = format!(
            "there is no quorum: {count} of {all} voters do not answer {asked}, and {least} must \
             come back: {names}"
        );
        return waiting(WaitingReason::NoQuorum, message);
    }

    let leaders = view
        .members
        .iter()
        .filter(|node| node.role() == Role::Leader && !node.unreachable);
    let mut leader = leaders
        .max_by_key(|node| node.term)
        .map(|node| (&node.name, &node.address));
    // A replica does not ask the members for their status, but has heard of their leader.
    if let Some(asked) = &view.node
        && asked.role() == Role::Outside
        && !asked.leader.is_empty()
    {
        leader = leader.or(Some((&asked.leader, &asked.leader_address)));
    }
    let Some((name, address)) = leader else {
        let states: Vec<String> = voters.map(state).collect();
        return waiting(
            WaitingReason::NoLeader,
            format!("no node leads yet: {}", states.join(", ")),
        );
    };
    match refused {
        Some(message) => waiting(
            WaitingReason::Refused,
            format!("the cluster rejects the call for now: {message}"),
        ),
        None => {
            let message = format!("{name} at {address} leads, and the answer takes long");
            waiting(WaitingReason::Slow, message)
        }
    }
}

/// Describes an unreachable node.
fn missing(node: &NodeStatus) -> String {
    match node.state.as_str() {
        "" => format!("{} ({})", node.name, node.address),
        state => format!("{} ({}): {state}", node.name, node.address),
    }
}

fn state(node: &NodeStatus) -> String {
    let state = if node.unreachable {
        "does not answer"
    } else {
        &node.state
    };
    format!("{} ({}) {state}", node.name, node.address)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reason_follows_from_a_nodes_view() {
        let node = |name: &str, role: Role, unreachable| NodeStatus {
            name: name.into(),
            address: format!("{name}:1"),
            role: role.into(),
            voter: true,
            unreachable,
            state: if unreachable {
                "no connection".into()
            } else {
                "ready".into()
            },
            ..NodeStatus::default()
        };
        let view = |members: &[NodeStatus], tolerates| StatusResponse {
            node: Some(members[0].clone()),
            members: members.to_vec(),
            quorum: Some(Quorum {
                voters: 3,
                answer: 0,
                tolerates,
            }),
            ..StatusResponse::default()
        };
        let leader = node("a", Role::Leader, false);
        let follower = node("b", Role::Follower, false);
        let gone = node("c", Role::Unspecified, true);

        let found = reason_from(
            &view(&[leader.clone(), gone.clone(), gone.clone()], -1),
            None,
        );
        assert_eq!(found.reason, WaitingReason::NoQuorum);
        assert!(
            found.message.contains("no quorum") && found.message.contains("c (c:1)"),
            "{found}"
        );
        let found = reason_from(
            &view(&[follower.clone(), follower.clone(), gone.clone()], 0),
            None,
        );
        assert_eq!(found.reason, WaitingReason::NoLeader, "{found}");
        let whole = view(&[follower, leader, gone], 0);
        assert_eq!(reason_from(&whole, None).reason, WaitingReason::Slow);
        let refused = reason_from(&whole, Some("frozen".into()));
        assert!(refused.reason == WaitingReason::Refused && refused.message.contains("frozen"));
    }
}
