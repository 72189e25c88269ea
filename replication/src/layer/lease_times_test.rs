//! Many leases across changes of leader. The tests count the leases that each call reads.

use std::cell::Cell;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use calamus_disk::ids::Term;
use calamus_engine::ReadTxn;
use prost::Message;

use super::lease_times::ADOPTED_AT_ONCE;
use super::{Layer, LayerError, LayerTxn, Layers, LeaseTimes};
use crate::leader::rig::Rig;

const TREE: &str = "$timed";
const IDLE: &str = "$timed.idle";
const TTL: Duration = Duration::from_secs(10);
const TICK: Duration = Duration::from_millis(100);
const LEASES: u64 = 5 * ADOPTED_AT_ONCE as u64;
/// The walk reaches it last.
const LAST: u64 = LEASES - 1;

thread_local! {
    static LEASES_READ: Cell<usize> = const { Cell::new(0) };
}

#[derive(Message)]
struct Request {
    #[prost(uint64, repeated, tag = "1")]
    grant: Vec<u64>,
    #[prost(uint64, repeated, tag = "2")]
    renew: Vec<u64>,
    #[prost(uint64, repeated, tag = "3")]
    expire: Vec<u64>,
    #[prost(bool, tag = "4")]
    store: bool,
    /// The response is the remaining time of this lease, in milliseconds.
    #[prost(uint64, optional, tag = "5")]
    describe: Option<u64>,
    #[prost(bool, tag = "6")]
    restart_all: bool,
}

struct Timed(Arc<Mutex<LeaseTimes>>);

impl Layer for Timed {
    const NAME: &str = "timed";
    type Request = Request;
    type Response = u64;

    fn run(&mut self, txn: &mut LayerTxn<'_>, request: Request) -> Result<u64, LayerError> {
        txn.may_take_long()?;
        let mut times = self.0.lock().unwrap();
        for id in request.grant {
            txn.put(TREE, &id.to_be_bytes(), &[])?;
            times.grant(txn, id)?;
        }
        for id in request.renew {
            times.renew(txn, id)?;
        }
        for id in request.expire {
            if times.has_expired(txn, id, TTL) {
                txn.delete(TREE, &id.to_be_bytes())?;
                times.end(txn, id)?;
            }
        }
        if request.restart_all {
            times.restart_all(txn)?;
        }
        if request.store {
            times.store(txn)?;
        }
        let Some(id) = request.describe else {
            return Ok(0);
        };
        Ok(times.remaining(txn, id, TTL)?.as_millis() as u64)
    }

    fn succeed(&mut self, previous_term: Option<Term>) {
        self.0.lock().unwrap().succeed(previous_term);
    }

    fn lead(&mut self, term: Term, applied: &ReadTxn, now: Duration) -> Result<(), LayerError> {
        self.0.lock().unwrap().lead(term, applied, now)
    }

    fn chores(&mut self, applied: &ReadTxn, now: Duration) -> Result<Vec<Request>, LayerError> {
        let mut times = self.0.lock().unwrap();
        Ok(vec![Request {
            expire: times.due(applied, now)?,
            store: times.must_store(applied, now)?,
            ..Request::default()
        }])
    }
}

struct Leader {
    rig: Rig,
    times: Arc<Mutex<LeaseTimes>>,
    _home: tempfile::TempDir,
}

fn new_times() -> LeaseTimes {
    LeaseTimes::new(TREE, IDLE, |_| {
        LEASES_READ.set(LEASES_READ.get() + 1);
        Ok(TTL)
    })
}

impl Leader {
    /// The leader of term 1, which has just granted all leases.
    fn new() -> Leader {
        let home = tempfile::tempdir().unwrap();
        let times = Arc::new(Mutex::new(new_times()));
        let layers = Layers::default().with(Timed(times.clone()));
        let mut leader = Leader {
            rig: Rig::new(home.path(), layers),
            times,
            _home: home,
        };
        leader.call(Request {
            grant: (0..LEASES).collect(),
            ..Request::default()
        });
        leader
    }

    fn call(&mut self, request: Request) -> u64 {
        self.rig.call::<Timed>(&request).unwrap()
    }

    fn renew(&mut self, ids: Range<u64>) {
        self.call(Request {
            renew: ids.collect(),
            ..Request::default()
        });
    }

    fn remaining(&mut self, id: u64) -> Duration {
        Duration::from_millis(self.call(Request {
            describe: Some(id),
            ..Request::default()
        }))
    }

