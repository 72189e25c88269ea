//! `calamus drop TREE`

use calamus_client::{Client, Committed, Op, Txn};
use calamus_commands::{bytes, question};
use calamus_engine::tree::page::PAGE_BYTES;
use calamus_host::failure::{Exit, Failure};
use clap::Args;

use super::del::InParts;
use super::{DataArgs, committed_json, next_step, print_done};

/// A larger tree is first emptied in parts, because other writers wait for a drop.
const ATOMIC_BYTES: u64 = 32 << 20;

/// Options of `drop`.
#[derive(Clone, Debug, Args)]
#[command(
    after_help = "A tree of more than 32 MiB is first emptied in parts, without blocking other \
                  writers. If the command is interrupted, run it again."
)]
pub struct DropArgs {
    /// The tree.
    tree: String,
    /// Do not ask. Without a terminal, this flag is required.
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    data: DataArgs,
}

pub(super) async fn run(args: DropArgs) -> Result<Exit, Failure> {
    let name = bytes::escape(args.tree.as_bytes());
    let not_dropped = |why, next| Failure::new(format!("tree `{name}` was not dropped"), why, next);
    if !args.yes && !question::can_ask() {
        let unasked = not_dropped("there is no terminal to ask on", "add --yes");
        return Err(unasked.with_exit(Exit::Usage));
    }
    let client = args.data.connect().await?;
    if !args.yes {
        let counted = client.tree(&args.tree).count(..).await;
        let keys = counted.map_err(|error| args.data.read_failed("drop", &error))?;
        let noun = if keys == 1 { "key" } else { "keys" };
        if !question::confirms(&format!("Drop tree `{name}` with its {keys} {noun}?")) {
            return Err(not_dropped("the answer was not `y`", ""));
        }
    }

    let done = empty_and_drop(&args, &client).await?;
    let existed = done.txn_id != 0;
    let mut document = committed_json(done.txn_id, (done.attempts, done.unknown_attempts));
    document["dropped"] = existed.into();
    if !existed {
        args.data.tell(&document);
        let missing = not_dropped("there is no such tree", next_step("no_such_tree"));
        return Err(missing.with_exit(Exit::No));
    }
    let line = if args.data.json() {
        format!("{document}\n")
    } else {
        format!("dropped, committed as txn {}\n", done.txn_id)
    };
    print_done(&line, done.txn_id, Exit::Done)
}

async fn empty_and_drop(args: &DropArgs, client: &Client) -> Result<Committed, Failure> {
    let listed = client.list_trees().await;
    let trees = listed.map_err(|error| args.data.read_failed("drop", &error))?;
    let tree = trees.iter().find(|tree| tree.name == args.tree);
    let size_bytes = tree.map_or(0, |tree| tree.pages * PAGE_BYTES as u64);

    let mut parts = InParts {
        delete: client.tree(&args.tree).delete_range(..),
        command: "drop",
        data: &args.data,
        hex: false,
    };
    if size_bytes > ATOMIC_BYTES {
        parts.run().await?;
    }
    let dropped = client.txn(Txn::new().then(Op::drop_tree(&args.tree))).await;
    dropped.map_err(|error| parts.stopped(Some(&error)))
}
