//! Notices a leader that is frozen, cut off or deaf, long before its lease ends. A *deaf* leader
//! sends, but receives nothing.
//!
//! A pulse says that a *node* runs, and which nodes it hears; see `transport::pulse`. Each database
//! draws its own conclusion, for its own leader and voters. A voter *suspects* its leader if nothing
//! arrives from it for the *limit*, or if its pulses say that it has heard no quorum for that long.
//! `election::fate` then asks the other voters, and starts an election if a quorum suspects the
//! same leader.
//!
//! | file | role |
//! | --- | --- |
//! | `lead` | has pulses sent while this node leads |
//! | `followed` | what the verdict on a node means for one database, without clocks or tasks |
//!
//! # Safety
//!
//! A pulse changes no vote and no log, and confirms no read. A suspicion has two effects. It can
//! drop a lease, on which nothing but liveness relies. It can make a follower refuse a deaf
//! leader's messages, which is the same as losing them. No state survives a crash, and none has to.
//! A wrong suspicion, by any clock, therefore costs at most one election.
//!
//! # No needless elections
//!
//! | case | what holds |
//! | --- | --- |
//! | one link is bad | a suspicion drops no lease until a quorum of that database agrees |
//! | only the pulses' connection breaks | the database's own appends and heartbeats count as signs of life |
//! | the follower was paused | it counts only the time in which it ran, and a report only for the time since the pulses became steady |
//! | the network or the node is slow | the limit for that node grows with recent gaps, and with the round trip |
//! | leader A hears B, but not C and D | it is deaf in a database on A, C and D, and not in one on A, B and C |
//! | a node's last copy closes | its pulses continue for a while, so the followers close without a suspicion |
//! | it leads again | its pulses have a new epoch, so the pause is no gap; the silence before them does not count |
//! | the leader is an older release | its pulses end when it hands the default database over, so they count only there |
//! | a voter is an older release | it refuses a pulse without a vote, and then counts as answering; it agrees by its own, slower signs |
//! | a pulse names another node | the certificate's name refuses it |
//!
//! A node that stalls as a whole for longer than the limit is replaced in all that it leads. If it
//! turns out to have been away only briefly, its limit rises for many minutes.
//!
//! The question to the leader and openraft's timers remain for all other cases, such as a copy that
//! hangs or closes while the pulses of its node continue.

mod followed;
mod lead;

#[cfg(test)]
mod followed_test;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

use self::followed::{Followed, Voters};
pub(crate) use self::lead::send_while_leading;
use super::leader_contact::LeaderContact;
use crate::raft::core::Core;
use crate::transport::pulse::{NodePulses, Verdict};
use crate::types::RaftVote;

/// What a follower knows from the pulses of its leader's node.
pub(crate) struct Pulses {
    pub(super) of_nodes: Arc<NodePulses>,
    followed: Mutex<Followed>,
    /// The vote of the suspected leader.
    suspected: watch::Sender<Option<RaftVote>>,
    suspicions_begun: AtomicU64,
}

impl Pulses {
    pub(crate) fn new(of_nodes: Arc<NodePulses>) -> Self {
        Self {
            of_nodes,
            followed: Mutex::default(),
            suspected: watch::Sender::new(None),
            suspicions_begun: AtomicU64::new(0),
        }
    }

    /// Judges the leader, whose last append or heartbeat is `no_contact_for` old. Returns whether
    /// the result depends on that time.
    fn judge(
        &self,
        core: &Core,
        verdicts: &BTreeMap<String, Verdict>,
        no_contact_for: Duration,
    ) -> bool {
        let voters = Voters::of(core);
        let mut followed = self.followed.lock();
        followed.judge(core.vote(), &voters, verdicts);
        let has_contact = no_contact_for < self.of_nodes.limit(&followed.node);
        let suspected = followed.suspected(has_contact);
        let has_changed = self.suspected.send_if_modified(|published| {
            let before = std::mem::replace(published, suspected);
            before != suspected
        });
        if has_changed && suspected.is_some() {
            self.suspicions_begun.fetch_add(1, Ordering::Relaxed);
        }
        followed.is_silent
    }

    /// Whether this node suspects the leader of `vote`.
    pub(crate) fn suspects(&self, vote: &RaftVote) -> bool {
        *self.suspected.borrow() == Some(*vote)
    }

    /// Whether pulses arrive from the leader of `vote`, and this node does not suspect it.
    #[cfg(test)]
    pub(crate) fn trusts(&self, vote: &RaftVote) -> bool {
        let is_watched = self.followed.lock().watches(vote);
        is_watched && !self.suspects(vote)
    }

    /// The vote of the suspected leader, as it changes.
    pub(crate) fn suspicions(&self) -> watch::Receiver<Option<RaftVote>> {
        self.suspected.subscribe()
    }

    /// Waits until this node suspects the leader of `vote`.
    pub(crate) async fn suspicion_of(&self, vote: &RaftVote) {
        let mut suspicions = self.suspicions();
        // This holds the sender, so the wait cannot fail.
        let _ = suspicions.wait_for(|one| *one == Some(*vote)).await;
    }

    /// How often this node has begun to suspect a leader.
    pub(crate) fn suspicions_begun(&self) -> u64 {
        self.suspicions_begun.load(Ordering::Relaxed)
    }

    /// Records that a quorum has lost the leader of `vote`.
    pub(crate) fn give_up(&self, vote: &RaftVote) {
        let mut followed = self.followed.lock();
        if followed.watches(vote) {
            followed.give_up();
            self.of_nodes.give_up(&followed.node);
        }
    }

    /// Whether to refuse the messages of the leader of `vote`, because a quorum has given it up and
    /// it is still deaf. Each of them would abort this node's pre-vote.
    pub(crate) fn refuses(&self, vote: &RaftVote) -> bool {
        self.followed.lock().refuses(vote)
    }

    /// The leader's longest round trip to a voter, as last reported. It is zero without a report.
    pub(crate) fn round_trip(&self) -> Duration {
        self.of_nodes.round_trip(&self.followed.lock().node)
    }

    /// The silence after which this node suspects its leader.
    pub(crate) fn limit(&self) -> Duration {
        self.of_nodes.limit(&self.followed.lock().node)
    }
}

/// Keeps the suspicion of one database up to date. It needs a timer only while the leader's pulses
/// are missing. Runs until the core stops.
pub(crate) async fn watch_leader(core: Core, pulses: Arc<Pulses>, leader_contact: LeaderContact) {
    let step = pulses.of_nodes.times.interval / 2;
    let mut verdicts = pulses.of_nodes.verdicts();
    let mut seen = core.watch();
    let watching = async {
        loop {
            // A copy, because a detector publishes under the lock that judging takes.
            let current = verdicts.borrow_and_update().clone();
            let needs_timer = pulses.judge(&core, &current, leader_contact.silent_for());
            tokio::select! {
                _ = verdicts.changed() => {}
                more = core.changed(&mut seen) => if !more { return },
                () = core.next_tick(step), if needs_timer => {}
            }
        }
    };
    core.runs_after(watching).await;
}

/// Measures the silence of the other nodes, for all databases. Runs until the core stops whose
/// service takes the pulses.
pub(crate) async fn watch_nodes(core: Core, pulses: Arc<NodePulses>) {
    let watching = async {
        loop {
            match pulses.look() {
                Some(step) => core.next_tick(step).await,
                None => pulses.arrival().await,
            }
        }
    };
    core.runs_after(watching).await;
    pulses.forget_all();
}
