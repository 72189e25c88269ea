//! Seeding from one source: concurrent writes, damaged streams, and the switch.

use std::path::Path;
use std::sync::Arc;

use calamus_disk::ids::{DatabaseId, Generation, LogIndex};
use calamus_disk::{CrashChoice, Disk, RealDisk, SimDisk};

use super::{SeedChunk, SeedError};
use crate::engine::rig_test::{append, commit, create, failing_reads, identity, options};
use crate::engine::{Engine, EngineOptions};
use crate::journal::JournalOptions;
use crate::store::Published;
use crate::tree::page::PAGE_BYTES;

pub(super) fn disk() -> Arc<dyn Disk> {
    Arc::new(RealDisk::new())
}

pub(super) fn put(engine: &Engine, round: u32, length: usize) {
    commit(engine, |batch| {
        batch.create_tree("t").unwrap();
        for key in 0..20_u32 {
            let key = (round * 7 + key) % 90;
            batch
                .put("t", &key.to_be_bytes(), &vec![round as u8; length])
                .unwrap();
        }
        if round.is_multiple_of(3) {
            batch.delete("t", &(round % 90).to_be_bytes()).unwrap();
        }
    });
}

/// The whole stream of `source`.
pub(super) fn stream_of(source: &Engine) -> Vec<SeedChunk> {
    stream_while_writing(source, 0)
}

/// The whole stream of `source`, with writes and checkpoints between its chunks.
fn stream_while_writing(source: &Engine, writes: u32) -> Vec<SeedChunk> {
    let mut stream = source.seed_source(u64::MAX).expect("a source");
    let mut chunks = Vec::new();
    let mut round = 100;
    while let Some(chunk) = stream.next(64 << 10).expect("readable") {
        chunks.push(chunk);
        if round < 100 + writes {
            put(source, round, 500 + round as usize % 5 * 2_000);
            if round.is_multiple_of(2) {
                source.checkpoint().unwrap();
            }
            round += 1;
        }
    }
    chunks
}

pub(super) fn feed(engine: &Engine, chunks: Vec<SeedChunk>) -> Result<(), SeedError> {
    let mut receiver = engine.seed_receiver()?;
    for chunk in chunks {
        receiver.feed(chunk)?;
    }
    receiver.finish().map(drop)
}

pub(super) fn catch_up(from: &Engine, to: &Engine) {
    let next = to.log_state().last.map_or(0, |last| last.index.0 + 1);
    let end = from.log_state().last.map_or(0, |last| last.index.0 + 1);
    for index in next..end {
        let index = calamus_disk::ids::LogIndex(index);
        let frame = from.read_frames(index, index.next(), 1).unwrap().remove(0);
        append(to, vec![frame]);
    }
    let next = to.applied().log_id.map_or(0, |last| last.index.0 + 1);
    for index in next..end {
        let index = calamus_disk::ids::LogIndex(index);
        let frame = to.read_frames(index, index.next(), 1).unwrap().remove(0);
        let applied = to.apply(&frame).unwrap();
        assert!(matches!(
            applied,
            crate::store::Applied::Record {
                how: Published::Decoded,
                ..
            }
        ));
    }
}

fn files_equal(a: &Path, b: &Path) {
    let a = std::fs::read(a).expect("a data file");
    let b = std::fs::read(b).expect("a data file");
    assert!(a == b, "the data files differ");
}

#[test]
fn a_seeded_replica_has_the_sources_bytes_despite_concurrent_writes_and_checkpoints() {
    let home = tempfile::tempdir().expect("a temporary directory");
    let source = create(&disk(), &home.path().join("a"), 1);
    for round in 0..60 {
        put(&source, round, 300 + round as usize * 50);
    }
    source.checkpoint().unwrap();
    for round in 60..70 {
        put(&source, round, 3_000);
    }
    let chunks = stream_while_writing(&source, 12);
    assert!(
        source.status().checkpoints >= 4,
        "checkpoints finished while the pages were copied"
    );
    let target = create(&disk(), &home.path().join("b"), 2);
    // An open reader keeps the files of the old generation alive.
    let old = target.read();
    feed(&target, chunks).expect("a good stream");
    assert!(home.path().join("b/g1").exists());
    drop(old);
    assert!(
        !home.path().join("b/g1").exists(),
        "the old generation is removed when its last reader closes"
    );
    assert_eq!(target.status().generation, Generation(2));
    catch_up(&source, &target);
    assert_eq!(target.applied(), source.applied());
    source.checkpoint().unwrap();
    target.checkpoint().unwrap();
    files_equal(
        &home.path().join("a/g1/data"),
        &home.path().join("b/g2/data"),
    );
    drop(target);
    let (target, _) = Engine::open(disk(), &home.path().join("b"), options()).expect("opens");
    assert_eq!(target.applied().digest, source.applied().digest);
    assert_eq!(target.status().tree_mutations, 0);
}

