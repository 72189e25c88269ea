//! Leases inside the merger, with clocks that the tests set.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use calamus_proto::v1::operation::Kind;
use calamus_proto::v1::operation_result::Kind as ResultKind;
use calamus_proto::v1::{LayerOperation, Operation, Put, PutLeased};
use prost::Message;

use super::session_rig_test::{SessionRig, options};
use super::test_consensus::Fate;
use super::{MergerOptions, WallClock};
use crate::error::{TxnError, reason};
use crate::leader::leases::{self, Kind as Ask, Stored};
use crate::test_requests::{op, put, txn, until};

struct Rig {
    rig: SessionRig,
    /// The monotonic clock and the wall clock, in milliseconds.
    uptime: Arc<AtomicU64>,
    wall: Arc<AtomicU64>,
}

fn leased(key: &str, lease_id: u64) -> Operation {
    let put = Some(Put {
        tree: "t".to_owned(),
        key: key.to_owned().into(),
        ..Put::default()
    });
    op(Kind::PutLeased(PutLeased { put, lease_id }))
}

impl Rig {
    async fn new() -> Rig {
        let uptime = Arc::<AtomicU64>::default();
        let wall = Arc::<AtomicU64>::default();
        let clock = |millis: Arc<AtomicU64>| {
            WallClock(Arc::new(move || millis.load(Ordering::SeqCst) * 1000))
        };
        let expiry_interval = Duration::from_millis(1);
        let monotonic = Some(clock(uptime.clone()));
        let options = MergerOptions {
            uptime: monotonic,
            clock: clock(wall.clone()),
            expiry_interval,
            ..options()
        };
        Rig {
            rig: SessionRig::with(options).await,
            uptime,
            wall,
        }
    }

    async fn ask(&self, kind: Ask) -> Result<leases::Response, TxnError> {
        let request = leases::Request { kind: Some(kind) }.encode_to_vec().into();
        let request = txn(vec![op(Kind::Layer(LayerOperation {
            layer: "leases".to_owned(),
            request,
        }))]);
        match self
            .rig
            .consensus
            .pump(self.rig.merger.submit_system(request, None))
            .await?
            .results
            .remove(0)
            .kind
        {
            Some(ResultKind::Layer(result)) => {
                Ok(leases::Response::decode(result.response).unwrap())
            }
            other => panic!("{other:?}"),
        }
    }

    /// A lease of two seconds.
    async fn grant(&self) -> u64 {
        self.ask(Ask::Grant(Stored::new(2000, 0)))
            .await
            .unwrap()
            .state
            .lease_id
    }

    /// Lets time pass, and tries to end the lease after each tenth of a second. Returns whether it
    /// lives.
    async fn survives(&self, id: u64, millis: u64) -> bool {
        for _ in 0..millis / 100 {
            self.uptime.fetch_add(100, Ordering::SeqCst);
            self.ask(Ask::Expire(id)).await.unwrap();
        }
        self.ask(Ask::Describe(id)).await.is_ok()
    }

    fn keys(&self) -> u64 {
        self.rig
            .consensus
            .engine
            .read()
            .tree_info("t")
            .unwrap()
            .unwrap()
            .entries
            - 1
    }
}

#[tokio::test]
async fn no_clock_and_no_failover_ends_a_living_lease() {
    let rig = Rig::new().await;
    let id = rig.grant().await;
    rig.wall.store(1 << 42, Ordering::SeqCst);
    assert!(rig.survives(id, 1900).await, "the wall clock leapt ahead");
    rig.ask(Ask::Renew(id)).await.unwrap();
    rig.uptime.fetch_add(3_600_000, Ordering::SeqCst);
    assert!(
        rig.survives(id, 1400).await,
        "the monotonic clock leapt ahead"
    );
    rig.rig.other_leader(|_| {});
    rig.ask(Ask::Describe(id)).await.unwrap();
    assert!(
        rig.survives(id, 2000).await,
        "a new leader gives the full time"
    );
    rig.wall.store(0, Ordering::SeqCst);
    assert!(
        !rig.survives(id, 100).await,
        "a wall clock that is set back keeps none"
    );
    assert_eq!(
        rig.ask(Ask::Renew(id)).await.unwrap_err().reason,
        reason::NO_SUCH_LEASE
    );
}

