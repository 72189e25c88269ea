//! Builds one batch: takes transactions from the queue, executes them, seals the record and
//! proposes it.
//!
//! A short batch (a few puts and gets) runs directly on the runtime. Any other batch moves to a
//! blocking thread together with the worker, so that it does not delay heartbeats. A transaction
//! that only turns out to be long during execution, because of the stored values, is rolled back
//! and runs again on that thread. The runtime never waits for the disk: see `loading`.

use std::time::Duration;

use calamus_disk::ids::{Term, TxnId};
use calamus_engine::misses::{Misses, has_missed, without_disk};
use calamus_engine::replica::{Footprint, SpaceLevel};
use calamus_engine::txn::{Batch, BatchError};
use calamus_proto::v1::{Outcome, TxnResponse};
use prost::Message;
use tokio::time::Instant;

use super::chain::{BatchNumber, Held, InFlight};
use super::prefetch::GROUP_TXNS;
use super::times::Moments;
use super::worker::Worker;
use super::{Answer, Reply, Waiting, other_term};
use crate::consensus::{CATALOG_RECORD_BYTES, MANY_PAGES};
use crate::error::{TxnError, reason};
use crate::leader::execute::{self, Limits, RunError, batch_fault, batch_run_error};
use crate::leader::sessions::{self, Permit, SessionTxn, Verdict};

/// Requests of this total size execute in about a quarter of a millisecond.
const SHORT_BATCH_BYTES: usize = 256 << 10;
/// So do this many guards and operations.
const SHORT_BATCH_STEPS: usize = 512;

/// How much a transaction may read in a short batch, in bytes.
const SHORT_RESULT_BYTES: usize = 256 << 10;

/// Where a batch is executed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RunsOn {
    /// A thread shared with other tasks. The batch must be short.
    Runtime,
    /// A dedicated thread. The batch may take long.
    BlockingThread,
}

/// Runs `work`. Unless it `may_wait` for the disk, it may have misses.
fn attempt<T>(may_wait: bool, work: impl FnOnce() -> T) -> (T, Option<Misses>) {
    if may_wait {
        (work(), None)
    } else {
        without_disk(work)
    }
}

/// A transaction in the open batch, with its provisional answer.
struct BatchTxn {
    /// The request is kept, because it must run again if the sealed batch is too large.
    waiting: Waiting,
    answer: Answer,
    /// Whether it changed something.
    changed: bool,
    /// The size of its results, in bytes.
    result_bytes: usize,
    /// The session and sequence number, if any.
    copy: Option<SessionTxn>,
    /// The session's permission, if this copy was executed.
    permit: Option<Permit>,
    /// Whether this reports on an earlier copy or on a session. If the staged state is lost, the
    /// outcome is unknown.
    repeated: bool,
}

impl BatchTxn {
    /// A read-only transaction without a session.
    fn unchanged(waiting: Waiting, answer: Answer) -> Self {
        let result_bytes = answer.as_ref().map_or(0, Message::encoded_len);
        Self {
            waiting,
            answer,
            changed: false,
            result_bytes,
            copy: None,
            permit: None,
            repeated: false,
        }
    }
}

/// The transactions of an open batch, in the order in which they ran.
#[derive(Default)]
pub(super) struct BatchAnswers {
    began: Option<Instant>,
    /// The time of the record.
    wall_micros: u64,
    ran: Vec<BatchTxn>,
    /// Bytes of the requests that were rejected or cancelled, and so do not depend on the batch.
    done_bytes: usize,
    /// Bytes of the requests that ran.
    taken_bytes: usize,
    /// Bytes of their results.
    result_bytes: usize,
}

impl BatchAnswers {
    fn push(&mut self, ran: BatchTxn) {
        self.taken_bytes += ran.waiting.bytes;
        self.result_bytes += ran.result_bytes;
        self.ran.push(ran);
    }

    /// Records that the session of a transaction cannot be read. After a miss, it returns the
    /// transaction instead.
    fn session_failed(&mut self, waiting: Waiting, error: TxnError) -> Option<Waiting> {
        if has_missed() {
            return Some(waiting);
        }
        self.push(BatchTxn::unchanged(waiting, Err(error)));
        None
    }

    fn bytes(&self) -> usize {
        self.done_bytes + self.taken_bytes
    }

    /// The moments of a batch that is proposed now.
    fn moments(&self) -> Moments {
        let proposed = Instant::now();
        let began = self.began.unwrap_or(proposed);
        Moments {
            arrived: self
                .ran
                .first()
                .map_or(began, |first| first.waiting.arrived),
            began,
            proposed,
        }
    }
}