#[test]
fn a_damaged_stream_is_rejected_and_leaves_the_old_state() {
    let home = tempfile::tempdir().expect("a temporary directory");
    let source = create(&disk(), &home.path().join("a"), 1);
    for round in 0..30 {
        put(&source, round, 700);
    }
    source.checkpoint().unwrap();
    let good = stream_while_writing(&source, 3);
    let target = create(&disk(), &home.path().join("b"), 2);
    let before = target.applied();
    let mut rejected = 0;
    for index in 0..good.len() {
        // A missing chunk.
        let mut chunks = good.clone();
        chunks.remove(index);
        assert!(
            feed(&target, chunks).is_err(),
            "chunk {index} of {} missing",
            good.len()
        );
        // A duplicated chunk.
        let mut chunks = good.clone();
        chunks.insert(index, good[index].clone());
        assert!(feed(&target, chunks).is_err(), "chunk {index} twice");
        // A flipped byte in a page.
        let SeedChunk::Pages { bytes, .. } = &good[index] else {
            continue;
        };
        for part in 1..5 {
            let mut flipped = bytes.to_vec();
            let at = flipped.len() * part / 5;
            flipped[at] ^= 0x40;
            let mut chunks = good.clone();
            let SeedChunk::Pages { bytes, .. } = &mut chunks[index] else {
                unreachable!("matched above")
            };
            *bytes = flipped.into();
            // The damage is harmless if a later frame overwrites it. The state must then be
            // correct.
            let fresh = create(&disk(), &home.path().join(format!("f{index}-{part}")), 3);
            if feed(&fresh, chunks).is_ok() {
                let read = fresh.read();
                let report =
                    crate::offline::verify::check_pages(&read, &mut |_| {}).expect("readable");
                assert!(
                    report.is_clean() && report.digest == fresh.applied().digest,
                    "{report:?}"
                );
            } else {
                rejected += 1;
                assert_eq!(fresh.applied(), before);
            }
        }
    }
    assert!(rejected > 0, "no flipped byte was found");
    assert_eq!(target.applied(), before);
    assert_eq!(target.status().generation, Generation(1));
    assert!(!home.path().join("b/g2").exists());
}

#[test]
fn a_stream_of_another_database_is_rejected() {
    let home = tempfile::tempdir().expect("a temporary directory");
    let source = create(&disk(), &home.path().join("a"), 1);
    let other = Engine::create(
        disk(),
        &home.path().join("b"),
        &identity(2),
        DatabaseId(1),
        options(),
    )
    .unwrap();
    let error = feed(&other, stream_while_writing(&source, 0))
        .expect_err("another database")
        .to_string();
    assert!(error.contains("belongs to database"), "{error}");
}

#[test]
fn seeding_from_a_source_that_has_applied_nothing_keeps_acknowledged_frames() {
    let home = tempfile::tempdir().expect("a temporary directory");
    let source = create(&disk(), &home.path().join("a"), 1);
    let writer = create(&disk(), &home.path().join("b"), 2);
    put(&writer, 1, 100);
    let frames = writer
        .read_frames(
            calamus_disk::ids::LogIndex(0),
            calamus_disk::ids::LogIndex(1),
            1,
        )
        .unwrap();
    let target = create(&disk(), &home.path().join("c"), 3);
    append(&target, frames.clone());
    feed(&target, stream_while_writing(&source, 0)).expect("a good stream");
    assert_eq!(
        target.log_state().last,
        Some(frames[0].log_id()),
        "the frame was acknowledged before"
    );
    assert_eq!(target.log_state().durable, Some(frames[0].log_id()));
}

