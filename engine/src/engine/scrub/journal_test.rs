//! The scrub finds silent damage in the journal.

use std::sync::Arc;

use calamus_disk::error::StorageError;
use calamus_disk::ids::{JournalPosition, LogIndex};
use calamus_disk::{Disk, Fault, OpenMode, SimDisk, Trouble};

use super::scrub_test::{directory, filled, location_of, parts, put};
use crate::engine::Engine;
use crate::engine::rig_test::{append, create, options};
use crate::journal::{Frame, FrameKind, Payload};
use crate::offline::check_directory;
use crate::store::damage::{DamagedPart, FoundBy};

/// Flips a bit in every byte of the headers and blocks, and in a sample of the payload.
#[test]
fn flipped_bits_in_the_journal_are_located() {
    let (sim, engine) = filled();
    let (file, first) = location_of(&engine, LogIndex(0));
    let (same, second) = location_of(&engine, LogIndex(1));
    assert_eq!(file, same);
    let frames = engine
        .read_frames(LogIndex(0), LogIndex(2), 1 << 30)
        .expect("kept");
    let ends = first + (72 + frames[0].payload().bytes().len()) as u64;
    let mut offsets: Vec<u64> = (0..72)
        .chain(4096..first)
        .chain(first..first + 72)
        .collect();
    offsets.extend((first + 72..ends).step_by(4_099));
    offsets.extend(second - 64..second + 72);
    let store = engine.core.store();
    for offset in offsets {
        sim.flip_bit(&file, offset, (offset % 8) as u8);
        let found = store
            .journal
            .scrub_from(LogIndex(0), 1 << 30)
            .expect("readable")
            .expect("frames")
            .bad;
        sim.flip_bit(&file, offset, (offset % 8) as u8);
        let part = match offset {
            0..4096 => DamagedPart::Block(JournalPosition(1 << 20)),
            _ if offset < first => {
                DamagedPart::Block(JournalPosition((1 << 20) + offset - offset % 64))
            }
            _ if offset < ends => DamagedPart::Frame(frames[0].log_id()),
            _ if offset < second => DamagedPart::Block(JournalPosition((1 << 20) + second - 64)),
            _ => DamagedPart::Frame(frames[1].log_id()),
        };
        assert_eq!(
            found.iter().map(|bad| bad.part).collect::<Vec<_>>(),
            [part],
            "byte {offset}"
        );
    }
}

/// The disk acknowledges a write that it loses or misplaces. A running node finds that, and repairs
/// it from memory and from other nodes' frames. Without the repair, the next start reports damage,
/// except in the last group, which looks unwritten.
#[test]
fn a_lost_or_misdirected_write_of_the_journal_is_found_while_the_node_runs() {
    let mut repaired = 0;
    for (fault, writes) in [
        Fault::LostWrite,
        Fault::MisdirectedWrite(64 << 10),
        Fault::MisdirectedWrite(4 << 10),
    ]
    .into_iter()
    .flat_map(|fault| (0..8).map(move |writes| (fault, writes)))
    {
        let sim = SimDisk::new(1);
        let engine = create(&(Arc::new(sim.clone()) as Arc<dyn Disk>), directory(), 1);
        let mut frames: Vec<Frame> = (0..2).filter_map(|round| put(&engine, round, 20)).collect();
        sim.plan(
            Trouble::new(fault)
                .of("00000000000000000001.seg")
                .after(writes),
        );
        frames.extend((2..10).filter_map(|round| put(&engine, round, 20)));
        assert_eq!(
            (frames.len(), sim.faults_happened()),
            (10, 1),
            "{fault:?} of write {writes}"
        );
        let next = sim.kill();
        engine.scrub_now().unwrap();
        let counts = engine.damage_counts();
        assert!(counts.found > 0, "{fault:?} of write {writes}");
        for part in parts(&engine) {
            let DamagedPart::Frame(log_id) = part else {
                panic!("{fault:?} of write {writes}: {part} is not repaired")
            };
            let index = usize::try_from(log_id.index.0).unwrap();
            engine
                .repair_frame(&frames[index])
                .expect("the copy is correct");
        }
        assert_eq!(
            engine.scrub_now().unwrap().found,
            0,
            "{fault:?} of write {writes}"
        );
        repaired += counts.repaired;
        drop(engine);
        let open = |disk: &SimDisk| {
            Engine::open(Arc::new(disk.clone()), directory(), options()).map(|(engine, _)| engine)
        };
        let last = |engine: &Engine| engine.log_state().last.map(|last| last.index);
        assert_eq!(
            last(&open(&sim).expect("it is whole again")),
            Some(LogIndex(9))
        );
        let checked = check_directory(
            &(Arc::new(next.clone()) as Arc<dyn Disk>),
            directory(),
            &mut |_| {},
        );
        let clean = checked.is_ok_and(|report| report.is_clean());
        assert!(
            !clean || writes >= 7,
            "{fault:?} of write {writes}: the check finds it as well"
        );
        match open(&next) {
            Ok(engine) => assert!(
                writes >= 7 && last(&engine) >= Some(LogIndex(8)),
                "{fault:?} of write {writes}"
            ),
            Err(error) => assert!(error.to_string().contains("damaged"), "{error}"),
        }
    }
    assert!(repaired > 10, "{repaired} blocks were rebuilt");
}

