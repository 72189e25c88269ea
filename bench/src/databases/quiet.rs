//! The system calls of open databases that are idle, or get one put a second.

use std::time::{Duration, Instant};

use anyhow::Result;
use futures::future::try_join_all;
use tokio::time::{MissedTickBehavior, interval, sleep};

use super::nodes::{NODES, Nodes, pids};
use super::options::DatabasesArgs;
use super::store::Store;
use super::writers::Entries;
use crate::counts::meters::Perf;
use crate::report::Figures;

const DATABASES: u64 = 12;
const SHARING_DATABASES: usize = 2 * NODES;
/// All system calls, and those with which a journal reads and writes.
const EVENTS: [&str; 4] = [
    "raw_syscalls:sys_enter",
    "syscalls:sys_enter_pread64",
    "syscalls:sys_enter_pwrite64",
    "syscalls:sys_enter_pwritev",
];

/// System calls of all nodes together, in one second.
#[derive(Default)]
struct Rates {
    calls: f64,
    reads: f64,
    writes: f64,
    /// How long they were counted.
    seconds: f64,
}

impl Rates {
    async fn during(nodes: &Nodes, work: impl Future<Output = Result<()>>) -> Result<Rates> {
        let pids = pids(nodes.cluster.nodes())?;
        let counters = try_join_all(pids.into_iter().map(|pid| Perf::start(pid, EVENTS))).await?;
        let began = Instant::now();
        work.await?;
        let seconds = began.elapsed().as_secs_f64();

        let mut rates = Rates {
            seconds,
            ..Rates::default()
        };
        for counts in try_join_all(counters.into_iter().map(Perf::stop)).await? {
            let [calls, reads, writes, vectored] = counts.map(|count| count as f64 / seconds);
            rates.calls += calls;
            rates.reads += reads;
            rates.writes += writes + vectored;
        }
        Ok(rates)
    }

    async fn at_rest(args: &DatabasesArgs, nodes: &Nodes) -> Result<Rates> {
        let rest = async {
            sleep(args.round_length()).await;
            Ok(())
        };
        Rates::during(nodes, rest).await
    }
}

pub async fn run(args: &DatabasesArgs, nodes: &Nodes) -> Result<()> {
    let without = Rates::at_rest(args, nodes).await?;
    // Once each node leads a database, the pulses and heartbeats that all of them share are flowing.
    for number in 0..SHARING_DATABASES {
        open(nodes, &format!("first-{number}")).await?;
    }
    nodes.settled_leaders().await?;
    let with_few = Rates::at_rest(args, nodes).await?;
    let mut databases = Vec::new();
    for name in args.names(DATABASES) {
        databases.push(open(nodes, &name).await?);
    }
    nodes.settled_leaders().await?;
    let idle = Rates::at_rest(args, nodes).await?;
    let quiet = Rates::during(nodes, put_each_second(&databases, args.seconds)).await?;

    let count = databases.len() as f64;
    let in_all = Figures::from([
        ("with `default` alone", without.calls),
        ("with the first databases", with_few.calls),
        ("with the further ones", idle.calls),
        ("with their puts", quiet.calls),
    ]);
    in_all.print(format!(
        "system calls a second; {SHARING_DATABASES} first and {count} further databases"
    ));

    let all = count + SHARING_DATABASES as f64;
    let puts_a_second = count * args.seconds as f64 / quiet.seconds;
    let of_put = |rate: fn(&Rates) -> f64| (rate(&quiet) - rate(&idle)).max(0.0) / puts_a_second;
    let of_one = Figures::from([
        (
            "calls a second of a further idle one",
            (idle.calls - with_few.calls) / count,
        ),
        (
            "the same with its part of the pulses",
            (idle.calls - without.calls) / all,
        ),
        ("calls of a put", of_put(|rates| rates.calls)),
        ("writes of a put", of_put(|rates| rates.writes)),
        ("reads of a put", of_put(|rates| rates.reads)),
    ]);
    of_one.print("one database");

    for (entries, store) in &databases {
        entries.verify(store, 1 + args.seconds).await?;
    }
    Ok(())
}

/// Creates a database with one entry.
async fn open(nodes: &Nodes, name: &str) -> Result<(Entries, Store)> {
    nodes.create(name).await?;
    let store = Store::Calamus(nodes.connect(name).await?);
    let entries = Entries::of(name);
    entries.put(&store, 0).await?;
    Ok((entries, store))
}

/// Spreads the puts evenly, so that they share no wake-up.
async fn put_each_second(databases: &[(Entries, Store)], seconds: u64) -> Result<()> {
    let mut turns = interval(Duration::from_secs(1) / databases.len() as u32);
    turns.set_missed_tick_behavior(MissedTickBehavior::Delay);
    turns.tick().await;
    for number in 1..=seconds {
        for (entries, store) in databases {
            entries.put(store, number).await?;
            turns.tick().await;
        }
    }
    Ok(())
}
