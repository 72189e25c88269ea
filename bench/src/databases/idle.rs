//! What closed databases cost, and how long it takes to create one and to open one.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt, stream};
use rustix::process::Signal;
use tokio::time::sleep;

use super::largest;
use super::nodes::{NODES, Nodes, pids};
use super::options::DatabasesArgs;
use super::store::Store;
use super::writers::Entries;
use crate::cases::Marks;
use crate::process::{disk_usage, rss_anon, thread_count, usage};
use crate::report::{Mark, median, mib};
use crate::workload::WorkloadResult;

const IDLE_DATABASES: u64 = 1000;
const TIMED_DATABASES: u64 = 200;
const CONCURRENT_CREATES: usize = 4;
/// tokio ends a blocking thread after ten seconds without work.
const THREADS_LINGER: Duration = Duration::from_secs(12);

/// What a node uses while it has no calls.
struct Rest {
    threads: f64,
    anonymous_mib: f64,
    core_percent: f64,
}

impl Rest {
    async fn of(pid: u32, seconds: u64) -> Result<Rest> {
        let began = Instant::now();
        let before = usage(pid)?;
        let mut threads = Vec::new();
        for _ in 0..seconds {
            sleep(Duration::from_secs(1)).await;
            threads.push(thread_count(pid)? as f64);
        }
        let cpu_seconds = usage(pid)?.cpu_seconds - before.cpu_seconds;
        Ok(Rest {
            threads: median(threads),
            anonymous_mib: mib(rss_anon(pid)?),
            core_percent: cpu_seconds / began.elapsed().as_secs_f64() * 100.0,
        })
    }
}

pub async fn costs(args: &DatabasesArgs, nodes: &mut Nodes, marks: &mut Marks) -> Result<()> {
    let names = args.names(IDLE_DATABASES);
    let without = observe(args, nodes, 0).await?;
    populate(nodes, &names).await?;
    nodes.wait_until_closed().await?;
    let with = observe(args, nodes, names.len()).await?;

    let total = |figure: fn(&Rest) -> f64| largest(with.iter().map(figure));
    let further = |figure: fn(&Rest) -> f64| {
        largest((0..NODES).map(|node| figure(&with[node]) - figure(&without[node])))
    };
    marks.add_all(vec![
        Mark::at_most("further threads", further(|rest| rest.threads), 0.0),
        Mark::at_most("further MiB", further(|rest| rest.anonymous_mib), 64.0),
        Mark::at_most("MiB in all", total(|rest| rest.anonymous_mib), 64.0),
        Mark::at_most(
            "further % of a core",
            further(|rest| rest.core_percent),
            1.0,
        ),
        Mark::at_most("% of a core in all", total(|rest| rest.core_percent), 1.0),
    ]);
    let disk_mib_each = most_disk_mib(nodes)? / names.len() as f64;
    marks.add(Mark::at_most("MiB of disk each", disk_mib_each, 1.0));
    let seconds = slowest_start(nodes).await?;
    marks.add(Mark::at_most("seconds from start to ready", seconds, 2.0));
    verify(nodes, names.iter().step_by(10)).await
}

/// Measures all nodes at the same time.
async fn observe(args: &DatabasesArgs, nodes: &Nodes, databases: usize) -> Result<Vec<Rest>> {
    sleep(THREADS_LINGER).await;
    let pids = pids(nodes.cluster.nodes())?;
    let rests = try_join_all(pids.into_iter().map(|pid| Rest::of(pid, args.seconds))).await?;
    for (node, rest) in rests.iter().enumerate() {
        println!(
            "{} with {databases:>4} databases: {} threads, {:.1} MiB anonymous, {:.2} % of a core",
            nodes.cluster.name(node),
            rest.threads,
            rest.anonymous_mib,
            rest.core_percent
        );
    }
    Ok(rests)
}

/// Creates the databases with one entry each. Earlier ones close meanwhile.
async fn populate(nodes: &Nodes, names: &[String]) -> Result<()> {
    let began = Instant::now();
    let creations = stream::iter(names).map(|name| async move {
        nodes.create(name).await?;
        connect_and_put(nodes, name).await
    });
    let mut creations = creations.buffer_unordered(CONCURRENT_CREATES);
    let mut created = 0_u64;
    while creations.try_next().await?.is_some() {
        created += 1;
        if created.is_multiple_of(100) {
            println!("{created} databases after {:.0?}", began.elapsed());
        }
    }
    Ok(())
}

fn most_disk_mib(nodes: &Nodes) -> Result<f64> {
    let mut most_bytes = 0;
    for directory in nodes.cluster.directories() {
        let folder = directory.join("databases");
        let bytes: u64 = disk_usage(&folder, |_| String::new()).values().sum();
        ensure!(bytes > 0, "{} holds no files", folder.display());
        most_bytes = bytes.max(most_bytes);
    }
    Ok(mib(most_bytes))
}

/// Restarts each node in turn. Returns the most seconds until one serves.
async fn slowest_start(nodes: &mut Nodes) -> Result<f64> {
    let cluster = &mut nodes.cluster;
    let mut seconds = Vec::new();
    for node in 0..NODES {
        cluster.terminate(node, Signal::TERM).await?;
        let began = Instant::now();
        cluster.restart(node)?;
        cluster.ready(node).await?;
        seconds.push(began.elapsed().as_secs_f64());
        cluster.redundant().await?;
    }
    Ok(largest(seconds))
}

pub async fn create_and_open(args: &DatabasesArgs, nodes: &Nodes, marks: &mut Marks) -> Result<()> {
    let names = args.names(TIMED_DATABASES);
    let create_ms = p99_ms(&names, async |name| nodes.create(name).await).await?;
    marks.add(Mark::at_most("p99 ms until ready", create_ms, 500.0));

    nodes.wait_until_closed().await?;
    // Connecting may open the database, so it is part of the time.
    let write_ms = p99_ms(&names, async |name| connect_and_put(nodes, name).await).await?;
    let what = "p99 ms of the first write to a closed one";
    marks.add(Mark::at_most(what, write_ms, 250.0));

    nodes.wait_until_closed().await?;
    verify(nodes, names.iter()).await
}

/// Times a step for one database after the other.
async fn p99_ms(names: &[String], step: impl AsyncFn(&str) -> Result<()>) -> Result<f64> {
    let mut times = WorkloadResult::new();
    for name in names {
        let began = Instant::now();
        step(name).await?;
        times.record(began.elapsed());
    }
    let [p50, p99, most] = [0.5, 0.99, 1.0].map(|quantile| times.quantile(quantile));
    let count = names.len();
    println!("{count} databases: p50 {p50:.0} ms, p99 {p99:.0} ms, at most {most:.0} ms");
    Ok(p99)
}

async fn connect_and_put(nodes: &Nodes, name: &str) -> Result<()> {
    let store = Store::Calamus(nodes.connect(name).await?);
    Entries::of(name).put(&store, 0).await
}

async fn verify(nodes: &Nodes, names: impl ExactSizeIterator<Item = &String>) -> Result<()> {
    let count = names.len();
    for name in names {
        let store = Store::Calamus(nodes.connect(name).await?);
        Entries::of(name).verify(&store, 1).await?;
    }
    println!("{count} databases were opened again, and each holds its put");
    Ok(())
}
