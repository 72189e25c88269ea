//! What lists and the estimates of writes read from a disk of which the kernel caches nothing.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::thread::ThreadId;

use calamus_disk::error::StorageError;
use calamus_disk::{Disk, DiskFile, DiskInFront, FileInFront, OpenMode, RealDisk};
use calamus_proto::etcd::etcdserverpb::compare::{CompareResult, CompareTarget};
use calamus_proto::etcd::etcdserverpb::kv_server::Kv;
use calamus_proto::etcd::etcdserverpb::range_request::{SortOrder, SortTarget};
use calamus_proto::etcd::etcdserverpb::{Compare, RangeRequest, RangeResponse, TxnRequest};
use futures::StreamExt;
use parking_lot::Mutex;
use tonic::Request;

use crate::rig::{Rig, put};
use crate::store::layout::TRAILER_BYTES;
use crate::store::{Budget, State, View};

const PAGE_BYTES: usize = 8 << 10;
const KEYS: usize = 600;
/// Two pages.
const VALUE_BYTES: usize = 10_000;
/// More than the leaves and branches that hold `KEYS` long values, and the state.
const TREE_PAGES: usize = 12;

/// The reads of the data file.
#[derive(Debug, Default)]
struct Reads {
    pages: usize,
    /// How often a reader has waited for the disk. One wait ends all reads that have started.
    waits: usize,
    /// The offsets of started reads that were not collected, each with the waits before its start.
    started: HashMap<u64, usize>,
    threads: Vec<ThreadId>,
}

#[derive(Clone, Default)]
struct SlowDisk {
    real: RealDisk,
    reads: Arc<Mutex<Reads>>,
}

struct SlowFile {
    file: Arc<dyn DiskFile>,
    reads: Arc<Mutex<Reads>>,
}

impl DiskInFront for SlowDisk {
    fn behind(&self) -> &dyn Disk {
        &self.real
    }

    fn open(&self, path: &Path, mode: OpenMode) -> Result<Arc<dyn DiskFile>, StorageError> {
        let file = self.real.open(path, mode)?;
        if !path.ends_with("data") {
            return Ok(file);
        }
        let reads = self.reads.clone();
        Ok(Arc::new(SlowFile { file, reads }))
    }
}

impl FileInFront for SlowFile {
    fn behind(&self) -> &dyn DiskFile {
        &*self.file
    }

    fn start_read(&self, offset: u64, _: u64) {
        let mut reads = self.reads.lock();
        let waits = reads.waits;
        reads.started.entry(offset).or_insert(waits);
        reads.threads.push(std::thread::current().id());
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<usize, StorageError> {
        let mut reads = self.reads.lock();
        let started = reads.started.remove(&offset);
        let has_ended = started.is_some_and(|waits| waits < reads.waits);
        reads.waits += usize::from(!has_ended);
        reads.pages += 1;
        reads.threads.push(std::thread::current().id());
        self.file.read_at(buffer, offset)
    }
}

struct Bed {
    rig: Rig,
    disk: SlowDisk,
}

impl Bed {
    /// A node whose keys are in its data file. Its cache would hold them all, but keeps only the last
    /// 128 pages that a checkpoint has written.
    async fn with_keys(count: usize, value_bytes: usize) -> Bed {
        let disk = SlowDisk::default();
        let rig = Rig::start_with_cache(disk.clone(), 16 << 20).await;
        let keys: Vec<_> = (0..count).map(|key| format!("k{key:05}")).collect();
        for group in keys.chunks(100) {
            rig.call(put(group, value_bytes)).await.unwrap();
        }
        let bed = Bed { rig, disk };
        bed.checkpoint();
        bed
    }

    fn checkpoint(&self) {
        let engine = self.rig.etcd.node().engine();
        engine.checkpoint().unwrap();
        // The leader looks at these pages ten times a second, so it could read them beside any call.
        let applied = engine.read();
        State::read(&applied).unwrap();
        let budget = Budget::unlimited();
        View::new(&applied, 0, &[], &budget).first_change().unwrap();
        *self.disk.reads.lock() = Reads::default();
    }

