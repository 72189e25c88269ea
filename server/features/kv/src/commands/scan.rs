//! `calamus scan TREE`

use std::io::{self, BufWriter, Write};

use calamus_client::KeyValue;
use calamus_commands::args::{RangeArgs, ReadArgs};
use calamus_commands::bytes;
use calamus_commands::common::{stdout_failed, unless_gone};
use calamus_commands::input::json;
use calamus_host::failure::{Exit, Failure};
use clap::Args;

use super::DataArgs;
use super::integer::{self, ValueType};

/// Options of `scan`.
#[derive(Clone, Debug, Args)]
pub struct ScanArgs {
    /// The tree.
    tree: String,
    #[command(flatten)]
    range: RangeArgs,
    /// Print at most this many entries; 0 for no limit.
    #[arg(long, default_value_t = 0)]
    limit: u64,
    /// Print in descending key order.
    #[arg(long)]
    reverse: bool,
    /// Print keys only.
    #[arg(long)]
    keys: bool,
    /// Keys and values are hex digits.
    #[arg(long)]
    hex: bool,
    /// Print only the values, one JSON document per line, for `calamus load`.
    #[arg(long, conflicts_with_all = ["keys", "hex", "json"])]
    jsonl: bool,
    /// Print the values as numbers, as `incr` stores them.
    #[arg(long = "as", value_name = "TYPE", conflicts_with_all = ["keys", "jsonl"])]
    value_type: Option<ValueType>,
    #[command(flatten)]
    read: ReadArgs,
    #[command(flatten)]
    data: DataArgs,
}

pub(super) async fn run(args: ScanArgs) -> Result<Exit, Failure> {
    let mut out = BufWriter::with_capacity(1 << 16, io::stdout());
    scan(&args, &mut out).await?;
    flush(&mut out).map(|()| Exit::Done)
}

fn flush(out: &mut impl Write) -> Result<(), Failure> {
    unless_gone(out.flush()).map_err(|error| stdout_failed(&error))
}

/// Writes the entries to `out`, and returns their number.
pub(super) async fn scan(args: &ScanArgs, out: &mut impl Write) -> Result<u64, Failure> {
    let range = args.range.range(args.hex)?;
    let tree = args.read.tree(&args.data.connect().await?, &args.tree);
    let scan = if args.limit == 0 {
        tree.scan(range)
    } else {
        tree.scan(range).limit(args.limit)
    };
    let scan = if args.reverse { scan.reverse() } else { scan };
    let scan = if args.keys { scan.keys_only() } else { scan };
    let failed = |error| args.data.read_failed("scan", &error);
    let mut entries = scan.await.map_err(failed)?;
    let mut count = 0;
    let mut others = 0;
    let mut first_other = None;
    loop {
        // With a slow terminal the next entry is always there, and a shell would miss Ctrl-C.
        tokio::task::coop::consume_budget().await;
        let entry = match entries.next_entry().await {
            Ok(Some(entry)) => entry,
            Ok(None) => break,
            Err(error) => {
                // The entries so far are printed before the error.
                flush(out)?;
                return Err(failed(error));
            }
        };
        let line = if args.jsonl {
            document(&entry.value)
        } else {
            line(args, &entry).map(String::into_bytes)
        };
        let Some(line) = line else {
            others += 1;
            first_other.get_or_insert(entry.key);
            continue;
        };
        match out.write_all(&line) {
            Ok(()) => {}
            // The reader has closed the pipe, as `head` does.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(count),
            Err(error) => return Err(stdout_failed(&error)),
        }
        count += 1;
    }
    let Some(key) = first_other else {
        return Ok(count);
    };
    flush(out)?;
    let (expected, next) = match args.value_type {
        Some(ValueType::Int) => ("integers of 8 bytes", "omit --as to see every entry"),
        None => (
            "JSON documents",
            "`calamus dump` writes every entry, and `calamus load` reads that format",
        ),
    };
    let what =
        format!("not all values are {expected}: {count} were printed, {others} were left out");
    let why = format!(
        "the first of them is under the key `{}`",
        bytes::shorten(&bytes::escape(&key))
    );
    Err(Failure::new(what, why, next))
}

/// The value as one line, if it is a JSON object.
pub(super) fn document(value: &[u8]) -> Option<Vec<u8>> {
    let text = std::str::from_utf8(value).ok()?.trim_ascii().as_bytes();
    let is_whole = json::object(text, "", true).is_ok_and(|object| object.end == text.len());
    if !is_whole {
        return None;
    }
    let mut line = json::on_one_line(text.to_vec());
    line.push(b'\n');
    Some(line)
}

/// The line of an entry, unless its value is not of the type that `--as` names.
fn line(args: &ScanArgs, entry: &KeyValue) -> Option<String> {
    let number = match args.value_type {
        Some(ValueType::Int) => Some(integer::decode(&entry.value)?),
        None => None,
    };
    if args.data.json() {
        let mut document = bytes::entry_json(entry, args.keys, args.hex);
        if let Some(number) = number {
            document["value_int"] = number.into();
        }
        return Some(format!("{document}\n"));
    }
    let show = if args.hex {
        bytes::to_hex
    } else {
        bytes::escape
    };
    let key = show(&entry.key);
    if args.keys {
        Some(format!("{key}\n"))
    } else if let Some(number) = number {
        Some(format!("{key}\t{number}\n"))
    } else {
        Some(format!("{key}\t{}\n", show(&entry.value)))
    }
}
