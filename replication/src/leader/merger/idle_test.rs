//! Idle times across changes of leader, with a clock that the tests set.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use calamus_proto::v1::operation::Kind;
use calamus_proto::v1::operation_result::Kind as ResultKind;
use calamus_proto::v1::{LayerOperation, Operation};
use prost::Message;

use super::session_rig_test::{SessionRig, options};
use super::{MergerOptions, WallClock};
use crate::error::TxnError;
use crate::leader::leases::{self, Kind as Ask, Stored};
use crate::leader::sessions::layout::{SessionId, TREE};
use crate::test_requests::{op, txn, until};

const TTL_MILLIS: u64 = 10_000;
const TICK_MILLIS: u64 = 100;

struct Rig {
    rig: SessionRig,
    uptime_millis: Arc<AtomicU64>,
}

impl Rig {
    async fn new() -> Rig {
        let uptime_millis = Arc::<AtomicU64>::default();
        let read = uptime_millis.clone();
        let uptime = Some(WallClock(Arc::new(move || {
            read.load(Ordering::SeqCst) * 1000
        })));
        let options = MergerOptions {
            uptime,
            expiry_interval: Duration::from_millis(1),
            ..options()
        };
        Rig {
            rig: SessionRig::with(options).await,
            uptime_millis,
        }
    }

    fn now(&self) -> u64 {
        self.uptime_millis.load(Ordering::SeqCst)
    }

    async fn system(&self, operation: Operation) -> Result<Option<ResultKind>, TxnError> {
        let answer = self.rig.merger.submit_system(txn(vec![operation]), None);
        Ok(self
            .rig
            .consensus
            .pump(answer)
            .await?
            .results
            .remove(0)
            .kind)
    }

    async fn ask(&self, kind: Ask) -> Result<leases::Response, TxnError> {
        let request = leases::Request { kind: Some(kind) }.encode_to_vec().into();
        match self
            .system(op(Kind::Layer(LayerOperation {
                layer: "leases".to_owned(),
                request,
            })))
            .await?
        {
            Some(ResultKind::Layer(result)) => {
                Ok(leases::Response::decode(result.response).unwrap())
            }
            other => panic!("{other:?}"),
        }
    }

    async fn grant(&self) -> u64 {
        self.ask(Ask::Grant(Stored::new(TTL_MILLIS, 0)))
            .await
            .unwrap()
            .state
            .lease_id
    }

    /// `None` once the lease has ended.
    async fn remaining(&self, id: u64) -> Option<u64> {
        self.ask(Ask::Expire(id)).await.unwrap();
        Some(self.ask(Ask::Describe(id)).await.ok()?.state.remaining_ms)
    }

    /// Begins a new term directly after the last one, and leads for so long.
    async fn lead_for(&self, millis: u64) {
        self.rig.other_leader(|_| {});
        self.ask(Ask::StoreIdleTimes(())).await.unwrap();
        for _ in 0..millis / TICK_MILLIS {
            self.uptime_millis.fetch_add(TICK_MILLIS, Ordering::SeqCst);
            self.ask(Ask::StoreIdleTimes(())).await.unwrap();
        }
    }

    fn has(&self, tree: &str, key: &[u8]) -> bool {
        self.rig
            .consensus
            .engine
            .read()
            .get(tree, key)
            .unwrap()
            .is_some()
    }
}

#[tokio::test]
async fn a_lease_ends_although_no_leader_lasts_for_its_time() {
    for (term_millis, latest) in [(4_000, 12_000), (500, 2 * TTL_MILLIS + 500)] {
        let rig = Rig::new().await;
        let id = rig.grant().await;
        while rig.remaining(id).await.is_some() {
            assert!(
                rig.now() < latest,
                "it lives after {} ms with terms of {term_millis} ms",
                rig.now()
            );
            rig.lead_for(term_millis).await;
        }
        assert!(rig.now() >= TTL_MILLIS);
        assert!(
            !rig.has("$leases.idle", &id.to_be_bytes()),
            "its mark ends with it"
        );
    }
}

#[tokio::test]
async fn only_the_first_renewal_of_a_term_writes_and_it_restores_the_full_time() {
    let rig = Rig::new().await;
    let id = rig.grant().await;
    rig.lead_for(4_000).await;
    rig.lead_for(1_000).await;
    assert!(rig.remaining(id).await.unwrap() <= 5_100);
    rig.ask(Ask::Renew(id)).await.unwrap();
    let proposals = rig.rig.consensus.proposals_so_far();
    for _ in 0..10 {
        rig.uptime_millis.fetch_add(400, Ordering::SeqCst);
        rig.ask(Ask::Renew(id)).await.unwrap();
    }
    assert_eq!(rig.rig.consensus.proposals_so_far(), proposals);
    rig.lead_for(0).await;
    assert_eq!(rig.remaining(id).await, Some(TTL_MILLIS));
}

#[tokio::test]
async fn time_without_a_leader_is_not_counted_and_a_client_gets_time_to_find_the_next() {
    let rig = Rig::new().await;
    let id = rig.grant().await;
    rig.lead_for(9_500).await;
    rig.rig.consensus.depose(0, false, |_| {});
    rig.ask(Ask::Renew(id)).await.unwrap_err();
    rig.uptime_millis.fetch_add(3_600_000, Ordering::SeqCst);
    rig.lead_for(0).await;
    assert_eq!(rig.remaining(id).await, Some(3_000));
}

#[tokio::test]
async fn marks_are_dropped_after_a_leader_that_does_not_keep_them() {
    let rig = Rig::new().await;
    let id = rig.grant().await;
    rig.lead_for(6_000).await;
    // A leader of an older version leaves entries in the log, and may have renewed the lease.
    rig.rig.other_leader(|batch| {
        batch.put("t", b"older", b"leader").unwrap();
    });
    assert_eq!(rig.remaining(id).await, Some(TTL_MILLIS));
    rig.ask(Ask::StoreIdleTimes(())).await.unwrap();
    rig.lead_for(0).await;
    assert_eq!(
        rig.remaining(id).await,
        Some(TTL_MILLIS),
        "the next leader does not find the old mark either"
    );
}

#[tokio::test]
async fn an_idle_session_ends_although_no_leader_lasts_for_its_time_and_a_used_one_stays() {
    let mut rig = Rig::new().await;
    let idle = SessionId(rig.rig.open(TTL_MILLIS).await.unwrap());
    rig.rig.session = rig.rig.open(TTL_MILLIS).await.unwrap();
    let used = rig.rig.session.to_be_bytes();
    let mut sequence = 0;
    while rig.has(TREE, &idle.key()) {
        assert!(rig.now() <= 5 * TTL_MILLIS, "the idle session lives on");
        rig.lead_for(0).await;
        let note = || {
            rig.rig
                .consensus
                .engine
                .read()
                .get("$sessions.idle", b"time")
                .unwrap()
                .map(|note| note.version)
        };
        // The first note of a term may still be on its way, and then ends the first wait.
        for _ in 0..2 {
            let before = note();
            rig.uptime_millis.fetch_add(500, Ordering::SeqCst);
            let is_stored = || {
                !rig.has(TREE, &idle.key()) || note() != before && rig.has("$sessions.idle", &used)
            };
            rig.rig.consensus.pump(until(is_stored)).await;
        }
        // A transaction that changes nothing counts as a use too.
        sequence += 1;
        assert!(
            !rig.rig
                .run(rig.rig.gated(sequence))
                .await
                .unwrap()
                .guards_held
        );
        assert!(!rig.has("$sessions.idle", &used));
    }
    assert!(rig.now() >= TTL_MILLIS);
}
