//! The groups of cold reads.

use calamus_engine::Database;
use futures::poll;

use super::*;

#[test]
fn a_group_takes_reads_until_it_is_full_or_loading() {
    let home = tempfile::tempdir().unwrap();
    let database = Database::open(home.path()).unwrap();
    let reads = ColdReads::default();
    let join = || reads.join_group(Prefetch::new(database.read(), Vec::new()));

    let full = join();
    for _ in 1..MAX_GROUP_READS {
        assert!(Arc::ptr_eq(&full, &join()));
    }
    let loading = join();
    assert!(!Arc::ptr_eq(&full, &loading));
    *loading.prefetches.lock() = None;
    assert!(!Arc::ptr_eq(&loading, &join()));
}

#[tokio::test]
async fn a_cancelled_read_holds_up_no_other_and_leaves_nothing_behind() {
    let home = tempfile::tempdir().unwrap();
    let database = Database::open(home.path()).unwrap();
    let reads = ColdReads::default();
    reads.threads.forget_permits(MAX_THREADS);
    let load = || Box::pin(reads.load(Prefetch::new(database.read(), Vec::new())));

    let mut driver = load();
    let mut other = load();
    for _ in 0..3 {
        assert!(poll!(&mut driver).is_pending());
        assert!(poll!(&mut other).is_pending());
    }
    drop(driver);
    // It yields once, as the new driver.
    assert!(poll!(&mut other).is_pending());
    assert!(poll!(&mut other).is_ready());

    let mut alone = load();
    assert!(poll!(&mut alone).is_pending());
    drop(alone);
    assert!(reads.newest.lock().upgrade().is_none());
}
