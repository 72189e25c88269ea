//! What a node counts about etcd's API, for the host's metrics.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use calamus_disk::histogram::{Distribution, Histogram};
use calamus_proto::etcd::etcdserverpb::request_op::Request as Operation;
use calamus_proto::etcd::etcdserverpb::response_op::Response as Done;
use calamus_proto::etcd::etcdserverpb::{RequestOp, ResponseOp};
use futures::stream::BoxStream;
use futures::{Stream, StreamExt, TryStreamExt};
use tokio::time::Instant;
use tonic::{Code, Status};

use crate::front::Etcd;
use crate::layer::{Command, Reply, Request};
use crate::store::KEYS;

/// After this time, etcd asks for a read index again.
const SLOW_READ: Duration = Duration::from_millis(500);

/// The figures of one node, as far as it has applied the log.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct Figures {
    /// The current revision.
    pub revision: i64,
    /// The revision of the last compaction; 0 before the first.
    pub compacted_revision: i64,
    /// The keys that exist at the current revision.
    pub keys: u64,
}

/// How the writes fare that this node has taken from clients. etcd calls them proposals.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct ProposalCounts {
    /// The writes that wait for their outcome.
    pub pending: u64,
    /// The writes that have ended without a decision of the leader: they timed out, or their client
    /// left.
    pub failed: u64,
}

/// What a node has done for its own clients.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum Counted {
    /// Puts, also within transactions.
    Puts,
    /// The bytes of their keys and values.
    PutBytes,
    /// Deletes of a key or a range, also within transactions.
    Deletes,
    /// Grants of leases.
    Grants,
    /// Renewals of leases that exist.
    Renewals,
    /// Revocations of leases.
    Revocations,
    /// Events that were sent to watchers.
    Events,
    /// Messages from clients on `Watch`.
    WatchRequests,
    /// Messages to clients on `Watch`.
    WatchResponses,
    /// Messages from clients on `LeaseKeepAlive`.
    KeepAliveRequests,
    /// Messages to clients on `LeaseKeepAlive`.
    KeepAliveResponses,
    /// Messages to clients on `RangeStream`.
    RangeParts,
    /// Messages to clients on `Snapshot`.
    SnapshotParts,
    /// Messages to clients on `Observe`.
    ObservedLeaders,
    /// Linearizable reads that have waited half a second or more before they could begin.
    SlowReads,
    /// Linearizable reads for which an attempt to confirm the leader has failed.
    FailedReads,
    /// Requests for `/health` that have passed.
    HealthSuccesses,
    /// Requests for `/health` that have failed.
    HealthFailures,
}

const COUNTED_KINDS: usize = Counted::HealthFailures as usize + 1;

impl Etcd {
    /// The count since this node started.
    #[must_use]
    pub fn count_of(&self, what: Counted) -> u64 {
        self.proposals().done[what as usize].load(Relaxed)
    }

    /// The times to live of the leases that were granted to this node's clients, in seconds.
    #[must_use]
    pub fn granted_ttls(&self) -> Distribution {
        self.proposals().granted_ttls.read()
    }

    /// The times to build and send the snapshots that were sent in full, in microseconds.
    #[must_use]
    pub fn snapshot_times(&self) -> Distribution {
        self.proposals().snapshot_times.read()
    }

    /// The events that were read for watchers, and that wait for the transport to take them.
    #[must_use]
    pub fn pending_events(&self) -> usize {
        self.hub().pending_events()
    }

    /// Passes a stream on, and counts its messages.
    pub(crate) fn counted<T: 'static>(
        &self,
        what: Counted,
        messages: impl Stream<Item = Result<T, Status>> + Send + 'static,
    ) -> BoxStream<'static, Result<T, Status>> {
        let etcd = self.clone();
        messages
            .inspect_ok(move |_| etcd.proposals().add(what, 1))
            .boxed()
    }

    /// The watchers that read the history, because they have not caught up.
    #[must_use]
    pub fn slow_watchers(&self) -> usize {
        self.hub().behind()
    }

    /// Reads the figures from the trees. May wait for the disk.
    ///
    /// # Errors
    /// Fails if the trees cannot be read.
    pub fn figures(&self) -> Result<Figures, Status> {
        let state = self.applied()?.state;
        let keys = self
            .node()
            .engine()
            .read()
            .tree_info(KEYS)
            .map_err(|error| Status::internal(error.to_string()))?;
        Ok(Figures {
            revision: state.revision,
            compacted_revision: state.compacted.unwrap_or(0),
            keys: keys.map_or(0, |tree| tree.entries),
        })
    }

    /// The counts since this node started.
    #[must_use]
    pub fn proposal_counts(&self) -> ProposalCounts {
        let Proposals {
            pending, failed, ..
        } = self.proposals();
        ProposalCounts {
            pending: pending.load(Relaxed),
            failed: failed.load(Relaxed),
        }
    }
}

