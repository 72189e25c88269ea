//! `KV` and `Watch`.

use std::time::Duration;

use bytes::Bytes;
use calamus_engine::ReadTxn;
use calamus_memory::{Account, OwnBody};
use calamus_proto::etcd::etcdserverpb::kv_server::Kv;
use calamus_proto::etcd::etcdserverpb::range_request::{SortOrder, SortTarget};
use calamus_proto::etcd::etcdserverpb::request_op::Request as Operation;
use calamus_proto::etcd::etcdserverpb::response_op::Response as Done;
use calamus_proto::etcd::etcdserverpb::watch_server::Watch;
use calamus_proto::etcd::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
    PutResponse, RangeRequest, RangeResponse, RangeStreamResponse, RequestOp, ResponseHeader,
    ResponseOp, TxnRequest, TxnResponse, WatchRequest, WatchResponse,
};
use calamus_replication::layer::LayerError;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use prost::Message;
use tonic::{Request, Response, Status, Streaming};

use super::Answer;
use super::memory::{Encodable, Framed};
use super::range_stream::Parts;
use crate::error::Refusal;
use crate::figures::Counted;
use crate::front::Etcd;
use crate::host::Permit;
use crate::layer::{self, Command, Reply};
use crate::span::Span;
use crate::store::{MESSAGE_HEADER_BYTES, State, Tally, View, has_filter, is_sorted};
use crate::{check, watch};

/// The largest response of a read, as in etcd.
const RESPONSE_BYTES: usize = i32::MAX as usize;
/// How many writes of a transaction the audit log names.
const AUDITED_WRITES: usize = 16;

/// A larger response is encoded on a thread of its own, so that it holds up no other call.
const LONG_ENCODING_BYTES: usize = 1 << 20;

#[calamus_proto::service]
impl Kv for Etcd {
    async fn range(&self, mut request: Request<RangeRequest>) -> Answer<RangeResponse> {
        self.choose_consistency(&mut request).await?;
        let account = Account::of(&request);
        let (permit, request) = self.open(request).await?;
        let is_list = !request.range_end.is_empty() && !request.count_only;
        if is_list && !is_sorted(&request) {
            let message = Box::pin(self.encoded_list(&permit, &account, request)).await?;
            if !account.is_limited() {
                return Ok(Response::new(decode_framed(message)));
            }
            let body = OwnBody::of_framed(futures::stream::iter([Ok(message)]));
            return Ok(body.respond(RangeResponse::default()));
        }

        let response = self.list(&permit, &account, request).await?;
        let pairs = response.kvs.iter();
        let bytes: usize = pairs.map(|pair| pair.key.len() + pair.value.len()).sum();
        if bytes < LONG_ENCODING_BYTES || !account.is_limited() {
            return Ok(Response::new(response));
        }
        let encode = move || OwnBody::of_encoded(response);
        let body = Box::pin(self.on_thread(encode)).await?;
        Ok(body.respond(RangeResponse::default()))
    }

    type RangeStreamStream = BoxStream<'static, Result<RangeStreamResponse, Status>>;

    async fn range_stream(
        &self,
        mut request: Request<RangeRequest>,
    ) -> Answer<Self::RangeStreamStream> {
        self.choose_consistency(&mut request).await?;
        let account = Account::of(&request);
        let (permit, request) = self.open(request).await?;
        check::range(&request)?;
        let can_stream = match request.sort_order() {
            SortOrder::None => true,
            SortOrder::Ascend => request.sort_target() == SortTarget::Key,
            SortOrder::Descend => false,
        };
        if has_filter(&request) || !can_stream {
            return Err(Status::unimplemented(
                "RangeStream neither sorts nor filters; use Range",
            ));
        }
        let snapshot = Etcd::snapshot(self, request.serializable).await?;
        permit.check(|rights| rights.reads(&Span::new(&request.key, &request.range_end)))?;
        snapshot.state.check_revision(request.revision)?;
        let parts = Parts::new(self, request, snapshot.state);

        let is_limited = account.is_limited();
        let messages = self.counted(Counted::RangeParts, parts.into_stream(account));
        if !is_limited {
            return Ok(Response::new(messages.map_ok(decode_framed).boxed()));
        }
        Ok(OwnBody::of_framed(messages).respond(futures::stream::empty().boxed()))
    }

