//! Remembers which leader this node no longer counts on.
//!
//! A follower *doubts* a leader that it has lost. A copy that opens also doubts the leader of its
//! stored vote. A voter that doubts drops its lease, grants pre-votes and campaigns. Any append or
//! heartbeat of that leader ends the doubt, unless a quorum has given it up as deaf.
//!
//! openraft cannot take up a dropped lease again. After a doubt has ended, the voter therefore
//! refuses pre-votes itself for as long as the lease would. So a leader stays unless a quorum doubts
//! it at the same time.

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::raft::core::Core;
use crate::raft::view::RaftRole;
use crate::types::RaftVote;

/// The doubt of one member.
pub(crate) struct Doubts {
    core: Core,
    /// The vote that a copy doubts when it opens.
    pub(super) stored: Option<RaftVote>,
    doubted: watch::Sender<Option<RaftVote>>,
    /// The vote of the last leader that has ended a doubt.
    returned: Mutex<Option<RaftVote>>,
}

impl Doubts {
    /// `doubted` holds the first doubt.
    pub(super) fn new(core: Core, doubted: watch::Sender<Option<RaftVote>>) -> Self {
        let stored = *doubted.borrow();
        Self {
            core,
            stored,
            doubted,
            returned: Mutex::default(),
        }
    }

    /// Whether the term of `vote` began before this copy opened. No campaign waits for its candidate.
    pub(super) fn is_from_before_opening(&self, vote: &RaftVote) -> bool {
        vote.leader_id.term <= self.stored.map_or(0, |stored| stored.leader_id.term)
    }

    /// Whether this node runs, and knows no leader or doubts it.
    pub(super) fn is_leaderless(&self) -> bool {
        match self.core.role() {
            RaftRole::Following { leader, .. } => {
                leader.is_none() || self.doubts(&self.core.vote())
            }
            RaftRole::Elected { .. } | RaftRole::Stopped { .. } => false,
        }
    }

    /// Runs `work` until a leader is known or the core stops.
    pub(super) async fn while_leaderless(&self, work: impl Future<Output = ()>) {
        let mut seen = self.core.watch();
        let mut doubts = self.doubted.subscribe();
        let mut work = Box::pin(work);
        while self.is_leaderless() {
            tokio::select! {
                biased;
                () = self.core.stop.wait() => return,
                more = self.core.changed(&mut seen) => if !more { return },
                _ = doubts.changed() => {}
                () = &mut work => return,
            }
        }
    }

    pub(crate) fn doubts(&self, vote: &RaftVote) -> bool {
        *self.doubted.borrow() == Some(*vote)
    }

    pub(crate) fn begin(&self, vote: RaftVote) {
        self.publish(Some(vote));
    }

    /// Records a message from the doubted leader of `vote`.
    pub(super) fn end(&self, vote: &RaftVote) {
        *self.returned.lock() = Some(*vote);
        self.publish(None);
    }

    /// Whether this node has doubted the leader of `vote`, and follows it again.
    pub(super) fn has_returned(&self, vote: &RaftVote) -> bool {
        !self.doubts(vote) && *self.returned.lock() == Some(*vote)
    }

    fn publish(&self, doubted: Option<RaftVote>) {
        self.doubted.send_replace(doubted);
        // A leader reports no doubt, and would interrupt its transactions for a new confirmation.
        if !self.core.is_elected() {
            self.core.recheck_leadership.notify_one();
        }
    }
}
