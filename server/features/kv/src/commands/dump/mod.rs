//! `calamus dump TREE [FILE]`
//!
//! | file | role |
//! | --- | --- |
//! | `mod` | the options, the summary and the errors |
//! | `copy` | copies a scan to the output, and scans again if it breaks |
//! | `source` | reads the entries with their lifetimes |
//! | `attached`, `indexes` | what else the tree has |
//! | `left_out` | reports what a copy lacks |
//! | `format` | writes an entry as a line of JSON or CSV |
//! | `output` | keeps a file from looking complete before it is |
//! | `position` | records the progress |
//! | `resume` | continues from a new snapshot, and argues why the result is still one state of the tree |

pub(super) mod attached;
mod copy;
#[cfg(test)]
mod dump_test;
pub(super) mod format;
pub(super) mod indexes;
pub(super) mod left_out;
mod output;
pub(super) mod position;
mod resume;
mod source;

use std::io::{self, IsTerminal, Write};
use std::path::PathBuf;
use std::time::Instant;

use calamus_client::{Client, Range, ReadAs};
use calamus_commands::args::RangeArgs;
use calamus_commands::bytes::{escape, shorten};
use calamus_commands::common::print;
use calamus_commands::spreadsheet;
use calamus_host::failure::{Exit, Failure};
use calamus_replication::leader::execute::range::KeyRange;
use clap::{Args, ValueEnum};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;

use self::copy::{Dump, DumpError, Dumped, MAX_RESCANS};
use self::format::Format;
use self::left_out::LeftOut;
use self::output::{Output, is_stdout};
use self::position::{Job, Progress};
use super::{DataArgs, next_step};

/// Write a tree to a file or stdout, as it is at one transaction.
#[derive(Clone, Debug, Args)]
pub struct DumpArgs {
    /// The tree.
    tree: String,
    /// The file to write. It appears, or is replaced, only when the dump is complete. `-` (the
    /// default) is stdout.
    #[arg(default_value = "-")]
    file: PathBuf,
    /// By default csv for a file named .csv or .tsv, jsonl for .jsonl or .ndjson, and entries
    /// otherwise.
    #[arg(long, value_enum)]
    format: Option<FormatName>,
    /// The separator of CSV: ',', ';', '|' or tab. By default a comma, or a tab for a file named
    /// .tsv.
    #[arg(long, value_parser = spreadsheet::separator, value_name = "CHARACTER")]
    separator: Option<u8>,
    /// Write CSV with a byte-order mark, and an apostrophe before each cell that a spreadsheet
    /// would run as a formula. `load --from-spreadsheet` removes them.
    #[arg(long)]
    for_spreadsheet: bool,
    #[command(flatten)]
    range: RangeArgs,
    /// --prefix, --from and --to are hex digits.
    #[arg(long)]
    hex: bool,
    /// Record the progress in this file until the dump is complete. If the file exists, resume from
    /// it.
    #[arg(long, value_name = "FILE")]
    position: Option<PathBuf>,
    /// Read the node's own state without a quorum round, as a delayed replica requires.
    #[arg(long, conflicts_with = "position")]
    local: bool,
    #[command(flatten)]
    data: DataArgs,
}

