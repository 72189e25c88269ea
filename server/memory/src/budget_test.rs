//! The accounting, the order of waiters, and the end of stalled calls. Futures are polled by hand,
//! so no test waits.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use futures::FutureExt;

use crate::stalls::STALLED_ROUNDS;
use crate::{
    Account, Budget, Client, FREE_BYTES, Lane, Link, Meter, Outflow, Reservation, Shortage,
    WorkMemory,
};

pub(crate) const MIB: usize = 1 << 20;

#[derive(Default)]
pub(crate) struct TestLink(pub AtomicBool);

impl Link for TestLink {
    fn cut(&self) -> bool {
        self.0.store(true, Relaxed);
        true
    }
}

/// The lanes have 80, 40 and 180 MiB. One client gets 60, 30 and 100 of them.
pub(crate) fn budget() -> Arc<Budget> {
    Budget::new(320 * MIB, 160 * MIB, 2)
}

pub(crate) fn call_of(client: &Arc<Client>) -> Account {
    Account::new(client.clone(), Arc::new(TestLink::default()))
}

pub(crate) fn used(budget: &Budget, lane: Lane) -> usize {
    budget.figures().lanes[lane as usize].used_bytes
}

#[track_caller]
pub(crate) fn at_once(account: &Account, bytes: usize) -> Reservation {
    account
        .wait_for(bytes)
        .now_or_never()
        .expect("it need not wait")
}

pub(crate) fn poll<F: Future>(
    future: &mut Pin<impl std::ops::DerefMut<Target = F>>,
) -> Option<F::Output> {
    future.as_mut().now_or_never()
}

#[test]
fn an_answer_is_counted_until_the_transport_drops_its_last_slice() {
    let budget = budget();
    let account = call_of(&budget.client());
    let mut outflow = Outflow::new(account.clone());
    account.queue(at_once(&account, 20 * MIB), || 10 * MIB);
    assert_eq!(used(&budget, Lane::Large), 20 * MIB);

    let mut slices = vec![outflow.begin(vec![7; 10 * MIB].into(), true).unwrap()];
    assert!(account.taken().now_or_never().is_none());
    slices.extend(std::iter::from_fn(|| outflow.next_slice()));
    assert!(account.taken().now_or_never().is_some());
    assert_eq!(slices.iter().map(Bytes::len).sum::<usize>(), 10 * MIB);

    drop((outflow, account));
    slices.truncate(1);
    assert_eq!(used(&budget, Lane::Large), 10 * MIB);
    drop(slices);
    assert_eq!(used(&budget, Lane::Large), 0);
}

#[test]
fn a_call_that_ends_early_returns_its_request_and_its_answer() {
    let budget = budget();
    let account = call_of(&budget.client());
    let mut request = Reservation::default();
    account.cover_request(&mut request, MIB).unwrap();
    account.keep_request(request);
    account.queue(at_once(&account, 2 * MIB), || MIB);
    assert_eq!(Lane::ALL.map(|lane| used(&budget, lane)), [MIB, 2 * MIB, 0]);
    drop(account);
    assert_eq!(Lane::ALL.map(|lane| used(&budget, lane)), [0; 3]);
}

#[test]
fn a_greedy_client_waits_for_its_share_while_others_pass() {
    let budget = budget();
    let greedy = call_of(&budget.client());
    let held = at_once(&greedy, 90 * MIB);
    let mut more = pin!(greedy.wait_for(20 * MIB));
    assert!(poll(&mut more).is_none());

    let _other = at_once(&call_of(&budget.client()), 60 * MIB);
    let _own_small = at_once(&greedy, MIB);
    drop(held);
    assert!(poll(&mut more).is_some());
}

#[test]
fn a_full_lane_serves_in_order_and_delays_no_other_lane() {
    let budget = budget();
    let [first, second, third] = [(); 3].map(|()| call_of(&budget.client()));
    let _held = at_once(&first, 100 * MIB);
    let mut large = Box::pin(second.wait_for(100 * MIB));
    let mut smaller = pin!(third.wait_for(20 * MIB));
    assert!(poll(&mut large).is_none());
    assert!(
        poll(&mut smaller).is_none(),
        "it fits, but would keep the larger one out"
    );

    assert!(!at_once(&third, MIB).is_empty());
    assert!(at_once(&third, FREE_BYTES).is_empty());
    third
        .cover_request(&mut Reservation::default(), 10 * MIB)
        .unwrap();

    drop(large);
    assert!(
        poll(&mut smaller).is_some(),
        "a waiter that gives up lets the next one in"
    );
    assert_eq!(used(&budget, Lane::Large), 100 * MIB);
}

