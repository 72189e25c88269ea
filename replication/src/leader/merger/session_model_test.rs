//! Model test of sessions, over a consensus that randomly refuses proposals, loses them and changes
//! leaders.
//!
//! Forwarded copies are redelivered at random times with their original term. Copies whose answers
//! were lost may arrive even after the final outcome. Each client follows the rules in `sessions`.
//!
//! Each transaction increments its client's counter and sets its own mark, and some have guards
//! that hold only at times. In the end, the counter and the marks must match exactly the
//! transactions reported as committed, and each of those must have seen a different counter value.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use calamus_disk::ids::Term;
use calamus_proto::v1::operation::Kind;
use calamus_proto::v1::operation_result::Kind as ResultKind;
use calamus_proto::v1::session_operation::Kind as SessionKind;
use calamus_proto::v1::session_result::Kind as SessionResultKind;
use calamus_proto::v1::{
    OpenSessionRequest, ResolveRequest, SessionOperation, TxnRequest, TxnResponse, TxnSession,
};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinHandle;

use super::test_consensus::{Fate, TestConsensus};
use super::{Merger, MergerOptions};
use crate::consensus::Consensus;
use crate::error::Outcome;
use crate::leader::sessions::SessionLimits;
use crate::test_requests::{add, exists, op, put, txn};

const CLIENTS: usize = 5;
const TXNS_EACH: u64 = 40;
/// The maximum delay of a copy, in turns of the runtime.
const LATE: usize = 300;

/// The outcomes reported to one client.
#[derive(Default)]
struct SessionReport {
    counted: BTreeSet<i64>,
    marks: BTreeSet<String>,
    not_committed: usize,
    resolved: usize,
    /// The client's newest transaction, and the term in which it was sent.
    newest: Option<(TxnRequest, Term)>,
}

struct SessionClient {
    merger: Arc<Merger>,
    consensus: Arc<TestConsensus>,
    number: usize,
    session: u64,
    rng: StdRng,
    /// The term in which the last attempt was sent, if this node led.
    sent_in: Option<Term>,
    /// Delayed copies.
    late: Arc<Mutex<Vec<JoinHandle<()>>>>,
    reported: SessionReport,
}

impl SessionClient {
    async fn system(&self, kind: SessionKind) -> Option<SessionResultKind> {
        let request = txn(vec![op(Kind::Session(SessionOperation {
            kind: Some(kind),
            owner: 0,
        }))]);
        let mut answer = self.merger.submit_system(request, None).await.ok()?;
        match answer.results.remove(0).kind {
            Some(ResultKind::Session(result)) => result.kind,
            other => panic!("not a session result: {other:?}"),
        }
    }

    async fn open(&mut self) {
        loop {
            if let Some(SessionResultKind::Open(opened)) = self
                .system(SessionKind::Open(OpenSessionRequest::default()))
                .await
            {
                self.session = opened.session_id;
                return;
            }
            tokio::task::yield_now().await;
        }
    }

    async fn resolve(&mut self, named: TxnSession) -> Option<TxnResponse> {
        loop {
            let request = ResolveRequest {
                transaction: Some(named),
            };
            if let Some(SessionResultKind::Resolve(resolved)) =
                self.system(SessionKind::Resolve(request)).await
            {
                self.reported.resolved += 1;
                return resolved.committed;
            }
            tokio::task::yield_now().await;
        }
    }

    /// Delivers a copy after a random delay and discards its answer.
    fn come_late(&mut self, request: &TxnRequest, term: Option<Term>) {
        let merger = self.merger.clone();
        let request = request.clone();
        let turns = self.rng.random_range(0..LATE);
        self.late.lock().push(tokio::spawn(async move {
            for _ in 0..turns {
                tokio::task::yield_now().await;
            }
            let _ = merger.submit(request, term).await;
        }));
    }

    /// Retries until the outcome is final. Returns the answer if the transaction is committed.
    async fn run(&mut self, request: &TxnRequest) -> Option<TxnResponse> {
        let named = request.session.expect("of a session");
        let mut lost = false;
        loop {
            self.sent_in = self.consensus.leadership().borrow().leading();
            let forwarded = self.sent_in.filter(|_| self.rng.random());
            if forwarded.is_some() && self.rng.random_bool(0.3) {
                // The network duplicates a forwarded copy.
                self.come_late(request, forwarded);
            }
            if self.rng.random_bool(0.2) {
                // The answer to a direct copy is lost.
                self.come_late(request, None);
                lost = true;
                continue;
            }
            match self.merger.submit(request.clone(), forwarded).await {
                Ok(response) if response.txn_id != 0 => return Some(response),
                Ok(_) if !lost => return None,
                Ok(_) => return self.resolve(named).await,
                Err(error) if error.outcome == Outcome::Unknown => lost = true,
                Err(error) if error.retryable => {}
                Err(_) if !lost => return None,
                Err(_) => return self.resolve(named).await,
            }
            tokio::task::yield_now().await;
        }
    }

