//! openraft's type configuration, and conversions between openraft, engine and wire types.
//!
//! - A node id is the raft id of a directory. It is random and never reused, so an empty log cannot
//!   appear under an id whose votes and acknowledgements still count.
//! - Each term has one leader (openraft's standard leader id). A log id is therefore (term, index),
//!   exactly as in a frame header.
//! - A leader's new entry has no frame until the log store seals it, because only then are its log
//!   id, the previous chain value and the commit index known. Entries from the journal or from a
//!   leader always have a frame, whose bytes never change.
//! - Wire input is untrusted. No conversion panics on it.

pub mod codec;
pub(crate) mod members;
mod mpsc;
pub(crate) mod quorum;
mod runtime;
mod watch;

use std::fmt;

use calamus_disk::ids::{ClusterId, LogId, LogIndex, RaftId, Term};
use calamus_engine::journal::{Frame, FrameError, FrameHeader, FrameKind, Payload};
use calamus_engine::replica::Vote;
use calamus_proto::raft::v1 as wire;
use openraft::entry::{EntryPayload, RaftEntry};
use openraft::impls::{BoxedErrorSource, leader_id_std};
use openraft::raft::ClientWriteResult;
use openraft::vote::{RaftLeaderId, RaftVote as _};
use openraft::{ChangeMembers, OptionalSend, RaftTypeConfig};
use prost::Message;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code, Status};

use self::codec::MembershipError;

/// openraft's log id: a term and an index.
pub type RaftLogId = openraft::LogId<CommittedLeaderId>;
/// openraft's vote.
pub type RaftVote = openraft::impls::Vote<LeaderId>;
/// A term and its candidate or leader.
pub type LeaderId = leader_id_std::LeaderId<u64, u64>;
/// A term whose leader is known to be elected.
pub type CommittedLeaderId = <LeaderId as RaftLeaderId>::Committed;
/// A membership.
pub type Membership = openraft::Membership<u64, NodeInfo>;
/// A membership and the log id of the entry that holds it.
pub type StoredMembership = openraft::StoredMembership<CommittedLeaderId, Membership>;
/// The last log id and the membership of a snapshot.
pub type SnapshotMeta = openraft::SnapshotMeta<CommittedLeaderId, Membership>;
/// The payload of an entry.
pub type EntryBody = EntryPayload<Proposal, Membership>;

/// The type configuration.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct TypeConfig;

impl RaftTypeConfig for TypeConfig {
    type AsyncRuntime = runtime::Runtime;
    /// The default holds one entry inline. That enlarges each of openraft's commands, and a write
    /// copies those many times.
    type Batch<T>
        = Vec<T>
    where
        T: OptionalSend + 'static;
    type D = Proposal;
    type Entry = Entry;
    type ErrorSource = BoxedErrorSource;
    type LeaderId = LeaderId;
    type Membership = Membership;
    type MembershipEdit = ChangeMembers<u64, NodeInfo>;
    type Node = NodeInfo;
    type NodeId = u64;
    type Payload = EntryBody;
    type R = ApplyOutcome;
    type Responder<T>
        = Responder<T>
    where
        T: OptionalSend + 'static;
    type Term = u64;
    type Vote = RaftVote;
}

/// The intended role of a member.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Aim {
    /// Promoted to voter automatically once it has caught up.
    #[default]
    Voter,
    /// A learner until it is promoted.
    Learner,
    /// Never votes.
    Observer,
}

/// A node's entry in the membership.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeInfo {
    /// The node name. Two raft ids share a name only while one replaces the other.
    pub name: String,
    /// The advertised address, `host:port`.
    pub address: String,
    /// The intended role. It is `Voter` for every voter that is not being demoted.
    pub aim: Aim,
    /// The raft id of the member to remove when this node is promoted.
    pub replaces: Option<u64>,
}

/// A proposed record.
#[derive(Clone, PartialEq, Eq)]
pub struct Proposal(pub Payload);

impl fmt::Debug for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "record of {} bytes", self.0.bytes().len())
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The effect of applying an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ApplyOutcome {
    /// A blank or a membership: no page changed.
    NoPages,
    /// A record whose pages are applied.
    Applied,
    /// A record that did not build on the applied transaction: void on every node alike.
    Void,
}

