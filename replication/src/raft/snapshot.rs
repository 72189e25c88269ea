//! The leader's side of seeding. Sending a snapshot means instructing the follower to seed itself.
//!
//! The instruction lists every other member as a source, in the order of `peer_positions`. While the
//! follower seeds itself, a [`SeedHold`] keeps the leader from purging the entries that it needs
//! next.

use calamus_disk::ids::LogId;
use calamus_proto::raft::v1 as wire;
use openraft::errors::{RPCError, Unreachable};
use openraft::network::RPCTypes;
use openraft::raft::SnapshotResponse;

use super::client::{Peer, RpcError, rpc_error};
use super::peers::Lane;
use super::seed_holds::SeedHold;
use crate::types::{self, RaftVote, TypeConfig};

impl Peer {
    /// The sources for the peer, best first. This node is always included, with its current
    /// address.
    fn seed_sources(&self, at_least: LogId) -> Vec<wire::SeedSource> {
        let shared = &self.shared;
        let identity = self.shared.engine.identity();
        let since = tokio::time::Instant::now() - shared.config.election_timeout.end * 2;
        let mut sources = shared.peers.seed_sources(self.target, at_least, since);
        let this = wire::SeedSource {
            raft_id: identity.raft_id.0,
            name: identity.name,
            address: identity.advertise,
        };
        match sources
            .iter_mut()
            .find(|source| source.raft_id == this.raft_id)
        {
            Some(source) => *source = this,
            None => sources.push(this),
        }
        sources
    }

    /// Instructs the peer to seed itself, and waits as long as it reports progress.
    pub(super) async fn instruct(
        &self,
        vote: RaftVote,
        at_least: LogId,
        hold: &SeedHold,
    ) -> Result<SnapshotResponse<TypeConfig>, RpcError> {
        let shared = &self.shared;
        let mut client = self.client(Lane::Data)?;
        let request = wire::InstallSnapshotRequest {
            envelope: shared.peers.envelope(self.target),
            vote: Some(types::vote_to_wire(&vote)),
            at_least: Some(types::plain_log_id_to_wire(at_least)),
            sources: self.seed_sources(at_least),
        };
        let limit = shared.config.seed_stall_limit;
        let call = client.install_snapshot(request);
        let mut progress = self.limited(RPCTypes::InstallSnapshot, limit, call).await?;
        loop {
            let next = tokio::time::timeout(limit, progress.message()).await;
            let message = match next {
                Err(_) => return Err(self.timeout(RPCTypes::InstallSnapshot, limit)),
                // Back off, because a retry may start a whole seeding.
                Ok(Err(status)) => {
                    return Err(RPCError::Unreachable(Unreachable::from_string(status)));
                }
                Ok(Ok(None)) => {
                    return Err(RPCError::Unreachable(Unreachable::from_string(
                        "the seeding ended without a result",
                    )));
                }
                Ok(Ok(Some(message))) => message,
            };
            if message.vote.is_some() {
                if let Some(installed) = message.installed {
                    hold.reached(types::plain_log_id_from_wire(installed));
                }
                let vote =
                    types::vote_from_wire(message.vote).map_err(|status| rpc_error(&status))?;
                return Ok(SnapshotResponse::new(vote));
            }
        }
    }
}
