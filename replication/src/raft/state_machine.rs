//! The engine's pages as openraft's state machine.
//!
//! # Applying
//!
//! - `apply` passes committed frames to the engine in log order, on the leader and on followers
//!   alike. It writes nothing to disk. Checkpoints write the pages later, once their frames are
//!   durable.
//! - openraft only names the entries. `apply` reads their frames, a bounded amount at a time, so a
//!   node that applies slowly does not hold its backlog in memory.
//! - After a crash, the engine replays its journal, and `applied_state` reports to openraft where
//!   the replay ended.
//! - A record that does not build on the applied transaction is void, on every node alike.
//! - A page checksum or digest mismatch means that this node has diverged. The node stops and
//!   records the reason, because continuing would spread the divergence.
//!
//! # Snapshots
//!
//! - A snapshot copies nothing. It only declares "checkpointed up to this log id, with this
//!   membership".
//! - Installing a snapshot switches to a generation that [`crate::cluster::seeding`] has already
//!   filled and verified. openraft has purged its view of the log by then, and holds back votes and
//!   appends until the switch is done.
//! - If the journal already holds the snapshot's last entry, the node syncs it and applies up to it
//!   instead. A switch would lose later entries, which the node may have acknowledged.
//! - The current snapshot is the newer of the last checkpoint and the last installed snapshot. A
//!   seeded generation starts from its source's older checkpoint, but openraft purges up to the end
//!   of the seeding. A leader that offered only the checkpoint would offer less than it has purged,
//!   and would seed the same follower forever. The newer position is safe to offer, because a seed
//!   stream continues to its source's applied entry. After a restart, openraft takes the purge
//!   point from the journal, which begins at the checkpoint.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use calamus_disk::ids::{LogId, LogIndex};
use calamus_engine::engine::Prefetch;
use calamus_engine::journal::{Frame, FrameKind};
use calamus_engine::misses::without_disk;
use calamus_engine::replica::seed::{SeedError, VerifiedSeed};
use calamus_engine::replica::{Applied, AppliedState, ApplyError, Engine};
use calamus_engine::txn::record::Record;
use futures::{Stream, TryStreamExt};
use openraft::OptionalSend;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use tokio::sync::watch;

use super::log_store::{READ_BYTES, REPAIR_TIMEOUT, SwitchGate, when_repaired};
use super::stop_reason::{StopReason, cause_of_storage};
use crate::consensus::{MANY_PAGES, StopCause};
use crate::disk_reads;
use crate::timings::Timings;
use crate::types::{
    ApplyOutcome, Membership, RaftLogId, SnapshotMeta, StoredMembership, TypeConfig, codec,
    to_log_id, to_raft_log_id,
};

type Snapshot = openraft::type_config::alias::SnapshotOf<TypeConfig, Ticket>;

/// The data of a snapshot.
pub enum Ticket {
    /// A finished local checkpoint. Sending it instructs a follower to seed itself.
    Declared,
    /// A seeded generation that is ready to replace the current one.
    Seeded(Box<Seeded>),
}

pub struct StateMachine {
    engine: Engine,
    applied: watch::Sender<Option<LogId>>,
    gate: SwitchGate,
    stop: StopReason,
    /// The last installed snapshot.
    installed: Option<SnapshotMeta>,
    pub(crate) timings: Arc<Timings>,
}

fn cause_of(error: &ApplyError) -> StopCause {
    match error {
        ApplyError::Storage(error) => cause_of_storage(error),
        ApplyError::PageDiffers { .. } | ApplyError::DigestDiffers { .. } => StopCause::Damage,
        _ => StopCause::Other,
    }
}

