//! The leader's merger: executes queued transactions in batches, proposes each batch as a record,
//! and answers clients.
//!
//! One task, the worker, does all of this, so only the inbox needs a lock. It is a task rather than
//! a thread because two thread switches cost an eighth of a write's latency on two cores. Long
//! batches move to a blocking thread.
//!
//! # Rules
//!
//! 1. **The merger never waits to fill a batch.** A batch takes the queued transactions, up to a
//!    byte limit. Transactions accumulate naturally while the pipeline is full.
//! 2. **Proposals form a chain.** Each record builds on the previous one, but the consensus may
//!    refuse one and accept the next. At the first outcome other than *applied*, the merger drops
//!    all staged state. It waits for the remaining outcomes and a quorum round, then restarts from
//!    the applied state.
//! 3. **The first batch of a chain is proposed alone.** An earlier proposal with an unknown outcome
//!    may still commit, under the same txn ids. A second batch would then build on the wrong
//!    transaction with the right id, and only its base digest would void it. Once the first batch
//!    is applied or void, all earlier entries are decided.
//! 4. **Outcomes are never guessed.** *Applied* means committed. A *refused* record was never
//!    appended, and a *void* record deterministically changed nothing on any node, so both mean not
//!    committed. Everything else, including a timeout, is unknown.
//! 5. **A transaction that changes nothing proposes nothing.** This covers failed guards, reads and
//!    execution errors. Its answer waits until the state that it saw is committed and a quorum
//!    round has confirmed the term.
//! 6. **Wall time only timestamps records.** Sessions and leases expire by the monotonic clock.
//! 7. **A transaction is too large only if it does not fit alone.** Otherwise it starts the next
//!    batch. If sealing finds a record too large, nothing was proposed or answered yet, and its
//!    transactions run again one by one.
//! 8. **A session transaction runs only if it has no known outcome**; see `sessions`. A read-only
//!    answer is remembered before it is sent.
//! 9. **Space is checked after execution**, because only then is it known whether a transaction
//!    grows the database. If a quorum lacks the space, only that transaction is rolled back.
//!
//! | file | role |
//! | --- | --- |
//! | `mod` | the client's side: validation, admission, the inbox |
//! | `read_ahead` | warms the caches for a large delete |
//! | `worker` | the event loop and its counters |
//! | `stage` | one batch, from the queue to the proposal |
//! | `loading` | loads the missing pages of queued transactions side by side |
//! | `prefetch` | looks up the keys of several queued transactions together |
//! | `chain` | batches in flight, and read-only answers that await confirmation |
//! | `record_space` | limits a record to the space of this node and of a quorum |
//! | `quota` | the limits of a named database |
//! | `turns` | small batches and rests, for a backlog beside other databases |
//! | `times` | the sizes and times of batches, and the line for a slow one |
//! | `options` | settings |

mod chain;
mod loading;
mod options;
mod prefetch;
mod quota;
mod read_ahead;
mod record_space;
mod stage;
mod times;
mod turns;
mod worker;

#[cfg(test)]
mod chain_test;
#[cfg(test)]
mod confirm_test;
#[cfg(test)]
mod expiry_test;
#[cfg(test)]
mod fault_test;
#[cfg(test)]
mod held_test;
#[cfg(test)]
mod idle_test;
#[cfg(test)]
mod layer_test;
#[cfg(test)]
mod lease_test;
#[cfg(test)]
mod loading_test;
#[cfg(test)]
mod long_test;
#[cfg(test)]
mod model_test;
#[cfg(test)]
mod quota_test;
#[cfg(test)]
mod session_final_test;
#[cfg(test)]
mod session_limits_test;
#[cfg(test)]
mod session_model_test;
#[cfg(test)]
mod session_rig_test;
#[cfg(test)]
mod session_room_test;
#[cfg(test)]
mod session_test;
#[cfg(test)]
mod shortage_test;
#[cfg(test)]
mod stage_test;
#[cfg(test)]
mod submit_test;
#[cfg(test)]
pub(crate) mod test_consensus;
#[cfg(test)]
mod turns_test;
#[cfg(test)]
mod worker_test;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::task::Waker;
use std::time::Duration;

use calamus_disk::ids::Term;
use calamus_engine::replica::Engine;
use calamus_proto::v1::{TxnRequest, TxnResponse};
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};
use tracing::Instrument;