#[doc(hidden)]
#[deprecated(note = "use `ApplyOutcome`")]
pub use ApplyOutcome as Outcome;

/// A Raft entry.
#[derive(Clone)]
pub struct Entry {
    /// The position in the log.
    pub log_id: RaftLogId,
    /// The payload, in the form that openraft needs.
    pub body: EntryBody,
    /// The encoded frame, once the entry is sealed.
    pub frame: Option<Frame>,
}

impl Entry {
    /// Decodes an entry from its frame.
    ///
    /// # Errors
    /// When the payload of a membership frame is not a membership.
    pub fn from_frame(frame: Frame) -> Result<Self, MembershipError> {
        let body = match frame.kind() {
            FrameKind::Blank => EntryBody::Blank,
            FrameKind::Membership => EntryBody::Membership(codec::decode(frame.payload().bytes())?),
            FrameKind::Record => EntryBody::Normal(Proposal(frame.payload().clone())),
        };
        Ok(Self {
            log_id: to_raft_log_id(frame.log_id()),
            body,
            frame: Some(frame),
        })
    }

    /// Kind and payload of the frame that this entry becomes.
    #[must_use]
    pub fn frame_parts(&self) -> (FrameKind, Payload) {
        match &self.body {
            EntryBody::Blank => (FrameKind::Blank, Payload::new(bytes::Bytes::new())),
            EntryBody::Membership(membership) => (
                FrameKind::Membership,
                Payload::new(codec::encode(membership)),
            ),
            EntryBody::Normal(proposal) => (FrameKind::Record, proposal.0.clone()),
        }
    }
}

impl fmt::Debug for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.log_id, self.body)
    }
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

impl RaftEntry for Entry {
    type CommittedLeaderId = CommittedLeaderId;
    type Payload = EntryBody;

    fn new(log_id: RaftLogId, payload: EntryBody) -> Self {
        Self {
            log_id,
            body: payload,
            frame: None,
        }
    }

    fn log_id_parts(&self) -> (&CommittedLeaderId, u64) {
        (self.log_id.committed_leader_id(), self.log_id.index())
    }

    fn get_membership(&self) -> Option<Membership> {
        match &self.body {
            EntryBody::Membership(membership) => Some(membership.clone()),
            EntryBody::Blank | EntryBody::Normal(_) => None,
        }
    }
}

/// Passes the result of a proposal to a closure, which saves a task switch between openraft and the
/// merger. If the core stops, the closure is dropped without being called, and the outcome is
/// *unknown*.
pub struct Responder<T>(Box<dyn FnOnce(T) + Send>);

impl<T> Responder<T> {
    /// A responder that runs `f`, which must not block.
    pub fn new(f: impl FnOnce(T) + Send + 'static) -> Self {
        Self(Box::new(f))
    }
}

impl<T: Send + 'static> openraft::raft::responder::Responder<TypeConfig, T> for Responder<T> {
    fn on_complete(self, result: T) {
        (self.0)(result);
    }
}

/// openraft's result of a proposal.
pub type WriteResult = ClientWriteResult<TypeConfig>;

/// Converts an engine log id to openraft's type.
#[must_use]
pub fn to_raft_log_id(log_id: LogId) -> RaftLogId {
    RaftLogId::new(CommittedLeaderId::new(log_id.term.0), log_id.index.0)
}

/// Converts an openraft log id to the engine's type.
#[must_use]
pub fn to_log_id(log_id: &RaftLogId) -> LogId {
    LogId {
        term: Term(log_id.committed_leader_id().term),
        index: LogIndex(log_id.index()),
    }
}

/// Converts an engine vote to openraft's type.
#[must_use]
pub fn to_raft_vote(vote: Vote) -> RaftVote {
    let node = vote.node.map_or(NO_NODE, |id| id.0);
    RaftVote::from_leader_id(
        LeaderId {
            term: vote.term.0,
            voted_for: node,
        },
        vote.committed,
    )
}

/// Matches no node, because raft ids are never 0.
pub(crate) const NO_NODE: u64 = 0;

