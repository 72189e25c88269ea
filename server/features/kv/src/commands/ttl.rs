//! `calamus ttl TREE KEY`

use calamus_client::Lifetime;
use calamus_commands::common::print;
use calamus_commands::{bytes, table};
use calamus_host::failure::{Exit, Failure};
use clap::Args;
use serde_json::json;

use super::DataArgs;
use super::get::no_such_key;

/// Options of `ttl`.
#[derive(Clone, Debug, Args)]
pub struct TtlArgs {
    /// The tree.
    tree: String,
    /// The key.
    key: String,
    /// KEY is hex digits.
    #[arg(long)]
    hex: bool,
    #[command(flatten)]
    data: DataArgs,
}

pub(super) async fn run(args: TtlArgs) -> Result<Exit, Failure> {
    let key = bytes::parse(&args.key, args.hex, "key")?;
    let tree = args.data.connect().await?.tree(&args.tree);
    let lifetime = tree
        .lifetime(&key)
        .await
        .map_err(|error| args.data.read_failed("ttl", &error))?;
    let found = !matches!(lifetime, Lifetime::Missing);
    let remaining = match lifetime {
        Lifetime::Remaining(time) => Some(time),
        _ => None,
    };

    if args.data.json() {
        let mut document = bytes::with_bytes(json!({ "tree": args.tree }), "key", &key, args.hex);
        document["found"] = found.into();
        document["remaining_ms"] = json!(remaining.map(|time| time.as_millis()));
        let exit = if found { Exit::Done } else { Exit::No };
        return print(format!("{document}\n"), exit);
    }
    if !found {
        return Err(no_such_key(&args.tree, &args.key));
    }
    match remaining {
        Some(time) => print(table::time_left(time) + "\n", Exit::Done),
        None => print("none\n", Exit::Done),
    }
}
