//! Admission while the disks of a quorum are short of space.

use std::sync::Arc;
use std::time::Duration;

use calamus_disk::LosingDisk;
use calamus_engine::replica::SpaceLevel;
use calamus_proto::v1::TxnRequest;

use super::test_consensus::TestConsensus;
use super::{Answer, Merger, MergerOptions};
use crate::consensus::QuorumSpace;
use crate::error::{Outcome, reason};
use crate::test_requests::{delete, get, put, txn};

struct ShortageRig {
    consensus: Arc<TestConsensus>,
    merger: Merger,
}

impl ShortageRig {
    fn new() -> Self {
        Self::over(TestConsensus::new())
    }

    fn over(consensus: Arc<TestConsensus>) -> Self {
        let options = MergerOptions {
            default_timeout: Duration::from_secs(60),
            ..MergerOptions::default()
        };
        let merger = Merger::start(consensus.engine.clone(), consensus.clone(), options);
        Self { consensus, merger }
    }

    fn level(&self, level: SpaceLevel) {
        *self.consensus.space.lock() = QuorumSpace {
            level,
            node: "n2".to_owned(),
        };
    }

    async fn submit(&self, request: TxnRequest) -> Answer {
        self.consensus.pump(self.merger.submit(request, None)).await
    }

    async fn refused(&self, request: TxnRequest) {
        let error = self.submit(request).await.unwrap_err();
        assert_eq!(
            (error.outcome, error.reason, error.retryable),
            (Outcome::NotCommitted, reason::DISK_FULL, false)
        );
        assert!(
            error.message.contains("n2") && error.message.contains("Free space"),
            "{error}"
        );
    }
}

#[tokio::test]
async fn each_level_admits_its_transactions_and_reads_continue() {
    let rig = ShortageRig::new();
    let large = "v".repeat(20_000);
    let grows = |key: &str| txn(vec![put("t", key, &large)]);
    for key in ["a", "b", "c", "d"] {
        rig.submit(grows(key)).await.unwrap();
    }
    rig.level(SpaceLevel::NoGrowth);
    rig.refused(grows("e")).await;
    rig.submit(grows("a"))
        .await
        .expect("no larger than what it replaces");
    rig.submit(txn(vec![delete("t", "b"), put("t", "e", &large)]))
        .await
        .expect("it reuses freed space");
    rig.level(SpaceLevel::DeletesOnly);
    rig.refused(grows("a")).await;
    rig.refused(txn(vec![delete("t", "c"), put("t", "c", "short")]))
        .await;
    rig.submit(txn(vec![delete("t", "c")])).await.unwrap();
    rig.level(SpaceLevel::Full);
    rig.refused(txn(vec![delete("t", "d")])).await;
    let read = rig.submit(txn(vec![get("t", "d")])).await.unwrap();
    assert_eq!(
        crate::test_requests::value_at(&read, 0),
        Some(large.clone())
    );
    let proposals = rig.consensus.proposals_so_far();
    rig.refused(grows("x")).await;
    assert_eq!(
        rig.consensus.proposals_so_far(),
        proposals,
        "nothing of it was proposed"
    );
    rig.level(SpaceLevel::Normal);
    rig.submit(grows("x")).await.unwrap();
    let stats = rig.merger.stats();
    assert_eq!((stats.refused_for_space, stats.broken_chains), (5, 0));
    let held = rig.consensus.engine.read();
    let there = |key: &str| held.get("t", key.as_bytes()).unwrap().is_some();
    assert_eq!(
        ["a", "b", "c", "d", "e", "x"].map(there),
        [true, false, false, true, true, true]
    );
}

#[tokio::test]
async fn the_first_batch_after_the_disk_has_shrunk_takes_only_what_fits() {
    let disk = LosingDisk::new();
    let rig = ShortageRig::over(TestConsensus::on_disk(Arc::new(disk.clone()), 64 << 20));
    let small = || txn(vec![put("t", "small", "v")]);
    rig.submit(small()).await.unwrap();
    disk.set_space_limit(Some(10 << 20));

    // This value fits into the journal, but not into the data file as well.
    let large = txn(vec![put("t", "large", &"v".repeat(7 << 20))]);
    let error = rig.submit(large).await.unwrap_err();
    assert_eq!(error.reason, reason::DISK_FULL);
    rig.submit(small()).await.unwrap();
}

/// Only the rejected transaction is rolled back.
#[tokio::test]
async fn a_rejection_does_not_affect_the_rest_of_the_batch() {
    let rig = ShortageRig::new();
    rig.submit(txn(vec![put("t", "a", "1"), put("t", "b", "2")]))
        .await
        .unwrap();
    rig.level(SpaceLevel::NoGrowth);
    let large = "v".repeat(20_000);
    let requests = [
        txn(vec![delete("t", "a")]),
        txn(vec![put("t", "x", &large)]),
        txn(vec![put("t", "b", "3")]),
    ];
    let all = futures::future::join_all(requests.map(|request| rig.merger.submit(request, None)));
    let [first, second, third]: [Answer; 3] = rig.consensus.pump(all).await.try_into().unwrap();
    assert_eq!(second.unwrap_err().reason, reason::DISK_FULL);
    assert_eq!((first.unwrap().txn_id, third.unwrap().txn_id), (2, 3));
}
