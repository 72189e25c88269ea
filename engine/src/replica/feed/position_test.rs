//! A resumed reader gets every change exactly once, or an error with the oldest available position.

use std::collections::BTreeMap;
use std::ops::{Bound, RangeBounds};
use std::path::Path;
use std::sync::Arc;

use calamus_disk::error::StorageError;
use calamus_disk::ids::{DatabaseId, LogId, LogIndex, Term, TxnId};
use calamus_disk::{Disk, SimDisk};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::{ChangeKind, FeedError, FeedPosition, FrameChanges};
use crate::backup::Promotion;
use crate::engine::rig_test::{append, commit, contents, frame_of, identity, options};
use crate::engine::{Engine, EngineOptions};
use crate::journal::{Frame, FrameKind, JournalOptions};
use crate::txn::Batch;

/// The segment size limits the size of a record, and is the unit of purging.
fn with_segments(segment_bytes: u64) -> EngineOptions {
    let journal = JournalOptions {
        segment_bytes,
        ..options().journal
    };
    EngineOptions {
        retention_bytes: 0,
        journal,
        ..options()
    }
}

fn new(disk: &Arc<dyn Disk>, segment_bytes: u64) -> Engine {
    let options = with_segments(segment_bytes);
    Engine::create(
        disk.clone(),
        Path::new("/node"),
        &identity(1),
        DatabaseId(9),
        options,
    )
    .expect("a new directory")
}

fn reopened(disk: &Arc<dyn Disk>, engine: Engine) -> Engine {
    drop(engine);
    let engine = Engine::open(disk.clone(), Path::new("/node"), with_segments(1 << 20))
        .expect("it opens")
        .0;
    crate::engine::rig_test::catch_up(&engine);
    engine
}

fn put(engine: &Engine, key: u8, length: usize) {
    let work = |batch: &mut Batch| {
        batch.create_tree("t").unwrap();
        batch.put("t", &[key], &vec![key; length]).unwrap();
    };
    commit(engine, work).expect("changed something");
}

fn purge(engine: &Engine) {
    engine
        .purge(engine.applied().log_id.expect("not empty"))
        .unwrap();
    engine.checkpoint().unwrap();
}

/// The txn ids of all changes after `position`.
fn txns(engine: &Engine, mut position: FeedPosition) -> Vec<u64> {
    let mut found = Vec::new();
    loop {
        let frames = engine.committed_frames(&position, 1).expect("readable");
        if frames.is_empty() {
            return found;
        }
        for frame in frames {
            let changes = FrameChanges::decode(frame).expect("a record");
            found.extend(
                position
                    .take(&changes)
                    .unwrap()
                    .iter()
                    .map(|change| change.txn.0),
            );
            found.dedup();
        }
    }
}

#[test]
fn a_reader_resumes_after_any_txn_even_across_a_restart() {
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(1));
    let mut engine = new(&disk, 1 << 20);
    for key in 0..40 {
        put(&engine, key, 60_000);
    }
    for _ in 0..2 {
        for after in 0..=40 {
            let expected: Vec<u64> = (after + 1..=40).collect();
            assert_eq!(
                txns(&engine, engine.feed_after(TxnId(after)).unwrap()),
                expected
            );
        }
        assert_eq!(engine.feed_oldest().unwrap().through(), TxnId(0));
        // A position that this node has not reached yet.
        let ahead = engine.feed_after(TxnId(44)).unwrap();
        assert_eq!((ahead.through(), txns(&engine, ahead)), (TxnId(44), vec![]));
        engine = reopened(&disk, engine);
    }
    let ahead = engine.feed_after(TxnId(42)).unwrap();
    for key in 40..44 {
        put(&engine, key, 10);
    }
    assert_eq!(txns(&engine, ahead), [43, 44]);
}

#[test]
fn a_purged_position_reports_the_oldest_available_txn() {
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(1));
    let mut engine = new(&disk, 64 << 10);
    for key in 0..20 {
        put(&engine, key, 20_000);
    }
    let slow = engine.feed_after(TxnId(1)).unwrap();
    let pin = engine.pin("half", LogIndex(9), u64::MAX).unwrap();
    purge(&engine);
    for _ in 0..2 {
        let first = engine.core.store().journal.first_kept().next_index();
        assert!(first > LogIndex(0) && first <= LogIndex(9), "{first}");
        // Each frame in this test holds one transaction, so indexes map to txn ids.
        let rejected = engine.feed_after(TxnId(first.0 - 1)).expect_err("purged");
        assert!(
            matches!(rejected, FeedError::NotHeld { oldest, .. } if oldest == TxnId(first.0)),
            "{rejected}"
        );
        let oldest = engine.feed_oldest().unwrap();
        assert_eq!(oldest.through(), TxnId(first.0));
        assert_eq!(
            txns(&engine, oldest),
            (first.0 + 1..=20).collect::<Vec<_>>()
        );
        let rejected = engine.committed_frames(&slow, 1).expect_err("purged");
        assert!(
            matches!(rejected, FeedError::NotHeld { after: TxnId(1), oldest } if oldest == TxnId(first.0))
        );
        engine = reopened(&disk, engine);
    }
    drop(pin);
}

