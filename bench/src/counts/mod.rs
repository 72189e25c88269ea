//! Counts the work for a put and a get on leader, follower and client. Unlike times, counts hardly
//! depend on the machine's speed.
//!
//! Each count covers a whole process, with its heartbeats and timers. Instructions are those in user
//! space, from a second cluster under Valgrind. *Copied* means passed to `memcpy` or `memmove`, and
//! *written* means sent to the disk, which includes the zeroing of new journal segments. The
//! loads are too short for a checkpoint.
//!
//! ```text
//! client    the loads, and the process that sends them
//! meters    counts one process, with perf and Valgrind
//! preload   counts the copied bytes within that process
//! ```

mod client;
pub mod meters;
// Declared for rustfmt. `meters` compiles it.
#[cfg(false)]
mod preload;

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Result, ensure};
use serde_json::json;

use crate::Common;
use crate::calamus;
use crate::report::{Figures, Ratios, Table};
use crate::workload::PUTS;
pub use client::{ClientArgs, run_client};
use client::{ClientProcess, LOADS};
use meters::{COPIED_BYTES, INSTRUCTIONS, Meter, Method, SWITCHES, SYSTEM_CALLS, WRITTEN_BYTES};

const KINDS: [&str; 5] = [
    INSTRUCTIONS,
    SYSTEM_CALLS,
    SWITCHES,
    COPIED_BYTES,
    WRITTEN_BYTES,
];
const ROLES: [&str; 3] = ["leader", "follower", "client"];
const FOLLOWERS: f64 = 2.0;

/// The count for one operation, by load, role and kind. The followers have their mean.
type Counts = BTreeMap<[&'static str; 3], f64>;

/// Options of `counts`.
#[derive(Clone, Debug, clap::Args)]
pub struct CountsArgs {
    /// Leave out the instructions, which need Valgrind and take most of the time.
    #[arg(long)]
    no_instructions: bool,
    /// Print JSON lines.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    common: Common,
}

/// Prints the counts, and those of a lone put on all nodes together.
pub async fn run(args: CountsArgs) -> Result<()> {
    let binary = calamus::binary(args.common.binary.as_deref())?;
    let mut counts = measure(Method::Native, &binary, &args.common).await?;
    if !args.no_instructions {
        counts.extend(measure(Method::Callgrind, &binary, &args.common).await?);
    }
    for (workload, _) in LOADS {
        if args.json {
            print_json(&counts, workload.name);
        } else {
            print_table(&counts, workload.name);
        }
    }

    let lone_put = LOADS[0].0.name;
    let mut summary = Figures::default();
    for kind in [SYSTEM_CALLS, SWITCHES] {
        let of = |role| counts[&[lone_put, role, kind]];
        let name = format!("{lone_put}, {} of the three nodes", kind.replace('_', " "));
        summary.add(name, of("leader") + FOLLOWERS * of("follower"));
    }
    summary.print_summary(args.json);
    Ok(())
}

async fn measure(method: Method, binary: &Path, common: &Common) -> Result<Counts> {
    let home = common.temp_dir()?;
    let dir = &home.path().canonicalize()?;
    let calamus = method.start_cluster(binary, dir).await?;
    calamus::fill(&calamus.client, &PUTS).await?;
    let program = method
        .wrap(&std::env::current_exe()?, dir, "client")
        .await?;
    let mut client = ClientProcess::start(&program, &calamus.cluster.addresses()).await?;

    let leader = calamus.leader().await?;
    let mut processes = vec![("client", client.id()?, 1.0)];
    for node in calamus.cluster.nodes() {
        let pid = node.running()?.id();
        if node.name() == leader.name {
            processes.push(("leader", pid, 1.0));
        } else {
            processes.push(("follower", pid, FOLLOWERS));
        }
    }

    let mut counts = Counts::new();
    // The first patch of a page hashes all of it, so streamed puts are the warm-up.
    client.send(1).await?;
    for (number, (workload, calls)) in (0..).zip(LOADS) {
        let mut meters = Vec::new();
        for (_, pid, _) in &processes {
            meters.push(Meter::start(method, *pid).await?);
        }
        client.send(number).await?;
        let operations = workload.clients as f64 * calls as f64;
        for ((role, _, in_role), meter) in processes.iter().zip(meters) {
            for (kind, count) in meter.stop(dir, number + 1).await? {
                let mean = counts.entry([workload.name, role, kind]).or_default();
                *mean += count as f64 / operations / in_role;
            }
        }
    }
    let term = calamus.leader().await?.term;
    ensure!(
        term == leader.term,
        "an election disturbed the count; run it again"
    );
    Ok(counts)
}

fn print_table(counts: &Counts, load: &'static str) {
    let mut table = Table::new(format!("{load}, one operation"), Ratios::None);
    for role in ROLES {
        let mut figures = Figures::default();
        for kind in KINDS {
            if let Some(count) = counts.get(&[load, role, kind]) {
                figures.add(kind.replace('_', " "), *count);
            }
        }
        table.add(role, figures);
    }
    table.print();
}

fn print_json(counts: &Counts, load: &'static str) {
    for role in ROLES {
        let mut line = json!({ "workload": load, "role": role });
        for kind in KINDS {
            line[kind] = json!(counts.get(&[load, role, kind]));
        }
        println!("{line}");
    }
}
