//! Group commit: transactions of many threads share a batch, a frame, a write and a sync.
//!
//! # Protocol
//!
//! Transactions run one at a time, each on its caller's thread, in the *open group*. A thread that
//! has run its transaction becomes the *leader* if there is no leader yet. The leader takes the
//! open group, seals its batch and appends the frame. If any member needs durability, the leader
//! also writes and syncs the journal. It then applies the frame and publishes the outcome to the
//! members.
//!
//! Meanwhile other threads fill the next group, on top of the staged state. No thread waits for a
//! group to fill, and a lone thread commits without a context switch.
//!
//! There is one leader at a time, so frames are staged, appended and applied in the same order. At
//! most one staged batch is unapplied, and the open group builds on it.
//!
//! # Outcomes
//!
//! Every member waits for the outcome of its group. This includes failed and read-only
//! transactions, because they may have read uncommitted changes.
//!
//! - *Committed*: the frame is applied. If durability was requested, it was synced first and
//!   survives a power cut.
//! - *Not committed*: no byte was written. The transaction failed, the batch could not be sealed,
//!   or the journal was stopped or closed.
//! - *Unknown*: the write or the sync failed, and the next open may or may not find the frame. The
//!   staged state is dropped. The open group and all later groups fail as *not committed*.
//!
//! Only side effects inside a closure can act on uncommitted data. The owner of a
//! [`WriteTxn`](super::WriteTxn) sees its reads at once, so a `WriteTxn` first waits for the
//! outcome of the previous group.
//!
//! A power cut loses only a suffix of the deferred commits: frames are in commit order, and
//! recovery stops at the first missing frame. A checkpoint waits until the frames that it covers
//! are durable, and asserts this.
//!
//! # Panics
//!
//! A closure that panics is rolled back, and the panic resumes on its thread. If the rollback
//! itself panics, the whole open group fails. If the commit panics, the outcome is unknown. Both
//! are bugs in the engine, and stop the database.
//!
//! # Locks
//!
//! The order is `open`, then `state`. The open group holds the store's batch lock. The leader locks
//! `open` to take its group, and again to clean up after it has published a failure. A thread that
//! holds `open` may therefore wait for the outcome of an earlier group. It must wait neither for
//! that of the open group, which may have a leader already, nor for a leader to finish.

use std::ops::{Deref, DerefMut};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use calamus_disk::error::StorageError;
use calamus_disk::ids::{LogId, TxnId};

use super::turn::Turn;
use super::{Durability, WriteError};
use crate::engine::Engine;
use crate::journal::completion;
use crate::journal::{Frame, FrameKind};
use crate::sync::atomic::{AtomicUsize, Ordering};
use crate::sync::{Condvar, Mutex, thread_local};
use crate::txn::{Batch, BatchError, has_indexed_format};

type Outcome = Result<(), WriteError>;

/// The transactions that share a batch wait on this for their outcome.
pub(super) struct CommitGroup {
    /// Locked after [`Committer::state`].
    outcome: Mutex<Option<Outcome>>,
    settled: Condvar,
}

/// The group that transactions run in.
pub(super) struct OpenCommitGroup {
    pub(super) batch: Batch,
    group: Arc<CommitGroup>,
    durability: Durability,
    /// The number of threads that wait, or will wait, for the outcome.
    members: usize,
}

/// A running transaction. It holds the lock on the open group, which is always `Some`.
pub(super) struct Entered<'a> {
    committer: &'a Committer,
    open: Turn<'a, Option<OpenCommitGroup>>,
    /// The transaction was kept or rolled back.
    ended: bool,
}

impl Entered<'_> {
    /// Keeps the transaction's changes and joins the group.
    pub(super) fn keep(mut self, durability: Durability) -> (Option<TxnId>, Arc<CommitGroup>) {
        let txn_id = self.batch.commit_txn();
        if txn_id.is_some() {
            self.durability = self.durability.max(durability);
        }
        (txn_id, self.join())
    }

    /// Checks that the disk has space for the staged batches and this group, including this
    /// transaction, and that the transaction leaves indexed trees alone.
    pub(super) fn admit(&self) -> Result<(), BatchError> {
        if self.committer.guards_indexes {
            self.batch.check_indexes_untouched()?;
        }
        let engine = &self.committer.engine;
        let bytes = self.batch.record_bytes_bound() + engine.staged().bytes;
        Ok(engine.admit(self.batch.footprint(), bytes as u64)?)
    }

    /// Rolls the transaction back, but joins the group, because the transaction may have read its
    /// changes.
    fn undo(mut self) -> Arc<CommitGroup> {
        self.batch.rollback_txn();
        self.join()
    }

    fn join(&mut self) -> Arc<CommitGroup> {
        self.ended = true;
        self.members += 1;
        self.group.clone()
    }

    /// Rolls the transaction back without joining the group. A group without members is dropped.
    pub(super) fn abort(mut self) {
        // Misuse of the batch does not matter, because everything is rolled back.
        let _ = self.batch.take_back();
        self.batch.rollback_txn();
        self.ended = true;
        // This thread waits for no outcome, and could take the lock again before any other wakes.
        self.open.hand_over_at_end();
        if self.members == 0 {
            *self.open = None;
        }
    }
}

