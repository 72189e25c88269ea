//! Transactions and batches that exceed the record size.

use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

use bytes::Bytes;
use calamus_disk::ids::Term;
use calamus_proto::v1::operation::Kind;
use calamus_proto::v1::{CreateTree, Operation, Put, TxnRequest};
use tokio::sync::oneshot;

use super::session_rig_test::SessionRig;
use super::stage::{BatchAnswers, RunsOn};
use super::test_consensus::TestConsensus;
use super::worker::{Counters, Worker};
use super::{Answer, Inbox, Merger, MergerOptions, Waiting};
use crate::error::{Outcome, reason};
use crate::leader::execute::validate;
use crate::test_requests::{add, bytes, delete, op, put, txn};

fn options() -> MergerOptions {
    MergerOptions {
        default_timeout: Duration::from_secs(60),
        pipeline_batches: 1,
        ..MergerOptions::default()
    }
}

fn create(tree: &str) -> Operation {
    op(Kind::CreateTree(CreateTree {
        tree: tree.to_owned(),
    }))
}

/// Submits the requests while a batch is in flight, so that they queue together. Returns their
/// answers in order.
async fn together(
    consensus: &Arc<TestConsensus>,
    merger: &Arc<Merger>,
    requests: Vec<TxnRequest>,
) -> Vec<Answer> {
    let submit = |request: TxnRequest| {
        let merger = merger.clone();
        tokio::spawn(async move { merger.submit(request, None).await })
    };
    let proposals = consensus.proposals_so_far();
    let first = submit(txn(vec![put("first", &proposals.to_string(), "v")]));
    consensus.proposals(proposals + 1).await;
    let waiting = requests.len() as u64;
    let clients: Vec<_> = requests.into_iter().map(submit).collect();
    crate::test_requests::until(|| merger.stats().queued >= waiting).await;
    let answers = consensus.pump(futures::future::join_all(clients)).await;
    first.await.unwrap().unwrap();
    answers.into_iter().map(Result::unwrap).collect()
}

fn is_too_large(answer: &Answer) {
    let error = answer.as_ref().unwrap_err();
    assert_eq!(
        (error.outcome, error.reason, error.retryable),
        (Outcome::NotCommitted, reason::TXN_TOO_LARGE, false)
    );
}

/// Writes a tree with about the given number of leaves, each with a short key and long values as
/// filler.
async fn fill(consensus: &Arc<TestConsensus>, merger: &Arc<Merger>, leaves: usize) {
    let filler = Bytes::from(vec![b'f'; 1900]);
    for first in (0..leaves).step_by(500) {
        let mut operations = Vec::new();
        for number in first..leaves.min(first + 500) {
            operations.push(add("t", &format!("{number:05}"), 1));
            operations.extend(["a", "b", "c", "d"].map(|end| {
                let tree = "t".to_owned();
                let key = bytes(&format!("{number:05}{end}"));
                op(Kind::Put(Put {
                    tree,
                    key,
                    value: filler.clone(),
                    tree_must_exist: false,
                }))
            }));
        }
        consensus
            .pump(merger.submit(txn(operations), None))
            .await
            .unwrap();
    }
}

#[tokio::test]
async fn many_small_changes_commit_however_many_pages_they_touch() {
    let consensus = TestConsensus::with_segments(32 << 20);
    let merger = Arc::new(Merger::start(
        consensus.engine.clone(),
        consensus.clone(),
        options(),
    ));
    fill(&consensus, &merger, 2_500).await;
    let adds = || {
        txn((0..2_500)
            .map(|number| add("t", &format!("{number:05}"), 2))
            .collect())
    };
    // First alone, then after other transactions.
    consensus.pump(merger.submit(adds(), None)).await.unwrap();
    let answers = together(
        &consensus,
        &merger,
        vec![txn(vec![put("t", "before", "v")]), adds()],
    )
    .await;
    answers.into_iter().for_each(|answer| drop(answer.unwrap()));
    let read = consensus.engine.read();
    assert_eq!(
        read.get("t", b"02499")
            .unwrap()
            .unwrap()
            .value
            .to_vec()
            .unwrap(),
        5_i64.to_le_bytes()
    );
}

#[tokio::test]
async fn a_transaction_that_touches_too_much_is_rejected_and_the_next_commits() {
    let consensus = TestConsensus::with_segments(32 << 20);
    let merger = Arc::new(Merger::start(
        consensus.engine.clone(),
        consensus.clone(),
        options(),
    ));
    fill(&consensus, &merger, 400).await;
    drop(merger);
    let small = MergerOptions {
        record_bytes: 256 << 10,
        ..options()
    };
    let merger = Arc::new(Merger::start(
        consensus.engine.clone(),
        consensus.clone(),
        small,
    ));
    let deletes = txn((0..400)
        .map(|number| delete("t", &format!("{number:05}")))
        .collect());
    let requests = vec![
        txn(vec![put("t", "before", "v")]),
        deletes,
        txn(vec![put("t", "after", "v")]),
    ];
    let [before, large, after] = together(&consensus, &merger, requests)
        .await
        .try_into()
        .unwrap();
    is_too_large(&large);
    assert!(
        large
            .unwrap_err()
            .message
            .contains("(delete): the transaction is too large: it changes more than")
    );
    before.unwrap();
    after.unwrap();
    assert!(
        consensus
            .engine
            .read()
            .get("t", b"00000")
            .unwrap()
            .is_some()
    );
}

