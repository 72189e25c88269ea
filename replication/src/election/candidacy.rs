//! Keeps a voter from starting an attempt while an earlier one may still succeed.
//!
//! # Slow disks
//!
//! A candidate wins after two syncs in sequence: it saves its vote, then the voters save theirs. Two
//! more record its leadership.
//!
//! With a fixed timeout, nodes with slow disks would keep aborting each other's attempts.
//! The timeout is therefore four times the longest recent vote save, which allows for a peer's disk
//! that is twice as slow. It is capped at the maximum election timeout, when openraft starts a new
//! attempt anyway. Syncs that take more than half of that need longer election timeouts.
//!
//! A node that has voted for another candidate, or has learned of one, waits for that attempt in
//! the same way. The candidate needs another sync before it can tell the voters that it leads. A
//! voter that campaigned in that gap would depose it before its first entry spreads, and two nodes
//! can do that to each other for ever, if a third with a shorter log grants their pre-votes. The
//! minimum of this wait is the campaign's *patience*. From the second failed term on, the wait
//! doubles with each, because the candidate's disk may be slower than this node's.
//!
//! No attempt starts while this node saves a vote. The core is blocked then, so the new attempt
//! would wait in its queue and abort the current one right after the save. With three nodes and
//! 350 ms syncs, failover takes 1.8 s, against 2.5 s with a fixed 500 ms per attempt.

use std::ops::Range;
use std::time::Duration;

use tokio::time::Instant;

use crate::raft::vote_saves::VoteSaves;
use crate::types::RaftVote;

/// An election takes this many vote saves in sequence: the candidate and the voters save its
/// candidacy, and then its leadership.
pub(super) const SAVES_PER_ELECTION: u32 = 4;
/// The timeout of an attempt on fast disks.
pub(super) const CANDIDACY_LIMIT: Duration = Duration::from_millis(500);
/// The pause between two pre-votes on a short link.
pub(super) const ELECTION_PAUSE: Duration = Duration::from_millis(40);

/// How long an attempt may take before this node starts a new one.
#[derive(Clone, Copy)]
pub(super) struct Limits {
    /// For an attempt of this node.
    own: Duration,
    /// For an attempt of another node.
    other: Duration,
}

impl Limits {
    /// Returns `None` while a vote is being saved: no attempt may start then.
    pub(super) fn new(
        election: &Range<Duration>,
        saves: &VoteSaves,
        failed_terms: u32,
        patience: Duration,
    ) -> Option<Self> {
        let for_syncs = saves.longest().saturating_mul(SAVES_PER_ELECTION);
        // One failed term is an ordinary collision.
        let backoff = if failed_terms > 1 {
            let factor = 2_u32.saturating_pow(failed_terms - 1);
            patience.max(ELECTION_PAUSE * 2).saturating_mul(factor)
        } else {
            patience
        };
        let other = for_syncs.max(backoff).min(election.end);
        let own = election.start.min(CANDIDACY_LIMIT).max(other);
        if saves.is_saving() {
            return None;
        }
        Some(Self { own, other })
    }
}

/// The vote of the current attempt, and when it was first observed.
#[derive(Default)]
pub(super) struct Candidacy(Option<(RaftVote, Instant)>);

impl Candidacy {
    /// Whether node `id` may start a new attempt. It may not without `limits`, or while the current
    /// attempt is younger than its limit.
    pub(super) fn may_campaign(
        &mut self,
        vote: &RaftVote,
        id: u64,
        now: Instant,
        limits: Option<Limits>,
    ) -> bool {
        let Some(limits) = limits else { return false };
        if vote.committed {
            self.0 = None;
            return true;
        }
        let since = match self.0 {
            Some((known, since)) if known == *vote => since,
            _ => now,
        };
        self.0 = Some((*vote, since));
        let limit = if vote.leader_id.voted_for == id {
            limits.own
        } else {
            limits.other
        };
        now - since >= limit
    }
}

#[cfg(test)]
mod tests {
    use openraft::vote::RaftVote as _;

    use super::*;
    use crate::types::LeaderId;

    fn vote(term: u64, node: u64) -> RaftVote {
        RaftVote::from_leader_id(
            LeaderId {
                term,
                voted_for: node,
            },
            false,
        )
    }

