//! The exact moments at which keys expire, on a leader whose clock the test sets.

use std::sync::Arc;
use std::time::Duration;

use calamus_proto::v1::extension::Kind as Extension;
use calamus_proto::v1::operation::Kind;
use calamus_proto::v1::{Operation, Put, PutExpiring};
use prost::Message;

use super::anchor::Anchor;
use super::lifetimes::Lifetimes;
use super::{Expiry, FEW_KEYS, OVERDUE, Request, layout};
use crate::layer::{ClusterCount, Layers};
use crate::leader::rig::Rig;
use crate::test_requests::{bytes, op, txn};

const MICROSECOND: Duration = Duration::from_micros(1);
/// The leader's clock counts a longer step only in part.
const LONGEST_STEP: Duration = Duration::from_millis(500);

fn living(key: &str, ttl_ms: u64) -> Operation {
    let mut expiring = PutExpiring::default();
    expiring.put = Some(Put {
        tree: "t".to_owned(),
        key: bytes(key),
        ..Put::default()
    });
    expiring.ttl_ms = ttl_ms;
    op(Extension::PutExpiring(expiring).into())
}

fn has(rig: &Rig, key: &str) -> bool {
    rig.read().get("t", key.as_bytes()).unwrap().is_some()
}

fn run_chores_until(rig: &mut Rig, end: Duration) {
    while rig.now < end {
        rig.now = end.min(rig.now + LONGEST_STEP);
        while rig.chores() {}
    }
}

#[test]
fn a_key_outlives_its_time_and_a_thousandth_by_at_most_a_sixteenth() {
    let directory = tempfile::tempdir().unwrap();
    let mut rig = Rig::new(directory.path(), Layers::default());
    for ttl_ms in [1, 2, 15, 16, 17, 100, 999, 1_000, 4_321, 20_000] {
        for pause_micros in [0, 1, 777, 249_999] {
            let start = rig.now + Duration::from_micros(pause_micros);
            run_chores_until(&mut rig, start);
            rig.txn(&txn(vec![living("k", ttl_ms)])).unwrap();

            let ttl = Duration::from_millis(ttl_ms);
            let deadline = start + ttl + ttl / 1000;
            run_chores_until(&mut rig, deadline - MICROSECOND);
            rig.call::<Expiry>(&Request::default()).unwrap();
            assert!(has(&rig, "k"), "{ttl:?} from {start:?}");
            run_chores_until(&mut rig, deadline + ttl / 16);
            assert!(!has(&rig, "k"), "{ttl:?} from {start:?}");
        }
    }
}

#[test]
fn a_change_of_leader_at_any_moment_shortens_no_lifetime() {
    let ttl = Duration::from_secs(2);
    let directory = tempfile::tempdir().unwrap();
    let mut rig = Rig::new(directory.path(), Layers::default());
    // This key keeps the led time in use.
    rig.txn(&txn(vec![living("long", 1_000_000)])).unwrap();
    for failover_millis in (0..2_000).step_by(220) {
        let start = rig.now + Duration::from_millis(240);
        run_chores_until(&mut rig, start);
        rig.txn(&txn(vec![living("k", 2_000)])).unwrap();
        run_chores_until(&mut rig, start + Duration::from_millis(failover_millis));

        // A copy gets the lifetime that a snapshot shows.
        let state = rig.read();
        let version = state.get("t", b"k").unwrap().unwrap().version;
        let lifetimes = Lifetimes::of(&state, "t").unwrap();
        let copied = lifetimes.remaining_millis(b"k", version.0).unwrap();
        assert!(copied >= Some(2_000 - failover_millis), "{copied:?}");
        drop(state);

        rig.change_leader(Layers::default());
        run_chores_until(&mut rig, start + ttl);
        assert!(has(&rig, "k"), "{failover_millis} ms");
        run_chores_until(&mut rig, start + ttl * 3);
        assert!(!has(&rig, "k"), "{failover_millis} ms");
    }
}

#[test]
fn a_sweep_of_many_keys_takes_none_that_is_not_due() {
    for delay in [Duration::from_secs(1), OVERDUE * 2] {
        let directory = tempfile::tempdir().unwrap();
        let mut rig = Rig::new(directory.path(), Layers::default());
        let due = (0..2 * FEW_KEYS).map(|key| living(&key.to_string(), 1));
        let mut puts: Vec<_> = due.collect();
        puts.push(living("later", delay.as_millis() as u64 + 1));
        rig.txn(&txn(puts)).unwrap();
        // These puts move the clock, and run no sweep.
        while rig.now < delay {
            rig.now += LONGEST_STEP;
            rig.txn(&txn(vec![living("long", 1_000_000)])).unwrap();
        }
        while rig.chores() {}
        assert!(has(&rig, "later"), "{delay:?}");
        assert_eq!(rig.read().tree_info("t").unwrap().unwrap().entries, 2);
    }
}

#[test]
fn long_keys_with_the_same_beginning_have_lifetimes_of_their_own() {
    let directory = tempfile::tempdir().unwrap();
    let mut rig = Rig::new(directory.path(), Layers::default());
    let keys = [255, 256, 257, 258, 2_000].map(|length| "k".repeat(length));
    let puts = (1..).zip(&keys).map(|(n, key)| living(key, n * 1_000));
    rig.txn(&txn(puts.collect())).unwrap();
    for gone in 0..=keys.len() {
        run_chores_until(&mut rig, Duration::from_secs(gone as u64) + LONGEST_STEP);
        for (place, key) in keys.iter().enumerate() {
            assert_eq!(has(&rig, key), place >= gone, "{} bytes", key.len());
        }
    }
}

/// Each stamp is a day old.
struct Yesterday;

impl ClusterCount for Yesterday {
    fn age(&self, _: &[u8]) -> Option<Duration> {
        Some(Duration::from_secs(86_400))
    }
}

#[test]
fn an_anchor_counts_only_on_its_own_timeline() {
    let layers = || Layers::default().with_cluster_count(Arc::new(Yesterday));
    for is_stored in [false, true] {
        for is_foreign in [false, true] {
            let directory = tempfile::tempdir().unwrap();
            let mut rig = Rig::new(directory.path(), layers());
            rig.txn(&txn(vec![living("k", 100_000)])).unwrap();
            let mut anchor = Anchor::draft(&rig.read(), &Yesterday).unwrap().unwrap();
            anchor.timeline += u64::from(is_foreign);
            if is_stored {
                let put = Put {
                    tree: layout::ROOT.to_owned(),
                    key: layout::ANCHOR.into(),
                    value: anchor.encode_to_vec().into(),
                    ..Put::default()
                };
                rig.txn(&txn(vec![op(Kind::Put(put))])).unwrap();
                rig.change_leader(layers());
            } else {
                let anchor = Some(anchor);
                rig.call::<Expiry>(&Request { anchor }).unwrap();
            }
            rig.chores();
            assert_eq!(has(&rig, "k"), is_foreign, "stored: {is_stored}");
        }
    }
}
