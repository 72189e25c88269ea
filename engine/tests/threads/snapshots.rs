//! Readers beside a writer and checkpoints, through the memory map or the page cache.
//!
//! - A reader sees exactly the state of its snapshot, for as long as it holds it or a copy of it.
//!   Its only error is that it has expired, and only if memory is short.
//! - A snapshot has every transaction that was applied before it was opened.
//! - The writer produces the same pages as it does without other threads.
//! - After a checkpoint, the data file holds exactly its state.
//! - No sound page counts as damaged, and no version or reader is left at the end.

use std::ops::Bound;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use calamus_engine::engine::Prefetch;
use calamus_engine::misses::without_disk;
use calamus_engine::offline::verify::check_pages;
use calamus_engine::replica::{DatabaseId, Digest, Engine, PageNumber, Record, SharedResources};
use calamus_engine::tree::btree::{PageSource, TAIL_BYTES};
use calamus_engine::tree::page::{PAGE_BYTES, Page};
use calamus_engine::{Batch, BatchError, EngineOptions, ReadError, ReadTxn, TxnId};
use rand::RngExt;
use rand::rngs::StdRng;
use shuttle::sync::Mutex;
use shuttle::thread;

use crate::disk::{self, DataFile, SwitchingDisk};
use crate::history::{self, History, KEYS, State, TREE};
use crate::search::{explore, maybe_yield, pick};

const TXNS: u8 = 5;
const CHECKPOINTS: usize = 5;
const READERS: usize = 2;
const STEPS_PER_READER: usize = 8;
/// Two transactions exceed this by half, so a reader that holds a checkpoint back expires.
const SHORT_MEMORY_BYTES: usize = 3 * PAGE_BYTES;
/// The versions of a transaction or two push all pages out of such a cache.
const SMALL_CACHE_BYTES: usize = 8 * PAGE_BYTES;
const LARGE_CACHE_BYTES: usize = 256 * PAGE_BYTES;

#[test]
fn readers_of_the_map_see_their_snapshot() {
    explore(10, |random| Workload::random(random, None), run);
}

#[test]
fn readers_of_the_cache_see_their_snapshot() {
    let prepare = |random: &mut StdRng| {
        let sizes = [SMALL_CACHE_BYTES, LARGE_CACHE_BYTES, LARGE_CACHE_BYTES];
        let cache_bytes = pick(random, &sizes);
        Workload::random(random, Some(cache_bytes))
    };
    explore(20, prepare, run);
}

#[test]
fn a_database_closes_beside_the_readers_of_a_shared_cache() {
    let prepare = |random: &mut StdRng| Workload::random(random, Some(SMALL_CACHE_BYTES));
    explore(5, prepare, run_with_a_neighbour);
}

/// What a reader does before it reads.
#[derive(Clone, Copy)]
enum Snapshot {
    Keep,
    Reopen,
    /// It continues with a copy, and drops the original.
    Copy,
    /// It has none for a moment, so a checkpoint can reach the newest state.
    ReopenLater,
    /// It opens the next state as soon as that is published, while the writer still prunes versions.
    ReopenAtCommit,
}

#[derive(Clone, Copy)]
enum Read {
    Values,
    Tails,
    /// It reads every page, and compares their digest.
    Pages,
    /// It reads without waiting, and loads the pages that it misses.
    AfterMisses,
    /// It first loads all pages of the file, whether they are in use or not.
    AfterPrefetch,
}

struct Workload {
    history: History,
    options: EngineOptions,
    /// A leader runs the transactions, and a follower decodes their frames.
    leads: bool,
    readers: Vec<Vec<(Snapshot, Read)>>,
}

impl Workload {
    fn random(random: &mut StdRng, cache_bytes: Option<usize>) -> Self {
        let mut options = disk::options();
        options.page_cache_bytes = cache_bytes;
        if random.random_bool(0.25) {
            options.version_bytes_limit = SHORT_MEMORY_BYTES;
        }
        let mut step = || {
            use {Read::*, Snapshot::*};
            let snapshot = pick(random, &[Keep, Copy, Reopen, ReopenLater, ReopenAtCommit]);
            let read = pick(random, &[Values, Tails, Pages, AfterMisses, AfterPrefetch]);
            (snapshot, read)
        };
        let mut steps = || (0..STEPS_PER_READER).map(|_| step()).collect();
        let readers = (0..READERS).map(|_| steps()).collect();
        Self {
            history: History::random(random, TXNS),
            options,
            leads: random.random_bool(0.5),
            readers,
        }
    }

    fn open(&self) -> Node<'_> {
        let mut disk = SwitchingDisk::of(&self.history.image);
        disk.maps_data = self.options.page_cache_bytes.is_none();
        Node {
            workload: self,
            data_file: disk.data_file.clone(),
            checkpointing: Mutex::new(()),
            engine: disk.open_engine(self.options),
            applied: AtomicU64::new(0),
        }
    }
}

