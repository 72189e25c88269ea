//! Quorum rounds, which prove that no later leader was elected before a read began.
//!
//! # Why not openraft's read index
//!
//! openraft confirms a read with a heartbeat to every member, which passes through the consensus on
//! both sides. A round asks only a quorum, on streams that stay open, and a follower's read often
//! needs no round at all.
//!
//! # Correctness
//!
//! A round counts only responses to probes that were sent after it began. Each probe is one
//! question on the control lane. For a round that the leader of vote *v* begins at time *t*:
//! - A follower that accepts the probe has granted no vote above *v* before *t*. A quorum accepts
//!   it, so no later leader was elected before *t*. Every commit before *t* therefore came from a
//!   leader up to *v*.
//! - This leader's commits are at or below its commit index, and those of earlier leaders precede
//!   its first entry. The read index is therefore the commit index, or the end of the log while the
//!   commit index is from an earlier term. The commit index, log and voters are read atomically, at
//!   or after *t*.
//!
//! Each peer has at most one probe in flight, and rounds that begin meanwhile share the next one. A
//! failed probe is retried while a round waits for it.
//!
//! A round first probes only the peers that decided the previous one, and the others after
//! [`WIDEN_AFTER`]. This halves the probes. It changes who is asked, not which responses count.
//!
//! A follower that asks for a read index names its vote, which it looked up after its read began.
//! If that is *v*, the follower has proved what a probe would, for this read alone. Among three
//! voters, no round is then needed ([`Witness`]). One still runs in each heartbeat interval,
//! because health checks take a read index for a sign that the leader reaches a quorum, and a
//! witness shows only the other direction.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use calamus_disk::ids::RaftId;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::types::RaftVote;

/// The delay before a failed probe is retried.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// How long a round waits for the previous quorum before it probes all voters.
const WIDEN_AFTER: Duration = Duration::from_millis(2);

/// A leader's vote and a round number.
type Round = (RaftVote, u64);

/// The probe state of one peer.
#[derive(Default)]
struct PeerProbes {
    /// The newest round that waits for this peer, and its deadline.
    wanted: Option<(Round, Instant)>,
    /// Whether a task is probing the peer.
    asking: bool,
    /// The newest round whose probe the peer accepted.
    accepted: Option<Round>,
    /// The newest vote that the peer rejected because it knows a later one.
    refused: Option<RaftVote>,
}

#[derive(Default)]
struct RoundState {
    begun: u64,
    /// The voters that the last confirmed round did not need.
    spare: Vec<u64>,
    confirmed_at: Option<Instant>,
    nodes: HashMap<u64, PeerProbes>,
}

/// The network, as quorum rounds use it.
pub(crate) trait Probe: Send + Sync + 'static {
    /// Asks node `id` whether it accepts the leader of `vote`. Returns `None` without a usable
    /// response.
    fn accepts_leader(
        &self,
        id: RaftId,
        vote: RaftVote,
    ) -> impl Future<Output = Option<bool>> + Send;
}

/// The quorum rounds of this node.
pub(crate) struct Rounds<P> {
    this: u64,
    peers: Arc<P>,
    state: Mutex<RoundState>,
    /// Signals each response.
    answers: watch::Sender<()>,
    /// The timeout of one probe.
    answer_limit: Duration,
}

/// A later vote is known: this node does not lead any more.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Deposed;

/// A follower, and the vote that it had after its read began.
#[derive(Clone, Copy)]
pub(crate) struct Witness {
    pub id: RaftId,
    pub vote: RaftVote,
}

impl Witness {
    /// Whether it and the leader of `vote` are a quorum for that vote.
    pub(crate) fn completes_quorum(&self, vote: RaftVote, voter_sets: &[BTreeSet<u64>]) -> bool {
        let is_one_of_both = |id: u64| id == self.id.0 || id == vote.leader_id.voted_for;
        self.vote == vote && is_quorum(voter_sets, is_one_of_both)
    }
}

