//! Confirms, publishes and transfers this node's leadership.
//!
//! openraft reports a node as leader as soon as it is elected, and even after it has lost its
//! quorum. The merger cannot rely on that: it would stage on a state that lacks earlier commits, or
//! keep staging while nothing commits.
//!
//! [`run`] publishes *leading* only after a quorum round in the current term, once the round's read
//! index is applied. That includes the leader's first entry. After a role change, a refused or lost
//! proposal, a hung disk or a transfer, it publishes *following* first and then confirms again.
//!
//! A leader accepts no transactions during a transfer. It therefore transfers only to a voter that
//! has just responded and lacks few entries, which the voter receives before it campaigns.

use std::sync::atomic::Ordering;
use std::time::Duration;

use calamus_disk::ids::{LogIndex, Term};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::consensus::{Consensus, Leadership};
use crate::error::NodeError;
use crate::openraft_gaps::silence::QuorumLoss;
use crate::raft::core::{Core, PeerProgress, RaftRole};

/// The first retry delay. It is short because the first attempt often comes before the core is
/// ready, and all transactions wait for the second.
const FIRST_PAUSE: Duration = Duration::from_millis(1);
/// The retry delay doubles up to this limit.
const LONGEST_PAUSE: Duration = Duration::from_millis(20);

/// Runs until the core stops; the last state is `Stopped`.
pub(crate) async fn run(core: Core, leadership: watch::Sender<Leadership>) {
    let mut seen = core.watch();
    let mut doubted = false;
    let mut pause = FIRST_PAUSE;
    loop {
        core.peers.learn(core.membership().membership());
        let role = core.role();
        let wanted = match &role {
            RaftRole::Stopped { why } => {
                leadership.send_replace(Leadership::Stopped { why: why.clone() });
                return;
            }
            RaftRole::Following { term, leader } => following(&core, *term, *leader),
            RaftRole::Elected { term } => {
                let shown = leadership.borrow().leading() == Some(*term);
                let held = core.refusing.load(Ordering::Acquire);
                if shown && !doubted && !held {
                    Leadership::Leading { term: *term }
                } else {
                    following(&core, *term, None)
                }
            }
        };
        doubted = false;
        publish(&leadership, wanted);
        if let RaftRole::Elected { term } = role
            && leadership.borrow().leading().is_none()
            && !core.refusing.load(Ordering::Acquire)
        {
            // Never publish a leadership that was lost during its confirmation.
            let confirmed = decided(confirm(&core, term), pause, lost(&core, term)).await;
            pause = (pause * 2).min(LONGEST_PAUSE);
            if !confirmed || core.role() != (RaftRole::Elected { term }) {
                continue;
            }
            publish(&leadership, Leadership::Leading { term });
        }
        pause = FIRST_PAUSE;
        tokio::select! {
            more = core.changed(&mut seen) => {
                if !more && !matches!(core.role(), RaftRole::Stopped { .. }) {
                    let why = "the consensus ended".to_owned();
                    leadership.send_replace(Leadership::Stopped { why });
                    return;
                }
            }
            () = core.recheck_leadership.notified() => doubted = true,
            () = core.stop.wait() => {}
        }
    }
}

/// Returns the result of a confirmation, after `pause` if it failed. Returns `false` at once if
/// leadership is lost, because transactions wait for the new leader to be published.
async fn decided(
    confirmed: impl Future<Output = bool>,
    pause: Duration,
    lost: impl Future<Output = ()>,
) -> bool {
    let asked = async {
        let confirmed = confirmed.await;
        if !confirmed {
            tokio::time::sleep(pause).await;
        }
        confirmed
    };
    tokio::select! {
        confirmed = asked => confirmed,
        () = lost => false,
    }
}

fn publish(leadership: &watch::Sender<Leadership>, wanted: Leadership) {
    leadership.send_if_modified(|shown| {
        let changes = *shown != wanted;
        if changes {
            match &wanted {
                Leadership::Leading { term } => tracing::info!(term = term.0, "this node leads"),
                Leadership::Following {
                    term,
                    leader: Some(leader),
                } => {
                    tracing::info!(term = term.0, leader = leader.name, "this node follows");
                }
                Leadership::Following { term, leader: None } => {
                    tracing::info!(term = term.0, "no leader is known")
                }
                Leadership::Stopped { why } => {
                    tracing::info!(why, "this node has left the consensus")
                }
            }
            *shown = wanted.clone();
        }
        changes
    });
}

fn following(core: &Core, term: Term, leader: Option<u64>) -> Leadership {
    Leadership::Following {
        term,
        leader: leader.and_then(|id| core.leader_info(term, id)),
    }
}

async fn confirm(core: &Core, term: Term) -> bool {
    // Both checks contact a quorum, and they are independent.
    let accepts_proposals = async {
        let accepts = core.accepts_proposals().await;
        if accepts { Ok(()) } else { Err(()) }
    };
    let read_point = async { core.leader_read_index(Some(term)).await.map_err(drop) };
    let Ok(((), read)) = tokio::try_join!(accepts_proposals, read_point) else {
        return false;
    };
    core.wait_applied_within(read, core.config.election_timeout.end)
        .await
        .is_ok()
}

/// Waits until this node is not the elected leader of `term`.
async fn lost(core: &Core, term: Term) {
    let mut seen = core.watch();
    while core.role() == (RaftRole::Elected { term }) {
        tokio::select! {
            more = core.changed(&mut seen) => if !more { return },
            () = core.stop.wait() => return,
        }
    }
}

/// A member is unresponsive after this many heartbeat intervals without a response.
const FRESH_HEARTBEATS: u32 = 3;
/// A transfer is reported as failed after this many of the longest election timeouts.
const TRANSFER_TIMEOUTS: u32 = 3;

