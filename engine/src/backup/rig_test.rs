//! Shared by the backup tests: a manual clock, a store in memory, and a random workload with a
//! model.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use calamus_disk::Disk;
use calamus_disk::ids::{DatabaseId, Digest, LogId, TxnId};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::{
    BackupOptions, BackupProgress, BackupStore, Backups, Clock, DirectoryStore, NewNode,
    ObjectInfo, ObjectWriter, RestoreOptions, StoreError,
};
use crate::engine::rig_test::{append, frame_of, options};
use crate::engine::{Engine, EngineOptions};
use crate::journal::JournalOptions;
use crate::journal::{Frame, FrameKind, Payload};
use crate::store::meta::NodeIdentity;

/// A manual clock. Holds the elapsed time, the number of ids drawn, and the wall clock's error in
/// seconds.
#[derive(Clone, Default)]
pub(crate) struct TestClock(pub(crate) Arc<Mutex<(Duration, u128, i64)>>);

impl TestClock {
    pub(crate) fn set_wrong_by(&self, seconds: i64) {
        self.0.lock().2 = seconds;
    }

    pub(crate) fn pass(&self, time: Duration) {
        self.0.lock().0 += time;
    }
}

/// A store in memory that is cheap to copy.
#[derive(Default)]
pub(crate) struct MapStore(pub(crate) Arc<Mutex<BTreeMap<String, Bytes>>>);

impl BackupStore for MapStore {
    fn create(&self, name: &str) -> Result<Box<dyn ObjectWriter>, StoreError> {
        Ok(Box::new(MapWriter {
            objects: self.0.clone(),
            name: name.to_owned(),
            bytes: Vec::new(),
        }))
    }

    fn put(&self, name: &str, bytes: &[u8]) -> Result<(), StoreError> {
        self.0
            .lock()
            .insert(name.to_owned(), Bytes::copy_from_slice(bytes));
        Ok(())
    }

    fn read(&self, name: &str, offset: u64, length: usize) -> Result<Vec<u8>, StoreError> {
        let objects = self.0.lock();
        let object = objects.get(name).ok_or_else(|| StoreError::NotFound {
            name: name.to_owned(),
        })?;
        let rest = object.get(offset as usize..).unwrap_or_default();
        Ok(rest[..length.min(rest.len())].to_vec())
    }

    fn list(&self, prefix: &str) -> Result<Vec<ObjectInfo>, StoreError> {
        let objects = self.0.lock();
        let found = objects.iter().filter(|(name, _)| name.starts_with(prefix));
        Ok(found
            .map(|(name, bytes)| ObjectInfo {
                name: name.clone(),
                bytes: bytes.len() as u64,
            })
            .collect())
    }

    fn delete(&self, name: &str) -> Result<(), StoreError> {
        self.0.lock().remove(name);
        Ok(())
    }
}

struct MapWriter {
    objects: Arc<Mutex<BTreeMap<String, Bytes>>>,
    name: String,
    bytes: Vec<u8>,
}

impl ObjectWriter for MapWriter {
    fn write(&mut self, bytes: &[u8]) -> Result<(), StoreError> {
        self.bytes.extend_from_slice(bytes);
        Ok(())
    }

    fn finish(self: Box<Self>) -> Result<(), StoreError> {
        self.objects.lock().insert(self.name, self.bytes.into());
        Ok(())
    }
}

/// The initial wall time.
pub(crate) const WALL_START: u64 = 1_790_000_000_000_000;

impl Clock for TestClock {
    fn elapsed(&self) -> Duration {
        self.0.lock().0
    }

    fn wall_micros(&self) -> u64 {
        let (elapsed, _, error) = *self.0.lock();
        (WALL_START + elapsed.as_micros() as u64).saturating_add_signed(error * 1_000_000)
    }

    fn sleep(&self, duration: Duration) {
        self.pass(duration);
    }

