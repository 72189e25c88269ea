//! Answers a peer that starts; `cluster/introduce.rs` is the other end.

use calamus_proto::raft::v1 as wire;

use super::{MemberService, RpcResult};
use crate::cluster::membership::removal;
use crate::promises::forgotten_candidacy;
use crate::types::{self, optional_vote};

impl MemberService {
    pub(super) fn introduce(
        &self,
        message: wire::IntroduceRequest,
    ) -> RpcResult<wire::IntroduceResponse> {
        let from = self.sender(message.envelope.as_ref())?;
        let vote = optional_vote(message.vote)?.as_ref().map(types::to_vote);
        let last = message.last_log.map(types::plain_log_id_from_wire);
        let peers = &self.core.peers;
        let contradiction = forgotten_candidacy(self.engine.vote(), from, vote)
            .or_else(|| peers.promises.contradiction(peers.this(), from, vote, last));
        if let Some(why) = &contradiction {
            tracing::error!(
                peer = %from,
                why,
                "a node starts on a directory that was put back to an earlier state"
            );
        }
        let answer = wire::IntroduceResponse {
            contradiction: contradiction.unwrap_or_default(),
        };
        Ok(removal::with_notice(&self.core, from, answer))
    }
}
