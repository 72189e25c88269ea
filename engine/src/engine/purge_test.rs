//! How pins limit purging, and how they are lost.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use calamus_disk::ids::{DatabaseId, LogIndex, Term};
use calamus_disk::{Disk, LosingDisk, SimDisk};

use super::log::Vote;
use super::rig_test::{commit, commit_later, identity, options};
use super::{Engine, EngineOptions, PinError};
use crate::journal::{JournalMode, JournalOptions};

/// An engine without journal retention.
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

/// Writes `bytes` of journal, or up to a few KiB more. The frames are smaller than that, because
/// writes fill whole blocks.
fn write(engine: &Engine, bytes: u64) {
    let end = engine.status().journal_bytes_written + bytes;
    while engine.status().journal_bytes_written < end {
        commit(engine, |batch| {
            batch.create_tree("t").unwrap();
            batch.put("t", b"k", &[7; 4000]).expect("fits");
        });
    }
}

/// Purges as much as possible. Returns the first remaining frame.
fn purge(engine: &Engine) -> LogIndex {
    engine
        .purge(engine.applied().log_id.expect("not empty"))
        .unwrap();
    engine.checkpoint().unwrap();
    engine.core.store().journal.first_kept().next_index()
}

#[test]
fn a_pin_keeps_the_journal_until_it_advances_or_is_dropped() {
    let engine = engine("node");
    let pin = engine
        .pin("feed", LogIndex(0), u64::MAX)
        .expect("nothing is purged yet");
    write(&engine, 512 << 10);
    assert_eq!(purge(&engine), LogIndex(0));
    let listed = engine.pins().remove(0);
    assert_eq!(
        (listed.name.as_str(), listed.from, listed.max_bytes),
        ("feed", LogIndex(0), u64::MAX)
    );
    assert!(
        (256 << 10..640 << 10).contains(&listed.held_bytes),
        "{listed:?}"
    );
    assert_eq!(
        engine
            .read_frames(LogIndex(0), LogIndex(1), 1)
            .expect("kept")
            .len(),
        1
    );

    let middle = LogIndex(engine.applied().log_id.expect("not empty").index.0 / 2);
    pin.advance(middle).expect("not lost");
    assert!(engine.pins()[0].held_bytes < listed.held_bytes);
    write(&engine, 4 << 10);
    let first = purge(&engine);
    assert!(first > LogIndex(0) && first <= middle, "{first}");
    pin.advance(LogIndex(0))
        .expect("moving backwards is ignored");
    assert_eq!(pin.from(), middle);
    pin.check().expect("not lost");

    drop(pin);
    assert!(engine.pins().is_empty());
    write(&engine, 4 << 10);
    assert!(purge(&engine) > middle);
}

#[test]
fn a_pin_over_its_limit_is_lost_and_reports_it() {
    let engine = engine("node");
    let few = engine.pin("few", LogIndex(0), 100 << 10);
    let many = engine.pin("many", LogIndex(0), 10 << 20);
    let few = few.expect("pinned");
    let many = many.expect("pinned");
    write(&engine, 48 << 10);
    purge(&engine);
    few.check().expect("within the limit");
    write(&engine, 256 << 10);
    assert_eq!(
        purge(&engine),
        LogIndex(0),
        "the other pin keeps the journal"
    );
    let error = few.check().expect_err("over the limit");
    let PinError::Overrun {
        name,
        from,
        held_bytes,
        max_bytes,
    } = &error
    else {
        panic!("{error}")
    };
    assert_eq!(
        (name.as_str(), *from, *max_bytes),
        ("few", LogIndex(0), 100 << 10)
    );
    assert!(
        *held_bytes > 100 << 10 && error.to_string().contains("\"few\""),
        "{error}"
    );
    assert_eq!(
        few.advance(LogIndex(9)),
        Err(error),
        "a lost pin stays lost"
    );
    let names: Vec<String> = engine.pins().into_iter().map(|pin| pin.name).collect();
    assert_eq!(names, ["many"]);
    drop(many);
    write(&engine, 4 << 10);
    assert!(purge(&engine) > LogIndex(0), "a lost pin keeps nothing");
}

