//! What replicas cost the leader, and what an idle replica costs its host.

use std::time::Duration;

use anyhow::{Result, ensure};
use tokio::time::sleep;

use super::fleet::{Fleet, MEMBERS};
use super::load::Load;
use super::{ReplicasArgs, Setup};
use crate::process::{rss, rss_anon, usage};
use crate::report::{Mark, median, mib};

const FEW_REPLICAS: usize = 4;
/// Enough that each has all its neighbours, and that some have children.
const IDLE_REPLICAS: usize = 12;
/// The pause between the start of the replicas and a measurement.
const SETTLING: Duration = Duration::from_secs(2);

/// Measures with few replicas before and after the many, so that a drift of the machine cancels
/// out. The windows are long, because the kernel reports processor time in steps of 10 ms.
pub async fn leader(args: &ReplicasArgs, setup: &Setup) -> Result<Vec<Mark>> {
    let whole = Load {
        puts_a_second: args.rate,
        length: args.round_length() * args.rounds,
    };
    let half = Load {
        length: whole.length / 2,
        ..whole
    };
    let mut fleet = Fleet::start(setup, MEMBERS).await?;
    let before = leader_micros_a_put(&mut fleet, FEW_REPLICAS, half).await?;
    let with_many = leader_micros_a_put(&mut fleet, args.replicas, whole).await?;
    let after = leader_micros_a_put(&mut fleet, FEW_REPLICAS, half).await?;
    let ratio = with_many / before.midpoint(after);
    let what = format!(
        "the leader's processor time, {} replicas against {FEW_REPLICAS}",
        args.replicas
    );
    Ok(vec![Mark::at_most(what, ratio, 1.2)])
}

async fn leader_micros_a_put(fleet: &mut Fleet, replicas: usize, load: Load) -> Result<f64> {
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
    let micros = seconds * 1e6 / f64::from(puts);
    println!(
        "{replicas:>4} replicas, {} fed by the leader: {seconds:.2} s for {puts} puts, \
         {micros:.0} us a put",
        children.len()
    );
    Ok(micros)
}

/// The replicas have the default flags, and have applied a second of puts.
pub async fn idle(args: &ReplicasArgs, setup: &Setup) -> Result<Vec<Mark>> {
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
    Ok(vec![
        idle_mark("RSS in MiB", resident, 32.0),
        idle_mark("anonymous RSS in MiB", anonymous, 32.0),
        idle_mark("% of a core", shares, 0.5),
    ])
}

fn of_each(fleet: &Fleet, figure: fn(u32) -> Result<f64>) -> Result<Vec<f64>> {
    let replicas = fleet.replicas.iter();
    replicas.map(|node| figure(node.running()?.id())).collect()
}

/// Prints the figures, and returns the mark for the greatest.
fn idle_mark(what: &str, figures: Vec<f64>, bound: f64) -> Mark {
    let most = figures.iter().copied().fold(0.0, f64::max);
    println!("{what}: median {:.2}, at most {most:.2}", median(figures));
    Mark::at_most(format!("an idle replica, {what}"), most, bound)
}
