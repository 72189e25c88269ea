//! Requests and answers as plain values, and the calls that turn one into the other.

use std::error::Error;

use bytes::Bytes;
use calamus_harness::LIMIT;
pub use calamus_proto::etcd::etcdserverpb::request_op::Request as Op;
pub use calamus_proto::etcd::etcdserverpb::response_op::Response as OpAnswer;
pub use calamus_proto::etcd::etcdserverpb::*;
pub use calamus_proto::etcd::mvccpb::event::EventType;
pub use calamus_proto::etcd::mvccpb::{Event, KeyValue};
use tonic::transport::Channel;
use tonic::{Code, Status};

/// How far the remaining time of a lease may lie below and above the granted time, in seconds. No
/// trial runs longer than the first, and a new leader adds less than the second.
const REMAINING_SLACK: (i64, i64) = (86_400, 10);

#[derive(Clone, Debug, PartialEq)]
pub enum Request {
    Range(RangeRequest),
    Put(PutRequest),
    Delete(DeleteRangeRequest),
    Txn(TxnRequest),
    Compact(CompactionRequest),
    Grant(LeaseGrantRequest),
    Revoke(i64),
    KeepAlive(i64),
    TimeToLive(LeaseTimeToLiveRequest),
    Leases,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Answer {
    Range(RangeResponse),
    Put(PutResponse),
    Delete(DeleteRangeResponse),
    Txn(TxnResponse),
    Compact(CompactionResponse),
    Grant(LeaseGrantResponse),
    Revoke(LeaseRevokeResponse),
    KeepAlive(LeaseKeepAliveResponse),
    TimeToLive(LeaseTimeToLiveResponse),
    Leases(LeaseLeasesResponse),
    Refused(Refusal),
}

/// An error that says for certain that nothing was changed.
#[derive(Clone, Debug, PartialEq)]
pub struct Refusal {
    pub code: Code,
    pub text: String,
}

impl Refusal {
    pub fn new(code: Code, text: &str) -> Refusal {
        Refusal {
            code,
            text: format!("etcdserver: {text}"),
        }
    }

    pub fn invalid(text: &str) -> Refusal {
        Refusal::new(Code::InvalidArgument, text)
    }

    pub fn compacted() -> Refusal {
        Refusal::new(
            Code::OutOfRange,
            "mvcc: required revision has been compacted",
        )
    }

    pub fn future() -> Refusal {
        Refusal::new(
            Code::OutOfRange,
            "mvcc: required revision is a future revision",
        )
    }

    pub fn no_lease() -> Refusal {
        Refusal::new(Code::NotFound, "requested lease not found")
    }
}

/// The keys that a `key` and a `range_end` stand for.
#[derive(Clone, Debug)]
pub struct Span {
    pub key: Bytes,
    pub end: Bytes,
}

impl Span {
    pub fn new(key: &Bytes, end: &Bytes) -> Span {
        Span {
            key: key.clone(),
            end: end.clone(),
        }
    }

    pub fn prefix(prefix: &[u8]) -> Span {
        let end = match prefix.iter().rposition(|byte| *byte < 0xff) {
            Some(last) => [&prefix[..last], &[prefix[last] + 1]].concat(),
            None => vec![0],
        };
        Span {
            key: Bytes::copy_from_slice(prefix),
            end: end.into(),
        }
    }

    pub fn contains(&self, key: &Bytes) -> bool {
        match &self.end[..] {
            [] => *key == self.key,
            [0] => *key >= self.key,
            _ => *key >= self.key && *key < self.end,
        }
    }

    pub fn range(self) -> RangeRequest {
        RangeRequest {
            key: self.key,
            range_end: self.end,
            ..RangeRequest::default()
        }
    }

    pub fn delete(self) -> DeleteRangeRequest {
        DeleteRangeRequest {
            key: self.key,
            range_end: self.end,
            prev_kv: false,
        }
    }
}

pub fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader {
        revision,
        ..ResponseHeader::default()
    })
}