use self::quota::WantedQuota;
use self::read_ahead::read_ahead;
use self::worker::{Counters, Worker};
use super::execute::{Limits, validate};
use crate::consensus::{Consensus, Leadership};
use crate::error::{TxnError, reason};
use crate::layer::{Agenda, Layers};

pub use options::{MergerOptions, WallClock};
pub use times::BatchTimes;
pub use worker::MergerStats;

/// An agenda that cannot be read is read again after this time, when the page may be repaired.
const AGENDA_RETRY: Duration = Duration::from_secs(600);

/// The result that a client receives.
pub(crate) type Answer = Result<TxnResponse, TxnError>;
/// The channel to a waiting client.
pub(crate) type Reply = oneshot::Sender<Answer>;

/// The handle to a node's merger. It rejects transactions unless the node leads.
pub struct Merger {
    engine: Engine,
    inbox: Arc<Inbox>,
    counters: Arc<Counters>,
    leadership: watch::Receiver<Leadership>,
    options: MergerOptions,
    agendas: Vec<Agenda>,
    task: Mutex<Option<JoinHandle<()>>>,
}

impl Merger {
    /// Starts the merger's task.
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    #[must_use]
    pub fn start(engine: Engine, consensus: Arc<dyn Consensus>, options: MergerOptions) -> Self {
        Self::start_with_layers(engine, consensus, options, Layers::default())
    }

    pub(crate) fn start_with_layers(
        engine: Engine,
        consensus: Arc<dyn Consensus>,
        options: MergerOptions,
        layers: Layers,
    ) -> Self {
        let inbox = Arc::new(Inbox::new(options.queue_bytes));
        let counters = Arc::new(Counters::default());
        let leadership = consensus.leadership();
        let mut worker = Worker::new(
            engine.clone(),
            consensus,
            options.clone(),
            inbox.clone(),
            counters.clone(),
            layers,
        );
        let agendas = worker.layers.agendas();
        let task = tokio::spawn(worker.run().in_current_span());
        Self {
            engine,
            inbox,
            counters,
            leadership,
            options,
            agendas,
            task: Mutex::new(Some(task)),
        }
    }

    /// Runs a transaction if this node leads, and only in `term` if that is given. Waits while the
    /// queue is full.
    ///
    /// Dropping the future does not guarantee that the transaction is cancelled.
    pub async fn submit(&self, request: TxnRequest, term: Option<Term>) -> Answer {
        self.submit_as(Box::new(request), term, false).await
    }

    /// Like [`Self::submit`], for an internal transaction that may access system trees.
    pub async fn submit_system(&self, request: TxnRequest, term: Option<Term>) -> Answer {
        self.submit_as(Box::new(request), term, true).await
    }

