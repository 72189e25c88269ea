//! A leader and a follower whose pages are not in memory. The test's thread is the runtime's.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use calamus_disk::ids::{LogId, Term};
use calamus_disk::sim::ColdDisk;
use calamus_engine::ReadTxn;
use calamus_engine::engine::Prefetch;
use calamus_engine::journal::{Frame, FrameKind};
use calamus_engine::misses::{from_memory, without_disk};
use calamus_proto::v1::operation::Kind;
use calamus_proto::v1::{LayerOperation, TxnRequest, TxnResponse, TxnSession};
use futures::future::join_all;
use prost::Message;

use super::Merger;
use super::session_rig_test::{SessionRig, added, options};
use super::test_consensus::TestConsensus;
use crate::layer::{Layer, LayerError, LayerTxn, Layers};
use crate::leader::layers::Hosted;
use crate::leader::sessions::Sessions;
use crate::raft::state_machine::apply_frame;
use crate::test_requests::{add, delete, get, op, put, txn, until, value_at, within};

const LARGE_CACHE_BYTES: usize = 64 << 20;
/// Keys that are so far apart share no leaf.
const STRIDE: usize = 10;
const LEAVES: usize = 40;
const AT_ONCE: usize = 16;

fn key_in(leaf: usize) -> String {
    format!("{:04}", leaf * STRIDE)
}

fn value(letter: &str) -> String {
    letter.repeat(1000)
}

/// Records whether a key exists, and takes an error for "no".
struct Careless;

impl Layer for Careless {
    const NAME: &str = "careless";
    type Request = String;
    type Response = ();

    fn run(&mut self, txn: &mut LayerTxn<'_>, key: String) -> Result<(), LayerError> {
        let exists = matches!(txn.get("t", key.as_bytes()), Ok(Some(_)));
        txn.put("small", b"exists", exists.to_string().as_bytes())
    }
}

/// Ignores the error of one read in each call, unless its request is "passes on". It never writes.
struct Caching {
    has_forgotten: Arc<AtomicBool>,
}

impl Layer for Caching {
    const NAME: &str = "caching";
    type Request = String;
    type Response = ();

    fn run(&mut self, txn: &mut LayerTxn<'_>, conduct: String) -> Result<(), LayerError> {
        if conduct.contains("ignores") {
            let _ = txn.get("t", key_in(5).as_bytes());
        }
        if conduct.contains("passes on") {
            txn.get("t", key_in(10).as_bytes())?;
        }
        Err(LayerError::refused("it is absent"))
    }

    fn lead(&mut self, _: Term, state: &ReadTxn, _: Duration) -> Result<(), LayerError> {
        let _ = state.get("t", key_in(20).as_bytes());
        Ok(())
    }

    fn chores(&mut self, state: &ReadTxn, _: Duration) -> Result<Vec<String>, LayerError> {
        let _ = state.get("t", key_in(30).as_bytes());
        Ok(vec![String::new()])
    }

    fn forget(&mut self) {
        self.has_forgotten.store(true, Relaxed);
    }
}

struct ColdRig {
    disk: ColdDisk,
    consensus: Arc<TestConsensus>,
    merger: Merger,
    session: u64,
}

impl ColdRig {
    async fn new(cache_bytes: usize) -> Self {
        let SessionRig {
            consensus,
            merger,
            session,
        } = SessionRig::new().await;
        let mut puts = vec![put("small", "large", &"x".repeat(100_000))];
        puts.extend((0..LEAVES * STRIDE).map(|key| put("t", &format!("{key:04}"), &value("a"))));
        consensus
            .pump(merger.submit(txn(puts), None))
            .await
            .unwrap();
        merger.stop().await;
        drop(merger);

        let disk = ColdDisk::default();
        let consensus = consensus.restart(Arc::new(disk.clone()), cache_bytes);
        disk.watch(std::thread::current().id());
        let layers = Layers::default().with(Careless);
        let engine = consensus.engine.clone();
        let merger = Merger::start_with_layers(engine, consensus.clone(), options(), layers);
        Self {
            disk,
            consensus,
            merger,
            session,
        }
    }

    /// Queues all requests before the merger sees the first.
    async fn run(&self, requests: Vec<TxnRequest>) -> Vec<TxnResponse> {
        let submit = |request| self.merger.submit(request, None);
        let answers = self
            .consensus
            .pump(join_all(requests.into_iter().map(submit)))
            .await;
        self.disk.assert_no_watched_read();
        answers.into_iter().map(Result::unwrap).collect()
    }