    async fn live(mut self) -> SessionReport {
        self.open().await;
        for sequence in 1..=TXNS_EACH {
            let mark = format!("{}-{sequence}", self.number);
            let operations = vec![
                add("t", &format!("n{}", self.number), 1),
                put("marks", &mark, ""),
            ];
            let session = Some(TxnSession {
                id: self.session,
                sequence,
                lowest_unanswered: sequence,
            });
            let guards = if self.rng.random_bool(0.4) {
                vec![exists("t", "gate", true)]
            } else {
                Vec::new()
            };
            let request = TxnRequest {
                guards,
                session,
                ..txn(operations)
            };
            match self.run(&request).await {
                Some(response) => {
                    let Some(ResultKind::Add(added)) = response.results[0].kind else {
                        panic!("an add comes first")
                    };
                    assert!(
                        self.reported.counted.insert(added.value),
                        "{} was reported twice",
                        added.value
                    );
                    self.reported.marks.insert(mark);
                }
                None => self.reported.not_committed += 1,
            }
            // A duplicate arrives long after the answer. It names its original term, which may have
            // ended by now. The last transaction always gets one, because no later floor protects
            // it.
            if self.sent_in.is_some() && (sequence == TXNS_EACH || self.rng.random_bool(0.1)) {
                self.come_late(&request, self.sent_in);
            }
            self.reported.newest = self.sent_in.map(|term| (request, term));
        }
        self.reported
    }
}

/// Counts a client as finished, even if it panics.
struct FinishedTxn(Arc<AtomicUsize>);

impl Drop for FinishedTxn {
    fn drop(&mut self) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}

async fn disturb(consensus: &TestConsensus, rng: &mut StdRng, done: &AtomicUsize) {
    while done.load(Ordering::SeqCst) < CLIENTS {
        match rng.random_range(0..100) {
            0..=3 => consensus.script(&[Fate::Refuse]),
            4..=6 => consensus.script(&[Fate::Accept, Fate::RefuseLate]),
            7..=8 => consensus.script(&[Fate::UnknownInLog, Fate::Accept]),
            9..=10 => consensus.script(&[Fate::UnknownLost]),
            11..=12 => {
                let gate = rng.random();
                consensus.depose(rng.random_range(0..4), rng.random(), |batch| {
                    batch.create_tree("t").unwrap();
                    if gate {
                        batch.put("t", b"gate", b"").unwrap();
                    } else {
                        batch.delete("t", b"gate").unwrap();
                    }
                });
                tokio::task::yield_now().await;
                consensus.lead();
            }
            13..=30 => consensus.tell_refusals(),
            31..=70 => drop(consensus.apply(rng.random_range(1..5))),
            _ => {}
        }
        tokio::task::yield_now().await;
    }
}

/// Delivers each client's newest transaction again, in a new term in which its guard holds. The
/// random delays seldom reach this order.
async fn duplicate_in_next_term(
    consensus: &TestConsensus,
    merger: &Merger,
    reported: &[SessionReport],
) {
    consensus.depose(usize::MAX, true, |batch| {
        batch.create_tree("t").unwrap();
        batch.put("t", b"gate", b"").unwrap();
    });
    consensus.lead();
    for report in reported {
        if let Some((request, term)) = report.newest.clone() {
            let _ = consensus.pump(merger.submit(request, Some(term))).await;
        }
    }
}

