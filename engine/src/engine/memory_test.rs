//! Readers, writers and checkpoints when page versions exceed their memory limit.

use std::path::Path;
use std::sync::{Arc, mpsc};

use calamus_disk::ids::DatabaseId;
use calamus_disk::{Disk, RealDisk};

use super::rig_test::{append, check, commit, contents, create, identity, options};
use super::{Engine, EngineOptions};
use crate::journal::Frame;
use crate::journal::{JournalMode, JournalOptions};
use crate::tree::btree::ReadError;
use crate::txn::BatchError;

const LIMIT: usize = 128 << 10;

fn disk() -> Arc<dyn Disk> {
    Arc::new(RealDisk::new())
}

fn small(directory: &Path, options: EngineOptions) -> Engine {
    let options = EngineOptions {
        version_bytes_limit: LIMIT,
        ..options
    };
    Engine::create(disk(), directory, &identity(2), DatabaseId(9), options).unwrap()
}

/// Changes a few pages, and adds two.
fn put(engine: &Engine, round: u32) -> Frame {
    commit(engine, |batch| {
        batch.create_tree("t").unwrap();
        batch
            .put("t", &round.to_be_bytes(), &[7; 12_000])
            .expect("fits");
    })
    .expect("changed something")
}

fn follow(follower: &Engine, frame: Frame) {
    append(follower, vec![frame.clone()]);
    follower.apply(&frame).expect("applies");
}

/// Whether the reader sees the key of `round`; `None` if the reader has expired.
fn reads(reader: &crate::txn::ReadTxn, round: u32) -> Option<bool> {
    match reader.get("t", &round.to_be_bytes()) {
        Ok(found) => Some(found.is_some()),
        Err(ReadError::Expired) => None,
        Err(error) => panic!("{error}"),
    }
}

#[test]
fn a_reader_that_a_checkpoint_can_catch_up_with_is_never_expired() {
    let home = tempfile::tempdir().expect("a temporary directory");
    let leader = create(&disk(), &home.path().join("leader"), 1);
    let follower = small(&home.path().join("follower"), options());
    follow(&follower, put(&leader, 0));
    let early = follower.read();
    let mut recent = follower.read();
    for round in 1..40 {
        follow(&follower, put(&leader, round));
        assert_eq!(
            reads(&recent, round - 1),
            Some(true),
            "lagging by one transaction, in round {round}"
        );
        recent = follower.read();
    }
    assert!(
        follower.status().version_bytes > 2 * LIMIT,
        "{}",
        follower.status().version_bytes
    );
    assert_eq!(reads(&early, 0), Some(true));
    assert_eq!(reads(&early, 1), Some(false));
    // The checkpoint stops at the early reader's snapshot. From then on, only that reader blocks
    // checkpoints.
    follower.checkpoint().unwrap();
    assert_eq!(reads(&early, 0), None);
    assert_eq!(reads(&recent, 39), Some(true));
    drop(early);
    follower.checkpoint().unwrap();
    assert_eq!(
        follower.status().version_bytes,
        0,
        "all versions are evicted"
    );
    assert_eq!(reads(&recent, 39), Some(true));
    check(&follower);
}

#[test]
fn a_reader_that_holds_checkpoints_back_is_expired_and_memory_comes_back() {
    let home = tempfile::tempdir().expect("a temporary directory");
    let leader = create(&disk(), &home.path().join("leader"), 1);
    let follower = small(&home.path().join("follower"), options());
    follow(&follower, put(&leader, 0));
    let reader = follower.read();
    let place = follower.status().oldest_reader.expect("the reader").place;
    assert_eq!(
        place.file(),
        file!(),
        "the status reports where the reader was opened"
    );
    follower.checkpoint().unwrap();
    let mut round = 1;
    while reader.get("t", &0_u32.to_be_bytes()).is_ok() {
        assert!(
            follower.status().version_bytes <= LIMIT * 3 / 2,
            "the reader should have expired"
        );
        follow(&follower, put(&leader, round));
        round += 1;
    }
    assert!(
        follower.status().version_bytes > LIMIT * 3 / 2,
        "it was expired too early"
    );
    drop(reader);
    follower.checkpoint().unwrap();
    assert_eq!(follower.status().version_bytes, 0);
    check(&follower);
}