impl Worker {
    /// Stages and proposes the next batch if it is short and may begin. Returns whether it did.
    pub(super) fn stage(&mut self) -> bool {
        let Some(term) = self.may_stage() else {
            return false;
        };
        if !self.next_is_short() {
            return false;
        }
        self.stage_batch(term, RunsOn::Runtime);
        true
    }

    /// Returns the term if the next batch may begin but needs a blocking thread.
    pub(super) fn long_batch(&self) -> Option<Term> {
        let term = self.may_stage()?;
        if self.next_is_short() {
            return None;
        }
        Some(term)
    }

    /// Returns the term if there is work and the pipeline has capacity.
    fn may_stage(&self) -> Option<Term> {
        let term = self.staging_term()?;
        if self.queue.is_empty() || self.turns.is_resting() || self.loading.is_running() {
            return None;
        }
        let options = &self.options;
        let batches = self.turns.pipeline_batches(options.pipeline_batches);
        if !self
            .chain
            .has_capacity(term, batches, options.pipeline_bytes)
        {
            return None;
        }
        if self.confirm.held_bytes() >= options.held_result_bytes {
            return None;
        }
        if !self.has_space_to_pipeline() {
            return None;
        }
        Some(term)
    }

    /// Whether the queued transactions are expected to run in well under a millisecond.
    fn next_is_short(&self) -> bool {
        if self.found_long {
            return false;
        }
        let mut bytes = 0;
        let mut steps = 0;
        for waiting in &self.queue {
            if self.turns.is_over(steps, bytes) {
                break;
            }
            bytes += waiting.bytes;
            steps += execute::steps(&waiting.request);
            let is_too_much = bytes > SHORT_BATCH_BYTES || steps > SHORT_BATCH_STEPS;
            if is_too_much || !execute::is_short(&waiting.request) {
                return false;
            }
        }
        true
    }

    /// Stages and proposes one batch, or probes its transactions if pages are missing.
    pub(super) fn stage_batch(&mut self, term: Term, runs_on: RunsOn) {
        let fail_points = self.options.fail_points();
        assert!(!fail_points.is_set("merger_panics"), "an injected fault");
        assert_eq!(
            self.staging_term(),
            Some(term),
            "only a confirmed leader with an unbroken chain stages"
        );
        let is_head_long = std::mem::take(&mut self.found_long);
        let has_thread = runs_on == RunsOn::BlockingThread;
        let (begun, misses) = attempt(has_thread, || self.engine.try_begin_boxed_batch());
        if misses.is_some() {
            // The first batch of a leader reads the allocation bitmaps.
            self.found_long = true;
            return;
        }
        let mut batch = match begun {
            Ok(Some(batch)) => batch,
            Ok(None) => return self.wait_for_memory(),
            Err(error) => return self.refuse_queue(&batch_fault(error)),
        };

        // The measurement comes first, because it may find a smaller disk and so lower the limit.
        self.shortage = Shortage::measure(self);
        self.limit_record(&mut batch);
        self.quota.refresh(&self.inbox.quota);
        self.layers.begin_batch(&batch);
        let now = Duration::from_micros(self.uptime_micros());
        let wall_micros = self.options.clock.micros();
        let must_probe = self.loading.must_probe();
        let is_short = must_probe || !has_thread;
        self.layers.describe_batch(now, wall_micros, is_short);
        self.layers.setting().quota_bytes = self.quota.max_bytes;
        if must_probe {
            return self.probe(&mut batch);
        }

        let began = Instant::now();
        let mut answers = BatchAnswers {
            began: Some(began),
            wall_micros,
            ..BatchAnswers::default()
        };
        self.layers.sessions().store_late(&mut batch);

        let queued = self.queue.len();
        let is_turn_over = self.fill(term, &mut batch, runs_on, is_head_long, &mut answers);
        self.propose(term, batch, runs_on, answers);
        let taken = queued - self.queue.len();
        self.loading.probed = self.loading.probed.saturating_sub(taken);
        let has_backlog = is_turn_over && !self.queue.is_empty();
        self.turns.end_batch(began, has_backlog);
    }

