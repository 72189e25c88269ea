//! `calamus counter add`, `reset` and `drop`.

use calamus_client::{Committed, Op, Txn};
use calamus_commands::bytes::escape;
use calamus_commands::common::print;
use calamus_commands::data::{DataArgs, committed_json};
use calamus_commands::question;
use calamus_commands::session::{self, SessionArgs};
use calamus_host::failure::{Exit, Failure};
use calamus_host::feature::Outcome;
use clap::Args;
use serde_json::json;

use super::{counted, no_counters};

#[derive(Args)]
pub struct CounterArgs {
    /// The collection.
    collection: String,
    /// The counter.
    name: String,
    #[command(flatten)]
    session: SessionArgs,
    #[command(flatten)]
    data: DataArgs,
}

#[derive(Args)]
pub struct AddArgs {
    #[command(flatten)]
    counter: CounterArgs,
    /// The number to add. It may be negative.
    #[arg(default_value_t = 1, allow_negative_numbers = true)]
    amount: i64,
}

#[derive(Args)]
pub struct DropArgs {
    /// The collection.
    collection: String,
    /// Do not ask. Without a terminal, this flag is required.
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    data: DataArgs,
}

pub async fn add(AddArgs { counter, amount }: AddArgs) -> Outcome {
    let add = Op::add_to_counter(&counter.collection, &counter.name, amount);
    run_once(&counter, "counter add", add).await
}

pub async fn reset(counter: CounterArgs) -> Outcome {
    let reset = Op::reset_counter(&counter.collection, &counter.name);
    run_once(&counter, "counter reset", reset).await
}

async fn run_once(args: &CounterArgs, what: &str, operation: Op) -> Outcome {
    let txn = Txn::new().then(operation);
    let report = |done: &Committed| (line(done, args.data.json()), Exit::Done);
    session::run_once(&args.data, &args.session, what, txn, report).await
}

fn line(done: &Committed, as_json: bool) -> String {
    let value = done.counter_value(0).map(|value| value.to_string());
    if !as_json {
        return value.unwrap_or_else(|| format!("committed as txn {}", done.txn_id));
    }
    let mut document = committed_json(done.txn_id, (done.attempts, done.unknown_attempts));
    document["value"] = value.into();
    document.to_string()
}

pub async fn drop(args: DropArgs) -> Outcome {
    const NOT_DROPPED: &str = "nothing was dropped";
    if !args.yes && !question::can_ask() {
        let unasked = Failure::new(NOT_DROPPED, "there is no terminal to ask on", "add --yes");
        return Err(unasked.with_exit(Exit::Usage));
    }
    let client = args.data.connect().await?;
    let name = escape(args.collection.as_bytes());
    if !args.yes && !question::confirms(&format!("Drop all counters of `{name}`?")) {
        return Err(Failure::new(NOT_DROPPED, "the answer was not `y`", ""));
    }

    let dropped = client.counters(&args.collection).drop().await;
    let dropped = dropped.map_err(|error| args.data.txn_failed("counter drop", &error))?;
    let document = json!({ "dropped": dropped });
    if dropped == 0 {
        args.data.tell(&document);
        return Err(no_counters(NOT_DROPPED, &args.collection));
    }
    if args.data.json() {
        return print(format!("{document}\n"), Exit::Done);
    }
    print(format!("dropped {}\n", counted(dropped)), Exit::Done)
}
