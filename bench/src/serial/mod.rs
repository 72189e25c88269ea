//! Counts what one of Kubernetes' updates costs in each part of a node that cannot spread over
//! cores, and what idle watchers add to a put.
//!
//! The largest part gives an upper bound for the updates of one database. It is no rate: it leaves
//! out locks, shared cache lines and the disk.
//!
//! ```text
//! parts     which tasks belong to each part
//! profile   the cost of each function, from callgrind or perf
//! load      the updates, the puts and the watchers
//! guard     compares the counts with the recorded ones
//! ```

mod guard;
mod load;
mod parts;
mod profile;

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use calamus_harness::{Cluster, Node};

use self::load::{IdleWatchers, Objects, Watcher};
use self::parts::{PARTS, Role, WATCH_HUB, whole_node};
use self::profile::Profiler;
use crate::counts::meters::Method;
use crate::report::{Column, Figures, Ratios, Table};
use crate::{Common, calamus, scrape};

/// Options of `serial`.
#[derive(Clone, Debug, clap::Args)]
pub struct SerialArgs {
    /// Measure only this. By default it measures both.
    #[arg(long, value_enum)]
    only: Option<Unit>,
    /// The number of clients. More of them make the batches larger.
    #[arg(long, default_value_t = 128, value_parser = clap::value_parser!(u64).range(1..=1000))]
    clients: u64,
    /// The number of small objects. A tenth as many are large.
    #[arg(long, default_value_t = 50_000, value_parser = clap::value_parser!(u64).range(10..=100_000_000))]
    keys: u64,
    /// The measured updates of small objects, and twice those of large ones. The default is 4,000
    /// for instructions, and 100,000 for time.
    #[arg(long, value_parser = clap::value_parser!(u64).range(64..))]
    updates: Option<u64>,
    /// The number of idle range watchers.
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(2..))]
    watchers: u64,
    /// Copy the files of callgrind and perf into this directory.
    #[arg(long)]
    keep: Option<PathBuf>,
    /// Count a small load without batches, and fail if a count is far above the recorded one. Needs
    /// a binary of the profile `test`.
    #[arg(long, requires = "binary", conflicts_with_all = ["only", "clients", "keys", "updates", "watchers"])]
    check: bool,
    /// With --check: replace the recorded counts.
    #[arg(long, requires = "check")]
    record: bool,
    #[command(flatten)]
    common: Common,
}

#[derive(Clone, Copy, Debug, PartialEq, clap::ValueEnum)]
enum Unit {
    /// Instructions in user space, under Valgrind.
    Instructions,
    /// Microseconds of processor time, with that in the kernel. Needs perf and root.
    Time,
}

/// The size of a run, as in [`SerialArgs`].
#[derive(Clone, Copy)]
struct Scale {
    unit: Unit,
    clients: u64,
    keys: u64,
    updates: u64,
    idle_watchers: u64,
}

const START_WAITS: usize = 4;
const SMALL_BYTES: usize = 500;
const LARGE_BYTES: usize = 10_000;
const WHOLE_LEADER: &str = "whole leader";
const WHOLE_LEADER_DIRECT: &str = "whole leader, if the clients call it";
const BATCH_SIZE: &str = "updates in a batch";
const BESIDE_NONE: &str = "beside no watcher";
const BESIDE_ONE: &str = "beside one idle watcher";
const BESIDE_MANY: &str = "beside many idle watchers";
const HUB_BESIDE_MANY: &str = "of that in the watch hub";
const IDLE_COLUMN: &str = "a lone put";

/// Prints the costs, or checks them.
pub async fn run(args: SerialArgs) -> Result<()> {
    let binary = match &args.common.binary {
        Some(binary) => calamus::binary(Some(binary))?,
        None => calamus::build("symbols", "calamus")?,
    };
    if args.check {
        return guard::run(&args, &binary).await;
    }
    for (unit, updates) in [(Unit::Instructions, 4_000), (Unit::Time, 100_000)] {
        if args.only.is_some_and(|only| only != unit) {
            continue;
        }
        let scale = Scale {
            unit,
            clients: args.clients,
            keys: args.keys,
            updates: args.updates.unwrap_or(updates),
            idle_watchers: args.watchers,
        };
        print(unit, measure(&args, &binary, scale).await?);
    }
    Ok(())
}

