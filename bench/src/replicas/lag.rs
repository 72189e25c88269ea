//! The time from commit to visible. In both systems, a commit waits for two of three nodes, and
//! the replicas hang below those three in the same shape.

use std::sync::Arc;

use anyhow::{Context, Result};
use calamus_harness::compare::{data_file, difference};
use calamus_harness::{LIMIT, Node};
use rustix::process::Signal;

use super::fleet::{Fleet, MEMBERS};
use super::load::{Lag, Load, Reader, WRITERS};
use super::{ReplicasArgs, Setup};
use crate::postgres::{Footprint, Postgres};
use crate::report::{Mark, median};

const HOPS: usize = 3;

/// The rounds of the two systems alternate.
pub async fn hops(args: &ReplicasArgs, setup: &Setup) -> Result<Vec<Mark>> {
    let load = Load {
        puts_a_second: args.hops_rate,
        length: args.round_length(),
    };
    let mut fleet = Fleet::start(setup, MEMBERS).await?;
    for _ in 0..HOPS {
        fleet.extend_chain().await?;
    }
    let mut readers = readers_of(&fleet);
    let parents = shape(&fleet).await?;
    let mut rival = start_rival(args, setup, &parents, Footprint::Usual).await?;
    let mut ours = Vec::new();
    let mut theirs = Vec::new();
    for _ in 0..args.rounds {
        ours.push(load.lag(&*fleet.calamus, &mut readers[HOPS - 1..]).await?);
        if let Some((postgres, readers)) = &mut rival {
            theirs.push(load.lag(postgres, &mut readers[HOPS - 1..]).await?);
        }
    }
    print_rounds("Calamus", &ours);
    print_rounds("PostgreSQL", &theirs);
    Ok(compare("three hops", load, &ours, &theirs))
}

/// One system runs after the other, because so many processes are a load even when they are idle.
pub async fn many(args: &ReplicasArgs, setup: &Setup) -> Result<Vec<Mark>> {
    let load = Load {
        puts_a_second: args.rate,
        length: args.round_length(),
    };
    let mut fleet = Fleet::start(setup, MEMBERS).await?;
    fleet.resize(args.replicas, &[]).await?;
    let mut readers = readers_of(&fleet);
    let parents = shape(&fleet).await?;
    let mut ours = Vec::new();
    for _ in 0..args.rounds {
        ours.push(load.lag(&*fleet.calamus, &mut readers).await?);
    }
    print_rounds("Calamus", &ours);
    let differing = stop_and_compare(fleet).await?;

    let mut theirs = Vec::new();
    if let Some((postgres, readers)) =
        &mut start_rival(args, setup, &parents, Footprint::Small).await?
    {
        for _ in 0..args.rounds {
            theirs.push(load.lag(postgres, readers).await?);
        }
    }
    print_rounds("PostgreSQL", &theirs);

    let case = format!("{} replicas", args.replicas);
    let mut marks = compare(&case, load, &ours, &theirs);
    marks.extend([
        Mark::figure(format!("{case}, p99 in ms"), median_of(&ours, p99)),
        Mark::at_most(format!("{case}, files that differ"), differing.into(), 0.0),
    ]);
    Ok(marks)
}

fn readers_of(fleet: &Fleet) -> Vec<Reader> {
    let channels = fleet.replicas.iter().map(Node::channel);
    channels.map(Reader::Calamus).collect()
}

/// Returns the number of each replica's parent. The leader has number 0, the other members come
/// next, and the replicas follow by depth.
async fn shape(fleet: &Fleet) -> Result<Vec<usize>> {
    let leader = fleet.leader().await?.address();
    let mut addresses = fleet.calamus.cluster.addresses();
    addresses.sort_by_key(|address| address != leader);
    let mut statuses = fleet.statuses().await?;
    statuses.sort_by_key(|status| status.depth);
    let levels = statuses.chunk_by(|one, other| one.depth == other.depth);
    let widths: Vec<_> = levels.map(<[_]>::len).collect();
    println!("replicas at each depth: {widths:?}");

    let mut parents = Vec::new();
    for status in statuses {
        let parent = addresses.iter().position(|known| *known == status.parent);
        parents.push(parent.with_context(|| format!("{} is changing its parent", status.name))?);
        addresses.push(status.address);
    }
    Ok(parents)
}

async fn start_rival(
    args: &ReplicasArgs,
    setup: &Setup,
    parents: &[usize],
    footprint: Footprint,
) -> Result<Option<(Postgres, Vec<Reader>)>> {
    if args.vs.is_none() {
        return Ok(None);
    }
    let mut postgres = Postgres::start_with(setup.home.path(), WRITERS, footprint).await?;
    let mut readers = Vec::new();
    for &parent in parents {
        readers.push(Reader::Postgres(postgres.add_standby(parent).await?));
    }
    Ok(Some((postgres, readers)))
}

/// Stops all nodes at the same transaction. Returns how many data files differ from the first
/// member's.
async fn stop_and_compare(mut fleet: Fleet) -> Result<u32> {
    fleet.catch_up().await?;
    let calamus = Arc::get_mut(&mut fleet.calamus).context("the load still runs")?;
    calamus.cluster.settle().await?;
    for replica in fleet.replicas.iter_mut().rev() {
        replica.terminate(Signal::TERM, LIMIT).await?;
    }
    calamus.cluster.shut_down().await?;
    let first = data_file(fleet.members()[0].directory())?;
    let mut differing = 0;
    for node in fleet.nodes().skip(1) {
        if let Some(found) = difference(&first, &data_file(node.directory())?)? {
            println!("{found}");
            differing += 1;
        }
    }
    Ok(differing)
}

fn p99(lag: &Lag) -> f64 {
    lag.from_commit.quantile(0.99)
}

fn median_of(rounds: &[Lag], figure: fn(&Lag) -> f64) -> f64 {
    median(rounds.iter().map(figure).collect())
}

fn print_rounds(system: &str, rounds: &[Lag]) {
    if rounds.is_empty() {
        return;
    }
    println!(
        "{system:<10} {:>5.0} puts/s; from commit: p50 {:.2} ms, p99 {:.2} ms {:.2?}; \
         from request: p50 {:.2} ms, p99 {:.2} ms",
        median_of(rounds, |lag| lag.puts_a_second),
        median_of(rounds, |lag| lag.from_commit.quantile(0.5)),
        median_of(rounds, p99),
        rounds.iter().map(p99).collect::<Vec<_>>(),
        median_of(rounds, |lag| lag.from_request.quantile(0.5)),
        median_of(rounds, |lag| lag.from_request.quantile(0.99)),
    );
}

/// A short lag counts only if the cluster has also kept up with the load.
fn compare(case: &str, load: Load, ours: &[Lag], theirs: &[Lag]) -> Vec<Mark> {
    let share = median_of(ours, |lag| lag.puts_a_second) / f64::from(load.puts_a_second);
    let what = format!("{case}, rate against {} puts a second", load.puts_a_second);
    let mut marks = vec![Mark::at_least(what, share, 0.95)];
    if !theirs.is_empty() {
        let ratio = median_of(ours, p99) / median_of(theirs, p99);
        let what = format!("{case}, p99 against PostgreSQL's");
        marks.push(Mark::figure(what, ratio));
    }
    marks
}
