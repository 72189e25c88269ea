//! Starts the new timeline of a restored database (decision 0012).
//!
//! The database keeps its id, but gets a new cluster id, raft id and timeline. Its log continues
//! after the restored entries, so no index has two meanings within one history:
//!
//! ```text
//! ... L    the last restored entry                  in no journal
//!     M    the membership: this node alone          only in `node.meta`; omitted for an embedded database
//!     F    the first record of the new timeline     the journal's first frame; already in the data file
//! ```
//!
//! - F sets the timeline in page 0, and records the parent timeline and the fork point in the tree
//!   `$timelines`. F follows M, which is in no journal. So no other node can reach the new state by
//!   replay, including the nodes of the old cluster.
//! - The journal starts after M, as if all earlier frames had been purged. A node that joins with
//!   an empty log is therefore seeded with pages, and never gets a log whose base state it lacks.
//! - The consensus layer finds a non-empty log with this node as the only member, so no bootstrap
//!   is needed. M and F have the highest term of the restored log and the directory's vote. A lower
//!   vote is raised to that term.
//! - For a node, F also skips the txn ids up to the wall clock in microseconds. Txn ids are
//!   versions and fencing numbers, and clients may have seen later ones than the backup holds, also
//!   from other restores. A cluster commits less than one transaction a microsecond, so its txn id
//!   stays below the clock, and each later fork passes it.

use std::sync::Arc;

use calamus_disk::error::StorageError;
use calamus_disk::ids::{ClusterId, RaftId, Timeline, TxnId};
use serde::{Deserialize, Serialize};

use super::build::Destination;
use super::{BeforeCommit, NewNode};
use crate::backup::error::RestoreError;
use crate::backup::progress::Clock;
use crate::engine::checkpoint::write_pages;
use crate::engine::{Engine, Paths, StoreResources, open_store};
use crate::journal::{Frame, FrameKind, Payload};
use crate::journal::{Journal, LogEnd};
use crate::pool::Pool;
use crate::replica::seed::{StateTracker, append_checked};
use crate::store::meta::{NodeIdentity, NodeMeta};
use crate::store::{AppliedState, Store};
use crate::tree::btree::ReadError;
use crate::txn::{Batch, BatchError, ReadTxn, Staged};

/// Has one entry for each restore and promotion in the database's history. The key is the
/// big-endian txn id of the record F.
const TREE: &str = "$timelines";

/// The least number of txn ids that a fork skips if the clock is behind the restored txn id.
const MARGIN_TXNS: u64 = 1_000_000_000;

/// A value in the tree, stored as JSON.
#[derive(Serialize, Deserialize)]
struct Fork {
    timeline: u64,
    forked_from: u64,
    /// The term and index of the last restored entry; `None` if the log was empty.
    term: Option<u64>,
    index: Option<u64>,
    txn_id: u64,
    digest: String,
    chain: String,
    wall_time_micros: u64,
    restored_at_micros: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    promotion: Option<Promotion>,
}

