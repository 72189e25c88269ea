//! A small database with its backups and its seed stream, which the targets [`backup`] and [`seed`]
//! change.
//!
//! [`backup`]: super::backup
//! [`seed`]: super::seed

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use calamus_disk::{CrashChoice, SimDisk};
use calamus_engine::Database;
use calamus_engine::backup::{
    BackupOptions, BackupProgress, BackupStore, Backups, Clock, DirectoryStore,
};
use calamus_engine::replica::seed::SeedChunk;

use super::sound::{Contents, DIRECTORY, contents, options, shared};

/// Bounds the memory that an input can use.
const SPACE_LIMIT_BYTES: u64 = 8 << 20;

/// The copies, which are made once.
pub static COPIES: LazyLock<Copies> = LazyLock::new(Copies::make);

/// What was copied, and in which forms.
pub struct Copies {
    /// The directory after its first write.
    early: SimDisk,
    /// The contents after each write.
    pub states: Vec<Contents>,
    /// The objects of a full backup, and of a compressed increment.
    pub objects: BTreeMap<String, Vec<u8>>,
    /// A seed stream up to the last write.
    pub stream: Vec<SeedChunk>,
}

impl Copies {
    /// A private copy of the directory, as it was after its first write.
    pub fn early_disk(&self) -> SimDisk {
        let disk = self.early.crash(CrashChoice::KeepAll);
        disk.set_space_limit(Some(SPACE_LIMIT_BYTES));
        disk
    }

    fn make() -> Copies {
        let disk = SimDisk::new(1);
        let database = Database::open_with(shared(&disk), Path::new(DIRECTORY), options()).unwrap();
        let engine = database.engine();
        let mut states = Vec::new();
        let mut write = |key: u8| {
            let written = database.write(|batch| {
                batch.create_tree("tree")?;
                batch.put("tree", &[key], &[key; 300]).map(drop)
            });
            written.unwrap();
            states.push(contents(&database.read()));
        };
        write(1);
        let early = disk.crash(CrashChoice::KeepAll);
        write(2);
        engine.checkpoint().unwrap();
        write(3);

        let store = empty_store();
        let clock = Arc::new(CountingClock::default());
        let mut how = BackupOptions::default();
        how.compress = false;
        let plain = Backups::with(store.clone(), clock.clone(), how);
        plain.full(engine, &mut go_on).unwrap();
        write(4);
        write(5);
        how.compress = true;
        let compressing = Backups::with(store.clone(), clock, how);
        compressing.incremental(engine, &mut go_on).unwrap();
        let mut objects = BTreeMap::new();
        for object in store.list("").unwrap() {
            let bytes = store.read(&object.name, 0, object.bytes as usize).unwrap();
            objects.insert(object.name, bytes);
        }

        let mut source = engine.seed_source(u64::MAX).unwrap().until_applied();
        let stream = std::iter::from_fn(|| source.next(8 << 10).unwrap()).collect();
        Copies {
            early,
            states,
            objects,
            stream,
        }
    }
}

/// A disk without files.
pub fn empty_disk() -> SimDisk {
    let disk = SimDisk::new(1);
    disk.set_space_limit(Some(SPACE_LIMIT_BYTES));
    disk
}

/// A store without objects.
pub fn empty_store() -> Arc<dyn BackupStore> {
    let disk = shared(&empty_disk());
    Arc::new(DirectoryStore::new(disk, Path::new("/backups")))
}

/// Ignores the progress of a backup or a restore.
pub fn go_on(_: BackupProgress) -> ControlFlow<()> {
    ControlFlow::Continue(())
}

/// Gives the backups the same ids in every run, so that a corpus stays valid.
#[derive(Default)]
struct CountingClock(AtomicU64);

impl Clock for CountingClock {
    fn elapsed(&self) -> Duration {
        Duration::ZERO
    }

    fn wall_micros(&self) -> u64 {
        1_800_000_000_000_000 + self.0.fetch_add(1, Ordering::Relaxed)
    }

    fn sleep(&self, _: Duration) {}

    fn draw(&self) -> u128 {
        self.0.fetch_add(1, Ordering::Relaxed).into()
    }
}
