//! Ten busy databases against ten clusters of etcd. Each turn starts new processes and ends them,
//! because the heartbeats of a waiting system would take processor time from the other.

use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use calamus_proto::v1::{CreateDatabaseRequest, EtcdRoutes};
use futures::future::try_join_all;
use tokio::time::sleep;

use super::nodes::{COMPARED_DATABASES, Mode, NODES, Nodes, pids, with_nodes};
use super::options::DatabasesArgs;
use super::store::Store;
use super::writers::{Writers, cut_all, print_sum, stop_and_verify};
use crate::cases::Marks;
use crate::etcd::{self, Etcd};
use crate::process::{pss, rss_anon};
use crate::report::{Mark, median, mib};

const WARM_UP: Duration = Duration::from_secs(2);
const MEMORY_INTERVAL: Duration = Duration::from_millis(250);

/// The figures of all databases and processes of one system together.
struct Turn {
    puts_a_second: f64,
    peak_anonymous_mib: f64,
}

pub async fn run(args: &DatabasesArgs, binary: &Path, mode: Mode, marks: &mut Marks) -> Result<()> {
    let names = args.names(COMPARED_DATABASES);
    println!(
        "{} databases with {} callers each",
        names.len(),
        args.ten_clients
    );
    let mut rate_ratios = Vec::new();
    let mut memory_ratios = Vec::new();
    for _ in 0..args.rounds {
        let ours = with_nodes(args, binary, mode, async |nodes| {
            calamus_turn(args, nodes, mode, &names).await
        })
        .await?;
        if args.vs.is_some() {
            let theirs = etcd_turn(args, &names).await?;
            rate_ratios.push(ours.puts_a_second / theirs.puts_a_second);
            memory_ratios.push(ours.peak_anonymous_mib / theirs.peak_anonymous_mib);
        }
    }
    if args.vs.is_none() {
        println!("the marks need --vs etcd");
        return Ok(());
    }
    marks.add_all(vec![
        Mark::figure("puts against etcd", median(rate_ratios)),
        Mark::at_most("anonymous memory against etcd", median(memory_ratios), 0.25),
    ]);
    Ok(())
}

async fn calamus_turn(
    args: &DatabasesArgs,
    nodes: &Nodes,
    mode: Mode,
    names: &[String],
) -> Result<Turn> {
    let (label, writers) = if mode == Mode::OpenToEtcd {
        ("calamus, etcd's API", create_for_etcd(nodes, names).await?)
    } else {
        ("calamus, Rust client", create(nodes, names).await?)
    };
    let turn = measure(args, label, writers, &pids(nodes.cluster.nodes())?).await?;
    nodes.compare_digests(names).await?;
    Ok(turn)
}

async fn create(nodes: &Nodes, names: &[String]) -> Result<Vec<Writers>> {
    let mut all = Vec::new();
    for name in names {
        nodes.create(name).await?;
        let store = Store::Calamus(nodes.connect(name).await?);
        all.push(Writers::new(name, store));
    }
    nodes.settled_leaders().await?;
    Ok(all)
}

/// The nth database gets the nth port of each node.
async fn create_for_etcd(nodes: &Nodes, names: &[String]) -> Result<Vec<Writers>> {
    for (nth, name) in names.iter().enumerate() {
        let mut routes = EtcdRoutes::default();
        for addresses in &nodes.etcd_addresses {
            let address: SocketAddr = addresses[nth].parse()?;
            routes.ports.push(address.port().into());
        }
        let mut request = CreateDatabaseRequest::default();
        request.etcd = Some(routes);
        nodes.create_with(name, request).await?;
        // A client's call keeps the database open, so that it has a leader.
        nodes.connect(name).await?.list_trees().await?;
    }
    let leaders = nodes.settled_leaders().await?;
    let mut all = Vec::new();
    for (nth, name) in names.iter().enumerate() {
        let leader = leaders.0[nth].with_context(|| format!("{name} has no leader"))?;
        let store = Store::etcd_api(&nodes.etcd_addresses[leader][nth]).await?;
        all.push(Writers::new(name, store));
    }
    Ok(all)
}

async fn etcd_turn(args: &DatabasesArgs, names: &[String]) -> Result<Turn> {
    let home = args.common.temp_dir()?;
    let starts = names.iter().map(|_| Etcd::start(home.path(), NODES, None));
    let clusters = try_join_all(starts).await?;
    let mut all = Vec::new();
    let mut processes = Vec::new();
    for (name, etcd) in names.iter().zip(&clusters) {
        let members = &etcd.cluster.members;
        let channel = etcd::connect_to(members).await?.leader.remove(0);
        all.push(Writers::new(name, Store::EtcdApi(channel)));
        processes.extend(pids(members)?);
    }
    measure(args, "etcd", all, &processes).await
}

async fn measure(
    args: &DatabasesArgs,
    label: &str,
    mut all: Vec<Writers>,
    pids: &[u32],
) -> Result<Turn> {
    for writers in &mut all {
        writers.start(args.ten_clients);
    }
    sleep(WARM_UP).await;
    cut_all(&all);
    let began = Instant::now();
    let mut peak_anonymous_mib = 0.0;
    while began.elapsed() < args.round_length() {
        sleep(MEMORY_INTERVAL).await;
        peak_anonymous_mib = total_mib(pids, rss_anon)?.max(peak_anonymous_mib);
    }
    let puts_a_second = print_sum(label, &cut_all(&all)).operations_a_second();
    ensure!(puts_a_second > 0.0, "no put was acknowledged");
    println!(
        "{} processes: {peak_anonymous_mib:.0} MiB anonymous at the peak, {:.0} MiB with mapped \
         files at the end",
        pids.len(),
        total_mib(pids, pss)?
    );
    stop_and_verify(&mut all).await?;
    Ok(Turn {
        puts_a_second,
        peak_anonymous_mib,
    })
}

fn total_mib(pids: &[u32], bytes_of: fn(u32) -> Result<u64>) -> Result<f64> {
    pids.iter().map(|&pid| bytes_of(pid).map(mib)).sum()
}