/// Converts an engine state to openraft's snapshot metadata.
pub(crate) fn meta_of(state: &AppliedState) -> Result<SnapshotMeta, io::Error> {
    let last_membership = match &state.membership {
        Some((log_id, bytes)) => {
            let membership = codec::decode(bytes).map_err(io::Error::other)?;
            StoredMembership::new(Some(to_raft_log_id(*log_id)), membership)
        }
        None => StoredMembership::new(None, Membership::default()),
    };
    Ok(SnapshotMeta {
        last_log_id: state.log_id.map(to_raft_log_id),
        last_membership,
    })
}

impl StateMachine {
    /// Creates the state machine, which publishes every applied log id to `applied`.
    #[must_use]
    pub fn new(
        engine: Engine,
        applied: watch::Sender<Option<LogId>>,
        gate: SwitchGate,
        stop: StopReason,
    ) -> Self {
        applied.send_replace(engine.applied().log_id);
        Self {
            engine,
            applied,
            gate,
            stop,
            installed: None,
            timings: Arc::default(),
        }
    }

    fn fail(&self, error: impl std::fmt::Display) -> io::Error {
        self.fail_with_cause(StopCause::Other, error)
    }

    fn fail_with_cause(&self, cause: StopCause, error: impl std::fmt::Display) -> io::Error {
        tracing::error!(%error, "the node stops");
        self.stop.set_with_cause(cause, error.to_string());
        io::Error::other(error.to_string())
    }

    /// Applies a frame. If it changes a damaged page, waits for the repair.
    async fn apply_repaired(&self, frame: &Frame) -> Result<ApplyOutcome, io::Error> {
        let damage = |error: &ApplyError| match error {
            ApplyError::Storage(error) => Some(error.clone()),
            _ => None,
        };
        let apply = || apply_frame(&self.engine, frame);
        match when_repaired(REPAIR_TIMEOUT, apply, damage).await {
            Ok(Applied::Blank | Applied::Membership) => Ok(ApplyOutcome::NoPages),
            Ok(Applied::Record { .. }) => Ok(ApplyOutcome::Applied),
            Ok(Applied::Void) => Ok(ApplyOutcome::Void),
            Err(error) => {
                let why = format!("entry {} could not be applied: {error}", frame.log_id());
                Err(self.fail_with_cause(cause_of(&error), why))
            }
        }
    }

    /// Reads the frame `first`, and as many of those up to `last` as fit [`READ_BYTES`].
    async fn read_committed(&self, first: LogIndex, last: LogIndex) -> io::Result<Vec<Frame>> {
        let read_frames = move |engine: &Engine| engine.read_frames(first, last.next(), READ_BYTES);
        let read = || disk_reads::read(&self.engine, read_frames);
        let frames = when_repaired(REPAIR_TIMEOUT, read, |error| Some(error.clone()))
            .await
            .map_err(|error| self.fail_with_cause(cause_of_storage(&error), error))?;
        if frames.is_empty() {
            return Err(self.fail(format!(
                "the journal has no entry {first}, which is committed"
            )));
        }
        Ok(frames)
    }

    /// Applies the journal's entries up to and including `target`.
    async fn apply_up_to(&self, target: LogId) -> Result<(), io::Error> {
        loop {
            let next = self
                .engine
                .applied()
                .log_id
                .map_or(LogIndex(0), |log_id| log_id.index.next());
            if next > target.index {
                return Ok(());
            }
            let frames = self.read_committed(next, target.index).await?;
            for frame in &frames {
                self.apply_repaired(frame).await?;
                tokio::task::consume_budget().await;
            }
        }
    }

    /// Takes the place of a switch. openraft counts an installed snapshot as durable.
    async fn continue_from_journal(&self, target: LogId) -> Result<(), io::Error> {
        let engine = self.engine.clone();
        if let Err(error) = disk_reads::blocking(move || engine.sync_journal()).await {
            let why = format!("cannot sync the journal: {error}");
            return Err(self.fail_with_cause(cause_of_storage(&error), why));
        }
        self.apply_up_to(target).await
    }

