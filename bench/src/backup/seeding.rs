//! Compares seeding between two server processes with a TCP copy, and measures its effect on
//! concurrent writers.
//!
//! The source node is restored from a backup, which avoids loading the data through a server. The
//! time runs from the start of the new node's process until that node has caught up. It includes
//! joining and verifying every page.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use calamus_disk::RealDisk;
use calamus_engine::backup::{BackupOptions, Backups, DirectoryStore};
use calamus_harness::Node;

use super::clients::Clients;
use super::memory::Peak;
use super::node::{self, remove_node, wait_until_caught_up, wait_until_leading};
use super::{BackupArgs, CopyStats, data, fill_in_child, growth_mark, line, tcp, writers};
use crate::report::Mark;

/// How long writers are measured while no seeding runs.
const BASELINE_DURATION: Duration = Duration::from_secs(5);

/// The receiver's measurement and the source's memory growth for one run.
struct Seeded {
    took: CopyStats,
    source_growth: u64,
}

struct Testbed<'b> {
    binary: &'b Path,
    home: &'b Path,
    source: Node,
}

/// Runs the benchmarks in `home` and appends their marks.
pub async fn run(
    args: &BackupArgs,
    home: &Path,
    binary: &Path,
    marks: &mut Vec<Mark>,
) -> Result<()> {
    let mut source = Node::new(home, "n1")?;
    let entries = fill(args, home, binary, source.directory(), source.address())?;
    node::start(&mut source, binary, &[]).await?;
    wait_until_leading(&mut source).await?;
    println!(
        "{} MB of data to seed a node with",
        data::file_bytes(source.directory())? / 1_000_000
    );
    let mut bed = Testbed {
        binary,
        home,
        source,
    };

    let mut copies = Vec::new();
    let mut seedings = Vec::new();
    let mut source_growths = Vec::new();
    for _ in 0..args.rounds {
        copies.push(bed.copy().await?);
        let seeded = bed.seed().await?;
        seedings.push(seeded.took);
        source_growths.push(seeded.source_growth);
    }
    let copy = line("copy through TCP, and sync", &mut copies);
    let found = line("seeding, verified", &mut seedings) / copy;
    println!(
        "{:<30} RssAnon grew by at most {} MB",
        "its source",
        source_growths.iter().max().unwrap_or(&0) / 1_000_000
    );
    marks.push(Mark::figure("seeding, MB/s against TCP", found));
    marks.push(growth_mark(
        "the receiver of a seeding",
        seedings.iter().map(|took| took.rss_growth),
    ));
    marks.push(growth_mark(
        "the source of a seeding",
        source_growths.into_iter(),
    ));
    if args.writers > 0 {
        let clients = Clients {
            count: args.writers,
            entries,
            value_bytes: args.value_bytes,
        };
        measure_clients(args, bed, clients, marks).await?;
    }
    Ok(())
}

/// Creates the directory of a loaded single-node cluster. Returns the number of entries.
fn fill(
    args: &BackupArgs,
    home: &Path,
    binary: &Path,
    directory: &Path,
    address: &str,
) -> Result<u64> {
    let database = home.join("filled");
    let place = home.join("place");
    fill_in_child(args, &database)?;
    let filled = data::Data::open(&database, args.data_mib << 20, args.value_bytes)?;
    let mut options = BackupOptions::default();
    options.compress = false;
    let store = Arc::new(DirectoryStore::new(Arc::new(RealDisk::new()), &place));
    let on_progress = &mut |_| std::ops::ControlFlow::Continue(());
    Backups::new(store, options).full(filled.database.engine(), on_progress)?;
    let entries = filled.entries;
    drop(filled);
    std::fs::remove_dir_all(&database)?;
    let mut restore = Command::new(binary);
    restore
        .arg("restore")
        .arg("--from")
        .arg(&place)
        .arg("--to")
        .arg(directory);
    let restored = restore
        .args(["--name", "n1", "--listen", address, "--json"])
        .output()?;
    let stderr = String::from_utf8_lossy(&restored.stderr);
    ensure!(
        restored.status.success(),
        "cannot restore the source node: {stderr}"
    );
    std::fs::remove_dir_all(&place)?;
    Ok(entries)
}

