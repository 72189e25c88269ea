//! Reads on any node.
//!
//! A *linearizable* read sees every commit that precedes it. A new quorum round confirms the leader
//! and yields a read index. The node applies up to that index and then opens the snapshot. One
//! round serves all readers that are waiting when it begins. The next round begins when the
//! previous one ends or is unusually slow, so a round that hangs on a lost leader delays only its
//! own readers.
//!
//! A *local* read sees the node's applied state. After a restart it is rejected until the node has
//! reapplied all entries that it knew to be committed.
//!
//! # Reading your own writes
//!
//! A reader can pass a txn id and timeline from an earlier commit or read. Txn ids are consecutive
//! within a timeline, so any snapshot with at least that txn id includes the transaction.
//!
//! | the requested transaction | decision |
//! | --- | --- |
//! | none requested | read |
//! | not applied yet | wait; on timeout, fail with the retryable [`reason::BEHIND`] |
//! | applied, on this timeline or an unspecified one | read |
//! | applied, on another timeline | `other_timeline`: the id denotes a different transaction here |
//! | newer than a linearizable snapshot | `no_such_txn`: the id was never assigned |
//!
//! Timelines are compared only after the wait, because a new node is on the initial timeline until
//! it has data.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use calamus_disk::ids::LogId;
use calamus_engine::ReadTxn;
use calamus_engine::replica::Engine;
use calamus_proto::v1::{ReadPoint, SeenTxn};
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::forward::{led, superseded};
use crate::consensus::{Consensus, ReadIndexError};
use crate::error::{TxnError, reason};

/// How long a round runs before another may begin concurrently.
const SLOW_ROUND: Duration = Duration::from_millis(20);
/// The maximum number of concurrent rounds.
const MAX_ROUNDS: usize = 8;

type Waiter = oneshot::Sender<Result<(), ReadIndexError>>;

/// The readers that wait for the next round.
#[derive(Default)]
struct ReadQueue {
    waiters: Mutex<Vec<Waiter>>,
    arrived: Notify,
    rounds: AtomicU64,
}

/// A node's reads.
pub struct Reads {
    engine: Engine,
    shared: Arc<ReadQueue>,
    rounds: JoinHandle<()>,
    /// The commit position that the node knew at startup.
    known_committed: Option<LogId>,
    caught_up: AtomicBool,
}

impl Reads {
    /// Starts the task that runs the rounds. `known_committed` is the commit position that the node
    /// knew at startup.
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    #[must_use]
    pub fn start(
        engine: Engine,
        consensus: Arc<dyn Consensus>,
        known_committed: Option<LogId>,
    ) -> Self {
        let shared = Arc::<ReadQueue>::default();
        let rounds = tokio::spawn(run_rounds(shared.clone(), consensus));
        Self {
            engine,
            shared,
            rounds,
            known_committed,
            caught_up: AtomicBool::new(false),
        }
    }

    /// Opens a snapshot that includes every commit before the call. Drop it as soon as possible.
    pub async fn linearizable(&self, limit: Duration) -> Result<ReadTxn, TxnError> {
        self.barrier(limit).await?;
        Ok(self.engine.read())
    }

    /// Waits until this node has applied every commit before the call.
    pub async fn barrier(&self, limit: Duration) -> Result<(), TxnError> {
        let (waiter, done) = oneshot::channel();
        let first = {
            let mut waiters = self.shared.waiters.lock();
            // Drop cancelled readers before the list grows, so that they do not accumulate while
            // rounds hang.
            if waiters.len() == waiters.capacity() {
                waiters.retain(|waiter| !waiter.is_closed());
            }
            if !self.rounds.is_finished() {
                waiters.push(waiter);
            }
            waiters.len() == 1
        };
        if first {
            self.shared.arrived.notify_one();
        }
        match timeout(limit, done).await {
            Ok(Ok(Ok(()))) => Ok(()),
            Ok(Ok(Err(error))) => Err(TxnError::from_read_index(&error)),
            Ok(Err(_)) => Err(TxnError::not_committed(
                reason::STOPPING,
                "the node is stopping and serves no reads any more; ask another node",
            )),
            Err(_) => Err(TxnError::from_read_index(&ReadIndexError::Timeout {
                waited: limit,
            })),
        }
    }

    /// Opens a snapshot of the applied state.
    pub fn local(&self) -> Result<ReadTxn, TxnError> {
        if !self.caught_up.load(Ordering::Acquire) {
            let applied = self.engine.applied().log_id;
            let applied_index = applied.map(|log_id| log_id.index);
            let committed_index = self.known_committed.map(|log_id| log_id.index);
            if applied_index < committed_index {
                let text = |log_id: Option<LogId>| {
                    log_id.map_or_else(|| "none".to_owned(), |log_id| log_id.to_string())
                };
                return Err(TxnError::not_committed(
                    reason::RECOVERING,
                    format!(
                        "this node was started and has applied log id {} of {}, which it knew to \
                         be committed before; read again shortly, or from another node",
                        text(applied),
                        text(self.known_committed)
                    ),
                ));
            }
            self.caught_up.store(true, Ordering::Release);
        }
        Ok(self.engine.read())
    }

    /// Stops serving linearizable reads and fails the waiting ones.
    pub fn stop(&self) {
        self.rounds.abort();
        self.shared.waiters.lock().clear();
    }

