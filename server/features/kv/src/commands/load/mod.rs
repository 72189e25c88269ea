//! `calamus load FILE --tree T --key FIELD`
//!
//! Each JSON document or CSV row becomes a value, and one of its fields becomes the key. A dump, or
//! an input with `--entries`, has the keys and values themselves. Several workers send batches
//! concurrently, one transaction per batch. Guarantees:
//! - A batch is validated before it is sent. A bad line ends the load before its batch, and the
//!   error names the line.
//! - A batch is retried until it commits. A session ensures that it runs only once.
//! - If documents share a key, the last one in the file wins, and the duplicates are counted: see
//!   `send`.
//! - The position file advances only over batches that are *all* acknowledged.

mod attach;
mod batch;
mod batches;
mod beginning;
mod document;
mod entries;
#[cfg(test)]
mod fuzz_test;
mod keys;
#[cfg(test)]
mod load_test;
mod outline;
mod position;
mod reader;
mod send;
mod spill;
mod summary;
mod types;
mod window;

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use calamus_client::{Client, Outcome, TxnError};
use calamus_commands::common::print;
use calamus_commands::input::{Input, InputError, TextOffset};
use calamus_commands::spreadsheet;
use calamus_engine::tree::btree::TreeKind;
use calamus_host::failure::{Exit, Failure};
use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};

use self::attach::TargetTree;
use self::batch::Limits;
use self::batches::Batches;
use self::keys::Keys;
use self::position::{Position, PrefixHash};
use self::reader::{Reader, Reading};
use self::summary::Summary;
use self::types::{Detected, TypeArgs};
use super::dump::left_out::{LeftOut, warn};
use super::{DataArgs, next_step};

/// A resumed load rereads the part that is already loaded, to detect duplicate keys, unless that
/// part is larger than this.
const MAX_REREAD_BYTES: u64 = 256 << 20;
/// The default of `--batch` for JSON documents.
const DOCUMENTS_PER_BATCH: u32 = 100;
/// The default of `--batch` for entries and tables, which come in bulk.
const ROWS_PER_BATCH: u32 = 2_000;

/// Options of `load`.
#[derive(Clone, Debug, Args)]
pub struct LoadArgs {
    /// The input: JSON (lines, an array, or multi-line documents) or CSV with a header; UTF-8 or
    /// UTF-16, optionally gzipped. `-` (the default) is stdin.
    #[arg(default_value = "-")]
    file: PathBuf,
    #[arg(hide = true)]
    more: Vec<PathBuf>,
    /// The tree to load the documents into.
    #[arg(long)]
    tree: String,
    /// The field or CSV column to use as each document's key. A field must be a string or an
    /// integer. A dump needs neither this nor --entries.
    #[arg(long, value_name = "FIELD")]
    key: Option<String>,
    /// Load keys and values byte for byte: the output of `dump` or `scan --json`, or CSV with the
    /// columns key and value.
    #[arg(long, conflicts_with = "key")]
    entries: bool,
    /// As --entries, but add each value to its key's set in a multi-value tree. A dump of such a
    /// tree does not need this.
    #[arg(long, conflicts_with = "key")]
    multi_value: bool,
    /// The input is CSV with this separator: ',', ';', '|' or tab. By default, the header shows it.
    #[arg(long, value_parser = spreadsheet::separator, value_name = "CHARACTER")]
    separator: Option<u8>,
    /// Remove the apostrophes that `dump --for-spreadsheet` put before cells of CSV.
    #[arg(long)]
    from_spreadsheet: bool,
    #[command(flatten)]
    types: TypeArgs,
    /// Documents per transaction (fewer if they are large). By default 100 JSON documents, or 2000
    /// entries or rows.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    batch: Option<u32>,
    /// The number of concurrent transactions. With 1, documents commit in the order of the input.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=1024))]
    clients: u32,
    /// Record the progress in this file. If the file exists, resume from it.
    #[arg(long, value_name = "FILE")]
    position: Option<PathBuf>,
    /// Append the key of each acknowledged document to this file, one per line, escaped as by
    /// `scan`.
    #[arg(long, value_name = "FILE")]
    acknowledged: Option<PathBuf>,
    /// Give up if a batch has not committed after this time.
    #[arg(long, default_value_t = 120.0, value_parser = calamus_commands::args::seconds, value_name = "SECONDS")]
    give_up: f64,
    #[command(flatten)]
    data: DataArgs,
}

impl LoadArgs {
    fn reading(&self) -> Reading<'_> {
        Reading {
            key: self.key.as_deref(),
            separator: self.separator,
            is_guarded: self.from_spreadsheet,
            is_multi_value: self.multi_value,
            must_be_dump: self.key.is_none() && !self.entries && !self.multi_value,
            types: self.types.is_given().then_some(&self.types),
        }
    }
}

/// Why a load ended early.
#[derive(Debug)]
pub(super) enum LoadError {
    /// The input is invalid or unreadable.
    Input(InputError),
    /// A batch could not be committed, or its outcome could not be resolved.
    Batch { lines: String, error: TxnError },
    /// Writing the position file or the file of acknowledged keys failed.
    Io { doing: String, error: io::Error },
}

