//! The quotas of a named database, with a clock that the test sets.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures::future::join_all;

use super::session_rig_test::{SessionRig, added, is, options};
use super::{MergerOptions, WallClock};
use crate::error::{Outcome, reason};
use crate::test_requests::{delete, put, txn};

#[tokio::test]
async fn writers_do_not_pass_the_bytes_together_and_can_always_delete() {
    let rig = SessionRig::new().await;
    let large = "v".repeat(100_000);
    let write = |key: u32| txn(vec![put("t", &key.to_string(), &large)]);
    let max_bytes = rig.consensus.engine.used_bytes() + 380_000;
    rig.merger.set_quota(max_bytes, 0);
    let all = join_all((0..20).map(|key| rig.merger.submit(write(key), None)));
    let answers = rig.consensus.pump(all).await;
    assert_eq!(answers.iter().flatten().count(), 3);
    assert!(rig.consensus.engine.used_bytes() <= max_bytes);

    rig.merger.set_quota(1, 0);
    let error = rig.run(rig.count(1)).await.unwrap_err();
    is(&error, Outcome::NotCommitted, reason::QUOTA_EXCEEDED);
    assert!(!error.retryable);
    let session = rig.open(0).await.unwrap();
    assert!(rig.close(session).await);
    rig.run(rig.of(2, 1, txn(vec![delete("t", "0")])))
        .await
        .unwrap();
    let system = |operations| {
        rig.consensus
            .pump(rig.merger.submit_system(txn(operations), None))
    };
    system(vec![put("$auth", "k", "v")]).await.unwrap();
    let mixed = system(vec![put("t", "k", "v"), put("$withheld", "k", "v")]).await;
    assert_eq!(mixed.unwrap_err().reason, reason::QUOTA_EXCEEDED);

    rig.merger.set_quota(max_bytes, 0);
    rig.run(write(20))
        .await
        .expect("the delete has freed space");
    assert_eq!(rig.run(rig.count(1)).await, Err(error), "it was final");
    assert_eq!(rig.counted().await, 0);
}

#[tokio::test]
async fn a_write_beyond_the_rate_changes_nothing_and_runs_once_later() {
    let micros = Arc::<AtomicU64>::default();
    let shown = micros.clone();
    let uptime = Some(WallClock(Arc::new(move || shown.load(Ordering::SeqCst))));
    let rig = SessionRig::with(MergerOptions {
        uptime,
        ..options()
    })
    .await;
    rig.merger.set_quota(0, 4);

    let mut sequence = 1;
    for (pause_micros, admitted) in [(0, 4), (249_999, 0), (1, 1), (60_000_000, 4)] {
        micros.fetch_add(pause_micros, Ordering::SeqCst);
        for _ in 0..admitted {
            let response = rig.run(rig.count(sequence)).await.unwrap();
            assert_eq!(added(&response), sequence.cast_signed());
            sequence += 1;
        }
        let error = rig.run(rig.count(sequence)).await.unwrap_err();
        is(&error, Outcome::NotCommitted, reason::RATE_EXCEEDED);
        assert!(error.retryable);
    }

    let repeat = rig.run(rig.count(1)).await.unwrap();
    assert_eq!(added(&repeat), 1);
    rig.run(txn(vec![delete("t", "warm")])).await.unwrap();
    assert_eq!(rig.value("warm").await, None);
}