    pub(crate) async fn submit_as(
        &self,
        request: Box<TxnRequest>,
        term: Option<Term>,
        system: bool,
    ) -> Answer {
        let limits = Limits {
            system_trees: system || self.options.limits.system_trees,
            ..self.options.limits
        };
        let bytes = validate(&request, &limits)?;
        self.check_leading(term)?;
        let timeout = self.timeout(&request);
        let arrived = Instant::now();
        let deadline = arrived + timeout;
        read_ahead(&self.engine, &request, timeout).await?;
        if !self.inbox.try_reserve(bytes) {
            // Boxed, so that the future of a transaction that finds capacity stays small.
            match Box::pin(timeout_at(deadline, self.inbox.reserve(bytes))).await {
                Ok(true) => {}
                Ok(false) => return Err(stopping()),
                Err(_) => return Err(overloaded(timeout)),
            }
        }
        let (reply, answer) = oneshot::channel();
        self.inbox.push(Waiting {
            request,
            term,
            bytes,
            arrived,
            is_chore: false,
            reply,
        })?;
        match timeout_at(deadline, answer).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(_)) => Err(TxnError::unknown(
                reason::STOPPING,
                "the node stopped while the transaction ran; whether it is committed is not \
                 known: read to find out",
            )),
            Err(_) => Err(TxnError::unknown(
                reason::TIMEOUT,
                format!(
                    "the transaction has no outcome after {} ms, perhaps for lack of a quorum; it \
                     may still be committed: read to find out",
                    timeout.as_millis()
                ),
            )),
        }
    }

    fn timeout(&self, request: &TxnRequest) -> Duration {
        match request.timeout_ms {
            0 => self.options.default_timeout,
            millis => Duration::from_millis(millis.into()),
        }
    }

    pub(crate) fn leads(&self) -> bool {
        self.leadership.borrow().leading().is_some()
    }

    fn check_leading(&self, term: Option<Term>) -> Result<(), TxnError> {
        match &*self.leadership.borrow() {
            Leadership::Leading { term: leading } if term.is_none_or(|term| term == *leading) => {
                Ok(())
            }
            Leadership::Leading { .. }
                if self
                    .options
                    .fail_points()
                    .is_set("forwarded_copy_in_later_term") =>
            {
                Ok(())
            }
            Leadership::Leading { term: leading } => Err(other_term(term, *leading)),
            Leadership::Following { leader, .. } => Err(TxnError::not_leader(leader.as_ref())),
            Leadership::Stopped { why } => Err(consensus_stopped(why)),
        }
    }

    /// Stops or resumes admission. Transactions that were already admitted still run; see
    /// [`Self::drained`].
    pub fn freeze(&self, frozen: bool) {
        self.inbox.shared.lock().frozen = frozen;
    }

    /// Whether admission is stopped.
    #[must_use]
    pub fn is_frozen(&self) -> bool {
        self.inbox.is_frozen()
    }

    /// Waits until no transaction is queued or in flight.
    pub async fn drained(&self) {
        loop {
            let mut idle = std::pin::pin!(self.inbox.idle.notified());
            // Register before the check, so that no notification is missed.
            idle.as_mut().enable();
            if !self.inbox.shared.lock().busy {
                return;
            }
            idle.await;
        }
    }

    /// Waits until the merger has ended, and returns whether it was asked to. The future does not
    /// keep the merger alive.
    pub fn ended(&self) -> impl Future<Output = bool> + Send + 'static {
        let mut ended = self.inbox.ended.subscribe();
        // A dropped inbox implies a requested stop.
        async move {
            ended
                .wait_for(Option::is_some)
                .await
                .map_or(true, |ended| *ended != Some(false))
        }
    }

    /// As [`Node::next_work`](crate::Node::next_work).
    pub(crate) fn next_work(&self) -> Option<Duration> {
        let state = self.engine.read();
        let wall_micros = self.options.clock.micros();
        self.agendas
            .iter()
            .filter_map(|Agenda(next_work)| {
                next_work(&state, wall_micros).unwrap_or(Some(AGENDA_RETRY))
            })
            .min()
    }

    /// The current counters.
    #[must_use]
    pub fn stats(&self) -> MergerStats {
        self.counters.read()
    }

    pub(crate) fn batch_times(&self) -> &BatchTimes {
        &self.counters.times
    }

    /// Stops the worker and waits until it has finished its current batch. Queued transactions fail
    /// as not committed, and those in flight as unknown.
    pub async fn stop(&self) {
        self.inbox.stop();
        let task = self.task.lock().take();
        if let Some(task) = task
            && let Err(panic) = task.await
        {
            // The panic dropped the reply channels, so no client is left waiting.
            tracing::error!(%panic, "the merger panicked");
        }
    }
}

impl Drop for Merger {
    fn drop(&mut self) {
        self.inbox.stop();
    }
}

fn stopping() -> TxnError {
    TxnError::not_committed(
        reason::STOPPING,
        "the node is stopping; nothing was changed, send it to another node",
    )
}

pub(crate) fn consensus_stopped(why: &str) -> TxnError {
    TxnError::not_committed(
        reason::STOPPING,
        format!(
            "the consensus has stopped on this node: {why}; nothing was changed, send it to \
             another node"
        ),
    )
}

fn other_term(named: Option<Term>, leading: Term) -> TxnError {
    let named = named.map_or_else(|| "none".to_owned(), |term| term.to_string());
    TxnError::not_committed(
        reason::NOT_LEADER,
        format!(
            "the transaction was forwarded to the leader of term {named} and this node leads term \
             {leading}; nothing was changed, send it again"
        ),
    )
}

fn overloaded(timeout: Duration) -> TxnError {
    TxnError::not_committed(
        reason::OVERLOADED,
        format!(
            "the queue of transactions was full for {} ms; nothing was changed, send it again, \
             and less at a time",
            timeout.as_millis()
        ),
    )
}

/// A validated transaction in the queue.
struct Waiting {
    request: Box<TxnRequest>,
    /// The term named by the node that forwarded it, if any.
    term: Option<Term>,
    /// The size reserved in the inbox.
    bytes: usize,
    arrived: Instant,
    /// Whether a layer has queued it on its own.
    is_chore: bool,
    reply: Reply,
}

// It is moved through two queues and a batch.
const _: () = assert!(size_of::<Waiting>() <= 96);