#[test]
fn receivers_are_exclusive_and_never_remove_an_earlier_generation() {
    let home = tempfile::tempdir().expect("a temporary directory");
    let source = create(&disk(), &home.path().join("a"), 1);
    put(&source, 1, 2_000);
    source.checkpoint().unwrap();
    let target = create(&disk(), &home.path().join("b"), 2);
    let mut first = target.seed_receiver().unwrap();
    assert!(matches!(target.seed_receiver(), Err(SeedError::Busy)));
    let (chunks, last) = {
        let mut chunks = stream_while_writing(&source, 0);
        let last = chunks.pop().expect("the end of the stream");
        (chunks, last)
    };
    for chunk in chunks {
        first.feed(chunk).expect("a good stream");
        assert!(
            matches!(target.seed_receiver(), Err(SeedError::Busy)),
            "the first receiver is active"
        );
    }
    first.feed(last).expect("a good stream");
    assert!(
        matches!(target.seed_receiver(), Err(SeedError::Busy)),
        "the first receiver is not finished"
    );
    let progress = first.progress();
    let fed = progress.steps();
    first.finish().expect("a good stream");
    assert!(progress.steps() > fed, "verification reports progress");

    let mut second = target
        .seed_receiver()
        .expect("the first receiver has ended");
    second
        .feed(stream_while_writing(&source, 0).remove(0))
        .expect("a manifest");
    drop(second);
    assert_eq!(target.applied(), source.applied());
    drop(target);
    let (target, _) = Engine::open(disk(), &home.path().join("b"), options()).expect("opens");
    assert_eq!(target.applied().digest, source.applied().digest);
    assert!(
        crate::offline::verify::check_pages(&target.read(), &mut |_| {})
            .expect("readable")
            .is_clean()
    );
}

#[test]
fn a_receiver_builds_in_an_unused_directory() {
    let home = tempfile::tempdir().expect("a temporary directory");
    let target = create(&disk(), home.path(), 1);
    std::fs::create_dir_all(home.path().join("g7/data")).unwrap();
    let receiver = target.seed_receiver().unwrap();
    assert!(home.path().join("g8").exists() && home.path().join("g7/data").exists());
    drop(receiver);
    assert!(!home.path().join("g8").exists() && home.path().join("g7/data").exists());
}

#[test]
fn a_slow_stream_fails_and_releases_the_journal() {
    let home = tempfile::tempdir().expect("a temporary directory");
    let journal = JournalOptions {
        segment_bytes: 64 << 10,
        ..options().journal
    };
    let options = EngineOptions {
        retention_bytes: 0,
        journal,
        ..options()
    };
    let source = Engine::create(disk(), home.path(), &identity(1), DatabaseId(9), options).unwrap();
    let purge = || {
        source
            .purge(source.applied().log_id.expect("not empty"))
            .unwrap();
        source.checkpoint().unwrap();
        source.log_state().last_purged
    };
    put(&source, 0, 700);
    purge();
    const HOLD_BYTES: u64 = 256 << 10;
    let mut slow = source.seed_source(HOLD_BYTES).expect("a source");
    let mut generous = source.seed_source(64 << 20).expect("a source");
    for stream in [&mut slow, &mut generous] {
        assert!(matches!(
            stream.next(1 << 20),
            Ok(Some(SeedChunk::Manifest(_)))
        ));
    }
    let begin = source.status().journal_bytes_written;
    let mut round = 1;
    while source.status().journal_bytes_written - begin < 2 * HOLD_BYTES {
        put(&source, round, 700);
        round += 1;
        purge();
    }
    let kept = source.core.store().journal.first_kept().previous;
    assert!(matches!(
        slow.next(1 << 20),
        Err(SeedError::TooSlow {
            hold_bytes: HOLD_BYTES
        })
    ));
    while generous
        .next(1 << 20)
        .expect("the journal was kept")
        .is_some()
    {}
    drop(generous);
    put(&source, round, 700);
    purge();
    assert!(
        source.core.store().journal.first_kept().previous > kept,
        "nothing holds the journal any more"
    );
}

/// A frame appended during the switch goes to the new journal, or is copied there from the old one.
#[test]
fn no_frame_appended_during_a_switch_is_lost() {
    let home = tempfile::tempdir().expect("a temporary directory");
    let source = create(&disk(), &home.path().join("a"), 1);
    let target = create(&disk(), &home.path().join("b"), 2);
    put(&source, 0, 700);
    catch_up(&source, &target);
    for _ in 0..20 {
        // The seed ends at the target's position. Later frames race with the switch.
        source.checkpoint().unwrap();
        let chunks = stream_while_writing(&source, 0);
        let first = target.log_state().last.expect("not empty").index.next();
        for round in 0..30 {
            put(&source, round, 10);
        }
        let applied = target.applied().log_id;
        std::thread::scope(|scope| {
            let appender = scope.spawn(|| {
                let frames = source
                    .read_frames(first, LogIndex(u64::MAX), usize::MAX)
                    .unwrap();
                frames
                    .into_iter()
                    .for_each(|frame| append(&target, vec![frame]));
            });
            while target
                .log_state()
                .last
                .is_none_or(|last| last.index < first)
            {
                std::thread::yield_now();
            }
            let seeded = feed(&target, chunks);
            appender.join().expect("each frame follows the one before");
            seeded.expect("switched");
        });
        assert!(target.applied().log_id >= applied);
        assert_eq!(target.log_state().last, source.log_state().last);
        catch_up(&source, &target);
        assert_eq!(target.applied(), source.applied());
    }
}

