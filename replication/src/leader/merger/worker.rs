//! The merger's event loop. [`Worker::advance`] polls the inbox, leadership, proposal outcomes and
//! timers, and stages the next batch when it can.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use calamus_disk::clock::unslewed;
use calamus_disk::ids::{LogIndex, Term, TxnId};
use calamus_engine::misses::from_memory;
use calamus_engine::replica::Engine;
use calamus_engine::txn::BatchError;
use calamus_proto::v1::operation::Kind;
use calamus_proto::v1::{LayerOperation, Operation, TxnRequest, TxnResponse};
use futures::Stream;
use futures::future::BoxFuture;
use tokio::sync::oneshot;
use tokio::time::{Instant, Sleep, sleep};
use tokio_stream::wrappers::WatchStream;

use super::chain::{Chain, HeldAnswers, InFlight};
use super::loading::Loading;
use super::options::MergerOptions;
use super::quota::Quota;
use super::stage::{RunsOn, Shortage};
use super::times::BatchTimes;
use super::turns::Turns;
use super::{Answer, Inbox, Reply, Waiting, consensus_stopped, stopping};
use crate::consensus::{Consensus, Leadership, Proposed};
use crate::disk_reads;
use crate::error::{TxnError, reason};
use crate::layer::Layers;
use crate::leader::execute::batch_fault;
use crate::leader::layers::Hosted;
use crate::leader::sessions::Sessions;

/// How often the layers are asked for chores.
const CHORE_INTERVAL: Duration = Duration::from_millis(100);
/// The same while a layer is behind with its search. Writes have the merger in between.
const CATCH_UP_INTERVAL: Duration = Duration::from_millis(1);

enum Mode {
    /// This node does not lead.
    Following,
    /// The chain broke. Staging resumes once every batch has an outcome and `confirmed` has
    /// completed.
    Settling {
        confirmed: Option<BoxFuture<'static, ()>>,
    },
    /// Each batch is staged on top of the previous one.
    Staging,
}

/// Work that may need a blocking thread.
#[derive(Clone, Copy)]
enum Job {
    Batch(Term),
    /// Tells the layers that this node leads.
    Lead(Term),
    /// Asks the layers for chores.
    Chores,
}

pub(super) struct Worker {
    pub(super) engine: Engine,
    pub(super) consensus: Arc<dyn Consensus>,
    pub(super) options: MergerOptions,
    pub(super) inbox: Arc<Inbox>,
    pub(super) counters: Arc<Counters>,
    /// Transactions taken from the inbox, in arrival order.
    pub(super) queue: VecDeque<Waiting>,
    pub(super) chain: Chain,
    pub(super) confirm: HeldAnswers,
    /// The unslewed clock at the start.
    started: Duration,
    pub(super) layers: Hosted,
    /// When the layers are next asked for chores.
    chore_timer: Option<Pin<Box<Sleep>>>,
    /// Set while page versions use too much memory to begin a batch.
    memory: Option<BoxFuture<'static, Result<(), BatchError>>>,
    /// This many transactions at the head of the queue each need a batch of their own.
    pub(super) one_by_one: usize,
    /// Whether the transaction at the head of the queue turned out to need a blocking thread.
    pub(super) found_long: bool,
    pub(super) loading: Loading,
    /// A call of the layers that has missed. It runs again before any batch.
    missed_job: Option<Job>,
    /// The space shortage, if any. Refreshed for each batch.
    pub(super) shortage: Option<Shortage>,
    /// The limit of a record on disks with enough space, in bytes. Refreshed for each batch.
    pub(super) largest_record_bytes: usize,
    pub(super) quota: Quota,
    pub(super) turns: Turns,
    changes: WatchStream<Leadership>,
    leadership: Leadership,
    mode: Mode,
}

/// Closes the inbox even if the worker panics, so that no client waits forever.
struct CloseOnExit(Arc<Inbox>);

impl Drop for CloseOnExit {
    fn drop(&mut self) {
        drop(self.0.close());
    }
}

