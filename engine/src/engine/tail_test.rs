//! Which frames a tail returns, and when it waits, ends and fails.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use calamus_disk::ids::{DatabaseId, LogId, LogIndex};
use calamus_disk::{CrashChoice, Disk, SimDisk};

use super::rig_test::{append, commit, commit_later, identity, options};
use super::{Engine, EngineOptions, JournalTail, TailError, TailNext};
use crate::database::{Database, Durability};
use crate::journal::{Frame, FrameKind, Payload};
use crate::journal::{JournalMode, JournalOptions};

fn engine(name: &str) -> Engine {
    let journal = JournalOptions {
        segment_bytes: 64 << 10,
        ..options().journal
    };
    let options = EngineOptions {
        retention_bytes: 0,
        journal,
        ..options()
    };
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(1));
    Engine::create(
        disk,
        &Path::new("/").join(name),
        &identity(1),
        DatabaseId(9),
        options,
    )
    .expect("a new directory")
}

fn put(engine: &Engine, length: usize) -> Frame {
    let work = |batch: &mut crate::Batch| {
        batch.create_tree("t").unwrap();
        batch
            .put("t", b"k", &vec![length as u8; length])
            .expect("fits");
    };
    commit(engine, work).expect("changed something")
}

fn purge(engine: &Engine) {
    engine
        .purge(engine.applied().log_id.expect("not empty"))
        .unwrap();
    engine.checkpoint().unwrap();
}

/// The frames that are available without waiting.
fn available(tail: &mut JournalTail) -> Vec<Frame> {
    let mut frames = Vec::new();
    while let TailNext::Frame(frame) = tail.next_within(Duration::ZERO).expect("readable") {
        frames.push(frame);
    }
    frames
}

fn blank(engine: &Engine, term: u64) -> Frame {
    let index = engine.log_state().last.expect("not empty").index.next();
    let id = LogId::new(term, index.0);
    Frame::encode(
        FrameKind::Blank,
        id,
        None,
        engine.last_chain(),
        Payload::new(bytes::Bytes::new()),
    )
}

#[test]
fn a_tail_returns_only_committed_frames() {
    let engine = engine("node");
    let mut tail = engine.tail(LogIndex(0));
    assert!(available(&mut tail).is_empty());
    let first = put(&engine, 100);
    let later = commit_later(&engine, |batch| {
        assert!(batch.put("t", b"later", b"").expect("fits").is_none())
    });
    let later = later.expect("changed something");
    append(&engine, vec![later.clone()]);
    assert!(
        engine.log_state().durable == Some(later.log_id()),
        "it is durable, and not committed"
    );
    assert_eq!(available(&mut tail), [first]);
    // The leader of a later term replaces the frame.
    engine.drop_staged();
    engine
        .cut_after(
            engine.applied().log_id,
            Box::new(|outcome| outcome.expect("durable")),
        )
        .expect("queued");
    assert!(available(&mut tail).is_empty());
    let other = blank(&engine, 2);
    append(&engine, vec![other.clone()]);
    assert!(available(&mut tail).is_empty());
    engine.apply(&other).expect("applies");
    assert_eq!(available(&mut tail), [other]);
    assert_eq!(tail.position(), LogIndex(2));
    // A tail may start at any index. One that starts at the end waits.
    assert_eq!(available(&mut engine.tail(LogIndex(1))).len(), 1);
    assert!(available(&mut engine.tail(LogIndex(2))).is_empty());
}

#[test]
fn an_applied_frame_is_returned_only_once_it_is_durable() {
    let disk = SimDisk::new(1);
    let journal = JournalOptions {
        mode: JournalMode::Threaded,
        ..options().journal
    };
    let options = EngineOptions {
        journal,
        ..options()
    };
    let disk: Arc<dyn Disk> = Arc::new(disk);
    let engine = Engine::create(
        disk,
        Path::new("/node"),
        &identity(1),
        DatabaseId(9),
        options,
    )
    .unwrap();
    let first = put(&engine, 100);
    let mut tail = engine.tail(LogIndex(0));
    assert_eq!(available(&mut tail), [first]);
    let (release, released) = std::sync::mpsc::channel::<()>();
    let held_up = move || released.recv().map_or(Ok(()), Ok);
    engine
        .core
        .store()
        .journal
        .run_in_order(Box::new(held_up), Box::new(drop))
        .expect("open");
    let frame = blank(&engine, 1);
    engine
        .append(vec![frame.clone()], Box::new(drop))
        .expect("queued");
    engine.apply(&frame).expect("applies");
    assert!(available(&mut tail).is_empty());
    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| tail.next());
        release.send(()).expect("it waits");
        assert_eq!(
            waiting.join().expect("no panic").expect("readable"),
            Some(frame)
        );
    });
}

