//! The trees agree with a list of all changes, also between the parts of a delete and of a sweep.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, ControlFlow};

use bytes::Bytes;
use calamus_proto::etcd::etcdserverpb::request_op::Request as Operation;
use calamus_proto::etcd::etcdserverpb::{
    DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest,
};
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::order_test::{upgrade, write};
use super::postponed_test::txn;
use super::stepped_test::Stepped;
use super::{Command, Revoke};
use crate::error::Refusal;
use crate::span::Span;
use crate::store::{Budget, Change, LEASED, MARKS, Position, Record, Trees};

type Keys = BTreeMap<Bytes, Record>;

/// A leader, and what it should hold.
struct Bed {
    leader: Stepped,
    keys: Keys,
    log: Vec<Change>,
    /// The index is the revision.
    history: Vec<Keys>,
}

fn put(key: impl Into<Bytes>, value: Vec<u8>, lease: i64) -> Operation {
    Operation::RequestPut(PutRequest {
        key: key.into(),
        value: value.into(),
        lease,
        ..PutRequest::default()
    })
}

fn puts(prefix: &str, count: usize, lease: i64) -> Vec<Operation> {
    let key = |number| format!("{prefix}{number:02}");
    (0..count).map(|n| put(key(n), vec![1], lease)).collect()
}

fn delete(key: &'static str, end: &'static str) -> Operation {
    Operation::RequestDeleteRange(DeleteRangeRequest {
        key: key.into(),
        range_end: end.into(),
        prev_kv: false,
    })
}

impl Bed {
    async fn start() -> Bed {
        Bed {
            leader: Stepped::start(None).await,
            keys: Keys::new(),
            log: Vec::new(),
            history: vec![Keys::new(); 2],
        }
    }

    fn revision(&self) -> i64 {
        self.history.len() as i64 - 1
    }

    /// Adds a change to the next revision of the model.
    fn change(&mut self, key: Bytes, new: Option<(Bytes, i64)>) {
        let revision = self.revision() + 1;
        let last = self.log.last().filter(|last| last.at.revision == revision);
        let sub = last.map_or(0, |last| last.at.sub + 1);
        let at = Position { revision, sub };
        let previous = self.keys.remove(&key);
        let new = new.map(|(value, lease)| Record {
            value,
            created: previous.as_ref().map_or(revision, |old| old.created),
            at,
            version: previous.as_ref().map_or(1, |old| old.version + 1),
            lease,
        });
        if let Some(new) = &new {
            self.keys.insert(key.clone(), new.clone());
        }
        self.log.push(Change {
            at,
            key,
            new,
            previous,
        });
    }

    fn delete_if(&mut self, is_deleted: impl Fn(&[u8], &Record) -> bool) {
        for (key, record) in self.keys.clone() {
            if is_deleted(&key, &record) {
                self.change(key, None);
            }
        }
    }

    /// Runs a transaction, and returns the number of parts that have followed it.
    async fn write(&mut self, operations: Vec<Operation>) -> usize {
        for operation in operations.clone() {
            match operation {
                Operation::RequestPut(put) => self.change(put.key, Some((put.value, put.lease))),
                Operation::RequestDeleteRange(delete) => {
                    let span = Span::new(&delete.key, &delete.range_end);
                    self.delete_if(|key, _| span.contains(key));
                }
                _ => unreachable!("the model has only puts and deletes"),
            }
        }
        self.commit(write(txn(operations))).await
    }

    async fn grant(&self, id: i64) {
        let grant = LeaseGrantRequest { id, ttl: 100_000 };
        self.leader.call(Command::Grant(grant)).await;
    }

    async fn revoke(&mut self, id: i64) -> usize {
        self.delete_if(|_, record| record.lease == id);
        self.commit(Command::Revoke(Revoke { id, keys: None }))
            .await
    }

    /// Each part of a deferred delete has another leader. Until the last, readers see nothing new.
    async fn commit(&mut self, command: Command) -> usize {
        let reply = self.leader.call(command).await;
        let mut parts = 0;
        while !self.leader.state().deferred.is_empty() {
            assert!(reply.is_deferred && self.leader.has_work());
            self.check_keys(self.revision());
            self.leader.change_leader();
            assert!(self.leader.tick().await);
            parts += 1;
            assert!(parts < 100, "the delete does not end");
        }
        if self.keys != self.history[self.history.len() - 1] {
            self.history.push(self.keys.clone());
        }
        assert_eq!(reply.revision, self.revision());
        parts
    }

    /// Reads the keys of a revision in each way.
    fn check_keys(&self, revision: i64) {
        let snapshot = self.leader.snapshot();
        assert_eq!(snapshot.state.revision, self.revision());
        let budget = Budget::unlimited();
        let view = snapshot.view(&budget);
        for (key, end) in [("\0", "\0"), ("a", ""), ("a\0", "b")] {
            let span = Span::new(&key.into(), &end.into());
            let mut expected = self.history[revision as usize].clone();
            expected.retain(|key, _| span.contains(key));
            assert_eq!(view.count(&span, revision).unwrap(), expected.len() as i64);
            for keys_only in [false, true] {
                let request = RangeRequest {
                    key: key.into(),
                    range_end: end.into(),
                    revision,
                    keys_only,
                    ..RangeRequest::default()
                };
                let mut pairs = Vec::new();
                for (key, mut record) in expected.clone() {
                    if keys_only {
                        record.value.clear();
                    }
                    pairs.push(record.into_pair(key));
                }
                let found = view.range(&request, self.revision(), &mut (1 << 30));
                assert!(found.unwrap().kvs == pairs, "{request:?}");
            }
        }
    }