pub(crate) fn is_quorum(voter_sets: &[BTreeSet<u64>], accepts: impl Fn(u64) -> bool) -> bool {
    voter_sets
        .iter()
        .all(|voters| voters.iter().filter(|id| accepts(**id)).count() > voters.len() / 2)
}

impl<P: Probe> Rounds<P> {
    pub(crate) fn new(this: u64, peers: Arc<P>, answer_limit: Duration) -> Self {
        Self {
            this,
            peers,
            state: Mutex::default(),
            answers: watch::Sender::new(()),
            answer_limit,
        }
    }

    /// Begins a round and waits until a quorum of each of `voter_sets` has accepted a new probe.
    /// Probing stops at `deadline`, but the wait does not: the caller must apply its own timeout.
    pub(crate) async fn confirm(
        self: &Arc<Self>,
        vote: RaftVote,
        voter_sets: &[BTreeSet<u64>],
        deadline: Instant,
    ) -> Result<(), Deposed> {
        assert!(
            !voter_sets.is_empty(),
            "without a set of voters, no answer would be needed"
        );
        let (round, spare) = {
            let mut state = self.state.lock();
            state.begun += 1;
            ((vote, state.begun), state.spare.clone())
        };
        let others = || {
            voter_sets
                .iter()
                .flatten()
                .copied()
                .filter(|id| *id != self.this)
        };
        self.probe(others().filter(|id| !spare.contains(id)), round, deadline);
        if let Ok(decided) = timeout(WIDEN_AFTER, self.decision(round, voter_sets)).await {
            return decided;
        }
        self.probe(others().filter(|id| spare.contains(id)), round, deadline);
        self.decision(round, voter_sets).await
    }

    pub(crate) fn confirmed_within(&self, time: Duration) -> bool {
        self.state
            .lock()
            .confirmed_at
            .is_some_and(|at| at.elapsed() < time)
    }

    fn probe(self: &Arc<Self>, peers: impl Iterator<Item = u64>, round: Round, deadline: Instant) {
        let mut state = self.state.lock();
        for id in peers {
            let asked = state.nodes.entry(id).or_default();
            // A probe for a later round counts for this one too.
            let newest = [asked.wanted.map(|(wanted, _)| wanted), asked.accepted];
            let is_covered = newest
                .iter()
                .flatten()
                .any(|(_, number)| *number >= round.1);
            if is_covered {
                continue;
            }
            asked.wanted = Some((round, deadline));
            if !asked.asking {
                asked.asking = true;
                tokio::spawn(Arc::clone(self).ask(id));
            }
        }
    }

    async fn decision(&self, round: Round, voter_sets: &[BTreeSet<u64>]) -> Result<(), Deposed> {
        let mut answers = self.answers.subscribe();
        loop {
            if let Some(decided) = self.decided(round, voter_sets) {
                return decided;
            }
            // The sender lives as long as `self`.
            let _ = answers.changed().await;
        }
    }

    fn decided(
        &self,
        (vote, number): Round,
        voter_sets: &[BTreeSet<u64>],
    ) -> Option<Result<(), Deposed>> {
        let mut state = self.state.lock();
        let is_refused = state
            .nodes
            .values()
            .any(|asked| asked.refused == Some(vote));
        if is_refused {
            return Some(Err(Deposed));
        }
        let accepts = |id: &u64| {
            let accepted = state.nodes.get(id).and_then(|asked| asked.accepted);
            *id == self.this || accepted.is_some_and(|(of, newest)| of == vote && newest >= number)
        };
        if !is_quorum(voter_sets, |id| accepts(&id)) {
            return None;
        }
        state.spare = voter_sets
            .iter()
            .flatten()
            .copied()
            .filter(|id| !accepts(id))
            .collect();
        state.confirmed_at = Some(Instant::now());
        Some(Ok(()))
    }