/// Creates the journal, and durably writes F to it and to the data file.
///
/// Returns the `node.meta` to switch to, and the new timeline.
pub(super) fn fork(
    destination: &Destination<'_>,
    restored: &StateTracker,
    node: NewNode<'_>,
    clock: &dyn Clock,
    wall_micros: u64,
    before_commit: BeforeCommit<'_>,
) -> Result<(NodeMeta, Timeline), RestoreError> {
    let Destination {
        disk,
        directory,
        options,
        generation,
        ..
    } = *destination;
    let identity = NodeIdentity {
        cluster_id: ClusterId(clock.draw()),
        raft_id: RaftId(clock.draw() as u64),
        name: node.name.to_owned(),
        listen: node.listen.to_owned(),
        advertise: node.advertise.to_owned(),
    };
    let timeline = new_timeline(clock.draw() as u64);
    let frame_after = |end: LogEnd, kind, payload| {
        // This node is the whole cluster, so all earlier entries are committed.
        Frame::encode(
            kind,
            destination.next_log_id(end),
            end.previous.map(|last| last.index),
            end.chain,
            payload,
        )
    };

    let mut state = AppliedState {
        membership: None,
        ..restored.state.clone()
    };
    if let Some(encode) = node.membership {
        let membership = encode(&identity);
        let frame = frame_after(
            state.log_end(),
            FrameKind::Membership,
            Payload::new(membership.clone()),
        );
        state.log_id = Some(frame.log_id());
        state.chain = frame.chain();
        state.membership = Some((frame.log_id(), membership));
    }

    let start = state.log_end();
    let segment_bytes = options.journal.segment_bytes;
    let journal_path = Paths::journal(&destination.home);
    Journal::create(disk.clone(), &journal_path, start, options.journal)?.close();
    let meta = NodeMeta {
        generation,
        identity,
        checkpoint: state.clone(),
        target: state,
        purged: None,
        segment_bytes,
    };
    let resources = StoreResources {
        counters: Arc::default(),
        lock: destination.lock.clone(),
        pool: Pool::resident(),
        cache: None,
    };
    let store = open_store(disk, directory, &meta, options, resources)?.store;
    let store = Arc::new(store);

    let is_node = node.membership.is_some();
    let skip_to = is_node.then(|| last_skipped(restored.state.txn_id, wall_micros));
    let staged = stage_fork(&store, restored, timeline, skip_to, wall_micros)?;
    let frame = frame_after(start, FrameKind::Record, staged.payload);
    append_checked(&store.journal, vec![frame.clone()])?;
    store.apply(&frame)?;
    let view = store.readers.newest();
    write_pages(
        &store,
        view.applied.txn_id,
        view.superblock.page_count,
        &options.fail_points,
        &|_| Ok(()),
    )?;
    store.journal.close();

    let forked = ReadTxn::open(Arc::new(store.clone()));
    if before_commit(&forked).is_break() {
        return Err(RestoreError::Stopped);
    }

    let meta = NodeMeta {
        checkpoint: view.applied.clone(),
        target: view.applied.clone(),
        ..meta
    };
    Ok((meta, timeline))
}

/// Every JSON parser reads 53 bits exactly. Timeline 1 is that of a new database.
pub(super) fn new_timeline(random: u64) -> Timeline {
    Timeline((random >> 11).max(2))
}

/// The txn id after which the new timeline continues.
pub(super) fn last_skipped(restored: TxnId, wall_micros: u64) -> TxnId {
    if wall_micros > restored.0 {
        return TxnId(wall_micros);
    }
    // Even a wrong clock runs, and so tells two restores of one backup apart.
    TxnId(restored.0 + MARGIN_TXNS + wall_micros % MARGIN_TXNS)
}

/// Stages the record F.
fn stage_fork(
    store: &Arc<Store>,
    restored: &StateTracker,
    timeline: Timeline,
    skip_to: Option<TxnId>,
    wall_micros: u64,
) -> Result<Staged, RestoreError> {
    let mut batch = Batch::begin(store.clone())?;
    begin_fork(&mut batch, restored, timeline, None, wall_micros)?;
    batch.commit_txn();
    if let Some(last) = skip_to {
        batch.skip_txn_ids(last);
    }
    Ok(batch.seal(wall_micros)?.expect("the batch is not empty"))
}

/// Begins the transaction of F, and leaves it open.
pub(super) fn begin_fork(
    batch: &mut Batch,
    restored: &StateTracker,
    timeline: Timeline,
    promotion: Option<Promotion>,
    wall_micros: u64,
) -> Result<(), BatchError> {
    batch.begin_timeline(timeline);
    let txn_id = batch.begin_txn();
    let fork = Fork {
        timeline: timeline.0,
        forked_from: restored.timeline.0,
        term: restored.state.log_id.map(|log_id| log_id.term.0),
        index: restored.state.log_id.map(|log_id| log_id.index.0),
        txn_id: restored.state.txn_id.0,
        digest: restored.state.digest.to_string(),
        chain: format!("{:016x}", restored.state.chain),
        wall_time_micros: restored.state.wall_time_micros,
        restored_at_micros: wall_micros,
        promotion,
    };
    if !batch.tree_exists(TREE)? {
        batch.create_tree(TREE)?;
    }
    let value = serde_json::to_vec(&fork).expect("strings and numbers are always JSON");
    batch.put(TREE, &txn_id.0.to_be_bytes(), &value)?;
    Ok(())
}

