//! Finds the last entry that a peer shares with a new leader, with a single probe.
//!
//! openraft uses a binary search. Each step opens a stream, sends up to eight entries and waits for
//! the response, so a million entries take seventeen steps. Nothing commits until the search ends
//! and the leader's first entry is sent. Yet the peer almost always has the whole log.
//!
//! This shortcut probes the likely position first, and answers openraft's earlier steps locally:
//!
//! ```text
//! X = the end of the leader's log at its election, or the end that the peer reported with its vote
//!   -> append after X, with the leader's first entry if that comes next
//!   <- match, once everything up to there is durable on the peer
//!   search steps that end at or before the match: answered locally
//!   all later requests: sent
//! ```
//!
//! # Correctness
//!
//! - The probe is an ordinary append in the leader's term. The peer adopts the vote, compares X
//!   with its log, and responds once all its earlier votes, frames and truncations are durable; the
//!   journal preserves their order. So X is on the peer's disk, and by Raft's log matching property
//!   so is every earlier entry.
//! - Only a leader of a later term can truncate these entries. Any append response promises the
//!   same.
//! - The first entry is used only if this node's vote is still its own after the read, which is
//!   also how openraft reads entries to send. A later leader's entries reach the log only after its
//!   vote.
//! - No step beyond the peer's match is answered locally.
//!
//! If the peer lacks X or knows a later vote, openraft's search takes over. If it does not respond,
//! the next step probes again.
//!
//! openraft also treats responses as proof of liveness. Local answers therefore stop one heartbeat
//! interval after the real response, and `AckSkew` corrects the age that this node reports. A
//! request that ends in this term and announces a commit in this term is always sent, because the
//! peer needs the commit index.

use calamus_disk::ids::{LogId, LogIndex, Term};
use calamus_engine::journal::FrameKind;
use openraft::network::RPCTypes;
use openraft::raft::AppendEntriesRequest;
use tokio::time::Instant;

use super::client::{Peer, append_from_wire};
use super::peers::Lane;
use crate::types::{self, Entry, RaftLogId, RaftVote, TypeConfig};

/// The state of the shortcut for one peer and term.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Search {
    /// No probe has succeeded yet.
    Begins,
    /// The peer has all entries up to and including `upto`.
    Has {
        upto: LogId,
        asked: Instant,
        answered: Instant,
    },
    /// All requests are sent to the peer.
    Over,
}

impl Peer {
    /// Returns the request's last log id as a local answer, if the peer is known to have all its
    /// entries.
    pub(super) async fn has_all_of(
        &mut self,
        request: &AppendEntriesRequest<TypeConfig>,
    ) -> Option<RaftLogId> {
        let end = request.entries.last()?.log_id;
        let last = types::to_log_id(&end);
        let term = Term(request.vote.leader_id.term);
        if self.search == Search::Begins {
            self.search = self.ask_for_end(request.vote, last).await;
        }
        let Search::Has {
            upto,
            asked,
            answered,
        } = self.search
        else {
            return None;
        };
        let of_term = |log_id: &RaftLogId| types::to_log_id(log_id).term == term;
        let tells = of_term(&end) && request.leader_commit.as_ref().is_some_and(of_term);
        if last > upto || tells || answered.elapsed() >= self.shared.config.heartbeat_interval {
            self.search = Search::Over;
            return None;
        }
        if last == upto {
            self.search = Search::Over;
        }
        self.shared
            .peers
            .ack_skew
            .give(self.target, asked, Instant::now());
        Some(end)
    }

    /// Probes whether the peer has the log before this term. `last` is the end of openraft's first
    /// search step.
    async fn ask_for_end(&self, vote: RaftVote, last: LogId) -> Search {
        let peers = &self.shared.peers;
        let engine = &self.shared.engine;
        let term = Term(vote.leader_id.term);
        let Some(place) = peers
            .ends
            .place(term, self.target, |index| engine.log_id(index))
        else {
            return Search::Over;
        };
        // There is no search if the log is short or the stream was reopened in the middle of a
        // term.
        if last > place {
            return Search::Over;
        }
        if self.check_silence().is_err() {
            return Search::Begins;
        }
        let Ok(mut client) = peers.client(self.target, Lane::Control) else {
            return Search::Begins;
        };
        let asked = Instant::now();
        let question = AppendEntriesRequest {
            vote,
            prev_log_id: Some(types::to_raft_log_id(place)),
            entries: self
                .first_entry(term, place.index.next())
                .into_iter()
                .collect(),
            leader_commit: None,
        };
        let upto = question
            .entries
            .last()
            .map_or(place, |entry: &Entry| types::to_log_id(&entry.log_id));
        // The peer needs two syncs: one for the vote and one for the entry.
        let limit = self.shared.config.election_timeout.start;
        let call = client.heartbeat(self.append_request(&question));
        let Ok(answer) = self.limited(RPCTypes::AppendEntries, limit, call).await else {
            return Search::Begins;
        };
        self.shared.note_response(self.target, &answer);
        self.shared.note_promise(self.target, &answer);
        match append_from_wire(answer) {
            Ok(Ok(Some(has))) if types::to_log_id(&has) == upto => Search::Has {
                upto,
                asked,
                answered: Instant::now(),
            },
            _ => Search::Over,
        }
    }

    /// The entry at `index`, if it is the one that this node appended when it was elected for
    /// `term`.
    fn first_entry(&self, term: Term, index: LogIndex) -> Option<Entry> {
        let engine = &self.shared.engine;
        let wanted = LogId { term, index };
        if engine.log_id(index) != Some(wanted) {
            return None;
        }
        let frames = engine.read_frames(index, index.next(), 0).ok()?;
        let frame = frames.into_iter().next()?;
        if frame.kind() != FrameKind::Blank {
            return None;
        }
        let ours = self.shared.own_vote().is_some_and(|vote| vote.term == term);
        if ours && frame.log_id() == wanted {
            Entry::from_frame(frame).ok()
        } else {
            None
        }
    }
}
