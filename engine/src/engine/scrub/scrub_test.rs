//! The scrub finds silent damage in pages and slots.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use calamus_disk::error::StorageError;
use calamus_disk::ids::{LogIndex, PageNumber};
use calamus_disk::{Disk, Fault, OpenMode, RealDisk, SimDisk, Trouble};

use crate::engine::Engine;
use crate::engine::rig_test::{check, commit, create, options};
use crate::journal::Frame;
use crate::offline::check_directory;
use crate::store::damage::{DamagedPart, FoundBy};
use crate::tree::btree::{PageSource, ReadError};
use crate::tree::page::PAGE_BYTES;

pub(super) const KEYS: u16 = 900;
pub(super) const DIRECTORY: &str = "/db";

pub(super) fn directory() -> &'static Path {
    Path::new(DIRECTORY)
}

pub(super) fn data() -> PathBuf {
    directory().join("g1/data")
}

/// Puts the keys `0..count`, with values that depend on `round`.
pub(super) fn put(engine: &Engine, round: u8, count: u16) -> Option<Frame> {
    commit(engine, |batch| {
        batch.create_tree("t").unwrap();
        for key in 0..count {
            batch
                .put("t", &key.to_be_bytes(), &[round; 300])
                .expect("fits");
        }
    })
}

/// An engine with a few dozen pages in its data file, on a simulated disk.
pub(super) fn filled() -> (SimDisk, Engine) {
    let sim = SimDisk::new(1);
    let engine = create(&(Arc::new(sim.clone()) as Arc<dyn Disk>), directory(), 1);
    for round in 0..3 {
        put(&engine, round, KEYS);
        engine.checkpoint().unwrap();
    }
    (sim, engine)
}

pub(super) fn byte_of(number: u32) -> u64 {
    u64::from(number) * PAGE_BYTES as u64
}

pub(super) fn parts(engine: &Engine) -> Vec<DamagedPart> {
    engine
        .damaged()
        .into_iter()
        .map(|damage| damage.part)
        .collect()
}

fn is_rejected(engine: &Engine, number: u32) -> bool {
    match engine.read().page(PageNumber(number)) {
        Err(ReadError::Storage(StorageError::DamagedPage { page, .. })) => {
            page == PageNumber(number)
        }
        _ => false,
    }
}

/// The segment file and the offset of a frame.
pub(super) fn location_of(engine: &Engine, index: LogIndex) -> (PathBuf, u64) {
    let position = engine
        .core
        .store()
        .journal
        .position(index)
        .expect("it is written");
    let segment_bytes = options().journal.segment_bytes;
    let segment = position.0 / segment_bytes;
    (
        directory().join(format!("g1/journal/{segment:020}.seg")),
        position.0 % segment_bytes,
    )
}

#[test]
fn a_pass_reads_everything_and_verifies_the_digest() {
    let (_, engine) = filled();
    let report = engine.scrub_now().unwrap();
    let status = engine.status();
    assert_eq!(
        (report.pages, report.found, report.proven),
        (status.page_count, 0, true)
    );
    assert_eq!(report.frames, 3);
    assert!(engine.damaged().is_empty());
    let scrub = engine.scrub_status();
    assert_eq!(
        (scrub.passes, scrub.last, scrub.running, scrub.expected_pass),
        (1, Some(report), None, None)
    );
    // Pages that have a version in memory are read at the end of the pass.
    put(&engine, 9, KEYS);
    let report = engine.scrub_now().unwrap();
    assert!(report.proven && report.found == 0);
    // A freshly started node knows only the digest.
    let disk: Arc<dyn Disk> = Arc::new(RealDisk::new());
    let home = tempfile::tempdir().expect("a temporary directory");
    drop(create(&disk, home.path(), 1));
    let (engine, _) = Engine::open(disk, home.path(), options()).expect("opens");
    put(&engine, 1, 500);
    assert!(engine.scrub_now().unwrap().proven);
}

