//! A hundred busy databases: whether all get their share, and how soon all recover from a lost
//! node.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use calamus_client::Client;
use calamus_harness::Wait;
use futures::future::try_join_all;
use tokio::time::sleep;

use super::fault::Fault;
use super::largest;
use super::nodes::{NODES, Nodes, pids};
use super::options::DatabasesArgs;
use super::store::Store;
use super::writers::{Window, Writers, cut_all, print_sum, stop_and_verify};
use crate::cases::Marks;
use crate::process::{rss_anon, thread_count};
use crate::report::{Mark, median, mib};

const DATABASES: u64 = 100;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(30);
/// After this time, the memory must stay level for as long again.
const WARM_UP: Duration = Duration::from_secs(20 * 60);
/// A database starves if it gets less than this part of the median rate.
const LEAST_SHARE: f64 = 0.5;
/// It also starves if it pauses for longer than this.
const MAX_PAUSE_SECONDS: f64 = 2.0;
/// After the loss of a node, all databases write again within this time.
const MAX_FAILOVER_SECONDS: f64 = 1.0;

/// Databases under load.
struct Busy {
    names: Vec<String>,
    clients: Vec<Client>,
    writers: Vec<Writers>,
}

impl Busy {
    async fn start(args: &DatabasesArgs, nodes: &Nodes) -> Result<Busy> {
        let names = args.names(DATABASES);
        let mut clients = Vec::new();
        let mut writers = Vec::new();
        for name in &names {
            nodes.create(name).await?;
            let client = nodes.connect(name).await?;
            writers.push(Writers::new(name, Store::Calamus(client.clone())));
            clients.push(client);
        }
        for of_one in &mut writers {
            of_one.start(args.hundred_clients);
        }
        println!(
            "{} databases; callers of each: {}",
            names.len(),
            args.hundred_clients
        );
        Ok(Busy {
            names,
            clients,
            writers,
        })
    }

    /// Each election raises this sum, as does each transfer of a leadership. It includes `default`.
    async fn sum_of_terms(&self, nodes: &Nodes) -> Result<u64> {
        let clients = self.clients.iter().chain([&nodes.admin]);
        let terms = try_join_all(clients.map(term)).await?;
        Ok(terms.into_iter().sum())
    }

    async fn end(mut self, nodes: &Nodes) -> Result<()> {
        stop_and_verify(&mut self.writers).await?;
        nodes.compare_digests(&self.names).await
    }
}

async fn term(client: &Client) -> Result<u64> {
    let copies = client.cluster().status(true).await?.members;
    let highest = copies.iter().map(|copy| copy.term).max();
    highest.context("a database has no members")
}

pub async fn steady(args: &DatabasesArgs, nodes: &Nodes, marks: &mut Marks) -> Result<()> {
    let lone_rate = rate_of_lone_client(args, nodes).await?;
    let busy = Busy::start(args, nodes).await?;
    nodes.settled_leaders().await?;
    let first_terms = busy.sum_of_terms(nodes).await?;
    let mut elections = 0;
    let mut warm_mib = None;
    cut_all(&busy.writers);
    let began = Instant::now();
    let length = Duration::from_secs(args.hundred_seconds);
    while let Some(left) = length.checked_sub(began.elapsed()) {
        sleep(left.min(PROGRESS_INTERVAL)).await;
        elections = busy.sum_of_terms(nodes).await?.abs_diff(first_terms);
        if warm_mib.is_none() && began.elapsed() >= WARM_UP {
            warm_mib = Some(total_anonymous_mib(nodes)?);
        }
        println!(
            "{:>5.0?}: {elections} elections; {}",
            began.elapsed(),
            describe(nodes).await?
        );
    }
    let windows = cut_all(&busy.writers);
    let rate = print_sum("together", &windows).operations_a_second();
    marks.add(Mark::figure("rate against a lone client", rate / lone_rate));
    if let Some(warm_mib) = warm_mib
        && length >= 2 * WARM_UP
    {
        let growth = total_anonymous_mib(nodes)? / warm_mib;
        marks.add(Mark::at_most("memory against minute 20", growth, 1.05));
    }
    marks.add_all(fairness(&windows));
    let what = format!("elections in {length:?}");
    marks.add(Mark::at_most(what, elections as f64, 0.0));
    marks.add(nodes.leaders().await?.evenness());
    busy.end(nodes).await
}

