//! `calamus del TREE KEY`, `calamus del TREE --prefix P`, `calamus del TREE --from A --to B`,
//! `calamus del TREE --all`
//!
//! A range is deleted in parts, so it may have any size. An interrupted delete needs no saved
//! state: the same command deletes the keys that remain.

use std::io::{IsTerminal, Write, stderr};
use std::time::Duration;

use calamus_client::{Committed, Op, OpResult, Outcome, RangeDelete, Txn, TxnError};
use calamus_commands::args::RangeArgs;
use calamus_commands::{bytes, ctrl_c};
use calamus_host::failure::{Exit, Failure};
use clap::Args;
use serde_json::json;
use tokio::time::Instant;

use super::session::{self, SessionArgs};
use super::{DataArgs, WITHHELD, committed_json, next_step, print_done};

const PROGRESS_EVERY: Duration = Duration::from_secs(2);

/// Options of `del`.
#[derive(Clone, Debug, Args)]
#[command(
    after_help = "A large range is deleted in parts, without blocking other writers; --timeout \
                  applies to each part. If the command is interrupted, run it again to delete the \
                  rest."
)]
pub struct DelArgs {
    /// The tree.
    tree: String,
    /// The key.
    #[arg(
        required_unless_present_any = ["prefix", "from", "to", "all"],
        conflicts_with_all = ["prefix", "from", "to", "all"]
    )]
    key: Option<String>,
    #[command(flatten)]
    range: RangeArgs,
    /// Delete all keys, but keep the tree.
    #[arg(long, conflicts_with_all = ["prefix", "from", "to"])]
    all: bool,
    /// Delete the range in one transaction. Other writers wait until it is done.
    #[arg(long, conflicts_with = "key")]
    atomic: bool,
    /// Keys are hex digits.
    #[arg(long)]
    hex: bool,
    #[command(flatten)]
    session: SessionArgs,
    #[command(flatten)]
    data: DataArgs,
}

pub(super) async fn run(args: DelArgs) -> Result<Exit, Failure> {
    let op = match &args.key {
        Some(key) => Op::delete(&args.tree, bytes::parse(key, args.hex, "key")?),
        None => {
            assert!(
                args.range.is_given() || args.all,
                "clap requires a key or a range"
            );
            refuse_flag_as_bound(&args.range)?;
            let range = args.range.range_to_delete(args.hex)?;
            if !args.atomic && !args.session.is_given() {
                let tree = args.data.connect().await?.tree(&args.tree);
                return in_parts(&args, tree.delete_range(range)).await;
            }
            Op::delete_range(&args.tree, range)
        }
    };
    session::run(
        &args.data,
        &args.session,
        "del",
        Txn::new().then(op),
        |done| report(&args, done),
    )
    .await
}

/// With unset variables, `--from $A --to $B` becomes `--from --to`. Almost every key sorts after
/// that bound.
fn refuse_flag_as_bound(range: &RangeArgs) -> Result<(), Failure> {
    for (flag, bound) in range.given() {
        if is_flag(bound) {
            let why = format!("{flag} has no value: the flag {bound} follows it");
            let next = "check that your variables are set; if that is the key, give it with --hex";
            return Err(Failure::new("nothing was deleted", why, next).with_exit(Exit::Usage));
        }
    }
    Ok(())
}

fn is_flag(word: &str) -> bool {
    let Some(rest) = word.strip_prefix("--") else {
        return word == "-h";
    };
    let name = rest.split('=').next();
    let command = DelArgs::augment_args(clap::Command::new("del"));
    rest == "help" || command.get_arguments().any(|flag| flag.get_long() == name)
}

async fn in_parts(args: &DelArgs, delete: RangeDelete) -> Result<Exit, Failure> {
    let mut parts = InParts {
        delete,
        command: "del",
        data: &args.data,
        hex: args.hex,
    };
    parts.run().await?;
    let delete = parts.delete;
    let txn_id = delete.txn_id().unwrap_or(0);
    let line = summary(
        args,
        txn_id,
        delete.deleted(),
        delete.attempts(),
        Some(delete.parts()),
    );
    print_done(&format!("{line}\n"), txn_id, Exit::Done)
}

/// A range that a command deletes part by part.
pub(super) struct InParts<'a> {
    pub delete: RangeDelete,
    pub command: &'static str,
    pub data: &'a DataArgs,
    pub hex: bool,
}

