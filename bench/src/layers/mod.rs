//! Benchmarks of indexes, counters, time series and full text, on public data. Each case gets a new
//! cluster of three nodes, takes turns with its rival, and verifies what was stored or answered.
//!
//! ```text
//! instructions  puts on a tree without an index, against an earlier program
//! indexes       puts with indexes, and an online build
//! range         ranges of an index
//! counter       one hot counter
//! samples       sustained samples, singly and in batches
//! bytes         the size of folded samples
//! text          indexing text
//! search        the best ten matches in that text
//!
//! documents     puts of documents, on Calamus and on PostgreSQL
//! sensors       the samples of `samples`, and their encodings
//! influx        an InfluxDB server and its client
//! load          clients that call in a closed loop
//! data          reads the files of bench/drivers/layers_data.py
//! options       the flags
//! ```

mod bytes;
mod counter;
mod data;
mod documents;
mod indexes;
mod influx;
pub mod instructions;
pub mod load;
mod options;
mod range;
mod samples;
mod search;
mod sensors;
mod text;

use std::path::Path;
use std::time::Duration;

use anyhow::Result;

use crate::backup::memory::Peak;
use crate::calamus::{self, Calamus};
use crate::cases::run_cases;
use crate::report::{Mark, mib};
use instructions::{Setup, Variant};
use options::Case;
pub use options::LayersArgs;

const MEMORY_INTERVAL: Duration = Duration::from_millis(50);

pub async fn run(args: LayersArgs) -> Result<()> {
    let binary = calamus::binary(args.common.binary.as_deref())?;
    run_cases(&args.only, async |case, marks| {
        marks.add_all(run_case(case, &args, &binary).await?);
        Ok(())
    })
    .await
}

async fn run_case(case: Case, args: &LayersArgs, binary: &Path) -> Result<Vec<Mark>> {
    match case {
        Case::Instructions => {
            let setup = Setup {
                common: &args.common,
                scale: args.scale,
                before: args.before.as_deref(),
            };
            instructions::run(&setup, binary, &[Variant::NoIndex, Variant::IndexElsewhere]).await
        }
        Case::Puts => on_cluster(args, binary, indexes::puts).await,
        Case::Follower => on_cluster(args, binary, indexes::follower).await,
        Case::Build => on_cluster(args, binary, indexes::build).await,
        Case::Range => on_cluster(args, binary, range::run).await,
        Case::Counter => on_cluster(args, binary, counter::run).await,
        Case::Bytes => on_cluster(args, binary, bytes::run).await,
        Case::Text => on_cluster(args, binary, text::run).await,
        Case::Singly => on_cluster(args, binary, samples::singly).await,
        Case::Batches => on_cluster(args, binary, samples::batches).await,
    }
}

/// Gives a case a new cluster and a folder for its rival. Adds the mark for memory, and fails unless
/// the nodes end with equal digests.
async fn on_cluster(
    args: &LayersArgs,
    binary: &Path,
    case: impl AsyncFnOnce(&LayersArgs, &Calamus, &Path) -> Result<Vec<Mark>>,
) -> Result<Vec<Mark>> {
    let home = args.common.temp_dir()?;
    let mut plan = calamus::plan(binary, home.path());
    if let Some(budget) = args.memory_mib {
        plan.flags.push(format!("--memory-mib={budget}"));
    }
    let mut calamus = Calamus::form(plan).await?;
    let first_term = calamus.leader().await?.term;
    let budget_mib = crate::scrape::budget_mib(&calamus.cluster.nodes()[0]).await?;
    let mut peaks = Vec::new();
    for node in calamus.cluster.nodes() {
        peaks.push(Peak::every(MEMORY_INTERVAL, node.running()?.id())?);
    }

    let marks = case(args, &calamus, home.path()).await;
    let peaks_mib: Vec<_> = peaks.iter().map(|peak| mib(peak.most())).collect();
    println!("peak anonymous memory of the nodes: {peaks_mib:.0?} of {budget_mib} MiB each");
    // The log of a node that has died says more than the error of its client.
    calamus.cluster.check_running()?;
    let mut marks = marks?;
    let most_mib = peaks_mib.into_iter().fold(0.0, f64::max);
    marks.push(Mark::at_most("MiB of a node", most_mib, budget_mib));

    if calamus.leader().await?.term != first_term {
        println!("an election has disturbed this case");
    }
    calamus.cluster.settle().await?;
    Ok(marks)
}
