//! `calamus get TREE KEY`

use std::io::IsTerminal;

use calamus_commands::args::ReadArgs;
use calamus_commands::bytes;
use calamus_commands::common::print;
use calamus_host::failure::{Exit, Failure};
use clap::Args;
use serde_json::json;

use super::DataArgs;

/// Options of `get`.
#[derive(Clone, Debug, Args)]
pub struct GetArgs {
    /// The tree.
    tree: String,
    /// The key.
    key: String,
    /// Keys and values are hex digits.
    #[arg(long)]
    hex: bool,
    #[command(flatten)]
    read: ReadArgs,
    #[command(flatten)]
    data: DataArgs,
}

pub(super) async fn run(args: GetArgs) -> Result<Exit, Failure> {
    let key = bytes::parse(&args.key, args.hex, "key")?;
    let tree = args.read.tree(&args.data.connect().await?, &args.tree);
    let (entry, info) = tree
        .get_with_info(&key)
        .await
        .map_err(|error| args.data.read_failed("get", &error))?;
    let exit = if entry.is_some() {
        Exit::Done
    } else {
        Exit::No
    };
    if args.data.json() {
        let object = entry
            .as_ref()
            .map_or(json!({}), |entry| bytes::entry_json(entry, false, args.hex));
        let mut object = bytes::with_bytes(object, "key", &key, args.hex);
        object["tree"] = args.tree.into();
        object["found"] = entry.is_some().into();
        object["read_point"] = json!({
            "txn_id": info.position.txn_id,
            "timeline": info.position.timeline,
            "age_micros": info.age.as_micros() as u64,
            "node": info.node,
        });
        return print(format!("{object}\n"), exit);
    }
    let Some(entry) = entry else {
        eprintln!(
            "calamus: tree `{}` has no key `{}`",
            args.tree,
            bytes::escape(args.key.as_bytes())
        );
        return Ok(exit);
    };
    if args.hex {
        return print(
            format!("{}\n", bytes::to_hex(&entry.value)).as_bytes(),
            exit,
        );
    }
    let end: &[u8] = if std::io::stdout().is_terminal() {
        b"\n"
    } else {
        b""
    };
    print([&entry.value, end].concat(), exit)
}
