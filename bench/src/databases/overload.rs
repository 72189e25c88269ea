//! The latency of a lone caller's puts, with and without a flood of puts into another database.

use std::sync::LazyLock;

use anyhow::{Result, ensure};
use calamus_proto::v1::{CreateDatabaseRequest, DatabaseQuota};
use tokio::runtime::{Builder, Runtime};
use tokio::time::sleep;

use super::nodes::Nodes;
use super::options::DatabasesArgs;
use super::store::Store;
use super::writers::{Writers, print_sum, stop_and_verify};
use crate::cases::Marks;
use crate::layers::load::WARM_UP;
use crate::report::{Mark, median};

const QUIET: &str = "quiet";
const FLOODED: &str = "flooded";

/// The lone caller and its connections run here, so that they do not queue among the flood's tasks.
static QUIET_RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    let built = Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build();
    built.expect("a runtime with one thread starts")
});

pub async fn run(args: &DatabasesArgs, nodes: &Nodes, marks: &mut Marks) -> Result<()> {
    let quiet = start_quiet(nodes).await?;
    let mut flood = prepare_flood(args, nodes).await?;
    nodes.settled_leaders().await?;

    let mut ratios = Vec::new();
    for _ in 0..args.rounds {
        let alone_ms = p99_ms(args, "alone", &quiet).await?;
        flood.cut();
        flood.start(args.overload_clients);
        let beside_ms = p99_ms(args, "beside the flood", &quiet).await?;
        print_sum("the flood", &[flood.cut()]);
        flood.stop().await?;
        ratios.push(beside_ms / alone_ms);
    }
    let what = match args.overload_quota {
        0 => "p99 against alone, without a quota".to_owned(),
        quota => format!("p99 against alone, with a quota of {quota} writes a second"),
    };
    marks.add(Mark::at_most(what, median(ratios), 3.0));
    stop_and_verify(&mut [quiet, flood]).await?;
    nodes.compare_digests(&[QUIET.into(), FLOODED.into()]).await
}

async fn start_quiet(nodes: &Nodes) -> Result<Writers> {
    nodes.create(QUIET).await?;
    let client = QUIET_RUNTIME.spawn(nodes.connect(QUIET)).await??;
    let mut quiet = Writers::new(QUIET, Store::Calamus(client));
    let _entered = QUIET_RUNTIME.enter();
    quiet.start(1);
    Ok(quiet)
}

async fn prepare_flood(args: &DatabasesArgs, nodes: &Nodes) -> Result<Writers> {
    let mut quota = DatabaseQuota::default();
    quota.max_writes_per_second = args.overload_quota;
    let mut request = CreateDatabaseRequest::default();
    request.quota = Some(quota);
    nodes.create_with(FLOODED, request).await?;
    let client = nodes.connect(FLOODED).await?;
    Ok(Writers::new(FLOODED, Store::Calamus(client)))
}

async fn p99_ms(args: &DatabasesArgs, label: &str, quiet: &Writers) -> Result<f64> {
    sleep(WARM_UP).await;
    quiet.cut();
    sleep(args.round_length()).await;
    let window = quiet.cut();
    // A lone caller that is stuck adds at most one latency, which the p99 would not show.
    let pause = window.longest_pause;
    let puts = print_sum(label, &[window]);
    println!("its longest pause was {pause:.1?}");
    ensure!(!puts.latency.is_empty(), "no put was acknowledged");
    Ok(puts.quantile(0.99))
}