#[test]
fn future_frames_can_be_pinned_but_purged_frames_cannot() {
    let engine = engine("node");
    write(&engine, 256 << 10);
    let oldest = purge(&engine);
    let gone = engine.pin("late", LogIndex(0), u64::MAX).err();
    assert_eq!(
        gone,
        Some(PinError::Purged {
            name: "late".into(),
            from: LogIndex(0),
            oldest
        })
    );
    let next = engine.log_state().last.expect("not empty").index.next();
    let early = engine
        .pin("early", next, u64::MAX)
        .expect("it is still to come");
    assert_eq!(engine.pins()[0].held_bytes, 0);
    write(&engine, 256 << 10);
    assert!(purge(&engine) <= next && early.check().is_ok());
}

#[test]
fn a_concurrent_purge_never_removes_a_pinned_frame() {
    let engine = engine("node");
    write(&engine, 64 << 10);
    let ended = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for _ in 0..60 {
                write(&engine, 64 << 10);
                purge(&engine);
            }
            ended.store(true, Ordering::Relaxed);
        });
        let mut given = 0;
        while !ended.load(Ordering::Relaxed) || given == 0 {
            let oldest = engine.core.store().journal.first_kept().next_index();
            let Ok(pin) = engine.pin("racing", oldest, u64::MAX) else {
                continue;
            };
            let frames = engine
                .read_frames(oldest, oldest.next(), 1)
                .expect("it is pinned");
            assert_eq!(
                frames.first().map(|frame| frame.log_id().index),
                Some(oldest)
            );
            drop(pin);
            given += 1;
        }
    });
}

#[test]
fn a_pin_survives_seeding_unless_its_frames_are_missing() {
    let source = engine("source");
    let target = engine("target");
    write(&source, 256 << 10);
    purge(&source);
    let end = source.applied().log_id.expect("not empty").index.next();
    let low = target.pin("low", LogIndex(0), u64::MAX);
    let high = target.pin("high", end, u64::MAX);
    let low = low.expect("pinned");
    let high = high.expect("pinned");
    let mut stream = source.seed_source(u64::MAX).expect("a source");
    let mut receiver = target.seed_receiver().unwrap();
    assert_eq!(source.pins()[0].name, "seeding");
    while let Some(chunk) = stream.next(1 << 20).expect("readable") {
        receiver.feed(chunk).expect("a good stream");
    }
    receiver.finish().expect("switched");
    let error = low.check().expect_err("the seed lacks its frames");
    assert!(
        matches!(&error, PinError::Replaced { from: LogIndex(0), oldest, .. } if *oldest <= end),
        "{error}"
    );
    high.check().expect("its frames are still to come");
    write(&target, 256 << 10);
    assert!(purge(&target) <= end);
    drop(high);
    write(&target, 64 << 10);
    assert!(purge(&target) > end);
}

/// Checkpoints, and the limits of seedings and backups, rest on this size.
#[test]
fn the_kept_journal_has_its_size_while_the_last_frame_waits_for_the_writer() {
    let folder = tempfile::tempdir().unwrap();
    let disk = LosingDisk::new();
    let mut options = options();
    options.journal.mode = JournalMode::Threaded;
    options.checkpoint_journal_bytes = 4 << 10;
    let shared = Arc::new(disk.clone());
    let engine =
        Engine::create(shared, folder.path(), &identity(1), DatabaseId(9), options).unwrap();
    write(&engine, 64 << 10);
    let when_idle = engine.journal_bytes_from(LogIndex(0));
    assert!(when_idle > 0);

    // The writer hangs in the sync of the vote, so the frame after it stays queued.
    let frame = commit_later(&engine, |batch| {
        batch.put("t", b"k", b"last").expect("fits");
    })
    .expect("a change");
    let vote = Vote {
        term: Term(1),
        node: None,
        committed: false,
    };
    disk.hang_syncs(true);
    engine.save_vote(vote, Box::new(drop)).unwrap();
    engine.append(vec![frame.clone()], Box::new(drop)).unwrap();
    engine.apply(&frame).unwrap();
    let checkpoint_lag = engine.status().checkpoint_lag_bytes;
    let is_checkpoint_due = engine.core.checkpoint_due(&engine.core.store());
    let when_busy = engine.journal_bytes_from(LogIndex(0));
    disk.hang_syncs(false);

    assert_eq!(when_busy, when_idle);
    assert_eq!(checkpoint_lag, when_idle);
    assert!(is_checkpoint_due);
}