/// The queue between the clients and the worker, which takes all entries at once.
///
/// A client reserves its bytes before it pushes, and the worker releases them after execution. The
/// flags share the queue's lock, so nothing is queued after `freeze(true)` or `close` returns.
struct Inbox {
    shared: Mutex<InboxState>,
    capacity: Semaphore,
    waker: AtomicWaker,
    idle: Notify,
    /// Set when the worker ends: `true` if it was asked to stop.
    ended: watch::Sender<Option<bool>>,
    capacity_bytes: usize,
    quota: WantedQuota,
    /// See [`turns`].
    share_percent: AtomicU32,
}

#[derive(Default)]
struct InboxState {
    queue: VecDeque<Waiting>,
    frozen: bool,
    stopping: bool,
    /// The merger has ended.
    closed: bool,
    /// Whether a transaction was pushed since the worker was last idle.
    busy: bool,
}

impl Inbox {
    fn new(capacity_bytes: usize) -> Self {
        Self {
            shared: Mutex::default(),
            capacity: Semaphore::new(capacity_bytes),
            waker: AtomicWaker::new(),
            idle: Notify::new(),
            ended: watch::Sender::new(None),
            capacity_bytes,
            quota: WantedQuota::default(),
            share_percent: AtomicU32::new(0),
        }
    }

    /// A transaction larger than the queue reserves the whole queue.
    fn permits(&self, bytes: usize) -> u32 {
        u32::try_from(bytes.min(self.capacity_bytes)).expect("the queue's bound fits 32 bits")
    }

    fn try_reserve(&self, bytes: usize) -> bool {
        let Ok(permit) = self.capacity.try_acquire_many(self.permits(bytes)) else {
            return false;
        };
        permit.forget();
        true
    }

    /// Waits for capacity. Returns `false` if the merger has ended.
    async fn reserve(&self, bytes: usize) -> bool {
        let Ok(permit) = self.capacity.acquire_many(self.permits(bytes)).await else {
            return false;
        };
        permit.forget();
        true
    }

    fn release(&self, bytes: usize) {
        self.capacity.add_permits(self.permits(bytes) as usize);
        debug_assert!(
            self.capacity.available_permits() <= self.capacity_bytes,
            "the bytes of a transaction are released once"
        );
    }

    /// Queues a transaction whose bytes are reserved. Releases them on failure.
    fn push(&self, waiting: Waiting) -> Result<(), TxnError> {
        let refused = {
            let mut shared = self.shared.lock();
            if shared.stopping || shared.closed {
                stopping()
            } else if shared.frozen {
                TxnError::not_committed(
                    reason::FROZEN,
                    "an operator or a shutdown has frozen this node's writes; nothing was \
                     changed, send it again later",
                )
            } else {
                shared.busy = true;
                shared.queue.push_back(waiting);
                drop(shared);
                self.waker.wake();
                return Ok(());
            }
        };
        self.release(waiting.bytes);
        Err(refused)
    }

    fn stop(&self) {
        self.shared.lock().stopping = true;
        self.waker.wake();
    }

    fn is_frozen(&self) -> bool {
        self.shared.lock().frozen
    }

    fn is_stopping(&self) -> bool {
        self.shared.lock().stopping
    }

    /// Registers the worker's waker. Call this before checking the queue.
    fn register(&self, waker: &Waker) {
        self.waker.register(waker);
    }

    /// Appends all waiting transactions to `queue` and returns whether there were any. If there
    /// were none and the worker has `nothing_else` to do, signals that it is idle.
    fn take(&self, queue: &mut VecDeque<Waiting>, nothing_else: bool) -> bool {
        let mut shared = self.shared.lock();
        if shared.queue.is_empty() {
            if nothing_else && shared.busy {
                shared.busy = false;
                drop(shared);
                self.idle.notify_waiters();
            }
            return false;
        }
        if queue.is_empty() {
            std::mem::swap(queue, &mut shared.queue);
        } else {
            queue.append(&mut shared.queue);
        }
        true
    }

    /// Rejects further pushes and returns the remaining transactions.
    fn close(&self) -> VecDeque<Waiting> {
        self.capacity.close();
        let mut shared = self.shared.lock();
        shared.closed = true;
        shared.busy = false;
        let left = std::mem::take(&mut shared.queue);
        let asked = shared.stopping;
        drop(shared);
        self.ended.send_replace(Some(asked));
        self.idle.notify_waiters();
        left
    }
}
