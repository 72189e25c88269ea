//! Bad sectors and erased pages. Reads and partial writes of a bad block fail until the whole block
//! is rewritten.

use std::collections::BTreeSet;
use std::io::IoSlice;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use calamus_disk::error::StorageError;
use calamus_disk::ids::{LogIndex, PageNumber, TxnId};
use calamus_disk::{
    BLOCK_BYTES, CrashChoice, Disk, DiskFile, DiskInFront, FileInFront, OpenMode, SimDisk,
};
use calamus_kernel::simulated;
use parking_lot::Mutex;
use rustix::io::Errno;

use super::scrub_test::{KEYS, byte_of, data, directory, filled, leaf_of, location_of, parts, put};
use crate::engine::Engine;
use crate::engine::rig_test::{catch_up, check, create, options};
use crate::journal::Frame;
use crate::offline::OfflineState;
use crate::store::damage::DamagedPart;
use crate::tree::btree::{PageSource, ReadError};
use crate::tree::page::PAGE_BYTES;

type BadBlocks = Arc<Mutex<BTreeSet<(PathBuf, u64)>>>;

#[derive(Clone)]
struct BadSectorDisk(SimDisk, BadBlocks);
struct BadSectorFile(Arc<dyn DiskFile>, BadBlocks);

impl BadSectorDisk {
    /// A disk with a closed database, and the number of one of its leaves.
    fn filled() -> (Self, PageNumber) {
        let (sim, engine) = filled();
        (
            Self(sim, BadBlocks::default()),
            PageNumber(leaf_of(&engine)),
        )
    }

    fn break_block(&self, path: &Path, offset: u64) {
        self.1
            .lock()
            .insert((path.to_path_buf(), offset - offset % BLOCK_BYTES));
    }

    fn engine(&self) -> Engine {
        let mut options = options();
        options.journal.cache_bytes = 0;
        Engine::open(Arc::new(self.clone()), directory(), options)
            .expect("opens")
            .0
    }
}

impl DiskInFront for BadSectorDisk {
    fn behind(&self) -> &dyn Disk {
        &self.0
    }

    fn open(&self, path: &Path, mode: OpenMode) -> Result<Arc<dyn DiskFile>, StorageError> {
        Ok(Arc::new(BadSectorFile(
            self.0.open(path, mode)?,
            self.1.clone(),
        )))
    }
}

impl BadSectorFile {
    fn touch(&self, operation: &'static str, from: u64, to: u64) -> Result<(), StorageError> {
        match self
            .1
            .lock()
            .iter()
            .find(|(path, at)| path == self.0.path() && from < at + BLOCK_BYTES && *at < to)
        {
            Some((path, _)) => Err(StorageError::io(path, from, operation, &Errno::IO.into())),
            None => Ok(()),
        }
    }
}

