//! Which copies a repair accepts, and power cuts during a repair.

use std::sync::Arc;

use calamus_disk::error::StorageError;
use calamus_disk::ids::{LogIndex, PageNumber};
use calamus_disk::{CrashChoice, Disk, Fault, OpenMode, SimDisk, Trouble};

use super::RepairError;
use super::scrub_test::{KEYS, byte_of, data, directory, filled, leaf_of, location_of, parts, put};
use crate::engine::Engine;
use crate::engine::rig_test::{append, check, commit, contents, create, options};
use crate::journal::{Frame, FrameKind};
use crate::store::ApplyError;
use crate::store::damage::DamagedPart;
use crate::tree::btree::{PageSource, ReadError};
use crate::tree::page::{PAGE_BYTES, Page, checksum};

fn page_in(sim: &SimDisk, number: u32) -> Vec<u8> {
    let mut bytes = vec![0; PAGE_BYTES];
    sim.open(&data(), OpenMode::Read)
        .unwrap()
        .read_exact_at(&mut bytes, byte_of(number))
        .unwrap();
    bytes
}

fn reopened(sim: &SimDisk) -> Engine {
    Engine::open(
        Arc::new(sim.clone()) as Arc<dyn Disk>,
        directory(),
        options(),
    )
    .expect("opens")
    .0
}

fn choices() -> impl Iterator<Item = CrashChoice> {
    [CrashChoice::LoseAll, CrashChoice::KeepAll]
        .into_iter()
        .chain((0..30).map(CrashChoice::Seeded))
}

#[test]
fn only_the_expected_page_is_accepted() {
    let (sim, engine) = filled();
    engine.scrub_now().unwrap();
    let leaf = leaf_of(&engine);
    let number = PageNumber(leaf);
    let right = page_in(&sim, leaf);
    assert!(matches!(
        engine.repair_page(number, &right),
        Err(RepairError::NotDamaged(_))
    ));
    sim.flip_bit(&data(), byte_of(leaf) + 5000, 1);
    engine.scrub_now().unwrap();
    let operations = sim.operation_count();
    for wrong in [
        &right[1..],
        &[],
        &page_in(&sim, leaf),
        &page_in(&sim, leaf + 1),
        &[0xAA; PAGE_BYTES],
    ] {
        let rejected = engine.repair_page(number, wrong);
        assert!(
            matches!(rejected, Err(RepairError::NotThePage { .. })),
            "{rejected:?}"
        );
    }
    // Another version with a valid checksum, and a free page.
    let mut forged = Page::from_ref(right.first_chunk().expect("a page")).clone();
    forged.bytes_mut()[6000] ^= 1;
    checksum::seal(number, &mut forged);
    for wrong in [&forged.bytes()[..], &[0; PAGE_BYTES]] {
        let rejected = engine.repair_page(number, wrong);
        assert!(
            matches!(rejected, Err(RepairError::OtherVersion { .. })),
            "{rejected:?}"
        );
    }
    assert_eq!(sim.operation_count(), operations, "nothing was written");
    engine
        .repair_page(number, &right)
        .expect("the copy is correct");
    assert!(page_in(&sim, leaf) == right);
    assert!(engine.damaged().is_empty() && engine.scrub_now().unwrap().proven);
    check(&engine);
}

/// The pages are damaged before this process reads them, so their checksums are unknown.
#[test]
fn copies_of_unread_pages_are_verified_by_the_digest() {
    let (sim, engine) = filled();
    let one = leaf_of(&engine);
    let other = leaf_of(&engine) + 1;
    drop(engine);
    let right = [page_in(&sim, one), page_in(&sim, other)];
    // Damage the stored checksum of one page, and the body of the other.
    sim.flip_bit(&data(), byte_of(one) + 3, 1);
    sim.flip_bit(&data(), byte_of(other) + 3000, 1);
    let engine = reopened(&sim);
    assert!(matches!(
        engine.read().page(PageNumber(one)),
        Err(ReadError::Storage(StorageError::DamagedPage { .. }))
    ));
    let early = engine.repair_page(PageNumber(one), &right[0]);
    assert!(
        matches!(early, Err(RepairError::NotKnownYet(_))),
        "{early:?}"
    );
    let report = engine.scrub_now().unwrap();
    assert!(!report.proven);
    assert_eq!(parts(&engine).len(), 2);
    let mut forged = Page::from_ref(right[1].first_chunk().expect("a page")).clone();
    forged.bytes_mut()[6000] ^= 1;
    checksum::seal(PageNumber(other), &mut forged);
    let kept = engine.repair_page(PageNumber(other), forged.bytes());
    assert!(matches!(kept, Err(RepairError::Kept(_))), "{kept:?}");
    let together = engine.repair_page(PageNumber(one), &right[0]);
    assert!(
        matches!(together, Err(RepairError::OtherVersion { .. })),
        "{together:?}"
    );
    assert_eq!(
        parts(&engine).len(),
        2,
        "one forged copy prevents both repairs"
    );
    let kept = engine.repair_page(PageNumber(other), &right[1]);
    assert!(matches!(kept, Err(RepairError::Kept(_))), "{kept:?}");
    engine
        .repair_page(PageNumber(one), &right[0])
        .expect("both are right");
    assert!(engine.damaged().is_empty() && engine.scrub_now().unwrap().proven);
    assert!(page_in(&sim, one) == right[0] && page_in(&sim, other) == right[1]);
    check(&engine);
}