    /// Brings all but the leaves of `t` into memory.
    async fn warm_up(&self) {
        let operations = vec![add("small", "count", 0), put("t", &key_in(0), &value("b"))];
        self.run(vec![txn(operations)]).await;
    }

    /// Lets no read end until [`AT_ONCE`] are in flight.
    async fn side_by_side<T>(&self, work: impl Future<Output = T>) -> T {
        let gate = self.disk.hold();
        let open = async {
            until(|| self.disk.held() >= AT_ONCE).await;
            drop(gate);
        };
        tokio::join!(work, open).0
    }

    /// Each counts itself, and only some need a leaf that is not in memory.
    fn counting_requests(&self) -> Vec<TxnRequest> {
        let mut requests = Vec::new();
        for leaf in 1..=AT_ONCE {
            let mut cold = txn(vec![
                add("small", "count", 1),
                put("t", &key_in(leaf), &value("b")),
            ]);
            cold.session = Some(TxnSession {
                id: self.session,
                sequence: leaf as u64,
                lowest_unanswered: 1,
            });
            requests.push(cold);
            if leaf % 2 == 0 {
                requests.push(txn(vec![add("small", "count", 1)]));
            }
        }
        requests
    }
}

fn assert_once_and_in_order(answers: &[TxnResponse]) {
    for (place, answer) in (1..).zip(answers) {
        assert_eq!(added(answer), place);
    }
}

#[tokio::test]
async fn queued_transactions_load_side_by_side_and_keep_their_order() {
    let rig = ColdRig::new(LARGE_CACHE_BYTES).await;
    rig.warm_up().await;
    let answers = rig.side_by_side(rig.run(rig.counting_requests())).await;
    assert_once_and_in_order(&answers);

    // So many operations run on a blocking thread.
    let keys = (AT_ONCE + 1) * STRIDE..LEAVES * STRIDE;
    let puts = keys.map(|key| put("t", &format!("{key:04}"), &value("c")));
    rig.side_by_side(rig.run(vec![txn(puts.collect())])).await;
}

#[tokio::test]
async fn transactions_commit_although_the_cache_keeps_nothing() {
    let rig = ColdRig::new(0).await;
    assert_once_and_in_order(&rig.run(rig.counting_requests()).await);
    assert_eq!(rig.consensus.engine.status().damage.found, 0);
}

#[tokio::test]
async fn a_run_that_ignores_a_miss_is_not_kept() {
    let rig = ColdRig::new(LARGE_CACHE_BYTES).await;
    rig.warm_up().await;
    let careless = op(Kind::Layer(LayerOperation {
        layer: Careless::NAME.to_owned(),
        request: key_in(7).encode_to_vec().into(),
    }));
    let call = rig.merger.submit_system(txn(vec![careless]), None);
    rig.consensus.pump(call).await.unwrap();
    let answers = rig.run(vec![txn(vec![get("small", "exists")])]).await;
    assert_eq!(value_at(&answers[0], 0).unwrap(), "true");
}

#[tokio::test]
async fn the_compaction_of_the_file_continues_after_misses() {
    let rig = ColdRig::new(LARGE_CACHE_BYTES).await;
    rig.warm_up().await;
    let page_count = || rig.consensus.engine.status().page_count;
    let before = page_count();
    rig.run(vec![txn(vec![delete("small", "large")])]).await;
    let write = || rig.run(vec![txn(vec![add("small", "count", 1)])]);
    within(async {
        let gate = rig.disk.hold();
        while rig.disk.held() == 0 {
            write().await;
        }
        // It does not wait for the page that is held.
        write().await;
        drop(gate);
        while page_count() >= before {
            write().await;
        }
    })
    .await;
}

#[tokio::test]
async fn the_compaction_keeps_its_moves_before_a_miss() {
    let rig = ColdRig::new(LARGE_CACHE_BYTES).await;
    rig.run(vec![txn(vec![delete("small", "large")])]).await;
    rig.merger.stop().await;
    let engine = &rig.consensus.engine;
    for round in 0..=u8::MAX {
        let mut batch = engine.begin_batch().unwrap();
        batch.begin_txn();
        batch.put("small", b"round", &[round]).unwrap();
        batch.commit_txn();
        let (sealed, misses) = without_disk(|| batch.seal(0));
        let Some(misses) = misses else { continue };
        let has_moved_leaf = sealed.unwrap().unwrap().payload.bytes().len() > 3000;
        if has_moved_leaf {
            return;
        }
        Prefetch::new(engine.read(), misses.pages).run();
    }
    panic!("no batch with a miss has moved a leaf");
}

