//! A frozen child and a lost parent.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use calamus_harness::LIMIT;
use rustix::process::Signal;

use super::fleet::{Fleet, MEMBERS, wait_for_txn};
use super::load::Load;
use super::{ReplicasArgs, Setup};
use crate::report::{Mark, median};
use crate::workload::{PUTS, Workload};

/// More than the members feed, so that some replicas have children.
const TREE_REPLICAS: usize = 20;
/// With few keys, the database has its final size before the first round.
const FULL_LOAD: Workload = Workload {
    keys: 10_000,
    ..PUTS
};

/// Compares a leader with a frozen child to one without a child. A running child would be too easy
/// to beat, because it takes processor time from the members on the same machine.
pub async fn frozen_child(args: &ReplicasArgs, setup: &Setup) -> Result<Vec<Mark>> {
    let mut fleet = Fleet::start(setup, MEMBERS).await?;
    let length = args.round_length();
    full_rate(&fleet, length / 2).await?;
    let mut ratios = Vec::new();
    for _ in 0..args.rounds {
        let alone = full_rate(&fleet, length).await?;
        fleet.extend_chain().await?;
        fleet.replicas[0].freeze().await?;
        let frozen = full_rate(&fleet, length).await?;
        println!("{alone:.0} puts/s without a child, {frozen:.0} with a frozen child");
        ratios.push(frozen / alone);
        fleet.replicas[0].thaw()?;
        fleet.catch_up().await?;
        fleet.remove(0)?;
    }
    let what = "rate with a frozen child against none";
    Ok(vec![Mark::at_least(what, median(ratios), 0.95)])
}

async fn full_rate(fleet: &Fleet, length: Duration) -> Result<f64> {
    let result = FULL_LOAD
        .run(&fleet.calamus, length, rand::random())
        .await?;
    result.ensure_no_errors()?;
    Ok(result.operations_a_second())
}

/// The kernel closes the connections of a killed process. A frozen one is silent, like a lost host.
pub async fn lost_parent(args: &ReplicasArgs, setup: &Setup) -> Result<Vec<Mark>> {
    let mut fleet = Fleet::start(setup, MEMBERS).await?;
    let calamus = fleet.calamus.clone();
    let load = Load {
        puts_a_second: args.rate,
        length: Duration::MAX,
    };
    let mut marks = Vec::new();
    for (fate, signal) in [("killed", Signal::KILL), ("frozen", Signal::STOP)] {
        let mut longest: f64 = 0.0;
        for _ in 0..args.rounds {
            fleet.resize(TREE_REPLICAS, &[]).await?;
            let (children, seconds) = tokio::select! {
                repaired = lose_parent(&mut fleet, signal) => repaired?,
                written = load.write(&*calamus, drop) => bail!("the load has ended: {written:?}"),
            };
            println!("{children} children of a {fate} parent follow another after {seconds:.2} s");
            longest = longest.max(seconds);
        }
        let what = format!("a {fate} parent, seconds until its children follow another");
        marks.push(Mark::at_most(what, longest, 2.0));
    }
    Ok(marks)
}

/// Signals the replica with the most children. Returns their number, and the seconds until all of
/// them have a transaction that was committed after the signal.
async fn lose_parent(fleet: &mut Fleet, signal: Signal) -> Result<(usize, f64)> {
    tokio::time::sleep(Duration::from_secs(1)).await;
    let (parent, children) = busiest_parent(fleet).await?;
    let began = Instant::now();
    fleet.replicas[parent].signal(signal)?;
    if signal == Signal::STOP {
        fleet.replicas[parent].running()?.is_frozen().await?;
    }
    let txn_id = fleet.commit().await?;
    for &child in &children {
        wait_for_txn(&fleet.replicas[child], txn_id, LIMIT).await?;
    }
    let seconds = began.elapsed().as_secs_f64();
    fleet.remove(parent)?;
    Ok((children.len(), seconds))
}

async fn busiest_parent(fleet: &Fleet) -> Result<(usize, Vec<usize>)> {
    let statuses = fleet.statuses().await?;
    let children_of = |parent: usize| -> Vec<usize> {
        let is_child = |child: &usize| statuses[*child].parent == statuses[parent].address;
        (0..statuses.len()).filter(is_child).collect()
    };
    let families = (0..statuses.len()).map(children_of).enumerate();
    let busiest = families.max_by_key(|(_, children)| children.len());
    busiest
        .filter(|(_, children)| !children.is_empty())
        .context("no replica has a child")
}
