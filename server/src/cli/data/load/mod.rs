//! `calamus load FILE --tree T --key FIELD`
//!
//! Each document's bytes become the value, a field of it the key. Documents go in batches, one transaction each; several clients
//! send at once. Contract:
//! - Every document of a batch is looked at before any of it is sent; a bad line is named and ends the load before its batch.
//! - A batch is sent until it is committed. Each runs once, in a session, however often it is sent.
//! - Of documents that share a key the last one of the file remains, and all are counted: see `send`.
//! - The position file says up to where *all* batches are acknowledged, never further.

mod batches;
mod document;
mod keys;
#[cfg(test)]
mod load_test;
mod position;
mod send;
mod summary;

use std::fs::OpenOptions;
use std::io;
use std::path::{Path, PathBuf};

use calamus_client::{Client, Outcome, TxnError};
use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};

use self::batches::{Batches, Limits};
use self::document::Form;
use self::keys::Keys;
use self::position::{Position, PrefixHash};
use self::summary::Summary;
use super::input::{Documents, Input, Place};
use super::{DataArgs, next_step};
use crate::cli::common::print;
use crate::cli::{Exit, Failure};

/// A load that continues reads up to so much of what is loaded again, to know its keys.
const READ_AGAIN_BYTES: u64 = 256 << 20;

/// Options of `load`.
#[derive(Clone, Debug, Args)]
pub struct LoadArgs {
    /// The file: JSON lines, an array, or documents over several lines; UTF-8 or UTF-16, gzip too. `-` (or nothing) is stdin.
    #[arg(default_value = "-")]
    file: PathBuf,
    #[arg(hide = true)]
    more: Vec<PathBuf>,
    /// The tree that the documents go into.
    #[arg(long)]
    tree: String,
    /// The field of each document that is its key: a string or an integer.
    #[arg(long, value_name = "FIELD", required_unless_present = "entries")]
    key: Option<String>,
    /// The lines are entries as `scan --json` prints them: any keys and values come back, byte for byte.
    #[arg(long, conflicts_with = "key")]
    entries: bool,
    /// Documents in one transaction (fewer if they are large).
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    batch: u32,
    /// Transactions under way at once.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=1024))]
    clients: u32,
    /// Remember in this file how far the load came; if the file is there, go on from there.
    #[arg(long, value_name = "FILE")]
    position: Option<PathBuf>,
    /// Append the key of each acknowledged document to this file, one a line (escaped as by `scan`).
    #[arg(long, value_name = "FILE")]
    acknowledged: Option<PathBuf>,
    /// How long one batch may go without being committed before the load gives up, in seconds.
    #[arg(long, default_value_t = 120.0, value_parser = super::seconds, value_name = "SECONDS")]
    give_up: f64,
    #[command(flatten)]
    data: DataArgs,
}

/// Why a load ended early.
#[derive(Debug)]
pub(super) enum Stopped {
    /// A line is bad.
    Line { line: u64, what: String, next: String },
    /// A batch could not be committed, or its outcome could not be resolved.
    Batch { first_line: u64, last_line: u64, error: TxnError },
    /// The input cannot be read from this line on.
    Read { line: u64, error: io::Error },
    /// A file of ours could not be written.
    Io { doing: String, error: io::Error },
}

impl LoadArgs {
    fn form(&self) -> Form {
        match &self.key {
            Some(key) => Form::Documents { key: key.clone() },
            None => Form::Entries,
        }
    }
}

pub(super) async fn run(args: LoadArgs) -> Result<Exit, Failure> {
    if !args.more.is_empty() {
        let why = "one load reads one input";
        let next = "put them together: cat FILES | calamus load - ... (zcat -f FILES if some are compressed)";
        let what = format!("{} files are named", args.more.len() + 1);
        return Err(Failure::new(what, why, next).with_exit(Exit::Usage));
    }
    let input = Input::open(&args.file, "load")?;
    if args.position.is_some() && input.file_bytes.is_none() {
        let why = format!("{} cannot be read a second time", input.source.name);
        let next = "save the documents to a file, and load that; or leave --position out";
        return Err(Failure::new("--position needs a regular file", why, next).with_exit(Exit::Usage));
    }
    let client = args.data.connect().await?;
    load(&client, &args, input).await
}