impl Worker {
    pub(super) fn new(
        engine: Engine,
        consensus: Arc<dyn Consensus>,
        options: MergerOptions,
        inbox: Arc<Inbox>,
        counters: Arc<Counters>,
        layers: Layers,
    ) -> Self {
        let changes = WatchStream::new(consensus.leadership());
        let layers = Hosted::new(
            Sessions::new(options.sessions, options.expiry_interval),
            layers,
        );
        Self {
            engine,
            consensus,
            options,
            inbox,
            counters,
            queue: VecDeque::new(),
            chain: Chain::default(),
            confirm: HeldAnswers::default(),
            started: unslewed(),
            layers,
            chore_timer: None,
            memory: None,
            one_by_one: 0,
            found_long: false,
            loading: Loading::default(),
            missed_job: None,
            shortage: None,
            largest_record_bytes: 0,
            quota: Quota::default(),
            turns: Turns::default(),
            changes,
            leadership: Leadership::Following {
                term: Term(0),
                leader: None,
            },
            mode: Mode::Following,
        }
    }

    /// Runs until the merger is stopped.
    pub(super) async fn run(mut self) {
        let _close = CloseOnExit(self.inbox.clone());
        while let Some(job) = poll_fn(|cx| self.poll(cx)).await {
            let span = tracing::Span::current();
            let run = move || {
                span.in_scope(|| self.run_job(job));
                self
            };
            self = disk_reads::blocking(run).await;
        }
        self.end();
        self.loading.finish().await;
    }

    fn run_job(&mut self, job: Job) {
        match job {
            Job::Batch(term) => self.stage_batch(term, RunsOn::BlockingThread),
            Job::Lead(term) => self.lead_layers(term),
            Job::Chores => self.start_chores(),
        }
    }

    /// Calls the layers on this thread. After a miss, a blocking thread repeats the call.
    fn call_layers(&mut self, job: Job) {
        if from_memory(|| self.run_job(job)).is_none() {
            self.missed_job = Some(job);
        }
    }

