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
use crate::report::{Figures, mib};
use instructions::{Setup, Variant};
use options::CaseName;
pub use options::LayersArgs;

const MEMORY_INTERVAL: Duration = Duration::from_millis(50);

pub async fn run(args: LayersArgs) -> Result<()> {
    let binary = calamus::binary(args.common.binary.as_deref())?;
    run_cases(&args.only, async |case| {
        run_case(case, &args, &binary).await
    })
    .await
}

async fn run_case(case: CaseName, args: &LayersArgs, binary: &Path) -> Result<()> {
    match case {
        CaseName::Instructions => {
            let setup = Setup {
                common: &args.common,
                scale: args.scale,
                before: args.before.as_deref(),
            };
            instructions::run(&setup, binary, &[Variant::NoIndex, Variant::IndexElsewhere]).await
        }
        CaseName::Puts => on_cluster(args, binary, indexes::puts).await,
        CaseName::Follower => on_cluster(args, binary, indexes::follower).await,
        CaseName::Build => on_cluster(args, binary, indexes::build).await,
        CaseName::Range => on_cluster(args, binary, range::run).await,
        CaseName::Counter => on_cluster(args, binary, counter::run).await,
        CaseName::Bytes => on_cluster(args, binary, bytes::run).await,
        CaseName::Text => on_cluster(args, binary, text::run).await,
        CaseName::Singly => on_cluster(args, binary, samples::singly).await,
        CaseName::Batches => on_cluster(args, binary, samples::batches).await,
    }
}

/// Gives a case a new cluster and a folder for its rival. Prints the nodes' memory, and fails unless
/// they end with equal digests.
async fn on_cluster(
    args: &LayersArgs,
    binary: &Path,
    case: impl AsyncFnOnce(&LayersArgs, &Calamus, &Path) -> Result<()>,
) -> Result<()> {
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

    let outcome = case(args, &calamus, home.path()).await;
    let mut memory = Figures::from([("the budget of each node", budget_mib)]);
    for (node, peak) in calamus.cluster.nodes().iter().zip(peaks) {
        memory.add(format!("the peak of {}", node.name()), mib(peak.most()));
    }
    memory.print("anonymous MiB");
    // The log of a node that has died says more than the error of its client.
    calamus.cluster.check_running()?;
    outcome?;

    if calamus.leader().await?.term != first_term {
        println!("an election has disturbed this case");
    }
    calamus.cluster.settle().await?;
    Ok(())
}
