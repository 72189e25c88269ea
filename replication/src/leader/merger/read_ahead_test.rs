use std::time::Duration;

use calamus_proto::v1::operation::Kind;
use calamus_proto::v1::{DropTree, TxnRequest};
use tokio::time::Instant;

use super::{SMALL_TREE_PAGES, read_ahead, read_range};
use crate::error::{Outcome, reason};
use crate::leader::execute::range::KeyRange;
use crate::leader::merger::test_consensus::TestConsensus;
use crate::test_requests::{exists, op, txn};

const AMPLE: Duration = Duration::from_secs(3600);

#[tokio::test]
async fn a_delete_that_is_too_slow_or_too_large_is_refused_before_it_is_queued() {
    let consensus = TestConsensus::with_segments(32 << 20);
    consensus.depose(0, false, |batch| {
        batch.create_tree("t").unwrap();
        let value = vec![7; SMALL_TREE_PAGES as usize * 4096];
        batch.put("t", b"a", &value).unwrap();
        batch.put("t", b"b", &value).unwrap();
    });
    let engine = &consensus.engine;
    let tree = "t".to_owned();
    let request = txn(vec![op(Kind::DropTree(DropTree { tree }))]);
    read_ahead(engine, &request, AMPLE).await.unwrap();

    let slow = read_ahead(engine, &request, Duration::ZERO).await;
    let deadline = Instant::now() + AMPLE;
    let large = read_range(engine, "t", &KeyRange::all(), deadline, AMPLE, 100);
    for (refusal, word) in [(slow, reason::TIMEOUT), (large, reason::TXN_TOO_LARGE)] {
        let error = refusal.unwrap_err();
        assert_eq!((error.outcome, error.reason), (Outcome::NotCommitted, word));
        assert!(error.message.contains("delete it in parts"), "{error}");
    }

    // Only the batch knows whether this delete runs at all.
    let guarded = TxnRequest {
        guards: vec![exists("t", "gate", true)],
        ..request
    };
    read_ahead(engine, &guarded, Duration::ZERO).await.unwrap();
}