    /// Does all short work. Resolves to a job for a blocking thread, or to `None` to stop.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<Job>> {
        loop {
            self.inbox.register(cx.waker());
            if self.inbox.is_stopping() {
                return Poll::Ready(None);
            }
            if self.advance(cx) {
                continue;
            }
            if let Some(job) = self.missed_job.take() {
                return Poll::Ready(Some(job));
            }
            return match self.long_batch() {
                Some(term) => Poll::Ready(Some(Job::Batch(term))),
                None => Poll::Pending,
            };
        }
    }

    /// Polls every event source once. Returns whether it made progress, in which case it must be
    /// called again.
    pub(super) fn advance(&mut self, cx: &mut Context<'_>) -> bool {
        let idle = self.queue.is_empty() && self.chain.is_empty() && self.confirm.is_empty();
        let mut happened = self.inbox.take(&mut self.queue, idle);
        // Poll leadership after the inbox, so that the worker knows the term in which each
        // transaction was admitted.
        happened |= self.poll_leadership(cx);
        while let Some((batch, outcome)) = self.chain.poll_outcome(cx) {
            self.decided(batch, outcome);
            happened = true;
        }
        happened |= self.poll_settling(cx);
        happened |= self.poll_memory(cx);
        happened |= self.loading.poll(cx);
        happened |= self.poll_chores(cx);
        self.turns
            .set_share(self.inbox.share_percent.load(Ordering::Relaxed));
        self.turns.poll_rest(cx);
        happened |= self.stage();
        if let Some(unsent) = self.confirm.poll_round(cx) {
            self.layers.sessions().forget_answers(unsent);
            happened = true;
        }
        if let Some(term) = self.leadership.leading()
            && self.confirm.begin_round(&*self.consensus, term)
        {
            self.counters.confirm_rounds.add(1);
            happened = true;
        }
        let sent = self.confirm.send_ready();

        self.counters.answered_without_entry.add(sent);
        self.counters.in_flight.set(self.chain.len());
        self.counters.queued.set(self.queue.len());
        self.counters.held.set(self.confirm.held());
        let remembered = self.layers.sessions().remembered();
        self.counters.remembered.set(remembered);
        happened
    }

    /// The term in which batches may be staged now.
    pub(super) fn staging_term(&self) -> Option<Term> {
        let is_paused = self.memory.is_some() || self.missed_job.is_some();
        if !matches!(self.mode, Mode::Staging) || is_paused {
            return None;
        }
        self.leadership.leading()
    }

    /// Pauses staging until page versions have been evicted from memory.
    pub(super) fn wait_for_memory(&mut self) {
        let engine = self.engine.clone();
        self.memory = Some(Box::pin(async move {
            let waited = tokio::task::spawn_blocking(move || engine.wait_for_memory()).await;
            // A join error means that the runtime is shutting down, which ends this task too.
            waited.unwrap_or(Ok(()))
        }));
    }

    fn poll_memory(&mut self, cx: &mut Context<'_>) -> bool {
        let Some(memory) = &mut self.memory else {
            return false;
        };
        let Poll::Ready(waited) = memory.as_mut().poll(cx) else {
            return false;
        };
        self.memory = None;
        if let Err(error) = waited {
            self.refuse_queue(&batch_fault(error));
        }
        true
    }

    /// Queues what the layers want to do on their own, such as ending expired sessions and leases.
    fn poll_chores(&mut self, cx: &mut Context<'_>) -> bool {
        if self.staging_term().is_none() {
            self.chore_timer = None;
            return false;
        }
        let interval = self.options.expiry_interval.min(CHORE_INTERVAL);
        let timer = self
            .chore_timer
            .get_or_insert_with(|| Box::pin(self.consensus.chore_timer(interval)));
        if timer.as_mut().poll(cx).is_pending() {
            let may_have_more = self.layers.poll_chores(cx);
            if !may_have_more {
                return false;
            }
        }
        self.chore_timer = None;
        self.layers.poll_chores(cx);
        // A frozen node takes no renewals, so its leases must not age.
        if !self.inbox.is_frozen() {
            self.call_layers(Job::Chores);
        }
        true
    }

    fn start_chores(&mut self) {
        let now = Duration::from_micros(self.uptime_micros());
        let inbox = &self.inbox;
        let state = self.engine.read();
        let is_behind = self
            .layers
            .start_chores(&state, now, |operation| submit_chore(inbox, operation));
        if is_behind {
            self.chore_timer = Some(Box::pin(sleep(CATCH_UP_INTERVAL)));
        }
    }

    /// Microseconds since the merger started. Sessions, leases and keys expire by this clock, so no
    /// time service may speed it up.
    pub(super) fn uptime_micros(&self) -> u64 {
        #[cfg(test)]
        if let Some(uptime) = &self.options.uptime {
            return uptime.micros();
        }
        let uptime = unslewed().saturating_sub(self.started);
        u64::try_from(uptime.as_micros()).unwrap_or(u64::MAX)
    }

    fn poll_leadership(&mut self, cx: &mut Context<'_>) -> bool {
        let mut happened = false;
        while let Poll::Ready(change) = Pin::new(&mut self.changes).poll_next(cx) {
            let now = change.unwrap_or_else(|| Leadership::Stopped {
                why: "it was shut down".to_owned(),
            });
            let ended = matches!(now, Leadership::Stopped { .. });
            if now.leading() != self.leadership.leading() {
                self.leave_term(&now);
                if let Some(term) = now.leading() {
                    self.enter_term(term);
                }
            }
            happened |= now != self.leadership;
            self.leadership = now;
            if ended {
                break;
            }
        }
        let cannot_run = self.leadership.leading().is_none() && !self.queue.is_empty();
        if cannot_run && !self.is_about_to_lead() {
            self.refuse_queue(&not_leading(&self.leadership));
            happened = true;
        }
        happened
    }

    /// Whether this node already leads, although the worker has not been notified yet. A watch
    /// channel stores its value before it notifies, and transactions can be admitted in between.
    fn is_about_to_lead(&self) -> bool {
        if matches!(self.leadership, Leadership::Stopped { .. }) {
            return false;
        }
        self.consensus.leadership().borrow().leading().is_some()
    }

    fn leave_term(&mut self, now: &Leadership) {
        if self.leadership.leading().is_none() {
            return;
        }
        // Batches in flight may still commit, so their clients keep waiting for the outcome.
        self.drop_staged();
        self.layers.follow();
        self.missed_job = None;
        self.mode = Mode::Following;
        let unsent = self.confirm.fail_all(&not_leading(now));
        self.layers.sessions().forget_answers(unsent);
        if !self.chain.is_empty() {
            self.counters.broken_chains.add(1);
        }
    }

    fn drop_staged(&mut self) {
        // Avoid a needless call: it blocks while a long frame is applied, which has dropped the
        // staged state already.
        if self.engine.staged().batches > 0 {
            self.engine.drop_staged();
        }
        self.layers.forget();
    }

    fn lead_layers(&mut self, term: Term) {
        let now = Duration::from_micros(self.uptime_micros());
        let previous_term = term_before(&self.engine, term);
        self.layers
            .lead(term, previous_term, &self.engine.read(), now);
        // The first chores do not wait, so that even a short term passes on what the layers have
        // counted.
        self.chore_timer = Some(Box::pin(sleep(Duration::ZERO)));
    }

    fn enter_term(&mut self, term: Term) {
        self.drop_staged();
        self.call_layers(Job::Lead(term));
        if self.chain.newest(term).is_some() {
            // This node led the same term before, and some of those batches have no outcome yet.
            self.mode = Mode::Settling { confirmed: None };
        } else {
            self.begin_chain(term);
        }
    }

    /// Starts staging from the applied state.
    fn begin_chain(&mut self, term: Term) {
        self.chain.begin(term);
        self.mode = Mode::Staging;
    }

    pub(super) fn has_applied(&self, txn: TxnId) -> bool {
        self.engine.applied().txn_id >= txn
    }
    /// Handles the outcome of a batch and answers its clients.
    fn decided(&mut self, batch: InFlight, outcome: Proposed) {
        let sync_time = || match outcome {
            Proposed::Applied { log_id, .. } => self.consensus.sync_time(log_id),
            _ => None,
        };
        let times = &self.counters.times;
        times.record(batch.moments, batch.answers.len(), batch.bytes, sync_time);

        let error = match outcome {
            Proposed::Applied { void: false, .. } => {
                debug_assert!(
                    batch
                        .answers
                        .last()
                        .is_none_or(|(_, last)| self.has_applied(TxnId(last.txn_id))),
                    "a commit is reported only once it is applied"
                );
                self.chain.end_probation();
                self.confirm.applied(batch.number);
                self.counters.committed.add(batch.answers.len());
                for (reply, response) in batch.answers {
                    let _ = reply.send(Ok(response));
                }
                return;
            }
            Proposed::Applied { void: true, log_id } => {
                self.counters.void_batches.add(1);
                TxnError::not_committed(
                    reason::VOID,
                    format!(
                        "the record of the transaction at log id {log_id} did not build on the \
                         committed state and changed nothing on any node; send it again"
                    ),
                )
            }
            Proposed::Refused { why } => {
                self.counters.refused_batches.add(1);
                TxnError::not_committed(
                    reason::REFUSED,
                    format!(
                        "the leader refused the transaction before it was in the log: {why}; send \
                         it again"
                    ),
                )
                .with_leader(self.leadership.leader())
            }
            Proposed::Unknown { why } => {
                self.counters.unknown_batches.add(1);
                TxnError::unknown(
                    reason::LEADER_LOST,
                    format!(
                        "the transaction was in the log of a leader that was lost, or may have \
                         been: {why}; whether it is committed is not known: read to find out"
                    ),
                )
                .with_leader(self.leadership.leader())
            }
        };
        let unsent = self.confirm.not_applied(batch.number);
        self.layers.sessions().forget_answers(unsent);
        send_all(batch.answers, &error);
        if self.leadership.leading() == Some(batch.term) {
            self.break_chain();
        }
    }

    /// Drops the staged state after a batch was not applied, because all later batches build on it.
    fn break_chain(&mut self) {
        let fail_points = self.options.fail_points();
        if !matches!(self.mode, Mode::Staging) || fail_points.is_set("staged_kept_after_refusal") {
            return;
        }
        self.drop_staged();
        self.counters.broken_chains.add(1);
        self.mode = Mode::Settling { confirmed: None };
    }

    fn poll_settling(&mut self, cx: &mut Context<'_>) -> bool {
        let Mode::Settling { confirmed } = &mut self.mode else {
            return false;
        };
        let Some(term) = self.leadership.leading() else {
            return false;
        };
        if self.chain.newest(term).is_some() {
            return false;
        }
        let confirmed = confirmed.get_or_insert_with(|| {
            let consensus = self.consensus.clone();
            let pause = self.options.settle_pause;
            Box::pin(async move {
                while let Err(error) = confirm_applied(&*consensus, term).await {
                    tracing::debug!(%error, "no quorum round after a refusal");
                    tokio::time::sleep(pause).await;
                }
            })
        });
        if confirmed.as_mut().poll(cx).is_pending() {
            return false;
        }
        self.begin_chain(term);
        true
    }

    /// Fails all queued transactions.
    pub(super) fn refuse_queue(&mut self, error: &TxnError) {
        self.one_by_one = 0;
        self.loading.forget_queue();
        for waiting in self.queue.drain(..) {
            self.inbox.release(waiting.bytes);
            let _ = waiting.reply.send(Err(error.clone()));
        }
    }

    fn end(&mut self) {
        self.queue.extend(self.inbox.close());
        self.refuse_queue(&stopping());
        let _ = self.confirm.fail_all(&stopping());
        let unknown = TxnError::unknown(
            reason::STOPPING,
            "the node was stopped while the transaction was in its log; whether it is committed \
             is not known: read to find out",
        );
        for batch in self.chain.abandon() {
            send_all(batch.answers, &unknown);
        }
    }
}

