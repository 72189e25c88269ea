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

use anyhow::Result;

use crate::calamus::{self, Calamus};
use crate::cases::run_cases;
pub use options::TransactionsArgs;
use options::{CaseName, NODES};

const FEW_ACCOUNTS: u64 = 10;

pub async fn run(args: TransactionsArgs) -> Result<()> {
    run_cases(&args.only, async |case| run_case(case, &args).await).await
}

async fn run_case(case: CaseName, args: &TransactionsArgs) -> Result<()> {
    let binary = calamus::binary(args.common.binary.as_deref())?;
    let home = args.common.temp_dir()?;
    let dir = home.path();
    let calamus = Calamus::start(&binary, dir, NODES).await?;
    match case {
        CaseName::Transfers => transfers::run(args, args.accounts, &calamus, dir).await,
        CaseName::Contended => transfers::run(args, FEW_ACCOUNTS, &calamus, dir).await,
        CaseName::Expiry => expiry::run(args, &calamus).await,
        CaseName::Python => languages::run("python", args, &calamus, dir).await,
        CaseName::Node => languages::run("node", args, &calamus, dir).await,
    }
}