impl Drop for Entered<'_> {
    fn drop(&mut self) {
        self.committer.entered_by.store(0, Ordering::Relaxed);
        if !self.ended {
            let error = StorageError::Poisoned("a transaction could not be ended".into());
            let mut state = self.committer.state.lock();
            state.stopped.get_or_insert_with(|| error.clone());
            refuse(self.open.take(), &error);
        }
    }
}

/// Fails the open group as not committed. The caller holds `state`.
fn refuse(open: Option<OpenCommitGroup>, error: &StorageError) {
    if let Some(OpenCommitGroup { batch, group, .. }) = open {
        drop(batch);
        *group.outcome.lock() = Some(Err(WriteError::NotCommitted(error.clone())));
        group.settled.notify_all();
    }
}

impl Deref for Entered<'_> {
    type Target = OpenCommitGroup;

    fn deref(&self) -> &OpenCommitGroup {
        self.open.as_ref().expect("the group is open")
    }
}

impl DerefMut for Entered<'_> {
    fn deref_mut(&mut self) -> &mut OpenCommitGroup {
        self.open.as_mut().expect("the group is open")
    }
}

#[derive(Default)]
struct LeaderState {
    /// The group that is being committed.
    led: Option<Arc<CommitGroup>>,
    leading: bool,
    /// The following group, if one of its members waits to lead.
    next: Option<Arc<CommitGroup>>,
    /// The failure that stopped the database.
    stopped: Option<StorageError>,
}

/// The state that all handles of a database share. `open` is locked before `state`.
pub(super) struct Committer {
    engine: Engine,
    /// Only a node creates indexes, so this is settled when the database opens.
    guards_indexes: bool,
    pub(super) open: Mutex<Option<OpenCommitGroup>>,
    /// [`this_thread`] of the thread that runs a transaction, or 0.
    entered_by: AtomicUsize,
    state: Mutex<LeaderState>,
}

/// A non-zero number that is unique among running threads.
fn this_thread() -> usize {
    thread_local!(static PLACE: u8 = const { 0 });
    PLACE.with(|place| std::ptr::from_ref(place).addr())
}

/// The result of a closure. The outer error is the engine's, and the inner error is the
/// application's.
type WorkResult<T, E> = Result<Result<T, E>, BatchError>;

/// A transaction that has run and joined a group.
struct Joined<T, E> {
    result: WorkResult<T, E>,
    txn_id: Option<TxnId>,
    group: Arc<CommitGroup>,
}

impl Committer {
    pub(super) fn new(engine: Engine) -> Self {
        let guards_indexes = has_indexed_format(&engine.read()).unwrap_or(true);
        Self {
            engine,
            guards_indexes,
            open: Mutex::default(),
            entered_by: AtomicUsize::new(0),
            state: Mutex::default(),
        }
    }

    /// Runs `work` as a transaction in a group, and waits for its outcome.
    pub(super) fn write<T, E>(
        &self,
        durability: Durability,
        mut work: impl FnMut(&mut Batch) -> WorkResult<T, E>,
    ) -> Result<(Option<TxnId>, Result<T, E>), WriteError> {
        let entered =
            self.enter(|open| open.batch.record_bytes_bound() <= open.batch.record_limit() / 2)?;
        let joined = match run(entered, durability, &mut work) {
            Some(joined) => joined,
            None => {
                let entered = self.enter(|open| open.batch.is_empty())?;
                run(entered, durability, &mut work).expect("the batch is not shared")
            }
        };
        self.settle(&joined.group)?;
        Ok((joined.txn_id, joined.result?))
    }

