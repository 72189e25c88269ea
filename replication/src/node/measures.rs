//! What a [`Node`] measures, for metrics and live views. On a replica, the figures of the
//! consensus are empty.

use std::sync::atomic::Ordering;
use std::time::Duration;

use calamus_disk::histogram::Distribution;
use calamus_disk::ids::{LogId, LogIndex, RaftId};
use calamus_engine::tree::btree::ReadError;

use super::{Node, NodeKind};
use crate::consensus::StopCause;
use crate::leader::merger::BatchTimes;
use crate::leader::sessions::layout::{FIRST_SESSION_KEY, TREE};
use crate::raft::ping;
use crate::raft::view::RaftRole;
use crate::timings::FrameTrace;

/// How another member follows this node. Unless this node leads, it does not answer and has no lag.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct PeerLag {
    /// The member's name.
    pub name: String,
    /// Whether it has answered within the longest election timeout.
    pub answers: bool,
    /// The entries that it has not acknowledged to this leader.
    pub entries: u64,
    /// Their size, as far as the journal still holds them.
    pub bytes: u64,
    /// The age of the oldest of them.
    pub age: Duration,
    /// The times from sending it frames to its acknowledgement, in microseconds.
    pub round_trips: Distribution,
}

/// What has passed between this node and another member, since this node started.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct PeerLink {
    /// The member's raft id.
    pub raft_id: u64,
    /// The size of the frames, heartbeats, forwarded transactions, seedings and answers that this
    /// node has sent to it.
    pub sent_bytes: u64,
    /// The same for what this node has received from it.
    pub received_bytes: u64,
    /// Whether it has answered the last ping of [`Node::ping_members`].
    pub answers: bool,
    /// For how long it has answered every ping.
    pub answers_for: Option<Duration>,
    /// The pings that it has not answered.
    pub failed_pings: u64,
    /// The times in which it has answered the others, in microseconds.
    pub round_trips: Distribution,
}

impl Node {
    /// Pings each other member about once a second, for [`Self::peer_links`].
    pub async fn ping_members(&self) -> ! {
        let Some(member) = self.member() else {
            std::future::pending::<!>().await;
        };
        ping::ping_members(&member.core.peers).await
    }

    /// Pings each other member once. A silent one makes this take seconds.
    pub async fn ping_members_now(&self) {
        if let Some(member) = self.member() {
            ping::ping_now(&member.core.peers).await;
        }
    }

    /// The link to each other member.
    #[must_use]
    pub fn peer_links(&self) -> Vec<PeerLink> {
        let Some(member) = self.member() else {
            return Vec::new();
        };
        let peers = &member.core.peers;
        let others = self
            .members()
            .into_iter()
            .filter(|member| member.raft_id != peers.this().0);
        let link_to = |raft_id| {
            peers.links.with(RaftId(raft_id), |link| PeerLink {
                raft_id,
                sent_bytes: link.sent_bytes,
                received_bytes: link.received_bytes,
                answers: link.answers_since.is_some(),
                answers_for: link.answers_since.map(|since| since.elapsed()),
                failed_pings: link.failed_pings,
                round_trips: link.round_trips.read(),
            })
        };
        others.map(|member| link_to(member.raft_id)).collect()
    }

    /// Whether this node has heard from its leader, or as leader from a quorum, within the longest
    /// election timeout. The status still names a leader that was lost, until another one is
    /// elected.
    #[must_use]
    pub fn has_live_leader(&self) -> bool {
        let Some(member) = self.member() else {
            return self.leadership().borrow().leader().is_some();
        };
        let core = &member.core;
        match core.role() {
            RaftRole::Elected { .. } => core.leads_a_quorum(),
            RaftRole::Following {
                leader: Some(_), ..
            } => member.election.leader_contact.silent_for() < core.config.election_timeout.end,
            RaftRole::Following { leader: None, .. } | RaftRole::Stopped { .. } => false,
        }
    }

    /// How often this node has suspected its leader of being frozen, cut off or deaf, since it
    /// started. A suspicion leads to an election only if a quorum shares it.
    #[must_use]
    pub fn leader_suspicions(&self) -> u64 {
        let Some(member) = self.member() else {
            return 0;
        };
        member.election.pulses.suspicions_begun()
    }

    /// The silence after which this node would suspect its leader. It rises with the round trip and
    /// with recent gaps between the leader's pulses.
    #[must_use]
    pub fn leader_silence_limit(&self) -> Duration {
        let Some(member) = self.member() else {
            return Duration::ZERO;
        };
        member.election.pulses.limit()
    }