fn print(unit: Unit, columns: Vec<Column>) {
    let title = match unit {
        Unit::Instructions => "instructions of one update",
        Unit::Time => "microseconds of one update",
    };
    let mut table = Table::new(title, Ratios::None);
    for mut column in columns {
        let figures = &mut column.figures;
        if column.name == IDLE_COLUMN {
            let many = figures.get(BESIDE_MANY);
            figures.add("many / none", many / figures.get(BESIDE_NONE));
            figures.add("many / one", many / figures.get(BESIDE_ONE));
        } else {
            let costs = PARTS.iter().map(|part| figures.get(part.name));
            let largest = costs.fold(0.0, f64::max);
            figures.add("the largest part", largest);
        }
        table.add(column.name, column.figures);
    }
    table.print();
}

/// Starts a cluster, and returns the costs of one operation of each load.
async fn measure(args: &SerialArgs, binary: &Path, scale: Scale) -> Result<Vec<Column>> {
    let home = args.common.temp_dir()?;
    let dir = home.path().canonicalize()?;
    let mut cluster = start(binary, &dir, scale.unit, args.check).await?;
    let leader = cluster.leader().await?;
    let follower = cluster.others(leader)[0];
    let mut bench = Bench {
        leader: &cluster.nodes()[leader],
        follower: &cluster.nodes()[follower],
        profiler: Profiler::new(scale.unit, &dir, args.keep.clone()),
        scale,
    };
    let first_term = bench.term().await?;

    let mut columns = Vec::new();
    for (bytes, keys, updates) in [
        (SMALL_BYTES, scale.keys, scale.updates),
        (LARGE_BYTES, scale.keys / 10, scale.updates / 2),
    ] {
        columns.push(Column {
            name: format!("{bytes} bytes"),
            figures: bench.updates(bytes, keys, updates).await?,
        });
    }
    if scale.unit == Unit::Instructions {
        columns.push(Column {
            name: IDLE_COLUMN.to_owned(),
            figures: bench.puts_beside_watchers().await?,
        });
    }
    ensure!(
        bench.term().await? == first_term,
        "an election disturbed the count; run it again"
    );
    Ok(columns)
}

async fn start(binary: &Path, dir: &Path, unit: Unit, is_checked: bool) -> Result<Cluster> {
    let mut plan = calamus::plan(binary, dir);
    plan.flags.push("--etcd".to_owned());
    if unit == Unit::Instructions {
        plan.program = Method::Callgrind.wrap(binary, dir, "node").await?;
        plan.environment.push(profile::valgrind_options());
        // Valgrind runs one thread at a time. The limits of clients follow the budget.
        let flags = [
            "--election-timeout-ms=10000",
            "--workers=1",
            "--memory-mib=2048",
        ];
        plan.flags.extend(flags.map(str::to_owned));
    }
    if is_checked {
        // Some machines refuse it, and the counts must be the same on all.
        plan.flags.push("--no-io-uring".to_owned());
        // Each update then waits for the follower, which so never takes two at once.
        plan.nodes = 2;
    }
    let mut cluster = calamus::new_cluster(plan)?;
    // Under Valgrind on a busy machine, a start can take longer than one wait of the harness.
    cluster.first_start(0, None, &[])?;
    patiently(async || cluster.ready(0).await).await?;
    for node in 1..cluster.nodes().len() {
        cluster.rejoin(node, 0)?;
    }
    patiently(async || cluster.redundant().await).await?;
    Ok(cluster)
}

async fn patiently<T>(mut wait: impl AsyncFnMut() -> calamus_harness::Result<T>) -> Result<T> {
    for _ in 1..START_WAITS {
        if let Ok(done) = wait().await {
            return Ok(done);
        }
    }
    Ok(wait().await?)
}

/// The two nodes that are measured.
struct Bench<'a> {
    leader: &'a Node,
    follower: &'a Node,
    profiler: Profiler,
    scale: Scale,
}