    /// Executes queued transactions until the batch must end. Returns whether its turn is over.
    fn fill(
        &mut self,
        term: Term,
        batch: &mut Batch,
        runs_on: RunsOn,
        is_head_long: bool,
        answers: &mut BatchAnswers,
    ) -> bool {
        let fail_points = self.options.fail_points();
        let are_probed = self.loading.probed > 0;
        let most = if are_probed {
            self.loading.probed
        } else {
            usize::MAX
        };
        let expected = self.queue.len().min(SHORT_BATCH_STEPS);
        if expected > 1 {
            batch.reserve(expected);
            answers.ran.reserve(expected);
        }

        let mut taken = 0;
        let mut steps = 0;
        let mut is_turn_over = false;
        while !is_turn_over && taken < most {
            if taken % GROUP_TXNS == 0 {
                self.prefetch_group(batch);
            }
            let Some(waiting) = self.queue.pop_front() else {
                break;
            };
            taken += 1;
            steps += execute::steps(&waiting.request);
            is_turn_over = self.turns.is_over(steps, answers.bytes() + waiting.bytes);
            let names_other_term = waiting.term.is_some_and(|named| named != term);
            if names_other_term && !fail_points.is_set("forwarded_copy_in_later_term") {
                answers.done_bytes += waiting.bytes;
                let _ = waiting.reply.send(Err(other_term(waiting.term, term)));
                continue;
            }

            // A probe finds few of the pages of these, and a miss would waste their work.
            let needs_no_probe = waiting.is_chore
                || (is_head_long && taken == 1)
                || sessions::is_session_operation(&waiting.request);
            let may_wait = runs_on == RunsOn::BlockingThread && (are_probed || needs_no_probe);
            let (later, misses) =
                attempt(may_wait, || self.execute(batch, waiting, runs_on, answers));
            if let Some(later) = later {
                debug_assert!(
                    misses.is_some() || self.found_long || !batch.is_empty(),
                    "a transaction that returns to the queue has a better chance in the next batch"
                );
                self.queue.push_front(later);
                if let Some(misses) = misses {
                    self.note_misses(misses);
                }
                break;
            }
            if self.is_full(batch, answers) {
                break;
            }
        }
        is_turn_over
    }

    /// Whether the batch is large enough, or so close to the record limit that the next transaction
    /// is unlikely to fit.
    fn is_full(&self, batch: &Batch, answers: &BatchAnswers) -> bool {
        let must_run_alone = self.one_by_one > 0 && !answers.ran.is_empty();
        answers.bytes() >= self.options.batch_bytes
            || answers.result_bytes + self.layers.checked_bytes >= self.options.limits.result_bytes
            || batch.record_bytes_bound() >= self.options.record_bytes / 4 * 3
            || batch.has_skipped_txn_ids()
            || must_run_alone
    }

    /// Executes a transaction in the batch. Returns it if it must wait for the next batch.
    pub(super) fn execute(
        &mut self,
        batch: &mut Batch,
        waiting: Waiting,
        runs_on: RunsOn,
        answers: &mut BatchAnswers,
    ) -> Option<Waiting> {
        if waiting.reply.is_closed() {
            // The client has disconnected or timed out, and already treats the outcome as unknown.
            answers.done_bytes += waiting.bytes;
            return None;
        }
        if let Some(session) = waiting.request.session
            && let Err(error) = self.layers.sessions().wake(batch, session)
        {
            return answers.session_failed(waiting, error.into());
        }
        if !batch.is_empty()
            && batch.record_bytes_bound() + waiting.bytes > self.options.record_bytes
        {
            return Some(waiting);
        }

        let permit = match waiting.request.session {
            None => None,
            Some(session) => {
                let now = self.uptime_micros();
                let sessions = self.layers.sessions();
                match sessions.decide(batch, &waiting.request, session, now) {
                    Ok(Verdict::Run(permit)) => Some(permit),
                    Ok(Verdict::Answer(answer)) => {
                        let copy = SessionTxn::from(session);
                        // A retryable error concerns only this copy, so it holds even without
                        // confirmation.
                        let repeated = !answer.as_ref().is_err_and(|error| error.retryable);
                        answers.push(BatchTxn {
                            copy: Some(copy),
                            repeated,
                            ..BatchTxn::unchanged(waiting, answer)
                        });
                        return None;
                    }
                    Err(error) => return answers.session_failed(waiting, error.into()),
                }
            }
        };
        let later = self.run_permitted(batch, waiting, permit, runs_on, answers);
        // A transaction that was kept has said so.
        self.layers.end_txn(false);
        later
    }

