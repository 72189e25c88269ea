//! Ten busy databases against ten clusters of etcd. Each turn starts new processes and ends them,
//! because the heartbeats of a waiting system would take processor time from the other.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;
use tokio::time::sleep;

use super::nodes::{COMPARED_DATABASES, Mode, NODES, Nodes, pids, with_nodes};
use super::options::{DatabasesArgs, Rival};
use super::store::Store;
use super::writers::{RATE, Writers, cut_all, stop_and_verify, sum_of};
use crate::cases::Case;
use crate::etcd::{self, Etcd};
use crate::process::{pss, rss_anon};
use crate::report::{Figures, mib};

const WARM_UP: Duration = Duration::from_secs(2);
const MEMORY_INTERVAL: Duration = Duration::from_millis(250);

pub async fn run(args: &DatabasesArgs, binary: &Path, mode: Mode) -> Result<()> {
    let names = args.names(COMPARED_DATABASES);
    let title = format!(
        "{} databases with {} callers each",
        names.len(),
        args.ten_clients
    );
    let mut case = Case::new(title, args.rounds);
    case.add("calamus", None);
    if args.vs.is_some() {
        case.add("etcd", args.vs);
    }
    case.run(async |rival, _| match rival {
        Some(Rival::Etcd) => etcd_turn(args, &names).await,
        None => {
            let turn = async |nodes: &mut Nodes| calamus_turn(args, nodes, mode, &names).await;
            with_nodes(args, binary, mode, turn).await
        }
    })
    .await
}

async fn calamus_turn(
    args: &DatabasesArgs,
    nodes: &Nodes,
    mode: Mode,
    names: &[String],
) -> Result<Figures> {
    let writers = if mode == Mode::OpenToEtcd {
        create_for_etcd(nodes, names).await?
    } else {
        create(nodes, names).await?
    };
    let figures = measure(args, writers, &pids(nodes.cluster.nodes())?).await?;
    nodes.compare_digests(names).await?;
    Ok(figures)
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
        nodes.create_for_etcd(name, nth).await?;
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

async fn etcd_turn(args: &DatabasesArgs, names: &[String]) -> Result<Figures> {
    let home = args.common.temp_dir()?;
    let starts = names.iter().map(|_| Etcd::start(home.path(), NODES, None));
    let clusters = try_join_all(starts).await?;
    let mut all = Vec::new();
    let mut processes = Vec::new();
    for (name, etcd) in names.iter().zip(&clusters) {
        let members = &etcd.cluster.members;
        let mut connections = etcd::connect_to(&etcd.cluster.credentials(), members).await?;
        let channel = connections.leader.remove(0);
        all.push(Writers::new(name, Store::EtcdApi(channel)));
        processes.extend(pids(members)?);
    }
    measure(args, all, &processes).await
}

/// Returns the figures of all databases and processes together.
async fn measure(args: &DatabasesArgs, mut all: Vec<Writers>, pids: &[u32]) -> Result<Figures> {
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
    let mut figures = sum_of(&cut_all(&all));
    ensure!(figures.get(RATE) > 0.0, "no put was acknowledged");
    figures.add("processes", pids.len() as f64);
    figures.add("anonymous MiB at the peak", peak_anonymous_mib);
    figures.add("MiB with mapped files at the end", total_mib(pids, pss)?);
    stop_and_verify(&mut all).await?;
    Ok(figures)
}

fn total_mib(pids: &[u32], bytes_of: fn(u32) -> Result<u64>) -> Result<f64> {
    pids.iter().map(|&pid| bytes_of(pid).map(mib)).sum()
}