#[test]
fn a_void_record_yields_nothing_wherever_the_reader_begins() {
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(1));
    let mut engine = new(&disk, 1 << 20);
    put(&engine, 1, 100);
    let stage = |value: &'static [u8], wall| {
        let mut batch = engine.begin_batch().unwrap();
        batch.begin_txn();
        batch.put("t", b"v", value).unwrap();
        batch.commit_txn();
        batch.seal(wall).unwrap().expect("it changes something")
    };
    // The first batch is lost, so the second batch has no base and is void.
    let _lost = stage(b"lost", 2);
    let void = stage(b"void", 3);
    let frame = frame_of(&engine, &void);
    append(&engine, vec![frame.clone()]);
    engine.drop_staged();
    assert_eq!(
        engine.apply(&frame).expect("applies"),
        crate::store::Applied::Void
    );
    put(&engine, 2, 100);
    put(&engine, 3, 100);
    for _ in 0..2 {
        for after in 0..=3 {
            let position = engine.feed_after(TxnId(after)).unwrap();
            assert_eq!(txns(&engine, position), (after + 1..=3).collect::<Vec<_>>());
        }
        engine = reopened(&disk, engine);
    }
    let mut position = engine.feed_after(TxnId(0)).unwrap();
    let frames = engine
        .committed_frames(&position, 1 << 20)
        .expect("readable");
    let skipped = FrameChanges::decode(frames[1].clone()).expect("a record");
    assert!(
        matches!(
            position.take(&skipped),
            Err(FeedError::OtherHistory { next: LogIndex(0) })
        ),
        "a frame was skipped"
    );
}

#[test]
fn a_reader_passes_a_promotion_only_if_that_has_kept_its_last_txn() {
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(1));
    let engine = new(&disk, 1 << 20);
    put(&engine, 1, 100);
    let mut kept = engine.feed_after(TxnId(1)).unwrap();
    // This reader has read txn 2 from the old primary.
    let mut lost = engine.feed_after(TxnId(2)).unwrap();

    let promotion = Promotion::of(&engine, Term(2), 1_000);
    let payload = engine
        .promotion_record(promotion, 77, 1_000, |_| Ok(()))
        .unwrap();
    let frame = Frame::encode(
        FrameKind::Record,
        LogId::new(2, 1),
        None,
        engine.last_chain(),
        payload,
    );
    append(&engine, vec![frame.clone()]);
    engine.apply(&frame).unwrap();
    let changes = FrameChanges::decode(frame).unwrap();

    kept.take(&changes).unwrap();
    assert_eq!(kept.timeline(), engine.timeline());
    let error = lost.take(&changes).map(drop).unwrap_err();
    assert!(
        matches!(error, FeedError::OtherHistory { next: LogIndex(1) }),
        "{error}"
    );
    assert_eq!(lost.next(), LogIndex(1), "a retry fails in the same way");
}

#[test]
fn a_damaged_frame_is_an_error_until_it_is_repaired() {
    let sim = SimDisk::new(1);
    let mut options = options();
    options.journal.cache_bytes = 0;
    let segment_bytes = options.journal.segment_bytes;
    let directory = Path::new("/node");
    let engine = Engine::create(
        Arc::new(sim.clone()),
        directory,
        &identity(1),
        DatabaseId(9),
        options,
    )
    .unwrap();
    put(&engine, 1, 1_000);
    put(&engine, 2, 1_000);
    let position = engine.feed_after(TxnId(0)).unwrap();
    let frames = engine.committed_frames(&position, usize::MAX).unwrap();

    let start = engine.core.store().journal.position(LogIndex(0)).unwrap();
    let segment = directory.join("g1/journal/00000000000000000001.seg");
    sim.flip_bit(&segment, start.0 % segment_bytes + 500, 0);
    let error = engine.committed_frames(&position, 1).unwrap_err();
    assert!(
        matches!(error, FeedError::Storage(StorageError::DamagedFrame { .. })),
        "{error}"
    );

    engine.repair_frame(&frames[0]).unwrap();
    assert_eq!(txns(&engine, position), [1, 2]);
}

