//! Creates a new cluster from the directory of a surviving node, after the majority is lost.
//!
//! This is a restore whose source is the directory itself. [`examine`] only reads and reports.
//! [`recover`] copies the data file into a new generation and replays the whole journal over it,
//! including frames not known to be committed. It then verifies, forks and switches like any
//! restore. The old state is untouched until the switch, so the node can still start in its old
//! cluster. The new generation needs as much space as the old data file.
//!
//! A directory shows which frames the recovery will commit, but not which acknowledged writes it
//! lacks. A committed entry is in the journal of at least one node of every quorum. So the survivor
//! with the highest last term, and then the highest last index, has the most acknowledged writes.

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use calamus_disk::error::StorageError;
use calamus_disk::ids::{LogId, LogIndex, Timeline, TxnId};
use calamus_disk::{Disk, OpenMode};

use super::NewNode;
use super::build::{Destination, differs, lock_error};
use super::fork::fork;
use crate::backup::error::RestoreError;
use crate::backup::progress::{Clock, Meter, OnProgress};
use crate::backup::reader::{ReplayItem, ReplaySink};
use crate::engine::recovery::in_place::PutError;
use crate::engine::recovery::replay::timeline_of;
use crate::engine::{Engine, EngineOptions, OpenError, Paths, read_meta, take_read_lock};
use crate::replica::seed::StateTracker;
use crate::store::meta::{NodeIdentity, NodeMeta};
use crate::store::{AppliedState, DataFile};

/// The address space reserved for reading the data file.
const MAP_BYTES: u64 = 1 << 40;
/// The buffer size for copying the data file.
const COPY_BYTES: usize = 1 << 20;

/// The contents of a surviving node's directory.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct SurvivorReport {
    /// The node's identity.
    pub identity: NodeIdentity,
    /// The last entry of its journal.
    pub last: Option<LogId>,
    /// The last entry that it knows to be committed.
    pub committed: Option<LogIndex>,
    /// The last entry included in the data file.
    pub checkpointed: Option<LogId>,
    /// The last transaction of its journal, committed or not.
    pub last_txn: TxnId,
    /// The leader's wall time of the last transaction, in microseconds since 1970; 0 without
    /// transactions.
    pub wall_time_micros: u64,
    /// The first and last transaction not known to be committed. A recovery commits them.
    pub undecided_txns: Option<(TxnId, TxnId)>,
    /// The newest membership, as encoded by the consensus layer.
    pub membership: Option<bytes::Bytes>,
}

impl SurvivorReport {
    /// Orders survivors. The highest rank has the most acknowledged writes.
    #[must_use]
    pub fn rank(&self) -> Option<LogId> {
        self.last
    }
}

/// The result of [`recover`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct RecoverReport {
    /// The directory before the recovery.
    pub before: SurvivorReport,
    /// The node's new identity.
    pub identity: NodeIdentity,
    /// The old timeline.
    pub forked_from: Timeline,
    /// The new timeline.
    pub timeline: Timeline,
    /// The state of the new database.
    pub applied: AppliedState,
}

/// Reports the contents of a stopped node's directory, without changing it.
///
/// # Errors
/// If the directory is in use, unreadable or damaged.
pub fn examine(disk: &Arc<dyn Disk>, directory: &Path) -> Result<SurvivorReport, RestoreError> {
    ensure_exists(&**disk, directory)?;
    let _lock = take_read_lock(&**disk, directory).map_err(lock_error)?;
    let meta = read_meta(&**disk, directory)?;
    let (report, _) = replay_journal(disk, directory, &meta, &mut |_| Ok(()))?;
    Ok(report)
}

/// Called before taking the lock, which could create files.
fn ensure_exists(disk: &dyn Disk, directory: &Path) -> Result<(), RestoreError> {
    if Engine::exists(disk, directory)? {
        return Ok(());
    }
    Err(OpenError::Missing(directory.to_path_buf()).into())
}