#[test]
fn an_unread_page_is_repaired_after_an_interrupted_checkpoint() {
    let (sim, engine) = filled();
    let leaf = leaf_of(&engine);
    let right = page_in(&sim, leaf);
    commit(&engine, |batch| {
        batch.create_tree("other").unwrap();
    });
    sim.fail_next_sync_of(&data());
    engine.checkpoint().expect_err("the sync fails");
    drop(engine);
    let sim = sim.crash(CrashChoice::LoseAll);
    sim.flip_bit(&data(), byte_of(leaf) + 5000, 1);

    let engine = reopened(&sim);
    engine.scrub_now().unwrap();
    assert!(engine.checkpointed().log_id < engine.applied().log_id);
    engine
        .repair_page(PageNumber(leaf), &right)
        .expect("the copy is correct");
    assert!(engine.damaged().is_empty() && engine.scrub_now().unwrap().proven);
    check(&engine);
}

/// Cuts the power at every operation of a repair. A page that is still damaged can be repaired
/// again.
#[test]
#[ignore = "long"]
fn a_power_cut_during_a_repair_leaves_the_page_correct_or_rejected() {
    let (sim, engine) = filled();
    let leaf = leaf_of(&engine);
    let number = PageNumber(leaf);
    let before = contents(&engine, "t");
    drop(engine);
    let right = page_in(&sim, leaf);
    // Damage every byte, so that any torn write is visible.
    for at in 0..PAGE_BYTES as u64 {
        sim.flip_bit(&data(), byte_of(leaf) + at, 2);
    }
    let mut whole = 0;
    let mut rejected = 0;
    for boundary in 0..=3 {
        let disk = sim.kill();
        let engine = reopened(&disk);
        engine.scrub_now().unwrap();
        disk.crash_after(boundary);
        let repaired = engine.repair_page(number, &right);
        assert_eq!(
            repaired.is_ok(),
            boundary >= 3,
            "boundary {boundary}: {repaired:?}"
        );
        for choice in choices() {
            let after = disk.crash(choice);
            let engine = reopened(&after);
            match engine.read().page(number) {
                Ok(page) => {
                    assert!(
                        page.bytes()[..] == right[..],
                        "boundary {boundary}, {choice:?}"
                    );
                    whole += 1;
                }
                Err(ReadError::Storage(StorageError::DamagedPage { .. })) => {
                    assert!(
                        repaired.is_err(),
                        "boundary {boundary}, {choice:?}: the repair was acknowledged"
                    );
                    rejected += 1;
                    engine.scrub_now().unwrap();
                    engine.repair_page(number, &right).expect("once more");
                }
                Err(error) => panic!("boundary {boundary}, {choice:?}: {error}"),
            }
            assert_eq!(contents(&engine, "t"), before);
            assert!(engine.scrub_now().unwrap().proven);
        }
    }
    assert!(
        whole > 30 && rejected > 30,
        "{whole} whole, {rejected} rejected"
    );
}

/// A failed write or sync stops all writing, as it does in a checkpoint.
#[test]
fn a_repair_that_cannot_be_written_stops_the_data_file() {
    let (sim, engine) = filled();
    engine.scrub_now().unwrap();
    let leaf = leaf_of(&engine);
    let right = page_in(&sim, leaf);
    sim.flip_bit(&data(), byte_of(leaf) + 5000, 1);
    engine.scrub_now().unwrap();
    sim.fail_next_sync_of(&data());
    assert!(matches!(
        engine.repair_page(PageNumber(leaf), &right),
        Err(RepairError::Storage(_))
    ));
    assert!(engine.status().failed.is_some() && !engine.damaged().is_empty());
    assert!(matches!(
        engine.repair_page(PageNumber(leaf), &right),
        Err(RepairError::Storage(_))
    ));
}

