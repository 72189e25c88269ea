//! Tests of how the tip ends.

use std::path::Path;
use std::time::Duration;

use calamus_disk::SimDisk;
use calamus_engine::{Database, EngineOptions};

use super::*;

const LIMIT: Duration = Duration::from_secs(60);

async fn ended(tip: &Tip) -> TipEnded {
    let mut reached = tip.reached();
    let found =
        tokio::time::timeout(LIMIT, reached.wait_for(|reached| reached.ended.is_some())).await;
    found
        .expect("the tip ends")
        .expect("the tip is alive")
        .ended
        .clone()
        .expect("waited for")
}

#[tokio::test]
async fn a_journal_failure_ends_the_tip_and_the_next_watcher_gets_a_new_one() {
    let disk = SimDisk::new(1);
    let options = EngineOptions::default();
    let database =
        Database::open_with(Arc::new(disk.clone()), Path::new("/node"), options).unwrap();
    let shared = SharedTip::default();
    let first = first_unstable_index(database.engine());
    let tip = shared.hold(database.engine()).unwrap();
    database.write(|txn| txn.create_tree("t")).unwrap();
    // Fail the active segment only. The next segment may be in preparation, and a failure there is
    // harmless.
    disk.fail_next_sync_of(Path::new("00000000000000000001.seg"));
    database.write(|txn| txn.put("t", b"k", b"v")).unwrap_err();
    let TipEnded::Failed(why) = ended(&tip).await else {
        panic!("the tip should have failed")
    };
    assert!(why.contains("injected"), "{why}");
    // The committed frame is still delivered.
    let RingLookup::Frames(frames) = tip.lookup(first, 1 << 20) else {
        panic!("a transaction was committed")
    };
    assert_eq!(frames.len(), 1);
    assert!(matches!(
        tip.lookup(first.next(), 1 << 20),
        RingLookup::Pending
    ));
    let another = shared.hold(database.engine()).unwrap();
    assert!(!Arc::ptr_eq(&tip, &another), "a failed tip is not reused");
    assert!(matches!(ended(&another).await, TipEnded::Failed(_)));
}

#[tokio::test]
async fn an_engine_that_closes_ends_the_tip_without_a_failure() {
    let database = Database::open_with(
        Arc::new(SimDisk::new(1)),
        Path::new("/node"),
        EngineOptions::default(),
    )
    .unwrap();
    let shared = SharedTip::default();
    let tip = shared.hold(database.engine()).unwrap();
    assert!(
        Arc::ptr_eq(&tip, &shared.hold(database.engine()).unwrap()),
        "watchers share one tip"
    );
    database.engine().close();
    assert_eq!(ended(&tip).await, TipEnded::Closed);
}

#[tokio::test]
async fn a_pause_ends_before_the_ring_is_replaced() {
    let database = Database::open_with(
        Arc::new(SimDisk::new(1)),
        Path::new("/node"),
        EngineOptions::default(),
    )
    .unwrap();
    let tip = SharedTip::default().hold(database.engine()).unwrap();
    let mut pause = std::pin::pin!(tip.pause(LIMIT * 2));
    database.write(|txn| txn.create_tree("t")).unwrap();
    assert!(futures::poll!(&mut pause).is_pending());
    database
        .write(|txn| txn.put("t", b"k", &vec![7; TIP_BYTES / 2]))
        .unwrap();
    tokio::time::timeout(LIMIT, pause)
        .await
        .expect("the pause ends early");
}
