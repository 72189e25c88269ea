use std::sync::Arc;
use std::time::Duration;

use calamus_disk::ids::{LogId, Term};
use calamus_engine::journal::Payload;
use calamus_kernel::simulated;
use futures::future::BoxFuture;
use tokio::sync::{oneshot, watch};

use super::reads::Reads;
use crate::consensus::{Consensus, Leadership, Proposed, QuorumSpace, ReadIndexError};
use crate::error::{Outcome, reason};
use crate::leader::merger::test_consensus::TestConsensus;
use crate::leader::merger::{Merger, MergerOptions};
use crate::test_requests::{put, txn};

const LONG: Duration = Duration::from_secs(60);

async fn commit(consensus: &Arc<TestConsensus>, key: &str) -> LogId {
    let merger = Merger::start(
        consensus.engine.clone(),
        consensus.clone(),
        MergerOptions::default(),
    );
    consensus
        .pump(merger.submit(txn(vec![put("t", key, "1")]), None))
        .await
        .unwrap();
    consensus.engine.applied().log_id.unwrap()
}

#[simulated]
async fn a_round_serves_only_readers_that_were_already_waiting() {
    let consensus = TestConsensus::new();
    commit(&consensus, "k").await;
    let reads = Arc::new(Reads::start(
        consensus.engine.clone(),
        consensus.clone(),
        None,
    ));
    consensus.hold_rounds();
    let read = |reads: &Arc<Reads>| {
        let reads = reads.clone();
        tokio::spawn(async move { reads.linearizable(LONG).await.map(|read| read.txn_id().0) })
    };
    let first = read(&reads);
    consensus.rounds(1).await;
    let late: Vec<_> = (0..100).map(|_| read(&reads)).collect();
    consensus.let_rounds(1);
    assert_eq!(first.await.unwrap().unwrap(), 1);
    consensus.rounds(2).await;
    assert!(
        late.iter().all(|read| !read.is_finished()),
        "an earlier round does not confirm later reads"
    );
    consensus.let_rounds(100);
    for read in late {
        assert_eq!(read.await.unwrap().unwrap(), 1);
    }
    assert!(
        reads.rounds() <= 5,
        "{} rounds for 101 reads",
        reads.rounds()
    );
}

#[simulated]
async fn readers_that_gave_up_are_forgotten_while_rounds_hang() {
    let consensus = TestConsensus::new();
    let reads = Reads::start(consensus.engine.clone(), consensus.clone(), None);
    consensus.hold_rounds();
    for _ in 0..200 {
        reads.barrier(Duration::ZERO).await.unwrap_err();
    }
    assert!(
        reads.waiting() <= 8,
        "{} of 200 that gave up still wait",
        reads.waiting()
    );
}

#[simulated]
async fn a_hung_round_delays_only_its_own_readers() {
    let consensus = TestConsensus::new();
    let reads = Reads::start(consensus.engine.clone(), consensus.clone(), None);
    consensus.hold_rounds();
    let short = reads
        .linearizable(Duration::from_millis(1))
        .await
        .err()
        .unwrap();
    assert_eq!(
        (short.outcome, short.reason, short.retryable),
        (Outcome::NotCommitted, reason::TIMEOUT, true)
    );
    // The second round begins while the first still runs.
    let second = reads.barrier(LONG);
    tokio::pin!(second);
    tokio::select! {
        _ = &mut second => panic!("rounds are held"),
        () = consensus.rounds(2) => {}
    }
    consensus.let_rounds(2);
    second.await.unwrap();
}

#[simulated]
async fn a_local_read_requires_the_known_commits_to_be_applied() {
    let consensus = TestConsensus::new();
    let reads = Reads::start(
        consensus.engine.clone(),
        consensus.clone(),
        Some(LogId::new(1, 0)),
    );
    let error = reads.local().err().unwrap();
    assert_eq!((error.reason, error.retryable), (reason::RECOVERING, true));
    assert_eq!(commit(&consensus, "k").await, LogId::new(1, 0));
    assert_eq!(reads.local().unwrap().txn_id().0, 1);
}

#[simulated]
async fn waiting_reads_fail_when_the_node_stops() {
    let consensus = TestConsensus::new();
    let reads = Arc::new(Reads::start(
        consensus.engine.clone(),
        consensus.clone(),
        None,
    ));
    consensus.hold_rounds();
    let waits = {
        let reads = reads.clone();
        async move { reads.barrier(LONG).await }
    };
    tokio::pin!(waits);
    tokio::select! {
        _ = &mut waits => panic!("rounds are held"),
        () = consensus.rounds(1) => {}
    }
    reads.stop();
    assert_eq!(waits.await.unwrap_err().reason, reason::STOPPING);
}

/// A node that is one entry behind its read index, and that waits only so long for it.
struct Behind(Arc<TestConsensus>, Duration);

impl Consensus for Behind {
    fn read_index(
        &self,
        _: Option<Term>,
    ) -> BoxFuture<'static, Result<Option<LogId>, ReadIndexError>> {
        let applied = self.0.engine.applied().log_id;
        let next = applied.map_or(0, |applied| applied.index.0 + 1);
        Box::pin(async move { Ok(Some(LogId::new(1, next))) })
    }

    fn wait_applied(
        &self,
        log_id: Option<LogId>,
    ) -> BoxFuture<'static, Result<(), ReadIndexError>> {
        let waited = self.1;
        let applied = tokio::time::timeout(waited, self.0.wait_applied(log_id));
        Box::pin(async move {
            applied
                .await
                .map_err(|_| ReadIndexError::Timeout { waited })?
        })
    }

    fn propose(&self, term: Term, payload: Payload) -> oneshot::Receiver<Proposed> {
        self.0.propose(term, payload)
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.0.leadership()
    }

    fn quorum_space(&self) -> QuorumSpace {
        self.0.quorum_space()
    }
}

#[simulated]
async fn a_read_waits_until_its_read_index_is_applied_or_fails() {
    let consensus = TestConsensus::new();
    let behind = Arc::new(Behind(consensus.clone(), LONG / 2));
    let reads = Reads::start(consensus.engine.clone(), behind, None);
    let error = reads.linearizable(LONG).await.err().unwrap();
    assert_eq!(error.reason, reason::TIMEOUT);

    let mut read = std::pin::pin!(reads.linearizable(LONG));
    let early = tokio::time::timeout(LONG / 10, &mut read).await;
    assert!(early.is_err());
    commit(&consensus, "k").await;
    assert_eq!(read.await.unwrap().txn_id().0, 1);
}