#[tokio::test]
async fn a_lease_ends_with_the_keys_that_it_still_holds() {
    let rig = Rig::new().await;
    let id = rig.grant().await;
    let other = rig.grant().await;
    rig.rig
        .run(txn(["a", "b", "c", "d"].map(|key| leased(key, id)).into()))
        .await
        .unwrap();
    let last = rig
        .rig
        .run(txn(vec![put("t", "b", "plain"), leased("c", other)]))
        .await
        .unwrap()
        .txn_id;
    let held = rig.ask(Ask::Describe(id)).await.unwrap().state.keys;
    assert_eq!(
        held.iter().map(|held| &held.key[..]).collect::<Vec<_>>(),
        [b"a", b"d"]
    );
    assert_eq!(
        rig.ask(Ask::Revoke(id)).await.unwrap().revoked.deleted_keys,
        2
    );
    assert_eq!(
        (rig.keys(), rig.rig.consensus.engine.applied().txn_id.0),
        (2, last + 1)
    );
    assert_eq!(
        rig.rig
            .run(txn(vec![leased("e", id)]))
            .await
            .unwrap_err()
            .reason,
        reason::NO_SUCH_LEASE
    );
    assert_eq!(rig.keys(), 2);
}

#[tokio::test]
async fn a_lease_whose_revocation_was_lost_still_expires() {
    let rig = Rig::new().await;
    let id = rig.grant().await;
    rig.rig.run(txn(vec![leased("a", id)])).await.unwrap();
    rig.rig.consensus.script(&[Fate::Refuse]);
    rig.ask(Ask::Revoke(id)).await.unwrap_err();
    assert_eq!(rig.keys(), 1);
    let has_expired = || {
        rig.uptime.fetch_add(100, Ordering::SeqCst);
        rig.keys() == 0
    };
    rig.rig.consensus.pump(until(has_expired)).await;
}

#[tokio::test]
async fn only_held_keys_count_towards_the_limit() {
    let rig = Rig::new().await;
    let id = rig.grant().await;
    rig.rig
        .run(txn((0..1000)
            .map(|key| leased(&key.to_string(), id))
            .collect()))
        .await
        .unwrap();
    assert_eq!(
        rig.rig
            .run(txn(vec![leased("more", id)]))
            .await
            .unwrap_err()
            .reason,
        reason::LEASE_FULL
    );
    rig.rig
        .run(txn(vec![leased("0", id), put("t", "1", "plain")]))
        .await
        .unwrap();
    rig.rig.run(txn(vec![leased("more", id)])).await.unwrap();
    assert_eq!(
        rig.ask(Ask::Revoke(id)).await.unwrap().revoked.deleted_keys,
        1000
    );
}

#[tokio::test]
async fn a_lease_keeps_its_database_open_and_lives_and_ends_beyond_the_quota() {
    let rig = Rig::new().await;
    let merger = &rig.rig.merger;
    assert_eq!(merger.next_work(), None, "a session is no work");
    let id = rig.grant().await;
    assert_eq!(merger.next_work(), Some(Duration::ZERO));

    merger.set_quota(1, 1);
    let another = rig.ask(Ask::Grant(Stored::new(2000, 0))).await;
    assert_eq!(another.unwrap_err().reason, reason::QUOTA_EXCEEDED);
    rig.ask(Ask::Renew(id)).await.unwrap();
    assert!(!rig.survives(id, 2500).await);
    assert_eq!(merger.next_work(), None);
}

#[tokio::test]
async fn a_disowned_lease_serves_no_client_and_still_ends_with_its_keys() {
    let rig = Rig::new().await;
    let inherited = rig.grant().await;
    let bind = || rig.rig.run(txn(vec![leased("a", inherited)]));
    let up_to_txn = bind().await.unwrap().txn_id;
    let own = rig.grant().await;
    let step = leases::Disown {
        up_to_txn,
        from_id: 0,
    };
    assert_eq!(rig.ask(Ask::Disown(step)).await.unwrap().next_id, None);

    rig.ask(Ask::Renew(own)).await.unwrap();
    let renewed = rig.ask(Ask::Renew(inherited)).await;
    assert_eq!(renewed.unwrap_err().reason, reason::NO_SUCH_LEASE);
    assert_eq!(bind().await.unwrap_err().reason, reason::NO_SUCH_LEASE);
    rig.ask(Ask::Revoke(inherited)).await.unwrap();
    assert_eq!(rig.keys(), 1);
    rig.survives(inherited, 2500).await;
    assert_eq!(rig.keys(), 0);
}