fn run(workload: &Workload) {
    let node = workload.open();
    thread::scope(|scope| {
        scope.spawn(|| node.write());
        scope.spawn(|| node.checkpoint_repeatedly());
        for steps in &workload.readers {
            scope.spawn(|| node.read(steps));
        }
    });
    node.assert_sound();
}

/// The neighbour has other bytes under the same page numbers.
fn run_with_a_neighbour(workload: &Workload) {
    let node = workload.open();
    let shared = SharedResources::of(&node.engine);
    let neighbour = shared.create(Path::new("/neighbour"), &disk::identity(), DatabaseId(10));
    let neighbour = neighbour.unwrap();
    let value = vec![u8::MAX; 3 * PAGE_BYTES];
    let batch = neighbour.begin_batch().unwrap();
    let frame = history::stage(&neighbour, batch, &vec![(0, Some(value.clone()))]);
    history::append_and_apply(&neighbour, &frame);
    neighbour.checkpoint().unwrap();
    // This reader keeps the file open, so its pages leave the cache in the moment that it is dropped.
    let last_reader = neighbour.read();
    drop(neighbour);

    thread::scope(|scope| {
        scope.spawn(move || {
            assert_values(&last_reader, &State::from([(0, value)])).unwrap();
            maybe_yield();
            drop(last_reader);
        });
        scope.spawn(|| node.write());
        scope.spawn(|| node.read(&workload.readers[0][..STEPS_PER_READER / 2]));
    });
    node.assert_sound();
}

struct Node<'a> {
    workload: &'a Workload,
    engine: Engine,
    data_file: DataFile,
    /// Keeps a second checkpoint from changing the file while it is compared.
    checkpointing: Mutex<()>,
    /// The last txn id for which `apply` has returned. The scheduler does not see this variable.
    applied: AtomicU64,
}

impl Node<'_> {
    fn write(&self) {
        for (changes, frame) in &self.workload.history.txns {
            let mut frame = frame.clone();
            let expected = Record::decode(frame.payload().bytes()).unwrap().header;
            if self.workload.leads {
                frame = history::stage(&self.engine, self.begin_batch(), changes);
                maybe_yield();
            }
            history::append_and_apply(&self.engine, &frame);
            self.applied.store(expected.last_txn.0, Relaxed);
            let digest = self.engine.applied().digest;
            assert_eq!(digest, expected.digest, "the writer has seen stale pages");
            maybe_yield();
        }
    }

    /// Without a background task, the writer must free memory itself.
    fn begin_batch(&self) -> Batch {
        loop {
            match self.engine.begin_batch() {
                Ok(batch) => return batch,
                Err(BatchError::NoMemory { .. } | BatchError::ForgottenReader { .. }) => {}
                Err(error) => panic!("{error}"),
            }
            thread::yield_now();
            self.checkpoint();
        }
    }

    fn checkpoint(&self) {
        let _alone = self.checkpointing.lock().unwrap();
        self.engine.checkpoint().unwrap();
        let bytes = disk::contents(&**self.data_file.get().expect("it is open"));
        let (pages, _) = bytes.as_chunks();
        let found = digest_of(pages.iter().map(|page| Page::from_ref(page).checksum()));
        let expected = self.engine.checkpointed().digest;
        assert_eq!(found, expected, "the data file differs from its checkpoint");
    }

    fn checkpoint_repeatedly(&self) {
        for _ in 0..CHECKPOINTS {
            thread::yield_now();
            self.checkpoint();
            maybe_yield();
        }
    }

    fn open_snapshot(&self) -> ReadTxn {
        let applied = self.applied.load(Relaxed);
        let snapshot = self.engine.read();
        assert!(snapshot.txn_id().0 >= applied, "a new snapshot is stale");
        snapshot
    }

    fn change(&self, snapshot: ReadTxn, change: Snapshot) -> ReadTxn {
        let seen = snapshot.txn_id();
        match change {
            Snapshot::Keep => snapshot,
            Snapshot::Copy => {
                let copy = snapshot.clone();
                if snapshot.is_expired() {
                    // An expiry marks one reader after another. A new reader waits for its end.
                    drop(self.engine.read());
                    assert!(copy.is_expired(), "the copy of an expired reader is live");
                }
                copy
            }
            Snapshot::Reopen => {
                drop(snapshot);
                self.open_snapshot()
            }
            Snapshot::ReopenLater => {
                drop(snapshot);
                thread::yield_now();
                self.open_snapshot()
            }
            Snapshot::ReopenAtCommit => {
                drop(snapshot);
                self.open_snapshot_after(seen)
            }
        }
    }

    /// Returns the last state if none follows `seen`.
    fn open_snapshot_after(&self, seen: TxnId) -> ReadTxn {
        let is_last = self.workload.history.states.keys().all(|id| *id <= seen);
        loop {
            let snapshot = self.open_snapshot();
            if is_last || snapshot.txn_id() > seen {
                return snapshot;
            }
            drop(snapshot);
            thread::yield_now();
        }
    }

    fn read(&self, steps: &[(Snapshot, Read)]) {
        let mut snapshot = self.open_snapshot();
        for (change, read) in steps {
            snapshot = self.change(snapshot, *change);
            match self.assert_state(&snapshot, *read) {
                Ok(()) => {}
                Err(ReadError::Expired) => {
                    let limit = self.workload.options.version_bytes_limit;
                    assert_eq!(limit, SHORT_MEMORY_BYTES, "a reader has expired needlessly");
                    assert!(snapshot.is_expired() && snapshot.clone().is_expired());
                }
                Err(error) => panic!("a reader does not see its snapshot: {error}"),
            }
            maybe_yield();
        }
    }

    fn assert_state(&self, snapshot: &ReadTxn, read: Read) -> Result<(), ReadError> {
        let state = &self.workload.history.states[&snapshot.txn_id()];
        match read {
            Read::Values => {}
            Read::Tails => return assert_tails(snapshot, state),
            Read::Pages => return assert_pages(snapshot),
            Read::AfterMisses => match without_disk(|| assert_values(snapshot, state)) {
                (result, None) => return result,
                // As in a node, the prefetch has a snapshot of its own.
                (_, Some(misses)) => Prefetch::new(self.engine.read(), misses.pages).run(),
            },
            Read::AfterPrefetch => {
                let pages = 0..snapshot.view().superblock.page_count + 1;
                Prefetch::new(snapshot.clone(), pages.map(PageNumber).collect()).run();
            }
        }
        assert_values(snapshot, state)
    }

    fn assert_sound(&self) {
        self.checkpoint();
        let status = self.engine.status();
        assert_eq!(status.failed, None);
        assert_eq!(status.damage.found, 0, "a sound page counts as damaged");
        assert_eq!((status.readers, status.version_bytes), (0, 0));
        assert!(status.cached_bytes <= self.workload.options.page_cache_bytes.unwrap_or(0));

        let snapshot = self.engine.read();
        self.assert_state(&snapshot, Read::Tails).unwrap();
        self.assert_state(&snapshot, Read::Values).unwrap();
        let report = check_pages(&snapshot, &mut |_| {}).unwrap();
        assert!(report.is_clean(), "{report:?}");
        assert_eq!(report.digest, self.engine.applied().digest);
    }
}

