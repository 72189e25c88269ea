//! `calamus series`.
//!
//! | file | job |
//! | --- | --- |
//! | `change` | `add` and `delete` |
//! | `import`, `rows` | `import`, and the samples in the rows of a table |
//! | `read` | `query` and `export` |
//! | `collections` | `list` and `drop` |
//! | `retention` | `retention`, and the warnings about expired data |
//! | `older_nodes` | the slips that are refused while a node is older |
//! | `selector`, `time`, `value` | the three parts of a sample as text |

mod change;
mod collections;
#[cfg(test)]
mod fuzz_test;
mod import;
mod older_nodes;
mod read;
mod retention;
mod rows;
mod selector;
mod time;
mod value;

use std::ops::Bound;

use calamus_client::Selection;
use calamus_commands::common::print;
use calamus_commands::data::DataArgs;
use calamus_commands::kept;
use calamus_host::failure::{Exit, Failure};
use calamus_host::feature::Outcome;
use clap::{Args, Subcommand};
use serde_json::Value;

use self::read::Format;

#[derive(Subcommand)]
pub enum Commands {
    /// Write, read and manage time series.
    #[command(subcommand)]
    Series(Box<SeriesCommand>),
}

#[derive(Subcommand)]
pub enum SeriesCommand {
    /// Write one sample.
    Add(change::AddArgs),
    /// Write the samples of a CSV table, or of an export.
    Import(import::ImportArgs),
    /// Print samples or rollups as CSV.
    Export {
        #[command(flatten)]
        query: read::QueryArgs,
        #[command(flatten)]
        csv: read::CsvArgs,
    },
    /// Print samples or rollups.
    Query(read::QueryArgs),
    /// List the collections, or the series of one.
    List(collections::ListArgs),
    /// Delete the samples of some series, at all times or in a span.
    Delete(change::DeleteArgs),
    /// Show or set how long a collection keeps its data.
    Retention(retention::RetentionArgs),
    /// Delete a collection with all its series.
    Drop(collections::DropArgs),
}

impl Commands {
    pub fn run(self) -> Outcome {
        let Commands::Series(command) = self;
        match *command {
            SeriesCommand::Add(args) => kept::run(change::add(args)),
            SeriesCommand::Import(args) => kept::run(import::run(args)),
            SeriesCommand::Export { query, csv } => kept::run(read::query(query, Format::Csv(csv))),
            SeriesCommand::Query(args) => kept::run(read::query(args, Format::Text)),
            SeriesCommand::List(args) => kept::run(collections::list(args)),
            SeriesCommand::Delete(args) => kept::run(change::delete(args)),
            SeriesCommand::Retention(args) => kept::run(retention::run(args)),
            SeriesCommand::Drop(args) => kept::run(collections::drop(args)),
        }
    }
}

#[derive(Args)]
struct SpanArgs {
    /// Start at this time, such as 2024-01-31, '2024-01-31 18:00' (UTC) or now-2h.
    #[arg(long, value_parser = time::parse_argument, value_name = "TIME", allow_hyphen_values = true)]
    from: Option<i64>,
    /// Stop before this time.
    #[arg(long, value_parser = time::End::parse, value_name = "TIME", allow_hyphen_values = true)]
    to: Option<time::End>,
}

impl SpanArgs {
    fn narrow(&self, selection: Selection) -> Result<Selection, Failure> {
        let to = self.to.map(|end| end.time_ms);
        if let (Some(from), Some(to)) = (self.from, to)
            && from >= to
        {
            let why = format!(
                "--from is {}, and --to is {}",
                time::format(from),
                time::format(to)
            );
            let next = "give --to a later time; the span ends before it";
            return Err(Failure::new("the span is empty", why, next).with_exit(Exit::Usage));
        }
        let start = self.from.map_or(Bound::Unbounded, Bound::Included);
        let end = to.map_or(Bound::Unbounded, Bound::Excluded);
        Ok(selection.times((start, end)))
    }
}

/// Prints the result of a change. If stdout fails, the exit code does not deny the change.
fn report(data: &DataArgs, document: &Value, text: &str) -> Outcome {
    let line = if data.json() {
        format!("{document}\n")
    } else {
        format!("{text}\n")
    };
    print(line, Exit::Done).map_err(|failure| {
        failure
            .with_next("the command itself has succeeded")
            .with_exit(Exit::Unknown)
    })
}

fn counted(count: u64, noun: &str) -> String {
    let ending = if count == 1 { "" } else { "s" };
    format!("{count} {noun}{ending}")
}
