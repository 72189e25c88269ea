//! Layers inside the merger: isolation of failures, ownership of trees, lost state, chores.

use std::sync::Arc;
use std::time::Duration;

use calamus_disk::ids::Term;
use calamus_engine::ReadTxn;
use calamus_proto::v1::operation::Kind;
use calamus_proto::v1::operation_result::Kind as ResultKind;
use calamus_proto::v1::{LayerOperation, TxnRequest};
use parking_lot::Mutex;
use prost::Message;

use super::prefetch::GROUP_TXNS;
use super::session_rig_test::options;
use super::test_consensus::{Fate, TestConsensus};
use super::{Answer, Merger};
use crate::error::reason;
use crate::layer::{Layer, LayerError, LayerTxn, Layers};
use crate::test_requests::{op, put, txn, until};

const PANICS_IN_FIRST_KEY: &str = "no first key";
/// Counts in its tree and in a cache. The request says what else it does.
struct Counter {
    cached: Option<u64>,
    told: Arc<Mutex<Vec<&'static str>>>,
}

fn stored(entry: Option<calamus_engine::tree::btree::Entry<'_>>) -> u64 {
    entry.map_or(0, |entry| {
        u64::from_le_bytes(entry.value.to_vec().unwrap().try_into().unwrap())
    })
}

impl Layer for Counter {
    const NAME: &str = "counter";
    type Request = String;
    type Response = u64;

    fn run(&mut self, txn: &mut LayerTxn<'_>, then: String) -> Result<u64, LayerError> {
        let count = 1 + self.cached.unwrap_or(stored(txn.get("$counter", b"n")?));
        txn.put("$counter", b"n", &count.to_le_bytes())?;
        self.cached = Some(count);
        match then.as_str() {
            "panic" => panic!("a planted fault"),
            "refuse" => return Err(LayerError::refused("no")),
            "long" => txn.may_take_long()?,
            "" | PANICS_IN_FIRST_KEY => {}
            tree => txn.put(tree, b"k", b"v")?,
        }
        Ok(count)
    }

    fn first_key(request: &[u8]) -> Option<(&'static str, &[u8])> {
        assert!(
            !request.ends_with(PANICS_IN_FIRST_KEY.as_bytes()),
            "a planted fault"
        );
        Some(("$counter", b"n".as_slice()))
    }
    fn lead(&mut self, _: Term, _: &ReadTxn, _: Duration) -> Result<(), LayerError> {
        self.told.lock().push("lead");
        Ok(())
    }

    fn follow(&mut self) {
        self.told.lock().push("follow");
    }

    fn forget(&mut self) {
        self.cached = None;
    }

    /// Counts up to ten, once a client has asked for it.
    fn chores(&mut self, state: &ReadTxn, _: Duration) -> Result<Vec<String>, LayerError> {
        let is_due = state.get("t", b"go")?.is_some() && stored(state.get("$counter", b"n")?) < 10;
        Ok(is_due.then(String::new).into_iter().collect())
    }
}

struct Rig {
    consensus: Arc<TestConsensus>,
    merger: Merger,
    told: Arc<Mutex<Vec<&'static str>>>,
}

fn request(layer: &str, then: &str) -> TxnRequest {
    txn(vec![op(Kind::Layer(LayerOperation {
        layer: layer.to_owned(),
        request: then.to_owned().encode_to_vec().into(),
    }))])
}

fn count(answer: Answer) -> Result<u64, &'static str> {
    match answer.map_err(|error| error.reason)?.results.remove(0).kind {
        Some(ResultKind::Layer(result)) => Ok(u64::decode(result.response).unwrap()),
        other => panic!("{other:?}"),
    }
}

impl Rig {
    fn new() -> Rig {
        let consensus = TestConsensus::new();
        let told = Arc::<Mutex<Vec<_>>>::default();
        let layers = Layers::default().with(Counter {
            cached: None,
            told: told.clone(),
        });
        let merger = Merger::start_with_layers(
            consensus.engine.clone(),
            consensus.clone(),
            options(),
            layers,
        );
        Rig {
            consensus,
            merger,
            told,
        }
    }

