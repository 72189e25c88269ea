//! The time from commit to visible. In both systems, a commit waits for two of three nodes, and
//! the replicas hang below those three in the same shape.

use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use calamus_harness::compare::{data_file, difference};
use calamus_harness::{LIMIT, Node};
use rustix::process::Signal;

use super::fleet::{Fleet, MEMBERS};
use super::load::{Load, Reader, WRITERS};
use super::{ReplicasArgs, Setup};
use crate::calamus::Calamus;
use crate::cases::Case;
use crate::postgres::{Footprint, Postgres};
use crate::report::Figures;

const HOPS: usize = 3;

/// A system, and a reader on each of its replicas.
enum Replicas<'a> {
    Calamus(&'a Calamus, Vec<Reader>),
    Postgres(Box<Postgres>, Vec<Reader>),
}

impl Replicas<'_> {
    /// Measures one round. The readers before `first_reader` take no part.
    async fn measure(&mut self, load: Load, first_reader: usize) -> Result<Figures> {
        let lag = match self {
            Replicas::Calamus(calamus, readers) => {
                load.lag(*calamus, &mut readers[first_reader..]).await?
            }
            Replicas::Postgres(postgres, readers) => {
                load.lag(&**postgres, &mut readers[first_reader..]).await?
            }
        };
        // A short lag counts only if the cluster has also kept up with the load.
        let share = lag.puts_a_second / f64::from(load.puts_a_second);
        Ok(Figures::from([
            ("from commit, p50 ms", lag.from_commit.quantile(0.5)),
            ("from commit, p99 ms", lag.from_commit.quantile(0.99)),
            ("from request, p50 ms", lag.from_request.quantile(0.5)),
            ("from request, p99 ms", lag.from_request.quantile(0.99)),
            ("puts a second", lag.puts_a_second),
            ("the same against the planned rate", share),
        ]))
    }
}

/// The rounds of the two systems alternate.
pub async fn hops(args: &ReplicasArgs, setup: &Setup) -> Result<()> {
    let load = Load {
        puts_a_second: args.hops_rate,
        length: args.round_length(),
    };
    let mut fleet = Fleet::start(setup, MEMBERS).await?;
    for _ in 0..HOPS {
        fleet.extend_chain().await?;
    }
    let parents = shape(&fleet).await?;
    let mut case = Case::new("three hops", args.rounds.into()).dividing_medians();
    case.add("calamus", replicas_of(&fleet));
    if args.vs.is_some() {
        case.add(
            "postgres",
            start_rival(setup, &parents, Footprint::Usual).await?,
        );
    }
    case.run(async |replicas, _| replicas.measure(load, HOPS - 1).await)
        .await
}

/// One system runs after the other, because so many processes are a load even when they are idle.
pub async fn many(args: &ReplicasArgs, setup: &Setup) -> Result<()> {
    let load = Load {
        puts_a_second: args.rate,
        length: args.round_length(),
    };
    let mut fleet = Fleet::start(setup, MEMBERS).await?;
    fleet.resize(args.replicas, &[]).await?;
    let parents = shape(&fleet).await?;
    let measure_alone = async |name: &str, replicas: Replicas<'_>| {
        let title = format!("{} replicas", args.replicas);
        let mut case = Case::new(title, args.rounds.into()).dividing_medians();
        case.add(name, replicas);
        case.measure(async |replicas, _| replicas.measure(load, 0).await)
            .await
    };
    let mut table = measure_alone("calamus", replicas_of(&fleet)).await?;
    stop_and_compare(fleet).await?;
    if args.vs.is_some() {
        let rival = start_rival(setup, &parents, Footprint::Small).await?;
        table
            .columns
            .extend(measure_alone("postgres", rival).await?.columns);
    }
    table.print();
    Ok(())
}

fn replicas_of(fleet: &Fleet) -> Replicas<'_> {
    let channels = fleet.replicas.iter().map(Node::channel);
    Replicas::Calamus(&fleet.calamus, channels.map(Reader::Calamus).collect())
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
    setup: &Setup,
    parents: &[usize],
    footprint: Footprint,
) -> Result<Replicas<'static>> {
    let mut postgres = Postgres::start_with(setup.home.path(), WRITERS, footprint).await?;
    let mut readers = Vec::new();
    for &parent in parents {
        readers.push(Reader::Postgres(postgres.add_standby(parent).await?));
    }
    Ok(Replicas::Postgres(Box::new(postgres), readers))
}

/// Stops all nodes at the same transaction. Fails unless their data files are equal.
async fn stop_and_compare(mut fleet: Fleet) -> Result<()> {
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
    ensure!(
        differing == 0,
        "{differing} data files differ from the first member's"
    );
    println!("all data files are equal");
    Ok(())
}