/// Checks that a voter can take over at once. The error continues a sentence that begins with the
/// voter's name.
fn check_progress(
    progress: PeerProgress,
    last: Option<LogIndex>,
    fresh: Duration,
    most: u64,
) -> Result<(), String> {
    if progress.last_answer.is_none_or(|age| age > fresh) {
        return Err("does not answer".to_owned());
    }
    let count = |index: Option<LogIndex>| index.map_or(0, |index| index.0 + 1);
    let lacks = count(last).saturating_sub(count(progress.matched));
    if lacks > most {
        return Err(format!(
            "lacks {lacks} entries, and may lack {most}; wait until it has them"
        ));
    }
    Ok(())
}

/// Transfers leadership to the voter named `to`, or to the best successor if `to` is empty. Returns
/// the voter's name.
pub(crate) async fn transfer(core: &Core, to: &str) -> Result<String, NodeError> {
    if !core.is_elected() {
        return Err(NodeError::NotLeader {
            leader: core.leader(),
        });
    }
    let members = super::membership::committed_members(core);
    let target = if to.is_empty() {
        core.successor()
            .ok_or_else(|| NodeError::Refused("no other voter answers".to_owned()))?
    } else {
        let named = members
            .iter()
            .find(|member| member.name == to && member.voter);
        named
            .ok_or_else(|| NodeError::Refused(format!("no voter is called {to:?}")))?
            .raft_id
    };
    let name = members
        .iter()
        .find(|member| member.raft_id == target)
        .map_or_else(String::new, |m| m.name.clone());
    if target == core.peers.this().0 {
        return Ok(name);
    }
    let fresh = core.config.heartbeat_interval * FRESH_HEARTBEATS;
    let max_lag = core.config.promotion_lag_entries;
    let able = check_progress(core.progress(target), core.last_log_index(), fresh, max_lag);
    if !core.config.fail_points().is_set("transfer_blindly") {
        able.map_err(|why| NodeError::Refused(format!("{name} {why}")))?;
        if !core.answers_now(target).await {
            return Err(NodeError::Refused(format!("{name} does not answer")));
        }
    }
    let limit = core.config.election_timeout.end * TRANSFER_TIMEOUTS;
    let moved = core.transfer(target, limit).await;
    moved.map_err(|_| NodeError::Timeout {
        waited: limit,
        what: format!("{name} has not taken over"),
    })?;
    Ok(name)
}

/// An elected node may fail its quorum rounds for this many of the longest election timeouts.
const UNCONFIRMED_TIMEOUTS: u32 = 3;

/// Silences this node while it leads without a quorum; see `openraft_gaps::silence`. Runs until the
/// core stops.
pub(crate) async fn silence_without_quorum(core: Core) {
    let longest = core.config.election_timeout.end;
    let patience = longest * UNCONFIRMED_TIMEOUTS;
    let published = core.leadership();
    let mut unconfirmed_since = Instant::now();
    let mut loss = QuorumLoss::default();
    let mut tick = core.ticks((longest / 10).max(Duration::from_millis(5)));
    while core.runs_after(tick.tick()).await {
        let now = Instant::now();
        let is_elected = core.is_elected();
        let is_confirmed = published.borrow().leading().is_some();
        if !is_elected || is_confirmed || core.refusing.load(Ordering::Acquire) {
            unconfirmed_since = now;
        }
        // Late responses count for heartbeats, but not for the round that must confirm this node.
        let is_too_far =
            now - unconfirmed_since > patience && !core.rounds.confirmed_within(patience);
        let answers = core.leads_a_quorum() && !is_too_far;
        let is_silent = loss.is_silent(now, is_elected, answers, longest);
        core.peers.silence.set(is_silent);
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    const HOUR: Duration = Duration::from_secs(3_600);
    const LIMIT: Duration = Duration::from_secs(60);

    async fn soon(work: impl Future<Output = bool>) -> bool {
        tokio::time::timeout(LIMIT, work)
            .await
            .expect("it finishes without waiting")
    }

    #[tokio::test]
    async fn losing_leadership_ends_the_wait() {
        assert!(
            !soon(decided(ready(false), HOUR, tokio::task::yield_now())).await,
            "in the pause"
        );
        assert!(
            !soon(decided(pending(), HOUR, tokio::task::yield_now())).await,
            "during the confirmation"
        );
        assert!(soon(decided(ready(true), HOUR, pending())).await);
        assert!(
            !soon(decided(ready(false), Duration::ZERO, pending())).await,
            "a failure returns after the pause"
        );
    }

    #[test]
    fn an_unresponsive_or_lagging_voter_cannot_take_over() {
        let fresh = Duration::from_millis(300);
        let may = |answered: Option<u64>, matched: Option<u64>| {
            let progress = PeerProgress {
                matched: matched.map(LogIndex),
                last_answer: answered.map(Duration::from_millis),
            };
            check_progress(progress, Some(LogIndex(1_000)), fresh, 256)
        };
        assert_eq!(may(Some(300), Some(744)), Ok(()));
        assert!(
            may(Some(301), Some(1_000))
                .unwrap_err()
                .contains("does not answer")
        );
        assert!(
            may(None, Some(1_000))
                .unwrap_err()
                .contains("does not answer")
        );
        assert!(
            may(Some(0), Some(743))
                .unwrap_err()
                .contains("lacks 257 entries")
        );
        assert!(
            may(Some(0), None)
                .unwrap_err()
                .contains("lacks 1001 entries")
        );
        assert_eq!(
            check_progress(
                PeerProgress {
                    matched: None,
                    last_answer: Some(fresh)
                },
                Some(LogIndex(255)),
                fresh,
                256
            ),
            Ok(())
        );
    }
}
