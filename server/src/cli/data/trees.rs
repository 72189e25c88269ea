//! `calamus trees`

use calamus_engine::tree::page::PAGE_BYTES;
use clap::Args;
use comfy_table::CellAlignment;
use serde_json::json;

use super::DataArgs;
use super::args::ReadArgs;
use crate::cli::common::print;
use crate::cli::{Exit, Failure, table};

/// Options of `trees`.
#[derive(Clone, Debug, Args)]
pub struct TreesArgs {
    /// Include the system trees ($...).
    #[arg(long)]
    system: bool,
    #[command(flatten)]
    read: ReadArgs,
    #[command(flatten)]
    data: DataArgs,
}

pub(crate) async fn run(args: TreesArgs) -> Result<Exit, Failure> {
    let client = args.data.connect().await?;
    let listed = client.trees(args.read.read_as(), args.system).await;
    let trees = listed.map_err(|error| args.data.read_failed("trees", &error))?.trees;
    if args.data.json() {
        let line = |tree: &calamus_client::proto::TreeInfo| {
            let bytes = tree.pages * PAGE_BYTES as u64;
            format!("{}\n", json!({ "tree": tree.name, "entries": tree.entries, "pages": tree.pages, "bytes": bytes }))
        };
        return print(trees.iter().map(line).collect::<String>(), Exit::Done);
    }
    if trees.is_empty() {
        eprintln!("calamus: there are no trees yet; `calamus put TREE KEY VALUE` creates one");
        return Ok(Exit::Done);
    }
    let mut shown = table::new(&["tree", "entries", "size"]);
    for tree in trees {
        let size = table::bytes(tree.pages * PAGE_BYTES as u64);
        shown.add_row([super::bytes::escape(tree.name.as_bytes()), tree.entries.to_string(), size]);
    }
    for column in [1, 2] {
        shown.column_mut(column).expect("the table has three columns").set_cell_alignment(CellAlignment::Right);
    }
    print(format!("{shown}\n"), Exit::Done)
}