#[tokio::test]
async fn only_a_layer_that_may_be_misled_by_a_miss_forgets() {
    let rig = ColdRig::new(LARGE_CACHE_BYTES).await;
    rig.merger.stop().await;
    let state = rig.consensus.engine.read();
    let flag = Arc::<AtomicBool>::default();
    let has_forgotten = || flag.swap(false, Relaxed);
    let layers = Layers::default().with(Careless).with(Caching {
        has_forgotten: flag.clone(),
    });
    let sessions = || Sessions::new(options().sessions, Duration::from_secs(60));
    let lead = |hosted: &mut Hosted| hosted.lead(Term(1), None, &state, Duration::ZERO);
    let has_chore = |hosted: &mut Hosted| {
        let mut is_submitted = false;
        hosted.start_chores(&state, Duration::ZERO, |chore| {
            is_submitted |= chore.layer == Caching::NAME;
            tokio::sync::oneshot::channel().1
        });
        is_submitted
    };
    // This loads the root of `t`, and the pages of the built-in layers.
    state.get("t", b"0").unwrap();
    let mut hosted = Hosted::new(sessions(), Layers::default());
    lead(&mut hosted);
    has_chore(&mut hosted);

    let mut hosted = Hosted::new(sessions(), layers);
    assert_eq!(from_memory(|| lead(&mut hosted)), None);
    assert!(has_forgotten());
    // The first round misses in `lead` again, and the second in `chores`.
    for _ in 0..2 {
        let (is_submitted, misses) = without_disk(|| has_chore(&mut hosted));
        assert!(!is_submitted && has_forgotten());
        Prefetch::new(rig.consensus.engine.read(), misses.unwrap().pages).run();
    }
    assert_eq!(from_memory(|| has_chore(&mut hosted)), Some(true));

    let mut batch = rig.consensus.engine.begin_batch().unwrap();
    hosted.begin_batch(&batch);
    has_forgotten();
    for (layer, request, forgets) in [
        (Careless::NAME, "0070", false),
        (Caching::NAME, "passes on", false),
        (Caching::NAME, "ignores", true),
        (Caching::NAME, "ignores, then passes on", true),
    ] {
        let operation = LayerOperation {
            layer: layer.to_owned(),
            request: request.to_owned().encode_to_vec().into(),
        };
        batch.begin_txn();
        assert!(from_memory(|| hosted.run(&mut batch, &operation)).is_none());
        batch.rollback_txn();
        hosted.end_txn(false);
        assert_eq!(has_forgotten(), forgets, "{request}");
        hosted.forget_open_batch();
        hosted.begin_batch(&batch);
        assert_eq!(has_forgotten(), layer == Caching::NAME, "{request}");
    }
}

#[tokio::test]
async fn a_write_that_misses_when_it_stores_its_outcome_pays_the_quota_once() {
    let rig = ColdRig::new(0).await;
    rig.warm_up().await;
    rig.merger.set_quota(0, 1);
    // After the get, the leader knows the session without reading its page.
    for (sequence, operation) in [(1, get("small", "count")), (2, add("small", "count", 1))] {
        let mut request = txn(vec![operation]);
        request.session = Some(TxnSession {
            id: rig.session,
            sequence,
            lowest_unanswered: 1,
        });
        rig.run(vec![request]).await;
    }
}

#[tokio::test]
async fn a_follower_loads_the_pages_of_its_next_frames_side_by_side() {
    let rig = ColdRig::new(LARGE_CACHE_BYTES).await;
    rig.merger.stop().await;
    // The two engines change their roles.
    let leader = &rig.consensus.follower;
    let follower = &rig.consensus.engine;
    let mut frames = Vec::new();
    for leaf in 0..AT_ONCE {
        let mut batch = leader.begin_batch().unwrap();
        batch.begin_txn();
        batch
            .put("t", key_in(leaf).as_bytes(), value("b").as_bytes())
            .unwrap();
        batch.commit_txn();
        let payload = batch.seal(0).unwrap().unwrap().payload;
        let log_id = LogId::new(1, follower.log_state().last.unwrap().index.0 + 1);
        let frame = Frame::encode(
            FrameKind::Record,
            log_id,
            None,
            follower.last_chain(),
            payload,
        );
        follower
            .append(vec![frame.clone()], Box::new(|synced| synced.unwrap()))
            .unwrap();
        frames.push(frame);
    }

    let apply_all = async {
        for frame in &frames {
            apply_frame(follower, frame).await.unwrap();
        }
    };
    rig.side_by_side(apply_all).await;
    rig.disk.assert_no_watched_read();
    assert_eq!(follower.applied().txn_id, leader.staged().newest_txn);
}