impl InParts<'_> {
    /// Deletes all parts. Progress goes to stderr, as one updating line on a terminal; write
    /// errors there are ignored.
    pub async fn run(&mut self) -> Result<(), Failure> {
        let delete = &mut self.delete;
        let mut reported = Instant::now();
        let mut line_is_open = false;
        let mut interrupt = std::pin::pin!(ctrl_c::pressed());
        let ended = loop {
            let part = tokio::select! {
                part = delete.next_part() => part,
                Ok(()) = &mut interrupt => break Err(None),
            };
            if part.is_err() || delete.next_key().is_none() {
                break part.map_err(Some);
            }
            if reported.elapsed() >= PROGRESS_EVERY {
                reported = Instant::now();
                line_is_open = stderr().is_terminal();
                let (before, after) = if line_is_open {
                    ("\r", "")
                } else {
                    ("", " so far\n")
                };
                let _ = write!(stderr(), "{before}{} deleted{after}", delete.deleted());
            }
        };
        if line_is_open {
            let _ = writeln!(stderr());
        }
        ended.map_err(|error| self.stopped(error.as_ref()))?;
        Ok(())
    }

    /// Reports a delete that ended early, because of `error` or else Ctrl+C. Committed parts stay
    /// deleted.
    pub fn stopped(&self, error: Option<&TxnError>) -> Failure {
        let InParts {
            delete, command, ..
        } = self;
        let deleted = delete.deleted();
        if let Some(error) = error
            && deleted == 0
        {
            return self.data.txn_failed(command, error);
        }
        let (reason, message, attempts) = match error {
            Some(error) => (
                &*error.failure().reason,
                error.to_string(),
                error.failure().attempts,
            ),
            None => ("interrupted", "it was interrupted".to_owned(), 0),
        };
        let mut document = json!({
            "outcome": "unknown",
            "error": reason,
            "message": message,
            "attempts": attempts,
            "deleted": deleted,
            "txn_id": delete.txn_id().unwrap_or(0),
        });
        if let Some(key) = delete.next_key() {
            document = bytes::with_bytes(document, "next", key, self.hex);
        }
        self.data.tell(&document);
        let why = match error.map(TxnError::outcome) {
            Some(Outcome::NotCommitted) => message,
            _ => format!("{message}; up to 100000 more keys may be deleted"),
        };
        let advice = next_step(reason);
        let also = if advice.is_empty() {
            String::new()
        } else {
            format!("; {advice}")
        };
        let next = format!("run the same command again: it deletes the rest{also}");
        Failure::new(
            format!("{command}: stopped after {deleted} keys, which stay deleted"),
            why,
            next,
        )
        .with_exit(Exit::Unknown)
    }
}

fn report(args: &DelArgs, done: &Committed) -> (String, Exit) {
    let deleted = match done.result(0) {
        Some(OpResult::Delete {
            previous_version: Some(_),
        }) => 1,
        Some(OpResult::DeleteRange { deleted }) => deleted,
        _ => 0,
    };
    // An empty range is normal, but a missing key has its own exit code.
    let exit = if done.txn_id == 0 && deleted == 0 && args.key.is_some() {
        Exit::No
    } else {
        Exit::Done
    };
    let attempts = (done.attempts, done.unknown_attempts);
    let line = summary(args, done.txn_id, deleted, attempts, None);
    (line, exit)
}

fn summary(
    args: &DelArgs,
    txn_id: u64,
    deleted: u64,
    attempts: (u32, u32),
    parts: Option<u32>,
) -> String {
    // A delete that finds nothing has a txn id only if the node withholds its result.
    let is_withheld = deleted == 0 && txn_id != 0;
    if args.data.json() {
        let mut document = committed_json(txn_id, attempts);
        document["deleted"] = json!((!is_withheld).then_some(deleted));
        if let Some(parts) = parts {
            document["parts"] = parts.into();
        }
        return document.to_string();
    }
    match (deleted, parts) {
        _ if is_withheld => format!("committed as txn {txn_id}; {WITHHELD}"),
        (0, _) => "nothing to delete".to_owned(),
        (_, Some(parts @ 2..)) => {
            format!("{deleted} deleted in {parts} parts, the last committed as txn {txn_id}")
        }
        _ => format!("{deleted} deleted, committed as txn {txn_id}"),
    }
}
