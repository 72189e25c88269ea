//! `calamus incr TREE KEY [AMOUNT]`

use std::time::Duration;

use calamus_client::{Committed, Op, OpResult, Txn};
use calamus_commands::args::lifetime;
use calamus_commands::bytes;
use calamus_host::failure::{Exit, Failure};
use clap::Args;

use super::session::{self, SessionArgs};
use super::{DataArgs, WITHHELD, committed_json};

/// Options of `incr`.
#[derive(Clone, Debug, Args)]
pub struct IncrArgs {
    /// The tree. It is created if it does not exist.
    tree: String,
    /// The key. A missing key counts as 0.
    key: String,
    /// The number to add. It may be negative.
    #[arg(default_value_t = 1, allow_negative_numbers = true)]
    amount: i64,
    /// Delete the key after this time, such as `90s` or `1h`, unless it has a lifetime already.
    #[arg(long, value_parser = lifetime, value_name = "TIME")]
    ttl: Option<Duration>,
    /// KEY is hex digits.
    #[arg(long)]
    hex: bool,
    #[command(flatten)]
    session: SessionArgs,
    #[command(flatten)]
    data: DataArgs,
}

pub(super) async fn run(args: IncrArgs) -> Result<Exit, Failure> {
    let key = bytes::parse(&args.key, args.hex, "key")?;
    let add = match args.ttl {
        Some(ttl) => Op::add_expiring(&args.tree, key, args.amount, ttl),
        None => Op::add(&args.tree, key, args.amount),
    };
    let txn = Txn::new().then(add);
    let report = |done: &Committed| (line(&args, done), Exit::Done);
    session::run_once(&args.data, &args.session, "incr", txn, report).await
}

fn line(args: &IncrArgs, done: &Committed) -> String {
    let sum = match done.result(0) {
        Some(OpResult::Add { value }) => Some(value),
        _ => None,
    };
    if args.data.json() {
        let mut document = committed_json(done.txn_id, (done.attempts, done.unknown_attempts));
        document["value"] = sum.into();
        return document.to_string();
    }
    match sum {
        Some(sum) => sum.to_string(),
        None => format!("committed as txn {}; {WITHHELD}", done.txn_id),
    }
}
