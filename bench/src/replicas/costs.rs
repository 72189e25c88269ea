//! What replicas cost the leader, and what an idle replica costs its host.

use std::time::Duration;

use anyhow::{Result, ensure};
use tokio::time::sleep;

use super::fleet::{Fleet, MEMBERS};
use super::load::Load;
use super::{ReplicasArgs, Setup};
use crate::cases::Case;
use crate::process::{rss, rss_anon, usage};
use crate::report::{Combine, Figures, Ratios, mib};

const FEW_REPLICAS: usize = 4;
/// Enough that each has all its neighbours, and that some have children.
const IDLE_REPLICAS: usize = 12;
/// The pause between the start of the replicas and a measurement.
const SETTLING: Duration = Duration::from_secs(2);
const MICROS: &str = "us a put";

/// Measures with few replicas before and after the many, so that a drift of the machine cancels
/// out. The windows are long, because the kernel reports processor time in steps of 10 ms.
pub async fn leader(args: &ReplicasArgs, setup: &Setup) -> Result<()> {
    let whole = Load {
        puts_a_second: args.rate,
        length: args.round_length() * args.rounds,
    };
    let half = Load {
        length: whole.length / 2,
        ..whole
    };
    let mut fleet = Fleet::start(setup, MEMBERS).await?;
    let mut case = Case::new("the leader's processor time", 1).ratios(Ratios::None);
    for (replicas, load) in [
        (FEW_REPLICAS, half),
        (args.replicas, whole),
        (FEW_REPLICAS, half),
    ] {
        case.add(format!("{replicas} replicas"), (replicas, load));
    }
    let table = case
        .measure(async |&mut (replicas, load), _| measure_leader(&mut fleet, replicas, load).await)
        .await?;
    table.print();
    let [before, with_many, after] = [0, 1, 2].map(|turn| table.figures(turn).get(MICROS));
    let name = format!("{} replicas against {FEW_REPLICAS}", args.replicas);
    Figures::from([(name.as_str(), with_many / before.midpoint(after))]).print("Summary");
    Ok(())
}

async fn measure_leader(fleet: &mut Fleet, replicas: usize, load: Load) -> Result<Figures> {
    fleet.resize(replicas, &[]).await?;
    sleep(SETTLING).await;
    fleet.calamus.refresh().await?;
    let leader = fleet.leader().await?;
    let pid = leader.running()?.id();
    let before = usage(pid)?.cpu_seconds;
    let puts = load.write(&*fleet.calamus, drop).await?;
    let seconds = usage(pid)?.cpu_seconds - before;
    ensure!(
        fleet.leader().await?.name() == leader.name(),
        "the leader has changed"
    );
    let mut children = fleet.statuses().await?;
    children.retain(|status| status.parent == leader.address());
    Ok(Figures::from([
        (MICROS, seconds * 1e6 / f64::from(puts)),
        ("seconds", seconds),
        ("puts", f64::from(puts)),
        ("replicas that it feeds", children.len() as f64),
    ]))
}

/// The replicas have the default flags, and have applied a second of puts.
pub async fn idle(args: &ReplicasArgs, setup: &Setup) -> Result<()> {
    let mut fleet = Fleet::start(setup, MEMBERS).await?;
    fleet.resize(IDLE_REPLICAS, &[]).await?;
    let load = Load {
        puts_a_second: args.rate,
        length: Duration::from_secs(1),
    };
    load.write(&*fleet.calamus, drop).await?;
    sleep(SETTLING).await;

    let length = args.round_length() * args.rounds;
    let cpu_seconds = |pid| Ok(usage(pid)?.cpu_seconds);
    let before = of_each(&fleet, cpu_seconds)?;
    sleep(length).await;
    let after = of_each(&fleet, cpu_seconds)?;
    let percent = |(before, after): (f64, f64)| (after - before) * 100.0 / length.as_secs_f64();
    let shares = before.into_iter().zip(after).map(percent).collect();
    let resident = of_each(&fleet, |pid| rss(pid).map(mib))?;
    let anonymous = of_each(&fleet, |pid| rss_anon(pid).map(mib))?;
    // A replica that has stopped following would also be cheap.
    fleet.catch_up().await?;

    let mut figures = Figures::default();
    for (name, values) in [
        ("RSS in MiB", resident),
        ("anonymous RSS in MiB", anonymous),
        ("% of a core", shares),
    ] {
        for value in values {
            figures.add(format!("{name}, median"), value);
            figures.add_as(Combine::Most, format!("{name}, at most"), value);
        }
    }
    figures.print(format!("{IDLE_REPLICAS} idle replicas"));
    Ok(())
}

fn of_each(fleet: &Fleet, figure: fn(u32) -> Result<f64>) -> Result<Vec<f64>> {
    let replicas = fleet.replicas.iter();
    replicas.map(|node| figure(node.running()?.id())).collect()
}
