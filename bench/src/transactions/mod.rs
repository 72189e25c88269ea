//! Benchmarks of transactions that retry, of keys that expire, and of the clients in other
//! languages. Each case gets new clusters of three nodes, and its systems take turns in each round.
//!
//! ```text
//! transfers   transfers between many and between few accounts
//! expiry      many keys that expire, beside other writers
//! languages   puts from Python's asyncio and from Node
//!
//! banks       one transfer, on Calamus and on PostgreSQL
//! drivers     runs the programs in Go, Python and TypeScript
//! options     the flags
//! ```

mod banks;
mod drivers;
mod expiry;
mod languages;
mod options;
mod transfers;

use anyhow::{Result, ensure};
use clap::ValueEnum;

use crate::calamus::{self, Calamus};
use crate::report::{Mark, print_marks};
pub use options::TransactionsArgs;
use options::{Case, NODES};

/// A case that fails does not keep the others from running.
pub async fn run(args: TransactionsArgs) -> Result<()> {
    let mut marks = Vec::new();
    let mut failed = Vec::new();
    for &case in args.cases() {
        let value = case.to_possible_value().expect("no case is hidden");
        println!("\n{}", value.get_help().expect("each case has a help text"));
        match run_case(case, &args).await {
            Ok(more) => marks.extend(more),
            Err(error) => {
                eprintln!("FAILED: {error:#}");
                failed.push(value.get_name().to_owned());
            }
        }
    }
    print_marks(false, &marks);
    ensure!(failed.is_empty(), "failed cases: {}", failed.join(", "));
    Ok(())
}

async fn run_case(case: Case, args: &TransactionsArgs) -> Result<Vec<Mark>> {
    let binary = calamus::binary(args.common.binary.as_deref())?;
    let home = args.common.temp_dir()?;
    let dir = home.path();
    let calamus = Calamus::start(&binary, dir, NODES).await?;
    match case {
        Case::Transfers => transfers::spread(args, &calamus, dir).await,
        Case::Contended => transfers::contended(args, &calamus, dir).await,
        Case::Expiry => expiry::run(args, &calamus).await,
        Case::Python => languages::run("python", args, &calamus, dir).await,
        Case::Node => languages::run("node", args, &calamus, dir).await,
    }
}
