//! Misses and prefetches of an engine that has just opened.

use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;

use calamus_disk::ids::{ClusterId, DatabaseId, LogId, LogIndex, RaftId};
use calamus_disk::sim::ColdDisk;
use calamus_disk::{Disk, RealDisk};

use super::{Engine, EngineOptions};
use crate::journal::{Frame, FrameKind};
use crate::misses::from_memory;
use crate::store::meta::NodeIdentity;
use crate::tree::btree::TAIL_BYTES;
use crate::tree::page::PAGE_BYTES;
use crate::{Database, ReadError, ReadTxn};

const CHANGED_LEAVES: u32 = 16;
/// Keys that are so far apart share no leaf.
const STRIDE: u32 = 10;

fn options() -> EngineOptions {
    let mut options = EngineOptions::default();
    options.journal.segment_bytes = 1 << 20;
    options.journal.cache_bytes = 0;
    options.page_cache_bytes = Some(64 << 20);
    options
}

/// Commits the entry `index`, whose header declares the one before as committed.
fn put(engine: &Engine, index: u32, keys: impl IntoIterator<Item = u32>) {
    let mut batch = engine.begin_batch().unwrap();
    batch.begin_txn();
    batch.create_tree("t").unwrap();
    for key in keys {
        batch
            .put("t", &key.to_be_bytes(), &[index as u8; 1000])
            .unwrap();
    }
    batch.commit_txn();
    let payload = batch.seal(0).unwrap().unwrap().payload;
    let log_id = LogId::new(1, index.into());
    let committed = engine.applied().log_id.map(|log_id| log_id.index);
    let frame = Frame::encode(
        FrameKind::Record,
        log_id,
        committed,
        engine.last_chain(),
        payload,
    );
    engine.append(vec![frame.clone()], Box::new(drop)).unwrap();
    engine.apply(&frame).unwrap();
    engine.sync_journal().unwrap();
}

fn create(disk: Arc<dyn Disk>, directory: &Path) -> Engine {
    let identity = NodeIdentity {
        cluster_id: ClusterId(1),
        raft_id: RaftId(1),
        name: "n1".to_owned(),
        listen: String::new(),
        advertise: String::new(),
    };
    let options = EngineOptions {
        background: false,
        ..options()
    };
    Engine::create(disk, directory, &identity, DatabaseId(1), options).unwrap()
}

/// Leaves a checkpoint, and frames that each change another leaf.
fn prepare(directory: &Path) {
    let engine = create(Arc::new(RealDisk::new()), directory);
    put(&engine, 0, 0..4 * CHANGED_LEAVES * STRIDE);
    engine.checkpoint().unwrap();
    for index in 1..=2 * CHANGED_LEAVES {
        put(&engine, index, [index * STRIDE]);
    }
}

#[test]
fn a_start_loads_the_pages_of_its_frames_side_by_side() {
    let home = tempfile::tempdir().unwrap();
    prepare(home.path());
    let disk = ColdDisk::default();
    let (engine, _) = Engine::open(Arc::new(disk.clone()), home.path(), options()).unwrap();
    assert!(disk.most_started() >= CHANGED_LEAVES as usize);

    let has_cold_key = || {
        engine
            .read()
            .get("t", &[0; 4])
            .is_ok_and(|entry| entry.is_some())
    };
    assert_eq!(from_memory(has_cold_key), None);
    assert!(has_cold_key());
    assert_eq!(from_memory(has_cold_key), Some(true));
    let has_frame = || engine.read_frames(LogIndex(1), LogIndex(2), 1).is_ok();
    assert_eq!(from_memory(has_frame), None);
    assert!(has_frame());
    assert_eq!(engine.status().damage.found, 0);
}

#[test]
fn a_checkpoint_reads_the_blocks_that_it_compares_side_by_side() {
    let home = tempfile::tempdir().unwrap();
    let disk = ColdDisk::default();
    let engine = create(Arc::new(disk.clone()), home.path());
    put(&engine, 0, 0..5 * CHANGED_LEAVES * STRIDE);
    engine.checkpoint().unwrap();
    assert!(disk.most_started() < CHANGED_LEAVES as usize);

    // Many of these values lie in the first block of their leaf.
    put(
        &engine,
        1,
        (0..4 * CHANGED_LEAVES).map(|nth| nth * (STRIDE + 1)),
    );
    engine.checkpoint().unwrap();
    assert!(disk.most_started() >= CHANGED_LEAVES as usize);
}

/// The value of this length whose bytes count up from `first`.
fn counting(first: usize, length: usize) -> Vec<u8> {
    (first..first + length).map(|byte| byte as u8).collect()
}

