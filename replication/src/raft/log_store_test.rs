//! What the log store makes durable before it returns, and what it tells openraft about the log.

use std::sync::Arc;

use calamus_disk::LosingDisk;
use calamus_disk::ids::{LogId, LogIndex};
use calamus_engine::replica::{Engine, FailPoints};
use openraft::RaftLogReader;
use openraft::entry::RaftEntry;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt};

use super::log_store::{LogStore, SwitchGate};
use crate::tests::support;
use crate::types::{Entry, RaftLogId, RaftVote, to_raft_log_id};

struct Rig {
    store: LogStore,
    engine: Engine,
    disk: LosingDisk,
    _root: tempfile::TempDir,
}

fn at(term: u64, index: u64) -> RaftLogId {
    to_raft_log_id(LogId::new(term, index))
}

impl Rig {
    /// A log with entries of these terms.
    async fn new(terms: &[u64]) -> Self {
        let root = tempfile::tempdir().unwrap();
        let disk = LosingDisk::new();
        let identity = support::identity(1, "n1", "127.0.0.1:0");
        let engine = support::create(Arc::new(disk.clone()), root.path(), &identity);
        let store = LogStore::new(engine.clone(), SwitchGate::default(), FailPoints::default());
        let mut rig = Self {
            store,
            engine,
            disk,
            _root: root,
        };
        for (index, term) in (0..).zip(terms) {
            rig.append(at(*term, index)).await;
        }
        rig
    }

    async fn append(&mut self, log_id: RaftLogId) {
        let entry = Entry::new_blank(log_id);
        self.store.blocking_append([entry]).await.unwrap();
    }
}

#[tokio::test]
async fn no_change_of_the_vote_succeeds_without_a_sync() {
    let candidate = RaftVote::new(5, 2);
    let leader = RaftVote::new_committed(5, 2);
    for (saved, next) in [
        (None, candidate),
        (None, leader),
        (Some(candidate), leader),
        (Some(candidate), RaftVote::new_committed(5, 3)),
        (Some(leader), RaftVote::new(6, 1)),
        (Some(leader), RaftVote::new(6, 2)),
        (Some(leader), RaftVote::new_committed(6, 3)),
    ] {
        let mut rig = Rig::new(&[]).await;
        if let Some(saved) = saved {
            rig.store.save_vote(&saved).await.unwrap();
        }
        rig.disk.fail_syncs(true);
        let result = rig.store.save_vote(&next).await;
        assert!(result.is_err(), "{next} after {saved:?}");
    }
}

#[tokio::test]
async fn a_truncation_keeps_exactly_its_prefix_and_needs_a_sync() {
    let terms = [1, 1, 2];
    for keep in [None, Some(at(1, 0)), Some(at(1, 1))] {
        let mut rig = Rig::new(&terms).await;
        rig.store.truncate_after(keep).await.unwrap();
        let state = rig.store.get_log_state().await.unwrap();
        assert_eq!(state.last_log_id, keep);

        let mut rig = Rig::new(&terms).await;
        rig.disk.fail_syncs(true);
        assert!(rig.store.truncate_after(keep).await.is_err(), "{keep:?}");
    }
}

#[tokio::test]
async fn an_append_fails_with_its_sync() {
    let mut rig = Rig::new(&[1]).await;
    rig.disk.fail_syncs(true);
    let entry = Entry::new_blank(at(1, 1));
    assert!(rig.store.blocking_append([entry]).await.is_err());
}

/// A restart applies the log up to this index, without asking any other node.
#[tokio::test]
async fn a_frame_records_the_commit_index_and_not_the_end_of_the_log() {
    let mut rig = Rig::new(&[1, 1, 1]).await;
    rig.store.save_committed(Some(at(1, 1))).await.unwrap();
    rig.append(at(1, 3)).await;
    rig.append(at(2, 4)).await;

    let frames = rig.engine.read_frames(LogIndex(0), LogIndex(5), usize::MAX);
    let commits: Vec<_> = frames.unwrap().iter().map(|frame| frame.commit()).collect();
    let known = Some(LogIndex(1));
    assert_eq!(commits, [None, None, None, known, known]);
}

#[tokio::test]
async fn the_commit_index_is_capped_at_the_end_of_the_log() {
    let mut rig = Rig::new(&[1, 1, 1]).await;
    assert_eq!(rig.store.read_committed().await.unwrap(), None);
    for index in 0..5 {
        rig.store.save_committed(Some(at(1, index))).await.unwrap();
        let committed = rig.store.read_committed().await.unwrap();
        assert_eq!(committed, Some(at(1, index.min(2))));
    }
}

/// openraft knows the terms of its log only from these ids after a restart.
#[tokio::test]
async fn each_range_of_the_log_has_its_entries_and_the_last_one_of_each_term() {
    let terms = [1, 2, 2, 3, 5, 5, 5, 6, 6, 6, 6, 6, 9];
    let log: Vec<_> = (0..).zip(terms).map(|(i, term)| at(term, i)).collect();
    let mut rig = Rig::new(&terms).await;
    let mut reader = rig.store.get_log_reader().await;
    for first in 0..log.len() {
        for last in first..log.len() {
            let range = first as u64..=last as u64;
            let entries = reader.try_get_log_entries(range).await.unwrap();
            let found: Vec<_> = entries.iter().map(|entry| entry.log_id).collect();
            assert_eq!(found, log[first..=last]);

            let ends_term = |place: &usize| *place == last || terms[*place] != terms[*place + 1];
            let ends: Vec<_> = (first..=last).filter(ends_term).map(|i| log[i]).collect();
            let keys = reader.get_key_log_ids(log[first]..=log[last]).await;
            assert_eq!(keys.unwrap(), ends);
        }
    }
}
