//! Keeps calls from waiting for a node that is frozen, cut off or deaf.
//!
//! The kernel of a frozen node still accepts connections and bytes, so sending proves nothing.
//! During a slow call, the client asks all nodes for their term (`questions.rs`). Time alone never
//! ends the wait. It ends only if another node leads in a later term than the call began in:
//!
//! | the called node then | the call |
//! | --- | --- |
//! | leaves a question unanswered for much longer than a round trip | stops waiting |
//! | reports an earlier term, although it has had time to hear of the election | stops waiting |
//! | reports that term or a later one | waits, because the node will answer it |
//! | refuses the question | waits, because a stopping node still finishes its calls |
//!
//! The outcome of a call that stops waiting is *unknown*, as after a timeout: the node may have
//! passed the write on before it fell silent.
//!
//! `transport/pulse.rs` has the check that comes before a write.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::time::{Instant, sleep_until, timeout_at};

use crate::discovery::elections::Elected;
use crate::discovery::{Discovery, PROBE_TIMEOUT};

/// How long a call runs before the client looks for a new leader. The nodes need longer than this
/// to replace a silent one.
pub(crate) const LOOK_AFTER: Duration = Duration::from_millis(150);
/// The most that [`Patience`] makes of it. The nodes need about this long if they are busy.
const LONGEST_LOOK_AFTER: Duration = Duration::from_millis(350);
/// A node that works knows of a term this soon after the client knows its leader. The node has had
/// the whole election to hear of it.
const NEWS_DELAY: Duration = Duration::from_millis(20);
/// A node that works reports its status within this time and two round trips.
const STATUS_LIMIT: Duration = Duration::from_millis(150);

/// When an attempt counts as slow. If all attempts of all clients did so on a saturated cluster, their
/// questions would make it slower still.
#[derive(Debug, Default)]
pub(crate) struct Patience {
    last_attempt_ms: AtomicU64,
}

impl Patience {
    /// Records the time of an attempt that has succeeded.
    pub fn note_success(&self, took: Duration) {
        self.last_attempt_ms.store(took.as_millis() as u64, Relaxed);
    }

    /// How long the next attempt runs before the client asks the nodes.
    pub fn limit(&self) -> Duration {
        let last_attempt = Duration::from_millis(self.last_attempt_ms.load(Relaxed));
        (3 * last_attempt).clamp(LOOK_AFTER, LONGEST_LOOK_AFTER)
    }
}

impl Discovery {
    /// Resolves when the cluster has gone on without the node at `address`, in a later term than
    /// `term`. Asks the nodes from `ask_from` on.
    pub async fn gone_on_without(
        self: &Arc<Self>,
        address: &str,
        mut term: u64,
        ask_from: Instant,
    ) {
        self.gone_on_without_noting(address, &mut term, ask_from)
            .await;
    }

    /// As [`Self::gone_on_without`], and raises `term` past each election that the node survives.
    /// Cancel safe.
    pub async fn gone_on_without_noting(
        self: &Arc<Self>,
        address: &str,
        term: &mut u64,
        ask_from: Instant,
    ) {
        loop {
            // A node that is silent already then needs no further question after the election.
            let ask_once = async {
                sleep_until(ask_from).await;
                self.ask_unless_asked_within(address, LOOK_AFTER);
                std::future::pending::<!>().await
            };
            let elected = tokio::select! {
                biased;
                elected = self.later_leader(*term, ask_from) => elected,
                never = ask_once => match never {},
            };
            if self.is_left_behind(address, elected).await {
                return;
            }
            *term = elected.term;
        }
    }

    /// Waits for a leader in a later term than `term`. Asks the nodes from `ask_from` on. Until
    /// then, it relies on what the client hears through its other calls.
    pub async fn later_leader(self: &Arc<Self>, term: u64, ask_from: Instant) -> Elected {
        let asking = async {
            sleep_until(ask_from).await;
            self.keep_asking().await
        };
        tokio::select! {
            biased;
            elected = self.elections.later_than(term) => elected,
            never = asking => match never {},
        }
    }

    /// Decides by the table in this module's comment.
    async fn is_left_behind(self: &Arc<Self>, address: &str, elected: Elected) -> bool {
        let knows_by = elected.heard_at + NEWS_DELAY;
        sleep_until(knows_by).await;
        loop {
            if self.routing().topology.leader.as_deref() == Some(address) {
                return false;
            }

            // Created before the check, so that it cannot miss a reply.
            let ended = self.questions.ended.notified();
            let (last_reply, round_trip) = self
                .questions
                .with_node(address, |node| (node.last_reply, node.round_trip));
            if let Some(reply) = last_reply {
                if reply.term.is_some_and(|term| term >= elected.term) {
                    return false;
                }
                let is_recent = reply.asked_at.elapsed() < PROBE_TIMEOUT;
                if is_recent && reply.asked_at >= knows_by {
                    return reply.term.is_some();
                }
            }

            let asked_at = self.ask(address);
            let limit = STATUS_LIMIT + 2 * round_trip.unwrap_or_default();
            let silent_at = asked_at + limit.min(PROBE_TIMEOUT);
            if timeout_at(silent_at, ended).await.is_err() {
                return true;
            }
        }
    }
}

#[cfg(test)]
#[path = "frozen_test.rs"]
mod frozen_test;