/// Runs one seed. Returns the numbers of committed, not committed and resolved transactions, or the
/// discrepancy.
async fn life(seed: u64, options: MergerOptions) -> Result<(usize, usize, usize), String> {
    let consensus = TestConsensus::new();
    let merger = Arc::new(Merger::start(
        consensus.engine.clone(),
        consensus.clone(),
        options,
    ));
    let done = Arc::new(AtomicUsize::new(0));
    let late = Arc::default();
    let clients: Vec<_> = (0..CLIENTS)
        .map(|number| {
            let client = SessionClient {
                merger: merger.clone(),
                consensus: consensus.clone(),
                number,
                session: 0,
                rng: StdRng::seed_from_u64(seed * 1000 + number as u64),
                sent_in: None,
                late: Arc::clone(&late),
                reported: SessionReport::default(),
            };
            let done = done.clone();
            tokio::spawn(async move {
                let _done = FinishedTxn(done);
                client.live().await
            })
        })
        .collect();
    disturb(&consensus, &mut StdRng::seed_from_u64(seed), &done).await;
    let mut reported = Vec::new();
    for client in clients {
        reported.push(
            client
                .await
                .map_err(|panic| format!("seed {seed}: {panic}"))?,
        );
    }
    // Deliver the remaining copies to a leader that accepts every proposal.
    consensus.end_script();
    consensus.lead();
    let late = std::mem::take(&mut *late.lock());
    consensus.pump(futures::future::join_all(late)).await;
    duplicate_in_next_term(&consensus, &merger, &reported).await;
    merger.stop().await;
    consensus.apply(usize::MAX);
    judge(&consensus, &reported).map_err(|what| format!("seed {seed}: {what}"))?;
    let sum = |of: fn(&SessionReport) -> usize| reported.iter().map(of).sum();
    Ok((
        sum(|reported| reported.marks.len()),
        sum(|reported| reported.not_committed),
        sum(|reported| reported.resolved),
    ))
}

fn judge(consensus: &TestConsensus, reported: &[SessionReport]) -> Result<(), String> {
    let read = consensus.engine.read();
    for (number, reported) in reported.iter().enumerate() {
        let prefix = format!("{number}-");
        let mut found = BTreeSet::new();
        let mut cursor = read
            .cursor("marks")
            .unwrap()
            .expect("something was committed");
        let mut there = cursor.seek(prefix.as_bytes()).unwrap();
        while there && cursor.key().starts_with(prefix.as_bytes()) {
            found.insert(String::from_utf8(cursor.key().to_vec()).unwrap());
            there = cursor.next().unwrap();
        }
        let applied: Vec<_> = found.difference(&reported.marks).collect();
        let lost: Vec<_> = reported.marks.difference(&found).collect();
        let counter = read.get("t", format!("n{number}").as_bytes()).unwrap();
        let counted = counter.map_or(0, |entry| {
            i64::from_le_bytes(entry.value.to_vec().unwrap().try_into().expect("8 bytes"))
        });
        if !applied.is_empty() || !lost.is_empty() || counted != reported.marks.len() as i64 {
            return Err(format!(
                "client {number}: applied and reported as not committed: {applied:?}; lost: \
                 {lost:?}; {counted} runs of {} reported",
                reported.marks.len()
            ));
        }
    }
    Ok(())
}

fn options() -> MergerOptions {
    // Small, so that outcomes are dropped all the time.
    let sessions = SessionLimits {
        drop_every: 3,
        ..SessionLimits::default()
    };
    MergerOptions {
        default_timeout: Duration::from_secs(120),
        settle_pause: Duration::from_millis(1),
        sessions,
        ..MergerOptions::default()
    }
}

fn seeds() -> std::ops::Range<u64> {
    let number = |name, default| {
        std::env::var(name)
            .ok()
            .and_then(|text| text.parse().ok())
            .unwrap_or(default)
    };
    let first = number("CALAMUS_MERGER_FIRST_SEED", 0);
    let count = number("CALAMUS_MERGER_SEEDS", 12);
    first..first + count
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap()
        .block_on(future)
}

/// `CALAMUS_MERGER_SEEDS` sets the number of seeds and `CALAMUS_MERGER_FIRST_SEED` the first one.
#[test]
#[ignore = "long"]
fn nothing_runs_twice_or_after_a_final_rejection() {
    let mut sums = (0, 0, 0);
    for seed in seeds() {
        let (committed, not, resolved) = block_on(life(seed, options())).unwrap();
        sums = (sums.0 + committed, sums.1 + not, sums.2 + resolved);
    }
    assert!(
        sums.0 > 0 && sums.1 > 0 && sums.2 > 0,
        "{sums:?}: a case never occurred"
    );
}

/// Asserts that one of a few seeds detects the injected fault.
fn is_found(fail_points: calamus_engine::replica::FailPoints) {
    let found = (0..40).find_map(|seed| {
        block_on(life(
            seed,
            MergerOptions {
                fail_points,
                ..options()
            },
        ))
        .err()
    });
    eprintln!(
        "{}",
        found.expect("40 seeds did not detect the injected fault")
    );
}

#[test]
fn a_result_that_is_not_in_the_batch_is_found() {
    is_found(calamus_engine::replica::FailPoints::new(
        "session_result_not_in_batch",
    ));
}

#[test]
fn a_forwarded_copy_in_a_later_term_is_found() {
    is_found(calamus_engine::replica::FailPoints::new(
        "forwarded_copy_in_later_term",
    ));
}
