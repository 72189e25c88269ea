//! The memory of one node of each system, right after it was given many small keys and some leases.

use std::path::Path;
use std::time::Instant;

use serde_json::json;

use super::server::Server;
use crate::process::{disk_usage, rss, rss_anon};
use crate::report::{Mark, mib, print_line, print_marks};
use crate::workload::values;

const LEASES: u64 = 1000;
const PREFIX: &str = "key-";
const VALUE_BYTES: usize = 16;

/// `binaries` names Calamus, then etcd. They run one after the other.
pub async fn run(
    binaries: [Option<&Path>; 2],
    dir: &Path,
    keys: u64,
    json: bool,
) -> anyhow::Result<()> {
    let ours = measure(binaries[0], dir, keys, json).await?;
    let theirs = measure(binaries[1], dir, keys, json).await?;
    let names = [
        "anonymous memory against etcd",
        "resident memory, with mapped files, against etcd",
    ];
    print_marks(
        json,
        &[0, 1].map(|kind| Mark::figure(names[kind], ours[kind] / theirs[kind])),
    );
    Ok(())
}

/// Returns the anonymous and the resident memory, in MiB.
async fn measure(
    binary: Option<&Path>,
    dir: &Path,
    keys: u64,
    json: bool,
) -> anyhow::Result<[f64; 2]> {
    let server = Server::start(binary, dir, 1).await?;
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
    let system = server.name();

    let text = format!(
        "{system:<9} {keys} keys, {LEASES} leases   anonymous {anonymous:>7.1} MiB   resident \
         {resident:>7.1} MiB   on disk {disk:>7.1} MiB   written in {seconds:.1} s"
    );
    let value = json!({
        "system": system, "keys": keys, "leases": LEASES, "value_bytes": VALUE_BYTES, "anonymous_mib": anonymous,
        "resident_mib": resident, "disk_mib": disk, "seconds": seconds,
    });
    print_line(json, &text, &value);
    Ok([anonymous, resident])
}
