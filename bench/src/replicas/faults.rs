//! A frozen child and a lost parent.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use calamus_harness::LIMIT;
use rustix::process::Signal;

use super::fleet::{Fleet, MEMBERS, wait_for_txn};
use super::load::Load;
use super::{ReplicasArgs, Setup};
use crate::cases::Case;
use crate::report::{Combine, Figures, Ratios};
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
pub async fn frozen_child(args: &ReplicasArgs, setup: &Setup) -> Result<()> {
    let mut fleet = Fleet::start(setup, MEMBERS).await?;
    let length = args.round_length();
    full_rate(&fleet, length / 2).await?;
    let mut case = Case::new("the leader", args.rounds.into()).ratios(Ratios::OthersToFirst);
    case.add("no child", false);
    case.add("frozen child", true);
    case.run(async |&mut has_child, _| {
        if !has_child {
            return full_rate(&fleet, length).await;
        }
        fleet.extend_chain().await?;
        fleet.replicas[0].freeze().await?;
        let figures = full_rate(&fleet, length).await?;
        fleet.replicas[0].thaw()?;
        fleet.catch_up().await?;
        fleet.remove(0)?;
        Ok(figures)
    })
    .await
}

async fn full_rate(fleet: &Fleet, length: Duration) -> Result<Figures> {
    let result = FULL_LOAD
        .run(&fleet.calamus, length, rand::random())
        .await?;
    result.ensure_no_errors()?;
    Ok([("puts a second", result.operations_a_second())].into())
}

/// The kernel closes the connections of a killed process. A frozen one is silent, like a lost host.
pub async fn lost_parent(args: &ReplicasArgs, setup: &Setup) -> Result<()> {
    let mut fleet = Fleet::start(setup, MEMBERS).await?;
    let calamus = fleet.calamus.clone();
    let load = Load {
        puts_a_second: args.rate,
        length: Duration::MAX,
    };
    for (fate, signal) in [("killed", Signal::KILL), ("frozen", Signal::STOP)] {
        let mut case = Case::new("a lost parent", args.rounds.into());
        case.add(fate, signal);
        case.run(async |&mut signal, _| {
            fleet.resize(TREE_REPLICAS, &[]).await?;
            tokio::select! {
                repaired = lose_parent(&mut fleet, signal) => repaired,
                written = load.write(&*calamus, drop) => bail!("the load has ended: {written:?}"),
            }
        })
        .await?;
    }
    Ok(())
}

/// Signals the replica with the most children. Measures the time until all of them have a
/// transaction that was committed after the signal.
async fn lose_parent(fleet: &mut Fleet, signal: Signal) -> Result<Figures> {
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
    let mut figures = Figures::from([("children", children.len() as f64)]);
    figures.add_as(
        Combine::Most,
        "most seconds until they follow another",
        seconds,
    );
    Ok(figures)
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