    /// How long frames took from their arrival in the journal's queue until they were durable here,
    /// in microseconds.
    #[must_use]
    pub fn durable_times(&self) -> Distribution {
        let Some(member) = self.member() else {
            return Distribution::default();
        };
        member.core.peers.timings.durable_times.read()
    }

    /// Stops or resumes tracing frames, which also measures round trips and apply times.
    pub fn set_tracing(&self, is_on: bool) {
        let Some(member) = self.member() else {
            return;
        };
        member
            .core
            .peers
            .timings
            .is_off
            .store(!is_on, Ordering::Relaxed);
    }

    /// The latest frames of this node's journal, oldest first.
    #[must_use]
    pub fn recent_frames(&self) -> Vec<FrameTrace> {
        let Some(member) = self.member() else {
            return Vec::new();
        };
        member.core.peers.timings.frames()
    }

    /// How long each frame took to apply, in microseconds.
    #[must_use]
    pub fn apply_times(&self) -> Distribution {
        let Some(member) = self.member() else {
            return Distribution::default();
        };
        member.core.peers.timings.apply_times.read()
    }

    /// The sizes and times of the batches that this node has proposed.
    #[must_use]
    pub fn batch_times(&self) -> &BatchTimes {
        match &self.inner.kind {
            NodeKind::Member(member) => member.merger.batch_times(),
            NodeKind::Replica(replica) => &replica.batch_times,
        }
    }

    /// The lag of each other member.
    #[must_use]
    pub fn peer_lags(&self) -> Vec<PeerLag> {
        let Some(member) = self.member() else {
            return Vec::new();
        };
        let core = &member.core;
        let log = self.engine().log_state();
        let timings = &core.peers.timings;
        let leads = core.is_elected();
        let others = self
            .members()
            .into_iter()
            .filter(|member| member.raft_id != core.peers.this().0);
        others
            .map(|member| {
                let round_trips = timings.round_trips(RaftId(member.raft_id));
                let mut lag = PeerLag {
                    name: member.name,
                    round_trips,
                    ..PeerLag::default()
                };
                if !leads {
                    return lag;
                }
                let Some(last) = log.last else {
                    return lag;
                };
                let progress = core.progress(member.raft_id);
                lag.answers = progress
                    .last_answer
                    .is_some_and(|age| age <= core.config.election_timeout.end);
                let held = log
                    .last_purged
                    .map_or(LogIndex(0), |purged| purged.index.next());
                // Of a peer that has not answered this leader, only the lag since the election is
                // known.
                let next = progress
                    .matched
                    .map_or_else(|| self.first_of_term(held, last), LogIndex::next);
                if next <= last.index {
                    lag.entries = last.index.0 - next.0 + 1;
                    // The journal measures up to the start of its last frame.
                    lag.bytes = self.engine().journal_bytes_from(next.max(held))
                        + timings.last_frame_bytes();
                    lag.age = timings.age(next);
                }
                lag
            })
            .collect()
    }

    /// The first entry from `from` on that has the term of `last`.
    fn first_of_term(&self, from: LogIndex, last: LogId) -> LogIndex {
        let mut low = from.0;
        let mut high = last.index.0;
        while low < high {
            let middle = low.midpoint(high);
            let is_of_term = self
                .engine()
                .log_id(LogIndex(middle))
                .is_some_and(|log_id| log_id.term == last.term);
            if is_of_term {
                high = middle;
            } else {
                low = middle + 1;
            }
        }
        LogIndex(high)
    }

    /// Whether the consensus has stopped for another reason than [`Self::shutdown`].
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.stop_cause()
            .is_some_and(|cause| cause != StopCause::ShutDown)
    }

    /// What has stopped the consensus. `None` while it runs.
    #[must_use]
    pub fn stop_cause(&self) -> Option<StopCause> {
        let Some(member) = self.member() else {
            return self.engine().failure().map(|_| StopCause::Other);
        };
        member.core.stop_cause()
    }

    /// Counts the open sessions in this node's applied state. May wait for the disk.
    ///
    /// # Errors
    /// Fails if their pages cannot be read.
    pub fn count_sessions(&self) -> Result<u64, ReadError> {
        let snapshot = self.engine().read();
        let Some(mut cursor) = snapshot.cursor(TREE)? else {
            return Ok(0);
        };
        let mut count = 0;
        let mut at_entry = cursor.seek(&FIRST_SESSION_KEY)?;
        while at_entry && cursor.key().starts_with(&FIRST_SESSION_KEY) {
            count += 1;
            at_entry = cursor.next()?;
        }
        Ok(count)
    }
}
