//! Records the votes and acknowledgements of peers, to detect a directory that was rolled back.
//!
//! A directory restored from a file system snapshot or disk image is valid, but lacks the node's
//! latest votes and entries. Trusting it could lose committed writes. Inode and birth time reveal a
//! copy, but not a rollback. A starting node therefore reports its vote and log end to its peers,
//! and does not start if one of them knows more.
//!
//! A peer makes these promises, each after a sync:
//! - It votes for this node in a term. From then on its vote is that vote, a vote for the elected
//!   leader of that term, or a vote in a later term.
//! - It acknowledges an entry of the term that this node leads. The same rule holds for its vote.
//!   The entry stays in its log at least until it has a later vote, because only a later leader can
//!   truncate it.
//! - If this node has also applied the entry, it is committed, and the peer's log always reaches
//!   that index.
//!
//! | the directory has | recorded promise | decision |
//! | --- | --- | --- |
//! | a vote in an earlier term, or for another unelected node in that term | a vote or an entry | rolled back |
//! | the vote of that term | an entry after its log end | rolled back |
//! | a later vote | a committed entry after its log end | rolled back |
//! | anything else | | plausible |
//!
//! A log also lacks an entry if it ends in an earlier term, however long it is.
//!
//! This node's stored vote is evidence too. If it is for the starting node, that node campaigned in
//! that term, and a candidate persists its own vote first.
//!
//! A leader also stops replicating to a follower that denies an entry which it acknowledged in the
//! current term.
//!
//! # Limits
//!
//! Only leaders and candidates record promises, and only in memory. A leader promises no entry,
//! because it sends entries before it has synced them. `docs/operations/membership.md` lists the
//! rollbacks that go undetected.

use std::collections::BTreeMap;
use std::time::Duration;

use calamus_disk::ids::{LogId, RaftId, Term};
use calamus_engine::replica::Vote;
use parking_lot::Mutex;

/// How long a member may take to answer, including a new connection and its handshakes.
pub(crate) const ANSWER_LIMIT: Duration = Duration::from_secs(2);

/// The promises of one peer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Promise {
    /// The newest term in which it voted for this node, or followed it.
    term: Term,
    /// The last entry that it acknowledged to this node in that term.
    matched: Option<LogId>,
    /// The last committed entry that it acknowledged in any term.
    committed: Option<LogId>,
}

/// Describes the candidacy of `peer` that this node's vote `own` proves, if the peer's reported
/// `vote` is older.
pub(crate) fn forgotten_candidacy(
    own: Option<Vote>,
    peer: RaftId,
    vote: Option<Vote>,
) -> Option<String> {
    let Vote { term, node, .. } = own?;
    if node != Some(peer) || vote.is_some_and(|vote| vote.term >= term) {
        return None;
    }
    Some(format!(
        "it was a candidate in term {term}, and its directory has a vote of an earlier term"
    ))
}

/// The promises of all peers.
#[derive(Default)]
pub(crate) struct Promises(Mutex<BTreeMap<RaftId, Promise>>);

impl Promises {
    /// Records that a peer voted for this node.
    pub(crate) fn voted(&self, peer: RaftId, term: Term) {
        let mut all = self.0.lock();
        let known = all.entry(peer).or_default();
        if term > known.term {
            *known = Promise {
                term,
                matched: None,
                committed: known.committed,
            };
        }
    }

    /// Records that a peer acknowledged `matched`. This node leads `term` and has applied up to
    /// `applied`.
    pub(crate) fn acknowledged(
        &self,
        peer: RaftId,
        term: Term,
        matched: LogId,
        applied: Option<LogId>,
    ) {
        if matched.term != term {
            // The peer may have had an earlier leader's entry before it adopted this vote.
            return;
        }
        let mut all = self.0.lock();
        let known = all.entry(peer).or_default();
        if term > known.term {
            *known = Promise {
                term,
                matched: None,
                committed: known.committed,
            };
        }
        if term == known.term {
            known.matched = known.matched.max(Some(matched));
        }
        known.committed = known.committed.max(applied.min(Some(matched)));
    }

    /// Whether a follower denies an entry that it acknowledged to this node in the term that this
    /// node leads now.
    pub(crate) fn is_denied(&self, peer: RaftId, term: Term, missing: LogId) -> bool {
        let all = self.0.lock();
        all.get(&peer).is_some_and(|known| {
            known.term == term && known.matched.is_some_and(|had| had.index >= missing.index)
        })
    }

