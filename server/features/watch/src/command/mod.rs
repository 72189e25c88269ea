//! `calamus watch TREE`: prints committed changes.

mod format;
mod position_file;

use std::io::{self, Write};
use std::path::PathBuf;
use std::time::Duration;

use calamus_client::{
    Change, Client, Options, Position, Previous, ReadFrom, WatchError, WatchEvent, WatchFrom,
    WatchOptions, WatchedTxn,
};
use calamus_commands::bytes;
use calamus_commands::common::{ClientArgs, block_on, say_if_not_there_yet, stdout_failed};
use calamus_commands::credentials::CredentialFlags;
use calamus_host::failure::{Exit, Failure};
use clap::Args;

/// Prints the changes of a tree as they are committed.
#[derive(Debug, Args)]
pub struct WatchArgs {
    /// The name of the tree.
    #[arg(required_unless_present = "all", conflicts_with = "all")]
    tree: Option<String>,
    /// Watch all trees.
    #[arg(long)]
    all: bool,
    /// With --all, include the system trees ($...).
    #[arg(long, requires = "all")]
    system: bool,
    /// Watch only keys with this prefix.
    #[arg(long, allow_hyphen_values = true)]
    prefix: Option<String>,
    /// Start after this txn id. By default the watch starts with the next commit.
    #[arg(long, value_name = "N", conflicts_with = "from_oldest")]
    from_txn: Option<u64>,
    /// Start at the oldest transaction in the node's journal.
    #[arg(long)]
    from_oldest: bool,
    /// Save the position to this file at the start and after each printed transaction. If the file
    /// exists, resume from it.
    #[arg(long, value_name = "FILE")]
    position: Option<PathBuf>,
    /// Omit the values.
    #[arg(long)]
    keys_only: bool,
    /// Also print what each put and delete replaced. The tree must keep that: see
    /// `calamus keep-previous`.
    #[arg(long)]
    previous: bool,
    /// Exit after N transactions.
    #[arg(long, value_name = "N")]
    count: Option<u64>,
    /// Use hex for keys, values and the prefix.
    #[arg(long)]
    hex: bool,
    /// How long nodes may be unreachable, in seconds, before the command gives up.
    #[arg(
        long,
        default_value_t = 60.0,
        value_parser = calamus_commands::args::seconds,
        value_name = "SECONDS"
    )]
    timeout: f64,
    #[command(flatten)]
    client: ClientArgs,
    #[command(flatten)]
    credentials: CredentialFlags,
}

pub fn run(args: &WatchArgs) -> Result<Exit, Failure> {
    args.credentials.apply()?;
    block_on(watch(args))
}

async fn watch(args: &WatchArgs) -> Result<Exit, Failure> {
    let from = start(args)?;
    if args.prefix.as_deref() == Some("") {
        calamus_commands::credentials::warn(calamus_commands::args::EMPTY_PREFIX);
    }
    let prefix = bytes::parse(args.prefix.as_deref().unwrap_or(""), args.hex, "--prefix")?;
    let options = WatchOptions {
        from,
        range: calamus_client::range::prefix(prefix),
        keys_only: args.keys_only,
        include_system: args.system,
        heartbeat: Duration::from_secs(1),
    };
    let client = connect(args).await?;
    if let WatchFrom::After(position) = &options.from {
        let advice = "nothing is shown before it; to start with the next commit, omit --from-txn \
                      and --position";
        tokio::spawn(say_if_not_there_yet(
            client.clone(),
            position.txn_id,
            advice,
        ));
    }
    let watch = client.watch(args.tree.clone().unwrap_or_default(), options);
    let mut watch = if args.previous {
        watch.with_previous()
    } else {
        watch
    };

    let mut warns = args.previous;
    let mut saved = None;
    let mut left = args.count;
    while left != Some(0) {
        let event = watch.next_event().await.map_err(|error| failed(&error))?;
        if let WatchEvent::Txn(txn) = event {
            if warns && let Some(tree) = lacks_previous(&txn) {
                warns = false;
                let advice =
                    "`calamus keep-previous TREE` makes a plain tree keep them from now on";
                let _ = writeln!(
                    io::stderr(),
                    "calamus: txn {} has no previous values for {tree:?}; {advice}",
                    txn.txn_id
                );
            }
            let text = if args.client.json {
                format::json(&txn, args.hex, args.previous)
            } else {
                format::text(&txn, args.hex, args.keys_only, args.previous)
            };
            match print(&text) {
                Ok(()) => {}
                // The reader has closed the pipe. Do not save the position of the unread
                // transaction.
                Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(Exit::Done),
                Err(error) => return Err(stdout_failed(&error)),
            }
            left = left.map(|left| left - 1);
        }
        // Also save the start position and progress without changes. Otherwise a run that stops
        // before its first line would restart at a later position and miss changes.
        if let (Some(path), Some(position)) = (&args.position, watch.position())
            && saved.as_ref() != Some(position)
        {
            position_file::save(path, position)?;
            saved = Some(position.clone());
        }
    }
    Ok(Exit::Done)
}

/// Where the watch starts. A saved position overrides the flags.
fn start(args: &WatchArgs) -> Result<WatchFrom, Failure> {
    let saved = match &args.position {
        Some(path) => position_file::load(path)?,
        None => None,
    };
    Ok(match (saved, args.from_txn) {
        (Some(position), _) => WatchFrom::After(position),
        (None, Some(txn_id)) => WatchFrom::After(Position::after_txn(txn_id)),
        (None, None) if args.from_oldest => WatchFrom::Oldest,
        (None, None) => WatchFrom::Now,
    })
}

/// The tree of the first put or delete that came without its previous value.
fn lacks_previous(txn: &WatchedTxn) -> Option<&str> {
    for (tree, change, previous) in txn.changes_with_previous() {
        let replaces = matches!(change, Change::Put { .. } | Change::Delete { .. });
        if replaces && previous == Previous::Unknown {
            return Some(tree);
        }
    }
    None
}

fn print(text: &str) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(text.as_bytes())?;
    out.flush()
}

async fn connect(args: &WatchArgs) -> Result<Client, Failure> {
    let deadline = Duration::from_secs_f64(args.timeout);
    let options = Options {
        deadline,
        read_from: ReadFrom::Endpoints,
        ..Options::default()
    };
    args.client.connect(options).await
}

fn failed(error: &WatchError) -> Failure {
    let (exit, next) = match error {
        WatchError::NotHeld { .. } => (
            Exit::No,
            "scan the tree, and watch with --from-txn from its read point; or --from-oldest",
        ),
        WatchError::OtherTimeline { .. } => (
            Exit::No,
            "the database was restored, or a stand-by was promoted: see docs/guide/watches.md",
        ),
        WatchError::Unavailable(_) => (
            Exit::Failed,
            "check `calamus cluster status`, then resume with --position",
        ),
        _ => (Exit::Failed, ""),
    };
    Failure::new("the watch ended", error, next).with_exit(exit)
}