    async fn switch(&self, seeded: Box<Seeded>) -> Result<(), io::Error> {
        match tokio::task::spawn_blocking(move || seeded.verified.switch()).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(error)) => {
                let cause = match &error {
                    SeedError::Storage(error) => cause_of_storage(error),
                    _ => StopCause::Other,
                };
                let why = format!("the seeded generation is not usable: {error}");
                Err(self.fail_with_cause(cause, why))
            }
            Err(error) => Err(self.fail(format!("switching generations failed: {error}"))),
        }
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotBuilder = Declaration;
    type SnapshotData = Ticket;

    async fn applied_state(&mut self) -> Result<(Option<RaftLogId>, StoredMembership), io::Error> {
        let meta = meta_of(&self.engine.applied())?;
        Ok((meta.last_log_id, meta.last_membership))
    }

    async fn apply<Strm>(&mut self, entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let entries: Vec<EntryResponder<TypeConfig>> = entries.try_collect().await?;
        let Some(last) = entries.last().map(|(entry, _)| to_log_id(&entry.log_id)) else {
            return Ok(());
        };
        let mut frames = VecDeque::new();
        for (entry, responder) in entries {
            let log_id = to_log_id(&entry.log_id);
            if frames.is_empty() {
                frames = self.read_committed(log_id.index, last.index).await?.into();
            }
            let frame: Frame = frames.pop_front().expect("a read returns a frame");
            assert_eq!(frame.log_id(), log_id, "a committed entry never changes");

            let began = Instant::now();
            let outcome = self.apply_repaired(&frame).await?;
            self.timings.applied(log_id, began);
            let before = self.applied.send_replace(Some(log_id));
            assert!(
                before.is_none_or(|before| before.index < log_id.index),
                "entries are applied once and in order: {log_id} follows {before:?}"
            );
            if let Some(responder) = responder {
                responder.send(outcome);
            }
            // Yield during a long catch-up, so that heartbeats keep flowing.
            tokio::task::consume_budget().await;
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Declaration {
        Declaration {
            engine: self.engine.clone(),
        }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: Ticket,
    ) -> Result<(), io::Error> {
        let Ticket::Seeded(seeded) = snapshot else {
            return Err(self.fail("a declared checkpoint holds nothing to install"));
        };
        let target = meta
            .last_log_id
            .as_ref()
            .map(to_log_id)
            .expect("openraft installs no empty snapshot");
        let held = self.engine.log_id(target.index) == Some(target);
        let result = if held {
            self.continue_from_journal(target).await
        } else {
            self.switch(seeded).await
        };
        match &result {
            Ok(()) => {
                let applied = self.engine.applied().log_id;
                assert!(
                    applied.is_some_and(|applied| applied.index >= target.index),
                    "a snapshot up to {target} is installed only once it is applied, not at {applied:?}"
                );
                self.installed = Some(meta.clone());
                self.gate.done();
            }
            Err(error) => self.gate.failed(error.to_string()),
        }
        self.applied.send_replace(self.engine.applied().log_id);
        result
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        let checkpointed = meta_of(&self.engine.checkpointed())?;
        let installed = self
            .installed
            .clone()
            .filter(|meta| meta.last_log_id > checkpointed.last_log_id);
        let meta = installed.unwrap_or(checkpointed);
        if meta.last_log_id.is_none() {
            return Ok(None);
        }
        Ok(Some(Snapshot {
            meta,
            snapshot: Ticket::Declared,
        }))
    }
}

/// Declares the finished checkpoint; copies nothing.
pub struct Declaration {
    engine: Engine,
}

impl RaftSnapshotBuilder<TypeConfig> for Declaration {
    type SnapshotData = Ticket;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        Ok(Snapshot {
            meta: meta_of(&self.engine.checkpointed())?,
            snapshot: Ticket::Declared,
        })
    }
}

/// A verified generation that is not installed yet.
pub struct Seeded {
    /// The engine's handle to the generation.
    pub verified: VerifiedSeed,
    /// Its last log id and membership.
    pub meta: SnapshotMeta,
    /// How much was received, in bytes.
    pub bytes: u64,
}

