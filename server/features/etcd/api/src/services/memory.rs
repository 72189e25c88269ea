//! Reserves the memory of responses before they are built.
//!
//! A read runs on this node, so its reservation grows with it. A write runs on the leader, and its
//! response must not be lost. So the node estimates that response from its own copy of the keys,
//! before it sends the write.

use std::ops::ControlFlow;

use calamus_engine::ReadTxn;
use calamus_engine::misses::{from_memory, without_disk};
use calamus_memory::{Account, Lane, Meter, Reservation, Shortage};
use calamus_proto::etcd::etcdserverpb::request_op::Request as Operation;
use calamus_proto::etcd::etcdserverpb::{LeaseTimeToLiveRequest, RangeRequest, RequestOp};
use calamus_replication::layer::LayerError;
use prost::Message;
use tonic::Status;

use crate::error::{Refusal, status_of};
use crate::front::{Etcd, Snapshot};
use crate::span::Span;
use crate::store::layout::TRAILER_BYTES;
use crate::store::{Budget, State, Tally, View, memory_of};

/// The memory of the largest response that passes through the leader: as it is built, forwarded,
/// and encoded again.
const LARGEST_WRITE_BYTES: usize = 48 << 20;
/// The memory of a read's largest response, which has 2 GiB.
const LARGEST_READ_BYTES: usize = u32::MAX as usize;
/// A lease with more keys counts as one with the largest response.
const MEASURED_LEASE_KEYS: usize = 256;
/// What a snapshot's file needs for each key while it is built.
const SNAPSHOT_KEY_BYTES: usize = 64;
/// Its pages and buffers.
const SNAPSHOT_BYTES: usize = 8 << 20;

/// The error for a call that gets no memory.
///
/// etcd's client sends a read again after UNAVAILABLE. It never sends a write again, so a write
/// gets the error with which etcd sheds load. No later attempt helps a call that is too large.
#[must_use]
pub fn status_of_shortage(shortage: Shortage, is_read: bool) -> Status {
    match shortage {
        Shortage::Busy if is_read => Status::unavailable(shortage.to_string()),
        Shortage::Busy => Refusal::TOO_MANY_REQUESTS.into(),
        Shortage::TooLarge {
            lane: Lane::Requests,
            ..
        } => Status::invalid_argument(shortage.to_string()),
        _ => Status::resource_exhausted(shortage.to_string()),
    }
}

/// A response that is queued with its memory.
pub(super) trait Encodable {
    fn encoded_bytes(&self) -> usize;
}

impl<M: Message> Encodable for M {
    fn encoded_bytes(&self) -> usize {
        self.encoded_len()
    }
}

/// An encoded message, after its gRPC header.
pub(super) struct Framed(pub Vec<u8>);

impl Encodable for Framed {
    fn encoded_bytes(&self) -> usize {
        self.0.len()
    }
}