impl Bench<'_> {
    async fn term(&self) -> Result<f64> {
        scrape::value(self.leader, "calamus_term").await
    }

    /// The follower has the watcher, and forwards all updates. So the leader's port serves nothing
    /// but the connection that forwards them.
    async fn updates(&mut self, value_bytes: usize, keys: u64, updates: u64) -> Result<Figures> {
        let clients = self.scale.clients;
        let to_leader = load::connect(self.leader).await?;
        let to_follower = load::connect(self.follower).await?;
        load::warm_up(&to_leader).await?;
        let mut objects = Objects::create(&to_leader, value_bytes, keys).await?;
        let mut watcher = Watcher::start(&to_follower, &objects).await?;
        let mut send = async |channel, count| {
            let updated = objects.update(channel, clients, count);
            tokio::try_join!(updated, watcher.receive(count))
        };
        let nodes = [self.leader, self.follower];
        self.profiler.set_counting(&nodes, true).await?;
        load::warm_up(&to_follower).await?;
        send(&to_leader, updates / 8).await?;
        send(&to_follower, updates / 8).await?;

        let before = Batches::of(self.leader).await?;
        let name = format!("{value_bytes}-forwarded");
        let load = send(&to_follower, updates);
        let [on_leader, on_follower] = self.profiler.run(&name, nodes, load).await?;
        let after = Batches::of(self.leader).await?;
        let name = format!("{value_bytes}-direct");
        let load = send(&to_leader, updates);
        let [direct] = self.profiler.run(&name, [self.leader], load).await?;
        self.profiler.set_counting(&nodes, false).await?;

        let mut figures = Figures::default();
        let mut add = |name, cost: f64| figures.add(name, cost / updates as f64);
        for part in PARTS {
            let profile = match part.role {
                Role::Leader => &on_leader,
                Role::Follower => &on_follower,
            };
            let cost = part.cost(profile);
            // A short load may leave a small part without a sample.
            ensure!(
                cost > 0.0 || self.scale.unit == Unit::Time,
                "the profile has no task of the part {:?}; use a binary with symbols, or correct \
                 the names in bench/src/serial/parts.rs",
                part.name
            );
            add(part.name, cost);
        }
        add(WHOLE_LEADER, whole_node(&on_leader));
        add(WHOLE_LEADER_DIRECT, whole_node(&direct));
        add("whole follower", whole_node(&on_follower));
        if self.scale.unit == Unit::Time {
            let busy_micros = (after.busy_seconds - before.busy_seconds) * 1e6;
            add("the merger's batches, by its own clock", busy_micros);
            add(
                "samples of both without a task",
                on_leader.cut + on_follower.cut,
            );
        }
        figures.add(BATCH_SIZE, updates as f64 / (after.count - before.count));
        Ok(figures)
    }

    /// One client puts at the leader, which also has the watchers. The cost is that of the node.
    async fn puts_beside_watchers(&mut self) -> Result<Figures> {
        let channel = load::connect(self.leader).await?;
        let puts = self.scale.updates.min(500);
        let mut watchers = IdleWatchers::new(&channel);
        let mut figures = Figures::default();
        for (name, count) in [
            (BESIDE_NONE, 0),
            (BESIDE_ONE, 1),
            (BESIDE_MANY, self.scale.idle_watchers),
        ] {
            if count > 1 {
                self.profiler.set_counting(&[self.leader], false).await?;
            }
            watchers.grow_to(count).await?;
            self.profiler.set_counting(&[self.leader], true).await?;
            load::warm_up(&channel).await?;
            let send = |puts| load::put_between_ranges(&channel, self.scale.idle_watchers, puts);
            send(puts / 4).await?;
            let file = format!("beside-{count}");
            let [profile] = self.profiler.run(&file, [self.leader], send(puts)).await?;
            figures.add(name, whole_node(&profile) / puts as f64);
            if name == BESIDE_MANY {
                figures.add(HUB_BESIDE_MANY, WATCH_HUB.cost(&profile) / puts as f64);
            }
        }
        watchers.verify().await?;
        Ok(figures)
    }
}

/// What a leader's metrics say of all its batches so far.
struct Batches {
    count: f64,
    busy_seconds: f64,
}

impl Batches {
    async fn of(leader: &Node) -> Result<Batches> {
        let busy = r#"calamus_batch_duration_seconds_sum{part="ran"}"#;
        Ok(Batches {
            count: scrape::value(leader, "calamus_batches_total").await?,
            busy_seconds: scrape::value(leader, busy).await?,
        })
    }
}