#[test]
fn copies_of_a_page_come_from_memory_and_from_the_file() {
    let (_, engine) = filled();
    let leaf = PageNumber(leaf_of(&engine));
    let in_file = engine.copies_of_page(leaf).expect("readable");
    assert_eq!(in_file.len(), 1);
    put(&engine, 8, KEYS);
    let both = engine.copies_of_page(leaf).expect("readable");
    assert_eq!(both.len(), 2);
    let bytes = |page: &Page| page.bytes().to_vec();
    assert!(bytes(&both[1]) == bytes(&in_file[0]) && bytes(&both[0]) != bytes(&in_file[0]));
    engine.checkpoint().unwrap();
    let written = engine.copies_of_page(leaf).expect("readable");
    assert!(written.len() == 1 && bytes(&written[0]) == bytes(&both[0]));
}

#[test]
fn only_the_expected_frame_is_accepted() {
    let (sim, engine) = filled();
    let frames = engine
        .read_frames(LogIndex(0), LogIndex(3), 1 << 30)
        .expect("kept");
    assert!(matches!(
        engine.repair_frame(&frames[1]),
        Err(RepairError::NotDamaged(_))
    ));
    let (file, offset) = location_of(&engine, LogIndex(1));
    let before = sim.crash(CrashChoice::KeepAll);
    sim.flip_bit(&file, offset + 60, 1);
    sim.flip_bit(&file, offset + 7000, 1);
    engine.scrub_now().unwrap();
    assert_eq!(parts(&engine), [DamagedPart::Frame(frames[1].log_id())]);
    let forged = Frame::encode(
        FrameKind::Record,
        frames[1].log_id(),
        None,
        frames[0].chain(),
        frames[2].payload().clone(),
    );
    let operations = sim.operation_count();
    let rejected = engine.repair_frame(&forged);
    assert!(
        matches!(rejected, Err(RepairError::OtherFrame)),
        "{rejected:?}"
    );
    assert_eq!(sim.operation_count(), operations, "nothing was written");
    engine
        .repair_frame(&frames[1])
        .expect("the copy is correct");
    assert!(engine.damaged().is_empty());
    assert_eq!(engine.scrub_now().unwrap().found, 0);
    let bytes = |disk: &SimDisk| {
        let mut bytes = vec![0; 1 << 20];
        disk.open(&file, OpenMode::Read)
            .unwrap()
            .read_exact_at(&mut bytes, 0)
            .unwrap();
        bytes
    };
    assert!(
        bytes(&sim) == bytes(&before),
        "the segment has its original bytes"
    );
    put(&engine, 9, 100);
    drop(engine);
    check(&reopened(&sim));
}

/// Cuts the power at every operation of a frame's repair. The journal then opens intact or reports
/// the damage.
#[test]
fn a_power_cut_in_the_repair_of_a_frame_loses_no_other() {
    let (sim, engine) = filled();
    let frames = engine
        .read_frames(LogIndex(0), LogIndex(3), 1 << 30)
        .expect("kept");
    let (file, offset) = location_of(&engine, LogIndex(1));
    let mut whole = 0;
    let mut rejected = 0;
    drop(engine);
    for boundary in 0..=3 {
        let disk = sim.kill();
        let engine = reopened(&disk);
        for at in (0..frames[1].frame_bytes() as u64).step_by(200) {
            disk.flip_bit(&file, offset + at, 2);
        }
        engine.scrub_now().unwrap();
        disk.crash_after(boundary);
        let repaired = engine.repair_frame(&frames[1]);
        assert_eq!(
            repaired.is_ok(),
            boundary >= 3,
            "boundary {boundary}: {repaired:?}"
        );
        for choice in choices() {
            let after = disk.crash(choice);
            match Engine::open(
                Arc::new(after.clone()) as Arc<dyn Disk>,
                directory(),
                options(),
            ) {
                Ok((engine, _)) => {
                    let found = engine
                        .read_frames(LogIndex(0), LogIndex(3), 1 << 30)
                        .expect("kept");
                    assert!(
                        found
                            .iter()
                            .zip(&frames)
                            .all(|(found, frame)| found.chain() == frame.chain())
                    );
                    assert_eq!(found.len(), 3);
                    whole += 1;
                }
                Err(error) => {
                    assert!(
                        repaired.is_err(),
                        "boundary {boundary}, {choice:?}: {error}"
                    );
                    assert!(error.to_string().contains("damaged"), "{error}");
                    rejected += 1;
                }
            }
        }
    }
    assert!(
        whole > 30 && rejected > 30,
        "{whole} whole, {rejected} rejected"
    );
}

