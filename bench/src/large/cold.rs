//! Gets and puts on the leader, each of a leaf that no call has used since the nodes
//! restarted. The same keys then get a second, warm round. Beside both, one more client reads a key
//! that is always warm.

use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use bytes::Bytes;
use calamus_harness::Node;
use rand::seq::SliceRandom;
use tokio::runtime::Builder;
use tonic::transport::Channel;

use super::entries::Entries;
use super::{LargeArgs, PAGE_BYTES};
use crate::calamus::{
    self, Calamus, LEADER_CONNECTIONS, SharedClient, get_request, kv, put_request,
};
use crate::cases::Case;
use crate::counts::meters::{compile_preload, preload_count};
use crate::layers::load::{Load, Work};
use crate::report::Figures;
use crate::workload::{PUTS, Target, WorkloadResult, key, values};

const DATA_MIB: u64 = 1024;
const CLIENTS: u16 = 64;
/// Keys that are so far apart never share a leaf.
const STRIDE: u64 = PAGE_BYTES / PUTS.value_bytes as u64;
/// A few leaves may be in memory from the node's start.
const LEAST_READS_A_CALL: f64 = 0.9;
const WARM_KEY: u64 = 0;
const WARM_PAUSE: Duration = Duration::from_millis(1);
const ALONE: Duration = Duration::from_secs(3);
const VERIFIED_PUTS: usize = 200;
const CALLS: &str = "calls";
const LEADER_READS: &str = "reads for a call, by the leader";

pub async fn run(args: &LargeArgs, binary: &Path, dir: &Path) -> Result<()> {
    let slow_disk = slow_disk(dir).await?;
    let mut entries = Entries::start(args, binary, dir, DATA_MIB).await?;
    entries.fill().await?;
    let mut numbers: Vec<u64> = (1..entries.count / STRIDE)
        .map(|nth| nth * STRIDE)
        .collect();
    numbers.shuffle(&mut rand::rng());

    let mut least_reads = f64::INFINITY;
    for (operation, name, version) in [
        (Kind::Get, "gets", 0),
        (Kind::Put, "puts", 1),
        (Kind::StreamedPut, "puts by stream", 3),
    ] {
        let calamus = &mut entries.calamus;
        restart_with(calamus, &slow_disk).await?;
        let mut case = Case::new(name, 1);
        case.add("cold", version);
        case.add("warm", version + 1);
        // The warm turn repeats the keys that the cold one has reached.
        let mut used = numbers.len();
        let table = case
            .measure(async |&mut version, _| {
                let calls = Calls::connect(calamus, operation, &numbers[..used], version).await?;
                let figures = round(args, calamus, calls).await?;
                used = figures.get(CALLS) as usize;
                Ok(figures)
            })
            .await?;
        table.print();
        least_reads = least_reads.min(table.figures(0).get(LEADER_READS));
    }
    entries.verify().await?;
    ensure!(
        least_reads >= LEAST_READS_A_CALL,
        "a cold call made only {least_reads:.2} slow reads, so its figures do not hold; the node \
         must read its pages by glibc's pread or preadv2, and not from a map"
    );
    Ok(())
}

/// Returns the environment in which each read of a node's data file takes 1 ms longer.
pub async fn slow_disk(dir: &Path) -> Result<Vec<(String, String)>> {
    let library = dir.join("slow_reads.so");
    compile_preload(include_str!("slow_reads.rs"), &library).await?;
    let preload = ("LD_PRELOAD".to_owned(), library.display().to_string());
    Ok(vec![preload])
}

/// Empties the nodes' memory. After a clean shutdown, they have no journal to replay.
async fn restart_with(calamus: &mut Calamus, environment: &[(String, String)]) -> Result<()> {
    let cluster = &mut calamus.cluster;
    cluster.shut_down().await?;
    for node in 0..cluster.nodes().len() {
        cluster.node_mut(node).environment = environment.to_vec();
        cluster.restart(node)?;
    }
    cluster.redundant().await?;
    // The shared client finds the new leader here, and not during a round.
    calamus.client.list_trees().await?;
    Ok(())
}

async fn round(args: &LargeArgs, calamus: &mut Calamus, calls: Arc<Calls>) -> Result<Figures> {
    let cluster = &mut calamus.cluster;
    let leader = cluster.leader().await?;
    let own_channel = cluster.nodes()[leader].channel();
    let address = cluster.nodes()[leader].address().to_owned();
    let alone = time_warm_gets_apart(&calls, &address, ALONE).await?;

    let reads_before = slow_reads(cluster.nodes())?;
    let began = Instant::now();
    let load = Load::start(&calls, CLIENTS, 0..calls.numbers.len() as u64);
    let beside = time_warm_gets_apart(&calls, &address, args.round_length()).await?;
    let count = load.stop().await? as usize;
    let answered = began.elapsed();
    cluster.equal_states().await?;
    let applied = began.elapsed();
    let mut reads = slow_reads(cluster.nodes())?;
    for (reads, before) in reads.iter_mut().zip(reads_before) {
        *reads = (*reads - before) / count as f64;
    }
    let leader_reads = reads.remove(leader);

    let figures = Figures::from([
        (CALLS, count as f64),
        ("calls a second", count as f64 / answered.as_secs_f64()),
        (
            "the same, until all nodes have applied them",
            count as f64 / applied.as_secs_f64(),
        ),
        ("p99 ms", calls.latency().p99()),
        (LEADER_READS, leader_reads),
        (
            "reads for a call, by a follower",
            reads.into_iter().fold(f64::NAN, f64::max),
        ),
        ("a warm get's p99 ms, alone", alone.p99()),
        ("a warm get's p99 ms, beside the calls", beside.p99()),
        ("beside, against alone", beside.p99() / alone.p99()),
    ]);
    if calls.operation != Kind::Get {
        for &number in &calls.numbers[..count.min(VERIFIED_PUTS)] {
            calls.verify(&own_channel, number, calls.version).await?;
        }
    }
    Ok(figures)
}

