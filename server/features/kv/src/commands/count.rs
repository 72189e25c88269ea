//! `calamus count TREE`

use calamus_commands::args::{RangeArgs, ReadArgs};
use calamus_commands::common::print;
use calamus_host::failure::{Exit, Failure};
use clap::Args;
use serde_json::json;

use super::DataArgs;

/// Options of `count`.
#[derive(Clone, Debug, Args)]
pub struct CountArgs {
    /// The tree.
    tree: String,
    #[command(flatten)]
    range: RangeArgs,
    /// Keys are hex digits.
    #[arg(long)]
    hex: bool,
    #[command(flatten)]
    read: ReadArgs,
    #[command(flatten)]
    data: DataArgs,
}

pub(crate) async fn run(args: CountArgs) -> Result<Exit, Failure> {
    let range = args.range.range(args.hex)?;
    let tree = args.read.tree(&args.data.connect().await?, &args.tree);
    let keys = tree
        .count(range)
        .await
        .map_err(|error| args.data.read_failed("count", &error))?;
    let line = if args.data.json() {
        json!({ "tree": args.tree, "keys": keys })
    } else {
        keys.into()
    };
    print(format!("{line}\n"), Exit::Done)
}