pub(super) async fn run(mut args: LoadArgs) -> Result<Exit, Failure> {
    if !args.more.is_empty() {
        let why = "one load reads one input";
        let next = "concatenate them: cat FILES | calamus load - ... (zcat -f FILES if some are \
             compressed)";
        let what = format!("{} files are named", args.more.len() + 1);
        return Err(Failure::new(what, why, next).with_exit(Exit::Usage));
    }
    let input = Input::open(&args.file, "load")?;
    if args.position.is_some() && input.file_bytes.is_none() {
        let why = format!("{} cannot be read a second time", input.source.name);
        let next = "save the documents to a file, and load that; or leave --position out";
        return Err(
            Failure::new("--position needs a regular file", why, next).with_exit(Exit::Usage)
        );
    }
    let client = &args.data.connect().await?.streaming();
    let detected = detect_numbers(&args, &input)?;
    if let Some(detected) = &detected {
        args.types.add(detected);
    }
    load(client, &args, input, detected).await
}

/// With `--detect-numbers`, reads the whole table once.
fn detect_numbers(args: &LoadArgs, input: &Input) -> Result<Option<Detected>, Failure> {
    let (true, Some(key)) = (args.types.detect_numbers, &args.key) else {
        return Ok(None);
    };
    let source = &input.source;
    if input.file_bytes.is_none() {
        let why = format!("{} cannot be read a second time", source.name);
        let next = "save the table to a file, and load that; or use --type COLUMN=number";
        let failure = Failure::new("--detect-numbers needs a regular file", why, next);
        return Err(failure.with_exit(Exit::Usage));
    }
    let refused = |error| {
        failure(
            args,
            &source.name,
            &Summary::new(0),
            LoadError::Input(error),
        )
    };
    let text = Input::open(&args.file, "load")?.buffer();
    let reader = Reader::open(text, source, args.reading(), TextOffset::default());
    let Reader::Table { table, .. } = reader.map_err(refused)? else {
        return Ok(None);
    };
    let detected = Detected::in_table(table, &args.types, key, args.from_spreadsheet);
    detected.map(Some).map_err(refused)
}

async fn load(
    client: &Client,
    args: &LoadArgs,
    input: Input,
    detected: Option<Detected>,
) -> Result<Exit, Failure> {
    let mut position = position(client, args, &input)?;
    let acknowledged = match &args.acknowledged {
        Some(path) => Some(open_to_append(path)?),
        None => None,
    };
    let bar = progress(args, &input, &position);
    let plain = if args.position.is_some() && input.is_plain {
        Some(PrefixHash::new(&input.file).map_err(|error| unreadable(args, &error))?)
    } else {
        None
    };

    let source = input.source.clone();
    let loaded = position.offset;
    let place = if loaded <= MAX_REREAD_BYTES {
        TextOffset::default()
    } else {
        position.place()
    };
    // A pipe is loaded as it arrives, a resumed load repeats only a few batches, and one client
    // keeps the file's order.
    let may_sort = input.file_bytes.is_some() && args.position.is_none() && args.clients > 1;
    let reading = args.reading();

    let reader = match Reader::open(input.buffer(), &source, reading, place) {
        Ok(reader) => reader,
        Err(error) => {
            bar.finish_and_clear();
            let is_usage = reading.must_be_dump && matches!(error, InputError::Line { .. });
            let summary = Summary::new(position.lines);
            let refused = finish(args, &source.name, &summary, Some(LoadError::Input(error)));
            if is_usage {
                return refused.map_err(|failure| failure.with_exit(Exit::Usage));
            }
            return refused;
        }
    };

    if matches!(reader, Reader::Entries { .. }) && !position.creates_tree {
        position.creates_tree = attach::is_missing(client, &args.tree).await;
    }
    let target = TargetTree {
        client,
        tree: &args.tree,
        is_new: position.creates_tree,
        give_up: Duration::from_secs_f64(args.give_up),
    };

    let usual = if matches!(reader, Reader::Documents { .. }) {
        DOCUMENTS_PER_BATCH
    } else {
        ROWS_PER_BATCH
    };
    let limits = Limits::new(args.batch.unwrap_or(usual), args.clients);
    let header_line = reader.header_line();
    let kind = reader.kind();
    // The sort spreads the documents of one key over many batches, but the values of one
    // key belong together.
    let may_sort = may_sort && kind != TreeKind::Multi;
    let sender = send::Sender {
        client,
        args,
        kind,
        acknowledged,
        plain,
        bar: bar.clone(),
    };
    let batches = |keys: Keys| Batches::new(reader, limits, keys, loaded).sorting(may_sort);
    let (mut summary, stopped) = sender.send_all(batches, position).await;
    summary.header_line = header_line;
    summary.detected = detected;
    if stopped.is_none() {
        bar.set_message("waiting for the indexes");
        target.attach(&mut summary).await;
    }
    bar.finish_and_clear();
    finish(args, &source.name, &summary, stopped)
}

