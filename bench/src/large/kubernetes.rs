//! The load of Kubernetes on gigabytes of objects. A round has two halves. The first makes history,
//! and a compaction removes it during the second. Only one system exists at a time.

use std::path::Path;
use std::time::Instant;

use anyhow::{Result, ensure};

use super::memory::Memory;
use super::objects::{self, Objects, disk_bytes};
use super::{LargeArgs, member};
use crate::calamus;
use crate::cases::Case;
use crate::etcd_api::server::{self, Server};
use crate::report::{Combine, Figures, Ratios};

const OBJECT_BYTES: u16 = 4096;

pub async fn against_etcd(args: &LargeArgs, binary: &Path, dir: &Path) -> Result<()> {
    let object_bytes = args.object_bytes.unwrap_or(OBJECT_BYTES).into();
    let count = objects::count_in(args.data_mib.unwrap_or(objects::DATA_MIB), object_bytes)?;
    calamus::require_space(dir, args.nodes.into(), count * disk_bytes(object_bytes))?;
    if args.vs.is_some() {
        // A missing etcd should not show only after the long turn of Calamus.
        Server::start(None, dir, 1).await?;
    }
    let mut case = Case::new(format!("{count} objects"), 1);
    for binary in args.systems(binary) {
        case.add(server::name_of(binary), binary);
    }
    case.run(async |binary, _| {
        let server = Server::start(*binary, dir, args.nodes.into()).await?;
        let objects = Objects::new(server, object_bytes);
        let mut figures = Figures::default();
        let outcome = turn(args, objects, count, &mut figures).await;
        // A turn is long, so a late failure must not lose its figures.
        outcome.inspect_err(|_| eprintln!("the failed turn has measured {figures}"))?;
        Ok(figures)
    })
    .await
}

async fn turn(
    args: &LargeArgs,
    mut objects: Objects,
    count: u64,
    figures: &mut Figures,
) -> Result<()> {
    let memory = Memory::watch(objects.server().nodes())?;
    objects.grow(count).await?;
    figures.append(round(args, &objects).await?);
    memory.add_usage(objects.server(), figures).await?;
    let last_key = objects.last_key();
    member::measure(objects.server_mut()?, last_key, figures).await?;
    objects.verify().await
}

pub async fn budget(args: &LargeArgs, binary: &Path, dir: &Path) -> Result<()> {
    let smaller_mib = args.data_mib.unwrap_or(objects::DATA_MIB);
    ensure!(
        args.larger_mib > smaller_mib,
        "--larger-mib must exceed --data-mib"
    );
    let object_bytes = args.object_bytes.unwrap_or(objects::PAGE_FILLING_BYTES);
    let object_bytes = object_bytes.into();
    let fewer = objects::count_in(smaller_mib, object_bytes)?;
    let more = objects::count_in(args.larger_mib, object_bytes)?;
    calamus::require_space(dir, 1, more * disk_bytes(object_bytes))?;
    let mut plan = calamus::plan(binary, dir);
    plan.nodes = 1;
    plan.flags.push(format!("--memory-mib={}", args.budget_mib));
    let server = Server::form(plan).await?;
    let memory = Memory::watch(server.nodes())?;
    let mut objects = Objects::new(server, object_bytes);

    // The node only grows, so the sizes cannot take turns.
    let case = Case::new("one node", 1).ratios(Ratios::OthersToFirst);
    let mut case = case.dividing_medians();
    case.add(format!("{smaller_mib} MiB"), fewer);
    case.add(format!("{} MiB", args.larger_mib), more);
    case.run(async |&mut count, _| {
        objects.grow(count).await?;
        let mut figures = Figures::default();
        for number in 1..=args.rounds {
            let measured = round(args, &objects).await?;
            eprintln!("{count} objects, round {number}: {measured}");
            figures.append(measured);
        }
        memory.add_usage(objects.server(), &mut figures).await?;
        Ok(figures)
    })
    .await?;
    objects.verify().await
}

async fn round(args: &LargeArgs, objects: &Objects) -> Result<Figures> {
    let first = objects.update(args.round_length()).await?;
    let server = objects.server();
    let revision = server.size().await?.revision;
    let compaction = async {
        let began = Instant::now();
        server.compact(revision).await?;
        anyhow::Ok(began.elapsed())
    };
    let (second, compacting) = tokio::try_join!(objects.update(args.round_length()), compaction)?;

    let mut figures = Figures::default();
    for (half, when) in [(&first, "before compaction"), (&second, "with compaction")] {
        let rate = half.operations_a_second();
        figures.add(format!("updates a second, {when}"), rate);
        figures.add(format!("p99 ms, {when}"), half.p99());
    }
    figures.add("seconds of the compaction", compacting.as_secs_f64());
    let errors = first.errors + second.errors;
    figures.add_as(Combine::Sum, "errors", errors as f64);
    Ok(figures)
}
