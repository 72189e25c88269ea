//! `calamus keep-previous TREE`

use calamus_client::{Op, Txn};
use calamus_host::failure::{Exit, Failure};
use clap::Args;

use super::session::{self, SessionArgs};
use super::{DataArgs, committed_json};

/// Options of `keep-previous`.
#[derive(Clone, Debug, Args)]
pub struct KeepPreviousArgs {
    /// The name of the tree. It need not exist yet.
    tree: String,
    /// Stop keeping them.
    #[arg(long)]
    off: bool,
    #[command(flatten)]
    data: DataArgs,
}

pub(crate) async fn run(args: KeepPreviousArgs) -> Result<Exit, Failure> {
    let txn = Txn::new().then(Op::keep_previous(&args.tree, !args.off));
    session::run(
        &args.data,
        &SessionArgs::default(),
        "keep-previous",
        txn,
        |done| {
            let line = match done.txn_id {
                txn_id if args.data.json() => {
                    committed_json(txn_id, (done.attempts, done.unknown_attempts)).to_string()
                }
                0 => "nothing to change".to_owned(),
                txn_id => format!("committed as txn {txn_id}"),
            };
            (line, Exit::Done)
        },
    )
    .await
}