/// A follower cannot apply any part of a frame that changes a damaged page. It first needs the
/// leader's copy of the page from before that frame.
#[test]
fn a_frame_that_changes_a_damaged_page_applies_after_the_repair() {
    let (_, leader) = filled();
    let sim = SimDisk::new(2);
    let follower = create(&(Arc::new(sim.clone()) as Arc<dyn Disk>), directory(), 2);
    let follow = |upto: u64| {
        let from = follower.log_state().last.map_or(0, |last| last.index.0 + 1);
        let frames = leader
            .read_frames(LogIndex(from), LogIndex(upto), 1 << 30)
            .expect("kept");
        append(&follower, frames.clone());
        frames
    };
    for frame in follow(3) {
        follower.apply(&frame).expect("applies");
    }
    follower.checkpoint().unwrap();
    let number = PageNumber(leaf_of(&follower));
    sim.flip_bit(&data(), byte_of(number.0) + 5000, 1);
    follower.scrub_now().unwrap();
    let before = follower.applied();
    // A small change of each leaf: only a diff needs the old page, a full image does not.
    commit(&leader, |batch| {
        for key in (0..KEYS).step_by(10) {
            batch.put("t", &key.to_be_bytes(), &[9; 300]).expect("fits");
        }
    });
    let frame = follow(4).remove(0);
    for _ in 0..2 {
        let rejected = follower.apply(&frame);
        let damaged = matches!(&rejected, Err(ApplyError::Storage(StorageError::DamagedPage { page, .. })) if *page == number);
        assert!(damaged, "{rejected:?}");
        assert_eq!(follower.applied(), before);
    }
    let copies = leader.copies_of_page(number).expect("readable");
    let taken: Vec<bool> = copies
        .iter()
        .map(|copy| follower.repair_page(number, copy.bytes()).is_ok())
        .collect();
    assert_eq!(taken, [false, true], "only the older version is accepted");
    follower.apply(&frame).expect("applies");
    assert_eq!(follower.applied(), leader.applied());
    check(&follower);
}

/// An engine that has started with a damaged free page, so that it does not know its checksum. The
/// key `last` holds the pages after it.
fn with_damaged_free_page() -> (Engine, u32) {
    let (sim, engine) = filled();
    let number = u32::try_from(engine.status().page_count).unwrap() + 10;
    put_large(&engine, b"first");
    put_large(&engine, b"last");
    delete(&engine, b"first");
    engine.checkpoint().unwrap();
    drop(engine);
    assert!(page_in(&sim, number) == [0; PAGE_BYTES]);
    sim.flip_bit(&data(), byte_of(number) + 5000, 1);

    let engine = reopened(&sim);
    engine.scrub_now().unwrap();
    put(&engine, 7, 1);
    assert!(!engine.has_outdated_damage());
    assert_eq!(parts(&engine), [DamagedPart::Page(PageNumber(number))]);
    (engine, number)
}

fn put_large(engine: &Engine, key: &[u8]) {
    commit(engine, |batch| {
        batch
            .put("t", key, &vec![1; 20 * PAGE_BYTES])
            .expect("fits");
    });
}

fn delete(engine: &Engine, key: &[u8]) {
    commit(engine, |batch| {
        batch.delete("t", key).expect("deleted");
    });
}

#[test]
fn a_damaged_page_that_was_replaced_needs_no_copy() {
    let (engine, _) = with_damaged_free_page();
    put_large(&engine, b"first");
    assert!(engine.has_outdated_damage());
    engine.checkpoint().unwrap();
    assert!(engine.damaged().is_empty() && engine.scrub_now().unwrap().proven);
    check(&engine);
}

#[test]
fn a_damaged_page_past_the_new_end_needs_no_copy() {
    let (engine, number) = with_damaged_free_page();
    delete(&engine, b"last");
    assert!(engine.status().page_count <= number.into());
    assert!(engine.has_outdated_damage());
    engine.checkpoint().unwrap();
    assert!(engine.damaged().is_empty() && engine.scrub_now().unwrap().proven);
    check(&engine);
}

#[test]
fn a_page_whose_repair_the_disk_loses_stays_damaged() {
    let (sim, engine) = filled();
    engine.scrub_now().unwrap();
    let leaf = leaf_of(&engine);
    let number = PageNumber(leaf);
    let right = page_in(&sim, leaf);
    sim.flip_bit(&data(), byte_of(leaf) + 5000, 1);
    engine.scrub_now().unwrap();

    sim.plan(Trouble::new(Fault::LostWrite).of("data"));
    let error = engine.repair_page(number, &right).unwrap_err();
    assert!(
        error.to_string().contains("the disk lost the write"),
        "{error}"
    );
    assert_eq!(parts(&engine), [DamagedPart::Page(number)]);

    engine.repair_page(number, &right).unwrap();
    assert_eq!(parts(&engine), []);
    check(&engine);
}