#[test]
fn a_source_that_is_itself_seeded_fails() {
    let home = tempfile::tempdir().expect("a temporary directory");
    let other = create(&disk(), &home.path().join("a"), 1);
    let source = create(&disk(), &home.path().join("b"), 2);
    for round in 0..9 {
        put(&other, round, 700);
    }
    other.checkpoint().unwrap();
    put(&source, 0, 700);
    source.checkpoint().unwrap();
    let mut early = source.seed_source(u64::MAX).expect("a source");
    let mut late = source.seed_source(u64::MAX).expect("a source");
    assert!(early.next(64 << 10).expect("a manifest").is_some());
    while !matches!(late.next(64 << 10), Ok(Some(SeedChunk::PagesDone { .. }))) {}
    feed(&source, stream_while_writing(&other, 0)).expect("a good stream");
    let ended =
        std::iter::repeat_with(|| early.next(64 << 10)).find(|next| !matches!(next, Ok(Some(_))));
    assert!(matches!(ended, Some(Err(SeedError::Switched))), "{ended:?}");
    // A stream that has finished its pages needs only the old journal.
    while late
        .next(64 << 10)
        .expect("the old journal is there")
        .is_some()
    {}
}

/// The write of `node.meta` fails. After a kill or a power cut, the next start may read either
/// generation. It must be intact and hold every acknowledged write.
#[test]
fn after_a_switch_that_failed_one_generation_opens() {
    let sim = SimDisk::new(1);
    let path = Path::new("/b");
    let source = create(
        &(Arc::new(SimDisk::new(2)) as Arc<dyn Disk>),
        Path::new("/a"),
        1,
    );
    put(&source, 1, 100);
    let target = create(&(Arc::new(sim.clone()) as Arc<dyn Disk>), path, 2);
    catch_up(&source, &target);
    target.checkpoint().unwrap();
    let before = target.applied();
    for round in 2..9 {
        put(&source, round, 3_000);
    }
    source.checkpoint().unwrap();
    let mut receiver = target.seed_receiver().unwrap();
    stream_while_writing(&source, 0)
        .into_iter()
        .for_each(|chunk| receiver.feed(chunk).expect("a good stream"));
    sim.fail_next_sync_of(&path.join("node.meta"));
    let error = receiver.finish().expect_err("the sync fails");
    assert!(error.to_string().contains("injected"), "{error}");

    let rejected = target.append(
        vec![
            source
                .read_frames(LogIndex(1), LogIndex(2), 1)
                .unwrap()
                .remove(0),
        ],
        Box::new(drop),
    );
    assert!(
        rejected.is_err(),
        "the next start could lose a write acknowledged now"
    );
    assert!(
        target.seed_receiver().is_err()
            && target.checkpoint().is_err()
            && target.set_addresses("a", "b").is_err()
    );
    drop(target);

    let mut read = std::collections::BTreeSet::new();
    let disks = [CrashChoice::LoseAll, CrashChoice::KeepAll]
        .into_iter()
        .chain((0..10).map(CrashChoice::Seeded));
    for (after, what) in disks
        .map(|choice| (sim.crash(choice), choice))
        .chain([(sim.kill(), CrashChoice::KeepAll)])
    {
        let open = |disk: &SimDisk| {
            Engine::open(Arc::new(disk.clone()), path, options())
                .expect("opens")
                .0
        };
        let engine = open(&after);
        let generation = engine.status().generation;
        let expected = if generation == Generation(1) {
            &before
        } else {
            &source.applied()
        };
        assert_eq!(&engine.applied(), expected, "{what:?}");
        let report =
            crate::offline::verify::check_pages(&engine.read(), &mut |_| {}).expect("readable");
        assert!(
            report.is_clean() && report.digest == expected.digest,
            "{what:?}: {report:?}"
        );
        let generations = after
            .list_dir(path)
            .unwrap()
            .iter()
            .filter(|name| name.starts_with('g'))
            .count();
        assert_eq!(generations, 1, "the other generation was removed");
        let later = open(&after.crash(CrashChoice::LoseAll));
        assert_eq!(
            (later.status().generation, later.applied()),
            (generation, engine.applied()),
            "{what:?}"
        );
        read.insert(generation);
    }
    assert_eq!(read.len(), 2, "both generations were read by some start");
}