/// Flips a bit in each page in turn. The page is served again after its repair.
#[test]
fn a_flipped_bit_of_any_page_is_found_and_not_served() {
    let (sim, engine) = filled();
    let page_count = u32::try_from(engine.status().page_count).unwrap();
    assert!(page_count > 30);
    for number in 0..page_count {
        let offset = byte_of(number) + u64::from(number) * 37 % PAGE_BYTES as u64;
        sim.flip_bit(&data(), offset, 3);
        engine.scrub_now().unwrap();
        sim.flip_bit(&data(), offset, 3);
        let found = engine.damaged();
        if found.is_empty() {
            // The page is free, so the scrub zeroed it. The second flip has damaged it again.
            engine.scrub_now().unwrap();
            assert!(
                engine
                    .read()
                    .page(PageNumber(number))
                    .expect("free")
                    .is_zero()
            );
            continue;
        }
        assert_eq!(found.len(), 1, "page {number}: {found:?}");
        assert_eq!(
            (found[0].part, found[0].found_by),
            (DamagedPart::Page(PageNumber(number)), FoundBy::Scrub)
        );
        assert_eq!(
            (&found[0].file, found[0].offset),
            (&data(), byte_of(number))
        );
        assert!(is_rejected(&engine, number), "page {number} is served");
        let page = sim.open(&data(), OpenMode::Read).unwrap();
        let mut bytes = vec![0; PAGE_BYTES];
        page.read_exact_at(&mut bytes, byte_of(number)).unwrap();
        engine
            .repair_page(PageNumber(number), &bytes)
            .expect("these are the bytes");
        assert!(!is_rejected(&engine, number));
    }
    assert!(engine.damaged().is_empty());
    check(&engine);
    let counts = engine.damage_counts();
    assert_eq!((counts.open, counts.found), (0, counts.repaired));
}

#[test]
fn a_read_finds_damage_too_and_nothing_is_built_on_it() {
    let (sim, engine) = filled();
    drop(engine);
    let disk: Arc<dyn Disk> = Arc::new(sim.clone());
    let (engine, _) = Engine::open(disk, directory(), options()).expect("opens");
    let leaf = leaf_of(&engine);
    sim.flip_bit(&data(), byte_of(leaf) + 4000, 0);
    assert!(is_rejected(&engine, leaf));
    let found = engine.damaged();
    assert_eq!((found.len(), found[0].found_by), (1, FoundBy::Read));
    assert!(found[0].what.contains("checksum"), "{found:?}");
    // Reads and writes that need the page fail, and change nothing.
    let read = engine.read();
    let rejected = (0..KEYS)
        .filter(|key| read.get("t", &key.to_be_bytes()).is_err())
        .count();
    assert!(
        rejected > 0 && rejected < usize::from(KEYS),
        "{rejected} keys are rejected"
    );
    drop(read);
    let mut batch = engine.begin_batch().unwrap();
    batch.begin_txn();
    let failed = (0..KEYS)
        .filter(|key| batch.put("t", &key.to_be_bytes(), b"new").is_err())
        .count();
    assert!(failed > 0, "a write built on a damaged page");
    batch.rollback_txn();
    drop(batch);
    engine.drop_staged();
    assert_eq!(parts(&engine), [DamagedPart::Page(PageNumber(leaf))]);
}

/// The first leaf of tree `t` in the file.
pub(super) fn leaf_of(engine: &Engine) -> u32 {
    let read = engine.read();
    let page_count = u32::try_from(engine.status().page_count).unwrap();
    let holds = |number: &u32| {
        let page = read.page(PageNumber(*number)).expect("undamaged");
        page.kind() == Some(crate::tree::page::PageKind::Leaf)
            && page.bytes().windows(300).any(|bytes| bytes == [2; 300])
    };
    (2..page_count).find(holds).expect("a tree has leaves")
}