    /// The number of queued readers, including cancelled ones that have not been dropped yet.
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.shared.waiters.lock().len()
    }

    /// The number of rounds started so far.
    #[must_use]
    pub fn rounds(&self) -> u64 {
        self.shared.rounds.load(Ordering::Relaxed)
    }
}

impl Drop for Reads {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Begins one round for `waiters`.
fn begin(
    shared: &ReadQueue,
    consensus: &Arc<dyn Consensus>,
    waiters: Vec<Waiter>,
) -> BoxFuture<'static, RoundEnded> {
    shared.rounds.fetch_add(1, Ordering::Relaxed);
    let round = consensus.read_index(None);
    let consensus = consensus.clone();
    let leadership = consensus.leadership();
    let term = led(&leadership.borrow());
    Box::pin(async move {
        let Some(term) = term else {
            return RoundEnded {
                result: round.await,
                waiters,
            };
        };
        let result = tokio::select! {
            biased;
            result = round => result,
            // The old leader may be frozen. A later round is as good for these readers.
            () = superseded(leadership, term) => consensus.read_index(None).await,
        };
        RoundEnded { result, waiters }
    })
}

struct RoundEnded {
    result: Result<Option<LogId>, ReadIndexError>,
    waiters: Vec<Waiter>,
}

fn answer(waiters: Vec<Waiter>, result: &Result<(), ReadIndexError>) {
    for waiter in waiters {
        let _ = waiter.send(result.clone());
    }
}

async fn run_rounds(shared: Arc<ReadQueue>, consensus: Arc<dyn Consensus>) {
    let mut running = FuturesUnordered::new();
    let mut applying = FuturesUnordered::new();
    let mut limit = Box::pin(tokio::time::sleep(SLOW_ROUND));
    loop {
        let may_overlap = running.len() < MAX_ROUNDS && limit.is_elapsed();
        let may_begin = running.is_empty() || may_overlap;
        if may_begin {
            let waiters = std::mem::take(&mut *shared.waiters.lock());
            if !waiters.is_empty() {
                running.push(begin(&shared, &consensus, waiters));
                limit
                    .as_mut()
                    .reset(tokio::time::Instant::now() + SLOW_ROUND);
                continue;
            }
        }
        tokio::select! {
            () = shared.arrived.notified(), if may_begin => {}
            () = &mut limit, if !running.is_empty() && !limit.is_elapsed() => {}
            Some(RoundEnded { result, waiters }) = running.next() => match result {
                Err(error) => answer(waiters, &Err(error)),
                Ok(log_id) => {
                    let applied = consensus.wait_applied(log_id);
                    applying.push(async move { answer(waiters, &applied.await) });
                }
            },
            Some(()) = applying.next() => {}
        }
    }
}

/// Waits until the engine has applied `seen`. `applied` signals the engine's progress.
///
/// # Errors
/// If that takes longer than `limit`.
#[calamus_proto::compiled_once]
pub(crate) async fn wait_for_txn(
    engine: &Engine,
    mut applied: watch::Receiver<Option<LogId>>,
    seen: SeenTxn,
    limit: Duration,
) -> Result<(), TxnError> {
    let reached = || engine.applied().txn_id.0 >= seen.txn_id;
    let wait = applied.wait_for(|_| reached());
    if matches!(tokio::time::timeout(limit, wait).await, Ok(Ok(_))) {
        return Ok(());
    }
    let txn_id = engine.applied().txn_id.0;
    let timeline = engine.timeline().0;
    if other_timeline(seen, timeline) && txn_id > 0 {
        return Err(refuse_timeline(seen, timeline));
    }
    Err(TxnError::not_committed(
        reason::BEHIND,
        format!(
            "this node has applied txn {txn_id}, and not yet txn {} that the read asks for, \
             within {} ms; read again, or from another node",
            seen.txn_id,
            limit.as_millis()
        ),
    ))
}

/// Checks that the snapshot at `point` includes `seen`.
///
/// # Errors
/// If the transaction does not belong to this database.
pub(crate) fn check_read_point(seen: SeenTxn, point: &ReadPoint) -> Result<(), TxnError> {
    if other_timeline(seen, point.timeline) {
        return Err(refuse_timeline(seen, point.timeline));
    }
    if seen.txn_id <= point.txn_id {
        return Ok(());
    }
    Err(TxnError::invalid(
        reason::NO_SUCH_TXN,
        format!(
            "the read asks for txn {}, and the newest of this database is {}: it is from another \
             database, or from a time before a restore; read without it",
            seen.txn_id, point.txn_id
        ),
    ))
}

fn other_timeline(seen: SeenTxn, timeline: u64) -> bool {
    seen.txn_id > 0 && seen.timeline != 0 && seen.timeline != timeline
}

fn refuse_timeline(seen: SeenTxn, timeline: u64) -> TxnError {
    TxnError::invalid(
        reason::OTHER_TIMELINE,
        format!(
            "the read asks for txn {} of timeline {}, and this database is of timeline {timeline} \
             since it was restored: earlier writes may be gone; read without the txn id to check",
            seen.txn_id, seen.timeline
        ),
    )
}

#[cfg(test)]
mod at_least_test;