impl DumpArgs {
    fn read_as(&self) -> ReadAs {
        if self.local {
            ReadAs::local()
        } else {
            ReadAs::linearizable()
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum FormatName {
    /// Any keys and values, with their lifetimes and the tree's indexes. `load` recognises it.
    Entries,
    /// Two columns, for keys and values that are text. `load` recognises it.
    Csv,
    /// Only the values, which must be JSON objects; for `load --key`.
    Jsonl,
}

impl DumpArgs {
    /// The format that the flags or the file's name ask for.
    fn format(&self) -> Result<Format, Failure> {
        let extension = self
            .file
            .extension()
            .unwrap_or_default()
            .to_string_lossy()
            .to_lowercase();
        let has_csv_flags = self.for_spreadsheet || self.separator.is_some();
        let usual = match extension.as_str() {
            "gz" | "zst" | "xz" | "bz2" | "zip" | "xlsx" | "xls" | "ods" => {
                let next = "name a .csv, .jsonl or .dump file; to compress, use a pipe: calamus \
                            dump TREE | gzip > FILE";
                return Err(usage(
                    &format!("cannot write a .{extension} file"),
                    "a dump is plain text",
                    next,
                ));
            }
            "csv" | "tsv" => FormatName::Csv,
            "jsonl" | "ndjson" => FormatName::Jsonl,
            _ if has_csv_flags => FormatName::Csv,
            _ => FormatName::Entries,
        };
        let separator = self
            .separator
            .unwrap_or(if extension == "tsv" { b'\t' } else { b',' });
        match self.format.unwrap_or(usual) {
            FormatName::Csv => Ok(Format::Csv {
                separator,
                for_spreadsheet: self.for_spreadsheet,
            }),
            _ if has_csv_flags => {
                let why = "this dump has another format";
                Err(usage(
                    "--for-spreadsheet and --separator are for CSV",
                    why,
                    "use --format csv, or leave them out",
                ))
            }
            FormatName::Entries => Ok(Format::Entries),
            FormatName::Jsonl => Ok(Format::Jsonl),
        }
    }

    fn unwritable(&self, error: &io::Error) -> Failure {
        let name = if is_stdout(&self.file) {
            "stdout".to_owned()
        } else {
            self.file.display().to_string()
        };
        Failure::new(
            format!("cannot write {name}"),
            error,
            "check the path, and the free space there",
        )
    }

    /// Prints a report: to stdout, or to stderr if stdout has the dump.
    fn report(&self, text: &str) -> Result<Exit, Failure> {
        if !is_stdout(&self.file) {
            return print(text, Exit::Done);
        }
        // A failed write to stderr must not fail the command.
        let _ = io::stderr().write_all(text.as_bytes());
        Ok(Exit::Done)
    }
}

fn usage(what: &str, why: &str, next: &str) -> Failure {
    Failure::new(what, why, next).with_exit(Exit::Usage)
}

pub(crate) async fn run(args: DumpArgs) -> Result<Exit, Failure> {
    let format = args.format()?;
    let (start, end) = bounds(&args.range.bounds(args.hex)?)?;
    let is_special_file = || args.file.metadata().is_ok_and(|found| !found.is_file());
    let is_stream = is_stdout(&args.file) || is_special_file();
    check_position(&args, is_stream)?;

    let client = &args.data.connect().await?;
    let job = Job {
        cluster_id: client.topology().cluster_id,
        tree: args.tree.clone(),
        start,
        end,
        output: format,
    };
    let progress = first_progress(&args, job)?;
    let is_resumed = !progress.marks.is_empty();
    let begun = Instant::now();
    let output = Output::open(&args.file).map_err(|error| args.unwritable(&error))?;
    let _interrupt = if args.position.is_none() {
        output.discard_on_signal()
    } else {
        None
    };
    let bar = progress_bar(client, &args).await;
    let mut dump = Dump {
        client,
        read: args.read_as(),
        output,
        progress,
        position_file: args.position.as_deref(),
        bar,
    };

    let ended = dump.run().await;
    dump.bar.finish_and_clear();
    match ended {
        Ok(mut dumped) => {
            // A position file that stays is harmless: its marks match no partial file.
            if let Some(path) = &args.position {
                let _ = std::fs::remove_file(path);
            }
            let seconds = begun.elapsed().as_secs_f64();
            name_left_out(&args, format, &mut dumped);
            let text = summary(&args, &dump.progress, &dumped, is_resumed, seconds);
            args.report(&text)
        }
        // The reader has closed the pipe, as `head` does.
        Err(DumpError::Output(error)) if error.kind() == io::ErrorKind::BrokenPipe => {
            Ok(Exit::Done)
        }
        Err(error) => {
            let can_resume = args.position.is_some() && !dump.progress.marks.is_empty();
            if can_resume {
                // If this fails, an earlier position remains valid.
                let _ = dump.save();
            } else {
                dump.output.discard();
            }
            Err(failure(&args, error, is_stream, can_resume))
        }
    }
}

/// Checks that `--position`, if it is given, fits the destination.
fn check_position(args: &DumpArgs, is_stream: bool) -> Result<(), Failure> {
    let Some(position) = &args.position else {
        return Ok(());
    };
    if *position == args.file {
        return Err(usage(
            "--position names the dump itself",
            "it needs a file of its own",
            "name another file",
        ));
    }
    if is_stream {
        return Err(usage(
            "--position needs a regular file",
            "a resumed dump may have to take back what it wrote",
            "name one after the tree, or leave --position out",
        ));
    }
    Ok(())
}

/// The progress from which the dump starts.
fn first_progress(args: &DumpArgs, job: Job) -> Result<Progress, Failure> {
    let Some(path) = &args.position else {
        return Ok(Progress::new(job));
    };
    Progress::resume(path, job).map_err(|why| {
        let what = format!("cannot resume from position file {}", path.display());
        let next = "remove that file to dump everything from the first key";
        Failure::new(what, why, next)
    })
}

/// Returns the inclusive start and the exclusive end of a range. An empty end means that the range
/// has no upper bound.
fn bounds(range: &Range) -> Result<(Vec<u8>, Vec<u8>), Failure> {
    let invalid = |(_, why): (_, String)| {
        usage(
            "the range is invalid",
            &why,
            "check --prefix, --from and --to",
        )
    };
    let range = KeyRange::from_message(Some(range)).map_err(invalid)?;
    Ok((
        range.start().to_vec(),
        range.end().unwrap_or_default().to_vec(),
    ))
}

/// A bar on stderr, if that is a terminal which does not show the dump itself.
async fn progress_bar(client: &Client, args: &DumpArgs) -> ProgressBar {
    let terminal_shows_dump = is_stdout(&args.file) && io::stdout().is_terminal();
    if args.data.json() || !io::stderr().is_terminal() || terminal_shows_dump {
        return ProgressBar::hidden();
    }
    let listed = if args.range.is_given() {
        None
    } else {
        client.trees(args.read_as(), true).await.ok()
    };
    let tree =
        listed.and_then(|listed| listed.trees.into_iter().find(|tree| tree.name == args.tree));
    let (bar, style) = match tree {
        Some(tree) => (
            ProgressBar::new(tree.entries),
            "{bar:32} {pos}/{len} entries  {msg}  {elapsed} elapsed, {eta} left",
        ),
        None => (
            ProgressBar::no_length(),
            "{pos} entries  {msg}  {elapsed} elapsed",
        ),
    };
    bar.with_style(ProgressStyle::with_template(style).expect("the template is valid"))
}

/// Adds what the format cannot hold to what is left out, and warns of all that.
fn name_left_out(args: &DumpArgs, format: Format, dumped: &mut Dumped) {
    if format != Format::Entries {
        let attached = std::mem::take(&mut dumped.attached);
        let lifetimes = std::mem::take(&mut dumped.end.lifetimes);
        dumped
            .left_out
            .extend(attached.beyond_format(&args.tree, lifetimes, args.local));
    }
    let stderr_is_json = args.data.json() && is_stdout(&args.file);
    if !stderr_is_json {
        dumped.left_out.iter().for_each(LeftOut::print);
    }
}

/// The lines of a summary about what was copied besides the entries.
pub(super) fn carried_text(lifetimes: u64, indexes: &[String]) -> String {
    let mut text = String::new();
    if lifetimes > 0 {
        text += &format!("lifetimes          {lifetimes}\n");
    }
    if !indexes.is_empty() {
        text += &format!(
            "indexes            {}\n",
            escape(indexes.join(", ").as_bytes())
        );
    }
    text
}

fn summary(
    args: &DumpArgs,
    progress: &Progress,
    dumped: &Dumped,
    is_resumed: bool,
    seconds: f64,
) -> String {
    let Dumped {
        end,
        kept,
        rescans,
        attached,
        left_out,
    } = dumped;
    let indexes: Vec<_> = attached
        .indexes
        .iter()
        .map(|index| index.name().to_owned())
        .collect();
    let Progress {
        txn_id, timeline, ..
    } = progress;
    if args.data.json() {
        let summary = json!({
            "entries": end.entries,
            "bytes": end.bytes,
            "output_bytes": end.offset,
            "seconds": seconds,
            "txn_id": txn_id,
            "timeline": timeline,
            "resumed_after_entries": kept,
            "rescans": rescans,
            "lifetimes": end.lifetimes,
            "indexes": indexes,
            "left_out": left_out,
        });
        return format!("{summary}\n");
    }
    let first = match kept {
        0 if is_resumed => {
            "started over: the written part is gone, or may no longer equal the tree\n".to_owned()
        }
        0 => String::new(),
        kept => format!("resumed after entry {kept}\n"),
    };
    let last = if *rescans == 0 {
        String::new()
    } else {
        format!("broken scans       {rescans} replaced\n")
    };
    let carried = carried_text(end.lifetimes, &indexes);
    let entries = end.entries;
    let megabytes = end.offset as f64 / 1e6;
    format!(
        "{first}entries            {entries} ({megabytes:.1} MB in {seconds:.1} s)\n\
         {carried}\
         snapshot           txn {txn_id}\n\
         {last}"
    )
}

/// Explains why the dump ended early. With `--json`, also reports it.
fn failure(args: &DumpArgs, error: DumpError, is_stream: bool, can_resume: bool) -> Failure {
    let (word, mut failure) = match error {
        DumpError::Refused(error) => {
            let next = match error.0.reason.as_str() {
                // The node has refused both kinds of scan.
                "tree_kind" => "upgrade that node: its version cannot dump a multi-value tree",
                reason => next_step(reason),
            };
            let failure = Failure::new(format!("cannot dump {}", args.tree), &error, next);
            let exit = if error.0.reason == "no_such_tree" {
                Exit::No
            } else {
                Exit::Failed
            };
            (error.0.reason, failure.with_exit(exit))
        }
        DumpError::Broken(error) => {
            // The client's advice to scan on from the last key would mix two snapshots.
            let why = error.0.message.split(';').next().unwrap_or_default();
            let failure = if is_stream {
                Failure::new(
                    "the dump is incomplete",
                    why,
                    "dump to a file, which survives a broken scan",
                )
            } else {
                let next = "check `calamus cluster status`; if writes expire the snapshot, dump \
                            when there are fewer";
                Failure::new(
                    format!("the dump gave up after {} broken scans", MAX_RESCANS + 1),
                    why,
                    next,
                )
            };
            (error.0.reason, failure)
        }
        DumpError::Unfit { key, why } => {
            let what = format!(
                "cannot dump the entry with the key `{}`",
                shorten(&escape(&key))
            );
            let next =
                "use --format entries, which holds any bytes; or change or delete that entry";
            ("unfit_entry".to_owned(), Failure::new(what, why, next))
        }
        DumpError::Output(error) => ("io".to_owned(), args.unwritable(&error)),
        DumpError::PositionFile(error) => (
            "io".to_owned(),
            Failure::new(
                "cannot write the position file",
                error,
                "check the path after --position",
            ),
        ),
    };
    if can_resume {
        if !failure.next.is_empty() {
            failure.next += "\n        then ";
        }
        failure.next += "run the same command to resume";
    }
    if args.data.json() {
        let document = json!({ "error": word, "message": failure.to_string() });
        // The failure matters more than an error on stdout.
        let _ = args.report(&format!("{document}\n"));
    }
    failure
}