    /// Runs a transaction that has passed the session check. Returns it if it must wait for the
    /// next batch.
    fn run_permitted(
        &mut self,
        batch: &mut Batch,
        waiting: Waiting,
        permit: Option<Permit>,
        runs_on: RunsOn,
        answers: &mut BatchAnswers,
    ) -> Option<Waiting> {
        let copy = permit.as_ref().map(|permit| permit.copy);
        let mut limits = self.options.limits;
        if runs_on == RunsOn::Runtime {
            limits.result_bytes = limits.result_bytes.min(SHORT_RESULT_BYTES);
        }
        let ran = execute::run_with(batch, &waiting.request, &limits, Some(&mut self.layers));
        if ran.is_ok() {
            // A miss during sealing would cost the whole batch.
            batch.read_freed_ahead(MANY_PAGES as usize);
        }
        let executed = match ran {
            Ok(_) if has_missed() => {
                batch.rollback_txn();
                return Some(waiting);
            }
            Ok(_) if runs_on == RunsOn::Runtime && batch.pages_freed() > MANY_PAGES => {
                batch.rollback_txn();
                self.found_long = true;
                return Some(waiting);
            }
            Ok(executed) => executed,
            Err(RunError::Failed(error)) if self.needs_blocking_thread(&error, &limits) => {
                self.found_long = true;
                return Some(waiting);
            }
            Err(error) => {
                return self.txn_failed(batch, waiting, permit.as_ref(), error, answers);
            }
        };

        // Check before storing the outcome, so that a delete in a session still counts as a delete.
        let footprint = batch.footprint();
        let changes = footprint != Footprint::Nothing;
        let only_deletes = self.shortage.is_some()
            && execute::only_deletes(&waiting.request, executed.guards_held);
        let footprint = if changes && (only_deletes || self.layers.frees_space()) {
            Footprint::Deletes
        } else {
            footprint
        };
        if let Some(shortage) = &self.shortage
            && let Err(error) = shortage.admit(footprint)
        {
            let is_marked = execute::is_marked(&waiting.request, executed.guards_held);
            if !is_marked || !self.has_space_for_catalog_change() {
                batch.rollback_txn();
                self.counters.refused_for_space.add(1);
                return self.refuse(waiting, permit.as_ref(), error, answers);
            }
            batch.lower_record_limit(CATALOG_RECORD_BYTES);
        }
        let spent_until = self.quota.spent_until;
        if changes
            && self.quota.is_set()
            && let Err(error) = self.charge_quota(batch, &waiting, executed.guards_held)
        {
            batch.rollback_txn();
            return self.refuse(waiting, permit.as_ref(), error, answers);
        }

        let response = TxnResponse {
            outcome: Outcome::Committed.into(),
            guards_held: executed.guards_held,
            txn_id: if changes {
                batch.builds_on().0 + batch.txns() + 1
            } else {
                0
            },
            results: executed.results,
            timeline: batch.timeline().0,
            results_dropped: false,
        };
        if changes
            && let Some(permit) = &permit
            && let Err(error) = self.store_outcome(batch, permit, &response)
        {
            batch.rollback_txn();
            self.quota.spent_until = spent_until;
            self.layers.sessions().not_stored(permit);
            return self.txn_failed(batch, waiting, Some(permit), error, answers);
        }

        let txn_id = batch.commit_txn();
        self.layers.end_txn(true);
        let expired = std::mem::take(&mut self.layers.sessions().just_expired);
        if expired > 0 {
            self.counters.expired_sessions.add(expired);
        }
        assert_eq!(
            txn_id.map_or(0, |id| id.0),
            response.txn_id,
            "the response has the assigned txn id"
        );

        let answer = Ok(response);
        let result_bytes = executed.result_bytes;
        if !changes {
            self.remember(permit.as_ref(), &answer);
        }
        let repeated = sessions::is_session_operation(&waiting.request);
        answers.push(BatchTxn {
            waiting,
            answer,
            changed: changes,
            result_bytes,
            copy,
            permit,
            repeated,
        });
        None
    }

    /// Whether a transaction that ran with `limits` failed only because its batch must be short.
    fn needs_blocking_thread(&self, error: &TxnError, limits: &Limits) -> bool {
        let limit_was_lowered = limits.result_bytes < self.options.limits.result_bytes;
        let hit_lowered_limit = limit_was_lowered && error.reason == reason::RESULT_TOO_LARGE;
        self.layers.takes_long() || hit_lowered_limit
    }

