//! Shared by the tests of decisions: backups that consist only of a manifest, a store that shows
//! its calls, and commits with chosen times.

use std::sync::{Arc, Weak};

use calamus_disk::LockMode;
use calamus_disk::ids::TxnId;
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_128;

use super::rig_test::{MapStore, TestClock, WALL_START, small};
use super::{
    BackupId, BackupKind, BackupStore, Backups, Clock, FORMAT_VERSION, Manifest, ObjectInfo,
    ObjectLock, ObjectWriter, Parent, Position, StoreError,
};
use crate::engine::Engine;
use crate::engine::rig_test::{append, frame_of};
use crate::journal::Frame;

pub(super) const SECOND: u64 = 1_000_000;

/// A date, in seconds after the start of a [`TestClock`].
pub(super) fn date(seconds: u64) -> u64 {
    WALL_START + seconds * SECOND
}

/// A full backup that begins at the second `txn_id`, and takes half a second. Its last record is
/// half a second older than its beginning.
pub(super) fn full(txn_id: u64) -> Manifest {
    let end = Position {
        term: Some(1),
        index: Some(txn_id),
        txn_id,
        digest: 0,
        chain: 0,
        wall_time_micros: date(txn_id) - SECOND / 2,
    };
    Manifest {
        format: FORMAT_VERSION,
        id: BackupId::new(date(txn_id), 0, None).to_string(),
        kind: BackupKind::Full,
        sealed: true,
        parent: None,
        database_id: 9,
        cluster_id: 8,
        timeline: 1,
        start: end,
        end,
        membership: None,
        as_of_micros: date(txn_id) + SECOND / 2,
        page_count: 0,
        pages: 0,
        frames: 0,
        raw_bytes: 0,
        stored_bytes: 0,
        parts: Vec::new(),
    }
}

/// As [`full`], for an increment. It sorts before the full backup with the same end.
pub(super) fn increment(parent: &Manifest, txn_id: u64) -> Manifest {
    Manifest {
        id: BackupId::new(date(txn_id) - 1, 0, None).to_string(),
        kind: BackupKind::Incremental,
        parent: Some(Parent {
            id: parent.id.clone(),
            manifest: xxh3_128(&parent.encode()),
        }),
        start: parent.end,
        frames: txn_id - parent.end.txn_id,
        ..full(txn_id)
    }
}

