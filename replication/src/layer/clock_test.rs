use std::time::Duration;

use calamus_disk::ids::TxnId;

use super::LeaseClock;

const TTL: Duration = Duration::from_secs(2);

fn at(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// The first of the readings, a tenth of a second apart, at which lease 1 is due.
fn first_due(clock: &mut LeaseClock, from: u64) -> u64 {
    let is_due = |millis: &u64| clock.due(at(*millis), TxnId(9), |_| Ok(Some(TTL))).unwrap() == [1];
    (from..from + 60_000)
        .step_by(100)
        .find(is_due)
        .expect("it expires")
}

#[test]
fn a_lease_ends_just_after_its_time_from_the_last_renewal() {
    let mut clock = LeaseClock::default();
    clock.grant(at(0), 1, TxnId(1));
    clock.renew(at(400), 1);
    assert_eq!(clock.remaining(at(900), 1, TTL), at(1500));
    assert_eq!(first_due(&mut clock, 900), 2500);
    clock.renew(at(2500), 1);
    assert!(
        !clock.has_expired(at(2500), 1, TTL),
        "a renewal that overtakes the expiry counts"
    );
}

#[test]
fn a_leap_of_the_clock_costs_half_a_second() {
    let mut clock = LeaseClock::default();
    clock.grant(at(0), 1, TxnId(1));
    assert_eq!(first_due(&mut clock, 3_600_000), 3_601_600);
}

#[test]
fn a_new_leader_gives_the_full_time_again() {
    let mut clock = LeaseClock::default();
    clock.grant(at(0), 1, TxnId(1));
    assert_eq!(first_due(&mut clock, 0), 2100);
    clock.restart(at(2200), []);
    assert_eq!(first_due(&mut clock, 2200), 4300);
}

#[test]
fn a_renewal_a_grant_and_a_restart_each_forget_the_inherited_idle_time() {
    let events: [fn(&mut LeaseClock); 3] = [
        |clock| clock.renew(at(100), 1),
        |clock| clock.grant(at(100), 1, TxnId(1)),
        |clock| clock.restart(at(100), []),
    ];
    for event in events {
        let mut clock = LeaseClock::default();
        clock.restart(at(0), [1]);
        clock.inherit([(1, at(3000))]);
        assert_eq!(clock.remaining(at(100), 1, TTL), at(900));
        event(&mut clock);
        assert_eq!(clock.remaining(at(100), 1, TTL), TTL);
        assert_eq!(first_due(&mut clock, 100), 2200);
    }
}

#[test]
fn an_id_that_another_leader_has_granted_again_gets_its_new_time() {
    let mut clock = LeaseClock::default();
    clock.grant(at(0), 1, TxnId(1));
    assert!(
        clock
            .due(at(100), TxnId(1), |_| Ok(Some(1000 * TTL)))
            .unwrap()
            .is_empty()
    );
    clock.restart(at(200), [1]);
    assert_eq!(first_due(&mut clock, 200), 2300);
}

#[test]
fn a_lease_is_remembered_until_its_end_is_applied() {
    let mut clock = LeaseClock::default();
    let known = |clock: &mut LeaseClock, millis, applied, stored: bool| {
        assert!(
            clock
                .due(at(millis), TxnId(applied), |_| Ok(stored.then_some(TTL)))
                .unwrap()
                .is_empty()
        );
        clock.known()
    };
    clock.grant(at(0), 1, TxnId(5));
    assert_eq!(
        known(&mut clock, 100, 4, false),
        1,
        "the grant is only staged"
    );
    clock.end(1, TxnId(6));
    assert_eq!(known(&mut clock, 200, 5, true), 1, "the end is only staged");
    assert_eq!(known(&mut clock, 300, 6, false), 0);

    clock.grant(at(300), 1, TxnId(7));
    clock.end(1, TxnId(8));
    assert_eq!(
        first_due(&mut clock, 300),
        2400,
        "the end was lost, so the lease expires"
    );
}