#[test]
fn one_answer_may_exceed_the_share_but_not_the_lane() {
    let budget = budget();
    let account = call_of(&budget.client());
    let _whole_lane = at_once(&account, 180 * MIB);
    let refused = account
        .reserve(181 * MIB)
        .now_or_never()
        .expect("the refusal is quick")
        .err();
    assert_eq!(
        refused,
        Some(Shortage::TooLarge {
            lane: Lane::Large,
            capacity_bytes: 180 * MIB
        })
    );
    assert_eq!(budget.figures().refused, 1);
}

#[test]
fn answers_that_grow_together_do_not_wait_for_each_other() {
    let budget = budget();
    let accounts = [(); 2].map(|()| call_of(&budget.client()));
    let [mut first, mut second] =
        accounts.map(|account| Meter::new(account, Reservation::default()));
    for mib in 1..=100 {
        first.cover(mib * MIB);
        second.cover(mib * MIB);
        assert!(used(&budget, Lane::Large) <= 180 * MIB);
    }
    assert_ne!(first.is_short(), second.is_short());
    assert_eq!([first.peak_bytes(), second.peak_bytes()], [100 * MIB; 2]);
    let _finished = [first.finish(), second.finish()];
    assert_eq!(Lane::ALL.map(|lane| used(&budget, lane)), [0, 0, 100 * MIB]);
}

#[test]
fn only_a_stalled_call_whose_memory_is_needed_loses_its_connection() {
    let budget = budget();
    let client = budget.client();
    let links = [(); 2].map(|()| Arc::new(TestLink::default()));
    let [_stalled, mut reading] = links.clone().map(|link| {
        let mut outflow = Outflow::new(Account::new(client.clone(), link));
        drop(outflow.begin(vec![0; 40 * MIB].into(), false).unwrap());
        outflow
    });
    let mut pass_rounds = || {
        for _ in 0..=STALLED_ROUNDS {
            assert!(reading.next_slice().is_some());
            budget.cut_stalled();
        }
        links.each_ref().map(|link| link.0.load(Relaxed))
    };
    assert_eq!(pass_rounds(), [false, false]);

    let waiter = call_of(&client);
    let mut waiting = pin!(waiter.wait_for(40 * MIB));
    assert!(poll(&mut waiting).is_none());
    assert_eq!(pass_rounds(), [true, false]);
}

#[test]
fn unreserved_answers_of_many_clients_are_refused_past_the_spare_part() {
    let budget = Budget::new(32 * MIB, 16 * MIB, 2);
    let frame = Bytes::from(vec![0; 64 << 10]);
    let send =
        |frame: Bytes, may_refuse| Outflow::new(call_of(&budget.client())).begin(frame, may_refuse);
    let unread: Vec<_> = (0..1000)
        .map_while(|_| send(frame.clone(), true).ok())
        .collect();
    assert_eq!(unread.len(), 20 * MIB / frame.len() + 1);
    assert!(
        send(frame.slice(..1000), true).is_ok(),
        "a small answer always goes"
    );
    assert!(send(frame, false).is_ok(), "so does that of a write");
}

#[test]
fn all_jobs_share_a_quarter_of_the_large_lane() {
    let budget = budget();
    let mut first = WorkMemory::new(&budget);
    let mut second = WorkMemory::new(&budget);
    assert!(first.try_cover(40 * MIB));
    assert!(!second.try_cover(6 * MIB));
    assert!(second.try_cover(5 * MIB));
    assert_eq!(used(&budget, Lane::Large), 45 * MIB);

    drop(first);
    let list = at_once(&call_of(&budget.client()), 170 * MIB);
    assert!(!second.try_cover(45 * MIB));
    drop(list);
    assert!(second.try_cover(45 * MIB));
    drop(second);
    assert_eq!(used(&budget, Lane::Large), 0);
}

#[test]
fn large_answers_take_turns_while_the_budget_is_tight() {
    let budget = budget();
    let [first, second] = [(); 2].map(|()| call_of(&budget.client()));
    budget.set_tight(true);
    let _alone = at_once(&first, 50 * MIB);
    let mut waiting = pin!(second.wait_for(50 * MIB));
    assert!(poll(&mut waiting).is_none());

    budget.set_tight(false);
    assert!(poll(&mut waiting).is_some());
    assert_eq!(budget.figures().shortages, 1);
}
