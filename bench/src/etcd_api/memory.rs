//! The memory of one node of each system, right after it was given many small keys and some leases.

use std::path::Path;
use std::time::Instant;

use serde_json::json;

use super::server::{self, Server};
use crate::cases::Case;
use crate::process::{disk_usage, rss, rss_anon};
use crate::report::{Figures, mib};
use crate::workload::values;

const LEASES: u64 = 1000;
const PREFIX: &str = "key-";
const VALUE_BYTES: usize = 16;
const ANONYMOUS: &str = "anonymous MiB";
const RESIDENT: &str = "resident MiB, with mapped files";

/// `binaries` names Calamus, then etcd. They run one after the other.
pub async fn run(
    binaries: [Option<&Path>; 2],
    dir: &Path,
    keys: u64,
    json: bool,
) -> anyhow::Result<()> {
    let mut case = Case::new(format!("{keys} keys, {LEASES} leases"), 1);
    for binary in binaries {
        case.add(server::name_of(binary), binary);
    }
    let table = case
        .measure(async |binary, _| measure(*binary, dir, keys, json).await)
        .await?;
    if !json {
        table.print();
    }
    let summary = Figures::from([
        (
            "anonymous memory against etcd",
            table.ratio(ANONYMOUS, 0, 1),
        ),
        (
            "resident memory, with mapped files, against etcd",
            table.ratio(RESIDENT, 0, 1),
        ),
    ]);
    summary.print_summary(json);
    Ok(())
}

async fn measure(
    binary: Option<&Path>,
    dir: &Path,
    keys: u64,
    json: bool,
) -> anyhow::Result<Figures> {
    let server = Server::start_secure(binary, dir, 1).await?;
    let began = Instant::now();
    server.grant(LEASES as usize).await?;
    server
        .fill(PREFIX, 0..keys, &values(VALUE_BYTES), LEASES)
        .await?;
    let seconds = began.elapsed().as_secs_f64();
    let node = &server.nodes()[0];
    let pid = node.running()?.id();
    let [anonymous, resident] = [rss_anon(pid)?, rss(pid)?].map(mib);
    let disk = mib(disk_usage(node.directory(), |_| String::new())
        .values()
        .sum());

    // Counting may take memory, so it comes last.
    server.verify_count(PREFIX, keys).await?;
    if json {
        let line = json!({
            "system": server.name(), "keys": keys, "leases": LEASES, "value_bytes": VALUE_BYTES,
            "anonymous_mib": anonymous, "resident_mib": resident, "disk_mib": disk, "seconds": seconds,
        });
        println!("{line}");
    }
    Ok(Figures::from([
        (ANONYMOUS, anonymous),
        (RESIDENT, resident),
        ("MiB on disk", disk),
        ("seconds of writing", seconds),
    ]))
}
