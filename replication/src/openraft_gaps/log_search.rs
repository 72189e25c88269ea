//! State for the shortcut in `raft::search`, which replaces openraft's binary search of a
//! follower's log.
//!
//! A voter reports the end of its log with its vote, and [`VoterLogEnds`] records it. This is only
//! a hint: it determines where the new leader probes first.
//!
//! openraft treats a response as proof that the peer was alive when the request was sent. The
//! shortcut answers requests locally from an earlier probe, which makes that time too recent. So do
//! the late responses of `raft::heartbeats`. [`AckSkew`] tracks the error.

use std::collections::HashMap;

use calamus_disk::ids::{LogId, LogIndex, RaftId, Term};
use parking_lot::Mutex;
use tokio::time::Instant;

/// The latest election in which this node received a vote.
#[derive(Default)]
struct Election {
    term: Term,
    /// The end of this node's log at the time. All later entries belong to its own term.
    own: Option<LogId>,
    /// The ends of the voters' logs.
    others: HashMap<RaftId, Option<LogId>>,
}

/// The log ends that voters have reported.
#[derive(Default)]
pub(crate) struct VoterLogEnds(Mutex<Election>);

impl VoterLogEnds {
    /// Records a vote in `term` from a peer whose log ends at `theirs`. This node's log ended at
    /// `own`.
    pub(crate) fn voted(
        &self,
        term: Term,
        own: Option<LogId>,
        peer: RaftId,
        theirs: Option<LogId>,
    ) {
        let mut election = self.0.lock();
        if term < election.term {
            return;
        }
        if term > election.term {
            *election = Election {
                term,
                own,
                others: HashMap::new(),
            };
        }
        election.others.insert(peer, theirs);
    }

    /// The leader's last entry before `term` that the peer may have. `log` looks up the leader's
    /// log ids.
    pub(crate) fn place(
        &self,
        term: Term,
        peer: RaftId,
        log: impl Fn(LogIndex) -> Option<LogId>,
    ) -> Option<LogId> {
        let election = self.0.lock();
        if election.term != term {
            return None;
        }
        let own = election.own?;
        match election.others.get(&peer) {
            // The peer has not voted, so assume that it has everything.
            None => Some(own),
            Some(None) => None,
            Some(Some(theirs)) if theirs.index >= own.index => Some(own),
            Some(Some(theirs)) if log(theirs.index) == Some(*theirs) => Some(*theirs),
            Some(Some(_)) => None,
        }
    }
}

/// For each peer, the last local answer.
#[derive(Default)]
pub(crate) struct AckSkew(Mutex<HashMap<RaftId, LocalAnswer>>);

struct LocalAnswer {
    /// When the request on which it was based was sent.
    asked: Instant,
    given: Instant,
}

impl AckSkew {
    /// Records a local answer for `peer` at `now`, based on a request sent at `asked`.
    pub(crate) fn give(&self, peer: RaftId, asked: Instant, now: Instant) {
        let answer = LocalAnswer { asked, given: now };
        self.0.lock().insert(peer, answer);
    }

    /// A time at which `peer` surely followed this leader. `seen` is openraft's time of its last
    /// acknowledgement. A local answer that was given before `seen` cannot be that one.
    pub(crate) fn correct(&self, peer: RaftId, seen: Instant) -> Instant {
        match self.0.lock().get(&peer) {
            Some(answer) if seen <= answer.given => seen.min(answer.asked),
            _ => seen,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const PEER: RaftId = RaftId(2);
    const TERM: Term = Term(5);

    /// The log of a leader of term 5: 100 entries of term 3, 100 of term 4, and its own.
    fn log(index: LogIndex) -> Option<LogId> {
        let term = match index.0 {
            0..100 => 3,
            100..200 => 4,
            200..210 => 5,
            _ => return None,
        };
        Some(LogId::new(term, index.0))
    }

    fn place(theirs: Option<LogId>) -> Option<LogId> {
        let ends = VoterLogEnds::default();
        ends.voted(TERM, Some(LogId::new(4, 199)), PEER, theirs);
        ends.place(TERM, PEER, log)
    }

    #[test]
    fn the_probe_targets_the_last_shared_entry_before_the_term() {
        assert_eq!(place(Some(LogId::new(4, 199))), Some(LogId::new(4, 199)));
        assert_eq!(place(Some(LogId::new(4, 150))), Some(LogId::new(4, 150)));
        assert_eq!(place(Some(LogId::new(3, 99))), Some(LogId::new(3, 99)));
        assert_eq!(
            place(Some(LogId::new(3, 300))),
            Some(LogId::new(4, 199)),
            "a longer log may include the leader's"
        );
        assert_eq!(
            place(Some(LogId::new(3, 150))),
            None,
            "its last entry is not in the leader's log"
        );
        assert_eq!(place(None), None, "it has nothing");
    }

    #[test]
    fn a_missing_vote_means_a_full_log_and_other_terms_are_ignored() {
        let ends = VoterLogEnds::default();
        assert_eq!(ends.place(TERM, PEER, log), None, "no vote yet");
        ends.voted(TERM, Some(LogId::new(4, 199)), RaftId(3), None);
        assert_eq!(ends.place(TERM, PEER, log), Some(LogId::new(4, 199)));
        assert_eq!(ends.place(Term(6), PEER, log), None);
        ends.voted(
            Term(4),
            Some(LogId::new(3, 99)),
            PEER,
            Some(LogId::new(3, 98)),
        );
        assert_eq!(
            ends.place(TERM, PEER, log),
            Some(LogId::new(4, 199)),
            "a late answer of an earlier election"
        );
        ends.voted(Term(6), Some(LogId::new(5, 209)), RaftId(3), None);
        assert_eq!(ends.place(TERM, PEER, log), None);
        assert_eq!(ends.place(Term(6), PEER, log), Some(LogId::new(5, 209)));
    }

    #[test]
    fn local_answers_count_from_the_time_of_the_probe() {
        let skew = AckSkew::default();
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let correct = |seen| (skew.correct(PEER, at(seen)) - start).as_millis();
        assert_eq!(correct(50), 50);
        skew.give(RaftId(3), at(0), at(900));
        assert_eq!(correct(50), 50, "another peer is slow");
        skew.give(PEER, at(10), at(60));
        assert_eq!([5, 50, 60, 61].map(correct), [5, 10, 10, 61]);
    }
}