/// The digest of pages with these checksums, from page 0 on.
fn digest_of(checksums: impl IntoIterator<Item = u64>) -> Digest {
    let mut digest = Digest::default();
    for (number, checksum) in (0..).zip(checksums) {
        digest = digest.replace(PageNumber(number), 0, checksum);
    }
    digest
}

fn assert_pages(snapshot: &ReadTxn) -> Result<(), ReadError> {
    let view = snapshot.view();
    let mut checksums = Vec::new();
    for number in 0..view.superblock.page_count {
        checksums.push(snapshot.page(PageNumber(number))?.checksum());
    }
    assert!(
        digest_of(checksums) == view.applied.digest,
        "a reader does not see its snapshot: the digest of its pages differs"
    );
    Ok(())
}

fn assert_values(snapshot: &ReadTxn, state: &State) -> Result<(), ReadError> {
    let tree = snapshot.open_tree(TREE)?;
    let tree = tree.expect("a reader does not see its snapshot: the tree is missing");
    // The entries borrow their pages while the other threads run.
    let entries = (0..KEYS).map(|key| tree.get(&[key]));
    let entries = entries.collect::<Result<Vec<_>, _>>()?;
    for (key, entry) in (0..KEYS).zip(entries) {
        let value = entry.map(|entry| entry.value.to_vec()).transpose()?;
        assert_same(
            snapshot,
            value.as_deref(),
            state.get(&key).map(Vec::as_slice),
        );
    }
    Ok(())
}

fn assert_tails(snapshot: &ReadTxn, state: &State) -> Result<(), ReadError> {
    let cursor = snapshot.cursor(TREE)?;
    let cursor = cursor.expect("a reader does not see its snapshot: the tree is missing");
    let mut scan = cursor.into_scan(Bound::Unbounded, KEYS.into());
    let mut expected = state
        .values()
        .map(|value| &value[value.len() - TAIL_BYTES..]);
    let mut is_at_entry = scan.seek(&[0])?;
    while is_at_entry {
        assert_same(snapshot, Some(&scan.value().tail()?), expected.next());
        is_at_entry = scan.next()?;
    }
    assert_same(snapshot, None, expected.next());
    Ok(())
}

fn assert_same(snapshot: &ReadTxn, found: Option<&[u8]>, expected: Option<&[u8]>) {
    let describe = |value: Option<&[u8]>| value.map(|value| (value.len(), value.last().copied()));
    assert!(
        found == expected,
        "a reader does not see its snapshot: txn {} has the length and last byte {:?}, not {:?}",
        snapshot.txn_id(),
        describe(expected),
        describe(found),
    );
}