/// Converts an openraft vote to the engine's type.
#[must_use]
pub fn to_vote(vote: &RaftVote) -> Vote {
    Vote {
        term: Term(vote.leader_id.term),
        node: Some(RaftId(vote.leader_id.voted_for)),
        committed: vote.committed,
    }
}

/// Encodes an openraft log id.
#[must_use]
pub fn log_id_to_wire(log_id: &RaftLogId) -> wire::LogId {
    wire::LogId {
        term: log_id.committed_leader_id().term,
        index: log_id.index(),
    }
}

/// Decodes an openraft log id.
#[must_use]
pub fn log_id_from_wire(log_id: wire::LogId) -> RaftLogId {
    RaftLogId::new(CommittedLeaderId::new(log_id.term), log_id.index)
}

/// Encodes an engine log id.
#[must_use]
pub fn plain_log_id_to_wire(log_id: LogId) -> wire::LogId {
    wire::LogId {
        term: log_id.term.0,
        index: log_id.index.0,
    }
}

/// Decodes an engine log id.
#[must_use]
pub fn plain_log_id_from_wire(log_id: wire::LogId) -> LogId {
    LogId::new(log_id.term, log_id.index)
}

/// Encodes a vote.
#[must_use]
pub fn vote_to_wire(vote: &RaftVote) -> wire::Vote {
    wire::Vote {
        term: vote.leader_id.term,
        node_id: vote.leader_id.voted_for,
        committed: vote.committed,
    }
}

/// Decodes a required vote.
///
/// # Errors
/// `INVALID_ARGUMENT` if it is missing.
pub fn vote_from_wire(vote: Option<wire::Vote>) -> Result<RaftVote, Status> {
    let vote = vote.ok_or_else(|| Status::invalid_argument("the message has no vote"))?;
    Ok(RaftVote::from_leader_id(
        LeaderId {
            term: vote.term,
            voted_for: vote.node_id,
        },
        vote.committed,
    ))
}

/// Encodes a frame without copying its payload.
#[must_use]
pub fn frame_to_wire(frame: &Frame) -> wire::RawFrame {
    wire::RawFrame {
        header: bytes::Bytes::copy_from_slice(frame.header()),
        payload: frame.payload().bytes().clone(),
    }
}

/// Decodes a frame and verifies its checksums.
///
/// # Errors
/// If the bytes are not a valid frame.
pub fn frame_from_wire(raw: wire::RawFrame) -> Result<Frame, FrameError> {
    FrameHeader::parse(&raw.header)?.with_payload(raw.payload)
}

/// Builds the envelope that identifies a message's cluster, sender and recipient.
#[must_use]
pub fn envelope(cluster: ClusterId, from: RaftId, to: RaftId) -> wire::Envelope {
    wire::Envelope {
        cluster_id: bytes::Bytes::copy_from_slice(&cluster.0.to_be_bytes()),
        from: from.0,
        to: to.0,
    }
}

/// How the refusal of a message from another cluster begins.
pub(crate) const OTHER_CLUSTER: &str = "this node belongs to cluster";

/// Checks that a message is addressed to this node in this cluster. Returns the sender.
///
/// # Errors
/// `INVALID_ARGUMENT` for no envelope, `FAILED_PRECONDITION` naming both sides for any other
/// mismatch.
pub fn check_envelope(
    envelope: Option<&wire::Envelope>,
    cluster: ClusterId,
    this: RaftId,
) -> Result<RaftId, Status> {
    let envelope =
        envelope.ok_or_else(|| Status::invalid_argument("the message has no envelope"))?;
    let sent: [u8; 16] = envelope
        .cluster_id
        .as_ref()
        .try_into()
        .map_err(|_| Status::invalid_argument("a cluster id has 16 bytes"))?;
    let sent = ClusterId(u128::from_be_bytes(sent));
    if sent != cluster {
        return Err(Status::failed_precondition(format!(
            "{OTHER_CLUSTER} {cluster}, the sender to cluster {sent}"
        )));
    }
    if envelope.to != this.0 {
        return Err(Status::failed_precondition(format!(
            "the message is for raft id {:016x}, this node is {:016x}: another node has this \
             address now",
            envelope.to, this.0
        )));
    }
    if envelope.from == this.0 {
        return Err(Status::failed_precondition(format!(
            "the sender claims this node's raft id {:016x}",
            this.0
        )));
    }
    Ok(RaftId(envelope.from))
}

