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
use super::writers::WriterStats;
use super::{BackupArgs, CopyStats, against_copy, data, fill_in_child, tcp};
use crate::report::{Combine, Figures, Ratios, Table};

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

/// Runs the benchmarks in `home`.
pub async fn run(args: &BackupArgs, home: &Path, binary: &Path) -> Result<()> {
    let mut source = Node::new(home, "n1")?;
    let entries = fill(args, home, binary, source.directory(), source.address())?;
    node::start(&mut source, binary, &[]).await?;
    wait_until_leading(&mut source).await?;
    let mut case = against_copy(args, data::file_bytes(source.directory())?);
    let mut bed = Testbed {
        binary,
        home,
        source,
    };

    case.add("copy through TCP", false);
    case.add("seeding", true);
    case.run(async |&mut is_seeding, _| {
        if is_seeding {
            bed.seed().await
        } else {
            Ok(bed.copy().await?.figures())
        }
    })
    .await?;
    if args.writers > 0 {
        let clients = Clients {
            count: args.writers,
            entries,
            value_bytes: args.value_bytes,
        };
        measure_clients(args, bed, clients).await?;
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
    let backups = home.join("backups");
    fill_in_child(args, &database)?;
    let filled = data::Data::open(&database, args.data_mib << 20, args.value_bytes)?;
    let mut options = BackupOptions::default();
    options.compress = false;
    let store = Arc::new(DirectoryStore::new(Arc::new(RealDisk::new()), &backups));
    let on_progress = &mut |_| std::ops::ControlFlow::Continue(());
    Backups::new(store, options).full(filled.database.engine(), on_progress)?;
    let entries = filled.entries;
    drop(filled);
    std::fs::remove_dir_all(&database)?;
    let mut restore = Command::new(binary);
    restore
        .arg("restore")
        .arg("--from")
        .arg(&backups)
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
    std::fs::remove_dir_all(&backups)?;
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
    async fn seed(&mut self) -> Result<Figures> {
        let (node, seeded) = self.add().await?;
        remove_node(node, self.source.address()).await?;
        let mut figures = seeded.took.figures();
        let growth_mb = seeded.source_growth as f64 / 1e6;
        figures.add_as(Combine::Most, "the same on the source", growth_mb);
        Ok(figures)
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
async fn measure_clients(args: &BackupArgs, mut bed: Testbed<'_>, clients: Clients) -> Result<()> {
    let address = bed.source.address().to_owned();
    let mut table = Table::new("clients", Ratios::OthersToFirst);
    let (alone, ()) = clients.run_during(&address, pause()).await?;
    table.add("alone", alone.figures());
    let (unlimited, _, node) = seed_under_load(&mut bed, clients, &address).await?;
    table.add("beside a seeding", unlimited.figures());
    // Separate the cost of replicating to the new node from the cost of seeding it.
    let (following, ()) = clients.run_during(&address, pause()).await?;
    table.add("beside a follower", following.figures());
    table.print();
    remove_node(node, &address).await?;
    let Some(limit) = args.seed_limit_mib_s else {
        return Ok(());
    };
    bed.restart_limited(limit).await?;
    let (limited, took, node) = seed_under_load(&mut bed, clients, &address).await?;
    remove_node(node, &address).await?;
    let mut figures = limited.figures();
    figures.add(
        "commits against alone",
        limited.a_second() / alone.a_second(),
    );
    figures.add(
        "commits against beside a follower",
        limited.a_second() / following.a_second(),
    );
    figures.print(format!("clients beside a seeding of {limit} MiB/s"));
    ensure!(
        took.mb_a_second() <= (limit << 20) as f64 / 1e6,
        "the limit of {limit} MiB/s was exceeded"
    );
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
) -> Result<(WriterStats, CopyStats, Node)> {
    let (written, (node, seeded)) = clients.run_during(address, bed.add()).await?;
    Ok((written, seeded.took, node))
}
