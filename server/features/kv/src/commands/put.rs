//! `calamus put TREE KEY VALUE`

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use calamus_client::{Op, Txn};
use calamus_commands::bytes;
use calamus_host::failure::{Exit, Failure};
use calamus_proto::MAX_MESSAGE_BYTES;
use clap::Args;

use super::session::{self, SessionArgs};
use super::{DataArgs, committed_json};

/// Options of `put`.
#[derive(Clone, Debug, Args)]
pub struct PutArgs {
    /// The tree. It is created if it does not exist.
    tree: String,
    /// The key.
    key: String,
    /// The value; `-` reads it from stdin, byte for byte.
    #[arg(
        required_unless_present = "value_file",
        conflicts_with = "value_file",
        allow_hyphen_values = true
    )]
    value: Option<String>,
    /// Read the value from this file, byte for byte.
    #[arg(long, value_name = "FILE")]
    value_file: Option<PathBuf>,
    /// KEY and VALUE are hex digits.
    #[arg(long)]
    hex: bool,
    /// Fail if the tree does not exist.
    #[arg(long)]
    tree_must_exist: bool,
    #[command(flatten)]
    session: SessionArgs,
    #[command(flatten)]
    data: DataArgs,
}

pub(super) async fn run(args: PutArgs) -> Result<Exit, Failure> {
    let key = bytes::parse(&args.key, args.hex, "key")?;
    let value = match (&args.value_file, args.value.as_deref()) {
        (Some(path), _) => read_file(path)?,
        (None, Some("-")) => read_all(&mut io::stdin().lock(), "stdin")?,
        (None, text) => bytes::parse(text.expect("required by clap"), args.hex, "value")?,
    };
    let put = if args.tree_must_exist {
        Op::put_existing_tree
    } else {
        Op::put
    };
    let txn = Txn::new().then(put(&args.tree, key, value));
    session::run(&args.data, &args.session, "put", txn, |done| {
        let line = if args.data.json() {
            committed_json(done.txn_id, (done.attempts, done.unknown_attempts)).to_string()
        } else {
            format!("committed as txn {}", done.txn_id)
        };
        (line, Exit::Done)
    })
    .await
}

fn read_file(path: &Path) -> Result<Vec<u8>, Failure> {
    let name = path.display().to_string();
    let mut file = File::open(path)
        .map_err(|e| Failure::new(format!("cannot open {name}"), e, "check the path"))?;
    read_all(&mut file, &name)
}

/// Reads a source to its end. Fails if it is too large for a message.
pub(super) fn read_all(source: &mut impl Read, name: &str) -> Result<Vec<u8>, Failure> {
    let mut bytes = Vec::new();
    let limit = MAX_MESSAGE_BYTES as u64;
    let read = source.take(limit + 1).read_to_end(&mut bytes);
    read.map_err(|e| Failure::new(format!("cannot read {name}"), e, ""))?;
    if bytes.len() as u64 > limit {
        let next = "a transaction takes at most 16 MiB, a value 8 MiB; split it";
        return Err(Failure::new(
            format!("{name} is too large"),
            format!("it has more than {limit} bytes"),
            next,
        ));
    }
    Ok(bytes)
}
