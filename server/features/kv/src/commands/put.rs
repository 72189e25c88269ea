//! `calamus put TREE KEY VALUE`

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use calamus_client::{Committed, Compare, Guard, Op, Txn};
use calamus_commands::args::lifetime;
use calamus_commands::bytes;
use calamus_host::failure::{Exit, Failure};
use calamus_proto::MAX_MESSAGE_BYTES;
use clap::Args;

use super::integer::{self, ValueType};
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
    /// Write only if the key does not exist. Otherwise exit with 4.
    #[arg(long, conflicts_with = "if_version")]
    if_missing: bool,
    /// Write only if the key has this version, as `get --json` shows it. Otherwise exit with 4.
    #[arg(long, value_name = "N")]
    if_version: Option<u64>,
    /// Delete the key after this time, such as `90s` or `1h`.
    #[arg(
        long,
        value_parser = lifetime,
        value_name = "TIME",
        conflicts_with_all = ["lease", "tree_must_exist"]
    )]
    ttl: Option<Duration>,
    /// Delete the key when this lease ends. `calamus lease grant` takes one.
    #[arg(long, value_name = "ID", conflicts_with = "tree_must_exist")]
    lease: Option<u64>,
    /// Store the value as a number that `incr` can add to.
    #[arg(long = "as", value_name = "TYPE")]
    value_type: Option<ValueType>,
    #[command(flatten)]
    session: SessionArgs,
    #[command(flatten)]
    data: DataArgs,
}

pub(super) async fn run(args: PutArgs) -> Result<Exit, Failure> {
    let key = bytes::parse(&args.key, args.hex, "key")?;
    let txn = Txn::new().then(args.operation(&key)?);
    let report = |done: &Committed| args.report(done);
    let Some(guard) = args.guard(&key) else {
        return session::run(&args.data, &args.session, "put", txn, report).await;
    };
    // After an unknown outcome, a caller could not tell its own write from that of a rival.
    session::run_once(&args.data, &args.session, "put", txn.when(guard), report).await
}

impl PutArgs {
    fn value(&self) -> Result<Vec<u8>, Failure> {
        let is_hex = self.hex && self.value_type.is_none();
        let given = match (&self.value_file, self.value.as_deref()) {
            (Some(path), _) => read_file(path)?,
            (None, Some("-")) => read_all(&mut io::stdin().lock(), "stdin")?,
            (None, text) => bytes::parse(text.expect("required by clap"), is_hex, "value")?,
        };
        match self.value_type {
            Some(ValueType::Int) => integer::encode(&given),
            None => Ok(given),
        }
    }

    fn operation(&self, key: &[u8]) -> Result<Op, Failure> {
        let value = self.value()?;
        let put = if let Some(ttl) = self.ttl {
            Op::put_expiring(&self.tree, key, value, ttl)
        } else if let Some(lease) = self.lease {
            Op::put_leased(&self.tree, key, value, lease)
        } else if self.tree_must_exist {
            Op::put_existing_tree(&self.tree, key, value)
        } else {
            Op::put(&self.tree, key, value)
        };
        Ok(put)
    }

    fn guard(&self, key: &[u8]) -> Option<Guard> {
        if self.if_missing {
            return Some(Guard::missing(&self.tree, key));
        }
        let version = self.if_version?;
        Some(Guard::version(&self.tree, key, Compare::Equal, version))
    }

    fn report(&self, done: &Committed) -> (String, Exit) {
        let line = if self.data.json() {
            let mut document = committed_json(done.txn_id, (done.attempts, done.unknown_attempts));
            if self.if_missing || self.if_version.is_some() {
                document["guards_held"] = done.guards_held.into();
            }
            document.to_string()
        } else if done.guards_held {
            format!("committed as txn {}", done.txn_id)
        } else if let Some(version) = self.if_version {
            format!("not written: the key does not have version {version}")
        } else {
            "not written: the key exists".to_owned()
        };
        let exit = if done.guards_held {
            Exit::Done
        } else {
            Exit::No
        };
        (line, exit)
    }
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