/// The node's accepted writes have priority over a seed.
#[test]
fn seeding_requires_free_space() {
    let from = SimDisk::new(1);
    let to = SimDisk::new(2);
    let source = create(&(Arc::new(from) as Arc<dyn Disk>), Path::new("/db"), 1);
    for round in 0..20 {
        put(&source, round, 3_000);
    }
    source.checkpoint().unwrap();
    let chunks = stream_while_writing(&source, 0);
    let digest = source.applied().digest;
    let target = create(
        &(Arc::new(to.clone()) as Arc<dyn Disk>),
        Path::new("/db"),
        2,
    );
    to.set_space_limit(Some(1 << 50));
    let used = (1 << 50) - to.free_bytes(Path::new("/db")).unwrap();
    to.set_space_limit(Some(used + (1 << 20)));
    match feed(&target, chunks.clone()).expect_err("no space") {
        SeedError::Storage(error) => assert!(
            error.is_no_space() && error.to_string().contains("are free"),
            "{error}"
        ),
        other => panic!("{other}"),
    }
    assert!(
        !to.exists(Path::new("/db/g2")).unwrap(),
        "the partial seed was removed"
    );
    assert_eq!(target.status().failed, None);
    // Free space is checked again while frames arrive.
    to.set_space_limit(Some(used + (64 << 20)));
    for round in 20..100 {
        put(&source, round, 2_000);
    }
    let mut stream = source
        .seed_source(u64::MAX)
        .expect("a source")
        .frames_beside();
    let many: Vec<SeedChunk> =
        std::iter::from_fn(|| stream.next(8 << 10).expect("readable")).collect();
    let frames = many
        .iter()
        .filter(|chunk| matches!(chunk, SeedChunk::Frames(_)))
        .map(SeedChunk::carried_bytes);
    assert!(frames.sum::<u64>() > 64 << 10);
    let mut receiver = target.seed_receiver().unwrap();
    let ended = many.into_iter().try_for_each(|chunk| {
        if matches!(chunk, SeedChunk::Pages { .. }) {
            to.set_space_limit(Some(used + (1 << 20)));
        }
        receiver.feed(chunk)
    });
    assert!(
        matches!(ended, Err(SeedError::Storage(ref error)) if error.is_no_space()),
        "{ended:?}"
    );
    drop(receiver);
    assert!(
        !to.exists(Path::new("/db/g2")).unwrap(),
        "the partial seed was removed"
    );
    to.set_space_limit(None);
    feed(&target, chunks).expect("there is space");
    assert_eq!(target.applied().digest, digest);
}

#[test]
fn a_stream_that_ends_before_the_applied_state_is_rejected() {
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(1));
    let source = create(&disk, Path::new("/a"), 1);
    let target = create(&disk, Path::new("/b"), 2);
    put(&source, 1, 100);
    source.checkpoint().unwrap();
    let outdated = stream_of(&source);
    put(&source, 2, 100);
    source.checkpoint().unwrap();
    catch_up(&source, &target);

    let error = feed(&target, outdated).unwrap_err();
    assert!(
        matches!(&error, SeedError::Stream(what) if what.contains("this node has applied")),
        "{error}"
    );
    assert_eq!(target.applied(), source.applied());
    assert!(!disk.exists(Path::new("/b/g2")).unwrap());
    feed(&target, stream_of(&source)).expect("a good stream");
}

#[test]
fn a_seed_that_cannot_be_read_back_is_a_fault_of_the_disk_and_is_removed() {
    // Only the verification reads several pages at once.
    let disk = failing_reads(&SimDisk::new(1), libc::EIO, |path, bytes| {
        path.ends_with("b/g2/data") && bytes.end - bytes.start > PAGE_BYTES as u64
    });
    let source = create(&disk, Path::new("/a"), 1);
    let target = create(&disk, Path::new("/b"), 2);
    put(&source, 1, 100);
    source.checkpoint().unwrap();
    let before = target.applied();

    let error = feed(&target, stream_of(&source)).unwrap_err();
    assert!(
        matches!(&error, SeedError::Storage(error) if error.is_unreadable()),
        "{error}"
    );
    assert_eq!(target.applied(), before);
    assert!(!disk.exists(Path::new("/b/g2")).unwrap());
}