    /// Begins a transaction in the open group if `fits` accepts that group. Otherwise waits for a
    /// new group.
    pub(super) fn enter(
        &self,
        fits: impl Fn(&OpenCommitGroup) -> bool,
    ) -> Result<Entered<'_>, WriteError> {
        if self.entered_by.load(Ordering::Relaxed) == this_thread() {
            return Err(WriteError::Nested);
        }
        loop {
            let mut open = self.open.lock();
            match &mut *open {
                Some(group) if fits(group) => group.batch.begin_txn(),
                Some(full) => {
                    let group = full.group.clone();
                    drop(open);
                    // The members of that group handle its outcome.
                    let _ = self.settle(&group);
                    continue;
                }
                none => {
                    self.check()?;
                    let group = Arc::new(CommitGroup {
                        outcome: Mutex::default(),
                        settled: Condvar::new(),
                    });
                    let mut batch = self.engine.begin_batch()?;
                    let txn_id = batch.begin_txn();
                    *none = Some(OpenCommitGroup {
                        batch,
                        group,
                        durability: Durability::Deferred,
                        members: 0,
                    });
                    txn_id
                }
            };
            self.entered_by.store(this_thread(), Ordering::Relaxed);
            return Ok(Entered {
                committer: self,
                open: Turn::new(open),
                ended: false,
            });
        }
    }

    /// Waits for the outcome of the group that `open` builds on. The caller holds its lock, so no
    /// leader can take it meanwhile.
    pub(super) fn wait_for_led(&self, open: &OpenCommitGroup) -> Result<(), WriteError> {
        let mut state = self.state.lock();
        while let Some(led) = state.led.clone() {
            let is_settled = led.outcome.lock().is_some();
            // The leader of the open group waits for the caller. All earlier groups are settled.
            let is_open = Arc::ptr_eq(&led, &open.group);
            if is_settled || is_open {
                break;
            }
            led.settled.wait(&mut state);
        }
        refusal(&state)
    }

    /// Waits for the outcome of a group, and leads its commit if there is no leader.
    pub(super) fn settle(&self, group: &Arc<CommitGroup>) -> Outcome {
        let mut state = self.state.lock();
        loop {
            if let Some(outcome) = &*group.outcome.lock() {
                return outcome.clone();
            }
            if !state.leading {
                break;
            }
            let is_led = state
                .led
                .as_ref()
                .is_some_and(|led| Arc::ptr_eq(led, group));
            if !is_led {
                state.next = Some(group.clone());
            }
            group.settled.wait(&mut state);
        }
        assert!(state.led.is_none(), "there is one leader at a time");
        state.leading = true;
        state.led = Some(group.clone());
        drop(state);

        let mut lead = LeaderGuard {
            committer: self,
            group,
            outcome: Err(WriteError::Unknown(panicked())),
        };
        lead.outcome = self.lead(group);
        lead.outcome.clone()
    }

    /// Commits `group`. It is still the open group, because only a leader takes a group, and each
    /// leader publishes its outcome before the next one starts.
    fn lead(&self, group: &Arc<CommitGroup>) -> Outcome {
        let taken = self.open.lock().take();
        self.check()?;
        let OpenCommitGroup {
            batch,
            group: taken,
            durability,
            ..
        } = taken.expect("only the leader takes the group");
        assert!(Arc::ptr_eq(&taken, group), "a group was skipped");
        commit(&self.engine, batch, durability)
    }

    /// Makes all commits so far durable, and returns the id of the last one.
    pub(super) fn sync(&self) -> Result<TxnId, WriteError> {
        self.check()?;
        // A frame is appended before it is applied.
        let txn_id = self.engine.applied().txn_id;
        if let Err(error) = self.engine.sync_journal() {
            // The next leader sees this and fails the open group.
            self.state
                .lock()
                .stopped
                .get_or_insert_with(|| error.clone());
            return Err(WriteError::Unknown(error));
        }
        Ok(txn_id)
    }

    #[cfg(test)]
    pub(super) fn has_leader(&self) -> bool {
        self.state.lock().leading
    }

    pub(super) fn check(&self) -> Result<(), WriteError> {
        refusal(&self.state.lock())
    }
}

fn refusal(state: &LeaderState) -> Result<(), WriteError> {
    match &state.stopped {
        Some(error) => Err(WriteError::NotCommitted(StorageError::Poisoned(
            error.to_string(),
        ))),
        None => Ok(()),
    }
}

/// Publishes the outcome of a group and wakes the next leader, even if the commit panics.
struct LeaderGuard<'a> {
    committer: &'a Committer,
    group: &'a Arc<CommitGroup>,
    outcome: Outcome,
}