    /// Queues all requests before the merger runs.
    async fn call_together(&self, all: &[&str]) -> Vec<Result<u64, &'static str>> {
        let calls = all
            .iter()
            .map(|then| self.merger.submit_system(request("counter", then), None));
        let answers = self.consensus.pump(futures::future::join_all(calls)).await;
        answers.into_iter().map(count).collect()
    }
    async fn call(&self, then: &str) -> Result<u64, &'static str> {
        count(
            self.consensus
                .pump(self.merger.submit_system(request("counter", then), None))
                .await,
        )
    }
}

#[tokio::test]
async fn a_failure_spoils_only_its_own_transaction() {
    let rig = Rig::new();
    let answers = rig
        .call_together(&["", "panic", "", "refuse", "long", ""])
        .await;
    assert_eq!(
        answers,
        [
            Ok(1),
            Err(reason::LAYER_PANICKED),
            Ok(2),
            Err(reason::LAYER_REFUSED),
            Ok(3),
            Ok(4)
        ]
    );
    assert_eq!(
        stored(rig.consensus.engine.read().get("$counter", b"n").unwrap()),
        4
    );
}

#[tokio::test]
async fn the_keys_of_each_group_of_a_queue_are_prefetched() {
    const QUEUED: usize = GROUP_TXNS + GROUP_TXNS / 2;
    let rig = Rig::new();
    assert_eq!(rig.call("").await, Ok(1));
    let prefetched = &rig.merger.counters.prefetched_keys;
    assert_eq!(prefetched.get(), 0, "one key is not worth it");

    let answers = rig.call_together(&[""; QUEUED]).await;
    assert_eq!(answers.last(), Some(&Ok(1 + QUEUED as u64)));
    assert_eq!(prefetched.get(), QUEUED as u64);
}

#[tokio::test]
async fn a_panic_in_first_key_costs_only_the_prefetch_of_that_key() {
    let rig = Rig::new();
    assert_eq!(rig.call("").await, Ok(1));
    let answers = rig
        .call_together(&["", "", PANICS_IN_FIRST_KEY, "", ""])
        .await;
    assert_eq!(answers, [2, 3, 4, 5, 6].map(Ok));
    assert_eq!(rig.merger.counters.prefetched_keys.get(), 4);
}
#[tokio::test]
async fn a_layer_writes_no_other_system_tree_and_clients_reach_no_layer() {
    let rig = Rig::new();
    for tree in ["$sessions", "$counters", "$"] {
        assert_eq!(rig.call(tree).await, Err(reason::SYSTEM_TREE), "{tree}");
    }
    assert_eq!(
        (rig.call("$counter.more").await, rig.call("plain").await),
        (Ok(1), Ok(2))
    );
    assert_eq!(
        count(rig.merger.submit(request("counter", ""), None).await),
        Err(reason::BAD_OPERATION)
    );
    assert_eq!(
        count(
            rig.merger
                .submit(txn(vec![put("$counter", "n", "1")]), None)
                .await
        ),
        Err(reason::SYSTEM_TREE)
    );
    let other = rig
        .consensus
        .pump(rig.merger.submit_system(request("other", ""), None))
        .await;
    assert_eq!(count(other), Err(reason::BAD_OPERATION));
}

#[tokio::test]
async fn a_cache_never_outlives_the_state_that_it_describes() {
    let rig = Rig::new();
    assert_eq!(rig.call("").await, Ok(1));
    rig.consensus.script(&[Fate::Refuse]);
    assert_eq!(rig.call("").await, Err(reason::REFUSED));
    assert_eq!(rig.call("").await, Ok(2));
    rig.consensus.depose(0, false, |batch| {
        batch.put("$counter", b"n", &7_u64.to_le_bytes()).unwrap();
    });
    rig.consensus.lead();
    assert_eq!(rig.call("").await, Ok(8));
    assert_eq!(*rig.told.lock(), ["lead", "follow", "lead"]);
}

#[tokio::test]
async fn chores_run_until_the_layer_has_no_more() {
    let rig = Rig::new();
    rig.consensus
        .pump(rig.merger.submit(txn(vec![put("t", "go", "")]), None))
        .await
        .unwrap();
    rig.consensus
        .pump(until(|| {
            stored(rig.consensus.engine.read().get("$counter", b"n").unwrap()) == 10
        }))
        .await;
    assert_eq!(rig.call("").await, Ok(11));
}