/// Queues a layer's own request. A refusal drops the reply, and the layer is asked again later.
fn submit_chore(inbox: &Inbox, operation: LayerOperation) -> oneshot::Receiver<Answer> {
    let operations = vec![Operation {
        kind: Some(Kind::Layer(operation)),
    }];
    let request = TxnRequest {
        operations,
        ..TxnRequest::default()
    };
    let (reply, answer) = oneshot::channel();
    let _ = inbox.push(Waiting {
        request: Box::new(request),
        term: None,
        bytes: 0,
        arrived: Instant::now(),
        is_chore: true,
        reply,
    });
    answer
}

/// The term of the last applied entry before those of `term`; `None` if no such entry exists, or if
/// it was purged.
pub(super) fn term_before(engine: &Engine, term: Term) -> Option<Term> {
    let applied = engine.applied().log_id?;
    // Terms never fall along the log, so a binary search finds where `term` begins.
    let mut begins = 0;
    let mut end = applied.index.0 + 1;
    while begins < end {
        let middle = begins.midpoint(end);
        let entry = engine.log_id(LogIndex(middle));
        if entry.is_some_and(|entry| entry.term >= term) {
            end = middle;
        } else {
            begins = middle + 1;
        }
    }
    let index = LogIndex(begins.checked_sub(1)?);
    let entry = engine.log_id(index).or(engine.log_state().last_purged)?;
    (entry.index == index && entry.term < term).then_some(entry.term)
}

