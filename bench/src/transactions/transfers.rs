//! Transfers between random accounts. Each client begins a run when its last one has ended.
//!
//! The clients of Calamus share one `Client`, and those of etcd share one too. Each client of
//! PostgreSQL has its own connection. The balances must sum to 0 after each round.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use calamus_client::Options;
use serde_json::json;
use tokio::task::JoinSet;

use super::banks::Bank;
use super::drivers;
use super::options::{NODES, Rival, TransactionsArgs, WARM_UP};
use crate::calamus::Calamus;
use crate::etcd::Etcd;
use crate::postgres::Postgres;
use crate::report::{Mark, median};

const FEW_ACCOUNTS: u64 = 10;
/// A client starves if it commits less than this part of the mean in some round.
const LEAST_SHARE: f64 = 0.1;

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

/// The figures of one system in one round.
struct Round {
    commits_a_second: f64,
    /// The commits of the slowest client, as a part of the mean.
    slowest_share: f64,
    failed: u64,
}

/// A system that did not run has no rounds.
#[derive(Default)]
struct Rounds {
    calamus: Vec<Round>,
    etcd: Vec<Round>,
    postgres: Vec<Round>,
}

pub async fn spread(args: &TransactionsArgs, calamus: &Calamus, dir: &Path) -> Result<Vec<Mark>> {
    let rounds = alternate(args, args.accounts, calamus, dir).await?;
    let what = |figure| format!("{} accounts, {figure}", args.accounts);
    let mut marks = Vec::new();
    if let Some(ratio) = rounds.ratio_to(&rounds.etcd) {
        marks.push(Mark::figure(what("against etcd's STM"), ratio));
    }
    if let Some(ratio) = rounds.ratio_to(&rounds.postgres) {
        marks.push(Mark::figure(what("against PostgreSQL"), ratio));
    }
    marks.push(Mark::at_most(what("failed runs"), rounds.failed(), 0.0));
    Ok(marks)
}

pub async fn contended(
    args: &TransactionsArgs,
    calamus: &Calamus,
    dir: &Path,
) -> Result<Vec<Mark>> {
    let rounds = alternate(args, FEW_ACCOUNTS, calamus, dir).await?;
    let what = |figure| format!("{FEW_ACCOUNTS} accounts, {figure}");
    let mut marks = Vec::new();
    if let Some(ratio) = rounds.ratio_to(&rounds.etcd) {
        marks.push(Mark::figure(what("against etcd's STM"), ratio));
    }
    let shares = rounds.calamus.iter().map(|round| round.slowest_share);
    let least = shares.fold(1.0, f64::min);
    marks.push(Mark::at_least(
        what("the slowest client's share of the mean"),
        least,
        LEAST_SHARE,
    ));
    marks.push(Mark::at_most(what("failed runs"), rounds.failed(), 0.0));
    Ok(marks)
}

impl Rounds {
    /// The median of the rounds' ratios, so that a drift of the machine cancels out.
    fn ratio_to(&self, rival: &[Round]) -> Option<f64> {
        if rival.is_empty() {
            return None;
        }
        let pairs = self.calamus.iter().zip(rival);
        let ratios = pairs.map(|(ours, theirs)| ours.commits_a_second / theirs.commits_a_second);
        Some(median(ratios.collect()))
    }

    /// The failed runs of Calamus.
    fn failed(&self) -> f64 {
        self.calamus.iter().map(|round| round.failed as f64).sum()
    }
}

async fn alternate(
    args: &TransactionsArgs,
    accounts: u64,
    calamus: &Calamus,
    dir: &Path,
) -> Result<Rounds> {
    let clients = usize::from(args.clients);
    let client = Arc::new(calamus.client.clone());
    client.open_accounts(accounts, clients).await?;
    let mut etcd = None;
    if args.vs.contains(&Rival::Etcd) {
        etcd = Some(Etcd::start(dir, NODES, None).await?);
    }
    let mut postgres = None;
    if args.vs.contains(&Rival::Postgres) {
        let started = Postgres::start(dir, clients).await?;
        started.open_accounts(accounts, clients).await?;
        postgres = Some(Arc::new(started));
    }

    let mut rounds = Rounds::default();
    for _ in 0..args.rounds {
        let tallies = measure(&client, args, accounts).await?;
        rounds.calamus.push(summarise("calamus", args, &tallies)?);
        if let Some(etcd) = &mut etcd {
            let tallies = measure_stm(etcd, args, accounts).await?;
            rounds.etcd.push(summarise("etcd", args, &tallies)?);
        }
        if let Some(postgres) = &postgres {
            let tallies = measure(postgres, args, accounts).await?;
            rounds.postgres.push(summarise("postgres", args, &tallies)?);
        }
    }
    Ok(rounds)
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

/// Prints the figures of a round, and returns them.
fn summarise(system: &str, args: &TransactionsArgs, tallies: &[Tally]) -> Result<Round> {
    let commits: u64 = tallies.iter().map(|tally| tally.commits).sum();
    ensure!(commits > 0, "{system} has committed no transfer");
    let attempts: u64 = tallies.iter().map(|tally| tally.attempts).sum();
    let fewest = tallies.iter().map(|tally| tally.commits).min();
    let longest = tallies.iter().map(|tally| tally.longest).max();
    let mean = commits as f64 / tallies.len() as f64;
    let round = Round {
        commits_a_second: commits as f64 / f64::from(args.seconds),
        slowest_share: fewest.unwrap_or_default() as f64 / mean,
        failed: tallies.iter().map(|tally| tally.failed).sum(),
    };
    println!(
        "{system:<8} {:>6.0} runs/s, {:>5.2} attempts each, the longest {:>5} ms, {} failed; \
         the slowest client has {:.2} of the mean",
        round.commits_a_second,
        attempts as f64 / commits as f64,
        longest.unwrap_or_default().as_millis(),
        round.failed,
        round.slowest_share,
    );
    Ok(round)
}