    /// Checks that the log is complete from a position on.
    fn check_log(&self, from: Position) {
        let snapshot = self.leader.snapshot();
        let budget = Budget::unlimited();
        let mut expected = self.log.iter().filter(|change| change.at >= from);
        let compare = |change: Change| {
            let at = change.at;
            assert!(expected.next() == Some(&change), "{at:?} from {from:?}");
            Ok(ControlFlow::Continue(()))
        };
        let view = snapshot.view(&budget);
        view.changes(from, |_| true, compare).unwrap();
        assert!(expected.next().is_none(), "from {from:?}");
    }

    /// Checks the keys of each lease, and that exactly the changes in the log have their marks.
    fn check_indexes(&self) {
        let snapshot = self.leader.snapshot();
        let budget = Budget::unlimited();
        let view = snapshot.view(&budget);
        let count = |tree| Trees::count(&snapshot.txn, tree, (Bound::Unbounded, Bound::Unbounded));
        let mut leased = BTreeMap::<i64, Vec<Bytes>>::new();
        for (key, record) in self.keys.iter().filter(|(_, record)| record.lease != 0) {
            leased.entry(record.lease).or_default().push(key.clone());
        }
        for (id, keys) in &leased {
            assert_eq!(view.leased_keys(*id, usize::MAX).unwrap(), *keys);
        }
        let leased_keys = leased.values().flatten().count();
        assert_eq!(count(LEASED).unwrap(), leased_keys as u64);

        let first = view.first_change().unwrap().unwrap();
        let is_marked = |change: &&Change| change.at >= first && change.has_mark();
        let marks = self.log.iter().filter(is_marked).count();
        assert_eq!(count(MARKS).unwrap(), marks as u64);
    }

    fn check_from(&self, oldest: i64) {
        for revision in oldest..=self.revision() {
            self.check_keys(revision);
        }
        self.check_log(Position::start_of(oldest));
        self.check_indexes();
    }

    /// Compacts, and checks after each sweep which readers may continue. Returns the number of sweeps.
    async fn compact(&mut self, oldest: i64) -> usize {
        self.leader.call(Command::Compact(oldest)).await;
        for sweeps in 0..100 {
            let snapshot = self.leader.snapshot();
            let state = &snapshot.state;
            let budget = Budget::unlimited();
            let view = snapshot.view(&budget);
            let first = view.first_change().unwrap().unwrap();
            for change in &self.log {
                let continues = view.has_changes_from(state, change.at).unwrap();
                assert_eq!(continues, change.at >= first, "{:?}", change.at);
            }
            self.check_log(first);
            self.check_keys(oldest);
            self.check_indexes();
            if first.revision >= oldest {
                assert_eq!(first, Position::start_of(oldest));
                return sweeps;
            }
            drop(snapshot);
            assert!(self.leader.has_work());
            // A new leader begins with a short sweep.
            self.leader.change_leader();
            assert!(self.leader.tick().await);
        }
        panic!("the sweeps do not end");
    }
}

#[tokio::test]
async fn each_revision_stays_readable_across_formats_marks_and_sweeps() {
    const KEYS: [&str; 5] = ["a\0", "a\0\0", "a\x01", "b", "b\0"];
    let mut random = SmallRng::seed_from_u64(1);
    let mut bed = Bed::start().await;
    for id in [-1, 1, 2] {
        bed.grant(id).await;
    }
    let mut object: Vec<u8> = (0..2100).map(|_| random.random()).collect();
    for step in 0..110 {
        if step == 20 {
            upgrade(&bed.leader.node).await;
        }
        object[random.random_range(0..250)] = random.random();
        let mut value = || {
            let length = [0, 255, 256, 511, 512, 2100, 2100].choose(&mut random);
            object[..*length.unwrap()].to_vec()
        };
        let [busy, other] = [value(), value()];
        let key = *KEYS.choose(&mut random).unwrap();
        let lease = random.random_range(-1..3);
        // The key `a` passes two marks of its versions before it is deleted.
        let mut operations = vec![put("a", busy, 0), put(key, other, lease)];
        if step == 70 {
            operations = vec![delete("a", "b")];
        } else if random.random_ratio(1, 3) {
            operations[1] = delete(key, "");
        }
        operations.rotate_left(step % 2);
        bed.write(operations).await;
    }
    bed.revoke(1).await;
    bed.check_from(1);
    for revision in [32, 33, 34, 64, 65, 66] {
        bed.check_log(Position::start_of(revision));
    }
    // The 32nd version of `a` has the revision 33.
    for oldest in [32, 33, 34, 72, bed.revision()] {
        bed.compact(oldest).await;
    }
    bed.leader.stop().await;
}

