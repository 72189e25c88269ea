//! Many objects behind etcd's API: their loading, the load of Kubernetes on them, and their check.

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use calamus_proto::etcd::etcdserverpb::RangeRequest;
use calamus_proto::etcd::etcdserverpb::kv_client::KvClient;

use super::PAGE_BYTES;
use crate::etcd_api::load::{OBJECTS, run_on_objects};
use crate::etcd_api::server::Server;
use crate::workload::{Workload, WorkloadResult, key, values};

pub const DATA_MIB: u64 = 8192;
/// An object of this size wastes almost nothing of its page.
pub const PAGE_FILLING_BYTES: u16 = 8000;
/// Calamus keeps a second copy of a new object in its history, so its load is compacted after each
/// part of this size. etcd would have nothing to remove.
const PART_BYTES: usize = 128 << 20;
/// [`Objects::verify_newest`] reads the objects of so many revisions.
const VERIFIED_REVISIONS: usize = 200;

/// The number of objects that have this size together.
pub fn count_in(data_mib: u64, object_bytes: usize) -> Result<u64> {
    let count = (data_mib << 20) / object_bytes as u64;
    ensure!(
        count >= OBJECTS.keys,
        "{data_mib} MiB are fewer than the {} objects of a list; raise --data-mib",
        OBJECTS.keys
    );
    Ok(count)
}

/// What an object takes of the data file, with its key. A large one has pages of its own, and small
/// ones leave a part of their leaf empty.
pub fn disk_bytes(object_bytes: usize) -> u64 {
    const KEY_BYTES: u64 = 128;
    match object_bytes as u64 {
        small @ ..2048 => (small + KEY_BYTES) * 5 / 4,
        large => large.next_multiple_of(PAGE_BYTES) + KEY_BYTES,
    }
}

/// Writes new objects, and waits until they are on the disk. Returns the revision of each.
pub async fn load(
    server: &Server,
    prefix: &str,
    numbers: &[u64],
    object_bytes: usize,
) -> Result<Vec<i64>> {
    let began = Instant::now();
    let processor_before = server.processor_seconds()?;
    let values = values(object_bytes);
    let compact = async |revision| match revision {
        Some(revision) if server.is_calamus() => server.compact(revision).await,
        _ => Ok(()),
    };
    let mut revisions = Vec::new();
    let mut newest = None;
    for part in numbers.chunks(PART_BYTES / object_bytes) {
        let filling = server.fill(prefix, part.iter().copied(), &values, 0);
        let (written, ()) = tokio::try_join!(filling, compact(newest))?;
        newest = written.iter().copied().max();
        revisions.extend(written);
    }
    compact(newest).await?;
    tokio::task::spawn_blocking(rustix::fs::sync).await?;
    println!(
        "{} has stored {} objects of {object_bytes} B in {:.1?} and {:.1} processor seconds; nodes: {}",
        server.name(),
        numbers.len(),
        began.elapsed(),
        server.processor_seconds()? - processor_before,
        server.nodes().len()
    );
    Ok(revisions)
}

pub struct Objects {
    server: Arc<Server>,
    workload: Workload,
    /// The revision of each object's last write. Listing them would read all the data.
    revisions: Arc<Vec<AtomicI64>>,
    /// The sum of all updates. A failed call fails the case only at its end.
    all_updates: RefCell<WorkloadResult>,
}

impl Objects {
    pub fn new(server: Server, object_bytes: usize) -> Objects {
        Objects {
            server: Arc::new(server),
            workload: Workload {
                value_bytes: object_bytes,
                keys: 0,
                ..OBJECTS
            },
            revisions: Arc::default(),
            all_updates: RefCell::new(WorkloadResult::new()),
        }
    }

    pub fn server(&self) -> &Server {
        &self.server
    }

    pub fn server_mut(&mut self) -> Result<&mut Server> {
        Arc::get_mut(&mut self.server).context("the cluster is still in use")
    }

    pub fn count(&self) -> u64 {
        self.workload.keys
    }

    pub fn prefix(&self) -> String {
        self.workload.prefix()
    }

    pub fn last_key(&self) -> Bytes {
        key(&self.prefix(), self.count() - 1)
    }

    /// Adds objects until there are `count`.
    pub async fn grow(&mut self, count: u64) -> Result<()> {
        let numbers: Vec<u64> = (self.count()..count).collect();
        let object_bytes = self.workload.value_bytes;
        let written = load(&self.server, &self.prefix(), &numbers, object_bytes).await?;
        let revisions = Arc::get_mut(&mut self.revisions).context("a round is still running")?;
        revisions.extend(written.into_iter().map(AtomicI64::new));
        self.workload.keys = count;
        Ok(())
    }

    /// Runs the load of Kubernetes. Each call updates other objects.
    pub async fn update(&self, length: Duration) -> Result<WorkloadResult> {
        let seed = self.count() + self.all_updates.borrow().answered;
        let updates = run_on_objects(&self.server, self.workload, &self.revisions, length, seed);
        let updates = updates.await?;
        self.all_updates.borrow_mut().add(&updates);
        Ok(updates)
    }

    /// Fails unless all updates were acknowledged, and the last of them are stored.
    pub async fn verify_newest(&self) -> Result<()> {
        self.all_updates.borrow().ensure_no_errors()?;
        let known = self.revisions.iter();
        let known = known.map(|revision| revision.load(Ordering::Relaxed));
        let oldest = known.clone().max().unwrap_or(0) - VERIFIED_REVISIONS as i64;
        let newest = (0..).zip(known).filter(|(_, revision)| *revision > oldest);
        let mut kv = KvClient::new(self.server.nodes()[0].channel());
        for (number, revision) in newest.take(VERIFIED_REVISIONS) {
            let request = RangeRequest {
                key: key(&self.prefix(), number),
                ..RangeRequest::default()
            };
            let pairs = kv.range(request).await?.into_inner().kvs;
            let stored = pairs.first().map(|pair| pair.mod_revision);
            ensure!(
                stored == Some(revision),
                "object {number} has the revision {stored:?} instead of {revision}"
            );
        }
        Ok(())
    }

    /// As [`Objects::verify_newest`], and also counts the objects on each node.
    pub async fn verify(&mut self) -> Result<()> {
        self.verify_newest().await?;
        let prefix = self.prefix();
        self.server.verify_count(&prefix, self.count()).await?;
        self.server_mut()?.compare_digests().await
    }
}
