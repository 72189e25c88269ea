//! Leases and history end in time and never early, under one leader or many.

use std::time::Duration;

use calamus_proto::etcd::etcdserverpb::LeaseGrantRequest;
use calamus_proto::etcd::importpb::import_step::Step;
use calamus_proto::etcd::importpb::{Finish, Lease, Leases};

use super::stepped_test::{Stepped, TICK};
use super::{Command, Retention, Revoke};
use crate::rig::{delete_prefix, import, put};
use crate::store::Budget;

const ID: i64 = -7;
const TTL: Duration = Duration::from_secs(4);

fn grant(ttl: i64) -> Command {
    Command::Grant(LeaseGrantRequest { id: ID, ttl })
}

fn has_lease(leader: &Stepped) -> bool {
    let snapshot = leader.snapshot();
    let lease = snapshot.view(&Budget::unlimited()).lease(ID).unwrap();
    lease.is_some()
}

/// The ticks for which a leader lasts.
const TENURES: [u32; 2] = [u32::MAX, 15];

/// Runs the chores for `time`, or until something has ended. Returns the time that has passed.
async fn run_until(
    leader: &mut Stepped,
    tenure: u32,
    time: Duration,
    has_ended: impl Fn(&Stepped) -> bool,
) -> Duration {
    let mut ticks = 0;
    while TICK * ticks < time && !has_ended(leader) {
        leader.tick().await;
        ticks += 1;
        if ticks % tenure == 0 {
            leader.change_leader();
        }
    }
    TICK * ticks
}

async fn assert_lease_lasts_its_time(leader: &mut Stepped, tenure: u32) {
    assert!(leader.has_work());
    let lasted = run_until(leader, tenure, 10 * TTL, |leader| !has_lease(leader)).await;
    assert!((TTL..10 * TTL).contains(&lasted), "{lasted:?}");
}

#[tokio::test]
async fn a_lease_lasts_its_time_after_its_grant_and_after_a_renewal() {
    let mut leader = Stepped::start(None).await;
    for tenure in TENURES {
        leader.call(grant(4)).await;
        assert_lease_lasts_its_time(&mut leader, tenure).await;

        for is_granted_again in [false, true] {
            leader.call(grant(4)).await;
            run_until(&mut leader, tenure, TTL - TICK, |_| false).await;
            if is_granted_again {
                let revoke = Revoke { id: ID, keys: None };
                leader.call(Command::Revoke(revoke)).await;
                leader.call(grant(4)).await;
            } else {
                leader.call(Command::Renew(ID)).await.lease.unwrap();
            }
            assert_lease_lasts_its_time(&mut leader, tenure).await;
        }
    }
    assert!(!leader.has_work());
    leader.stop().await;
}

#[tokio::test]
async fn a_lease_outlives_an_expiry_that_is_queued_after_its_renewal_or_during_a_delete() {
    let mut leader = Stepped::start(None).await;
    let keys: Vec<String> = (0..40).map(|number| format!("k{number}")).collect();
    leader.call(put(&keys, 1)).await;
    leader.call(grant(4)).await;
    let let_expire = |leader: &mut Stepped| {
        for _ in 0..50 {
            leader.chores();
        }
    };
    let_expire(&mut leader);
    leader.call(Command::Renew(ID)).await;
    leader.call(Command::Expire(ID)).await;
    assert!(has_lease(&leader));

    let_expire(&mut leader);
    assert!(leader.call(delete_prefix("k")).await.is_deferred);
    leader.call(Command::Expire(ID)).await;
    assert!(has_lease(&leader));
    run_until(&mut leader, u32::MAX, TTL, |leader| !has_lease(leader)).await;
    assert!(!has_lease(&leader));
    leader.stop().await;
}

#[tokio::test]
async fn an_imported_lease_begins_its_time_at_the_end_of_the_import() {
    let mut leader = Stepped::start(None).await;
    leader.call(import(Step::Begin(Default::default()))).await;
    let leases = vec![Lease {
        id: ID,
        ttl_seconds: 4,
    }];
    leader.call(import(Step::Leases(Leases { leases }))).await;
    for _ in 0..50 {
        assert!(leader.chores().is_empty());
        leader.show_time_to_leases();
    }
    leader.call(Command::Expire(ID)).await;
    leader.call(import(Step::Finish(Finish::default()))).await;
    assert_lease_lasts_its_time(&mut leader, u32::MAX).await;
    leader.stop().await;
}

#[tokio::test]
async fn a_revision_is_compacted_once_it_has_its_age() {
    let mut leader = Stepped::start(Some(Retention::Age(TTL))).await;
    for tenure in TENURES {
        leader.call(put(&["a"], 1)).await;
        run_until(&mut leader, tenure, TTL / 2, |_| false).await;
        let revision = leader.call(put(&["a"], 1)).await.revision;
        assert!(leader.has_work());
        let is_compacted = |leader: &Stepped| leader.state().oldest() == revision;
        let kept = run_until(&mut leader, tenure, 10 * TTL, is_compacted).await;
        assert!((TTL..3 * TTL).contains(&kept), "{kept:?}");
        leader.tick().await;
        assert!(!leader.has_work());
    }
    leader.stop().await;
}

#[tokio::test]
async fn a_retention_keeps_its_number_of_revisions_and_up_to_a_tenth_more() {
    let mut leader = Stepped::start(Some(Retention::Revisions(10))).await;
    for _ in 0..20 {
        let revision = leader.call(put(&["a"], 1)).await.revision;
        let kept = |leader: &Stepped| revision - leader.state().oldest().max(1);
        assert_eq!(leader.has_work(), kept(&leader) > 11);
        run_until(&mut leader, u32::MAX, 20 * TICK, |leader| {
            !leader.has_work()
        })
        .await;
        let least = (revision - 1).min(10);
        assert!((least..=11).contains(&kept(&leader)), "at {revision}");
    }
    leader.stop().await;
}
