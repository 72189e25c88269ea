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
//! rival only during the first attempts of its campaign.

use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::Notify;

/// Whether this node campaigns without waiting for its timer.
#[derive(Default)]
pub(crate) struct Precedence {
    is_campaigning: AtomicBool,
    rival_refused: Notify,
}

/// Held during a campaign.
pub(crate) struct Campaigning<'a>(&'a Precedence);

impl Drop for Campaigning<'_> {
    fn drop(&mut self) {
        self.0.is_campaigning.store(false, Ordering::Release);
    }
}

impl Precedence {
    /// Records a campaign.
    pub(crate) fn begin(&self) -> Campaigning<'_> {
        self.is_campaigning.store(true, Ordering::Release);
        Campaigning(self)
    }

    /// Whether node `this` refuses the pre-vote of `rival`, whose log is as long as its own.
    pub(crate) fn refuses(&self, this: u64, rival: u64) -> bool {
        let refuses = this < rival && self.is_campaigning.load(Ordering::Acquire);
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