    fn draw(&self) -> u128 {
        let mut state = self.0.lock();
        state.1 += 1;
        xxhash_rust::xxh3::xxh3_128(&state.1.to_le_bytes())
    }
}

pub(crate) fn small() -> BackupOptions {
    BackupOptions {
        part_bytes: 24 << 10,
        chunk_bytes: 16 << 10,
        hold_bytes: u64::MAX,
        ..BackupOptions::default()
    }
}

pub(crate) fn open_backups(disk: &Arc<dyn Disk>, root: &str, time: &TestClock) -> Backups {
    let store = Arc::new(DirectoryStore::new(disk.clone(), Path::new(root)));
    Backups::with(store, Arc::new(time.clone()), small())
}

pub(crate) fn ignore_progress(_: BackupProgress) -> ControlFlow<()> {
    ControlFlow::Continue(())
}

fn membership_of(identity: &NodeIdentity) -> Bytes {
    Bytes::from(format!("only {}", identity.raft_id))
}

/// The node that tests restore.
pub(crate) fn node() -> NewNode<'static> {
    NewNode {
        name: "restored",
        listen: "127.0.0.1:1",
        advertise: "127.0.0.1:1",
        membership: Some(&membership_of),
    }
}

pub(crate) fn engine_options() -> EngineOptions {
    let journal = JournalOptions {
        segment_bytes: 512 << 10,
        ..options().journal
    };
    EngineOptions {
        journal,
        retention_bytes: 0,
        ..options()
    }
}

pub(crate) fn restore_options() -> RestoreOptions {
    RestoreOptions {
        engine: engine_options(),
        ..RestoreOptions::default()
    }
}

/// A number from the environment.
pub(crate) fn from_environment(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| {
        text.parse()
            .unwrap_or_else(|_| panic!("{name}={text} is not a number"))
    })
}

/// The engine that tests back up.
pub(crate) fn new_engine(disk: &Arc<dyn Disk>, database: u128) -> Engine {
    let path = Path::new("/db");
    let identity = crate::engine::rig_test::identity(1);
    Engine::create(
        disk.clone(),
        path,
        &identity,
        DatabaseId(database),
        engine_options(),
    )
    .unwrap()
}

/// Trees by name, as plain maps.
pub(crate) type Trees = BTreeMap<String, BTreeMap<Vec<u8>, Vec<u8>>>;

/// The state at the end of a frame.
#[derive(Clone, PartialEq, Debug)]
pub(crate) struct Moment {
    pub(crate) txn_id: TxnId,
    pub(crate) digest: Digest,
    pub(crate) wall_micros: u64,
    pub(crate) trees: Trees,
}

/// Writes random transactions to an engine, and records every resulting state.
pub(crate) struct BackupWorkload {
    pub(crate) engine: Engine,
    pub(crate) random: StdRng,
    pub(crate) moments: Vec<Moment>,
    term: u64,
}

impl BackupWorkload {
    /// Starts from the engine's current contents.
    pub(crate) fn new(engine: Engine, seed: u64) -> Self {
        let applied = engine.applied();
        let moment = Moment {
            txn_id: applied.txn_id,
            digest: applied.digest,
            wall_micros: applied.wall_time_micros,
            trees: trees_of(&engine),
        };
        let term = engine.log_state().last.map_or(1, |last| last.term.0);
        Self {
            engine,
            random: StdRng::seed_from_u64(seed),
            moments: vec![moment],
            term,
        }
    }

    pub(crate) fn now(&self) -> &Moment {
        self.moments.last().expect("the initial state is recorded")
    }

    /// Performs one random action: a batch of transactions, another kind of entry, or a checkpoint.
    pub(crate) fn step(&mut self, time: &TestClock) {
        time.pass(Duration::from_micros(
            self.random.random_range(0..2_000_000),
        ));
        match self.random.random_range(0..20) {
            0 => self.commit_non_record(FrameKind::Blank, Bytes::new()),
            1 => {
                let members = Bytes::from(vec![b'm'; self.random.random_range(1..60)]);
                self.commit_non_record(FrameKind::Membership, members);
            }
            2..5 => drop(self.engine.checkpoint().unwrap()),
            _ => self.write(time),
        }
    }