    /// The round to probe node `id` for. `None` ends the probing task.
    fn next(&self, id: u64) -> Option<Round> {
        let mut state = self.state.lock();
        let asked = state.nodes.get_mut(&id).expect("`probe` added the peer");
        let wanted = asked.wanted.filter(|(_, until)| *until > Instant::now());
        asked.asking = wanted.is_some();
        wanted.map(|(round, _)| round)
    }

    async fn ask(self: Arc<Self>, id: u64) {
        while let Some(round) = self.next(id) {
            let probe = self.peers.accepts_leader(RaftId(id), round.0);
            let Ok(Some(accepts)) = timeout(self.answer_limit, probe).await else {
                tokio::time::sleep(RETRY_PAUSE).await;
                continue;
            };
            {
                let mut state = self.state.lock();
                let asked = state.nodes.get_mut(&id).expect("`probe` added the peer");
                if accepts {
                    let before = asked.accepted.replace(round);
                    assert!(
                        before.is_none_or(|(_, number)| number < round.1),
                        "a peer gets one probe at a time, each for a later round"
                    );
                } else {
                    asked.refused = Some(round.0);
                }
                if asked.wanted.is_some_and(|(newest, _)| newest == round) {
                    asked.wanted = None;
                }
            }
            self.answers.send_replace(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Peers of which only one responds.
    struct OnePeer(watch::Sender<u64>);

    impl Probe for OnePeer {
        async fn accepts_leader(&self, id: RaftId, _: RaftVote) -> Option<bool> {
            Some(
                self.0
                    .subscribe()
                    .wait_for(|responding| *responding == id.0)
                    .await
                    .is_ok(),
            )
        }
    }

    #[test]
    fn a_witness_counts_only_as_one_voter_of_the_same_vote() {
        let leader = RaftVote::new_committed(5, 1);
        let completes = |id, vote, sets: &[&[u64]]| {
            let sets: Vec<_> = sets
                .iter()
                .map(|set| set.iter().copied().collect())
                .collect();
            Witness {
                id: RaftId(id),
                vote,
            }
            .completes_quorum(leader, &sets)
        };
        assert!(
            completes(2, leader, &[&[1, 2, 3]]) && completes(2, leader, &[&[1, 2, 3], &[1, 2, 4]])
        );
        for other in [
            RaftVote::new_committed(4, 1),
            RaftVote::new_committed(6, 3),
            RaftVote::new(6, 2),
        ] {
            assert!(!completes(2, other, &[&[1, 2, 3]]), "{other}");
        }
        for sets in [
            &[&[1, 3, 4][..]][..],
            &[&[2, 3, 4]],
            &[&[1, 2, 3, 4]],
            &[&[1, 2, 3], &[1, 3, 4]],
        ] {
            assert!(!completes(2, leader, sets), "{sets:?}");
        }
        assert!(!completes(1, leader, &[&[1, 2, 3]]));
    }

    #[tokio::test]
    async fn a_round_turns_to_the_spare_voter_when_the_previous_quorum_is_silent() {
        let peers = Arc::new(OnePeer(watch::Sender::new(2)));
        let limit = Duration::from_secs(60);
        let rounds = Arc::new(Rounds::new(1, peers.clone(), limit));
        let voters = [BTreeSet::from([1, 2, 3])];
        for (responding, spare, probed_at_first) in [(2, 3, 2), (3, 2, 1), (2, 3, 1)] {
            peers.0.send_replace(responding);
            let round = rounds.confirm(
                RaftVote::new_committed(1, 1),
                &voters,
                Instant::now() + limit,
            );
            let mut round = std::pin::pin!(round);
            assert!(futures::poll!(&mut round).is_pending());
            let probed = {
                let state = rounds.state.lock();
                state
                    .nodes
                    .values()
                    .filter(|peer| peer.wanted.is_some_and(|(round, _)| round.1 == state.begun))
                    .count()
            };
            assert_eq!(probed, probed_at_first);
            assert_eq!(timeout(limit, round).await, Ok(Ok(())));
            assert_eq!(rounds.state.lock().spare, [spare]);
        }
    }
}