/// Applies a frame. This thread does not wait for the disk.
///
/// If a page is not in memory, the pages of this frame and of the next ones load side by side. So
/// the further a node is behind, the more reads it has in flight. An attempt that misses changes
/// nothing, and frames are still applied one at a time and in order.
pub async fn apply_frame(engine: &Engine, frame: &Frame) -> Result<Applied, ApplyError> {
    if frame.kind() == FrameKind::Record && engine.is_freeing_memory() {
        Box::pin(wait_for_checkpoint(engine)).await;
    }
    if !is_long(frame)
        && let Some(applied) = apply_from_memory(engine, frame)
    {
        return applied;
    }
    Box::pin(apply_long_or_cold(engine, frame)).await
}

async fn apply_long_or_cold(engine: &Engine, frame: &Frame) -> Result<Applied, ApplyError> {
    if is_long(frame)
        && let Some(applied) = on_thread(engine, frame, apply_from_memory).await
    {
        return applied;
    }
    let prefetch = |engine: &Engine, frame: &Frame| Prefetch::for_frames(engine, frame).run();
    on_thread(engine, frame, prefetch).await;
    if !is_long(frame)
        && let Some(applied) = apply_from_memory(engine, frame)
    {
        return applied;
    }
    on_thread(engine, frame, Engine::apply).await
}

/// Returns `None` if a miss has kept the frame from being applied.
fn apply_from_memory(engine: &Engine, frame: &Frame) -> Option<Result<Applied, ApplyError>> {
    match without_disk(|| engine.apply(frame)) {
        (Err(_), Some(_)) => None,
        (applied, _) => Some(applied),
    }
}

async fn on_thread<T: Send + 'static>(
    engine: &Engine,
    frame: &Frame,
    work: fn(&Engine, &Frame) -> T,
) -> T {
    let engine = engine.clone();
    let frame = frame.clone();
    disk_reads::blocking(move || work(&engine, &frame)).await
}

/// Lets a checkpoint free memory. If it hangs, frames are still applied, though slowly.
async fn wait_for_checkpoint(engine: &Engine) {
    const LONGEST_WAIT: Duration = Duration::from_secs(1);
    const POLL_INTERVAL: Duration = Duration::from_millis(2);
    let began = tokio::time::Instant::now();
    while engine.is_freeing_memory() && began.elapsed() < LONGEST_WAIT {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Most frames take microseconds, less than a thread switch. Freeing a tree can take seconds, which
/// would delay heartbeats and elections on a single-threaded runtime.
fn is_long(frame: &Frame) -> bool {
    frame.kind() == FrameKind::Record && Record::pages_touched(frame.payload().bytes()) > MANY_PAGES
}

#[cfg(test)]
mod tests {
    use calamus_disk::error::StorageError;

    use calamus_disk::ids::PageNumber;

    use super::*;

    #[test]
    fn the_kind_of_an_error_decides_the_cause_and_not_its_text() {
        let differs = ApplyError::PageDiffers {
            log_id: LogId::new(1, 2),
            page: PageNumber(3),
            expected: 1,
            found: 2,
        };
        assert_eq!(cause_of(&differs), StopCause::Damage);
        let corrupted = StorageError::corrupted("data", 0, "no leaf");
        assert_eq!(cause_of(&corrupted.into()), StopCause::Damage);
        let failed = StorageError::io("/it is damaged/data", 0, "sync", &io::Error::other("no"));
        assert_eq!(cause_of(&failed.into()), StopCause::Other);
    }

    #[test]
    fn the_first_cause_is_kept() {
        let stop = StopReason::default();
        stop.set_with_cause(StopCause::Outdated, "first");
        stop.set("second");
        assert_eq!(stop.cause(), Some(StopCause::Outdated));
        assert_eq!(stop.get().as_deref(), Some("first"));
    }
}