    /// Steps until the contents of the trees have changed `times` times.
    pub(crate) fn change(&mut self, times: usize, time: &TestClock) {
        for _ in 0..times {
            let before = self.now().trees.clone();
            while self.now().trees == before {
                self.step(time);
            }
        }
    }

    fn commit_non_record(&mut self, kind: FrameKind, bytes: Bytes) {
        self.term += u64::from(kind == FrameKind::Blank);
        let last = self
            .engine
            .log_state()
            .last
            .map_or(0, |last| last.index.0 + 1);
        let commit = self.engine.applied().log_id.map(|log_id| log_id.index);
        let log_id = LogId::new(self.term, last);
        let chain = self.engine.last_chain();
        self.commit(&Frame::encode(
            kind,
            log_id,
            commit,
            chain,
            Payload::new(bytes),
        ));
    }

    fn commit(&self, frame: &Frame) {
        append(&self.engine, vec![frame.clone()]);
        self.engine.apply(frame).expect("applies");
        // Purge eagerly, so that only pins retain the journal.
        self.engine.purge(frame.log_id()).unwrap();
    }

    fn write(&mut self, time: &TestClock) {
        let mut trees = self.now().trees.clone();
        let mut batch = self.engine.begin_batch().unwrap();
        for _ in 0..self.random.random_range(1..4) {
            batch.begin_txn();
            for _ in 0..self.random.random_range(1..8) {
                let tree = ["a", "b", "$c"][self.random.random_range(0..3)];
                if batch.create_tree(tree).unwrap() {
                    trees.insert(tree.to_owned(), BTreeMap::new());
                }
                let entries = trees.get_mut(tree).expect("created above");
                let key = self.random.random_range(0..150_u32).to_be_bytes().to_vec();
                match self.random.random_range(0..60) {
                    0..18 => {
                        batch.delete(tree, &key).unwrap();
                        entries.remove(&key);
                    }
                    18 => {
                        batch.drop_tree(tree).unwrap();
                        trees.remove(tree);
                    }
                    _ => {
                        let length = [20, 600, 3_000, 12_000][self.random.random_range(0..4)];
                        let mut value =
                            vec![self.random.random::<u8>(); self.random.random_range(0..length)];
                        value
                            .iter_mut()
                            .step_by(13)
                            .for_each(|byte| *byte = self.random.random());
                        batch.put(tree, &key, &value).unwrap();
                        entries.insert(key, value);
                    }
                }
            }
            batch.commit_txn();
        }
        let Some(staged) = batch.seal(time.wall_micros()).unwrap() else {
            return;
        };
        let frame = frame_of(&self.engine, &staged);
        let last = frame.log_id().index.0;
        let chain = self.engine.last_chain();
        let payload = frame.payload().clone();
        self.commit(&Frame::encode(
            FrameKind::Record,
            LogId::new(self.term, last),
            frame.commit(),
            chain,
            payload,
        ));
        let applied = self.engine.applied();
        let moment = Moment {
            txn_id: applied.txn_id,
            digest: applied.digest,
            wall_micros: applied.wall_time_micros,
            trees,
        };
        self.moments.push(moment);
    }
}

/// All trees except `$timelines`, which a restore adds.
pub(crate) fn trees_of(engine: &Engine) -> Trees {
    let names = engine.read().list_trees().expect("readable");
    let names = names
        .into_iter()
        .map(|tree| tree.name)
        .filter(|name| name != "$timelines");
    names
        .map(|name| {
            (
                name.clone(),
                crate::engine::rig_test::contents(engine, &name),
            )
        })
        .collect()
}