impl FileInFront for BadSectorFile {
    fn behind(&self) -> &dyn DiskFile {
        &*self.0
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<usize, StorageError> {
        self.touch("read", offset, offset + buffer.len() as u64)?;
        self.0.read_at(buffer, offset)
    }

    fn read_past_cache(&self, buffer: &mut [u8], offset: u64) -> Result<usize, StorageError> {
        FileInFront::read_at(self, buffer, offset)
    }

    fn write_at(&self, parts: &[IoSlice<'_>], offset: u64) -> Result<(), StorageError> {
        let end = offset + parts.iter().map(|part| part.len() as u64).sum::<u64>();
        self.1
            .lock()
            .retain(|(path, at)| path != self.0.path() || *at < offset || end < at + BLOCK_BYTES);
        self.touch("write", offset, end)?;
        self.0.write_at(parts, offset)
    }
}

fn is_rejected(source: &impl PageSource, number: PageNumber) -> bool {
    matches!(source.page(number), Err(ReadError::Storage(StorageError::DamagedPage { page, .. })) if page == number)
}

fn seeds(engine: &Engine) -> bool {
    let mut source = engine.seed_source(1 << 30).expect("begins").until_applied();
    std::iter::from_fn(|| source.next(1 << 20).transpose()).all(|chunk| chunk.is_ok())
}

#[test]
fn any_page_that_is_unreadable_or_erased_is_registered_and_repaired() {
    let (disk, _) = BadSectorDisk::filled();
    let file = disk.0.open(&data(), OpenMode::Write).unwrap();
    let pages = (file.len().unwrap() / PAGE_BYTES as u64) as u32;
    for (number, erased) in
        (0..pages).flat_map(|number| [(PageNumber(number), false), (PageNumber(number), true)])
    {
        let engine = disk.engine();
        let mut right = [0; PAGE_BYTES];
        file.read_exact_at(&mut right, byte_of(number.0)).unwrap();
        if erased && right != [0; PAGE_BYTES] {
            file.write_zeros(byte_of(number.0), PAGE_BYTES as u64)
                .unwrap();
        } else {
            disk.break_block(&data(), byte_of(number.0) + 5000);
        }
        assert!(
            is_rejected(&engine.read(), number),
            "page {number}, erased: {erased}"
        );
        assert_eq!(parts(&engine), [DamagedPart::Page(number)]);
        engine.scrub_now().unwrap();
        engine
            .repair_page(number, &right)
            .expect("the copy is correct");
        check(&engine);
    }
}

/// Every commit changes page 0, but never its second block.
#[test]
fn a_page_that_the_scrub_skips_is_rewritten_whole() {
    let (sim, engine) = filled();
    // Damage the block on the disk, and restore it only in the cache.
    sim.flip_bit(&data(), BLOCK_BYTES, 0);
    let file = sim.open(&data(), OpenMode::Write).unwrap();
    file.write_zeros(BLOCK_BYTES, BLOCK_BYTES).unwrap();
    sim.fail_next_sync();
    file.sync_data().expect_err("the failure is injected");
    let reopen = || {
        Engine::open(
            Arc::new(sim.crash(CrashChoice::LoseAll)),
            directory(),
            options(),
        )
    };
    assert!(reopen().is_err(), "page 0 is damaged");

    put(&engine, 3, 1);
    engine.scrub_now().unwrap();
    engine.checkpoint().unwrap();
    check(&reopen().expect("the block was rewritten").0);
}

#[simulated]
fn a_temporary_read_error_needs_no_repair() {
    let (disk, leaf) = BadSectorDisk::filled();
    let engine = disk.engine();
    disk.break_block(&data(), byte_of(leaf.0));
    let (file, offset) = location_of(&engine, LogIndex(0));
    disk.break_block(&file, offset);
    assert!(is_rejected(&engine.read(), leaf));
    engine
        .read_frames(LogIndex(0), LogIndex(1), 1)
        .expect_err("unreadable");
    assert_eq!(parts(&engine).len(), 2);
    disk.1.lock().clear();
    assert!(
        !is_rejected(&engine.read(), leaf),
        "the read is not retried"
    );
    engine.scrub_now().unwrap();
    assert_eq!(parts(&engine), []);
}

#[test]
fn a_seeding_or_backup_registers_a_damaged_page_and_does_not_copy_it() {
    for unreadable in [true, false] {
        let (disk, leaf) = BadSectorDisk::filled();
        let engine = disk.engine();
        let right = engine.copies_of_page(leaf).expect("undamaged").remove(0);
        if unreadable {
            disk.break_block(&data(), byte_of(leaf.0));
        } else {
            disk.0.flip_bit(&data(), byte_of(leaf.0) + 99, 1);
        }
        assert!(!seeds(&engine));
        assert_eq!(parts(&engine), [DamagedPart::Page(leaf)]);
        engine
            .repair_page(leaf, right.bytes())
            .expect("the copy is correct");
        assert!(seeds(&engine));
    }
}

#[test]
fn every_reader_registers_an_unreadable_frame_and_its_whole_block_is_repaired() {
    let readers: [fn(&Engine) -> bool; 4] = [
        |engine| {
            engine
                .read_frames(LogIndex(3), LogIndex(43), 1 << 20)
                .is_ok()
        },
        |engine| engine.tail(LogIndex(3)).next().is_ok(),
        |engine| engine.feed_after(TxnId(1)).is_ok(),
        seeds,
    ];
    for (reader, reads) in readers.iter().enumerate() {
        let (disk, _) = BadSectorDisk::filled();
        let engine = disk.engine();
        (3..43).for_each(|round| drop(put(&engine, round, 1)));
        let frames: Vec<Frame> = engine
            .read_frames(LogIndex(0), LogIndex(43), 1 << 30)
            .expect("kept");
        // The feed looks for its start among the frames before the checkpoint.
        let (file, offset) = location_of(&engine, LogIndex(if reader == 2 { 1 } else { 20 }));
        disk.break_block(&file, offset);
        assert!(!reads(&engine), "reader {reader}");
        assert_eq!(parts(&engine).len(), 1, "reader {reader}");
        while let Some(&DamagedPart::Frame(log_id)) = parts(&engine).first() {
            engine
                .repair_frame(&frames[log_id.index.0 as usize])
                .expect("the copy is correct");
        }
        assert!(
            reads(&engine) && parts(&engine).is_empty(),
            "reader {reader}: {:?}",
            parts(&engine)
        );
        drop(engine);
        let engine = disk.engine();
        catch_up(&engine);
        assert_eq!(engine.applied().txn_id, TxnId(43));
    }
}

/// Zeros in the last group would look like a group that was never finished.
#[test]
fn an_unreadable_block_of_the_last_group_waits_for_the_next_group() {
    let (disk, _) = BadSectorDisk::filled();
    let engine = disk.engine();
    let frame = put(&engine, 3, 100).expect("a change");
    let (file, offset) = location_of(&engine, LogIndex(3));
    disk.break_block(&file, offset);
    engine.scrub_now().unwrap();
    engine.repair_frame(&frame).expect_err("too early");
    assert_eq!(disk.1.lock().len(), 1);
    put(&engine, 4, 1);
    engine.repair_frame(&frame).expect("it is attested now");
}

#[test]
fn a_start_and_the_scrub_both_repair_an_unreadable_slot() {
    let (disk, _) = BadSectorDisk::filled();
    for (file, offset) in [
        ("node.meta", 0),
        ("node.meta", 30_000),
        ("vote", 0),
        ("vote", 4096),
    ] {
        disk.break_block(&directory().join(file), offset);
        let engine = disk.engine();
        disk.break_block(&directory().join(file), offset);
        engine.scrub_now().unwrap();
        assert_eq!(
            (engine.damage_counts().repaired, disk.1.lock().len()),
            (2, 0),
            "{file} at {offset}"
        );
    }
}

#[test]
fn offline_replay_loses_only_the_unreadable_page() {
    let (disk, leaf) = BadSectorDisk::filled();
    crate::engine::rig_test::commit(&disk.engine(), |batch| {
        for key in (0..KEYS).step_by(10) {
            batch.put("t", &key.to_be_bytes(), &[9; 300]).expect("fits");
        }
    });
    disk.break_block(&data(), byte_of(leaf.0));
    let state = OfflineState::open(
        &(Arc::new(disk) as Arc<dyn Disk>),
        directory(),
        Some(LogIndex(3)),
    )
    .expect("opens");
    assert!(state.page(leaf).is_err() && state.trees().is_ok());
}

#[test]
fn the_scrub_does_not_erase_a_temporarily_unreadable_frame() {
    let (disk, _) = BadSectorDisk::filled();
    let engine = disk.engine();
    (3..43).for_each(|round| drop(put(&engine, round, 10)));
    for index in [3, 20] {
        let (file, offset) = location_of(&engine, LogIndex(index));
        disk.break_block(&file, offset - 1);
    }
    engine.scrub_now().unwrap();
    disk.1.lock().clear();
    engine.scrub_now().unwrap();
    assert_eq!(
        engine
            .read_frames(LogIndex(0), LogIndex(43), 1 << 30)
            .expect("all are there")
            .len(),
        43
    );
    assert_eq!(parts(&engine), []);
}

#[test]
fn a_seeding_or_backup_does_not_mistake_an_erased_page_for_a_free_one() {
    let (disk, leaf) = BadSectorDisk::filled();
    let file = disk.0.open(&data(), OpenMode::Write).unwrap();
    file.write_zeros(byte_of(leaf.0), PAGE_BYTES as u64)
        .unwrap();
    assert!(!seeds(&disk.engine()));
}

/// The frames set only the bytes that have changed, so their replay would not mend the page.
#[test]
fn a_damaged_page_that_has_changed_since_the_checkpoint_is_copied_from_memory() {
    let damages: [fn(&BadSectorDisk, u64); 3] = [
        |disk, at| disk.0.flip_bit(&data(), at + 5_000, 1),
        |disk, at| disk.break_block(&data(), at),
        |disk, at| {
            let file = disk.0.open(&data(), OpenMode::Write).unwrap();
            file.punch(at, PAGE_BYTES as u64).unwrap();
        },
    ];
    for (kind, damage) in damages.iter().enumerate() {
        let (disk, _) = BadSectorDisk::filled();
        let engine = disk.engine();
        put(&engine, 3, 1);
        let store = engine.core.store();
        let pages = 1..u32::try_from(engine.status().page_count).unwrap();
        for changed in pages.filter(|number| store.versions.has_any(PageNumber(*number))) {
            damage(&disk, byte_of(changed));
        }

        let copy = create(
            &(Arc::new(SimDisk::new(2)) as Arc<dyn Disk>),
            directory(),
            2,
        );
        let mut source = engine.seed_source(1 << 30).expect("begins");
        let mut receiver = copy.seed_receiver().expect("begins");
        while let Some(chunk) = source.next(1 << 20).expect("every page is available") {
            receiver.feed(chunk).expect("a good stream");
        }
        let finished = receiver.finish().map(drop);
        assert!(finished.is_ok(), "damage {kind}: {finished:?}");
        assert_eq!(copy.applied(), engine.applied(), "damage {kind}");
    }
}
