//! Seeding an empty node uses bounded memory, even with concurrent writes and checkpoints.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use calamus_harness::process::anonymous_bytes;
use calamus_tests::acknowledged::{Load, values};
use calamus_tests::cluster::{Cluster, Setup};
use calamus_tests::wait::share;

/// The nodes' budget, in bytes. None may have more anonymous memory at any time.
const MEMORY_LIMIT_BYTES: u64 = 256 << 20;
const VALUE_BYTES: usize = 256 << 10;
const LIMIT: Duration = Duration::from_secs(1_800);

/// Tracks each node's peak anonymous memory. A thread samples it every few milliseconds.
struct MemorySampler {
    highest: Arc<Vec<AtomicU64>>,
    processes: Arc<Vec<AtomicU32>>,
    stop: Arc<AtomicBool>,
    thread: Option<std::thread::JoinHandle<()>>,
}

impl MemorySampler {
    fn begin(nodes: usize) -> Self {
        let highest: Arc<Vec<AtomicU64>> =
            Arc::new((0..nodes).map(|_| AtomicU64::new(0)).collect());
        let processes: Arc<Vec<AtomicU32>> =
            Arc::new((0..nodes).map(|_| AtomicU32::new(0)).collect());
        let stop = Arc::new(AtomicBool::new(false));
        let run = {
            let highest = highest.clone();
            let processes = processes.clone();
            let stop = stop.clone();
            move || {
                while !stop.load(Ordering::Relaxed) {
                    for (process, highest) in processes.iter().zip(highest.iter()) {
                        let bytes = anonymous_bytes(process.load(Ordering::Relaxed));
                        highest.fetch_max(bytes, Ordering::Relaxed);
                    }
                    std::thread::park_timeout(Duration::from_millis(5));
                }
            }
        };
        Self {
            highest,
            processes,
            stop,
            thread: Some(std::thread::spawn(run)),
        }
    }

    fn track(&self, cluster: &Cluster, node: usize) {
        self.processes[node].store(cluster.process(node).id(), Ordering::Relaxed);
    }
}

impl Drop for MemorySampler {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Seeds 384 MiB, or 1 GiB in the long run. Both exceed the memory limit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn seeding_under_load_stays_within_the_memory_limit() {
    let data_bytes: usize = share(384 << 20, 1 << 30);
    // Use real disks. The losing disk buffers unsynced writes in memory, which would distort the
    // measurement.
    let setup = Setup::new(env!("CARGO_BIN_EXE_calamus-fault"));
    let setup = setup
        .flag("--memory-mib", MEMORY_LIMIT_BYTES >> 20)
        .flag("--checkpoint-mib", 16)
        .flag("--retention-mib", 16);
    let mut cluster = Cluster::start(setup).await;
    let watch = MemorySampler::begin(cluster.len());
    for node in 0..cluster.len() {
        watch.track(&cluster, node);
    }
    let count = (data_bytes / VALUE_BYTES) as u64;
    let mut load = Load::begin(&cluster.addresses(), 4, values("large", VALUE_BYTES)).await;
    load.reach(count, LIMIT).await;

    let node = cluster.follower().await;
    let sources = cluster.others(node);
    cluster.wipe(node);
    let host = cluster.leader().await;
    let mut before = Vec::new();
    for source in &sources {
        before.push(cluster.status_now(*source).await.checkpoints);
    }
    cluster.rejoin(node, host);
    watch.track(&cluster, node);
    cluster.ready(node).await;
    cluster.voters().await;
    let mut finished = Vec::new();
    for (source, before) in sources.iter().zip(&before) {
        finished.push(cluster.status_now(*source).await.checkpoints - before);
    }
    let ledger = load.stop(LIMIT).await;

    let seeded = cluster.status_now(node).await;
    assert!(seeded.generation > 1, "the node was not seeded");
    assert!(
        seeded.page_count * 8192 >= data_bytes as u64,
        "{} pages are too few to show anything",
        seeded.page_count
    );
    assert!(
        finished.iter().all(|count| *count >= 3),
        "checkpoints finished meanwhile on the others: {finished:?}"
    );
    let highest: Vec<u64> = watch
        .highest
        .iter()
        .map(|bytes| bytes.load(Ordering::Relaxed) >> 20)
        .collect();
    eprintln!(
        "highest anonymous memory of the nodes, in MiB: {highest:?}; checkpoints meanwhile: \
         {finished:?}"
    );
    drop(watch);
    assert!(highest.iter().all(|mib| *mib > 0), "nothing was measured");
    assert!(
        highest.iter().all(|mib| mib << 20 <= MEMORY_LIMIT_BYTES),
        "more than 256 MiB: {highest:?}"
    );
    cluster.close(&ledger).await;
}