#[tokio::test]
async fn growth_of_the_tree_of_trees_rejects_no_other_transaction() {
    let consensus = TestConsensus::with_segments(32 << 20);
    let merger = Arc::new(Merger::start(
        consensus.engine.clone(),
        consensus.clone(),
        options(),
    ));
    // Operations of 9 MB, and as much again in the tree of trees.
    let creates = txn((0..40_000)
        .map(|number| create(&format!("{number:0200}")))
        .collect());
    let requests = vec![
        txn(vec![put("t", "before", "v")]),
        creates,
        txn(vec![put("t", "after", "v")]),
    ];
    let [before, large, after] = together(&consensus, &merger, requests)
        .await
        .try_into()
        .unwrap();
    is_too_large(&large);
    before.unwrap();
    after.unwrap();
}

/// If a record exceeds its estimate, only a transaction that is too large by itself is rejected.
#[tokio::test]
async fn a_batch_that_is_too_large_at_its_end_runs_again_one_by_one() {
    let consensus = TestConsensus::with_segments(32 << 20);
    let inbox = Arc::new(Inbox::new(1 << 20));
    let options = options();
    let mut worker = Worker::new(
        consensus.engine.clone(),
        consensus.clone(),
        options.clone(),
        inbox.clone(),
        Arc::<Counters>::default(),
        Default::default(),
    );
    let mut cx = Context::from_waker(Waker::noop());
    let requests = [
        txn(vec![put("t", "before", "v")]),
        txn((0..400)
            .map(|number| create(&format!("{number:0200}")))
            .collect()),
        txn(vec![put("t", "after", "v")]),
    ];
    let mut batch = consensus.engine.begin_batch().unwrap();
    let mut answers = BatchAnswers::default();
    let mut outcomes = Vec::new();
    for request in requests {
        let bytes = validate(&request, &options.limits).unwrap();
        assert!(inbox.try_reserve(bytes));
        let (reply, outcome) = oneshot::channel();
        outcomes.push(outcome);
        let later = worker.execute(
            &mut batch,
            Waiting {
                request: Box::new(request),
                term: None,
                bytes,
                arrived: tokio::time::Instant::now(),
                is_chore: false,
                reply,
            },
            RunsOn::BlockingThread,
            &mut answers,
        );
        assert!(later.is_none(), "all in one batch");
    }
    // Simulate a low estimate. The record has about 200 KB.
    worker.options.record_bytes = 64 << 10;
    batch.limit_record(64 << 10);
    worker.propose(Term(1), Box::new(batch), RunsOn::BlockingThread, answers);
    assert_eq!(
        (worker.queue.len(), consensus.in_log()),
        (3, 0),
        "nothing was proposed"
    );
    for _ in 0..10 {
        while worker.advance(&mut cx) {}
        if let Some(term) = worker.long_batch() {
            worker.stage_batch(term, RunsOn::BlockingThread);
        }
        consensus.apply(usize::MAX);
        tokio::task::yield_now().await;
    }
    let [before, large, after] = outcomes.try_into().unwrap();
    is_too_large(&large.await.unwrap());
    assert_eq!(
        (
            before.await.unwrap().unwrap().txn_id,
            after.await.unwrap().unwrap().txn_id
        ),
        (1, 2)
    );
    assert_eq!(worker.one_by_one, 0);
    assert!(
        inbox.try_reserve(1 << 20),
        "the whole queue capacity was released"
    );
}

/// The client takes the rejection as final, so a duplicate must not run, even if it would fit by
/// then.
#[tokio::test]
async fn a_session_transaction_that_is_too_large_at_its_end_stays_rejected() {
    let rig = SessionRig::new().await;
    rig.merger.stop().await;
    let engine = rig.consensus.engine.clone();
    let inbox = Arc::new(Inbox::new(1 << 20));
    let mut worker = Worker::new(
        engine.clone(),
        rig.consensus.clone(),
        options(),
        inbox.clone(),
        Arc::default(),
        Default::default(),
    );
    let request = rig.of(
        1,
        1,
        txn((0..400)
            .map(|number| create(&format!("{number:0200}")))
            .collect()),
    );
    let bytes = validate(&request, &options().limits).unwrap();
    let execute = |worker: &mut Worker| {
        let mut batch = engine.begin_batch().unwrap();
        let mut answers = BatchAnswers::default();
        let (reply, outcome) = oneshot::channel();
        assert!(inbox.try_reserve(bytes));
        worker.layers.begin_batch(&batch);
        let waiting = Waiting {
            request: Box::new(request.clone()),
            term: None,
            bytes,
            arrived: tokio::time::Instant::now(),
            is_chore: false,
            reply,
        };
        assert!(
            worker
                .execute(&mut batch, waiting, RunsOn::BlockingThread, &mut answers)
                .is_none()
        );
        (batch, answers, outcome)
    };
    let (mut batch, answers, outcome) = execute(&mut worker);
    assert!(!batch.is_empty());
    batch.limit_record(64 << 10);
    worker.propose(Term(1), Box::new(batch), RunsOn::BlockingThread, answers);
    is_too_large(&outcome.await.unwrap());
    assert!(execute(&mut worker).0.is_empty(), "the duplicate ran");
}