/// Passes the records after the checkpoint to `sink`. Returns the report, and the state at the end
/// of the journal.
fn replay_journal(
    disk: &Arc<dyn Disk>,
    directory: &Path,
    meta: &NodeMeta,
    sink: ReplaySink<'_>,
) -> Result<(SurvivorReport, StateTracker), RestoreError> {
    let home = Paths::generation(directory, meta.generation);
    let data = DataFile::open(&**disk, &Paths::data(&home), OpenMode::Read, MAP_BYTES)?;
    let timeline = timeline_of(&data)?;
    drop(data);

    let mut tracker = StateTracker {
        state: meta.checkpoint.clone(),
        timeline,
    };
    let checkpointed = meta.checkpoint.log_id.map(|log_id| log_id.index);
    // A checkpoint's target is always committed.
    let mut committed = checkpointed.max(meta.target.log_id.map(|log_id| log_id.index));
    let mut records = Vec::new();
    for found in crate::journal::frames(disk.clone(), &Paths::journal(&home))? {
        let (frame, _) = found?;
        let log_id = frame.log_id();
        if Some(log_id.index) <= checkpointed {
            continue;
        }
        committed = committed.max(frame.commit());
        let Some(record) = tracker.accept(&frame).map_err(differs)? else {
            continue;
        };
        records.push((log_id.index, record.header.first_txn));
        sink(ReplayItem::Record(&record, &frame)).map_err(|error| match error {
            PutError::Storage(error) => error,
            PutError::Record(error) => StorageError::corrupted(
                directory.join("journal"),
                0,
                format!("frame {log_id}: {error}"),
            ),
        })?;
    }

    let undecided = records
        .into_iter()
        .find(|(index, _)| Some(*index) > committed);
    let report = SurvivorReport {
        identity: meta.identity.clone(),
        last: tracker.state.log_id,
        committed,
        checkpointed: meta.checkpoint.log_id,
        last_txn: tracker.state.txn_id,
        wall_time_micros: tracker.state.wall_time_micros,
        undecided_txns: undecided.map(|(_, first_txn)| (first_txn, tracker.state.txn_id)),
        membership: tracker.state.membership.clone().map(|(_, bytes)| bytes),
    };
    Ok((report, tracker))
}

/// Turns the directory into the first node of a new cluster, with all frames of its journal. The
/// node keeps its name and addresses. `expected` is the report from [`examine`] that the operator
/// has approved.
///
/// # Errors
/// If the directory is in use, damaged or no longer matches `expected`, or the disk fails. The
/// directory is then unchanged.
pub fn recover(
    disk: &Arc<dyn Disk>,
    directory: &Path,
    expected: &SurvivorReport,
    membership: Option<&dyn Fn(&NodeIdentity) -> bytes::Bytes>,
    options: &EngineOptions,
    clock: &dyn Clock,
    on_progress: OnProgress<'_>,
) -> Result<RecoverReport, RestoreError> {
    let node = NewNode {
        name: &expected.identity.name,
        listen: &expected.identity.listen,
        advertise: &expected.identity.advertise,
        membership,
    };
    recover_as(disk, directory, expected, node, options, clock, on_progress)
}

/// Like [`recover`], but gives the node the name and the addresses of `node`.
///
/// # Errors
/// See [`recover`].
pub fn recover_as(
    disk: &Arc<dyn Disk>,
    directory: &Path,
    expected: &SurvivorReport,
    node: NewNode<'_>,
    options: &EngineOptions,
    clock: &dyn Clock,
    on_progress: OnProgress<'_>,
) -> Result<RecoverReport, RestoreError> {
    ensure_exists(&**disk, directory)?;
    let destination = Destination::prepare(disk, directory, true, options)?;
    let old = read_meta(&**disk, directory)?;
    let (before, restored) = replay_journal(disk, directory, &old, &mut |_| Ok(()))?;
    if before != *expected {
        return Err(differs("the directory has changed since it was examined"));
    }

    let mut meter = Meter::new(clock, None, on_progress);
    let old_home = Paths::generation(directory, old.generation);
    copy(
        &**disk,
        &Paths::data(&old_home),
        &Paths::data(&destination.home),
    )?;
    let superblock = destination.build(None, |sink| {
        let (replayed, _) = replay_journal(disk, directory, &old, sink)?;
        if replayed.last != before.last {
            return Err(differs(format!(
                "the replay ends at {:?}, but the journal ends at {:?}",
                replayed.last, before.last
            )));
        }
        Ok(())
    })?;
    destination.verify(&superblock, &restored, &mut meter)?;

    // The fork is not dated before the last recovered record.
    let wall_micros = clock.wall_micros().max(before.wall_time_micros);
    let (meta, timeline) = fork(
        &destination,
        &restored,
        node,
        clock,
        wall_micros,
        &mut |_| ControlFlow::Continue(()),
    )?;
    destination.switch(&meta)?;
    let NodeMeta {
        identity,
        checkpoint: applied,
        ..
    } = meta;
    Ok(RecoverReport {
        before,
        identity,
        forked_from: restored.timeline,
        timeline,
        applied,
    })
}

/// Copies a data file, leaving holes where it is all zeros.
fn copy(disk: &dyn Disk, from: &Path, to: &Path) -> Result<(), RestoreError> {
    let from = disk.open(from, OpenMode::Read)?;
    let to = disk.open(to, OpenMode::CreateNew)?;
    let length = from.len()?;
    to.set_len(length)?;
    let mut piece = vec![0; COPY_BYTES];
    for at in (0..length).step_by(COPY_BYTES) {
        let bytes = usize::try_from(length - at)
            .unwrap_or(usize::MAX)
            .min(COPY_BYTES);
        from.read_exact_at(&mut piece[..bytes], at)?;
        if piece[..bytes].iter().any(|byte| *byte != 0) {
            to.write_at(&[std::io::IoSlice::new(&piece[..bytes])], at)?;
        }
    }
    to.sync_data()?;
    Ok(())
}