type FeedModel = BTreeMap<Vec<u8>, Vec<u8>>;

/// Applies a change to the model of the tree `t`.
fn replay(model: &mut FeedModel, kind: &ChangeKind) {
    match kind {
        ChangeKind::Put { key, value } => {
            drop(model.insert(key.to_vec(), value.to_bytes().to_vec()))
        }
        ChangeKind::Delete { key } => assert!(model.remove(&key[..]).is_some(), "the key existed"),
        ChangeKind::DeleteRange { range } => {
            let bounds: (Bound<&[u8]>, Bound<&[u8]>) = (
                range.start.as_ref().map(|key| &key[..]),
                range.end.as_ref().map(|key| &key[..]),
            );
            model.retain(|key, _| !RangeBounds::<[u8]>::contains(&bounds, &key[..]));
        }
        ChangeKind::CreateTree { .. } | ChangeKind::DropTree => model.clear(),
        other => panic!("the workload does no {other:?}"),
    }
}

/// A batch of up to four transactions.
fn write(engine: &Engine, random: &mut StdRng) {
    let mut batch = engine.begin_batch().unwrap();
    for _ in 0..random.random_range(1..=4) {
        batch.begin_txn();
        batch.create_tree("t").unwrap();
        for _ in 0..random.random_range(1..6) {
            let key = format!("k{}", random.random_range(0..60)).into_bytes();
            match random.random_range(0..12) {
                0 => assert!(
                    batch
                        .delete_range("t", Bound::Included(&key), Bound::Unbounded)
                        .is_ok()
                ),
                1..4 => assert!(batch.delete("t", &key).is_ok()),
                4 if random.random_ratio(1, 10) => {
                    batch.drop_tree("t").unwrap();
                    batch.create_tree("t").unwrap();
                }
                _ => {
                    let length = [0, 30, 900, 9_000, 30_000][random.random_range(0..5)];
                    batch
                        .put("t", &key, &vec![random.random(); length])
                        .unwrap();
                }
            }
        }
        batch.commit_txn();
    }
    let Some(staged) = batch.seal(1).unwrap() else {
        return;
    };
    let frame = frame_of(engine, &staged);
    append(engine, vec![frame.clone()]);
    engine.apply(&frame).expect("applies");
}

/// Reads up to `most` new frames. Only the txn id and the model carry over to the next call.
fn resume_reading(engine: &Engine, through: &mut TxnId, model: &mut FeedModel, most: usize) {
    let mut position = engine.feed_after(*through).expect("the pin holds it");
    let frames = engine
        .committed_frames(&position, usize::MAX)
        .expect("readable");
    let mut taken = 0;
    for frame in frames {
        let changes = FrameChanges::decode(frame).expect("a record");
        for change in position.take(&changes).unwrap() {
            assert!(change.txn > *through, "txn {} again", change.txn);
            replay(model, &change.kind);
        }
        taken += usize::from(position.through() > *through);
        *through = position.through();
        if taken == most {
            return;
        }
    }
}

#[test]
fn a_reader_interrupted_at_random_agrees_with_a_scan() {
    for seed in 0..12 {
        let mut random = StdRng::seed_from_u64(seed);
        println!("seed {seed}; run it again: tests/run --all engine a_reader_interrupted");
        let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(seed));
        let mut engine = new(&disk, 1 << 20);
        let mut through = TxnId(0);
        let mut model = FeedModel::new();
        for _ in 0..120 {
            match random.random_range(0..10) {
                0..6 => write(&engine, &mut random),
                6..8 => {
                    resume_reading(&engine, &mut through, &mut model, random.random_range(1..8))
                }
                8 => {
                    // Pin the frames that the reader has not seen.
                    let next = engine.feed_after(through).unwrap().next();
                    let pin = engine.pin("reader", next, u64::MAX).unwrap();
                    if engine.applied().log_id.is_some() {
                        purge(&engine);
                    }
                    drop(pin);
                }
                _ if random.random_ratio(1, 3) => engine = reopened(&disk, engine),
                _ => {}
            }
        }
        resume_reading(&engine, &mut through, &mut model, usize::MAX);
        assert_eq!(through, engine.applied().txn_id, "seed {seed}");
        assert!(
            model == contents(&engine, "t"),
            "seed {seed}: the model differs from the tree"
        );
        assert!(
            engine.applied().txn_id > TxnId(50),
            "seed {seed}: too few transactions to show anything"
        );
    }
}
