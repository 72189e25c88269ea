//! One engine, and the state that it should hold.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};

use calamus_disk::ids::{DatabaseId, LogId, LogIndex, TxnId};
use calamus_disk::{CrashChoice, Disk, OpenMode, SimDisk};
use calamus_engine::journal::{CHAIN_START, Done, Frame, FrameKind, Payload};
use calamus_engine::replica::{Applied, Engine, Published, Vote};
use calamus_engine::{Batch, BatchError, EngineOptions, ReadTxn, StorageError};
use parking_lot::Mutex;
use rand::{Rng, RngExt};

use super::promise::{Promise, check_state, open_checked};
use super::{Failure, failed, feed, identity, wrong};
use crate::boundary_disk::{BoundaryDisk, Hook};
use crate::oracle::generator::{Generator, put_all};
use crate::oracle::operation::{self, Operation};
use crate::oracle::{Entry, State, common, state_at};

/// The database id of all test nodes.
pub const DATABASE: DatabaseId = DatabaseId(9);

/// A staged batch that has no frame yet.
struct Unsent {
    payload: Payload,
    builds_on: TxnId,
    after: Arc<State>,
}

/// An engine and its model.
pub struct Node {
    /// Its directory.
    pub directory: PathBuf,
    /// The simulated disk, on which power cuts act.
    pub sim: SimDisk,
    /// The disk that the engine uses: `sim`, a wrapper around it, or a real disk.
    pub disk: Arc<dyn Disk>,
    /// The options for every open.
    pub options: EngineOptions,
    /// `None` while the power is off.
    engine: Option<Engine>,
    /// The log that the engine was asked to hold.
    pub log: Vec<Arc<Entry>>,
    /// The number of applied entries.
    pub applied: usize,
    /// Long-lived readers, each with the state that it must keep seeing.
    pub readers: Vec<(ReadTxn, Arc<State>)>,
    /// The states that a power cut may leave now.
    pub promise: Arc<Mutex<Promise>>,
    staged: VecDeque<(Payload, Arc<State>)>,
    unsent: Vec<Unsent>,
    power_ends_at: Option<u64>,
    executed: bool,
}

impl Node {
    /// A node on `sim` that has promised nothing. Call [`Self::create`] or [`Self::open`] next.
    #[must_use]
    pub fn new(sim: &SimDisk, options: EngineOptions) -> Self {
        Self {
            directory: PathBuf::from("/db"),
            sim: sim.clone(),
            disk: Arc::new(sim.clone()),
            options,
            engine: None,
            log: Vec::new(),
            applied: 0,
            readers: Vec::new(),
            promise: Arc::new(Mutex::new(Promise::empty())),
            staged: VecDeque::new(),
            unsent: Vec::new(),
            power_ends_at: None,
            executed: false,
        }
    }

    /// Calls `hook` before every change to the disk.
    #[must_use]
    pub fn with_hook(self, hook: Hook) -> Self {
        Self {
            disk: Arc::new(BoundaryDisk::new(self.disk, hook)),
            ..self
        }
    }

    /// Creates the database.
    pub fn create(mut self, raft_id: u64) -> Result<Self, Failure> {
        let created = Engine::create(
            self.disk.clone(),
            &self.directory,
            &identity(raft_id),
            DATABASE,
            self.options,
        );
        self.engine = Some(created.map_err(failed("create"))?);
        self.promise.lock().created = true;
        Ok(self)
    }

    /// The engine.
    ///
    /// # Panics
    /// When the power is off.
    #[must_use]
    pub fn engine(&self) -> &Engine {
        self.engine.as_ref().expect("the power is on")
    }