impl Etcd {
    /// Builds a response within the memory of `account`, and returns it with the revision of its
    /// snapshot. `check` runs after each snapshot is opened. No snapshot is held while the call
    /// waits for memory.
    pub(super) async fn read_within<T, R>(
        &self,
        account: &Account,
        is_serializable: bool,
        check: impl Fn() -> Result<Option<u64>, Status>,
        mut read: R,
    ) -> Result<(T, i64), Status>
    where
        T: Encodable + Send + 'static,
        R: Fn(&View<'_, ReadTxn>, &State, &mut Tally) -> Result<T, LayerError> + Send + 'static,
    {
        let mut memory = Reservation::default();
        loop {
            let snapshot = self.snapshot(is_serializable).await?;
            check()?;
            let revision = snapshot.state.revision;
            let mut tally = Tally::new(Meter::new(account.clone(), memory));
            let mut short = match without_disk(|| read_short(&snapshot, &mut tally, &read)) {
                (short, None) => Some(short),
                (discarded, Some(misses)) => {
                    drop(discarded);
                    self.node().load_missed(&snapshot.txn, misses).await;
                    tally = tally.restart();
                    from_memory(|| read_short(&snapshot, &mut tally, &read))
                }
            };
            if short.is_none() {
                let snapshot = snapshot.clone();
                let again = move || {
                    let mut tally = tally.restart();
                    let short = read_short(&snapshot, &mut tally, &read);
                    (Some(short), tally, read)
                };
                (short, tally, read) = self.node().read_from_disk(again).await;
            }
            let response;
            (response, tally, read) = match short {
                None | Some(Err(LayerError::TakesLong)) => {
                    Box::pin(self.read_long(snapshot, tally.restart(), read)).await?
                }
                Some(done) => {
                    drop(snapshot);
                    (done.map_err(status_of)?, tally, read)
                }
            };
            if !tally.meter.is_short() {
                account.queue(tally.meter.finish(), || response.encoded_bytes());
                return Ok((response, revision));
            }
            drop(response);
            // The range may grow while the call waits.
            let needed = tally.meter.peak_bytes();
            let wanted = (needed + needed / 32)
                .min(account.largest_answer())
                .max(needed);
            memory = account
                .reserve(wanted)
                .await
                .map_err(|shortage| status_of_shortage(shortage, true))?;
        }
    }

    async fn read_long<T, R>(
        &self,
        snapshot: Snapshot,
        mut tally: Tally,
        read: R,
    ) -> Result<(T, Tally, R), Status>
    where
        T: Send + 'static,
        R: Fn(&View<'_, ReadTxn>, &State, &mut Tally) -> Result<T, LayerError> + Send + 'static,
    {
        self.on_thread(move || {
            let response = read(
                &snapshot.view(&Budget::unlimited()),
                &snapshot.state,
                &mut tally,
            );
            Ok((response.map_err(status_of)?, tally, read))
        })
        .await
    }

    /// Waits for the memory of a write's response. A write that returns no keys reads nothing here.
    pub(super) async fn reserve_for_write(
        &self,
        account: &Account,
        write: &Operation,
    ) -> Result<Reservation, Status> {
        if !account.is_limited() || !returns_keys(write) {
            return Ok(Reservation::default());
        }
        let largest_pair = memory_of(1, self.options().max_request_bytes);
        let bytes = self
            .estimate(write, move |view, write| {
                let mut estimate = Estimate {
                    view,
                    largest_pair,
                    put_bytes: 0,
                };
                estimate.of(write)
            })
            .await;
        account
            .reserve_at_most(bytes)
            .await
            .map_err(|shortage| status_of_shortage(shortage, false))
    }

    /// Whether the values that a write would delete and return fit the memory of one response.
    pub(super) async fn can_read_deleted(
        &self,
        account: &Account,
        write: &Operation,
    ) -> Result<bool, Status> {
        let spans = returned_deletes(write);
        if spans.is_empty() {
            return Ok(true);
        }
        let limit_bytes = account.largest_answer().min(LARGEST_READ_BYTES);
        let snapshot = self.load_applied().await?;
        let fits = self.read(snapshot, move |view, state| {
            fit(view, state.revision, &spans, limit_bytes)
        });
        Box::pin(fits).await
    }

    /// Waits for the memory of the keys of a lease, if the request asks for them.
    pub(super) async fn reserve_for_lease(
        &self,
        account: &Account,
        request: &LeaseTimeToLiveRequest,
    ) -> Result<Reservation, Status> {
        if !request.keys {
            return Ok(Reservation::default());
        }
        let bytes = self
            .estimate(&request.id, |view, id| {
                let keys = view.leased_keys(*id, MEASURED_LEASE_KEYS)?;
                if keys.len() == MEASURED_LEASE_KEYS {
                    return Ok(LARGEST_WRITE_BYTES);
                }
                let key_bytes = keys.iter().map(|key| key.len()).sum();
                Ok(memory_of(keys.len(), key_bytes))
            })
            .await;
        account
            .reserve_at_most(bytes)
            .await
            .map_err(|shortage| status_of_shortage(shortage, true))
    }

    /// Waits for the memory in which the file of a snapshot is built.
    pub(super) async fn reserve_for_snapshot(
        &self,
        account: &Account,
    ) -> Result<Reservation, Status> {
        let entries_of = |name| {
            let tree = self.node().engine().read().tree(name).ok().flatten();
            tree.map_or(0, |tree| tree.entries)
        };
        // A key of the compacted revision still exists, or its delete has a mark.
        let keys = entries_of(crate::KEYS) + entries_of(crate::store::MARKS);
        let bytes = SNAPSHOT_BYTES + keys as usize * SNAPSHOT_KEY_BYTES;
        account
            .reserve_at_most(bytes)
            .await
            .map_err(|shortage| status_of_shortage(shortage, true))
    }

    /// Measures the response to `request`. If that takes long or fails, it counts as the largest.
    pub(super) async fn estimate<R: Clone + Send + Sync + 'static>(
        &self,
        request: &R,
        measure: impl Fn(&View<'_, ReadTxn>, &R) -> Result<usize, LayerError> + Send + Sync + 'static,
    ) -> usize {
        let txn = self.node().engine().read();
        let bytes_of = move |txn: &ReadTxn, request: &R| {
            let budget = Budget::new(true, 0);
            // Revision 0 is the newest of this view, so it reads the keys as they are stored.
            let measured = measure(&View::new(txn, 0, &[], &budget), request);
            measured.unwrap_or(usize::MAX).min(LARGEST_WRITE_BYTES)
        };
        if let Some(bytes) = from_memory(|| bytes_of(&txn, request)) {
            return bytes;
        }

        // Linux usually starts the read that it could not answer at once. On a busy node with a fast
        // disk, that ends while the other tasks run, and then no thread is needed.
        tokio::task::yield_now().await;
        let misses = match without_disk(|| bytes_of(&txn, request)) {
            (bytes, None) => return bytes,
            (_, Some(misses)) => misses,
        };
        self.node().load_missed(&txn, misses).await;
        if let Some(bytes) = from_memory(|| bytes_of(&txn, request)) {
            return bytes;
        }
        let request = request.clone();
        let read = move || bytes_of(&txn, &request);
        self.node().read_from_disk(read).await
    }
}

/// Fails with [`LayerError::TakesLong`] if there is much to read.
fn read_short<T>(
    snapshot: &Snapshot,
    tally: &mut Tally,
    read: &impl Fn(&View<'_, ReadTxn>, &State, &mut Tally) -> Result<T, LayerError>,
) -> Result<T, LayerError> {
    let budget = Budget::new(true, 0);
    read(&snapshot.view(&budget), &snapshot.state, tally)
}

/// The spans of the deletes that return their previous values, in all branches.
fn returned_deletes(operation: &Operation) -> Vec<Span> {
    match operation {
        Operation::RequestDeleteRange(delete) if delete.prev_kv => {
            vec![Span::new(&delete.key, &delete.range_end)]
        }
        Operation::RequestTxn(txn) => {
            let both = txn.success.iter().chain(&txn.failure);
            let nested = both.filter_map(|one| one.request.as_ref());
            nested.flat_map(returned_deletes).collect()
        }
        _ => Vec::new(),
    }
}

/// Whether a response with the pairs of `spans` takes at most `limit_bytes` bytes of memory.
fn fit(
    view: &View<'_, ReadTxn>,
    revision: i64,
    spans: &[Span],
    limit_bytes: usize,
) -> Result<bool, LayerError> {
    const FRAMING_BYTES: usize = 48;
    let mut bytes = 0;
    for span in spans {
        view.scan_lengths(span, revision, |key, value_bytes| {
            bytes += memory_of(1, key.len() + value_bytes + FRAMING_BYTES);
            if bytes > limit_bytes {
                return Ok(ControlFlow::Break(()));
            }
            Ok(ControlFlow::Continue(()))
        })?;
    }
    Ok(bytes <= limit_bytes)
}

fn returns_keys(operation: &Operation) -> bool {
    match operation {
        Operation::RequestRange(range) => !range.count_only,
        Operation::RequestPut(put) => put.prev_kv,
        Operation::RequestDeleteRange(delete) => delete.prev_kv,
        Operation::RequestTxn(txn) => txn
            .success
            .iter()
            .chain(&txn.failure)
            .filter_map(|one| one.request.as_ref())
            .any(returns_keys),
    }
}

/// Estimates the memory of a write's response, in bytes.
struct Estimate<'a> {
    view: &'a View<'a, ReadTxn>,
    largest_pair: usize,
    /// The memory of the pairs that the branch has put so far. Each later range may return them.
    put_bytes: usize,
}

impl Estimate<'_> {
    fn of(&mut self, operation: &Operation) -> Result<usize, LayerError> {
        match operation {
            Operation::RequestPut(put) => {
                self.put_bytes += memory_of(1, put.key.len() + put.value.len());
                if put.prev_kv {
                    self.of_span(&Span::key(&put.key))
                } else {
                    Ok(0)
                }
            }
            Operation::RequestDeleteRange(delete) if delete.prev_kv => {
                self.of_span(&Span::new(&delete.key, &delete.range_end))
            }
            Operation::RequestDeleteRange(_) => Ok(0),
            Operation::RequestRange(range) => Ok(self.of_range(range)),
            Operation::RequestTxn(txn) => {
                let before = self.put_bytes;
                let success = self.of_branch(&txn.success)?;
                let after_success = std::mem::replace(&mut self.put_bytes, before);
                let failure = self.of_branch(&txn.failure)?;
                self.put_bytes = self.put_bytes.max(after_success);
                Ok(success.max(failure))
            }
        }
    }

    fn of_branch(&mut self, branch: &[RequestOp]) -> Result<usize, LayerError> {
        let mut bytes = 0;
        for operation in branch.iter().filter_map(|one| one.request.as_ref()) {
            bytes += self.of(operation)?;
        }
        Ok(bytes)
    }

    fn of_range(&self, range: &RangeRequest) -> usize {
        if range.count_only {
            return 0;
        }
        let span = Span::new(&range.key, &range.range_end);
        let limit = if span.is_one_key() {
            1
        } else {
            usize::try_from(range.limit).unwrap_or(0)
        };
        let most = if limit > 0 {
            limit.saturating_mul(self.largest_pair)
        } else {
            usize::MAX
        };
        // The values of an earlier revision may have had any size.
        let measured = if range.revision > 0 {
            None
        } else {
            self.of_span(&span).ok()
        };
        measured
            .map_or(most, |bytes| most.min(bytes + self.put_bytes))
            .min(LARGEST_WRITE_BYTES)
    }

    fn of_span(&self, span: &Span) -> Result<usize, LayerError> {
        if span.is_one_key() {
            let record_bytes = self.view.stored_bytes(&span.start)?;
            return Ok(memory_of(1, span.start.len() + record_bytes));
        }
        let mut bytes = 0;
        self.view.scan_lengths(span, 0, |key, value_bytes| {
            bytes += memory_of(1, key.len() + value_bytes + TRAILER_BYTES);
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(bytes)
    }
}