    /// The reads since the last call. None may be by the runtime's only worker.
    #[track_caller]
    fn reads(&self) -> Reads {
        let mut reads = std::mem::take(&mut *self.disk.reads.lock());
        let threads = std::mem::take(&mut reads.threads);
        assert!(!threads.contains(&std::thread::current().id()));
        reads
    }

    fn cached_pages(&self) -> usize {
        self.rig.etcd.node().engine().status().cached_bytes / PAGE_BYTES
    }

    async fn range(&self, request: RangeRequest) -> (RangeResponse, Reads) {
        let response = self.rig.etcd.range(Request::new(request)).await;
        (response.unwrap().into_inner(), self.reads())
    }

    /// Returns the reads before the first part, and those after it.
    async fn stream(&self, request: RangeRequest, count: usize) -> [Reads; 2] {
        let parts = self.rig.etcd.range_stream(Request::new(request)).await;
        let mut parts = parts.unwrap().into_inner();
        let mut last = parts.next().await.unwrap().unwrap();
        let first = self.reads();
        while let Some(part) = parts.next().await {
            last = part.unwrap();
        }
        assert_eq!(last.range_response.unwrap().count, count as i64);
        [first, self.reads()]
    }

    async fn stop(self) {
        self.rig.etcd.node().shutdown(false).await.unwrap();
    }
}

fn all() -> RangeRequest {
    RangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        ..RangeRequest::default()
    }
}

#[tokio::test]
async fn a_request_reads_only_the_values_that_it_returns_and_each_trailer_once() {
    let bed = Bed::with_keys(KEYS, VALUE_BYTES).await;
    let (page, reads) = bed.range(RangeRequest { limit: 5, ..all() }).await;
    assert_eq!((page.kvs.len(), page.count), (5, KEYS as i64));
    assert!(
        reads.pages + reads.started.len() <= 12 + TREE_PAGES,
        "{reads:?}"
    );

    let keys_only = RangeRequest {
        keys_only: true,
        ..all()
    };
    let (listed, reads) = bed.range(keys_only.clone()).await;
    assert_eq!(listed.kvs.len(), KEYS);
    assert!((KEYS / 2..=KEYS).contains(&reads.pages), "{reads:?}");
    assert!(reads.waits <= 12, "{reads:?}");
    let (again, reads) = bed.range(keys_only.clone()).await;
    assert_eq!((&again, reads.pages), (&listed, 0));

    let compare = Compare {
        key: "k".into(),
        range_end: "l".into(),
        target: CompareTarget::Mod.into(),
        result: CompareResult::Greater.into(),
        target_union: None,
    };
    let txn = TxnRequest {
        compare: vec![compare],
        ..TxnRequest::default()
    };
    let compared = bed.rig.etcd.txn(Request::new(txn)).await.unwrap();
    assert!(compared.into_inner().succeeded);
    assert_eq!(bed.reads().pages, 0);

    let mut newest_ten = RangeRequest { limit: 10, ..all() };
    newest_ten.set_sort_target(SortTarget::Mod);
    newest_ten.set_sort_order(SortOrder::Descend);
    let first_hundred = RangeRequest {
        max_mod_revision: listed.kvs[0].mod_revision,
        ..all()
    };
    for (request, pairs) in [(newest_ten, 10), (first_hundred, 100)] {
        let (found, reads) = bed.range(request).await;
        assert_eq!(found.kvs.len(), pairs);
        assert!(found.kvs.iter().all(|pair| pair.value.len() == VALUE_BYTES));
        assert!(reads.pages <= 2 * pairs && reads.waits <= 6, "{reads:?}");
    }

    // The new value takes the pages of the old one.
    let revision = bed.rig.call(put(&["k00300"], VALUE_BYTES)).await.unwrap();
    bed.checkpoint();
    let (changed, _) = bed.range(keys_only.clone()).await;
    assert_eq!(changed.kvs[300].mod_revision, revision);
    let before = RangeRequest {
        revision: revision - 1,
        ..keys_only
    };
    let (past, reads) = bed.range(before).await;
    assert!(past.kvs == listed.kvs && reads.pages <= 4, "{reads:?}");
    bed.stop().await;
}