/// Loses or misdirects one write of a checkpoint at a time. The stale page has a valid checksum,
/// but the scrub must find it.
#[test]
#[ignore = "long"]
fn an_old_page_is_found_whichever_write_was_lost_or_misdirected() {
    let mut found = 0;
    for (fault, writes) in [
        Fault::LostWrite,
        Fault::MisdirectedWrite(3 * PAGE_BYTES as u64),
    ]
    .into_iter()
    .flat_map(|fault| (0..200).step_by(2).map(move |writes| (fault, writes)))
    {
        let (sim, engine) = filled();
        put(&engine, 7, KEYS);
        sim.plan(Trouble::new(fault).of("data").after(writes));
        engine.checkpoint().expect("the fault is silent");
        if sim.faults_happened() == 0 {
            break;
        }
        let report = engine.scrub_now().unwrap();
        let parts = parts(&engine);
        assert!(
            report.found >= 1
                && parts
                    .iter()
                    .all(|part| matches!(part, DamagedPart::Page(_))),
            "{fault:?} {writes}"
        );
        for part in &parts {
            let DamagedPart::Page(number) = part else {
                unreachable!("checked above")
            };
            assert!(
                is_rejected(&engine, number.0),
                "{fault:?} {writes}: {part} is served"
            );
        }
        if parts.is_empty() {
            continue; // The page is free, and the scrub has zeroed it.
        }
        found += 1;
        // Every read is correct or fails.
        let read = engine.read();
        for key in 0..KEYS {
            if let Ok(entry) = read.get("t", &key.to_be_bytes()) {
                let value = entry.expect("it was put").value.to_vec();
                assert!(
                    value.is_err() || value.is_ok_and(|value| value == [7; 300]),
                    "{fault:?} {writes}: key {key}"
                );
            }
        }
        drop(read);
        drop(engine);
        sim.forget_troubles();
        let disk: Arc<dyn Disk> = Arc::new(sim.clone());
        let checked = check_directory(&disk, directory(), &mut |_| {});
        assert!(
            !checked.is_ok_and(|report| report.is_clean()),
            "{fault:?} {writes}: the check finds it as well"
        );
        // After a restart, the scrub still detects a stale page but cannot identify it.
        let (engine, _) = match Engine::open(Arc::new(sim.clone()), directory(), options()) {
            Ok(opened) => opened,
            Err(error) => {
                assert!(error.to_string().contains("page 0"), "{error}");
                continue;
            }
        };
        let report = engine.scrub_now().unwrap();
        assert!(
            !report.proven && !engine.damaged().is_empty(),
            "{fault:?} {writes}: {report:?}"
        );
    }
    assert!(found > 8, "only {found} writes went wrong");
}

#[test]
fn unreadable_sectors_and_a_truncated_file_are_damage() {
    let (sim, engine) = filled();
    engine.scrub_now().unwrap();
    sim.plan(Trouble::new(Fault::FailRead).of("data").times(2));
    engine
        .scrub_now()
        .expect("a read error does not end the pass");
    assert_eq!(
        parts(&engine),
        [DamagedPart::Page(PageNumber(0))],
        "the reads of the piece and of its first page fail"
    );
    let page_count = u32::try_from(engine.status().page_count).unwrap();
    sim.open(&data(), OpenMode::Write)
        .unwrap()
        .set_len(byte_of(page_count - 3))
        .expect("cut");
    engine.scrub_now().unwrap();
    assert!(parts(&engine).len() > 1, "{:?}", engine.damaged());
}

#[test]
fn the_scrub_repairs_slots_itself() {
    let (sim, engine) = filled();
    for (file, offset) in [
        ("node.meta", 30),
        ("node.meta", 16_400),
        ("vote", 3),
        ("vote", 4_099),
    ] {
        sim.flip_bit(&directory().join(file), offset, 0);
    }
    engine.scrub_now().unwrap();
    let counts = engine.damage_counts();
    assert_eq!((counts.open, counts.found, counts.repaired), (0, 4, 4));
    drop(engine);
    let (_, report) = Engine::open(Arc::new(sim), directory(), options()).expect("opens");
    assert_eq!(report.mended_slots, []);
}
