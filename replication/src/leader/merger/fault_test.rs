//! A merger that panics, lacks memory, or finds sessions that it cannot read.

use std::sync::Arc;

use calamus_disk::RealDisk;
use calamus_engine::replica::FailPoints;
use calamus_proto::v1::CreateTree;
use calamus_proto::v1::operation::Kind;

use super::session_rig_test::{SessionRig, added, is, options};
use super::test_consensus::TestConsensus;
use super::{Merger, MergerOptions};
use crate::error::{Outcome, reason};
use crate::leader::sessions::layout::{COUNTER_KEY, SessionId, TREE};
use crate::test_log::Warnings;
use crate::test_requests::{op, put, txn, within};

#[tokio::test]
async fn a_panic_in_a_long_batch_leaves_no_client_waiting_and_is_logged() {
    let consensus = TestConsensus::new();
    let options = MergerOptions {
        fail_points: FailPoints::new("merger_panics"),
        ..options()
    };
    let merger = Merger::start(consensus.engine.clone(), consensus.clone(), options);
    let tree = "t".to_owned();
    let long = txn(vec![op(Kind::CreateTree(CreateTree { tree }))]);
    let first = merger.submit(long.clone(), None).await.unwrap_err();
    is(&first, Outcome::Unknown, reason::STOPPING);
    assert!(!within(merger.ended()).await, "it was not asked to end");
    let second = merger.submit(long, None).await.unwrap_err();
    is(&second, Outcome::NotCommitted, reason::STOPPING);

    let warnings = Warnings::collect();
    merger.stop().await;
    warnings.assert_once("the merger panicked");
}

#[tokio::test]
async fn writes_are_refused_until_a_checkpoint_has_freed_memory() {
    let consensus = TestConsensus::new().restart_with(Arc::new(RealDisk::new()), |options| {
        options.version_bytes_limit = 128 << 10;
    });
    let merger = Merger::start(consensus.engine.clone(), consensus.clone(), options());
    let write = |key, value: &str| {
        let request = txn(vec![put("t", key, value)]);
        consensus.pump(merger.submit(request, None))
    };
    write("large", &"v".repeat(256 << 10)).await.unwrap();

    let error = write("k", "v").await.unwrap_err();
    is(&error, Outcome::NotCommitted, reason::OVERLOADED);
    assert!(error.retryable);
    assert!(consensus.engine.read().get("t", b"k").unwrap().is_none());

    consensus.engine.checkpoint().unwrap();
    // A chore may have begun to wait before the checkpoint, and its refusal empties the queue.
    if write("k", "v").await.is_err() {
        write("k", "v").await.unwrap();
    }
}

#[tokio::test]
async fn a_session_that_cannot_be_read_fails_only_its_own_transactions() {
    let rig = SessionRig::new().await;
    let key = SessionId(rig.session).key();
    let intact = {
        let state = rig.consensus.engine.read();
        let entry = state.get(TREE, &key).unwrap().unwrap();
        entry.value.to_vec().unwrap()
    };
    rig.other_leader(|batch| {
        batch.put(TREE, &key, b"\xff").unwrap();
    });
    let error = rig.run(rig.count(1)).await.unwrap_err();
    is(&error, Outcome::NotCommitted, reason::STORAGE);
    assert!(error.message.contains("cannot be read"), "{error}");
    assert_eq!(rig.counted().await, 0);

    rig.other_leader(|batch| {
        batch.put(TREE, &key, &intact).unwrap();
    });
    assert_eq!(added(&rig.run(rig.count(1)).await.unwrap()), 1);
}

/// A counter that began again could repeat the id of a session.
#[tokio::test]
async fn no_session_is_opened_while_the_counter_cannot_be_read() {
    let rig = SessionRig::new().await;
    rig.other_leader(|batch| {
        batch.put(TREE, &COUNTER_KEY, b"short").unwrap();
    });
    let error = rig.open(0).await.unwrap_err();
    is(&error, Outcome::NotCommitted, reason::STORAGE);
    assert!(error.message.contains("the session counter"), "{error}");
    assert_eq!(added(&rig.run(rig.count(1)).await.unwrap()), 1);
}
