//! `calamus text rebuild`

use calamus_commands::data::DataArgs;
use calamus_host::feature::Outcome;
use calamus_indexing::commands::{needs_wait, report, wait};
use clap::Args;

use super::create::spec_and_status;

#[derive(Args)]
pub struct RebuildArgs {
    /// The tree.
    tree: String,
    /// The index.
    name: String,
    /// Return at once, while the index is built in the background.
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    data: DataArgs,
}

pub async fn run(args: RebuildArgs) -> Outcome {
    let client = args.data.connect().await?;
    let index = client.tree(&args.tree).text_index(&args.name);
    let started = index.rebuild().await;
    let mut info = started.map_err(|error| args.data.txn_failed("the rebuild", &error))?;
    let rebuild = info.rebuild.take();
    let (spec, mut status) = spec_and_status(info);
    if rebuild.is_some_and(|rebuild| needs_wait(&rebuild, args.no_wait)) {
        status = wait(&args.data, |limit| index.wait_until_rebuilt(limit)).await?;
    }
    report(&spec, &status, &args.data)
}