    /// Describes the promise to `this` node that a peer's reported `vote` and `last` log id break,
    /// if any.
    pub(crate) fn contradiction(
        &self,
        this: RaftId,
        peer: RaftId,
        vote: Option<Vote>,
        last: Option<LogId>,
    ) -> Option<String> {
        let known = *self.0.lock().get(&peer)?;
        let own = vote.map_or(Term(0), |vote| vote.term);
        let same = own == known.term;
        // The elected leader of a term overrides votes for other candidates in that term.
        let elsewhere = same && vote.is_some_and(|vote| vote.node != Some(this) && !vote.committed);
        if own < known.term || elsewhere {
            return Some(format!(
                "it voted for this node in term {}, and its directory has a vote of term {own}",
                known.term
            ));
        }
        let index = |log_id: Option<LogId>| log_id.map(|log_id| log_id.index);
        let promised = if same {
            known.matched.max(known.committed)
        } else {
            known.committed
        };
        let term = |log_id: Option<LogId>| log_id.map(|log_id| log_id.term);
        if index(last) >= index(promised) && term(last) >= term(promised) {
            return None;
        }
        let text = |log_id: Option<LogId>| {
            log_id.map_or_else(|| "nothing".to_owned(), |log_id| log_id.to_string())
        };
        Some(format!(
            "it acknowledged the log up to {}, and its directory has {}",
            text(promised),
            text(last)
        ))
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    const THIS: RaftId = RaftId(1);
    const PEER: RaftId = RaftId(2);

    fn vote(term: u64, node: u64) -> Option<Vote> {
        Some(Vote {
            term: Term(term),
            node: Some(RaftId(node)),
            committed: false,
        })
    }

    /// The vote of a node that follows an elected leader.
    fn led(term: u64, node: u64) -> Option<Vote> {
        vote(term, node).map(|vote| Vote {
            committed: true,
            ..vote
        })
    }

    fn at(term: u64, index: u64) -> Option<LogId> {
        Some(LogId::new(term, index))
    }

    #[test]
    fn a_peer_that_lacks_a_promised_vote_or_entry_is_detected() {
        let promises = Promises::default();
        let forgot = |vote, last| promises.contradiction(THIS, PEER, vote, last).is_some();
        assert!(!forgot(None, None), "nothing was promised");
        promises.voted(PEER, Term(5));
        assert!(forgot(None, None) && forgot(vote(4, 1), None) && forgot(vote(5, 3), None));
        assert!(!forgot(vote(5, 1), None) && !forgot(vote(6, 3), None));
        assert!(
            !forgot(led(5, 3), None),
            "it voted for this node, and another one was elected in that term"
        );
        promises.acknowledged(PEER, Term(5), LogId::new(4, 90), at(4, 90));
        assert!(
            !forgot(vote(5, 1), at(4, 10)),
            "an entry of an earlier leader says nothing"
        );
        promises.acknowledged(PEER, Term(5), LogId::new(5, 100), at(5, 98));
        promises.acknowledged(PEER, Term(5), LogId::new(5, 99), at(5, 99));
        assert!(
            forgot(vote(5, 1), at(5, 99))
                && !forgot(vote(5, 1), at(5, 100))
                && forgot(vote(4, 1), at(5, 100))
        );
        // A later leader may truncate only uncommitted entries.
        assert!(!forgot(vote(6, 3), at(5, 99)) && forgot(vote(6, 3), at(5, 98)));
        promises.voted(PEER, Term(7));
        assert!(
            forgot(vote(6, 3), at(6, 200))
                && !forgot(vote(7, 1), at(5, 99))
                && forgot(vote(7, 1), at(5, 98))
        );
        assert!(
            promises
                .contradiction(THIS, RaftId(3), None, None)
                .is_none(),
            "another one"
        );
    }

    #[test]
    fn a_longer_log_of_an_earlier_term_lacks_the_entry() {
        let promises = Promises::default();
        promises.acknowledged(PEER, Term(5), LogId::new(5, 100), None);
        assert!(
            promises
                .contradiction(THIS, PEER, led(5, 1), at(4, 110))
                .is_some()
        );
    }

    #[test]
    fn only_entries_acknowledged_in_this_term_count_as_denied() {
        let promises = Promises::default();
        promises.acknowledged(PEER, Term(5), LogId::new(5, 100), None);
        assert!(
            promises.is_denied(PEER, Term(5), LogId::new(5, 100))
                && promises.is_denied(PEER, Term(5), LogId::new(4, 7))
        );
        assert!(
            !promises.is_denied(PEER, Term(5), LogId::new(5, 101))
                && !promises.is_denied(PEER, Term(6), LogId::new(5, 100))
        );
        assert!(!promises.is_denied(RaftId(3), Term(5), LogId::new(5, 1)));
    }
}