pub fn revision_of(header: Option<ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

pub fn get(key: impl Into<Bytes>) -> RangeRequest {
    RangeRequest {
        key: key.into(),
        ..RangeRequest::default()
    }
}

pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> PutRequest {
    PutRequest {
        key: key.into(),
        value: value.into(),
        ..PutRequest::default()
    }
}

pub fn ops(ops: impl IntoIterator<Item = Op>) -> Vec<RequestOp> {
    ops.into_iter()
        .map(|op| RequestOp { request: Some(op) })
        .collect()
}

/// A transaction without compares.
pub fn all_of(list: impl IntoIterator<Item = Op>) -> TxnRequest {
    TxnRequest {
        success: ops(list),
        ..TxnRequest::default()
    }
}

/// The compare that holds if the key was last written at `revision`, or is missing and `revision`
/// is 0.
pub fn written_at(key: &Bytes, revision: i64) -> Compare {
    let target = compare::CompareTarget::Mod.into();
    let target_union = Some(compare::TargetUnion::ModRevision(revision));
    Compare {
        key: key.clone(),
        target,
        target_union,
        ..Compare::default()
    }
}

impl Request {
    /// Whether a node may answer from its own state, which can be behind.
    pub fn is_local(&self) -> bool {
        let local = |op: &RequestOp| matches!(&op.request, Some(Op::RequestRange(range)) if range.serializable);
        match self {
            Request::Range(range) => range.serializable,
            Request::Txn(txn) => txn.success.iter().chain(&txn.failure).all(local),
            _ => false,
        }
    }
}

impl Answer {
    pub fn header_mut(&mut self) -> Option<&mut ResponseHeader> {
        match self {
            Answer::Range(answer) => answer.header.as_mut(),
            Answer::Put(answer) => answer.header.as_mut(),
            Answer::Delete(answer) => answer.header.as_mut(),
            Answer::Txn(answer) => answer.header.as_mut(),
            Answer::Compact(answer) => answer.header.as_mut(),
            Answer::Grant(answer) => answer.header.as_mut(),
            Answer::Revoke(answer) => answer.header.as_mut(),
            Answer::KeepAlive(answer) => answer.header.as_mut(),
            Answer::TimeToLive(answer) => answer.header.as_mut(),
            Answer::Leases(answer) => answer.header.as_mut(),
            Answer::Refused(_) => None,
        }
    }

    /// The answers to all ranges, in the order in which they ran.
    pub fn ranges_mut(&mut self) -> Vec<&mut RangeResponse> {
        fn within(txn: &mut TxnResponse) -> Vec<&mut RangeResponse> {
            let answers = txn.responses.iter_mut().flat_map(|op| &mut op.response);
            let ranges = answers.flat_map(|answer| match answer {
                OpAnswer::ResponseRange(range) => vec![range],
                OpAnswer::ResponseTxn(txn) => within(txn),
                _ => Vec::new(),
            });
            ranges.collect()
        }
        match self {
            Answer::Range(range) => vec![range],
            Answer::Txn(txn) => within(txn),
            _ => Vec::new(),
        }
    }

    /// Whether the answer itself shows that a key was changed.
    pub fn shows_a_change(&self) -> bool {
        fn within(txn: &TxnResponse) -> bool {
            txn.responses
                .iter()
                .flat_map(|op| &op.response)
                .any(|answer| match answer {
                    OpAnswer::ResponseRange(_) => false,
                    OpAnswer::ResponsePut(_) => true,
                    OpAnswer::ResponseDeleteRange(delete) => delete.deleted > 0,
                    OpAnswer::ResponseTxn(txn) => within(txn),
                })
        }
        match self {
            Answer::Put(_) => true,
            Answer::Delete(delete) => delete.deleted > 0,
            Answer::Txn(txn) => within(txn),
            _ => false,
        }
    }

    /// Removes what two correct servers may differ in: ids, terms, the clock, and the order of
    /// sets.
    fn plain(mut self) -> Answer {
        fn strip(header: Option<&mut ResponseHeader>) {
            if let Some(header) = header {
                *header = ResponseHeader {
                    revision: header.revision,
                    ..ResponseHeader::default()
                };
            }
        }
        fn within(txn: &mut TxnResponse) {
            for answer in txn.responses.iter_mut().flat_map(|op| &mut op.response) {
                match answer {
                    OpAnswer::ResponseRange(range) => strip(range.header.as_mut()),
                    OpAnswer::ResponsePut(put) => strip(put.header.as_mut()),
                    OpAnswer::ResponseDeleteRange(delete) => strip(delete.header.as_mut()),
                    OpAnswer::ResponseTxn(txn) => {
                        strip(txn.header.as_mut());
                        within(txn);
                    }
                }
            }
        }
        strip(self.header_mut());
        match &mut self {
            Answer::Txn(txn) => within(txn),
            Answer::Leases(list) => list.leases.sort_by_key(|lease| lease.id),
            Answer::TimeToLive(lease) => {
                lease.keys.sort();
                let plausible =
                    lease.granted_ttl - REMAINING_SLACK.0..=lease.granted_ttl + REMAINING_SLACK.1;
                if lease.ttl > 0 && plausible.contains(&lease.ttl) {
                    lease.ttl = lease.granted_ttl;
                }
            }
            _ => {}
        }
        self
    }
}

pub fn kv(channel: &Channel) -> kv_client::KvClient<Channel> {
    kv_client::KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX)
}

