//! Counts the allocations and copied bytes of a transaction on the leader of three nodes.
//!
//! The counts cover the leader's whole process: the way from the socket to the journal, but also
//! replication, the answer and checkpoints. A reallocation counts as an allocation and a copy.
//! *Copied* means passed to `memcpy` or `memmove`, which includes pages and moves of large futures.
//! It excludes the kernel's copies, and short ones that the compiler inlines. Compare only
//! libraries of one profile. Counting slows the nodes, so no rate is reported.

// Declared for rustfmt. `link` compiles it.
#[cfg(false)]
mod node;

use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::json;

use crate::Common;
use crate::calamus::{self, Calamus};
use crate::cases::Case;
use crate::process::output;
use crate::report::Figures;
use crate::workload::{PUTS, Workload};

const WORKLOAD: Workload = Workload {
    name: "put 256 B, 256 clients",
    clients: 256,
    ..PUTS
};

/// The ways to call, and whether each uses a stream.
const WAYS: [(&str, bool); 2] = [("one call each", false), ("by stream", true)];

/// Options of `allocations`.
#[derive(Clone, Debug, clap::Args)]
pub struct AllocationsArgs {
    /// The server library, such as target/release/libcalamus_server.rlib, built by the current
    /// rustc. One built for LTO takes minutes to link. By default it is built from this source tree
    /// with `--release`.
    #[arg(long, value_name = "RLIB")]
    library: Option<PathBuf>,
    /// The server library of another release, to compare with. Without streams, it gets single
    /// calls in both rows.
    #[arg(long, value_name = "RLIB")]
    baseline: Option<PathBuf>,
    /// Seconds per row.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=3600))]
    seconds: u64,
    /// Parent of the temporary data directory. Defaults to the build's target directory.
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Print JSON lines.
    #[arg(long)]
    json: bool,
}

/// Prints the counts, and their ratios if there is a baseline.
pub async fn run(args: AllocationsArgs) -> Result<()> {
    let library = args
        .library
        .clone()
        .map_or_else(|| calamus::build("release", "libcalamus_server.rlib"), Ok)?;
    let title = format!("{}; a transaction on the leader", WORKLOAD.name);
    let mut case = Case::new(title, 1);
    case.add("calamus", ("calamus", &library));
    if let Some(baseline) = &args.baseline {
        case.add("baseline", ("baseline", baseline));
    }
    let table = case
        .measure(async |(system, library), _| measure(system, library, &args).await)
        .await?;
    if !args.json {
        table.print();
    } else if args.baseline.is_some() {
        let mut summary = Figures::default();
        for (way, _) in WAYS {
            for count in ["allocations", "copied bytes"] {
                let ratio = table.ratio(&format!("{way}, {count}"), 0, 1);
                summary.add(format!("{way}, {count} against the baseline"), ratio);
            }
        }
        summary.print_summary(args.json);
    }
    Ok(())
}

async fn measure(system: &str, library: &Path, args: &AllocationsArgs) -> Result<Figures> {
    let dir = Common {
        dir: args.dir.clone(),
        binary: None,
    }
    .temp_dir()?;
    let calamus = Arc::new(Calamus::start(&link(library, dir.path()).await?, dir.path(), 3).await?);
    // With all keys present, a faster node does not work on a larger tree.
    calamus::fill(&calamus.client, &WORKLOAD).await?;
    let length = Duration::from_secs(args.seconds);
    let mut figures = Figures::default();
    for (way, streamed) in WAYS {
        calamus.refresh().await?;
        let leader = calamus.leader().await?;
        let before = counts(leader.process_id)?;
        let measured = match streamed {
            true => WORKLOAD.run(&calamus.shared(), length, 1).await?,
            false => WORKLOAD.run(&calamus, length, 1).await?,
        };
        let after = counts(leader.process_id)?;
        measured.ensure_no_errors()?;
        ensure!(
            calamus.leader().await?.term == leader.term,
            "an election disturbed the count; run it again"
        );
        let [allocations, allocated_bytes, copied_bytes] =
            [0, 1, 2].map(|counter| (after[counter] - before[counter]) / measured.answered as f64);
        if args.json {
            let line = json!({
                "system": system, "way": way, "transactions": measured.answered, "allocations": allocations,
                "allocated_bytes": allocated_bytes, "copied_bytes": copied_bytes,
            });
            println!("{line}");
        }
        figures.add(format!("{way}, allocations"), allocations);
        figures.add(format!("{way}, allocated bytes"), allocated_bytes);
        figures.add(format!("{way}, copied bytes"), copied_bytes);
    }
    Ok(figures)
}

/// Builds `node.rs` on a server library, and returns the binary.
async fn link(library: &Path, dir: &Path) -> Result<PathBuf> {
    let library = library
        .canonicalize()
        .with_context(|| format!("cannot find {}", library.display()))?;
    let source = dir.join("node.rs");
    let binary = dir.join("calamus");
    std::fs::write(&source, include_str!("node.rs"))?;
    let mut rustc = Command::new("rustc");
    rustc
        .arg(source)
        .arg("-o")
        .arg(&binary)
        .arg(format!("--extern=calamus_server={}", library.display()));
    // Cargo keeps each compiled crate in `build/PACKAGE/HASH/out`.
    for package in std::fs::read_dir(library.with_file_name("build"))? {
        for unit in std::fs::read_dir(package?.path())? {
            let folder = unit?.path().join("out");
            rustc.arg(format!("-Ldependency={}", folder.display()));
        }
    }
    output(
        rustc,
        &[
            "--edition=2024",
            "-O",
            "-Clink-arg=-Wl,--wrap=memcpy,--wrap=memmove",
        ],
    )
    .await?;
    Ok(binary)
}

/// The allocations, allocated bytes and copied bytes of a counting node since its start.
fn counts(pid: u64) -> Result<[f64; 3]> {
    let socket = UnixStream::connect_addr(&SocketAddr::from_abstract_name(format!(
        "calamus-counts-{pid}"
    ))?)?;
    Ok(serde_json::from_str(&std::io::read_to_string(socket)?)?)
}
