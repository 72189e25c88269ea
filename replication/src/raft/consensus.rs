//! [`Core`] as the [`Consensus`] of the merger and the reads. The write path is `propose`.

use std::future::IntoFuture;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use calamus_disk::ids::{LogId, Term};
use calamus_engine::journal::Payload;
use calamus_engine::replica::SpaceLevel;
use futures::FutureExt;
use futures::future::BoxFuture;
use openraft::LinearizerOption;
use openraft::errors::ClientWriteError;
use tokio::sync::{oneshot, watch};

use super::core::Core;
use super::view::RaftRole;
use crate::consensus::{
    CATALOG_RECORD_BYTES, Consensus, Leadership, Proposed, QuorumSpace, ReadIndexError,
};
use crate::types::{ApplyOutcome, CommittedLeaderId, Proposal, Responder, WriteResult, to_log_id};

/// How long a read waits for its read index to be applied.
const APPLY_LIMIT: Duration = Duration::from_secs(10);

impl Consensus for Core {
    fn propose(&self, term: Term, payload: Payload) -> oneshot::Receiver<Proposed> {
        let (sender, receiver) = oneshot::channel();
        if self.refusing.load(Ordering::Acquire) {
            let why =
                "this node accepts no proposals: its disk hangs, or it is transferring leadership"
                    .to_owned();
            drop(sender.send(Proposed::Refused { why }));
            return receiver;
        }
        let recheck_leadership = Arc::clone(&self.recheck_leadership);
        // A recheck makes the merger drop its staged batches too, which would hide this fault.
        let keeps_staged = self
            .config
            .fail_points()
            .is_set("staged_kept_after_refusal");
        let responder = Responder::new(move |result: WriteResult| {
            let proposed = proposed(result);
            if !matches!(proposed, Proposed::Applied { .. }) && !keeps_staged {
                recheck_leadership.notify_one();
            }
            drop(sender.send(proposed));
        });
        let leader = CommittedLeaderId::new(term.0);
        let request = self
            .raft
            .write(Proposal(payload))
            .responder(responder)
            .with_leader(leader);
        // The first poll queues the request, because openraft's channel holds far more than the
        // merger has in flight. If the channel is full or closed, the request is dropped with its
        // sender, and the outcome is unknown.
        let queued = tokio::task::unconstrained(request.into_future()).now_or_never();
        if !matches!(queued, Some(Ok(()))) {
            self.recheck_leadership.notify_one();
        }
        receiver
    }

    fn read_index(
        &self,
        term: Option<Term>,
    ) -> BoxFuture<'static, Result<Option<LogId>, ReadIndexError>> {
        let core = self.clone();
        Box::pin(async move {
            let log_id = match core.role() {
                RaftRole::Elected { .. } => core.leader_read_index(term).await?,
                RaftRole::Stopped { why } => return Err(ReadIndexError::Stopped { why }),
                RaftRole::Following { .. } if term.is_some() => {
                    return Err(ReadIndexError::NotLeading {
                        leader: core.leader(),
                    });
                }
                RaftRole::Following { .. } => {
                    let leader = core.leader().ok_or(ReadIndexError::NoLeader)?;
                    core.ask_leader(leader).await?
                }
            };
            Ok(Some(log_id))
        })
    }

    fn wait_applied(
        &self,
        log_id: Option<LogId>,
    ) -> BoxFuture<'static, Result<(), ReadIndexError>> {
        let core = self.clone();
        Box::pin(async move {
            let Some(log_id) = log_id else { return Ok(()) };
            core.wait_applied_within(log_id, APPLY_LIMIT).await
        })
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.clone()
    }

    fn sync_time(&self, log_id: LogId) -> Option<Duration> {
        self.peers.timings.sync_time(log_id)
    }

    fn quorum_frame_limit(&self) -> u64 {
        let membership = self.membership();
        let fresh = self.config.election_timeout.end * 2;
        self.peers
            .spaces
            .frame_limit(self.id, membership.membership().get_joint_config(), fresh)
    }

    fn quorum_takes_catalog_change(&self) -> bool {
        let membership = self.membership();
        let voter_sets = membership.membership().get_joint_config();
        let fresh = self.config.election_timeout.end * 2;
        let available = self.peers.spaces.quorum_bytes(self.id, voter_sets, fresh);
        available >= CATALOG_RECORD_BYTES as u64
    }

    /// On the common tick, the chores of all databases cost one wake-up together.
    fn chore_timer(&self, period: Duration) -> tokio::time::Sleep {
        self.next_tick(period.max(Duration::from_millis(1)))
    }

    fn quorum_space(&self) -> QuorumSpace {
        let membership = self.membership();
        let membership = membership.membership();
        let fresh = self.config.election_timeout.end * 2;
        let (level, id) =
            self.peers
                .spaces
                .of_quorum(self.id, membership.get_joint_config(), fresh);
        if level == SpaceLevel::Normal {
            return QuorumSpace::default();
        }
        let name = membership
            .get_node(&id)
            .map_or_else(|| format!("{id:016x}"), |node| node.name.clone());
        QuorumSpace { level, node: name }
    }
}

fn proposed(result: WriteResult) -> Proposed {
    match result {
        Ok(response) => Proposed::Applied {
            log_id: to_log_id(&response.log_id),
            void: response.data == ApplyOutcome::Void,
        },
        // openraft returns this error only before the entry has a log id.
        Err(ClientWriteError::ForwardToLeader(forward)) => Proposed::Refused {
            why: format!("{:?}", forward.reason),
        },
        Err(error) => Proposed::Unknown {
            why: error.to_string(),
        },
    }
}

impl Core {
    /// Stops or resumes accepting proposals. Either way, leadership must be confirmed again.
    pub(crate) fn refuse_proposals(&self, on: bool) {
        self.refusing.store(on, Ordering::Release);
        self.recheck_leadership.notify_one();
    }

    /// Whether openraft accepts proposals. It refuses them after an election timeout without a
    /// response from a quorum. In that case this call contacts the quorum first.
    pub(crate) async fn accepts_proposals(&self) -> bool {
        // This checks the same lease that openraft checks for a proposal.
        let option = LinearizerOption::new(None, true);
        let lease = self.raft.get_read_linearizer(option);
        matches!(
            tokio::time::timeout(self.config.election_timeout.end, lease).await,
            Ok(Ok(_))
        )
    }
}