#[tokio::test]
async fn a_sweep_that_stops_within_a_revision_lets_only_later_readers_continue() {
    let mut bed = Bed::start().await;
    for _ in 0..2 {
        bed.write(puts("a", 40, 0)).await;
        bed.write(vec![delete("a", "b")]).await;
    }
    assert!(bed.compact(5).await >= 3);
    assert!(!bed.leader.has_work());

    let state = bed.leader.state();
    let checked = [-1, 0, 4, 5, 6].map(|revision| state.check_revision(revision).err());
    let refused = [Refusal::COMPACTED, Refusal::FUTURE].map(Some);
    assert_eq!(checked, [None, None, refused[0], None, refused[1]]);
    for (revision, expected) in [(4, refused[0]), (5, refused[0]), (6, refused[1])] {
        let compacted = bed.leader.try_call(Command::Compact(revision)).await;
        assert_eq!(compacted.err(), expected);
    }
    assert_eq!(state.check_txn_revision(5), Ok(()));
    bed.leader.stop().await;
}

#[tokio::test]
async fn a_delete_of_any_size_appears_at_once_and_has_each_key_once() {
    let mut bed = Bed::start().await;
    // These keys are just outside of the range.
    bed.write(vec![put("a", vec![1], 0), put("b", vec![1], 0)])
        .await;
    let mut parts = BTreeSet::new();
    for count in (1..=17).chain(27..=33) {
        let mut operations = puts("a", count, 0);
        // The first key of the range directly follows another.
        operations[0] = put("a\0", vec![1], 0);
        bed.write(operations).await;
        parts.insert(bed.write(vec![delete("a\0", "b")]).await);
        bed.check_from(bed.revision());
    }
    assert!(parts.is_superset(&[0, 2, 3].into()), "{parts:?}");
    bed.leader.stop().await;
}

#[tokio::test]
async fn a_lease_of_any_size_takes_exactly_its_keys_with_it() {
    let mut bed = Bed::start().await;
    bed.grant(8).await;
    bed.write(puts("b", 2, 8)).await;
    let mut parts = BTreeSet::new();
    for count in (0..=17).chain(27..=33) {
        bed.grant(7).await;
        if count > 0 {
            bed.write(puts("a", count, 7)).await;
        }
        parts.insert(bed.revoke(7).await);
        bed.check_from(bed.revision());
    }
    assert!(parts.is_superset(&[0, 2, 3].into()), "{parts:?}");
    bed.leader.stop().await;
}

#[tokio::test]
async fn deferred_deletes_keep_their_places_among_the_other_changes_of_their_revision() {
    let mut bed = Bed::start().await;
    let new = |key: &'static str| put(key, vec![2], 0);
    let transactions = [
        vec![new("c"), delete("a", "b"), new("d"), delete("b", "c")],
        vec![delete("b", "c"), delete("a", "b"), delete("a", "c")],
        vec![delete("a0", "a1"), delete("a", "b1"), delete("b", "c")],
        vec![delete("a", "b"), delete("a05", ""), new("c")],
        // The end of a range is not a part of it.
        vec![delete("a", "b00"), new("b00")],
        // A range without an end takes the earlier put, and leaves the later one.
        vec![new("x"), delete("a", "\0"), new("y"), new("a39x")],
    ];
    for operations in transactions {
        bed.write([puts("a", 20, 0), puts("b", 20, 0)].concat())
            .await;
        // One key of each range directly follows another.
        let followers = (0..20).map(|number| put(format!("a{number:02}\0"), vec![1], 0));
        bed.write(followers.collect()).await;
        assert!(bed.write(operations).await >= 2);
        bed.check_from(bed.revision() - 1);
    }
    bed.leader.stop().await;
}

#[tokio::test]
async fn each_filter_of_a_range_includes_its_bound() {
    let mut bed = Bed::start().await;
    for key in ["a", "b", "c", "c", "b", "a"] {
        bed.write(vec![put(key, vec![1], 0)]).await;
    }
    let snapshot = bed.leader.snapshot();
    let budget = Budget::unlimited();
    let filters = [
        ([6, 0, 0, 0], "ab"),
        ([0, 6, 0, 0], "bc"),
        ([0, 0, 3, 0], "bc"),
        ([0, 0, 0, 3], "ab"),
    ];
    for (bounds, expected) in filters {
        let request = RangeRequest {
            key: "a".into(),
            range_end: "z".into(),
            min_mod_revision: bounds[0],
            max_mod_revision: bounds[1],
            min_create_revision: bounds[2],
            max_create_revision: bounds[3],
            ..RangeRequest::default()
        };
        let found = snapshot.view(&budget).range(&request, 7, &mut (1 << 20));
        let pairs = found.unwrap().kvs;
        let keys: Vec<u8> = pairs.iter().map(|pair| pair.key[0]).collect();
        assert_eq!(keys, expected.as_bytes(), "{bounds:?}");
    }
    drop(snapshot);
    bed.leader.stop().await;
}