#[test]
fn a_purged_frame_is_reported_and_a_pin_prevents_that() {
    let engine = engine("node");
    let frames: Vec<Frame> = (0..30).map(|_| put(&engine, 20_000)).collect();
    let mut slow = engine.tail(LogIndex(0));
    let mut pinned = engine.tail(LogIndex(0));
    let pin = engine
        .pin("tail", LogIndex(0), u64::MAX)
        .expect("nothing is purged");
    purge(&engine);
    assert_eq!(available(&mut pinned), frames);
    drop(pin);
    put(&engine, 100);
    purge(&engine);
    let oldest = engine.core.store().journal.first_kept().next_index();
    let error = slow.next_within(Duration::ZERO).expect_err("purged");
    assert!(
        matches!(error, TailError::Purged { next: LogIndex(0), oldest: found } if found == oldest),
        "{error}"
    );
    assert_eq!(
        available(&mut engine.tail(oldest)).len() as u64,
        engine.applied().log_id.unwrap().index.0 + 1 - oldest.0
    );
}

#[test]
fn closing_the_tail_or_the_engine_ends_the_wait() {
    let engine = engine("node");
    let first = put(&engine, 100);
    let mut tail = engine.tail(LogIndex(1));
    let closer = tail.closer();
    let waiting = std::thread::spawn(move || tail.next());
    closer.close();
    assert!(
        waiting
            .join()
            .expect("no panic")
            .expect("no failure")
            .is_none()
    );

    let mut tail = engine.tail(LogIndex(0));
    let waiting = std::thread::spawn(move || {
        let mut frames = Vec::new();
        while let Some(frame) = tail.next().expect("no failure") {
            frames.push(frame);
        }
        frames
    });
    drop((closer, engine));
    assert_eq!(
        waiting.join().expect("no panic"),
        [first],
        "the committed frames are returned first"
    );
}

#[test]
fn a_failed_journal_returns_its_committed_frames_and_then_the_error() {
    let disk = SimDisk::new(1);
    let shared: Arc<dyn Disk> = Arc::new(disk.clone());
    let engine = Engine::create(
        shared,
        Path::new("/node"),
        &identity(1),
        DatabaseId(9),
        options(),
    )
    .unwrap();
    let first = put(&engine, 100);
    let mut tail = engine.tail(LogIndex(0));
    // Name the active segment. A failed sync of a spare segment would be harmless.
    disk.fail_next_sync_of(Path::new("00000000000000000001.seg"));
    engine
        .append(vec![blank(&engine, 1)], Box::new(drop))
        .expect("it was open");
    assert_eq!(tail.next().expect("readable"), Some(first));
    let error = tail.next().expect_err("the journal has failed");
    assert!(error.to_string().contains("injected"), "{error}");
}

/// The writer keeps recycling segments. A pinned tail must see each frame once, in order.
#[test]
fn a_pinned_tail_follows_a_writer_across_recycled_segments() {
    let engine = engine("node");
    let mut tail = engine.tail(LogIndex(0));
    let pin = engine
        .pin("tail", LogIndex(0), u64::MAX)
        .expect("nothing is purged");
    let begun = engine.last_chain();
    let reader = std::thread::spawn(move || {
        let mut chain = begun;
        let mut next = LogIndex(0);
        while let Some(frame) = tail.next().expect("it is pinned") {
            assert_eq!(frame.log_id().index, next);
            assert!(frame.follows(chain));
            (chain, next) = (frame.chain(), next.next());
            pin.advance(next).expect("not lost");
        }
        next
    });
    for round in 0..300 {
        put(&engine, 1_000 + round * 37 % 9_000);
        if round % 10 == 9 {
            purge(&engine);
        }
    }
    let end = engine.log_state().last.expect("not empty").index.next();
    engine.close();
    assert_eq!(reader.join().expect("no panic"), end);
}