/// An `UNAVAILABLE` status with the text of `error`.
pub(crate) fn unavailable(error: impl fmt::Display) -> Status {
    Status::unavailable(error.to_string())
}

/// The metadata key of a removal notice.
const REMOVED_AS_OF: &str = "calamus-removed-as-of-bin";

/// A removal notice: the membership at `as_of` does not contain the recipient.
#[must_use]
pub fn removed_status(text: String, as_of: LogId) -> Status {
    Status::with_metadata(Code::FailedPrecondition, text, removal_notice(as_of))
}

/// The metadata of a removal notice. An answer may carry it too.
pub(crate) fn removal_notice(as_of: LogId) -> MetadataMap {
    let bytes = plain_log_id_to_wire(as_of).encode_to_vec();
    let mut metadata = MetadataMap::new();
    metadata.insert_bin(REMOVED_AS_OF, MetadataValue::from_bytes(&bytes));
    metadata
}

/// The log id in a removal notice, if `status` is one.
#[must_use]
pub fn removed_as_of(status: &Status) -> Option<LogId> {
    removal_notice_in(status.metadata())
}

pub(crate) fn removal_notice_in(metadata: &MetadataMap) -> Option<LogId> {
    let bytes = metadata.get_bin(REMOVED_AS_OF)?.to_bytes().ok()?;
    wire::LogId::decode(bytes).ok().map(plain_log_id_from_wire)
}

/// Decodes a vote that may be absent.
pub(crate) fn optional_vote(vote: Option<wire::Vote>) -> Result<Option<RaftVote>, Status> {
    if vote.is_none() {
        return Ok(None);
    }
    vote_from_wire(vote).map(Some)
}

#[cfg(test)]
mod tests {

    use super::*;

    const CLUSTER: ClusterId = ClusterId(7);

    #[test]
    fn only_the_right_cluster_and_addressee_pass() {
        let me = RaftId(1);
        let peer = RaftId(2);
        assert_eq!(
            check_envelope(Some(&envelope(CLUSTER, peer, me)), CLUSTER, me).expect("right"),
            peer
        );
        for wrong in [
            envelope(ClusterId(8), peer, me),
            envelope(CLUSTER, peer, RaftId(3)),
            envelope(CLUSTER, me, me),
        ] {
            let status = check_envelope(Some(&wrong), CLUSTER, me).expect_err("wrong");
            assert_eq!(status.code(), tonic::Code::FailedPrecondition);
        }
        let mut short = envelope(CLUSTER, peer, me);
        short.cluster_id = bytes::Bytes::from_static(b"short");
        assert_eq!(
            check_envelope(Some(&short), CLUSTER, me)
                .expect_err("bad")
                .code(),
            tonic::Code::InvalidArgument
        );
        assert_eq!(
            check_envelope(None, CLUSTER, me).expect_err("none").code(),
            tonic::Code::InvalidArgument
        );
    }

    #[test]
    fn only_a_removal_notice_carries_a_log_id() {
        let as_of = LogId::new(3, 17);
        assert_eq!(
            removed_as_of(&removed_status("gone".to_owned(), as_of)),
            Some(as_of)
        );
        assert_eq!(removed_as_of(&Status::failed_precondition("gone")), None);
    }

    #[test]
    fn votes_and_log_ids_round_trip() {
        let vote = RaftVote::from_leader_id(
            LeaderId {
                term: 9,
                voted_for: 4,
            },
            true,
        );
        assert_eq!(to_raft_vote(to_vote(&vote)), vote);
        assert_eq!(
            vote_from_wire(Some(vote_to_wire(&vote))).expect("there"),
            vote
        );
        let log_id = LogId::new(3, 17);
        assert_eq!(to_log_id(&to_raft_log_id(log_id)), log_id);
        assert_eq!(
            log_id_from_wire(log_id_to_wire(&to_raft_log_id(log_id))),
            to_raft_log_id(log_id)
        );
    }
}