impl LeaderGuard<'_> {
    /// The error, if this outcome stops the database.
    fn stops(&self) -> Option<StorageError> {
        match &self.outcome {
            Ok(()) | Err(WriteError::Batch(_) | WriteError::Nested) => None,
            Err(WriteError::Unknown(error) | WriteError::NotCommitted(error)) => {
                Some(error.clone())
            }
            Err(WriteError::Apply(error)) => Some(StorageError::Poisoned(error.to_string())),
        }
    }
}

impl Drop for LeaderGuard<'_> {
    fn drop(&mut self) {
        let committer = self.committer;
        let stops = self.stops();
        let mut state = committer.state.lock();
        if let Some(error) = &stops {
            state.stopped.get_or_insert_with(|| error.clone());
        }
        *self.group.outcome.lock() = Some(self.outcome.clone());
        self.group.settled.notify_all();
        if let Some(error) = &stops {
            drop(state);
            // The open group builds on the failed batch. Holding `open` prevents a new group from
            // doing the same.
            let mut open = committer.open.lock();
            state = committer.state.lock();
            refuse(open.take(), error);
            drop(state);
            committer.engine.drop_staged();
            drop(open);
            state = committer.state.lock();
        }
        state.leading = false;
        state.led = None;
        if let Some(next) = state.next.take() {
            next.settled.notify_one();
        }
    }
}

fn panicked() -> StorageError {
    StorageError::Poisoned("a thread panicked while it committed".into())
}

/// Runs a transaction. If it fails or panics, only this transaction is rolled back. Returns `None`
/// if it did not fit into a shared batch and must run again.
fn run<T, E>(
    mut open: Entered<'_>,
    durability: Durability,
    work: &mut impl FnMut(&mut Batch) -> WorkResult<T, E>,
) -> Option<Joined<T, E>> {
    let shared = !open.batch.is_empty();
    let limit = open.batch.record_limit();
    open.batch.lend();
    let result = match catch_unwind(AssertUnwindSafe(|| work(&mut open.batch))) {
        // Report misuse of the batch first, because it may have caused the closure's error.
        Ok(result) => open.batch.take_back().and(result),
        Err(panic) => {
            open.abort();
            resume_unwind(panic);
        }
    };

    let is_of_size = result.as_ref().is_err_and(BatchError::is_of_size);
    let fits = !is_of_size && open.batch.check_record_bound().is_ok();
    // A limit that the closure has set must not apply to other transactions.
    open.batch.limit_record(limit);
    if shared && !fits {
        open.abort();
        return None;
    }

    let result = if matches!(result, Ok(Ok(_))) {
        open.admit().and(result)
    } else {
        result
    };
    let (txn_id, group) = if matches!(result, Ok(Ok(_))) {
        open.keep(durability)
    } else {
        (None, open.undo())
    };
    Some(Joined {
        result,
        txn_id,
        group,
    })
}

/// The term of a standalone database. A database restored from a cluster's backup keeps that
/// cluster's term.
const TERM: u64 = 1;

/// A deferred commit waits for the disk if more than this many bytes are queued. This bounds memory
/// when the journal thread lags.
const DEFERRED_BYTES: usize = 32 << 20;

/// Seals, appends and applies a batch. Calls must not overlap, so that frames are applied in
/// staging order.
fn commit(engine: &Engine, batch: Batch, durability: Durability) -> Result<(), WriteError> {
    let Some(staged) = batch.seal(now_micros())? else {
        return Ok(());
    };
    let applied = engine.applied();
    let last = engine.log_state().last;
    let (term, index) = match last {
        Some(last) => (last.term.0.max(TERM), last.index.0 + 1),
        None => (TERM, 0),
    };
    let commit = applied.log_id.map(|log_id| log_id.index);
    let frame = Frame::encode(
        FrameKind::Record,
        LogId::new(term, index),
        commit,
        engine.last_chain(),
        staged.payload,
    );

    if durability == Durability::EachCommit || engine.queued_bytes() > DEFERRED_BYTES {
        let (done, wait) = completion();
        engine
            .append_inline(vec![frame.clone()], done)
            .map_err(WriteError::NotCommitted)?;
        wait().map_err(WriteError::Unknown)?;
    } else {
        // A failed write stops the journal, and the next commit or sync reports it.
        engine
            .append(vec![frame.clone()], Box::new(drop))
            .map_err(WriteError::NotCommitted)?;
    }
    engine.apply(&frame)?;
    Ok(())
}

pub(super) fn now_micros() -> u64 {
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    u64::try_from(now.as_micros()).unwrap_or(u64::MAX)
}
