//! A lone put with 1 ms each way between the nodes, and syncs that take 2 ms longer.
//!
//! It needs a round trip to the leader, one to a follower, and one sync. These are
//! measured in turns with the puts: as empty calls on the same paths, and on the same kind of disk.
//! That disk is the drills', which has a thread in place of io_uring.

mod relay;

use std::io::IoSlice;
use std::time::{Duration, Instant};

use anyhow::Result;
use calamus_disk::{BLOCK_BYTES, Disk, LosingDisk, OpenMode};
use calamus_harness::{Cluster, DiskFault};
use serde_json::json;
use tonic::transport::Channel;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use crate::Common;
use crate::calamus::{self, connect, kv, put_request};
use crate::cases::Case;
use crate::report::{Figures, Ratios};
use crate::workload::{PUTS, key, values};

const ONE_WAY: Duration = Duration::from_millis(1);
const SYNC_DELAY_MS: u64 = 2;
/// The calls of one kind in a row.
const TURN: u64 = 50;
const MILLIS: &str = "ms";

/// A put, or one of its unavoidable parts.
enum Step<'a> {
    Put,
    RoundTrip(&'a Channel),
    Sync,
}

/// Options of `distance`.
#[derive(Clone, Debug, clap::Args)]
pub struct DistanceArgs {
    /// Number of rounds. Each has 50 puts.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=1000))]
    rounds: u64,
    /// Print JSON lines.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    common: Common,
}

/// Prints the median of a put and of its unavoidable parts, and their ratio.
pub async fn run(args: DistanceArgs) -> Result<()> {
    let dir = args.common.temp_dir()?;
    let mut plan = calamus::plan(&calamus::binary(args.common.binary.as_deref())?, dir.path());
    plan.command = vec!["drill-node".to_owned()];
    let mut cluster = calamus::new_cluster(plan)?;
    let relays = slow_down(&mut cluster)?;
    cluster.form().await?;

    let leader = cluster.leader().await?;
    let near = connect(cluster.nodes()[leader].address(), 1)
        .await?
        .remove(0);
    let far = connect(&relays[cluster.others(leader)[0]], 1)
        .await?
        .remove(0);
    let disk = LosingDisk::new();
    disk.set_sync_delay(Duration::from_millis(SYNC_DELAY_MS));
    let file = disk.open(&dir.path().join("synced"), OpenMode::CreateNew)?;
    let values = values(PUTS.value_bytes);

    let mut case = Case::new("the median call", args.rounds).ratios(Ratios::None);
    case.add("put", Step::Put);
    case.add("to the leader", Step::RoundTrip(&near));
    case.add("to a follower", Step::RoundTrip(&far));
    case.add("sync", Step::Sync);
    let table = case
        .measure(async |step, round| {
            let value = &values[round as usize % values.len()];
            let mut figures = Figures::default();
            for nth in 0..TURN {
                let began = Instant::now();
                match step {
                    Step::Put => {
                        let request = put_request(key("put-", nth), value.clone());
                        kv(near.clone()).txn(request).await?;
                    }
                    Step::RoundTrip(channel) => {
                        let mut health = HealthClient::new(channel.clone());
                        health.check(HealthCheckRequest::default()).await?;
                    }
                    Step::Sync => {
                        file.write_at(&[IoSlice::new(&[1; BLOCK_BYTES as usize])], 0)?;
                        file.sync_data()?;
                    }
                }
                figures.add(MILLIS, began.elapsed().as_secs_f64() * 1e3);
            }
            Ok(figures)
        })
        .await?;

    let [put, to_leader, to_follower, sync] =
        [0, 1, 2, 3].map(|step| table.figures(step).get(MILLIS));
    if args.json {
        let line = json!({
            "put_ms": put, "to_leader_ms": to_leader, "to_follower_ms": to_follower, "sync_ms": sync,
        });
        println!("{line}");
    } else {
        table.print();
    }
    let least = to_leader + to_follower + sync;
    let summary = Figures::from([("a put, against its round trips and one sync", put / least)]);
    summary.print_summary(args.json);
    Ok(())
}

/// Gives each node a slow disk, and a relay for its peers. Returns the relays' addresses.
fn slow_down(cluster: &mut Cluster) -> Result<Vec<String>> {
    cluster.control_disks()?;
    let mut relays = Vec::new();
    for number in 0..cluster.nodes().len() {
        let node = &cluster.nodes()[number];
        node.set_disk(DiskFault {
            sync_delay_ms: SYNC_DELAY_MS,
            ..DiskFault::default()
        })?;
        let relay = relay::start(node.address().to_owned(), ONE_WAY)?;
        let flag = format!("--reach={}={relay}", node.name());
        for other in cluster.others(number) {
            cluster.node_mut(other).flags.push(flag.clone());
        }
        relays.push(relay.to_string());
    }
    Ok(relays)
}
