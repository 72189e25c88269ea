//! The reader registry under concurrency: a snapshot in use is never dropped.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, mpsc};

use calamus_disk::ids::TxnId;

use crate::store::versions::{Readers, Registration};

const STATES: u64 = 400;

/// A minimal model of a store that acts on the registry's answers.
struct ModelStore {
    readers: Readers<u64>,
    /// Whether versions that only this snapshot sees were dropped.
    dropped: Vec<AtomicBool>,
    /// The snapshot in the data file. No reader may need an older one.
    written: AtomicU64,
    ended: AtomicBool,
}

impl ModelStore {
    fn assert_whole(&self, snapshot: &Registration<u64>) {
        let shown = **snapshot.state();
        assert_eq!(shown, snapshot.txn_id().0);
        assert!(
            !self.dropped[shown as usize].load(Ordering::SeqCst),
            "snapshot {shown} is open, and was dropped"
        );
        let written = self.written.load(Ordering::SeqCst);
        assert!(
            written <= shown,
            "snapshot {shown} is open, and the file has {written}"
        );
    }

    /// Publishes every state, and drops earlier states that are not in use.
    fn publish_all(&self) {
        for state in 1..STATES {
            let in_use = self.readers.publish(TxnId(state), Arc::new(state));
            assert!(in_use.is_sorted());
            for old in state.saturating_sub(50)..state {
                if !in_use.contains(&TxnId(old)) {
                    self.dropped[old as usize].store(true, Ordering::SeqCst);
                }
            }
            std::thread::yield_now();
        }
        self.ended.store(true, Ordering::SeqCst);
    }

    fn checkpoint_all(&self) {
        while !self.ended.load(Ordering::SeqCst) {
            let Some(target) = self.readers.open_for_checkpoint() else {
                panic!("no reader expires in this test")
            };
            self.assert_whole(&target);
            self.written.fetch_max(target.txn_id().0, Ordering::SeqCst);
            std::thread::yield_now();
        }
    }

    /// Opens and drops readers, holds a few for longer, and hands copies of some to another thread.
    fn read_all(&self, hand_over: &mpsc::SyncSender<Registration<u64>>) {
        let mut held: Vec<Registration<u64>> = Vec::new();
        let mut last = 0;
        for round in 0_u64.. {
            if self.ended.load(Ordering::SeqCst) {
                break;
            }
            let snapshot = self.readers.open();
            assert!(
                snapshot.txn_id().0 >= last,
                "a thread never sees an older state than before"
            );
            last = snapshot.txn_id().0;
            self.assert_whole(&snapshot);
            if round.is_multiple_of(7) {
                // If the queue is full, the copy is dropped here.
                let _ = hand_over.try_send(snapshot.clone());
            }
            if round.is_multiple_of(5) {
                held.push(snapshot);
            }
            held.iter().for_each(|snapshot| self.assert_whole(snapshot));
            if held.len() > 6 {
                held.drain(..4);
            }
        }
    }
}

#[test]
fn a_snapshot_in_use_is_never_dropped() {
    let store = ModelStore {
        readers: Readers::new(TxnId(0), Arc::new(0)),
        dropped: (0..STATES).map(|_| AtomicBool::new(false)).collect(),
        written: AtomicU64::new(0),
        ended: AtomicBool::new(false),
    };
    std::thread::scope(|scope| {
        let (hand_over, taken) = mpsc::sync_channel(8);
        for _ in 0..3 {
            let hand_over = hand_over.clone();
            let store = &store;
            scope.spawn(move || store.read_all(&hand_over));
        }
        drop(hand_over);
        scope.spawn(|| store.checkpoint_all());
        scope.spawn(|| {
            for snapshot in taken {
                store.assert_whole(&snapshot);
            }
        });
        store.publish_all();
    });
    assert_eq!(store.readers.count(), 0);
    assert!(store.readers.oldest().is_none());
    assert_eq!(*store.readers.newest(), STATES - 1);
}

#[test]
fn a_copy_of_an_expired_reader_is_expired() {
    let readers = Readers::new(TxnId(1), Arc::new(()));
    let old = readers.open();
    readers.publish(TxnId(2), Arc::new(()));
    let copied_before = old.clone();
    assert_eq!(readers.expire_in_the_way(TxnId(1)).len(), 2);
    assert!(copied_before.is_expired() && old.clone().is_expired());
    drop((old, copied_before));
    assert!(!readers.open().is_expired(), "a reused slot is not expired");
    assert_eq!(readers.count(), 0);
}

#[test]
fn readers_of_one_txn_id_have_the_state_that_they_opened() {
    // An entry of the log that changes nothing is published under the txn id before it.
    let readers = Readers::new(TxnId(1), Arc::new('a'));
    let first = readers.open();
    readers.publish(TxnId(1), Arc::new('b'));
    let second = readers.open();
    assert_eq!((**first.state(), **second.state()), ('a', 'b'));
    assert_eq!(readers.checkpoint_snapshot().map(|state| *state), Some('a'));
    drop(first);
    assert_eq!(readers.checkpoint_snapshot().map(|state| *state), Some('b'));
}

#[test]
fn a_reader_may_be_dropped_by_another_thread() {
    let readers = Readers::new(TxnId(1), Arc::new(()));
    let snapshots: Vec<_> = (0..40).map(|_| readers.open()).collect();
    assert_eq!(readers.count(), 40);
    assert_eq!(readers.oldest().expect("forty").place.file(), file!());
    std::thread::scope(|scope| {
        scope.spawn(move || drop(snapshots));
    });
    assert_eq!(readers.count(), 0);
}
