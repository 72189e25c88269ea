//! Puts, transactions, deletes, leases and compactions.

use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;
use calamus_proto::etcd::etcdserverpb::kv_client::KvClient;
use calamus_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use calamus_proto::etcd::etcdserverpb::request_op::Request;
use calamus_proto::etcd::etcdserverpb::response_op::Response;
use calamus_proto::etcd::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest,
    RangeRequest, RequestOp, ResponseHeader, TxnRequest,
};
use rand::seq::SliceRandom;
use tokio::time::{Instant, sleep};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::model::is_in_span;
use super::{HOT_KEY, KEYS, Load, check_error, draw_cold_span, draw_span, key};
use crate::load::is_ending;
use crate::plan::{one_of, time_between};
use crate::trace::{self, require};

/// The longest value, and some bytes by which it may be shifted.
pub const PATTERN_BYTES: usize = 60_100;
/// Each value that is not empty has a number of its own.
const NUMBER_BYTES: usize = 8;

/// A write that was not refused.
pub struct Write {
    pub operations: Vec<Request>,
    /// Without one, it may have run at any time.
    pub answer: Option<Answer>,
}

pub struct Answer {
    pub revision: i64,
    /// Without their headers.
    pub responses: Vec<Response>,
}

impl Answer {
    /// Whether its revision is a new one.
    pub fn has_changed(&self) -> bool {
        self.responses.iter().any(|response| match response {
            Response::ResponsePut(_) => true,
            Response::ResponseDeleteRange(delete) => delete.deleted > 0,
            Response::ResponseRange(_) | Response::ResponseTxn(_) => false,
        })
    }
}

/// A lease that is never renewed.
pub struct Lease {
    pub promised_until: Instant,
    pub may_be_revoked: bool,
    /// The revision in the answer to its revocation.
    pub revoked_at: Option<i64>,
}

/// The lengths of values, around the places at which the history stores them in another way.
fn draw_lengths() -> RangeInclusive<usize> {
    match rand::random_range(0..200) {
        // The last delta.
        0 => 59_999..=60_001,
        // A page.
        1..6 => 8_050..=8_200,
        // The last value in a leaf.
        6..25 => 1_950..=2_060,
        // The first change in parts.
        25..50 => 860..=1_000,
        // The first delta that the library searches for.
        50..70 => 510..=513,
        // The first delta.
        70..120 => 254..=257,
        _ => NUMBER_BYTES..=40,
    }
}

fn draw_delete() -> DeleteRangeRequest {
    let (key, range_end) = draw_cold_span();
    DeleteRangeRequest {
        key,
        range_end,
        prev_kv: rand::random(),
    }
}

/// So many different keys, in any order.
fn draw_keys(count: usize) -> Vec<Bytes> {
    let mut keys: Vec<Bytes> = (0..KEYS).map(key).collect();
    keys.shuffle(&mut rand::rng());
    keys.truncate(count);
    keys
}

impl Load {
    fn draw_value(&self) -> Bytes {
        let lengths = if self.has_history {
            draw_lengths()
        } else {
            one_of(&[NUMBER_BYTES..=NUMBER_BYTES, 1200..=1200])
        };
        let length = rand::random_range(lengths);
        let shift = one_of(&[0, 0, 0, 3, 50]);
        let mut value = self.pattern[shift..shift + length].to_vec();

        let mut records = self.records.lock();
        records.values_so_far += 1;
        let place = rand::random_range(0..=length - NUMBER_BYTES);
        value[place..place + NUMBER_BYTES].copy_from_slice(&records.values_so_far.to_be_bytes());
        value.into()
    }

    fn draw_put(&self, key: Bytes, lease: i64) -> Request {
        Request::RequestPut(PutRequest {
            key,
            value: self.draw_value(),
            lease,
            prev_kv: rand::random_bool(0.3),
            ..PutRequest::default()
        })
    }

    /// One revision with many keys, which may all get the current lease.
    fn draw_many_puts(&self) -> Vec<Request> {
        let current = self.records.lock().current_lease;
        let lease = current.filter(|_| rand::random()).unwrap_or_default();
        let mut puts = vec![self.draw_put(HOT_KEY.into(), 0)];
        for key in draw_keys(rand::random_range(2..14)) {
            puts.push(self.draw_put(key, lease));
        }
        if rand::random_bool(0.2)
            && let Some(Request::RequestPut(last)) = puts.last_mut()
        {
            last.value = Bytes::new();
        }
        puts
    }

    /// Deletes, puts and ranges in any order. Each sees the ones before it.
    fn draw_mixture(&self) -> Vec<Request> {
        let deletes = [draw_delete(), draw_delete()];
        let mut keys = draw_keys(6);
        keys.push(HOT_KEY.into());
        let mut operations = Vec::new();
        for delete in deletes.into_iter().take(rand::random_range(1..=2)) {
            keys.retain(|key| !is_in_span(key, &delete.key, &delete.range_end));
            operations.push(Request::RequestDeleteRange(delete));
        }
        for key in keys {
            operations.push(self.draw_put(key, 0));
        }
        for _ in 0..rand::random_range(0..=2) {
            let (key, range_end) = draw_span();
            operations.push(Request::RequestRange(RangeRequest {
                key,
                range_end,
                limit: one_of(&[0, 0, 3]),
                keys_only: rand::random(),
                ..RangeRequest::default()
            }));
        }
        operations.shuffle(&mut rand::rng());
        operations
    }

    pub async fn put(&self, address: &str) -> Result<(), Status> {
        let key = if self.has_history {
            HOT_KEY.into()
        } else {
            key(rand::random_range(0..3))
        };
        self.write(address, vec![self.draw_put(key, 0)]).await
    }

