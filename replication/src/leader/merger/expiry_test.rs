//! Lifetimes inside the merger, with clocks that the tests set.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use calamus_proto::raft::v1::ForwardRequest;
use calamus_proto::v1::extension::Kind as Extension;
use calamus_proto::v1::operation::Kind;
use calamus_proto::v1::{
    AddExpiring, DropTree, LayerOperation, Operation, PutExpiring, RenameTree,
};

use super::session_rig_test::{SessionRig, options};
use super::{MergerOptions, WallClock};
use crate::error::reason;
use crate::node::forward;
use crate::test_requests::{add, delete, op, put, txn};

struct Rig {
    rig: SessionRig,
    /// Both the monotonic clock and the wall clock.
    millis: Arc<AtomicU64>,
}

/// Gives a lifetime to a put or an add.
fn living(ttl_ms: u64, write: Operation) -> Operation {
    let extension = match write.kind {
        Some(Kind::Put(put)) => {
            let mut expiring = PutExpiring::default();
            expiring.put = Some(put);
            expiring.ttl_ms = ttl_ms;
            Extension::PutExpiring(expiring)
        }
        Some(Kind::Add(add)) => {
            let mut expiring = AddExpiring::default();
            expiring.add = Some(add);
            expiring.ttl_ms = ttl_ms;
            Extension::AddExpiring(expiring)
        }
        other => panic!("{other:?}"),
    };
    op(extension.into())
}

fn rename(tree: &str, new_name: &str) -> Operation {
    op(Kind::RenameTree(RenameTree {
        tree: tree.to_owned(),
        new_name: new_name.to_owned(),
    }))
}

impl Rig {
    async fn new() -> Rig {
        let millis = Arc::<AtomicU64>::default();
        let shown = millis.clone();
        let clock = WallClock(Arc::new(move || shown.load(Ordering::SeqCst) * 1000));
        let options = MergerOptions {
            uptime: Some(clock.clone()),
            clock,
            ..options()
        };
        Rig {
            rig: SessionRig::with(options).await,
            millis,
        }
    }

    async fn run(&self, operations: Vec<Operation>) {
        self.rig.run(txn(operations)).await.unwrap();
    }

    /// Lets time pass, and runs the chore after each tenth of a second.
    async fn wait(&self, millis: u64) {
        let chore = LayerOperation {
            layer: "leases.expiry".to_owned(),
            ..LayerOperation::default()
        };
        for _ in 0..millis / 100 {
            self.millis.fetch_add(100, Ordering::SeqCst);
            let request = txn(vec![op(Kind::Layer(chore.clone()))]);
            self.rig
                .consensus
                .pump(self.rig.merger.submit_system(request, None))
                .await
                .unwrap();
        }
    }

    fn count(&self, tree: &str) -> u64 {
        let info = self.rig.consensus.engine.read().tree_info(tree).unwrap();
        info.map_or(0, |info| info.entries)
    }

    fn assert_nothing_is_left(&self) {
        assert_eq!(self.count("$leases.expiry.keys"), 0);
        assert_eq!(self.count("$leases.expiry.due"), 0);
    }
}

#[tokio::test]
async fn no_clock_and_no_failover_makes_a_key_early_or_endless() {
    let rig = Rig::new().await;
    rig.run(vec![living(5000, put("e", "k", "v"))]).await;
    // A leap counts as half a second.
    rig.millis.fetch_add(3_600_000, Ordering::SeqCst);
    for second in 1..=8 {
        rig.wait(1000).await;
        if second <= 4 {
            assert_eq!(rig.count("e"), 1, "after {second} s");
        }
        rig.rig.other_leader(|_| {});
    }
    assert_eq!(rig.count("e"), 0);
    rig.assert_nothing_is_left();
}

#[tokio::test]
async fn each_later_write_ends_or_keeps_a_lifetime_also_within_one_transaction() {
    let long_key = "k".repeat(2048);
    for (key, is_one_txn) in [("k", false), ("k", true), (&long_key, true)] {
        let drop = op(Kind::DropTree(DropTree {
            tree: "e".to_owned(),
        }));
        let cases = [
            (vec![], 0),
            (vec![add("e", key, 1)], 0),
            (vec![living(2000, add("e", key, 1))], 0),
            (
                vec![rename("e", "f"), add("f", key, 1), rename("f", "e")],
                0,
            ),
            (vec![put("e", key, "v")], 1),
            (vec![living(2000, put("e", key, "v"))], 1),
            (vec![delete("e", key), add("e", key, 1)], 1),
            (vec![drop, add("e", key, 1)], 1),
            (
                vec![put("g", key, "v"), rename("e", "f"), rename("g", "e")],
                1,
            ),
        ];
        for (case, (later, survivors)) in cases.into_iter().enumerate() {
            let rig = Rig::new().await;
            let all = [vec![living(1000, add("e", key, 1))], later].concat();
            let size = if is_one_txn { all.len() } else { 1 };
            for part in all.chunks(size) {
                rig.run(part.to_vec()).await;
            }
            rig.wait(1000).await;
            assert_eq!(rig.count("e"), 1, "case {case}");
            rig.wait(100).await;
            assert_eq!(rig.count("e"), survivors, "case {case}");
            assert_eq!(rig.count("f"), 0, "case {case}");
            rig.wait(1000).await;
            rig.assert_nothing_is_left();
        }
    }
}

#[tokio::test]
async fn an_extension_has_the_limits_of_its_plain_form() {
    let rig = Rig::new().await;
    let unknown = LayerOperation {
        layer: calamus_proto::EXTENSION_LAYER.to_owned(),
        request: vec![0x7a, 0].into(),
    };
    for (operation, expected) in [
        (living(0, put("e", "k", "v")), reason::BAD_OPERATION),
        (living(u64::MAX, add("e", "k", 1)), reason::BAD_OPERATION),
        (living(1, put("$auth", "k", "v")), reason::SYSTEM_TREE),
        (living(1, put("e", "", "v")), reason::KEY_EMPTY),
        (
            op(Extension::Unchanged(Default::default()).into()),
            reason::BAD_OPERATION,
        ),
        (op(Kind::Layer(unknown)), reason::BAD_OPERATION),
    ] {
        let refusal = rig
            .rig
            .run(txn(vec![put("e", "other", "v"), operation]))
            .await
            .unwrap_err();
        assert_eq!(refusal.reason, expected);
    }
    assert_eq!(rig.count("e"), 0);
}

#[tokio::test]
async fn the_leader_takes_no_extension_that_an_older_node_has_forwarded() {
    let rig = Rig::new().await;
    let term = rig.rig.other_leader(|_| {});
    for (system, keys) in [(false, 0), (true, 1)] {
        let request = ForwardRequest {
            txn: Some(txn(vec![living(1000, put("e", "k", "v"))])),
            term: term.0,
            system,
            ..ForwardRequest::default()
        };
        let answer = rig
            .rig
            .consensus
            .pump(forward::serve(&rig.rig.merger, request))
            .await;
        assert_eq!(answer.is_ok(), system, "{answer:?}");
        assert_eq!(rig.count("e"), keys);
    }
}

#[tokio::test]
async fn a_lifetime_keeps_its_database_open_until_it_is_over() {
    let rig = Rig::new().await;
    rig.run(vec![living(500, put("t", "k", "v"))]).await;
    assert_eq!(rig.rig.merger.next_work(), Some(std::time::Duration::ZERO));
    rig.wait(1000).await;
    assert_eq!(rig.rig.merger.next_work(), None);
}
