//! Transactions that look short but take long because of the stored values.

use std::sync::Arc;
use std::task::{Context, Waker};

use bytes::Bytes;
use calamus_proto::v1::operation::Kind;
use calamus_proto::v1::{Put, TxnRequest};
use tokio::sync::oneshot;

use super::stage::RunsOn;
use super::test_consensus::TestConsensus;
use super::worker::{Counters, Worker};
use super::{Answer, Inbox, MergerOptions, Waiting};
use crate::leader::execute::validate;
use crate::test_requests::{bytes, delete, get, op, put, txn};

/// A worker that the test polls by hand.
struct WorkerRig {
    consensus: Arc<TestConsensus>,
    inbox: Arc<Inbox>,
    worker: Worker,
}

impl WorkerRig {
    fn new() -> Self {
        let consensus = TestConsensus::with_segments(32 << 20);
        let inbox = Arc::new(Inbox::new(1 << 20));
        let engine = consensus.engine.clone();
        let counters = Arc::<Counters>::default();
        let worker = Worker::new(
            engine,
            consensus.clone(),
            MergerOptions::default(),
            inbox.clone(),
            counters,
            Default::default(),
        );
        Self {
            consensus,
            inbox,
            worker,
        }
    }

    /// Runs a transaction. Returns its answer and whether it needed a blocking thread.
    async fn run(&mut self, request: TxnRequest) -> (Answer, bool) {
        let bytes = validate(&request, &self.worker.options.limits).unwrap();
        assert!(self.inbox.try_reserve(bytes));
        let (reply, mut answer) = oneshot::channel();
        assert!(
            self.inbox
                .push(Waiting {
                    request: Box::new(request),
                    term: None,
                    bytes,
                    arrived: tokio::time::Instant::now(),
                    is_chore: false,
                    reply
                })
                .is_ok()
        );
        let mut cx = Context::from_waker(Waker::noop());
        let mut was_long = false;
        for _ in 0..1000 {
            while self.worker.advance(&mut cx) {}
            if let Some(term) = self.worker.long_batch() {
                was_long = true;
                self.worker.stage_batch(term, RunsOn::BlockingThread);
            }
            self.consensus.apply(usize::MAX);
            tokio::task::yield_now().await;
            if let Ok(answer) = answer.try_recv() {
                return (answer, was_long);
            }
        }
        panic!("no answer");
    }
}

#[tokio::test]
async fn an_unexpectedly_long_transaction_moves_to_a_blocking_thread() {
    let mut rig = WorkerRig::new();
    let long = |key: &str| {
        let value = Bytes::from(vec![7; 6_000_000]);
        txn(vec![op(Kind::Put(Put {
            tree: "t".to_owned(),
            key: bytes(key),
            value,
            tree_must_exist: false,
        }))])
    };
    for (request, expected) in [
        (long("a"), true),
        (long("b"), true),
        (txn(vec![put("t", "c", "v")]), false),
        (txn(vec![get("t", "c")]), false),
        (txn(vec![get("t", "a")]), true),
        (txn(vec![delete("t", "a")]), true),
        (txn(vec![put("t", "b", "short now")]), true),
        (txn(vec![delete("t", "b")]), false),
    ] {
        let (answer, was_long) = rig.run(request).await;
        let response = answer.unwrap();
        assert_eq!(
            (response.results.len(), was_long),
            (1, expected),
            "{:?}",
            response.txn_id
        );
    }
    assert_eq!(
        rig.consensus.engine.read().txn_id().0,
        6,
        "nothing ran twice"
    );
}
