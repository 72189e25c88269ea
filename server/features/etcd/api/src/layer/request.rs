//! The messages between a node and the leader. Nodes of different versions exchange them, so their
//! numbers are fixed.

use bytes::Bytes;
use calamus_proto::etcd::etcdserverpb::{
    AlarmMember, AlarmRequest, LeaseGrantRequest, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
    Member, RequestOp, ResponseOp,
};
use calamus_proto::etcd::importpb::ImportStep;
use prost::{Message, Oneof};

use crate::store::{Postponed, Shortage};

/// A request to the [`EtcdLayer`](super::EtcdLayer). Only this crate builds one.
#[derive(Message)]
pub struct Request {
    #[prost(
        oneof = "Command",
        tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 16, 17, 18"
    )]
    pub(crate) command: Option<Command>,
    /// Whether the sender reads [`Reply::postponed`]. A member of 0.1 does not.
    #[prost(bool, tag = "14")]
    pub(crate) may_postpone: bool,
    /// The version of the policy that has allowed it. The leader refuses it under any other.
    #[prost(uint64, optional, tag = "15")]
    pub(crate) policy: Option<u64>,
}

#[derive(Oneof)]
pub(crate) enum Command {
    #[prost(message, tag = "1")]
    Write(RequestOp),
    #[prost(int64, tag = "2")]
    Compact(i64),
    #[prost(message, tag = "3")]
    Grant(LeaseGrantRequest),
    #[prost(message, tag = "4")]
    Revoke(Revoke),
    #[prost(int64, tag = "5")]
    Expire(i64),
    #[prost(int64, tag = "6")]
    Renew(i64),
    #[prost(message, tag = "7")]
    Describe(LeaseTimeToLiveRequest),
    #[prost(message, tag = "8")]
    ListLeases(()),
    /// The next part of a deferred delete, or the jump after a restore.
    #[prost(message, tag = "9")]
    Continue(()),
    /// The leader's own upkeep: it stores the times that it has counted, and removes compacted
    /// history.
    #[prost(message, tag = "10")]
    Sweep(()),
    #[prost(message, tag = "11")]
    Import(ImportStep),
    #[prost(message, tag = "12")]
    Alarm(AlarmRequest),
    /// Sets or removes a member's client URL.
    #[prost(message, tag = "13")]
    Publish(Member),
    /// Reports that the quota has refused a write. An older leader refuses this command.
    #[prost(message, tag = "16")]
    Shortage(Shortage),
    /// Gives up the changes at the compacted revision, if only that can end a shortage. An older leader
    /// refuses this command.
    #[prost(message, tag = "17")]
    Reclaim(()),
    /// Moves pages from the end of the data file into its free space. An older leader refuses this command.
    #[prost(message, tag = "18")]
    Shrink(()),
}

#[derive(Clone, Copy, Message)]
pub(crate) struct Revoke {
    #[prost(int64, tag = "1")]
    pub id: i64,
    /// For a user with limited rights: the [hash](Self::hash) of the keys that were checked. It
    /// must still have those.
    #[prost(fixed64, optional, tag = "2")]
    pub keys: Option<u64>,
}

impl Revoke {
    pub fn hash(keys: &[Bytes]) -> u64 {
        let mut hash = ring::digest::Context::new(&ring::digest::SHA256);
        for key in keys {
            hash.update(&key.encode_length_delimited_to_vec());
        }
        let digest = hash.finish();
        let start = digest.as_ref().first_chunk().expect("a hash has 32 bytes");
        u64::from_le_bytes(*start)
    }
}

impl Command {
    pub fn changes_keys(&self) -> bool {
        matches!(
            self,
            Self::Write(_) | Self::Compact(_) | Self::Grant(_) | Self::Revoke(_)
        )
    }

    /// Whether it may run twice.
    pub fn is_idempotent(&self) -> bool {
        !self.changes_keys()
    }
}

impl From<Command> for Request {
    fn from(command: Command) -> Request {
        Request {
            command: Some(command),
            may_postpone: true,
            policy: None,
        }
    }
}

/// The answer to a [`Request`].
#[derive(Message)]
pub struct Reply {
    /// The revision after the request.
    #[prost(int64, tag = "1")]
    pub(crate) revision: i64,
    /// The request has deferred a delete, so its revision is not visible yet.
    #[prost(bool, tag = "2")]
    pub(crate) is_deferred: bool,
    #[prost(message, optional, tag = "3")]
    pub(crate) response: Option<ResponseOp>,
    /// Absent if there is no such lease.
    #[prost(message, optional, tag = "4")]
    pub(crate) lease: Option<LeaseTimeToLiveResponse>,
    #[prost(int64, repeated, tag = "5")]
    pub(crate) leases: Vec<i64>,
    #[prost(message, repeated, tag = "6")]
    pub(crate) alarms: Vec<AlarmMember>,
    /// The ranges that `response` lacks.
    #[prost(message, repeated, tag = "7")]
    pub(crate) postponed: Vec<Postponed>,
    /// After [`Command::Shrink`]: the leader's passes over all pages. Absent if the file cannot shrink.
    #[prost(uint64, optional, tag = "8")]
    pub(crate) shrink_passes: Option<u64>,
}
