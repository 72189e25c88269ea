//! A transaction's way to the merger: this node's own, or else the leader's.

use calamus_proto::v1::{Consistency, FreezeResponse, TxnRequest, TxnResponse};

use super::forward::{self, ForwardingStats};
use super::{Node, status};
use crate::consensus::Leadership;
use crate::disk_reads;
use crate::error::{TxnError, reason};
use crate::leader::execute;
use crate::leader::leases::older_leader::Renames;
use crate::leader::merger::{MergerStats, consensus_stopped};

impl Node {
    /// Runs a transaction on the leader, forwarding it if necessary.
    ///
    /// # Errors
    /// Not committed, or unknown: see [`TxnError`].
    pub async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, TxnError> {
        self.run_on_leader(Box::new(request), false).await
    }

    /// Like [`Self::txn`], for internal transactions that may access system trees.
    ///
    /// # Errors
    /// See [`Self::txn`].
    #[calamus_proto::compiled_once]
    pub async fn system_txn(&self, request: TxnRequest) -> Result<TxnResponse, TxnError> {
        self.run_on_leader(Box::new(request), true).await
    }

    /// Submits a transaction to the local merger if this node leads, and forwards it to the leader
    /// otherwise. The request is boxed, because each future on its way would hold a copy.
    async fn run_on_leader(
        &self,
        request: Box<TxnRequest>,
        system: bool,
    ) -> Result<TxnResponse, TxnError> {
        if let Some(member) = self.member()
            && member.merger.leads()
        {
            return member.merger.submit_as(request, None, system).await;
        }
        self.find_leader_and_run(request, system).await
    }

    /// Its box also keeps the size of forwarding out of the future of every transaction on the leader.
    #[calamus_proto::compiled_once]
    async fn find_leader_and_run(
        &self,
        request: Box<TxnRequest>,
        system: bool,
    ) -> Result<TxnResponse, TxnError> {
        let Some(member) = self.member() else {
            return Err(self.refer_to_members());
        };
        match member.wait_for_live_leader().await? {
            Leadership::Leading { .. } => member.merger.submit_as(request, None, system).await,
            Leadership::Following {
                leader: Some(leader),
                ..
            } => {
                let validates_here = !system && forward::needs_system_flag(&request);
                if validates_here {
                    execute::validate(&request, &self.inner.config.merger.limits)?;
                }
                let applied = || self.engine().read();
                if let Some(renames) = Renames::find(&request, &leader.name, applied)? {
                    self.check_renames(renames).await?;
                }
                let links = &member.core.peers.links;
                links.sent(leader.raft_id, &request);
                let forwards = &member.election.progress.forwards;
                forwards.note_sent();
                let leadership = self.leadership();
                let answer = member
                    .forwarding
                    .send(&leader, &leadership, request, system || validates_here)
                    .await;
                let has_timed_out = |error: &TxnError| error.reason == reason::TIMEOUT;
                if !answer.as_ref().is_err_and(has_timed_out) {
                    forwards.settle();
                }
                let response = answer?;
                links.received(leader.raft_id, &response);
                Ok(response)
            }
            Leadership::Following { leader: None, .. } => Err(TxnError::not_committed(
                reason::NO_LEADER,
                "no leader is known: perhaps a quorum of the nodes is missing; nothing was \
                 changed, send it again",
            )),
            Leadership::Stopped { why } => Err(consensus_stopped(&why)),
        }
    }

    #[calamus_proto::compiled_once]
    async fn check_renames(&self, renames: Renames) -> Result<(), TxnError> {
        let (state, _) = self.read(Consistency::Linearizable).await?;
        disk_reads::blocking(move || renames.check(&state)).await?;
        Ok(())
    }

    /// Stops admitting transactions and waits for those in flight, or resumes admission.
    pub async fn freeze(&self, frozen: bool) -> FreezeResponse {
        let Some(member) = self.member() else {
            return FreezeResponse::default();
        };
        member.merger.freeze(frozen);
        let limit = self.inner.config.merger.default_timeout;
        if frozen {
            let drained = tokio::time::timeout(limit, member.merger.drained()).await;
            if drained.is_err() {
                tracing::warn!(
                    "the node is frozen, but some transactions in flight have no outcome yet"
                );
            }
        }
        FreezeResponse {
            last_log: status::position(self.engine().log_state().last),
        }
    }

    /// The merger's counters.
    #[must_use]
    pub fn merger_stats(&self) -> MergerStats {
        let Some(member) = self.member() else {
            return MergerStats::default();
        };
        member.merger.stats()
    }

    /// What this node has forwarded as a follower.
    #[must_use]
    pub fn forwarding_stats(&self) -> ForwardingStats {
        let Some(member) = self.member() else {
            return ForwardingStats::default();
        };
        member.forwarding.stats()
    }

    /// Whether this node leads, and so has applied every commit that it knows of.
    #[must_use]
    pub fn leads(&self) -> bool {
        self.member().is_some_and(|member| member.merger.leads())
    }
}