/// The warm client has a thread of its own, so that it does not queue behind the others in this
/// process.
async fn time_warm_gets_apart(
    calls: &Arc<Calls>,
    address: &str,
    length: Duration,
) -> Result<WorkloadResult> {
    let calls = Arc::clone(calls);
    let address = address.to_owned();
    let timed = async move {
        let channel = calamus::connect(&address, 1).await?.remove(0);
        calls.verify(&channel, WARM_KEY, 0).await?;
        calls.time_warm_gets(&channel, length).await
    };
    let on_own_runtime = || {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(timed)
    };
    tokio::task::spawn_blocking(on_own_runtime).await?
}

/// How many reads each node has made on its [`slow_disk`].
pub fn slow_reads(nodes: &[Node]) -> Result<Vec<f64>> {
    let of_node = |node: &Node| Ok(preload_count("reads", node.running()?.id())? as f64);
    nodes.iter().map(of_node).collect()
}

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Get,
    Put,
    /// The callers share one Rust `Client`.
    StreamedPut,
}

/// One call for each of some keys.
struct Calls {
    operation: Kind,
    shared: Arc<SharedClient>,
    numbers: Vec<u64>,
    /// Selects the values of the puts. The ordered load has written version 0.
    version: usize,
    prefix: String,
    values: Arc<Vec<Bytes>>,
    channels: Vec<Channel>,
    latency: Mutex<WorkloadResult>,
}

impl Calls {
    async fn connect(
        calamus: &mut Calamus,
        operation: Kind,
        numbers: &[u64],
        version: usize,
    ) -> Result<Arc<Calls>> {
        let leader = calamus.cluster.leader().await?;
        let address = calamus.cluster.nodes()[leader].address();
        Ok(Arc::new(Calls {
            operation,
            shared: calamus.shared(),
            numbers: numbers.to_vec(),
            version,
            prefix: PUTS.prefix(),
            values: values(PUTS.value_bytes),
            channels: calamus::connect(address, LEADER_CONNECTIONS).await?,
            latency: Mutex::new(WorkloadResult::new()),
        }))
    }

    fn latency(&self) -> MutexGuard<'_, WorkloadResult> {
        self.latency.lock().expect("the lock is not poisoned")
    }

    fn is_complete(&self) -> bool {
        self.latency().latency.len() == self.numbers.len() as u64
    }

    fn value(&self, number: u64, version: usize) -> Bytes {
        self.values[(number as usize + version) % self.values.len()].clone()
    }

    /// Gets a key, which must have this version.
    async fn verify(&self, channel: &Channel, number: u64, version: usize) -> Result<()> {
        let request = get_request(key(&self.prefix, number));
        let answer = kv(channel.clone()).get(request).await?.into_inner();
        let found = answer.entry.map(|entry| entry.value);
        ensure!(
            found == Some(self.value(number, version)),
            "key {number} has a wrong value"
        );
        Ok(())
    }

    /// Reads the warm key for `length`, or until all calls are answered.
    async fn time_warm_gets(&self, channel: &Channel, length: Duration) -> Result<WorkloadResult> {
        let mut measured = WorkloadResult::new();
        let began = Instant::now();
        while began.elapsed() < length && !self.is_complete() {
            let sent = Instant::now();
            self.verify(channel, WARM_KEY, 0).await?;
            measured.record(sent.elapsed());
            tokio::time::sleep(WARM_PAUSE).await;
        }
        Ok(measured)
    }
}

impl Work for Calls {
    async fn call(&self, client: usize, nth: u64) -> Result<()> {
        let number = self.numbers[nth as usize];
        let channel = &self.channels[client % self.channels.len()];
        let sent = Instant::now();
        if self.operation == Kind::Get {
            self.verify(channel, number, 0).await?;
        } else if self.operation == Kind::StreamedPut {
            let value = self.value(number, self.version);
            self.shared
                .put(client, key(&self.prefix, number), value)
                .await?;
        } else {
            let request = put_request(key(&self.prefix, number), self.value(number, self.version));
            kv(channel.clone()).txn(request).await?;
        }
        self.latency().record(sent.elapsed());
        Ok(())
    }
}