#[derive(Default)]
pub(crate) struct Proposals {
    pending: AtomicU64,
    failed: AtomicU64,
    done: [AtomicU64; COUNTED_KINDS],
    granted_ttls: Histogram,
    snapshot_times: Histogram,
}

impl Proposals {
    /// Counts `request` as pending if it is a write. Renewals and questions about leases are none.
    pub fn begin<'a>(&'a self, request: &'a Request) -> Proposal<'a> {
        let is_write = request
            .command
            .as_ref()
            .is_some_and(|command| command.changes_keys());
        if is_write {
            self.pending.fetch_add(1, Relaxed);
        }
        Proposal {
            counts: self,
            request,
            is_write,
            is_decided: false,
        }
    }

    pub fn begin_read(&self, is_linearizable: bool) -> ReadWait<'_> {
        ReadWait {
            counts: self,
            began: Instant::now(),
            is_linearizable,
            has_failed: false,
        }
    }

    pub fn note_snapshot(&self, took: Duration) {
        self.snapshot_times.record_time(took);
    }

    pub fn add(&self, what: Counted, amount: usize) {
        self.done[what as usize].fetch_add(amount as u64, Relaxed);
    }

    fn count_reply(&self, request: &Request, reply: &Reply) {
        match (&request.command, &reply.response) {
            (Some(Command::Write(asked)), Some(done)) => self.count_write(asked, done),
            (Some(Command::Grant(_)), _) => {
                self.add(Counted::Grants, 1);
                if let Some(lease) = &reply.lease {
                    self.granted_ttls.record(lease.ttl.unsigned_abs());
                }
            }
            (Some(Command::Revoke(_)), _) => self.add(Counted::Revocations, 1),
            (Some(Command::Renew(_)), _) if reply.lease.is_some() => self.add(Counted::Renewals, 1),
            _ => {}
        }
    }

    fn count_write(&self, asked: &RequestOp, done: &ResponseOp) {
        match (&asked.request, &done.response) {
            (Some(Operation::RequestPut(put)), _) => {
                self.add(Counted::Puts, 1);
                self.add(Counted::PutBytes, put.key.len() + put.value.len());
            }
            (Some(Operation::RequestDeleteRange(_)), _) => self.add(Counted::Deletes, 1),
            (Some(Operation::RequestTxn(txn)), Some(Done::ResponseTxn(done))) => {
                let branch = if done.succeeded {
                    &txn.success
                } else {
                    &txn.failure
                };
                for (asked, done) in branch.iter().zip(&done.responses) {
                    self.count_write(asked, done);
                }
            }
            _ => {}
        }
    }
}

/// A pending request. If a write is dropped before its end, it has failed.
pub(crate) struct Proposal<'a> {
    counts: &'a Proposals,
    request: &'a Request,
    is_write: bool,
    is_decided: bool,
}

impl Proposal<'_> {
    /// Passes `result` on. A refusal, such as that of a missing lease, is a decision too.
    pub fn end(mut self, result: Result<Reply, Status>) -> Result<Reply, Status> {
        if let Ok(reply) = &result {
            self.counts.count_reply(self.request, reply);
        }
        self.is_decided = !matches!(&result, Err(status) if status.code() == Code::Unavailable);
        result
    }
}

impl Drop for Proposal<'_> {
    fn drop(&mut self) {
        if !self.is_write {
            return;
        }
        if !self.is_decided {
            self.counts.failed.fetch_add(1, Relaxed);
        }
        self.counts.pending.fetch_sub(1, Relaxed);
    }
}

/// A read that waits for its snapshot. It is counted when it is dropped, so also if its client leaves.
pub(crate) struct ReadWait<'a> {
    counts: &'a Proposals,
    is_linearizable: bool,
    has_failed: bool,
    pub began: Instant,
}

impl ReadWait<'_> {
    pub fn note_failure(&mut self) {
        self.has_failed = true;
    }
}

impl Drop for ReadWait<'_> {
    fn drop(&mut self) {
        if !self.is_linearizable {
            return;
        }
        if self.has_failed {
            self.counts.add(Counted::FailedReads, 1);
        }
        if self.began.elapsed() >= SLOW_READ {
            self.counts.add(Counted::SlowReads, 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_linearizable_read_counts_as_slow_or_failed_and_only_once() {
        let counts = Proposals::default();
        for is_linearizable in [false, true] {
            let mut wait = counts.begin_read(is_linearizable);
            wait.began -= SLOW_READ;
            wait.note_failure();
            wait.note_failure();
            drop(wait);
            for what in [Counted::SlowReads, Counted::FailedReads] {
                assert_eq!(
                    counts.done[what as usize].load(Relaxed),
                    u64::from(is_linearizable)
                );
            }
        }
    }
}
