use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use calamus_disk::FailPoints;
use calamus_disk::error::StorageError;
use calamus_disk::ids::{LogId, PageNumber};
use calamus_disk::{CrashChoice, Disk, OpenMode, SimDisk};

use super::in_place::put_in_place;
use super::replay::{for_each_frame, replay_blindly};
use crate::engine::Engine;
use crate::engine::rig_test::{append, commit, create};
use crate::journal::{Frame, FrameKind, Payload, ReadFrom};
use crate::offline::OfflineState;
use crate::store::record::{RECORD_HEADER_BYTES, Record};
use crate::store::versions::Image;
use crate::store::{AppliedState, DataFile};
use crate::tree::page::{Page, checksum};
use crate::txn::Batch;

/// The offset of the number of freed runs in a record: see [`crate::store::record`].
const FREED_COUNT_OFFSET: usize = 80;
/// A run beyond the end of the file. It is short enough that the test ends even if replay visits
/// every page.
const INVALID_RUN: (u32, u32) = (1 << 20, 100_000);

fn directory() -> &'static Path {
    Path::new("/db")
}

fn put(batch: &mut Batch) {
    batch.create_tree("t").unwrap();
    batch.put("t", b"a", &[1; 20_000]).expect("fits");
    batch.put("t", b"b", &[1; 400_000]).expect("fits");
}

/// An engine with two long values, and an unapplied record that frees one of them.
fn engine_and_next_record() -> (SimDisk, Engine, Bytes) {
    let sim = SimDisk::new(1);
    let engine = create(&(Arc::new(sim.clone()) as Arc<dyn Disk>), directory(), 1);
    commit(&engine, put);
    let mut batch = engine.begin_batch().unwrap();
    batch.begin_txn();
    batch.delete("t", b"a").unwrap();
    batch.commit_txn();
    let staged = batch.seal(1).expect("fits").expect("changed something");
    engine.drop_staged();
    (sim, engine, staged.payload.bytes().clone())
}

/// Adds a freed run of nonexistent pages to a record.
fn with_a_run_beyond_the_end(record: &[u8]) -> Vec<u8> {
    let freed = Record::decode(record).expect("undamaged").freed.len();
    assert!(freed > 0, "the record frees pages");
    let mut bytes = record.to_vec();
    bytes[FREED_COUNT_OFFSET..][..4].copy_from_slice(&(freed as u32 + 1).to_le_bytes());
    let at = RECORD_HEADER_BYTES + 8 * freed;
    bytes.splice(
        at..at,
        [INVALID_RUN.0, INVALID_RUN.1]
            .into_iter()
            .flat_map(u32::to_le_bytes),
    );
    bytes
}

/// Appends a record that `apply` rejects.
fn append_invalid(engine: &Engine, record: &[u8]) -> LogId {
    let payload = Payload::new(with_a_run_beyond_the_end(record).into());
    let bad = Frame::encode(
        FrameKind::Record,
        LogId::new(1, 1),
        None,
        engine.last_chain(),
        payload,
    );
    append(engine, vec![bad.clone()]);
    engine.apply(&bad).expect_err("rejected here too");
    bad.log_id()
}

fn assert_names(error: &str, frame: &str) {
    assert!(
        error.contains(&format!("frame {frame}: ")) && error.contains("freed page"),
        "{error}"
    );
}

#[test]
fn offline_replay_rejects_a_record_that_frees_nonexistent_pages() {
    let (sim, engine, record) = engine_and_next_record();
    let bad = append_invalid(&engine, &record);
    let disk: Arc<dyn Disk> = Arc::new(sim.crash(CrashChoice::KeepAll));
    let error = OfflineState::open(&disk, directory(), Some(bad.index))
        .err()
        .expect("rejected");
    assert_names(&error.to_string(), &bad.index.to_string());
}

#[test]
fn blind_replay_rejects_a_record_that_frees_nonexistent_pages() {
    let (_, engine, record) = engine_and_next_record();
    engine.checkpoint().unwrap();
    let checkpoint = engine.checkpointed();
    let bad = append_invalid(&engine, &record);
    let store = engine.core.store();
    let target = AppliedState {
        log_id: Some(bad),
        ..checkpoint.clone()
    };
    let replayed = replay_blindly(
        &store.data,
        &store.journal,
        &checkpoint,
        &target,
        &FailPoints::default(),
    );
    assert_names(
        &replayed.expect_err("rejected").to_string(),
        &bad.to_string(),
    );
}

/// The file is newer than the records and has already shrunk, so they validly free pages beyond its
/// end. Their diffs over the newer page 0 pair their txn id with the wrong page count.
#[test]
fn records_older_than_page_0_may_free_pages_beyond_its_end() {
    let (_, engine, _) = engine_and_next_record();
    // This record does not change the page count, so its diff omits it.
    commit(&engine, |batch| {
        batch.put("t", b"c", &[2; 20]).map(drop).expect("fits")
    });
    commit(&engine, |batch| {
        assert!(batch.delete("t", b"b").unwrap().is_some())
    });
    engine.checkpoint().unwrap();
    let store = engine.core.store();
    let shrunk = store.head.lock().view.superblock.page_count;
    let mut images = BTreeMap::new();
    let mut freed_end = 0;
    for_each_frame::<StorageError>(&store.journal, ReadFrom::Disk, 1, 3, |frame| {
        let bytes = frame.payload().bytes();
        let record = Record::decode(bytes).expect("undamaged");
        freed_end = freed_end.max(
            record
                .freed
                .last()
                .map_or(0, |(first, count)| first.0 + count),
        );
        put_in_place(&store.data, &mut images, &record, bytes).expect("undamaged");
        Ok(())
    })
    .expect("readable");
    assert!(
        freed_end > shrunk,
        "pages up to {freed_end} were freed, and {shrunk} are left"
    );
    let Some(Image::Page(page)) = images.get(&PageNumber(0)) else {
        panic!("every record changes page 0")
    };
    assert!(
        checksum::verify(PageNumber(0), page),
        "replay ends in the bytes of the state"
    );
}

#[test]
fn without_a_page_count_a_freed_run_needs_memory_only_for_existing_pages() {
    let (_, _, record) = engine_and_next_record();
    let bytes = with_a_run_beyond_the_end(&record);
    let record = Record::decode(&bytes).expect("undamaged");
    let sim = SimDisk::new(1);
    let path = Path::new("/data");
    DataFile::create(
        &sim,
        path,
        &[Page::zeroed(), Page::zeroed(), Page::zeroed()],
    )
    .unwrap();
    let data = DataFile::open(&sim, path, OpenMode::Write, 1 << 30).unwrap();
    let inside = PageNumber(INVALID_RUN.0 + 7);
    let beyond = PageNumber(INVALID_RUN.0 + INVALID_RUN.1);
    let mut images: BTreeMap<PageNumber, Image> = [inside, beyond]
        .into_iter()
        .map(|number| (number, Image::Page(Arc::from(Page::zeroed()))))
        .collect();
    put_in_place(&data, &mut images, &record, &bytes).expect("the run cannot be checked");
    assert!(
        !images.contains_key(&inside),
        "the buffered page within the run is freed"
    );
    assert!(
        images.contains_key(&beyond),
        "the page after the run is kept"
    );
    assert!(
        images.len() <= 3 + 1 + record.full.len() + record.diffs.len(),
        "{} images",
        images.len()
    );
}
