//! Confirms and publishes this node's leadership, and silences a leader that has no quorum.
//!
//! openraft reports a node as leader as soon as it is elected, and even after it has lost its
//! quorum. The merger cannot rely on that: it would stage on a state that lacks earlier commits, or
//! keep staging while nothing commits.
//!
//! [`run`] publishes *leading* only after a quorum round in the current term, once the round's read
//! index is applied. That includes the leader's first entry. After a role change, a refused or lost
//! proposal, a hung disk or a transfer, it publishes *following* first and then confirms again.

use std::sync::atomic::Ordering;
use std::time::Duration;

use calamus_disk::ids::Term;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::consensus::{Consensus, Leadership};
use crate::openraft_gaps::silence::QuorumLoss;
use crate::raft::core::Core;
use crate::raft::view::RaftRole;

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
            debug_assert!(
                has_applied_or_left(&core, term),
                "a node leads term {term} only once it has applied an entry of it"
            );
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

/// Whether this node has applied an entry of `term`, or has a later vote that its role does not show yet.
fn has_applied_or_left(core: &Core, term: Term) -> bool {
    let applied = *core.applied.borrow();
    applied.is_some_and(|applied| applied.term == term) || core.saved_term() > Some(term)
}

/// The merger drops its staged state on these changes, so none may be skipped or reversed.
fn check_change(shown: &Leadership, wanted: &Leadership) {
    let is_legal = match (shown, wanted) {
        (Leadership::Stopped { .. }, _)
        | (Leadership::Leading { .. }, Leadership::Leading { .. }) => false,
        (_, Leadership::Stopped { .. }) => true,
        (Leadership::Following { term: before, .. }, Leadership::Leading { term }) => {
            term == before
        }
        (
            Leadership::Following { term: before, .. } | Leadership::Leading { term: before },
            Leadership::Following { term, .. },
        ) => term >= before,
    };
    debug_assert!(
        is_legal,
        "terms never go back, and each is confirmed before it is led: {wanted:?} follows {shown:?}"
    );
}
fn publish(leadership: &watch::Sender<Leadership>, wanted: Leadership) {
    leadership.send_if_modified(|shown| {
        let changes = *shown != wanted;
        if changes {
            check_change(shown, &wanted);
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
}