/// Stores a value of each length under that length.
fn store_lengths(database: &Database, first: usize, lengths: &[usize]) {
    let stored = database.write(|txn| {
        txn.create_tree("t")?;
        for length in lengths {
            txn.put("t", &length.to_be_bytes(), &counting(first, *length))?;
        }
        Ok(())
    });
    stored.unwrap();
}

#[test]
fn a_tail_is_read_once_and_is_that_of_its_snapshot() {
    let home = tempfile::tempdir().unwrap();
    let lengths = [
        0_usize, 39, 40, 41, 5000, 8176, 8177, 8215, 8216, 8217, 30_000,
    ];
    let open = || Database::open_with(Arc::new(ColdDisk::default()), home.path(), options());
    let check = |snapshot: &ReadTxn, first| {
        let cursor = snapshot.cursor("t").unwrap().unwrap();
        let mut scan = cursor.into_scan(Bound::Unbounded, lengths.len());
        for length in lengths {
            let entry = snapshot.get("t", &length.to_be_bytes()).unwrap().unwrap();
            let padded = [vec![0; TAIL_BYTES], counting(first, length)].concat();
            assert_eq!(entry.value.tail().unwrap(), padded[length..], "{length}");

            assert!(scan.next().unwrap());
            assert_eq!(scan.value().tail().unwrap(), padded[length..], "{length}");
        }
    };
    let database = open().unwrap();
    store_lengths(&database, 1, &lengths);
    database.engine().checkpoint().unwrap();
    drop(database);

    let database = open().unwrap();
    let old = database.read();
    check(&old, 1);
    let status = database.engine().status();
    assert!(status.cached_bytes < 5 * PAGE_BYTES);
    check(&old, 1);
    assert_eq!(database.engine().status().page_reads, status.page_reads);

    store_lengths(&database, 2, &lengths);
    let newer = database.read();
    store_lengths(&database, 3, &lengths);
    check(&database.read(), 3);
    check(&newer, 2);
    check(&old, 1);
    drop((old, newer));
    database.engine().checkpoint().unwrap();
    check(&database.read(), 3);
}

#[test]
fn a_scan_copies_no_tail_once_its_reader_has_expired() {
    let home = tempfile::tempdir().unwrap();
    let lengths = [5000_usize, 6000];
    let mut options = options();
    // A checkpoint would drop the versions, and the scrub would open a second reader.
    options.background = false;
    let database = Database::open_with(Arc::new(RealDisk::new()), home.path(), options).unwrap();
    store_lengths(&database, 1, &lengths);
    let reader = database.read();
    store_lengths(&database, 2, &lengths);
    let cursor = reader.cursor("t").unwrap().unwrap();
    let mut scan = cursor.into_scan(Bound::Unbounded, lengths.len());
    assert!(scan.next().unwrap());

    // The scan holds its leaf, and the values still have versions. So only the check of the expiry
    // can stop it.
    let store = database.engine().core.store();
    assert_eq!(store.readers.expire_in_the_way(reader.txn_id()).len(), 1);
    assert!(matches!(scan.value().tail(), Err(ReadError::Expired)));
}

#[test]
fn a_scan_in_either_direction_starts_the_reads_of_its_range_and_no_others() {
    // Leaves of five values, and values with a page each.
    for (least_length, least_started) in [(1400, 10), (3000, 80)] {
        let home = tempfile::tempdir().unwrap();
        let lengths: Vec<usize> = (least_length..least_length + 200).collect();
        let database = Database::open(home.path()).unwrap();
        store_lengths(&database, 0, &lengths);
        database.engine().checkpoint().unwrap();
        drop(database);

        for is_reversed in [false, true] {
            let disk = ColdDisk::default();
            let database = Database::open_with(Arc::new(disk.clone()), home.path(), options());
            let snapshot = database.as_ref().unwrap().read();
            let mut expected = lengths[50..150].to_vec();
            if is_reversed {
                expected.reverse();
            }
            let end = expected[99].to_be_bytes();
            let cursor = snapshot.cursor("t").unwrap().unwrap();
            let mut scan = cursor.into_scan(Bound::Included(&end), usize::MAX);
            if is_reversed {
                scan.reverse();
            }

            let mut found = Vec::new();
            let mut is_at_entry = scan.seek(&expected[0].to_be_bytes()).unwrap();
            while is_at_entry {
                found.push(scan.value().to_vec().unwrap().len());
                is_at_entry = scan.next().unwrap();
            }
            assert_eq!(found, expected);
            assert!(disk.most_started() >= least_started);
            assert_eq!(disk.held(), 0, "a started read was not used");
        }
    }
}