impl Testbed<'_> {
    /// Copies the data file over TCP to the same disk.
    async fn copy(&self) -> Result<CopyStats> {
        let from = data::data_file(self.source.directory())?;
        let to = self.home.join("copy");
        tokio::task::spawn_blocking(move || {
            let peak = Peak::of(std::process::id())?;
            let began = Instant::now();
            let bytes = tcp::copy(&from, &to)?;
            let seconds = began.elapsed().as_secs_f64();
            std::fs::remove_file(&to)?;
            Ok(CopyStats {
                bytes,
                seconds,
                rss_growth: peak.growth(),
            })
        })
        .await?
    }

    /// Adds a node, waits until it catches up, then removes it.
    async fn seed(&mut self) -> Result<Seeded> {
        let (node, seeded) = self.add().await?;
        remove_node(node, self.source.address()).await?;
        Ok(seeded)
    }

    async fn add(&mut self) -> Result<(Node, Seeded)> {
        self.source.check_running()?;
        let mut node = Node::new(self.home, "n2")?;
        let source_memory = Peak::of(self.source.running()?.id())?;
        let began = Instant::now();
        node::start(&mut node, self.binary, &["--join", self.source.address()]).await?;
        let memory = Peak::of(node.running()?.id())?;
        let status =
            wait_until_caught_up(&mut node, async || node::status(&self.source).await).await?;
        let seconds = began.elapsed().as_secs_f64();
        ensure!(
            status.generation > 1,
            "the new node caught up from the journal without seeding: {status:?}"
        );
        let took = CopyStats {
            bytes: data::file_bytes(node.directory())?,
            seconds,
            rss_growth: memory.growth(),
        };
        Ok((
            node,
            Seeded {
                took,
                source_growth: source_memory.growth(),
            },
        ))
    }

    /// Restarts the source node with a seeding rate limit.
    async fn restart_limited(&mut self, mib_s: u64) -> Result<()> {
        self.source
            .terminate(rustix::process::Signal::TERM, node::LIMIT)
            .await?;
        node::start(
            &mut self.source,
            self.binary,
            &["--seed-mib-s", &mib_s.to_string()],
        )
        .await?;
        wait_until_leading(&mut self.source).await
    }
}

/// Measures clients alone, during unlimited seeding, with the new follower, and during rate-limited
/// seeding.
async fn measure_clients(
    args: &BackupArgs,
    mut bed: Testbed<'_>,
    clients: Clients,
    marks: &mut Vec<Mark>,
) -> Result<()> {
    let address = bed.source.address().to_owned();
    let (alone, ()) = clients.run_during(&address, pause()).await?;
    alone.print("clients alone");
    let (unlimited, _, node) = seed_under_load(&mut bed, clients, &address).await?;
    unlimited.print("beside a seeding");
    // Separate the cost of replicating to the new node from the cost of seeding it.
    let (following, ()) = clients.run_during(&address, pause()).await?;
    following.print("beside a node that follows");
    remove_node(node, &address).await?;
    let Some(limit) = args.seed_limit_mib_s else {
        return Ok(());
    };
    bed.restart_limited(limit).await?;
    let (limited, took, node) = seed_under_load(&mut bed, clients, &address).await?;
    remove_node(node, &address).await?;
    let name = format!("beside a seeding of {limit} MiB/s");
    limited.print(&name);
    ensure!(
        took.mb_a_second() <= (limit << 20) as f64 / 1e6,
        "the limit of {limit} MiB/s was exceeded"
    );
    for (than, other) in [
        ("alone", &alone),
        ("beside a node that follows", &following),
    ] {
        let what = format!("clients {name}, commits against {than}");
        marks.push(Mark::figure(what, limited.a_second() / other.a_second()));
    }
    Ok(())
}

/// Waits for the duration of a baseline measurement.
async fn pause() -> Result<()> {
    tokio::time::sleep(BASELINE_DURATION).await;
    Ok(())
}

/// Adds a node and runs the clients until it has caught up.
async fn seed_under_load(
    bed: &mut Testbed<'_>,
    clients: Clients,
    address: &str,
) -> Result<(writers::WriterStats, CopyStats, Node)> {
    let (written, (node, seeded)) = clients.run_during(address, bed.add()).await?;
    Ok((written, seeded.took, node))
}