/// Whether an error leaves the outcome open: the server said so, or the connection failed.
pub fn is_unknown(status: &Status) -> bool {
    status.code() == Code::Unavailable || status.source().is_some()
}

/// Sends a request once. The inner error means that the outcome is unknown, the outer one that the
/// server hangs.
pub async fn send(channel: &Channel, request: &Request) -> anyhow::Result<Result<Answer, Status>> {
    outcome_of(request, call(channel, request.clone())).await
}

/// As [`send`], but by `RangeStream`. The answer has all parts merged.
pub async fn stream(
    channel: &Channel,
    range: &RangeRequest,
) -> anyhow::Result<Result<Answer, Status>> {
    let request = Request::Range(range.clone());
    outcome_of(&request, merge_parts(channel, range.clone())).await
}

async fn merge_parts(channel: &Channel, range: RangeRequest) -> Result<Answer, Status> {
    let mut parts = kv(channel).range_stream(range).await?.into_inner();
    let mut merged = RangeResponse::default();
    while let Some(part) = parts.message().await? {
        if merged.header.is_some() || merged.more || merged.count != 0 {
            return Err(Status::internal("only the last part may have a summary"));
        }
        let mut part = part.range_response.unwrap_or_default();
        merged.kvs.append(&mut part.kvs);
        merged = RangeResponse {
            kvs: merged.kvs,
            ..part
        };
    }
    Ok(Answer::Range(merged))
}

async fn outcome_of(
    request: &Request,
    call: impl Future<Output = Result<Answer, Status>>,
) -> anyhow::Result<Result<Answer, Status>> {
    match tokio::time::timeout(LIMIT, call).await {
        Ok(Ok(answer)) => Ok(Ok(answer.plain())),
        Ok(Err(status)) if is_unknown(&status) => Ok(Err(status)),
        Ok(Err(status)) => Ok(Ok(Answer::Refused(Refusal {
            code: status.code(),
            text: status.message().into(),
        }))),
        Err(_) => anyhow::bail!(
            "no answer within {LIMIT:?} to {}",
            crate::show::brief(request)
        ),
    }
}

async fn call(channel: &Channel, request: Request) -> Result<Answer, Status> {
    let mut leases = lease_client::LeaseClient::new(channel.clone());
    Ok(match request {
        Request::Range(request) => Answer::Range(kv(channel).range(request).await?.into_inner()),
        Request::Put(request) => Answer::Put(kv(channel).put(request).await?.into_inner()),
        Request::Delete(request) => {
            Answer::Delete(kv(channel).delete_range(request).await?.into_inner())
        }
        Request::Txn(request) => Answer::Txn(kv(channel).txn(request).await?.into_inner()),
        Request::Compact(request) => {
            Answer::Compact(kv(channel).compact(request).await?.into_inner())
        }
        Request::Grant(request) => Answer::Grant(leases.lease_grant(request).await?.into_inner()),
        Request::Revoke(id) => Answer::Revoke(
            leases
                .lease_revoke(LeaseRevokeRequest { id })
                .await?
                .into_inner(),
        ),
        Request::KeepAlive(id) => {
            let mut answers = leases
                .lease_keep_alive(tokio_stream::once(LeaseKeepAliveRequest { id }))
                .await?;
            let answer = answers.get_mut().message().await?;
            // Reading to the end avoids a reset of the stream. Servers limit the number of those.
            let _ = answers.get_mut().message().await;
            Answer::KeepAlive(
                answer.ok_or_else(|| Status::internal("the stream ended without an answer"))?,
            )
        }
        Request::TimeToLive(request) => {
            Answer::TimeToLive(leases.lease_time_to_live(request).await?.into_inner())
        }
        Request::Leases => Answer::Leases(
            leases
                .lease_leases(LeaseLeasesRequest {})
                .await?
                .into_inner(),
        ),
    })
}