    async fn put(&self, request: Request<PutRequest>) -> Answer<PutResponse> {
        let account = Account::of(&request);
        let (permit, request) = self.open(request).await?;
        let operation = Operation::RequestPut(request);
        match self.write_within(&permit, &account, operation).await? {
            (Done::ResponsePut(response), header) => {
                Ok(Response::new(PutResponse { header, ..response }))
            }
            _ => Err(not_understood()),
        }
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Answer<DeleteRangeResponse> {
        let account = Account::of(&request);
        let (permit, request) = self.open(request).await?;
        let operation = Operation::RequestDeleteRange(request);
        match self.write_within(&permit, &account, operation).await? {
            (Done::ResponseDeleteRange(response), header) => {
                Ok(Response::new(DeleteRangeResponse { header, ..response }))
            }
            _ => Err(not_understood()),
        }
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Answer<TxnResponse> {
        let account = Account::of(&request);
        let (permit, request) = self.open(request).await?;
        self.txn_within(&permit, &account, request)
            .await
            .map(Response::new)
    }

    async fn compact(&self, request: Request<CompactionRequest>) -> Answer<CompactionResponse> {
        let (permit, CompactionRequest { revision, physical }) = self.open(request).await?;
        let mut record = permit.begin_record(|| format!("compact {revision}"));
        let reply = self.call(&permit, Command::Compact(revision)).await;
        record.end(&reply);
        let header = self.header(reply?.revision);
        if physical {
            self.wait_for_sweep(revision).await?;
        }
        Ok(Response::new(CompactionResponse { header }))
    }
}

#[calamus_proto::service]
impl Watch for Etcd {
    type WatchStream = BoxStream<'static, Result<WatchResponse, Status>>;

    async fn watch(&self, request: Request<Streaming<WatchRequest>>) -> Answer<Self::WatchStream> {
        let account = Account::of(&request);
        let (metadata, mut extensions, requests) = request.into_parts();
        let requires_leader = self.check_leader(&metadata).await?;
        let permit = extensions.remove().unwrap_or_default();
        let requests = self.counted(Counted::WatchRequests, requests);
        if !account.is_limited() {
            let responses = watch::start(self, permit, requires_leader, requests);
            return Ok(Response::new(
                self.counted(Counted::WatchResponses, responses),
            ));
        }
        let body = watch::start_paced(self, permit, account, requires_leader, requests);
        Ok(body.respond(futures::stream::empty().boxed()))
    }
}

impl Etcd {
    /// Waits until this node holds no history below the compacted `revision`.
    pub(super) async fn wait_for_sweep(&self, revision: i64) -> Result<(), Status> {
        while self.has_history_before(revision).await? {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Ok(())
    }

    async fn has_history_before(&self, revision: i64) -> Result<bool, Status> {
        let snapshot = self.load_applied().await?;
        let first = self.read(snapshot, |view, _| view.first_change()).await?;
        Ok(first.is_some_and(|first| first.revision < revision))
    }

    /// Reads a range that is known to be small.
    pub(super) async fn read_range(
        &self,
        permit: &Permit,
        request: RangeRequest,
    ) -> Result<RangeResponse, Status> {
        self.list(permit, &Account::default(), request).await
    }

    /// A limit of age makes a read serializable once it is met. A revision that a replica has not
    /// reached makes it linearizable, because a member may have acknowledged that revision.
    async fn choose_consistency(&self, request: &mut Request<RangeRequest>) -> Result<(), Status> {
        let node = self.node();
        let is_recent = node
            .meet_age_limit(request.metadata())
            .await
            .map_err(crate::status_of)?;
        let range = request.get_mut();
        range.serializable |= is_recent;
        if (is_recent || node.is_replica())
            && range.revision > 0
            && range.revision > self.load_applied().await?.state.revision
        {
            range.serializable = false;
        }
        Ok(())
    }

    async fn list(
        &self,
        permit: &Permit,
        account: &Account,
        request: RangeRequest,
    ) -> Result<RangeResponse, Status> {
        let read =
            |request: &RangeRequest, view: &View<'_, ReadTxn>, state: &State, tally: &mut Tally| {
                let mut bytes_left = RESPONSE_BYTES;
                view.metered_range(request, state.revision, &mut bytes_left, tally)
            };
        let (response, revision) = self.answer_range(permit, account, request, read).await?;
        Ok(RangeResponse {
            header: self.header(revision),
            ..response
        })
    }

    /// Like [`Self::list`], for pairs in the order of their keys. Returns the gRPC message.
    async fn encoded_list(
        &self,
        permit: &Permit,
        account: &Account,
        request: RangeRequest,
    ) -> Result<Vec<u8>, Status> {
        let etcd = self.clone();
        let read = move |request: &RangeRequest,
                         view: &View<'_, ReadTxn>,
                         state: &State,
                         tally: &mut Tally| {
            let mut bytes_left = RESPONSE_BYTES;
            let count = etcd.lists().count(request, state);
            let (pairs, mut rest) =
                view.encoded_range(request, state.revision, count, &mut bytes_left, tally)?;
            etcd.lists()
                .note(request, state, pairs.last_key(), pairs.count(), &rest);
            rest.header = etcd.header(state.revision);
            Ok(Framed(pairs.finish(&rest)))
        };
        let (Framed(message), _) = self.answer_range(permit, account, request, read).await?;
        Ok(message)
    }

    /// Checks a request, its rights and its revision, and runs `read`. Also returns the revision of
    /// the snapshot.
    async fn answer_range<T: Encodable + Send + 'static>(
        &self,
        permit: &Permit,
        account: &Account,
        request: RangeRequest,
        read: impl Fn(&RangeRequest, &View<'_, ReadTxn>, &State, &mut Tally) -> Result<T, LayerError>
        + Send
        + 'static,
    ) -> Result<(T, i64), Status> {
        check::range(&request)?;
        let RangeRequest {
            key,
            range_end,
            serializable: is_serializable,
            ..
        } = request.clone();
        let check = || permit.check(|rights| rights.reads(&Span::new(&key, &range_end)));
        self.read_within(
            account,
            is_serializable,
            check,
            move |view, state, tally| {
                state.check_revision(request.revision)?;
                read(&request, view, state, tally)
            },
        )
        .await
    }

    /// Runs a transaction whose response is known to be small.
    pub(super) async fn run_txn(
        &self,
        permit: &Permit,
        txn: TxnRequest,
    ) -> Result<TxnResponse, Status> {
        self.txn_within(permit, &Account::default(), txn).await
    }

    async fn txn_within(
        &self,
        permit: &Permit,
        account: &Account,
        txn: TxnRequest,
    ) -> Result<TxnResponse, Status> {
        let only_reads = txn
            .success
            .iter()
            .chain(&txn.failure)
            .all(|operation| range_of(operation).is_some());
        if only_reads {
            return Box::pin(self.read_txn(permit, account, txn)).await;
        }
        let operation = Operation::RequestTxn(txn);
        match self.write_within(permit, account, operation).await? {
            (Done::ResponseTxn(response), header) => Ok(TxnResponse { header, ..response }),
            _ => Err(not_understood()),
        }
    }

    /// Runs a transaction of ranges on this node.
    async fn read_txn(
        &self,
        permit: &Permit,
        account: &Account,
        txn: TxnRequest,
    ) -> Result<TxnResponse, Status> {
        let operation = Operation::RequestTxn(txn.clone());
        check::operation(&operation, self.options().max_txn_ops)?;
        // etcd asks for a user only when it checks a key.
        let is_open = txn == TxnRequest::default() && permit.is_anonymous();
        let check = || {
            if is_open {
                return Ok(None);
            }
            permit.check(|rights| self.allows_operation(rights, &operation))
        };
        let (response, revision) = self
            .read_within(
                account,
                is_serializable(&txn),
                check,
                move |view, state, tally| answer_reads(&txn, view, state, tally),
            )
            .await?;
        Ok(TxnResponse {
            header: self.header(revision),
            ..response
        })
    }

    /// Writes once there is memory for the response.
    async fn write_within(
        &self,
        permit: &Permit,
        account: &Account,
        operation: Operation,
    ) -> Result<(Done, Option<ResponseHeader>), Status> {
        let memory = self.reserve_for_write(account, &operation).await?;
        // Without postponing, the leader returns all deleted values, or refuses the write.
        let may_postpone = self.can_read_deleted(account, &operation).await?;
        let reply = self.commit(permit, operation, may_postpone).await?;
        let header = self.header(reply.revision);
        if !reply.postponed.is_empty() {
            // A call must not hold memory while it waits for more.
            drop(memory);
            let done = Box::pin(self.read_postponed(account, reply)).await?;
            return Ok((done, header));
        }
        let Some(done) = reply.response.and_then(|done| done.response) else {
            return Err(not_understood());
        };
        account.queue(memory, || encoded_len(&done));
        Ok((done, header))
    }

    /// Runs a write whose response is known to be small.
    pub(super) async fn write(
        &self,
        permit: &Permit,
        operation: Operation,
    ) -> Result<(Done, Option<ResponseHeader>), Status> {
        self.write_within(permit, &Account::default(), operation)
            .await
    }

    /// Completes the response of a write. If it has changed a key, no error may look like a refusal.
    async fn read_postponed(&self, account: &Account, reply: Reply) -> Result<Done, Status> {
        let revision = reply.revision;
        // A range names the next revision, which the store reaches only by a change.
        let has_changed = reply
            .postponed
            .iter()
            .any(|range| range.revision <= revision);
        // The leader has allowed the ranges together with the write.
        let check = || Ok(None);
        let read = self.read_within(account, false, check, move |view, state, tally| {
            let mut response = reply.response.clone().unwrap_or_default();
            view.complete(
                &mut response,
                &reply.postponed,
                state,
                RESPONSE_BYTES,
                tally,
            )?;
            Ok(response)
        });
        let (response, _) = read.await.map_err(|status| {
if !has_changed { return status; }
let before = revision - 1;
Status::unknown(format!(
                "the write has committed at revision {revision}, but the keys of its response could \
                 not be read ({}); do not repeat it, and read them in pages; deleted values are at \
                 revision {before} until a compaction passes it",
                status.message()
            ))
        })?;
        response.response.ok_or_else(not_understood)
    }

    async fn commit(
        &self,
        permit: &Permit,
        operation: Operation,
        may_postpone: bool,
    ) -> Result<Reply, Status> {
        let bytes = operation.encoded_len();
        let limit = self.options().max_request_bytes;
        let grpc_limit = limit + (512 << 10);
        if bytes > grpc_limit {
            let text = format!("grpc: received message larger than max ({bytes} vs. {grpc_limit})");
            return Err(Status::resource_exhausted(text));
        }
        check::operation(&operation, self.options().max_txn_ops)?;
        if bytes > limit {
            return Err(Refusal::TOO_LARGE.into());
        }
        let mut record = permit.begin_record(|| describe(&operation));
        let command = Command::Write(RequestOp {
            request: Some(operation),
        });
        let request = layer::Request {
            may_postpone,
            ..command.into()
        };
        let reply = self.call(permit, request).await;
        record.end(&reply);
        reply
    }
}

fn encoded_len(done: &Done) -> usize {
    match done {
        Done::ResponseRange(response) => response.encoded_len(),
        Done::ResponsePut(response) => response.encoded_len(),
        Done::ResponseDeleteRange(response) => response.encoded_len(),
        Done::ResponseTxn(response) => response.encoded_len(),
    }
}

/// Only the host sends an [`OwnBody`], and it gives each call an account. Any other caller gets the
/// decoded message.
fn decode_framed<M: Message + Default>(framed: Vec<u8>) -> M {
    let message = Bytes::from(framed).slice(MESSAGE_HEADER_BYTES..);
    M::decode(message).expect("this node has encoded it")
}

/// Answers a transaction of ranges, without a header.
fn answer_reads(
    txn: &TxnRequest,
    view: &View<'_, ReadTxn>,
    state: &State,
    tally: &mut Tally,
) -> Result<TxnResponse, LayerError> {
    let succeeded = view.all_hold(&txn.compare, state.revision)?;
    let branch = if succeeded {
        &txn.success
    } else {
        &txn.failure
    };

    let mut bytes_left = RESPONSE_BYTES;
    let mut responses = Vec::new();
    for range in branch.iter().filter_map(range_of) {
        state.check_txn_revision(range.revision)?;
        let header = Some(ResponseHeader {
            revision: state.revision,
            ..ResponseHeader::default()
        });
        let found = view.metered_range(range, state.revision, &mut bytes_left, tally)?;
        responses.push(ResponseOp {
            response: Some(Done::ResponseRange(RangeResponse { header, ..found })),
        });
        if tally.meter.is_short() {
            responses.clear();
        }
    }
    Ok(TxnResponse {
        header: None,
        succeeded,
        responses,
    })
}

fn range_of(operation: &RequestOp) -> Option<&RangeRequest> {
    if let Some(Operation::RequestRange(range)) = &operation.request {
        Some(range)
    } else {
        None
    }
}

/// A transaction of compares alone is not, although etcd takes it so.
fn is_serializable(txn: &TxnRequest) -> bool {
    let mut ranges = txn
        .success
        .iter()
        .chain(&txn.failure)
        .filter_map(range_of)
        .peekable();
    ranges.peek().is_some() && ranges.all(|range| range.serializable)
}

/// The writes of an operation, without their values.
fn describe(operation: &Operation) -> String {
    fn collect(operation: &Operation, writes: &mut Vec<String>) {
        match operation {
            _ if writes.len() > AUDITED_WRITES => {}
            Operation::RequestRange(_) => {}
            _ if writes.len() == AUDITED_WRITES => writes.push("and more".to_owned()),
            Operation::RequestPut(put) => {
                writes.push(format!("put \"{}\"", put.key.escape_ascii()))
            }
            Operation::RequestDeleteRange(DeleteRangeRequest { key, range_end, .. }) => {
                writes.push(format!(
                    "delete \"{}\" \"{}\"",
                    key.escape_ascii(),
                    range_end.escape_ascii()
                ));
            }
            Operation::RequestTxn(txn) => {
                let both = txn.success.iter().chain(&txn.failure);
                for nested in both.filter_map(|one| one.request.as_ref()) {
                    collect(nested, writes);
                }
            }
        }
    }
    let mut writes = Vec::new();
    collect(operation, &mut writes);
    writes.join("; ")
}

fn not_understood() -> Status {
    Status::internal("unexpected response of the leader; does it run another version?")
}
