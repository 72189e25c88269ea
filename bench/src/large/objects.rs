//! The load of Kubernetes on many objects, through etcd's API. A first round makes history, and a
//! compaction removes it during the second. Only one system exists at a time.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use super::memory::{BUDGET, Memory};
use super::{LargeArgs, PAGE_BYTES, member};
use crate::calamus;
use crate::cases::Case;
use crate::etcd_api::load::{self, OBJECTS};
use crate::etcd_api::server::Server;
use crate::process::disk_usage;
use crate::report::{Figures, Ratios, mib};
use crate::scrape::budget_mib;
use crate::workload::{Workload, WorkloadResult, key, values};

const DATA_MIB: u64 = 8192;
/// An object has a page of its own, and its key.
const OBJECT_DISK_BYTES: u64 = PAGE_BYTES + 128;
/// Calamus keeps a second copy of a new object in its history, so its load is compacted after each
/// part of this many objects. etcd would have nothing to remove.
const PART_OBJECTS: u64 = 32_768;

pub async fn kubernetes(args: &LargeArgs, binary: &Path, dir: &Path) -> Result<()> {
    let count = object_count(args, args.data_mib.unwrap_or(DATA_MIB))?;
    calamus::require_space(dir, args.nodes.into(), count * OBJECT_DISK_BYTES)?;
    let mut case = Case::new(format!("{count} objects"), 1);
    case.add("calamus", Some(binary));
    if args.vs.is_some() {
        // A missing etcd should not show only after the long turn of Calamus.
        Server::start(None, dir, 1).await?;
        case.add("etcd", None);
    }
    case.run(async |binary, _| {
        let server = Server::start(*binary, dir, args.nodes.into()).await?;
        let mut figures = Figures::default();
        let outcome = turn(args, server, count, &mut figures).await;
        // A turn is long, so a late failure must not lose its figures.
        outcome.inspect_err(|_| eprintln!("the failed turn has measured {figures}"))?;
        Ok(figures)
    })
    .await
}

async fn turn(args: &LargeArgs, server: Server, count: u64, figures: &mut Figures) -> Result<()> {
    let mut objects = Objects::new(args, server)?;
    objects.grow_and_measure(args, count, figures).await?;
    let last_key = key(&objects.workload.prefix(), count - 1);
    let server = Arc::get_mut(&mut objects.server).context("the cluster is still in use")?;
    member::measure(server, last_key, figures).await?;
    objects.verify().await
}

pub async fn budget(args: &LargeArgs, binary: &Path, dir: &Path) -> Result<()> {
    let smaller_mib = args.data_mib.unwrap_or(DATA_MIB);
    ensure!(
        args.larger_mib > smaller_mib,
        "--larger-mib must exceed --data-mib"
    );
    let fewer = object_count(args, smaller_mib)?;
    let more = object_count(args, args.larger_mib)?;
    calamus::require_space(dir, 1, more * OBJECT_DISK_BYTES)?;
    let mut plan = calamus::plan(binary, dir);
    plan.nodes = 1;
    plan.flags.push(format!("--memory-mib={}", args.budget_mib));
    let mut objects = Objects::new(args, Server::form(plan).await?)?;

    let mut case = Case::new("one node", 1).ratios(Ratios::OthersToFirst);
    case.add(format!("{smaller_mib} MiB"), fewer);
    case.add(format!("{} MiB", args.larger_mib), more);
    case.run(async |&mut count, _| {
        let mut figures = Figures::default();
        let outcome = objects.grow_and_measure(args, count, &mut figures).await;
        outcome.inspect_err(|_| eprintln!("the failed turn has measured {figures}"))?;
        Ok(figures)
    })
    .await?;
    objects.verify().await
}