    pub async fn write_anything(&self, address: &str) -> Result<(), Status> {
        let lease = self.records.lock().current_lease;
        let operations = match (rand::random_range(0..20), lease) {
            (0..4, None) => return self.grant(address).await,
            (0..2, Some(id)) => return self.revoke(address, id).await,
            (0..8, _) => return self.put(address).await,
            (8..10, _) => vec![self.draw_put(key(rand::random_range(0..KEYS)), 0)],
            (10..12, _) => vec![Request::RequestDeleteRange(draw_delete())],
            (12..15, _) => self.draw_mixture(),
            _ => self.draw_many_puts(),
        };
        self.write(address, operations).await
    }

    async fn write(&self, address: &str, operations: Vec<Request>) -> Result<(), Status> {
        let seen_before = self.records.lock().newest;
        let call = |channel| send(channel, &operations);
        let answered = self.nodes.call(address, call).await;
        let mut records = self.records.lock();
        match answered {
            Ok(answer) => {
                require!(
                    answer.revision >= seen_before + i64::from(answer.has_changed()),
                    "etcd's API has given a write revision {} after {seen_before} was seen",
                    answer.revision
                );
                records.note_revision(answer.revision);
                let answer = Some(answer);
                records.writes.push(Write { operations, answer });
                Ok(())
            }
            Err(status) => {
                check_error(&status);
                match status.code() {
                    Code::NotFound => records.current_lease = None,
                    Code::InvalidArgument => trace::count("etcd's writes that were invalid", 1),
                    _ => records.writes.push(Write {
                        operations,
                        answer: None,
                    }),
                }
                Err(status)
            }
        }
    }

    async fn grant(&self, address: &str) -> Result<(), Status> {
        let seconds = rand::random_range(2..=3);
        let promised_until = Instant::now() + Duration::from_secs(seconds);
        let request = LeaseGrantRequest {
            ttl: seconds.cast_signed(),
            id: 0,
        };
        let grant = |channel| async move { LeaseClient::new(channel).lease_grant(request).await };
        let id = self.nodes.call(address, grant).await?.id;
        let lease = Lease {
            promised_until,
            may_be_revoked: false,
            revoked_at: None,
        };
        let mut records = self.records.lock();
        records.leases.insert(id, lease);
        records.current_lease = Some(id);
        Ok(())
    }

    async fn revoke(&self, address: &str, id: i64) -> Result<(), Status> {
        self.change_lease(id, |lease| lease.may_be_revoked = true);
        let request = LeaseRevokeRequest { id };
        let revoke = |channel| async move { LeaseClient::new(channel).lease_revoke(request).await };
        let revoked = self.nodes.call(address, revoke).await;
        self.records.lock().current_lease = None;
        let revision = revoked?.header.expect("it has a header").revision;
        self.change_lease(id, |lease| lease.revoked_at = Some(revision));
        self.records.lock().note_revision(revision);
        Ok(())
    }

    fn change_lease(&self, id: i64, change: impl FnOnce(&mut Lease)) {
        let mut records = self.records.lock();
        change(records.leases.get_mut(&id).expect("it was granted"));
    }

    /// Some runs compact seldom, so that their history grows long.
    pub async fn keep_compacting(&self) {
        let longest_pause_ms = one_of(&[600.0, 2000.0, 2000.0, 8000.0]);
        let mut next = Instant::now();
        while !is_ending() {
            if next <= Instant::now() {
                self.compact().await;
                next = Instant::now() + time_between(longest_pause_ms / 4.0, longest_pause_ms);
            }
            sleep(Duration::from_millis(100)).await;
        }
    }

    async fn compact(&self) {
        let revision = self.records.lock().last_recorded() - one_of(&[0, 0, 1, 3, 10]);
        if revision <= self.records.lock().perhaps_compacted() {
            return;
        }
        self.records.lock().compactions.insert(revision);
        let request = CompactionRequest {
            revision,
            physical: rand::random_bool(0.2),
        };
        let compact = |channel| async move { KvClient::new(channel).compact(request).await };
        if self.nodes.call_any(compact).await.is_ok() {
            self.records.lock().surely_compacted = revision;
            trace::count("etcd's compactions", 1);
        }
    }
}

/// Sends a single put or delete as a call of its own, and anything else as a transaction.
async fn send(channel: Channel, operations: &[Request]) -> Result<tonic::Response<Answer>, Status> {
    let mut node = KvClient::new(channel);
    let (header, mut responses) = match operations {
        [Request::RequestPut(put)] => {
            let response = node.put(put.clone()).await?.into_inner();
            (response.header, vec![Response::ResponsePut(response)])
        }
        [Request::RequestDeleteRange(delete)] => {
            let response = node.delete_range(delete.clone()).await?.into_inner();
            (
                response.header,
                vec![Response::ResponseDeleteRange(response)],
            )
        }
        _ => {
            let wrap = |operation: &Request| RequestOp {
                request: Some(operation.clone()),
            };
            let txn = TxnRequest {
                success: operations.iter().map(wrap).collect(),
                ..TxnRequest::default()
            };
            let response = node.txn(txn).await?.into_inner();
            let responses = response.responses.into_iter();
            (
                response.header,
                responses.filter_map(|one| one.response).collect(),
            )
        }
    };
    for response in &mut responses {
        *header_of(response) = None;
    }
    Ok(tonic::Response::new(Answer {
        revision: header.expect("it has a header").revision,
        responses,
    }))
}

fn header_of(response: &mut Response) -> &mut Option<ResponseHeader> {
    match response {
        Response::ResponseRange(range) => &mut range.header,
        Response::ResponsePut(put) => &mut put.header,
        Response::ResponseDeleteRange(delete) => &mut delete.header,
        Response::ResponseTxn(txn) => &mut txn.header,
    }
}