    #[test]
    fn an_attempt_is_not_restarted_before_its_timeout() {
        let mut candidacy = Candidacy::default();
        let start = Instant::now();
        let limits = Some(Limits {
            own: Duration::from_millis(500),
            other: Duration::ZERO,
        });
        let mut may = |vote: &RaftVote, millis| {
            candidacy.may_campaign(vote, 7, start + Duration::from_millis(millis), limits)
        };
        assert!(may(&vote(4, 3), 0), "a vote for another node");
        assert!(!may(&vote(5, 7), 40), "a new attempt of this node");
        assert!(!may(&vote(5, 7), 539));
        assert!(may(&vote(5, 7), 540), "it took too long");
        assert!(
            !may(&vote(6, 7), 580),
            "the next attempt has its own timeout"
        );
        assert!(may(&vote(7, 3), 600), "another node campaigns");
        assert!(!may(&vote(6, 7), 620));
    }

    #[test]
    fn the_attempt_timeout_grows_with_disk_latency() {
        let millis = Duration::from_millis;
        let limit = |election: Range<u64>, save| {
            let saves = VoteSaves::default();
            saves.note(millis(save));
            Limits::new(
                &(millis(election.start)..millis(election.end)),
                &saves,
                0,
                Duration::ZERO,
            )
            .expect("no save is in progress")
            .own
        };
        assert_eq!(limit(500..1000, 1), millis(500));
        assert_eq!(limit(500..1000, 125), millis(500));
        assert_eq!(limit(500..1000, 200), millis(800));
        assert_eq!(
            limit(500..1000, 400),
            millis(1000),
            "openraft waits no longer"
        );
        assert_eq!(
            limit(2000..4000, 20),
            millis(500),
            "long timeouts are no reason to wait"
        );
        assert_eq!(limit(2000..4000, 700), millis(2800));
        assert_eq!(limit(100..200, 20), millis(100));
    }

    /// With syncs of 150 ms, the winner tells its voters 150 ms after their vote, and they need as
    /// long to save that.
    #[test]
    fn a_voter_lets_its_candidate_finish() {
        let millis = Duration::from_millis;
        let first_attempt = |save, failed_terms| {
            let saves = VoteSaves::default();
            let mut candidacy = Candidacy::default();
            let start = Instant::now();
            saves.note(millis(save));
            let limits = Limits::new(
                &(millis(500)..millis(1000)),
                &saves,
                failed_terms,
                Duration::ZERO,
            );
            (0..)
                .find(|after| {
                    candidacy.may_campaign(&vote(5, 3), 7, start + millis(*after), limits)
                })
                .unwrap()
        };
        assert_eq!(first_attempt(150, 0), 600);
        assert_eq!(first_attempt(1, 0), 4, "fast disks do not wait");
        assert_eq!(
            [1, 2, 3, 4, 40].map(|failed| first_attempt(1, failed)),
            [4, 160, 320, 640, 1000]
        );
    }

    #[test]
    fn patience_does_not_postpone_the_backoff() {
        let election = Duration::from_millis(1500)..Duration::from_millis(3000);
        let saves = VoteSaves::default();
        for (failed_terms, millis) in [(0, 500), (1, 500), (2, 1000), (3, 2000), (40, 3000)] {
            let limits = Limits::new(&election, &saves, failed_terms, CANDIDACY_LIMIT).unwrap();
            assert_eq!(limits.own.as_millis(), millis);
            assert_eq!(limits.other.as_millis(), millis);
        }
    }

    #[test]
    fn no_attempt_starts_while_a_vote_is_saved() {
        let saves = VoteSaves::default();
        let election = Duration::from_millis(500)..Duration::from_millis(1000);
        let mut candidacy = Candidacy::default();
        let start = Instant::now();
        let hour = Duration::from_secs(3600);
        let mut may = |vote: &RaftVote, now| {
            candidacy.may_campaign(
                vote,
                7,
                now,
                Limits::new(&election, &saves, 0, Duration::ZERO),
            )
        };
        assert!(may(&vote(4, 3), start), "a vote for another node");
        let saving = saves.begin();
        assert!(
            !may(&vote(4, 3), start + hour),
            "the metrics show the old vote during the save"
        );
        drop(saving);
        assert!(
            !may(&vote(5, 7), start + hour),
            "the metrics show the new vote"
        );
        assert!(may(&vote(5, 7), start + hour * 2));
    }
}