/// The backups of several chains. Each chain is given by the last txn ids of its backups.
pub(super) fn chains(ends: &[&[u64]]) -> Vec<Manifest> {
    let mut manifests = Vec::new();
    for chain in ends {
        manifests.push(full(chain[0]));
        for txn_id in &chain[1..] {
            manifests.push(increment(manifests.last().unwrap(), *txn_id));
        }
    }
    manifests
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Call {
    Read,
    /// The creation or the deletion of an object.
    Change,
    Lock,
}

type Hook = Arc<dyn Fn(&WatchedStore, Call, &str) -> Result<(), StoreError> + Send + Sync>;

/// A store in memory with locks and keys, which runs a hook before each call.
#[derive(Default)]
pub(super) struct WatchedStore {
    pub(super) objects: MapStore,
    pub(super) keys: Mutex<Vec<String>>,
    /// The objects whose names begin with this text need the key `old`. The others need `new`.
    pub(super) with_old_key: Mutex<Option<String>>,
    locks: Mutex<Vec<(String, LockMode, Weak<()>)>>,
    hook: Mutex<Option<Hook>>,
}

impl WatchedStore {
    pub(super) fn with(manifests: &[Manifest]) -> Arc<WatchedStore> {
        let store = Arc::new(WatchedStore::default());
        for manifest in manifests {
            let name = manifest.backup_id().manifest_name();
            store.put(&name, &manifest.encode()).unwrap();
        }
        store
    }

    /// Another store, with a copy of the objects.
    pub(super) fn copy(&self) -> Arc<WatchedStore> {
        let copy = Arc::new(WatchedStore::default());
        copy.objects.0.lock().clone_from(&self.objects.0.lock());
        copy
    }

    /// The same objects, without the hook and the locks.
    pub(super) fn unwatched(&self) -> Arc<WatchedStore> {
        Arc::new(WatchedStore {
            objects: MapStore(self.objects.0.clone()),
            ..WatchedStore::default()
        })
    }

    pub(super) fn open(self: &Arc<Self>, time: &TestClock) -> Backups {
        Backups::with(self.clone(), Arc::new(time.clone()), small())
    }

    pub(super) fn watch(
        &self,
        hook: impl Fn(&WatchedStore, Call, &str) -> Result<(), StoreError> + Send + Sync + 'static,
    ) {
        *self.hook.lock() = Some(Arc::new(hook));
    }

    /// Refuses all changes after the next `count`, as if the writer had died.
    pub(super) fn die_after(&self, count: usize) {
        let left = Mutex::new(0..count);
        self.watch(move |_, call, name| {
            if call != Call::Change || left.lock().next().is_some() {
                return Ok(());
            }
            Err(StoreError::Other {
                operation: "a change",
                name: name.to_owned(),
                message: "the writer has died".to_owned(),
            })
        });
    }

    /// The backups that are locked in `mode` now.
    pub(super) fn locked(&self, mode: LockMode) -> Vec<BackupId> {
        let mut ids = Vec::new();
        for (name, held, holder) in self.locks.lock().iter() {
            if *held == mode && holder.strong_count() > 0 {
                ids.extend(BackupId::of_object(name));
            }
        }
        ids
    }

    fn announce(&self, call: Call, name: &str) -> Result<(), StoreError> {
        let hook = self.hook.lock().clone();
        hook.map_or(Ok(()), |hook| hook(self, call, name))
    }
}

impl BackupStore for WatchedStore {
    fn create(&self, name: &str) -> Result<Box<dyn ObjectWriter>, StoreError> {
        self.announce(Call::Change, name)?;
        self.objects.create(name)
    }

    fn put(&self, name: &str, bytes: &[u8]) -> Result<(), StoreError> {
        self.announce(Call::Change, name)?;
        self.objects.put(name, bytes)
    }

    fn read(&self, name: &str, offset: u64, length: usize) -> Result<Vec<u8>, StoreError> {
        self.announce(Call::Read, name)?;
        self.objects.read(name, offset, length)
    }

    fn list(&self, prefix: &str) -> Result<Vec<ObjectInfo>, StoreError> {
        self.objects.list(prefix)
    }

    fn delete(&self, name: &str) -> Result<(), StoreError> {
        self.announce(Call::Change, name)?;
        self.objects.delete(name)
    }

    fn lock(&self, name: &str, mode: LockMode) -> Result<Option<ObjectLock>, StoreError> {
        self.announce(Call::Lock, name)?;
        self.objects.read(name, 0, 0)?;
        let id = BackupId::of_object(name).unwrap();
        let is_read = self.locked(LockMode::Shared).contains(&id);
        let is_removed = self.locked(LockMode::Exclusive).contains(&id);
        if is_removed || (is_read && mode == LockMode::Exclusive) {
            return Ok(None);
        }
        let holder = Arc::new(());
        let lock = (name.to_owned(), mode, Arc::downgrade(&holder));
        self.locks.lock().push(lock);
        Ok(Some(Box::new(holder)))
    }

    fn key_ids(&self) -> Vec<String> {
        self.keys.lock().clone()
    }

    fn key_of(&self, name: &str) -> Result<Option<String>, StoreError> {
        let is_old = match &*self.with_old_key.lock() {
            Some(prefix) => name.starts_with(prefix),
            None => false,
        };
        Ok(Some(if is_old { "old" } else { "new" }.to_owned()))
    }
}

/// Appends a transaction with a value of this size, and does not apply it. The time passes before
/// and after its date.
pub(super) fn append_txn(engine: &Engine, time: &TestClock, bytes: usize) -> Frame {
    time.pass(std::time::Duration::from_millis(1));
    let mut batch = engine.begin_batch().unwrap();
    let txn_id = batch.begin_txn();
    batch.create_tree("t").unwrap();
    let key = txn_id.0.to_be_bytes();
    batch.put("t", &key, &vec![7; bytes]).unwrap();
    batch.commit_txn();
    let staged = batch.seal(time.wall_micros()).unwrap().unwrap();
    let frame = frame_of(engine, &staged);
    append(engine, vec![frame.clone()]);
    time.pass(std::time::Duration::from_millis(1));
    frame
}

/// Commits a transaction. Returns its date and its id.
pub(super) fn commit_txn(engine: &Engine, time: &TestClock, bytes: usize) -> (u64, TxnId) {
    engine.apply(&append_txn(engine, time, bytes)).unwrap();
    let applied = engine.applied();
    (applied.wall_time_micros, applied.txn_id)
}
