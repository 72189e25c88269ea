use std::time::Duration;

use calamus_kernel::simulated;
use calamus_proto::v1::{ReadPoint, SeenTxn};
use tokio::sync::watch;

use super::{check_read_point, wait_for_txn};
use crate::error::{TxnError, reason};
use crate::leader::merger::test_consensus::TestConsensus;
use crate::leader::merger::{Merger, MergerOptions};
use crate::test_requests::{put, txn};

const LONG: Duration = Duration::from_secs(60);
const SHORT: Duration = Duration::from_millis(20);

fn seen(txn_id: u64, timeline: u64) -> SeenTxn {
    SeenTxn { txn_id, timeline }
}

fn reason_of(result: Result<(), TxnError>) -> (&'static str, bool) {
    let error = result.expect_err("it is not here");
    (error.reason, error.retryable)
}

#[simulated]
async fn a_read_waits_for_the_seen_transaction_until_its_timeout() {
    let consensus = TestConsensus::new();
    let engine = consensus.engine.clone();
    let merger = Merger::start(engine.clone(), consensus.clone(), MergerOptions::default());
    let (sender, applied) = watch::channel(None);
    assert_eq!(
        wait_for_txn(&engine, applied.clone(), seen(0, 0), LONG).await,
        Ok(()),
        "nothing is asked for"
    );
    assert_eq!(
        reason_of(wait_for_txn(&engine, applied.clone(), seen(1, 0), SHORT).await),
        (reason::BEHIND, true)
    );
    // The timeline of an empty database is not compared.
    assert_eq!(
        reason_of(wait_for_txn(&engine, applied.clone(), seen(1, 77), SHORT).await),
        (reason::BEHIND, true)
    );

    let waiting = {
        let engine = engine.clone();
        let applied = applied.clone();
        tokio::spawn(async move { wait_for_txn(&engine, applied, seen(1, 1), LONG).await })
    };
    consensus
        .pump(merger.submit(txn(vec![put("t", "k", "1")]), None))
        .await
        .expect("committed");
    sender.send_replace(engine.applied().log_id);
    assert_eq!(waiting.await.expect("no panic"), Ok(()));
    assert_eq!(
        reason_of(wait_for_txn(&engine, applied.clone(), seen(2, 1), SHORT).await),
        (reason::BEHIND, true)
    );
    let other = wait_for_txn(&engine, applied, seen(2, 77), SHORT).await;
    assert_eq!(
        reason_of(other),
        (reason::OTHER_TIMELINE, false),
        "it will never come"
    );
}

#[test]
fn a_snapshot_includes_the_seen_transaction_or_fails() {
    let point = ReadPoint {
        txn_id: 10,
        timeline: 3,
        ..ReadPoint::default()
    };
    for valid in [seen(0, 0), seen(0, 9), seen(10, 0), seen(10, 3), seen(4, 3)] {
        assert_eq!(check_read_point(valid, &point), Ok(()), "{valid:?}");
    }
    for (bad, why) in [
        (seen(10, 2), reason::OTHER_TIMELINE),
        (seen(11, 2), reason::OTHER_TIMELINE),
        (seen(11, 3), reason::NO_SUCH_TXN),
        (seen(11, 0), reason::NO_SUCH_TXN),
    ] {
        assert_eq!(
            reason_of(check_read_point(bad, &point)),
            (why, false),
            "{bad:?}"
        );
    }
}
