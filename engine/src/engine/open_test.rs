//! Locking and validation when a directory is created or opened.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use calamus_disk::error::StorageError;
use calamus_disk::ids::{DatabaseId, LogId, LogIndex};
use calamus_disk::{Disk, DiskInFront, RealDisk, SimDisk};

use super::rig_test::{
    catch_up, check, commit, contents, create, edit_journal_header, identity, options,
};
use super::{Engine, EngineOptions, OpenError, Paths};
use crate::engine::recovery::DirectoryDamage;
use crate::journal::{JournalMode, JournalOptions};
use crate::store::AppliedState;
use crate::store::meta::NodeMeta;
use crate::store::meta::SLOT_BYTES;
use crate::store::slots::SlotFile;

#[test]
fn a_directory_is_locked_as_long_as_a_reader_or_a_batch_is_open() {
    let home = tempfile::tempdir().expect("a temporary directory");
    let disk: Arc<dyn Disk> = Arc::new(RealDisk::new());
    for mode in [JournalMode::Inline, JournalMode::Threaded] {
        let directory = home.path().join(format!("{mode:?}"));
        let journal = JournalOptions {
            mode,
            ..options().journal
        };
        let options = EngineOptions {
            journal,
            background: mode == JournalMode::Threaded,
            ..options()
        };
        let engine = Engine::create(
            disk.clone(),
            &directory,
            &identity(1),
            DatabaseId(9),
            options,
        )
        .unwrap();
        let put = |engine: &Engine, key: &[u8]| {
            commit(engine, |batch| {
                batch.create_tree("t").unwrap();
                batch.put("t", key, &[key[0]; 20_000]).expect("fits");
            });
        };
        put(&engine, b"a");
        let reader = engine.read();
        put(&engine, b"b");
        drop(engine);
        let open = || Engine::open(disk.clone(), &directory, options).map(|(engine, _)| engine);
        assert!(
            matches!(open(), Err(OpenError::Locked(_))),
            "a reader is open"
        );
        assert!(
            reader.get("t", b"a").expect("readable").is_some()
                && reader.get("t", b"b").expect("readable").is_none()
        );
        drop(reader);
        let engine = open().expect("the directory is unlocked");
        catch_up(&engine);
        assert_eq!(
            contents(&engine, "t").into_keys().collect::<Vec<_>>(),
            [b"a".to_vec(), b"b".to_vec()]
        );
        check(&engine);
        let batch = engine.begin_batch().unwrap();
        drop(engine);
        assert!(
            matches!(open(), Err(OpenError::Locked(_))),
            "a batch is open"
        );
        drop(batch);
        check(&open().expect("the directory is unlocked"));
    }
}

/// A real disk that counts acquired locks.
#[derive(Default)]
struct LockCounter {
    real: RealDisk,
    taken: AtomicU32,
}

impl DiskInFront for LockCounter {
    fn behind(&self) -> &dyn Disk {
        &self.real
    }
    fn lock(&self, path: &Path) -> Result<Option<Box<dyn Send + Sync>>, StorageError> {
        let lock = self.real.lock(path)?;
        self.taken
            .fetch_add(u32::from(lock.is_some()), Ordering::Relaxed);
        Ok(lock)
    }
}

#[test]
fn create_takes_the_lock_once_and_before_any_check() {
    let home = tempfile::tempdir().expect("a temporary directory");
    let counter = Arc::new(LockCounter::default());
    let disk: Arc<dyn Disk> = counter.clone();
    let try_create = || {
        Engine::create(
            disk.clone(),
            home.path(),
            &identity(1),
            DatabaseId(9),
            options(),
        )
    };
    let engine = try_create().expect("a new directory");
    assert_eq!(
        counter.taken.load(Ordering::Relaxed),
        1,
        "the lock is held from creating to opening"
    );
    assert!(
        matches!(try_create(), Err(OpenError::Locked(_))),
        "the lock holder may still be creating the database"
    );
    drop(engine);
    assert!(matches!(try_create(), Err(OpenError::Exists(_))));
}

/// The log id and the chain value in `node.meta` must both match the journal, even for an empty
/// log.
#[test]
fn a_checkpoint_that_does_not_match_the_log_is_rejected() {
    let rejected = |checkpointed: bool, change: fn(&mut AppliedState)| {
        let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(1));
        let directory = Path::new("/node");
        let engine = create(&disk, directory, 1);
        // The second frame marks the first as committed.
        for tree in ["t", "u"] {
            commit(&engine, |batch| drop(batch.create_tree(tree)));
        }
        if checkpointed {
            engine.checkpoint().unwrap();
        }
        drop(engine);
        let path = Paths::meta(directory);
        let payload = SlotFile::read(&*disk, &path, SLOT_BYTES).expect("undamaged");
        let mut meta = NodeMeta::decode(&payload).expect("undamaged");
        assert_eq!(meta.checkpoint.log_id.is_some(), checkpointed);
        change(&mut meta.checkpoint);
        meta.target = meta.checkpoint.clone();
        SlotFile::open(&*disk, &path, SLOT_BYTES)
            .expect("undamaged")
            .0
            .write(&meta.encode())
            .unwrap();
        let opened = Engine::open(disk, directory, options()).map(drop);
        assert!(
            matches!(
                opened,
                Err(OpenError::Damaged {
                    damage: DirectoryDamage::OtherHistory,
                    ..
                })
            ),
            "{opened:?}"
        );
    };
    rejected(true, |checkpoint| {
        checkpoint.log_id = checkpoint
            .log_id
            .map(|log_id| LogId::new(9, log_id.index.0))
    });
    rejected(false, |checkpoint| checkpoint.chain ^= 1);
}

