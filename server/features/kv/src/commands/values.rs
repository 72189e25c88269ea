//! `calamus values add`, `remove` and `list`: multi-value trees.

use std::fmt::Write;

use calamus_client::{KeyRange, KeyValues, Op, OpResult, Txn};
use calamus_commands::args::{RangeArgs, ReadArgs};
use calamus_commands::bytes;
use calamus_commands::common::stdout_failed;
use calamus_host::failure::{Exit, Failure};
use clap::{Args, Subcommand};
use serde_json::json;

use super::session::{self, SessionArgs};
use super::{DataArgs, WITHHELD, committed_json};

/// Options of `values`.
#[derive(Clone, Debug, Args)]
pub struct ValuesArgs {
    #[command(subcommand)]
    command: ValuesCommand,
}

#[derive(Clone, Debug, Subcommand)]
enum ValuesCommand {
    /// Add values to a key, in one transaction. A missing tree is created as a multi-value tree.
    Add(ChangeArgs),
    /// Remove values from a key, in one transaction. `calamus del` removes whole keys.
    Remove(ChangeArgs),
    /// Print one line for each value: of one key, or of a range of keys.
    List(ListArgs),
}

#[derive(Clone, Debug, Args)]
struct ChangeArgs {
    /// The tree.
    tree: String,
    /// The key.
    key: String,
    /// The values, of 1 to 2048 bytes each.
    #[arg(required = true)]
    values: Vec<String>,
    /// The key and the values are hex digits.
    #[arg(long)]
    hex: bool,
    #[command(flatten)]
    session: SessionArgs,
    #[command(flatten)]
    data: DataArgs,
}

#[derive(Clone, Debug, Args)]
struct ListArgs {
    /// The tree.
    tree: String,
    /// Only this key.
    #[arg(conflicts_with_all = ["prefix", "from", "to"])]
    key: Option<String>,
    #[command(flatten)]
    range: RangeArgs,
    /// Print each key once, with the number of its values.
    #[arg(long)]
    keys: bool,
    /// Keys and values are hex digits.
    #[arg(long)]
    hex: bool,
    #[command(flatten)]
    read: ReadArgs,
    #[command(flatten)]
    data: DataArgs,
}

pub(crate) async fn run(args: ValuesArgs) -> Result<Exit, Failure> {
    match args.command {
        ValuesCommand::Add(args) => change(&args, true).await,
        ValuesCommand::Remove(args) => change(&args, false).await,
        ValuesCommand::List(args) => list(&args).await,
    }
}

async fn change(args: &ChangeArgs, adds: bool) -> Result<Exit, Failure> {
    let (what, verb) = if adds {
        ("values add", "added")
    } else {
        ("values remove", "removed")
    };
    let key = bytes::parse(&args.key, args.hex, "key")?;
    let mut txn = Txn::new();
    for value in &args.values {
        let op = if adds {
            Op::add_value
        } else {
            Op::remove_value
        };
        let value = bytes::parse(value, args.hex, "value")?;
        txn = txn.then(op(&args.tree, &key, value));
    }
    session::run(&args.data, &args.session, what, txn, |done| {
        let changed = |at: &usize| done.result(*at) == Some(OpResult::ValuesChanged { count: 1 });
        let count = (0..args.values.len()).filter(changed).count();
        let mut document = committed_json(done.txn_id, (done.attempts, done.unknown_attempts));
        // A removal that finds nothing, like an addition of what is there, has a txn id only if its
        // result is withheld.
        let is_withheld = count == 0 && done.txn_id != 0;
        document[verb] = json!((!is_withheld).then_some(count));
        let line = match done.txn_id {
            _ if args.data.json() => document.to_string(),
            0 => format!("nothing {verb}"),
            txn_id if is_withheld => format!("committed as txn {txn_id}; {WITHHELD}"),
            txn_id => format!("{count} {verb}, committed as txn {txn_id}"),
        };
        (line, Exit::Done)
    })
    .await
}

async fn list(args: &ListArgs) -> Result<Exit, Failure> {
    let range = match &args.key {
        Some(key) => {
            let key = bytes::parse(key, args.hex, "key")?;
            KeyRange::from(&key..=&key)
        }
        None => args.range.range(args.hex)?,
    };
    let pages = args
        .read
        .tree(&args.data.connect().await?, &args.tree)
        .list_values(range);
    let mut pages = if args.keys { pages.keys_only() } else { pages };
    let mut found = false;
    while let Some(page) = pages
        .next_page()
        .await
        .map_err(|error| args.data.read_failed("values list", &error))?
    {
        found |= !page.is_empty();
        let text: String = page.iter().map(|key| lines(args, key)).collect();
        match std::io::Write::write_all(&mut std::io::stdout(), text.as_bytes()) {
            Ok(()) => {}
            // The reader has closed the pipe, as `head` does.
            Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => break,
            Err(error) => return Err(stdout_failed(&error)),
        }
    }
    // An empty range is normal, but a missing key has its own exit code.
    Ok(if found || args.key.is_none() {
        Exit::Done
    } else {
        Exit::No
    })
}

fn lines(args: &ListArgs, listed: &KeyValues) -> String {
    let show = if args.hex {
        bytes::to_hex
    } else {
        bytes::escape
    };
    let object = json!({ "version": listed.version, "count": listed.count });
    let object = bytes::with_bytes(object, "key", &listed.key, args.hex);
    let key = show(&listed.key);
    if args.keys {
        return if args.data.json() {
            format!("{object}\n")
        } else {
            format!("{key}\t{}\n", listed.count)
        };
    }
    let mut text = String::new();
    for value in &listed.values {
        let written = if args.data.json() {
            let object = bytes::with_bytes(object.clone(), "value", value, args.hex);
            writeln!(text, "{object}")
        } else {
            writeln!(text, "{key}\t{}", show(value))
        };
        written.expect("writing to a string cannot fail");
    }
    text
}
