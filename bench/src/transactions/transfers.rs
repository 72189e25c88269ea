//! Transfers between random accounts. Each client begins a run when its last one has ended.
//!
//! The clients of Calamus share one `Client`, and those of etcd share one too. Each client of
//! PostgreSQL has its own connection. The balances must sum to 0 after each round.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use calamus_client::{Client, Options};
use serde_json::json;
use tokio::task::JoinSet;

use super::banks::Bank;
use super::drivers;
use super::options::{NODES, Rival, TransactionsArgs, WARM_UP};
use crate::calamus::Calamus;
use crate::cases::Case;
use crate::etcd::Etcd;
use crate::postgres::Postgres;
use crate::report::{Combine, Figures};

/// What one client has done in a round.
#[derive(Default)]
struct Tally {
    /// The runs that committed within the measured time, and their attempts.
    commits: u64,
    attempts: u64,
    /// These two also cover the runs that ended before or after that time.
    failed: u64,
    longest: Duration,
}

enum System {
    Calamus(Arc<Client>),
    Etcd(Box<Etcd>),
    Postgres(Arc<Postgres>),
}

pub async fn run(
    args: &TransactionsArgs,
    accounts: u64,
    calamus: &Calamus,
    dir: &Path,
) -> Result<()> {
    let clients = usize::from(args.clients);
    let mut case = Case::new(format!("{accounts} accounts"), args.rounds.into());
    let client = Arc::new(calamus.client.clone());
    client.open_accounts(accounts, clients).await?;
    case.add("calamus", System::Calamus(client));
    if args.vs.contains(&Rival::Etcd) {
        let etcd = Etcd::start(dir, NODES, None).await?;
        case.add("etcd", System::Etcd(Box::new(etcd)));
    }
    if args.vs.contains(&Rival::Postgres) {
        let postgres = Postgres::start(dir, clients).await?;
        postgres.open_accounts(accounts, clients).await?;
        case.add("postgres", System::Postgres(Arc::new(postgres)));
    }
    case.run(async |system, _| {
        let tallies = match system {
            System::Calamus(client) => measure(client, args, accounts).await?,
            System::Etcd(etcd) => measure_stm(etcd, args, accounts).await?,
            System::Postgres(postgres) => measure(postgres, args, accounts).await?,
        };
        figures(args, &tallies)
    })
    .await
}

async fn measure(
    bank: &Arc<impl Bank>,
    args: &TransactionsArgs,
    accounts: u64,
) -> Result<Vec<Tally>> {
    let begin = Instant::now() + WARM_UP;
    let end = begin + args.round_length();
    let mut clients = JoinSet::new();
    for client in 0..usize::from(args.clients) {
        clients.spawn(one_client(Arc::clone(bank), client, accounts, begin..end));
    }
    let tallies = clients.join_all().await;
    let sum = bank.sum().await?;
    ensure!(sum == 0, "the balances sum to {sum}, not to 0");
    Ok(tallies)
}

async fn one_client(
    bank: Arc<impl Bank>,
    client: usize,
    accounts: u64,
    measured: Range<Instant>,
) -> Tally {
    let mut tally = Tally::default();
    while Instant::now() < measured.end {
        let from = rand::random_range(0..accounts);
        let to = (from + rand::random_range(1..accounts)) % accounts;
        let began = Instant::now();
        let result = bank.transfer(client, from, to).await;
        let ended = Instant::now();
        tally.longest = tally.longest.max(ended - began);
        match result {
            Ok(attempts) if measured.contains(&ended) => {
                tally.commits += 1;
                tally.attempts += attempts;
            }
            Ok(_) => {}
            Err(error) => {
                if tally.failed == 0 {
                    eprintln!("the first failed run of client {client}: {error:#}");
                }
                tally.failed += 1;
            }
        }
    }
    tally
}

async fn measure_stm(
    etcd: &mut Etcd,
    args: &TransactionsArgs,
    accounts: u64,
) -> Result<Vec<Tally>> {
    let task = json!({
        "address": drivers::leader_address(etcd).await?,
        "accounts": accounts,
        "clients": args.clients,
        "deadline_seconds": Options::default().deadline.as_secs(),
    });
    let result = drivers::run("stm", args, task).await?;
    let mut tallies = Vec::new();
    for client in result
        .as_array()
        .context("the driver has printed no list")?
    {
        tallies.push(Tally {
            commits: drivers::number(client, "commits")?,
            attempts: drivers::number(client, "attempts")?,
            failed: drivers::number(client, "failed")?,
            longest: Duration::from_nanos(drivers::number(client, "longest_ns")?),
        });
    }
    Ok(tallies)
}

fn figures(args: &TransactionsArgs, tallies: &[Tally]) -> Result<Figures> {
    let commits: u64 = tallies.iter().map(|tally| tally.commits).sum();
    ensure!(commits > 0, "no transfer was committed");
    let attempts: u64 = tallies.iter().map(|tally| tally.attempts).sum();
    let mean = commits as f64 / tallies.len() as f64;
    let mut figures = Figures::from([
        ("runs a second", commits as f64 / f64::from(args.seconds)),
        ("attempts of a run", attempts as f64 / commits as f64),
    ]);
    for tally in tallies {
        let longest_ms = tally.longest.as_secs_f64() * 1e3;
        let share = tally.commits as f64 / mean;
        figures.add_as(Combine::Most, "the longest run, ms", longest_ms);
        figures.add_as(Combine::Least, "the slowest client against the mean", share);
        figures.add_as(Combine::Sum, "failed runs", tally.failed as f64);
    }
    Ok(figures)
}