    fn fail_over(&mut self) {
        *self.times.lock().unwrap() = new_times();
        let layers = Layers::default().with(Timed(self.times.clone()));
        LEASES_READ.set(0);
        self.rig.change_leader(layers);
        assert_eq!(LEASES_READ.get(), ADOPTED_AT_ONCE);
    }

    /// Lets time pass. As the merger does, it repeats the chores while they have more to do.
    fn pass(&mut self, time: Duration) {
        let end = self.rig.now + time;
        while self.rig.now < end {
            self.rig.now += TICK;
            loop {
                LEASES_READ.set(0);
                let has_changed = self.rig.chores();
                assert!(LEASES_READ.get() <= 2 * ADOPTED_AT_ONCE);
                if !has_changed && !self.times.lock().unwrap().is_behind() {
                    break;
                }
            }
        }
    }

    fn entries(&self, tree: &str) -> u64 {
        self.rig.read().tree_info(tree).unwrap().unwrap().entries
    }
}

#[test]
fn a_new_leader_reads_few_leases_at_once_and_ends_all_on_time() {
    let mut leader = Leader::new();
    leader.fail_over();
    leader.pass(TTL);
    assert_eq!(leader.entries(TREE), LEASES);
    LEASES_READ.set(0);
    leader.rig.chores();
    assert_eq!(LEASES_READ.get(), 0, "none is due");

    leader.pass(TICK);
    assert_eq!(leader.entries(TREE), 0);
    assert_eq!(leader.entries(IDLE), 1, "only the note is left");
}

#[test]
fn an_idle_lease_ends_on_time_behind_many_that_are_renewed() {
    let mut leader = Leader::new();
    leader.pass(TTL / 2);
    leader.renew(0..LAST);
    leader.pass(TTL / 2 + TICK);
    assert_eq!(leader.entries(TREE), LAST);
}

#[test]
fn a_lease_has_its_idle_time_before_the_walk_reaches_it() {
    let mut leader = Leader::new();
    leader.fail_over();
    leader.pass(TTL / 2);
    leader.fail_over();
    let of_first = leader.remaining(0);
    assert!((TTL / 2..TTL * 2 / 3).contains(&of_first), "{of_first:?}");
    assert_eq!(leader.remaining(LAST), of_first);
    leader.pass(of_first + TICK);
    assert_eq!(leader.entries(TREE), 0);
}

#[test]
fn the_walk_neither_shortens_nor_marks_a_lease_that_was_renewed_ahead_of_it() {
    let mut leader = Leader::new();
    leader.fail_over();
    leader.pass(TTL / 2);
    leader.fail_over();
    leader.rig.now += TICK;
    leader.renew(LAST..LEASES);
    leader.pass(10 * TICK);
    assert_eq!(leader.remaining(LAST), TTL - 10 * TICK);
    leader.fail_over();
    assert_eq!(leader.remaining(LAST), TTL);
}

#[test]
fn a_leader_that_begins_again_in_its_term_ignores_a_mark_whose_delete_is_on_its_way() {
    let mut leader = Leader::new();
    leader.fail_over();
    leader.pass(TTL / 2);
    leader.fail_over();
    let before_the_delete = leader.rig.read();
    leader.renew(0..1);
    let mut times = leader.times.lock().unwrap();
    times
        .lead(Term(3), &before_the_delete, leader.rig.now)
        .unwrap();
    drop(times);
    assert_eq!(leader.remaining(0), TTL);
    assert!(leader.remaining(1) < TTL * 2 / 3);
    assert!(leader.remaining(LAST) < TTL * 2 / 3);
}

#[test]
fn a_new_grant_or_a_restart_of_all_leases_leaves_no_idle_time_to_any_leader() {
    let mut leader = Leader::new();
    leader.fail_over();
    leader.pass(TTL / 2);
    leader.fail_over();
    leader.call(Request {
        grant: vec![0, LAST],
        ..Request::default()
    });
    leader.pass(TICK);
    leader.fail_over();
    assert_eq!([0, LAST].map(|id| leader.remaining(id)), [TTL; 2]);
    assert!(leader.remaining(1) < TTL * 2 / 3);

    // The walk has not reached the last leases yet.
    leader.rig.now += TICK;
    leader.call(Request {
        restart_all: true,
        ..Request::default()
    });
    assert_eq!([1, LAST - 1].map(|id| leader.remaining(id)), [TTL; 2]);
    leader.pass(5 * TICK);
    leader.fail_over();
    for id in [1, 2, LAST - 1] {
        assert!(leader.remaining(id) >= TTL - 5 * TICK);
    }
}