#[test]
fn writers_wait_for_checkpoints_and_not_for_readers() {
    let home = tempfile::tempdir().expect("a temporary directory");
    let engine = small(home.path(), options());
    let mut round = 0;
    while engine.status().version_bytes <= LIMIT {
        put(&engine, round);
        round += 1;
    }
    // There is no checkpoint thread, so the call fails instead of waiting.
    assert!(matches!(
        engine.begin_batch(),
        Err(BatchError::NoMemory { .. })
    ));
    let reader = engine.read();
    engine.checkpoint().unwrap();
    while engine.status().version_bytes <= LIMIT * 3 / 2 {
        // A reader that blocks checkpoints does not block writers. It expires when it holds too
        // much memory.
        assert!(!reader.is_expired());
        put(&engine, round);
        round += 1;
        assert!(
            !engine.core.checkpoint_due(&engine.core.store()),
            "a checkpoint could not advance"
        );
    }
    assert!(reader.is_expired());
    let Err(BatchError::ForgottenReader { place, .. }) = engine.begin_batch() else {
        panic!("it is still held")
    };
    assert!(place.starts_with(file!()), "{place}");
    assert!(
        !engine.core.checkpoint_due(&engine.core.store()),
        "a checkpoint could not advance"
    );
    drop(reader);
    assert!(engine.core.checkpoint_due(&engine.core.store()));
    engine.checkpoint().unwrap();
    drop(engine.begin_batch().unwrap());
    assert_eq!(contents(&engine, "t").len(), round as usize);
}

#[test]
fn writers_that_are_faster_than_checkpoints_are_slowed_and_never_rejected() {
    let home = tempfile::tempdir().expect("a temporary directory");
    let journal = JournalOptions {
        mode: JournalMode::Threaded,
        ..options().journal
    };
    let engine = small(
        home.path(),
        EngineOptions {
            background: true,
            journal,
            ..options()
        },
    );
    let (finished, results) = mpsc::channel();
    engine.on_checkpoint(Box::new(move || {
        // The receiver is gone after the test ends.
        let _ = finished.send(());
    }));
    let mut most = 0;
    for round in 0..300 {
        put(&engine, round);
        most = most.max(engine.status().version_bytes);
    }
    assert!(
        most <= LIMIT + (128 << 10),
        "{most} bytes exceed the limit plus one batch"
    );
    assert!(results.try_iter().count() > 10, "checkpoints freed memory");
    // One batch may be larger than the bound.
    commit(&engine, |batch| {
        batch.put("t", b"large", &vec![1; 4 * LIMIT]).expect("fits");
    });
    put(&engine, 300);
    check(&engine);
}

#[test]
fn the_status_reports_the_checkpoint_lag_and_the_blocking_reader() {
    let home = tempfile::tempdir().expect("a temporary directory");
    let engine = small(home.path(), options());
    put(&engine, 0);
    engine.checkpoint().unwrap();
    let status = engine.status();
    assert_eq!(
        (
            status.checkpoint_lag_txns,
            status.checkpoint_lag_bytes,
            status.version_bytes
        ),
        (0, 0, 0)
    );
    let reader = engine.read();
    for round in 1..4 {
        put(&engine, round);
    }
    engine.checkpoint().unwrap();
    let status = engine.status();
    assert_eq!(
        status.checkpoint_lag_txns, 3,
        "the checkpoint stops at the reader's snapshot"
    );
    assert!(status.checkpoint_lag_bytes > 0 && status.version_bytes > 0);
    let oldest = status.oldest_reader.expect("one is open");
    assert_eq!(
        (oldest.txn_id, oldest.place.file(), status.readers),
        (reader.txn_id(), file!(), 1)
    );
    drop(reader);
    engine.checkpoint().unwrap();
    let status = engine.status();
    assert_eq!(
        (
            status.checkpoint_lag_txns,
            status.checkpoint_lag_bytes,
            status.version_bytes
        ),
        (0, 0, 0)
    );
    assert!(status.oldest_reader.is_none());
}