async fn confirm_applied(
    consensus: &dyn Consensus,
    term: Term,
) -> Result<(), crate::consensus::ReadIndexError> {
    let log_id = consensus.read_index(Some(term)).await?;
    consensus.wait_applied(log_id).await
}

fn send_all(answers: Vec<(Reply, TxnResponse)>, error: &TxnError) {
    for (reply, _) in answers {
        let _ = reply.send(Err(error.clone()));
    }
}

fn not_leading(leadership: &Leadership) -> TxnError {
    match leadership {
        Leadership::Stopped { why } => consensus_stopped(why),
        Leadership::Following { .. } | Leadership::Leading { .. } => {
            TxnError::not_leader(leadership.leader())
        }
    }
}

macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// The merger's counters since it started, and its current queue lengths.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct MergerStats {
            $($(#[$doc])* pub $name: u64,)*
        }

        #[derive(Default, Debug)]
        pub(super) struct Counters {
            $(pub(super) $name: Counter,)*
            pub(super) times: BatchTimes,
            #[cfg(test)]
            pub(super) prefetched_keys: Counter,
        }

        impl Counters {
            pub(super) fn read(&self) -> MergerStats {
                MergerStats { $($name: self.$name.0.load(Ordering::Relaxed),)* }
            }
        }
    };
}

counters! {
    /// Batches proposed.
    batches,
    /// Bytes of their records.
    record_bytes,
    /// Transactions that were committed with a txn id.
    committed,
    /// Transactions answered without a log entry.
    answered_without_entry,
    /// Batches refused before they were appended.
    refused_batches,
    /// Transactions refused because disks are short of space.
    refused_for_space,
    /// Sessions that expired.
    expired_sessions,
    /// Batches whose record was void.
    void_batches,
    /// Batches whose outcome stayed unknown.
    unknown_batches,
    /// Restarts from the applied state, after staged batches were dropped.
    broken_chains,
    /// Quorum rounds for read-only answers.
    confirm_rounds,
    /// Batches in flight now.
    in_flight,
    /// Transactions currently queued.
    queued,
    /// Read-only answers that currently await confirmation.
    held,
    /// Read-only answers currently remembered for session retries.
    remembered,
}

#[derive(Default, Debug)]
pub(super) struct Counter(AtomicU64);

impl Counter {
    pub(super) fn add(&self, amount: usize) {
        self.0.fetch_add(amount as u64, Ordering::Relaxed);
    }

    #[cfg(test)]
    pub(super) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
    pub(super) fn set(&self, value: usize) {
        self.0.store(value as u64, Ordering::Relaxed);
    }
}