#[tokio::test]
async fn cold_values_are_read_together_and_once_also_at_a_past_revision() {
    let bed = Bed::with_keys(KEYS, VALUE_BYTES).await;
    let revision = bed.rig.call(put(&["k00300"], VALUE_BYTES)).await.unwrap();
    bed.checkpoint();
    for revision in [revision, revision - 1] {
        let request = RangeRequest { revision, ..all() };
        let [first, rest] = bed.stream(request.clone(), KEYS).await;
        // A part has about a hundred values. In the past, it also reads the one after them.
        assert!(first.pages <= 210 + TREE_PAGES, "{first:?}");
        assert!((KEYS..=2 * KEYS).contains(&rest.pages), "{rest:?}");
        assert!(first.waits + rest.waits <= 25, "{first:?} {rest:?}");

        let (_, reads) = bed.range(request).await;
        assert!(reads.pages <= 2 * KEYS + TREE_PAGES, "{reads:?}");
        assert!(reads.waits <= 16, "{reads:?}");
    }
    bed.stop().await;
}

#[tokio::test]
async fn a_stream_counts_no_leaf_before_its_first_part_and_caches_none_after_it() {
    // Five keys fill a leaf, and a part has 650.
    const SMALL_KEYS: usize = 3000;
    const LEAVES: usize = SMALL_KEYS / 5;
    let bed = Bed::with_keys(SMALL_KEYS, 1500).await;
    let cached_before = bed.cached_pages();
    let [first, rest] = bed.stream(all(), SMALL_KEYS).await;
    assert!(first.pages <= LEAVES / 4, "{first:?}");
    assert!(rest.pages >= LEAVES / 2, "{rest:?}");
    assert!(first.waits + rest.waits <= 30, "{first:?} {rest:?}");
    assert!(bed.cached_pages() <= cached_before + LEAVES / 4);

    let limited = RangeRequest { limit: 9, ..all() };
    let [reads, _] = bed.stream(limited, SMALL_KEYS).await;
    assert!(reads.pages >= LEAVES / 2 && reads.waits <= 10, "{reads:?}");
    // The next page of that list needs no count.
    let state = bed.rig.etcd.applied().unwrap().state;
    let next = RangeRequest {
        key: "k00008\0".into(),
        revision: state.revision,
        limit: 9,
        ..all()
    };
    let known = bed.rig.etcd.lists().count(&next, &state);
    assert_eq!(known, Some(SMALL_KEYS as i64 - 9));
    bed.stream(next, SMALL_KEYS - 9).await;
    bed.stop().await;
}

#[tokio::test]
async fn the_estimates_of_concurrent_writes_wait_for_their_leaves_together() {
    const INLINE_BYTES: usize = 1900;
    const WRITES: usize = 16;
    let bed = Bed::with_keys(2 * KEYS, INLINE_BYTES).await;
    let estimate = async |number: usize| {
        let key = format!("k{number:05}");
        let etcd = &bed.rig.etcd;
        let bytes = etcd.estimate(&key, |view, key| view.stored_bytes(key.as_bytes()));
        assert_eq!(bytes.await, INLINE_BYTES + TRAILER_BYTES);
    };
    // These load the branches.
    estimate(0).await;
    estimate(10 * WRITES + 10).await;
    bed.reads();

    futures::future::join_all((1..=WRITES).map(|write| estimate(10 * write))).await;
    let reads = bed.reads();
    assert_eq!((reads.pages, reads.waits), (WRITES, 1));
    bed.stop().await;
}