    /// Stores the outcome of a session transaction, as part of that transaction.
    fn store_outcome(
        &mut self,
        batch: &mut Batch,
        permit: &Permit,
        answer: &TxnResponse,
    ) -> Result<(), RunError> {
        let alone = batch.is_empty();
        let late = self
            .options
            .fail_points()
            .is_set("session_result_not_in_batch");
        let sessions = self.layers.sessions();
        sessions
            .store(batch, permit, answer, !late)
            .map_err(batch_run_error)?;
        if !alone {
            batch.check_record_bound().map_err(batch_run_error)?;
        }
        Ok(())
    }

    /// Records the error of a transaction that was rolled back. Returns the transaction instead if
    /// it has missed, or may fit in a batch of its own.
    fn txn_failed(
        &mut self,
        batch: &Batch,
        waiting: Waiting,
        permit: Option<&Permit>,
        error: RunError,
        answers: &mut BatchAnswers,
    ) -> Option<Waiting> {
        let may_fit_alone = !batch.is_empty() && matches!(error, RunError::TooLarge(_));
        if may_fit_alone || has_missed() {
            return Some(waiting);
        }
        let answer = Err(error.into_error());
        self.remember(permit, &answer);
        let copy = permit.map(|permit| permit.copy);
        let permit = permit.copied();
        let repeated = sessions::is_session_operation(&waiting.request);
        answers.push(BatchTxn {
            copy,
            permit,
            repeated,
            ..BatchTxn::unchanged(waiting, answer)
        });
        None
    }

    fn remember(&mut self, permit: Option<&Permit>, answer: &Answer) {
        if let Some(permit) = permit {
            self.layers.sessions().remember(permit, answer);
        }
    }

    /// Rejects a transaction that was rolled back for lack of space, or for a quota.
    fn refuse(
        &mut self,
        waiting: Waiting,
        permit: Option<&Permit>,
        error: TxnError,
        answers: &mut BatchAnswers,
    ) -> Option<Waiting> {
        // The error reveals no staged data, so it needs no confirmation.
        answers.done_bytes += waiting.bytes;
        let answer = Err(error);
        self.remember(permit, &answer);
        let _ = waiting.reply.send(answer);
        None
    }

    /// Seals the batch and proposes its record, unless it changed nothing.
    pub(super) fn propose(
        &mut self,
        term: Term,
        batch: Box<Batch>,
        runs_on: RunsOn,
        answers: BatchAnswers,
    ) {
        let last_txn = TxnId(batch.builds_on().0 + batch.txns());
        let may_wait = runs_on == RunsOn::BlockingThread;
        let (sealed, misses) = attempt(may_wait, || batch.seal_boxed(answers.wall_micros));
        if let Some(misses) = misses {
            if sealed.is_err() {
                self.layers.forget_open_batch();
                self.forget_answers(&answers);
                self.requeue(answers);
                return self.note_misses(misses);
            }
            // Only the compaction of the file has missed. It continues in the next batch.
            self.load_for_compaction(misses.pages);
        }
        self.layers.staged(last_txn);
        let staged = match sealed {
            Err(BatchError::TooLarge { .. }) if answers.ran.len() > 1 => {
                self.forget_batch(&answers);
                return self.run_one_by_one(answers);
            }
            staged => staged,
        };
        self.inbox.release(answers.bytes());
        self.one_by_one = self.one_by_one.saturating_sub(answers.ran.len());
        match staged {
            Ok(Some(staged)) => {
                let number = self.chain.next_number();
                let bytes = staged.payload.bytes().len();
                let moments = answers.moments();
                let outcome = self.consensus.propose(term, staged.payload);
                let changed = self.hold_unchanged(Some(number), last_txn, answers);
                debug_assert!(
                    changed.is_sorted_by(|(_, one), (_, next)| one.txn_id < next.txn_id)
                        && changed
                            .last()
                            .is_none_or(|(_, last)| last.txn_id <= last_txn.0),
                    "the commits of a batch have rising txn ids, up to its last"
                );
                self.chain.push(InFlight {
                    number,
                    term,
                    bytes,
                    moments,
                    answers: changed,
                    outcome,
                });
                self.counters.batches.add(1);
                self.counters.record_bytes.add(bytes);
            }
            Ok(None) => {
                let changed = self.hold_unchanged(self.chain.newest(term), last_txn, answers);
                assert!(
                    changed.is_empty(),
                    "a batch without a record has changed nothing"
                );
            }
            Err(error) => {
                self.forget_batch(&answers);
                self.fail(answers, self.seal_fault(error));
            }
        }
    }

