//! Keeps two voters that have lost the same leader from splitting the vote.
//!
//! Both campaign at nearly the same time. On a busy machine, a pre-vote takes longer than the
//! stagger between them. Each would grant the other's pre-vote and then vote for itself, and the
//! next attempt would come only after half a second.
//!
//! So a voter that campaigns refuses the pre-vote of a rival that has a higher raft id and no longer
//! log. That rival would vote for this node, so this node tries again at once.
//!
//! A refused pre-vote is the same as a lost one, so this is safe. A node that cannot win delays a
//! rival only during its campaign, which has few attempts and is followed by a pause.

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::types::RaftVote;

/// Whether this node campaigns without waiting for its timer.
#[derive(Default)]
pub(crate) struct Precedence {
    /// The vote that this node had when its campaign began.
    against: Mutex<Option<RaftVote>>,
    /// The same for the last campaign that has ended.
    ended_against: Mutex<Option<RaftVote>>,
    rival_refused: Notify,
}

/// Held during a campaign.
pub(crate) struct Campaigning<'a>(&'a Precedence);

impl Drop for Campaigning<'_> {
    fn drop(&mut self) {
        let mut against = self.0.against.lock();
        *self.0.ended_against.lock() = against.take();
    }
}

impl Precedence {
    /// Records a campaign to replace `vote`.
    pub(crate) fn begin(&self, vote: RaftVote) -> Campaigning<'_> {
        *self.against.lock() = Some(vote);
        Campaigning(self)
    }

    pub(crate) fn campaigns_against(&self, vote: &RaftVote) -> bool {
        *self.against.lock() == Some(*vote)
    }

    /// Whether this node has campaigned against `vote`, and has stopped.
    pub(crate) fn has_withdrawn_from(&self, vote: &RaftVote) -> bool {
        !self.campaigns_against(vote) && *self.ended_against.lock() == Some(*vote)
    }

    /// Whether node `this` refuses the pre-vote of `rival`, whose log is as long as its own.
    pub(crate) fn refuses(&self, this: u64, rival: u64) -> bool {
        let refuses = this < rival && self.against.lock().is_some();
        if refuses {
            self.rival_refused.notify_one();
        }
        refuses
    }

    /// Waits until a rival has been refused.
    pub(crate) async fn rival_refused(&self) {
        self.rival_refused.notified().await;
    }
}