fn open_to_append(path: &Path) -> Result<File, Failure> {
    let file = calamus_disk::private::options()
        .append(true)
        .create(true)
        .open(path);
    file.map_err(|error| {
        let what = format!("cannot append to {}", path.display());
        Failure::new(what, error, "check the path")
    })
}

/// Returns the position at which the load starts.
fn position(client: &Client, args: &LoadArgs, input: &Input) -> Result<Position, Failure> {
    let Some(path) = &args.position else {
        return Ok(Position::default());
    };
    let guard = if args.from_spreadsheet {
        " --from-spreadsheet"
    } else {
        ""
    };
    let entries = if args.multi_value {
        "--multi-value"
    } else {
        "--entries"
    };
    let types = args.types.fingerprint();
    let key = format!("{}{guard}{types}", args.key.as_deref().unwrap_or(entries));
    let begin = Position::of(&input.file, &args.tree, &key, &client.topology().cluster_id);
    let begin = begin.map_err(|error| unreadable(args, &error))?;
    Position::resume(path, begin, &input.file, input.is_plain).map_err(|why| {
        let what = format!("cannot resume from position file {}", path.display());
        Failure::new(
            what,
            why,
            "remove that file to load everything from the first line",
        )
    })
}

fn unreadable(args: &LoadArgs, error: &io::Error) -> Failure {
    Failure::new(
        format!("cannot read {}", args.file.display()),
        error,
        "check the file and its disk",
    )
}

fn progress(args: &LoadArgs, input: &Input, position: &Position) -> ProgressBar {
    if args.data.json() {
        return ProgressBar::hidden();
    }
    // The bar is drawn on stderr, and only on a terminal.
    let (bar, style) = match input.file_bytes {
        Some(bytes) if input.is_plain => (
            ProgressBar::new(bytes),
            "{bar:32} {bytes}/{total_bytes}  {msg}  {elapsed} elapsed, {eta} left",
        ),
        _ => (
            ProgressBar::no_length(),
            "{bytes}  {msg}  {elapsed} elapsed",
        ),
    };
    let bar = bar.with_style(ProgressStyle::with_template(style).expect("the template is valid"));
    bar.set_position(position.offset);
    bar
}

/// Prints the summary, or returns the reason why the load ended early.
fn finish(
    args: &LoadArgs,
    file: &str,
    summary: &Summary,
    stopped: Option<LoadError>,
) -> Result<Exit, Failure> {
    let Some(stopped) = stopped else {
        summary.left_out.iter().for_each(LeftOut::print);
        summary.warnings.iter().for_each(|warning| warn(warning));
        let text = if args.data.json() {
            format!("{}\n", summary.json())
        } else {
            summary.text(file)
        };
        return print(text.as_bytes(), Exit::Done)
            .map_err(|failure| failure.with_exit(Exit::Unknown));
    };
    if !args.data.json() {
        // The failure matters more than an error on stdout.
        let _ = print(summary.same_key_text(), Exit::Done);
    }
    Err(failure(args, file, summary, stopped))
}

/// Explains why the load ended early. With `--json`, also reports it.
fn failure(args: &LoadArgs, file: &str, summary: &Summary, stopped: LoadError) -> Failure {
    let so_far = format!("{} documents are acknowledged", summary.documents);
    let again = if args.position.is_some() {
        "run the same command to resume where it stopped"
    } else {
        "run it again: loading a document twice is harmless"
    };
    let mut document = summary.json();
    let (word, failure) = match stopped {
        LoadError::Input(InputError::Line { line, what, next }) => {
            let why = match summary.documents {
                0 => "nothing was written".to_owned(),
                count => format!(
                    "{count} documents before it are loaded, but none from its batch or later"
                ),
            };
            document["line"] = line.into();
            let next = if summary.documents == 0 {
                next
            } else {
                format!("{next}\n        then {again}")
            };
            (
                "bad_line",
                Failure::new(format!("{file}, line {line}: {what}"), why, next),
            )
        }
        LoadError::Batch { lines, error } => {
            let unknown = error.outcome() == Outcome::Unknown;
            let what = format!("{file}, {lines}: {error}");
            let first = match next_step(&error.failure().reason) {
                _ if error.failure().reason == "tree_kind" => {
                    "name a new tree; or, to add entries to a multi-value tree, use --multi-value"
                }
                "" => "fix the cause",
                step => step,
            };
            let failure = Failure::new(what, so_far, format!("{first}; then {again}"));
            if unknown {
                ("unknown", failure.with_exit(Exit::Unknown))
            } else {
                ("not_committed", failure)
            }
        }
        LoadError::Input(InputError::Io { line, error }) => {
            let next =
                format!("write or copy the file again: it may be cut off or damaged; then {again}");
            (
                "io",
                Failure::new(
                    format!("{file}: cannot read line {line}; {so_far}"),
                    error,
                    next,
                ),
            )
        }
        LoadError::Io { doing, error } => (
            "io",
            Failure::new(
                format!("{file}: cannot {doing}"),
                error,
                format!("{so_far}; {again}"),
            ),
        ),
    };
    document["error"] = word.into();
    document["message"] = failure.to_string().into();
    args.data.tell(&document);
    failure
}