    /// Discards what the layers know of a batch that could not be sealed.
    fn forget_batch(&mut self, answers: &BatchAnswers) {
        self.layers.forget();
        self.forget_answers(answers);
    }

    fn forget_answers(&mut self, answers: &BatchAnswers) {
        let first = answers.ran.iter().filter(|ran| !ran.repeated);
        self.layers
            .sessions()
            .forget_answers(first.filter_map(|ran| ran.copy));
    }

    /// Fails every transaction of a batch that could not be sealed. A final error is remembered, so
    /// that a duplicate does not run after the client was told that nothing was committed.
    fn fail(&mut self, answers: BatchAnswers, error: TxnError) {
        let answer = Err(error);
        for ran in answers.ran {
            self.remember(ran.permit.as_ref(), &answer);
            let _ = ran.waiting.reply.send(answer.clone());
        }
    }

    /// Holds the read-only answers for confirmation, and returns the others. They may have seen
    /// the transactions up to `last_txn`.
    fn hold_unchanged(
        &mut self,
        saw: Option<BatchNumber>,
        last_txn: TxnId,
        answers: BatchAnswers,
    ) -> Vec<(Reply, TxnResponse)> {
        let mut changed = Vec::with_capacity(answers.ran.len());
        let mut unchanged = Vec::new();
        let mut held_bytes = 0;
        let skip_confirmation = self
            .options
            .fail_points()
            .is_set("failed_guard_from_staged_state");
        for BatchTxn {
            waiting,
            answer,
            changed: has_changed,
            result_bytes,
            copy,
            repeated,
            ..
        } in answers.ran
        {
            match answer {
                Ok(response) if has_changed => changed.push((waiting.reply, response)),
                answer if skip_confirmation => {
                    let _ = waiting.reply.send(answer);
                }
                answer => {
                    held_bytes += result_bytes;
                    unchanged.push(Held {
                        reply: waiting.reply,
                        answer,
                        copy,
                        repeated,
                    });
                }
            }
        }
        debug_assert!(
            saw.is_some()
                || unchanged.is_empty()
                || self.has_applied(last_txn)
                || self
                    .options
                    .fail_points()
                    .is_set("staged_kept_after_refusal"),
            "an answer that waits for no batch has seen only applied transactions"
        );
        self.confirm.hold(saw, held_bytes, unchanged);
        changed
    }

    /// Requeues the transactions of a batch whose record exceeded its estimate. Nothing was
    /// proposed or answered yet. Each runs in a batch of its own, so only a transaction that is too
    /// large by itself is rejected.
    fn run_one_by_one(&mut self, answers: BatchAnswers) {
        self.one_by_one = answers.ran.len();
        self.requeue(answers);
    }

    /// Returns the transactions of a batch to the head of the queue, in their order.
    fn requeue(&mut self, answers: BatchAnswers) {
        self.quota.refund_batch();
        self.inbox.release(answers.done_bytes);
        for ran in answers.ran.into_iter().rev() {
            self.queue.push_front(ran.waiting);
        }
    }
}

/// A space shortage on this node or in the quorum, with the error for the transactions that it
/// excludes.
pub(super) struct Shortage {
    level: SpaceLevel,
    error: TxnError,
}

impl Shortage {
    /// Checks the local disk, allowing for the records in flight, and the levels that peers have
    /// reported.
    fn measure(worker: &Worker) -> Option<Self> {
        let in_flight = worker.chain.bytes() as u64;
        let own = worker.engine.short_of_space(in_flight);
        let quorum = worker.consensus.quorum_space();
        match own {
            Some(own) if own.level >= quorum.level => Some(Self {
                level: own.level,
                error: TxnError::invalid(reason::DISK_FULL, own.to_string()),
            }),
            _ if quorum.level == SpaceLevel::Normal => None,
            _ => {
                let message = format!(
                    "the disk of {} is short of space ({}), and no quorum is without it. Nothing \
                     was changed. Free space on that file system, or delete data; `calamus \
                     cluster status` shows the disk of each node",
                    quorum.node,
                    quorum.level.words()
                );
                Some(Self {
                    level: quorum.level,
                    error: TxnError::invalid(reason::DISK_FULL, message),
                })
            }
        }
    }

    fn admit(&self, footprint: Footprint) -> Result<(), TxnError> {
        if self.level.admits(footprint) {
            Ok(())
        } else {
            Err(self.error.clone())
        }
    }
}