/// What distinguishes the forced promotion of a stand-by from a restore.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Promotion {
    /// The term with which the new timeline begins.
    pub term: u64,
    /// The number of log entries that the promoted node knew to be committed. Every other copy
    /// agrees with them.
    pub shared_entries: u64,
    /// The last transaction in those entries.
    pub shared_txn: u64,
    /// The number of entries in its log, all of which it has kept.
    pub kept_entries: u64,
    /// The term of the last of them.
    pub kept_term: u64,
    /// When the operator ordered it, in microseconds since 1970.
    pub ordered_at_micros: u64,
}

/// A restore or a promotion in the history of a database.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct ForkPoint {
    /// The timeline that the restore started.
    pub timeline: Timeline,
    /// The parent timeline.
    pub forked_from: Timeline,
    /// The last transaction that both timelines share.
    pub txn_id: TxnId,
    /// `None` for a restore.
    pub promotion: Option<Promotion>,
}

impl Engine {
    /// The restores and promotions in this database's history, oldest first.
    ///
    /// # Errors
    /// If the tree `$timelines` cannot be read.
    pub fn forks(&self) -> Result<Vec<ForkPoint>, ReadError> {
        let snapshot = self.read();
        let mut forks = Vec::new();
        let Some(mut cursor) = snapshot.cursor(TREE)? else {
            return Ok(forks);
        };
        let mut at_entry = cursor.first()?;
        while at_entry {
            let fork: Fork =
                serde_json::from_slice(&cursor.value().to_vec()?).map_err(|error| {
                    let what = format!("invalid entry in the tree {TREE}: {error}");
                    StorageError::corrupted(&self.core.directory, 0, what)
                })?;
            forks.push(ForkPoint {
                timeline: Timeline(fork.timeline),
                forked_from: Timeline(fork.forked_from),
                txn_id: TxnId(fork.txn_id),
                promotion: fork.promotion,
            });
            at_entry = cursor.next()?;
        }
        Ok(forks)
    }

    /// The last transaction that this database shares with `timeline`; `None` if that timeline is
    /// not an ancestor. A reader that has seen no later transaction of `timeline` can continue on
    /// this database.
    ///
    /// # Errors
    /// See [`Self::forks`].
    pub fn forked_from(&self, timeline: Timeline) -> Result<Option<TxnId>, ReadError> {
        Ok(shared(&self.forks()?, timeline))
    }
}

/// The last transaction that a database with these forks shares with an ancestor timeline.
fn shared(forks: &[ForkPoint], ancestor: Timeline) -> Option<TxnId> {
    let from = forks.iter().position(|fork| fork.forked_from == ancestor)?;
    // A later restore may have gone back to an earlier transaction.
    forks[from..].iter().map(|fork| fork.txn_id).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn txn_ids_continue_at_the_clock_unless_it_is_behind() {
        assert_eq!(last_skipped(TxnId(12), 5_000), TxnId(5_000));
        assert_eq!(last_skipped(TxnId(9_000), 5_000), TxnId(1_000_014_000));
    }

    #[test]
    fn history_is_shared_up_to_the_fork_point() {
        let fork = |forked_from, timeline, txn_id| ForkPoint {
            promotion: None,
            timeline: Timeline(timeline),
            forked_from: Timeline(forked_from),
            txn_id: TxnId(txn_id),
        };
        let forks = [fork(1, 20, 50), fork(20, 30, 90)];
        let shared = |timeline| shared(&forks, Timeline(timeline)).map(|txn_id| txn_id.0);
        assert_eq!([1, 20, 30, 4].map(shared), [Some(50), Some(90), None, None]);
    }
}
