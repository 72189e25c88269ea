//! `calamus get TREE KEY`

use std::io::IsTerminal;

use calamus_commands::args::ReadArgs;
use calamus_commands::bytes;
use calamus_commands::common::print;
use calamus_commands::kept;
use calamus_host::failure::{Exit, Failure};
use calamus_host::process::output;
use clap::Args;
use serde_json::json;

use super::DataArgs;
use super::integer::{self, ValueType};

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
    /// Print the value as a number, as `incr` stores it.
    #[arg(long = "as", value_name = "TYPE")]
    value_type: Option<ValueType>,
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
    let number = match (&entry, args.value_type) {
        (Some(entry), Some(ValueType::Int)) => Some(as_integer(&args.data, &entry.value)?),
        _ => None,
    };
    if args.data.json() {
        let object = entry
            .as_ref()
            .map_or(json!({}), |entry| bytes::entry_json(entry, false, args.hex));
        let mut object = bytes::with_bytes(object, "key", &key, args.hex);
        if let Some(number) = number {
            object["value_int"] = number.into();
        }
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
        output::complain(&no_such_key(&args.tree, &args.key).to_string());
        return Ok(exit);
    };
    if let Some(number) = number {
        return print(format!("{number}\n"), exit);
    }
    if args.hex {
        return print(
            format!("{}\n", bytes::to_hex(&entry.value)).as_bytes(),
            exit,
        );
    }
    let is_terminal = std::io::stdout().is_terminal();
    if is_terminal && integer::is_likely(&entry.value) {
        output::complain("calamus: if this value is a counter, `--as int` shows its number");
    }
    // In a shell, the output of the next command follows.
    let end: &[u8] = if is_terminal || kept::is_in_shell() {
        b"\n"
    } else {
        b""
    };
    print([&entry.value, end].concat(), exit)
}

fn as_integer(data: &DataArgs, value: &[u8]) -> Result<i64, Failure> {
    integer::decode(value).ok_or_else(|| {
        let why = format!("an integer has 8 bytes, and this value has {}", value.len());
        data.tell(&json!({ "error": "not_an_integer", "message": why }));
        Failure::new("the value is not an integer", why, "omit --as to see it")
    })
}

pub(super) fn no_such_key(tree: &str, key: &str) -> Failure {
    let key = bytes::escape(key.as_bytes());
    Failure::new(format!("tree `{tree}` has no key `{key}`"), "", "").with_exit(Exit::No)
}