    /// Whether the engine is open.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.engine.is_some()
    }

    /// The state that the next batch builds on.
    #[must_use]
    pub fn newest(&self) -> Arc<State> {
        self.staged.back().map_or_else(
            || state_at(&self.log, self.applied),
            |(_, state)| state.clone(),
        )
    }

    /// Records the current activity, by which crash tests name their steps.
    pub fn set_activity(&self, what: &'static str) {
        self.promise.lock().activity = what;
    }

    /// Whether the staged batches build on the end of the log. They do not if the log has an
    /// unapplied record that is not staged here.
    #[must_use]
    pub fn chain_is_whole(&self) -> bool {
        let waiting = self.log[self.applied..]
            .iter()
            .filter(|entry| entry.frame.kind() == FrameKind::Record);
        let sent = self
            .staged
            .iter()
            .take(self.staged.len() - self.unsent.len());
        waiting
            .map(|entry| entry.frame.payload())
            .eq(sent.map(|(payload, _)| payload))
    }

    /// Stages a batch with one transaction.
    pub fn stage_txn(&mut self, operations: &[Operation]) -> Result<(), Failure> {
        self.stage(&mut |batch, state| transaction(operations, true, batch, state))
            .map(drop)
    }

    /// Stages a batch of random transactions, some of which roll back.
    pub fn stage_random(
        &mut self,
        random: &mut impl Rng,
        max_value_bytes: u32,
    ) -> Result<bool, Failure> {
        self.stage(&mut |batch, state| {
            (0..random.random_range(1..=4)).try_for_each(|_| {
                let steps = random.random_range(1..=6);
                let commit = random.random_ratio(7, 8);
                let mut generator = Generator {
                    choose: &mut |limit| random.random_range(0..limit),
                    max_value_bytes,
                };
                transaction(&generator.operations(steps), commit, batch, state)
            })
        })
    }

    /// Stages a batch in which `work` changes both the engine and the model. Returns `false` if the
    /// batch changed nothing, or did not fit in a frame or in memory.
    pub fn stage(
        &mut self,
        work: &mut dyn FnMut(&mut Batch, &mut State) -> Result<(), Failure>,
    ) -> Result<bool, Failure> {
        self.executed = true;
        let before = self.newest();
        let mut batch = match self.engine().begin_batch() {
            Err(BatchError::ForgottenReader { .. } | BatchError::NoMemory { .. }) => {
                self.readers.clear();
                if !self.staged.is_empty() {
                    return Ok(false);
                }
                self.checkpoint()?;
                self.engine()
                    .begin_batch()
                    .map_err(failed("begin a batch after a checkpoint"))?
            }
            other => other.map_err(failed("begin a batch"))?,
        };
        if batch.builds_on() != before.txn_id {
            return Err(wrong(format!(
                "the batch builds on {}, not {}",
                batch.builds_on(),
                before.txn_id
            )));
        }
        let mut after = (*before).clone();
        work(&mut batch, &mut after)?;
        let wall_time = 1_000 + after.txn_id.0;
        let staged = match batch.seal(wall_time) {
            Ok(Some(staged)) => staged,
            Ok(None) if after.txn_id == before.txn_id => return Ok(false),
            Ok(None) => return Err(wrong("a batch that changed something has no record")),
            Err(BatchError::TooLarge { .. }) => return Ok(false),
            Err(error) => return Err(failed("seal")(error)),
        };
        if (staged.builds_on, staged.last_txn) != (before.txn_id, after.txn_id) {
            return Err(wrong(format!(
                "the record goes from {} to {}",
                staged.builds_on, staged.last_txn
            )));
        }
        let after = Arc::new(after);
        self.staged
            .push_back((staged.payload.clone(), after.clone()));
        self.unsent.push(Unsent {
            payload: staged.payload,
            builds_on: staged.builds_on,
            after,
        });
        Ok(true)
    }

    /// Drops the staged batches, as after a rejected proposal.
    pub fn drop_staged(&mut self) {
        self.engine().drop_staged();
        self.staged.clear();
        self.unsent.clear();
    }

    /// Encodes the unsent batches as the next entries of the log.
    pub fn frames(&mut self, term: u64, committed: usize) -> Vec<Arc<Entry>> {
        let mut entries: Vec<Arc<Entry>> = Vec::new();
        for Unsent {
            payload,
            builds_on,
            after,
        } in std::mem::take(&mut self.unsent)
        {
            let frame = self.next_frame(&entries, FrameKind::Record, term, committed, payload);
            let before = entries.last().map_or_else(
                || state_at(&self.log, self.log.len()),
                |last| last.state.clone(),
            );
            entries.push(Arc::new(Entry::record(frame, &before, builds_on, &after)));
        }
        entries
    }

    /// Encodes a blank entry or a membership as the next entry of the log.
    #[must_use]
    pub fn other_frame(
        &self,
        kind: FrameKind,
        term: u64,
        committed: usize,
        bytes: Vec<u8>,
    ) -> Arc<Entry> {
        let frame = self.next_frame(&[], kind, term, committed, Payload::new(bytes.into()));
        Arc::new(Entry::other(frame, &state_at(&self.log, self.log.len())))
    }

    fn next_frame(
        &self,
        pending: &[Arc<Entry>],
        kind: FrameKind,
        term: u64,
        committed: usize,
        payload: Payload,
    ) -> Frame {
        let index = self.log.len() + pending.len();
        let last = pending.last().or(self.log.last());
        let chain = last.map_or(CHAIN_START, |last| last.frame.chain());
        let commit = committed.checked_sub(1).map(|index| LogIndex(index as u64));
        Frame::encode(kind, LogId::new(term, index as u64), commit, chain, payload)
    }

    /// Appends entries; they are acknowledged when this returns.
    pub fn append(&mut self, entries: &[Arc<Entry>]) -> Result<(), Failure> {
        self.set_activity("append");
        let frames = entries.iter().map(|entry| entry.frame.clone()).collect();
        self.log.extend_from_slice(entries);
        let on_durable = self.promise_log();
        self.acknowledged(
            "append",
            |done| self.engine().append(frames, done),
            on_durable,
        )
    }

    /// Truncates the log to `keep` entries.
    pub fn truncate(&mut self, keep: usize) -> Result<(), Failure> {
        self.set_activity("truncate");
        self.log.truncate(keep);
        let last = self.log.last().map(|entry| entry.frame.log_id());
        let on_durable = self.promise_log();
        self.acknowledged(
            "truncate",
            |done| self.engine().cut_after(last, done),
            on_durable,
        )
    }

    /// Saves a vote.
    pub fn vote(&mut self, vote: Vote) -> Result<(), Failure> {
        self.set_activity("vote");
        self.promise.lock().votes.push(Some(vote));
        let on_durable = move |promise: &mut Promise| promise.votes = vec![Some(vote)];
        self.acknowledged(
            "vote",
            |done| self.engine().save_vote(vote, done),
            on_durable,
        )
    }

    /// Allows a crash to leave the old or the new log. The returned function allows only the new
    /// one.
    fn promise_log(&self) -> impl FnOnce(&mut Promise) + use<> {
        self.promise.lock().log_becomes(&self.log);
        let log = self.log.clone();
        move |promise| promise.log_is(log)
    }

    /// Starts a journal job and waits for its callback. The promise tightens inside the callback,
    /// so that a premature acknowledgement is detected.
    fn acknowledged(
        &self,
        name: &'static str,
        start: impl FnOnce(Done) -> Result<(), StorageError>,
        on_durable: impl FnOnce(&mut Promise) + Send + 'static,
    ) -> Result<(), Failure> {
        let promise = self.promise.clone();
        let (sender, receiver) = mpsc::channel();
        // The receiver is gone only if `start` has failed.
        let done: Done = Box::new(move |result| {
            drop(sender.send(result.map(|()| on_durable(&mut promise.lock()))))
        });
        start(done).map_err(failed(name))?;
        receiver.recv().map_err(failed(name))?.map_err(failed(name))
    }

    /// Applies committed entries until `upto` entries are applied.
    pub fn apply(&mut self, upto: usize) -> Result<(), Failure> {
        while self.applied < upto.min(self.log.len()) {
            let entry = self.log[self.applied].clone();
            let found = self.engine().apply(&entry.frame).map_err(failed("apply"))?;
            let is_head = self
                .staged
                .front()
                .is_some_and(|(payload, _)| payload == entry.frame.payload());
            let fits = match (entry.frame.kind(), found) {
                (FrameKind::Blank, Applied::Blank)
                | (FrameKind::Membership, Applied::Membership) => true,
                (FrameKind::Record, Applied::Void) => entry.void,
                (FrameKind::Record, Applied::Record { last_txn, how, .. }) => {
                    let staged = matches!(how, Published::Staged(_));
                    !entry.void && last_txn == entry.state.txn_id && staged == is_head
                }
                _ => false,
            };
            if !fits {
                return Err(wrong(format!(
                    "applying {} gave {found:?}",
                    entry.frame.log_id()
                )));
            }
            if entry.frame.kind() == FrameKind::Record && !entry.void {
                feed::check(
                    entry.frame.payload().bytes(),
                    &state_at(&self.log, self.applied),
                    &entry.state,
                )?;
            }
            if entry.frame.kind() == FrameKind::Record {
                if is_head {
                    self.staged.pop_front();
                } else {
                    // Any other record makes the engine, and the merger, drop all staged batches.
                    self.staged.clear();
                    self.unsent.clear();
                }
            }
            self.applied += 1;
        }
        let newest = self.newest().txn_id;
        match self.engine().staged() {
            staged if staged.newest_txn == newest && staged.batches == self.staged.len() => Ok(()),
            staged => Err(wrong(format!(
                "{staged:?}, not {} batches up to {newest}",
                self.staged.len()
            ))),
        }
    }

    /// Runs a checkpoint.
    pub fn checkpoint(&mut self) -> Result<(), Failure> {
        self.set_activity("checkpoint");
        let report = self.engine().checkpoint().map_err(failed("checkpoint"))?;
        let at = report.at.map_or(0, |at| at.index.0 as usize + 1);
        let oldest = self.readers.iter().map(|(read, _)| read.txn_id()).min();
        if oldest.is_none() && at != self.applied {
            return Err(wrong(format!(
                "a checkpoint without readers went to {at} of {}",
                self.applied
            )));
        }
        let mut promise = self.promise.lock();
        promise.permitted.iter_mut().for_each(|permitted| {
            permitted.checkpointed = at;
            permitted.applied = permitted.applied.max(at);
        });
        Ok(())
    }

    /// Allows the next checkpoint to purge the first `upto` entries.
    pub fn purge(&mut self, upto: usize) -> Result<(), Failure> {
        let Some(last) = upto.checked_sub(1) else {
            return Ok(());
        };
        self.set_activity("purge");
        let mut promise = self.promise.lock();
        promise.purged = promise.purged.max(upto);
        drop(promise);
        self.engine()
            .purge(self.log[last].frame.log_id())
            .map_err(failed("purge"))
    }

    /// Opens a long-lived reader.
    pub fn open_reader(&mut self) {
        let read = self.engine().read();
        self.readers.push((read, state_at(&self.log, self.applied)));
    }

    /// Checks that every reader still sees its snapshot. Only a reader that blocks checkpoints may
    /// have expired.
    pub fn check_readers(&mut self) -> Result<(), Failure> {
        let checkpointed = self.engine().checkpointed().txn_id;
        let applied = self.engine().applied().txn_id;
        for (read, state) in &self.readers {
            let blocks_checkpoints = read.txn_id() <= checkpointed && read.txn_id() < applied;
            match state.compare(read) {
                Ok(()) => {}
                Err(what) if what.contains("expired") && blocks_checkpoints => {}
                Err(what) => {
                    return Err(wrong(format!("a reader of txn {}: {what}", read.txn_id())));
                }
            }
        }
        Ok(())
    }

    /// Checks that the scrub raises no false alarm.
    fn scrub(&self) -> Result<(), Failure> {
        let report = self.engine().scrub_now().map_err(failed("scrub"))?;
        if report.found > 0 {
            return Err(wrong(format!(
                "the scrub reports damage: {:?}, {report:?}",
                self.engine().damaged()
            )));
        }
        Ok(())
    }

    /// Compares the engine with the model, and runs the whole-file check and the scrub.
    pub fn check(&mut self) -> Result<(), Failure> {
        check_state(self.engine(), &self.log, self.applied)?;
        // The scrub waits for a running checkpoint, which a test may have stalled.
        if !self.engine().is_checkpointing() {
            self.scrub()?;
        }
        let mutations = self.engine().status().tree_mutations;
        if !self.executed && mutations > 0 {
            return Err(wrong(format!(
                "a node that only followed mutated trees {mutations} times"
            )));
        }
        Ok(())
    }

    /// The bytes of the data file.
    pub fn data_file(&self) -> Result<Vec<u8>, Failure> {
        let path = self
            .directory
            .join(format!("g{}", self.engine().status().generation))
            .join("data");
        read_file(&*self.disk, &path)
    }

    /// Resets the model after seeding or recovery.
    pub fn reset_model(&mut self, log: Vec<Arc<Entry>>, applied: usize) {
        (self.log, self.applied) = (log, applied);
        self.staged.clear();
        self.unsent.clear();
    }

    /// Schedules a power cut after this many disk operations.
    pub fn power_ends_after(&mut self, operations: u64) {
        self.sim.crash_after(operations);
        self.power_ends_at = Some(self.sim.operation_count() + operations);
    }

    /// Whether the scheduled power cut has happened.
    #[must_use]
    pub fn power_is_gone(&self) -> bool {
        self.power_ends_at
            .is_some_and(|end| self.sim.operation_count() >= end)
    }

    /// Whether a power cut is scheduled.
    #[must_use]
    pub fn power_cut_scheduled(&self) -> bool {
        self.power_ends_at.is_some()
    }

    /// Drops the engine, and replaces the disk with an image that a power cut may leave.
    pub fn power_cut(&mut self, choice: CrashChoice) {
        self.readers.clear();
        self.engine = None;
        self.sim = self.sim.crash(choice);
        self.disk = Arc::new(self.sim.clone());
        self.power_ends_at = None;
    }

    /// Closes and reopens the engine.
    pub fn reopen(&mut self) -> Result<(), Failure> {
        self.close();
        self.open()
    }

    /// Opens the engine, and checks the recovered state against the promise.
    pub fn open(&mut self) -> Result<(), Failure> {
        self.set_activity("open");
        let promise = self.promise.lock().clone();
        let reopened = open_checked(&self.disk, &self.directory, self.options, &promise)?;
        self.engine = Some(reopened.engine);
        self.executed = false;
        self.reset_model(reopened.log, reopened.applied);
        let mut promise = self.promise.lock();
        promise.log_is(self.log.clone());
        promise.permitted[0].checkpointed = self
            .engine()
            .checkpointed()
            .log_id
            .map_or(0, |id| id.index.0 as usize + 1);
        promise.permitted[0].applied = promise.permitted[0].checkpointed;
        promise.votes = vec![self.engine().vote()];
        Ok(())
    }

    /// Checks that a recovered node still works. It applies the committed entries, keeps or
    /// truncates the rest, writes, runs a checkpoint, and reopens.
    pub fn check_still_works(&mut self, keep_tail: bool) -> Result<(), Failure> {
        let committed = common(&self.promise.lock().committed_log, &self.log);
        self.apply(committed)?;
        if self.log.len() > committed && !keep_tail {
            self.truncate(committed)?;
        }
        let term = 1_000
            + self
                .log
                .last()
                .map_or(0, |entry| entry.frame.log_id().term.0);
        let blank = self.other_frame(FrameKind::Blank, term, committed, Vec::new());
        self.append(&[blank])?;
        self.promise.lock().committed_log.clone_from(&self.log);
        self.apply(self.log.len())?;
        self.stage_txn(&put_all(
            "resumed",
            (1..).zip([40, 3_000, 20_000].map(|length| vec![7; length])),
        ))?;
        let entries = self.frames(term, committed);
        self.append(&entries)?;
        self.promise.lock().committed_log.clone_from(&self.log);
        self.apply(self.log.len())?;
        self.checkpoint()?;
        self.check()?;
        self.reopen()
    }

    /// Closes the readers and the engine.
    pub fn close(&mut self) {
        self.set_activity("close");
        self.readers.clear();
        if let Some(engine) = self.engine.take() {
            engine.close();
        }
    }
}

/// Runs one transaction on the batch and the model, and checks its id.
fn transaction(
    operations: &[Operation],
    commit: bool,
    batch: &mut Batch,
    state: &mut State,
) -> Result<(), Failure> {
    let mut after = state.clone();
    assert_eq!(batch.begin_txn(), state.txn_id.next());
    operation::run(operations, batch, &mut after).map_err(failed("execute"))?;
    if commit {
        assert_eq!(
            batch.commit_txn(),
            (after.txn_id != state.txn_id).then_some(after.txn_id)
        );
        *state = after;
    } else {
        batch.rollback_txn();
    }
    Ok(())
}

/// Reads a whole file.
pub fn read_file(disk: &dyn Disk, path: &Path) -> Result<Vec<u8>, Failure> {
    let file = disk.open(path, OpenMode::Read).map_err(failed("open"))?;
    let length =
        usize::try_from(file.len().map_err(failed("length"))?).map_err(failed("length"))?;
    let mut bytes = vec![0; length];
    file.read_exact_at(&mut bytes, 0).map_err(failed("read"))?;
    Ok(bytes)
}