fn object_count(args: &LargeArgs, data_mib: u64) -> Result<u64> {
    let count = (data_mib << 20) / u64::from(args.object_bytes);
    ensure!(
        count >= OBJECTS.keys,
        "{data_mib} MiB are fewer than the {} objects of a list; raise --data-mib",
        OBJECTS.keys
    );
    Ok(count)
}

struct Objects {
    server: Arc<Server>,
    memory: Memory,
    workload: Workload,
    /// The revision of each object's last write. Listing them would read all the data.
    revisions: Arc<Vec<AtomicI64>>,
    /// The sum of all rounds. A failed call fails the case only at its end.
    all_rounds: WorkloadResult,
}

impl Objects {
    fn new(args: &LargeArgs, server: Server) -> Result<Objects> {
        Ok(Objects {
            memory: Memory::watch(server.nodes())?,
            server: Arc::new(server),
            workload: Workload {
                value_bytes: args.object_bytes.into(),
                keys: 0,
                ..OBJECTS
            },
            revisions: Arc::default(),
            all_rounds: WorkloadResult::new(),
        })
    }

    async fn grow(&mut self, count: u64) -> Result<()> {
        let began = Instant::now();
        let prefix = self.workload.prefix();
        let values = values(self.workload.value_bytes);
        let revisions = Arc::get_mut(&mut self.revisions).context("a round is still running")?;
        for first in (self.workload.keys..count).step_by(PART_OBJECTS as usize) {
            let part = first..count.min(first + PART_OBJECTS);
            let written = self.server.fill(&prefix, part, &values, 0).await?;
            revisions.extend(written.into_iter().map(AtomicI64::new));
            if let Server::Calamus(_) = *self.server {
                self.server
                    .compact(self.server.size().await?.revision)
                    .await?;
            }
        }
        self.workload.keys = count;
        tokio::task::spawn_blocking(rustix::fs::sync).await?;
        println!(
            "{} has {count} objects of {} B after {:.1?}; nodes: {}",
            self.server.name(),
            self.workload.value_bytes,
            began.elapsed(),
            self.server.nodes().len()
        );
        Ok(())
    }

    async fn grow_and_measure(
        &mut self,
        args: &LargeArgs,
        count: u64,
        figures: &mut Figures,
    ) -> Result<()> {
        self.grow(count).await?;
        let server = &self.server;
        let length = Duration::from_secs(args.seconds);
        let round =
            |seed| load::run_on_objects(server, self.workload, &self.revisions, length, seed);
        let first = round(count).await?;
        figures.add(
            "updates a second, before compaction",
            first.operations_a_second(),
        );
        figures.add("p99 ms, before compaction", first.p99());

        let revision = server.size().await?.revision;
        let compaction = async {
            let began = Instant::now();
            server.compact(revision).await?;
            anyhow::Ok(began.elapsed())
        };
        let (second, compacting) = tokio::try_join!(round(count + 1), compaction)?;
        figures.add(
            "updates a second, with compaction",
            second.operations_a_second(),
        );
        figures.add("p99 ms, with compaction", second.p99());
        figures.add("seconds of the compaction", compacting.as_secs_f64());
        figures.add("errors", (first.errors + second.errors) as f64);
        self.all_rounds.add(&first);
        self.all_rounds.add(&second);

        let node = &server.nodes()[0];
        let files = disk_usage(node.directory(), |_| String::new());
        figures.add("MiB of a node's directory", mib(files.values().sum()));
        self.memory.add_to(figures)?;
        if let Server::Calamus(_) = **server {
            figures.add(BUDGET, budget_mib(node).await?);
        }
        Ok(())
    }

    async fn verify(&mut self) -> Result<()> {
        self.all_rounds.ensure_no_errors()?;
        self.server
            .verify_count(&self.workload.prefix(), self.workload.keys)
            .await?;
        let server = Arc::get_mut(&mut self.server).context("the cluster is still in use")?;
        if let Server::Calamus(cluster) = server {
            cluster.equal_states().await?;
        }
        Ok(())
    }
}