/// The puts a second of one caller in `default`.
async fn rate_of_lone_client(args: &DatabasesArgs, nodes: &Nodes) -> Result<f64> {
    let mut writers = Writers::new("default", Store::Calamus(nodes.admin.clone()));
    writers.start(1);
    sleep(args.round_length()).await;
    let window = writers.cut();
    stop_and_verify(&mut [writers]).await?;
    Ok(print_sum("a lone client", &[window]).operations_a_second())
}

fn total_anonymous_mib(nodes: &Nodes) -> Result<f64> {
    let mut bytes = 0;
    for pid in pids(nodes.cluster.nodes())? {
        bytes += rss_anon(pid)?;
    }
    Ok(mib(bytes))
}

async fn describe(nodes: &Nodes) -> Result<String> {
    let leaders = nodes.leaders().await?.counts();
    let mut threads = Vec::new();
    let mut anonymous_mib = Vec::new();
    for node in nodes.cluster.nodes() {
        let pid = node.running()?.id();
        threads.push(thread_count(pid)?);
        anonymous_mib.push(mib(rss_anon(pid)?));
    }
    Ok(format!(
        "leaders {leaders:?}, threads {threads:?}, anonymous MiB {anonymous_mib:.0?}"
    ))
}

fn fairness(windows: &[Window]) -> Vec<Mark> {
    let mut rates = Vec::new();
    let mut pauses = Vec::new();
    for window in windows {
        rates.push(window.puts.operations_a_second());
        pauses.push(window.longest_pause.as_secs_f64());
    }
    let lowest = rates.iter().copied().fold(f64::INFINITY, f64::min);
    let share = lowest / median(rates);
    vec![
        Mark::at_least("lowest rate against the median", share, LEAST_SHARE),
        Mark::at_most("seconds without a put", largest(pauses), MAX_PAUSE_SECONDS),
    ]
}

pub async fn lose_node(
    args: &DatabasesArgs,
    nodes: &mut Nodes,
    fault: Fault,
    marks: &mut Marks,
) -> Result<()> {
    let busy = Busy::start(args, nodes).await?;
    // The first victim also leads the catalog.
    let first_victim = nodes.cluster.leader().await?;
    let mut seconds = Vec::new();
    for round in 0..args.rounds as usize {
        let victim = (first_victim + round) % NODES;
        nodes.settled_leaders().await?;
        let terms = busy.sum_of_terms(nodes).await?;
        seconds.push(time_failover(nodes, fault, victim, &busy.writers).await?);
        // More elections than the victim has led databases are split votes or wrong suspicions.
        let elections = busy.sum_of_terms(nodes).await?.abs_diff(terms);
        println!("that took {elections} elections");
        fault.end(nodes, victim, &busy.names).await?;
    }
    let what = "seconds until all write again";
    marks.add(Mark::at_most(what, largest(seconds), MAX_FAILOVER_SECONDS));
    busy.end(nodes).await
}

/// Returns the seconds from the signal until each database has acknowledged a put in which the
/// victim can have had no part.
async fn time_failover(
    nodes: &mut Nodes,
    fault: Fault,
    victim: usize,
    all: &[Writers],
) -> Result<f64> {
    let began = Instant::now();
    fault.begin(&mut nodes.cluster, victim).await?;
    cut_all(all);
    let wait = Wait::until("all databases write again").every_ms(100);
    let mut seconds = Vec::new();
    for writers in all {
        let answered = loop {
            if let Some(answered) = writers.first_fresh_answer() {
                break answered;
            }
            wait.pause().await?;
        };
        seconds.push((answered - began).as_secs_f64());
    }
    let slowest = largest(seconds.iter().copied());
    println!(
        "{} was {}: half of the databases wrote again after {:.2} s, all after {slowest:.2} s",
        nodes.cluster.name(victim),
        fault.participle(),
        median(seconds)
    );
    print_sum("meanwhile", &cut_all(all));
    Ok(slowest)
}