pub(super) async fn load(client: &Client, args: &LoadArgs, input: Input) -> Result<Exit, Failure> {
    let position = position(client, args, &input)?;
    let acknowledged =
        match &args.acknowledged {
            None => None,
            Some(path) => Some(OpenOptions::new().append(true).create(true).open(path).map_err(|error| {
                Failure::new(format!("cannot append to {}", path.display()), error, "check the path")
            })?),
        };
    let bar = progress(args, &input, &position);
    let plain = match args.position.is_some() && input.is_plain {
        true => Some(PrefixHash::new(input.file()).map_err(|error| unreadable(args, &error))?),
        false => None,
    };
    let sender = send::Sender { client, args, acknowledged, plain, bar: bar.clone() };
    let (form, source, loaded) = (args.form(), input.source.clone(), position.offset);
    let place = if loaded <= READ_AGAIN_BYTES { Place::default() } else { position.place() };
    let text = input.text(place.offset).map_err(|error| unreadable(args, &error))?;
    let documents = Documents::new(text, source.clone(), place, form.most_bytes());
    let limits = Limits::new(args.batch, args.clients);
    let batches = |keys: Keys| Batches::new(documents, source, form, limits, keys).after(loaded);
    let (summary, stopped) = sender.send_all(batches, position).await;
    bar.finish_and_clear();
    finish(args, &summary, stopped)
}

/// Where to begin.
fn position(client: &Client, args: &LoadArgs, input: &Input) -> Result<Position, Failure> {
    let Some(path) = &args.position else { return Ok(Position::default()) };
    let key = args.key.as_deref().unwrap_or("--entries");
    let begin = Position::of(input.file(), &args.tree, key, &client.topology().cluster_id);
    let begin = begin.map_err(|error| unreadable(args, &error))?;
    Position::resume(path, begin, input.file(), input.is_plain).map_err(|why| {
        let what = format!("cannot go on from position file {}", path.display());
        Failure::new(what, why, "remove that file to load everything from the first line")
    })
}

fn unreadable(args: &LoadArgs, error: &io::Error) -> Failure {
    Failure::new(format!("cannot read {}", args.file.display()), error, "check the file and its disk")
}

fn progress(args: &LoadArgs, input: &Input, position: &Position) -> ProgressBar {
    if args.data.json() {
        return ProgressBar::hidden();
    }
    // Drawn on stderr, and not at all where that is no terminal.
    let (bar, style) = match input.file_bytes.filter(|_| input.is_plain) {
        Some(bytes) => (ProgressBar::new(bytes), "{bar:32} {bytes}/{total_bytes}  {msg}  {elapsed} gone, {eta} to go"),
        None => (ProgressBar::no_length(), "{bytes}  {msg}  {elapsed} gone"),
    };
    let bar = bar.with_style(ProgressStyle::with_template(style).expect("the template is right"));
    bar.set_position(position.offset);
    bar
}

/// Says what was done, and why it ended if that was early.
fn finish(args: &LoadArgs, summary: &Summary, stopped: Option<Stopped>) -> Result<Exit, Failure> {
    let file = if args.file == Path::new("-") { "stdin".to_owned() } else { args.file.display().to_string() };
    let Some(stopped) = stopped else {
        let text = if args.data.json() { format!("{}\n", summary.json()) } else { summary.text(&file) };
        return print(text.as_bytes(), Exit::Done).map_err(|failure| failure.with_exit(Exit::Unknown));
    };
    if !args.data.json() {
        // The failure is the answer, whether stdout takes this or not.
        let _ = print(summary.same_key_text(), Exit::Done);
    }
    let so_far = format!("{} documents are acknowledged", summary.documents);
    let again = match args.position.is_some() {
        true => "run the same command to go on where it stopped",
        false => "run it again: documents that are there are put again, which does no harm",
    };
    let mut document = summary.json();
    let (word, failure) = match stopped {
        Stopped::Line { line, what, next } => {
            let why = match summary.documents {
                0 => "nothing was written".to_owned(),
                count => format!("{count} documents before it are loaded, nothing of its own batch or after it"),
            };
            document["line"] = line.into();
            let next = if summary.documents == 0 { next } else { format!("{next}\n        then {again}") };
            ("bad_line", Failure::new(format!("{file}, line {line}: {what}"), why, next))
        }
        Stopped::Batch { first_line, last_line, error } => {
            let unknown = error.outcome() == Outcome::Unknown;
            let what = format!("{file}, lines {first_line} to {last_line}: {error}");
            let first = match next_step(&error.failure().reason) {
                "" => "see to the cause",
                step => step,
            };
            let failure = Failure::new(what, so_far, format!("{first}; then {again}"));
            if unknown { ("unknown", failure.with_exit(Exit::Unknown)) } else { ("not_committed", failure) }
        }
        Stopped::Read { line, error } => {
            let next = format!("write or copy the file again: it may be cut off or damaged; then {again}");
            ("io", Failure::new(format!("{file}: cannot read line {line}; {so_far}"), error, next))
        }
        Stopped::Io { doing, error } => {
            ("io", Failure::new(format!("{file}: cannot {doing}"), error, format!("{so_far}; {again}")))
        }
    };
    document["error"] = word.into();
    document["message"] = failure.to_string().into();
    args.data.client.tell(&document);
    Err(failure)
}