/// Blocks and headers differ between nodes, so they are rebuilt from memory. Only the attested
/// position in a group block may differ from the original.
#[test]
fn blocks_and_headers_are_rebuilt() {
    let (sim, engine) = filled();
    let (file, first) = location_of(&engine, LogIndex(0));
    let (_, second) = location_of(&engine, LogIndex(1));
    let bytes = || {
        let mut bytes = vec![0; 1 << 20];
        sim.open(&file, OpenMode::Read)
            .unwrap()
            .read_exact_at(&mut bytes, 0)
            .unwrap();
        bytes
    };
    let before = bytes();
    // The segment header, the cut block that opening wrote, and the blocks of the first two groups.
    let header = 10;
    let cut = first - 100;
    let one = first - 60;
    let two = second - 10;
    for flips in [
        vec![header],
        vec![cut],
        vec![one],
        vec![two],
        vec![header, cut, one],
        vec![cut, two],
        vec![one, two],
    ] {
        flips
            .iter()
            .for_each(|offset| sim.flip_bit(&file, *offset, 0));
        let report = engine.scrub_now().unwrap();
        assert_eq!(
            (report.found, engine.damaged()),
            (flips.len() as u64, Vec::new()),
            "{flips:?}"
        );
        let after = bytes();
        let differ: Vec<usize> = (0..before.len())
            .filter(|at| before[*at] != after[*at])
            .collect();
        // The attested position and the checksum may differ.
        let may = |at: usize| {
            [first - 128, first - 64, second - 64].iter().any(|block| {
                let block = usize::try_from(*block).unwrap();
                (block + 24..block + 32).contains(&at) || (block + 60..block + 64).contains(&at)
            })
        };
        assert!(differ.iter().all(|at| may(*at)), "{flips:?}: {differ:?}");
    }
    put(&engine, 9, 10);
    drop(engine);
    let (engine, _) = Engine::open(Arc::new(sim), directory(), options()).expect("opens");
    assert_eq!(
        engine.log_state().last.map(|last| last.index),
        Some(LogIndex(3))
    );
}

#[test]
fn an_unreadable_frame_is_registered_and_named() {
    let sim = SimDisk::new(1);
    let disk: Arc<dyn Disk> = Arc::new(sim.clone());
    let mut small = options();
    small.journal.cache_bytes = 0;
    let identity = crate::engine::rig_test::identity(1);
    let engine = Engine::create(
        disk,
        directory(),
        &identity,
        calamus_disk::ids::DatabaseId(9),
        small,
    )
    .unwrap();
    put(&engine, 1, 100);
    put(&engine, 2, 100);
    let (file, offset) = location_of(&engine, LogIndex(0));
    sim.flip_bit(&file, offset + 500, 1);
    let error = engine
        .read_frames(LogIndex(0), LogIndex(1), 1)
        .expect_err("it is damaged");
    assert!(
        matches!(error, StorageError::DamagedFrame { log_id, .. } if log_id.index == LogIndex(0)),
        "{error}"
    );
    assert!(error.to_string().contains("join again"), "{error}");
    assert_eq!(engine.damaged()[0].found_by, FoundBy::Read);
    assert!(engine.read_frames(LogIndex(1), LogIndex(2), 1).is_ok());
}

#[test]
fn a_truncated_frame_is_not_damage() {
    let (_, engine) = filled();
    let last = engine.log_state().last.unwrap();
    let blank = Frame::encode(
        FrameKind::Blank,
        calamus_disk::ids::LogId {
            term: last.term,
            index: last.index.next(),
        },
        None,
        engine.last_chain(),
        Payload::new(bytes::Bytes::new()),
    );
    append(&engine, vec![blank]);
    let store = engine.core.store();
    assert!(
        store
            .journal
            .scrub_from(last.index.next(), 1)
            .unwrap()
            .is_some()
    );
    engine
        .cut_after(Some(last), Box::new(|cut| cut.expect("cut")))
        .expect("queued");
    assert!(
        store
            .journal
            .scrub_from(last.index.next(), 1)
            .unwrap()
            .is_none()
    );
    assert_eq!(engine.scrub_now().unwrap().found, 0);
}
