//! `calamus counter`. In JSON, values and totals are strings, because they have 128 bits.

mod change;
mod file;
mod merge;
mod show;

use calamus_client::{Counter, Counters, ReadError};
use calamus_commands::bytes::escape;
use calamus_commands::kept;
use calamus_host::failure::{Exit, Failure};
use calamus_host::feature::Outcome;
use clap::Subcommand;

use crate::rules::PAGE_COUNTERS;

#[derive(Subcommand)]
pub enum Commands {
    /// Count on separate clusters, and merge the counts later.
    #[command(subcommand)]
    Counter(CounterCommand),
}

#[derive(Subcommand)]
pub enum CounterCommand {
    /// Add to a counter exactly once, and print its value.
    Add(change::AddArgs),
    /// Print the value of a counter. A missing one has the value 0.
    Get(show::GetArgs),
    /// List the counters of a collection, or the collections.
    List(show::ListArgs),
    /// Cancel the adds that this cluster has seen, and print the value before.
    Reset(change::CounterArgs),
    /// Take in the counters of another cluster, or of an export. It is safe to repeat.
    Merge(merge::MergeArgs),
    /// Print a collection as JSON lines, which `counter merge` reads.
    Export(show::ExportArgs),
    /// Remove a collection from this cluster.
    Drop(change::DropArgs),
}

impl Commands {
    pub fn run(self) -> Outcome {
        let Commands::Counter(command) = self;
        kept::run(async {
            match command {
                CounterCommand::Add(args) => change::add(args).await,
                CounterCommand::Get(args) => show::get(args).await,
                CounterCommand::List(args) => show::list(args).await,
                CounterCommand::Reset(args) => change::reset(args).await,
                CounterCommand::Merge(args) => merge::run(args).await,
                CounterCommand::Export(args) => show::export(args).await,
                CounterCommand::Drop(args) => change::drop(args).await,
            }
        })
    }
}

/// The counters with a prefix, one page at a time.
struct Pages {
    counters: Counters,
    prefix: String,
    next_after: Option<String>,
}

impl Pages {
    fn new(counters: Counters, prefix: Option<String>) -> Pages {
        Pages {
            counters,
            prefix: prefix.unwrap_or_default(),
            next_after: Some(String::new()),
        }
    }

    /// An empty page is the end.
    async fn next(&mut self) -> Result<Vec<Counter>, ReadError> {
        let Some(after) = &self.next_after else {
            return Ok(Vec::new());
        };
        let limit = PAGE_COUNTERS as u32;
        let page = self.counters.list_page(&self.prefix, after, limit).await?;
        self.next_after = page.next_after;
        Ok(page.counters)
    }
}

fn no_counters(what: &str, collection: &str) -> Failure {
    let why = format!(
        "no counters were found for `{}`",
        escape(collection.as_bytes())
    );
    Failure::new(what, why, "`calamus counter list` lists the collections").with_exit(Exit::No)
}

fn counted(counters: u64) -> String {
    let noun = if counters == 1 { "counter" } else { "counters" };
    format!("{counters} {noun}")
}