#[test]
fn a_tail_continues_after_seeding_if_the_history_matches() {
    let source = engine("source");
    let target = engine("target");
    let other = engine("other");
    let frames: Vec<Frame> = (0..5).map(|_| put(&source, 3_000)).collect();
    for frame in &frames[..3] {
        append(&target, vec![frame.clone()]);
        target.apply(frame).expect("applies");
    }
    put(&other, 7);
    let mut tail = target.tail(LogIndex(0));
    let mut lost = target.tail(LogIndex(0));
    let mut foreign = other.tail(LogIndex(0));
    assert_eq!(available(&mut tail), frames[..3]);
    assert_eq!(available(&mut foreign).len(), 1);
    // A seeded journal starts after the source's checkpoint: at frame 3 for `target`, at frame 1
    // for `other`.
    let seed = |from: &Engine, to: &Engine| {
        let mut stream = from.seed_source(u64::MAX).unwrap();
        let mut receiver = to.seed_receiver().unwrap();
        while let Some(chunk) = stream.next(1 << 20).expect("readable") {
            receiver.feed(chunk).expect("a good stream");
        }
        receiver.finish().expect("switched");
    };
    let second = engine("second");
    append(&second, vec![frames[0].clone()]);
    second.apply(&frames[0]).expect("applies");
    second.checkpoint().unwrap();
    for frame in &frames[1..] {
        append(&second, vec![frame.clone()]);
        second.apply(frame).expect("applies");
    }
    let mut early = second.seed_source(u64::MAX).expect("a source");
    let mut receiver = other.seed_receiver().unwrap();
    let manifest = early.next(1 << 20).expect("readable").expect("a manifest");
    receiver.feed(manifest).expect("a good stream");
    second.checkpoint().unwrap();
    while let Some(chunk) = early.next(1 << 20).expect("readable") {
        receiver.feed(chunk).expect("a good stream");
    }
    receiver.finish().expect("switched");
    let error = foreign
        .next_within(Duration::ZERO)
        .expect_err("it read another frame 0");
    assert!(
        matches!(error, TailError::OtherHistory { next: LogIndex(1) }),
        "{error}"
    );

    let waiting = std::thread::spawn(move || (tail.next(), tail));
    let third = engine("third");
    for frame in &frames[..3] {
        append(&third, vec![frame.clone()]);
        third.apply(frame).expect("applies");
    }
    third.checkpoint().unwrap();
    seed(&third, &target);
    for frame in &frames[3..] {
        append(&target, vec![frame.clone()]);
        target.apply(frame).expect("applies");
    }
    let (next, mut tail) = waiting.join().expect("no panic");
    assert_eq!(next.expect("readable").as_ref(), Some(&frames[3]));
    assert_eq!(available(&mut tail), frames[4..]);
    let error = lost
        .next_within(Duration::ZERO)
        .expect_err("the new journal starts later");
    assert!(
        matches!(
            error,
            TailError::Purged {
                next: LogIndex(0),
                oldest: LogIndex(3)
            }
        ),
        "{error}"
    );
}

#[test]
#[ignore = "long"]
fn returned_frames_survive_a_power_cut() {
    for seed in 0..8 {
        let disk = SimDisk::new(seed);
        let open = |disk: &SimDisk| {
            Database::open_with(
                Arc::new(disk.clone()),
                Path::new("/db"),
                EngineOptions::default(),
            )
            .expect("opens")
        };
        let database = open(&disk);
        database
            .write(|txn| txn.create_tree("t"))
            .expect("committed");
        let deferred = database.with_durability(Durability::Deferred);
        let mut tail = database.engine().tail(LogIndex(0));
        for round in 0..60_u64 {
            deferred
                .write(|txn| txn.put("t", &round.to_be_bytes(), &[7; 300]))
                .expect("committed");
            let seen = available(&mut tail);
            if round % 15 == seed % 15 {
                let after = open(&disk.crash(CrashChoice::Seeded(seed * 100 + round)));
                let last = after
                    .engine()
                    .log_state()
                    .last
                    .map(|last| last.index.next());
                assert!(
                    last >= Some(tail.position()),
                    "returned up to {}, recovered up to {last:?}",
                    tail.position()
                );
                if let Some(frame) = seen.last() {
                    assert_eq!(
                        after.engine().chain_at(frame.log_id().index),
                        Some(frame.chain())
                    );
                }
            }
        }
    }
}