#[test]
fn a_newer_node_meta_is_an_unknown_format() {
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(1));
    let directory = Path::new("/node");
    drop(create(&disk, directory, 1));
    let (mut slots, mut payload) =
        SlotFile::open(&*disk, &Paths::meta(directory), SLOT_BYTES).unwrap();
    payload[0] += 1;
    slots.write(&payload).unwrap();
    drop(slots);

    let error = Engine::open(disk, directory, options())
        .map(drop)
        .unwrap_err();
    assert!(error.is_unknown_format(), "{error}");
    assert!(error.to_string().contains("keep the directory"), "{error}");
}

#[test]
fn a_directory_without_a_database_is_refused_and_stays_empty() {
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(1));
    let directory = Path::new("/node");
    disk.create_dir_all(directory).unwrap();
    let error = Engine::open(disk.clone(), directory, options())
        .map(drop)
        .unwrap_err();
    assert!(
        matches!(&error, OpenError::Missing(path) if path == directory),
        "{error}"
    );
    assert!(disk.list_dir(directory).unwrap().is_empty());
}

#[test]
fn a_newer_header_of_a_segment_or_a_frame_is_an_unknown_format_and_loses_nothing() {
    const VERSION_OFFSET: usize = 4;
    let sim = SimDisk::new(1);
    let disk: Arc<dyn Disk> = Arc::new(sim.clone());
    let directory = Path::new("/node");
    let engine = create(&disk, directory, 1);
    // Each frame needs a segment of its own.
    for key in 1..=2 {
        commit(&engine, |batch| {
            batch.create_tree("t").unwrap();
            batch.put("t", &[key], &vec![key; 600_000]).unwrap();
        });
    }
    let last = engine.log_state().last;
    let first_frame = engine.core.store().journal.position(LogIndex(0)).unwrap();
    let frame_offset = first_frame.0 % options().journal.segment_bytes;
    drop(engine);

    for (segment, offset) in [(1, 0), (2, 0), (1, frame_offset)] {
        let path = directory.join(format!("g1/journal/{segment:020}.seg"));
        edit_journal_header(&sim, &path, offset, |header| header[VERSION_OFFSET] += 1);
        let error = Engine::open(disk.clone(), directory, options())
            .map(drop)
            .unwrap_err();
        let message = error.to_string();
        assert!(error.is_unknown_format(), "{message}");
        assert!(
            message.contains(&format!("{segment}.seg cannot be read at byte {offset}")),
            "{message}"
        );
        assert!(message.contains("unknown format version"), "{message}");

        edit_journal_header(&sim, &path, offset, |header| header[VERSION_OFFSET] -= 1);
        let (engine, _) = Engine::open(disk.clone(), directory, options()).unwrap();
        assert_eq!(engine.log_state().last, last);
    }
}

#[test]
fn a_checkpoint_target_that_the_frames_do_not_produce_is_rejected() {
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(1));
    let directory = Path::new("/node");
    let engine = create(&disk, directory, 1);
    commit(&engine, |batch| drop(batch.create_tree("t")));
    let applied = engine.applied();
    drop(engine);
    let open_with = |target: &AppliedState| {
        let (mut slots, payload) =
            SlotFile::open(&*disk, &Paths::meta(directory), SLOT_BYTES).unwrap();
        let mut meta = NodeMeta::decode(&payload).unwrap();
        meta.target = target.clone();
        slots.write(&meta.encode()).unwrap();
        Engine::open(disk.clone(), directory, options()).map(|(engine, _)| engine.applied())
    };

    let mut other_txn = applied.clone();
    other_txn.txn_id.0 += 1;
    let mut other_digest = applied.clone();
    other_digest.digest.0 ^= 1;
    for target in [other_txn, other_digest] {
        let error = open_with(&target).unwrap_err();
        assert!(
            matches!(error, OpenError::Storage(StorageError::Corrupted { .. })),
            "{error}"
        );
        let expected = format!(
            "the target is txn {} with digest {}",
            target.txn_id, target.digest
        );
        assert!(error.to_string().contains(&expected), "{error}");
    }
    assert_eq!(open_with(&applied).unwrap(), applied);
}
