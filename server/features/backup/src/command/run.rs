//! `calamus backup full|incremental|follow|status`: these commands call a node.
//!
//! The node writes to a target from its own configuration. The run ends when this process does. An
//! interrupted full backup resumes with the next run, and a continuous backup saves the frames that
//! it has read.

use std::time::Duration;

use calamus_commands::bar::Bar;
use calamus_commands::common::{block_on, print, stdout_failed, write};
use calamus_commands::credentials::{CredentialFlags, user_peers};
use calamus_commands::table;
use calamus_commands::words::{self, non_empty};
use calamus_host::config::Endpoint;
use calamus_host::failure::{Exit, Failure};
use calamus_proto::MAX_MESSAGE_BYTES;
use calamus_proto::v1::backup_client::BackupClient;
use calamus_proto::v1::backup_event::Event;
use calamus_proto::v1::{
    BackupDone, BackupRun, BackupStatusRequest, BackupStatusResponse, RunBackupRequest, RunKind,
};
use clap::Args;
use serde_json::{Value, json};
use tonic::Status;
use tonic::transport::Channel;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Generous, because the node reads every manifest of every target.
const STATUS_TIMEOUT: Duration = Duration::from_secs(60);

/// The advice for a failed request.
pub const CHECK_STATUS: &str =
    "`calamus backup status --node HOST:PORT` shows the node's targets and its current run";

/// Options of all commands that call a node.
#[derive(Debug, Args)]
pub struct NodeArgs {
    /// The node that takes the backup. It may be a follower or the leader.
    #[arg(long, value_name = "HOST:PORT")]
    node: Endpoint,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    credentials: CredentialFlags,
}

/// Options of `backup full` and `backup incremental`.
#[derive(Debug, Args)]
pub struct RunArgs {
    /// The target, by its name in the node's configuration.
    #[arg(long, value_name = "NAME")]
    target: String,
    /// Copy at most this many MiB per second.
    #[arg(long, value_name = "MIB", value_parser = clap::value_parser!(u32).range(1..))]
    limit_mib_s: Option<u32>,
    #[command(flatten)]
    node: NodeArgs,
}

/// Options of `backup follow`.
#[derive(Debug, Args)]
pub struct FollowArgs {
    #[command(flatten)]
    pub run: RunArgs,
    /// Archive each commit within this many seconds.
    #[arg(
        long,
        value_name = "SECONDS",
        default_value_t = 5,
        value_parser = clap::value_parser!(u32).range(1..=86_400)
    )]
    pub every: u32,
}

/// Connects to a node's `Backup` service, and wraps `message` for it.
pub async fn connect<T>(
    address: &Endpoint,
    message: T,
) -> Result<(BackupClient<Channel>, tonic::Request<T>), Status> {
    let channel = user_peers()
        .channel(address.as_str(), CONNECT_TIMEOUT)
        .await?;
    let request = user_peers()
        .credentials()
        .request(&channel, message)
        .await?;
    Ok((
        BackupClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES),
        request,
    ))
}

/// Runs `backup status`.
pub fn status(args: &NodeArgs) -> Result<Exit, Failure> {
    args.credentials.apply()?;
    let what = format!("cannot get the backup status of {}", args.node);
    let response = block_on(async {
        let (mut client, request) = connect(&args.node, BackupStatusRequest {}).await?;
        let response = tokio::time::timeout(STATUS_TIMEOUT, client.status(request)).await;
        response.unwrap_or_else(|_| Err(Status::deadline_exceeded("the node does not respond")))
    });
    let found = response
        .map_err(|error| Failure::new(what, error.message(), ""))?
        .into_inner();
    print(
        if args.json {
            words::document(&status_json(&found))
        } else {
            status_text(&found)
        },
        Exit::Done,
    )
}

/// Starts a run on the node, and shows its events until it ends.
pub fn run(args: &RunArgs, kind: RunKind, every_ms: u32) -> Result<Exit, Failure> {
    let NodeArgs {
        ref node,
        json,
        ref credentials,
    } = args.node;
    credentials.apply()?;
    let request = RunBackupRequest {
        target: args.target.clone(),
        kind: kind.into(),
        bytes_per_second: args.limit_mib_s.map_or(0, |mib| u64::from(mib) << 20),
        every_ms,
    };
    let failed = |error: Status| {
        if json {
            let _ = write(format!("{}\n", json!({ "error": error.message() })).as_bytes());
        }
        Failure::new(
            format!("cannot back up {node} to `{}`", args.target),
            error.message(),
            CHECK_STATUS,
        )
    };
    block_on(async {
        let (mut client, request) = connect(node, request).await.map_err(failed)?;
        let mut events = client.run(request).await.map_err(failed)?.into_inner();
        let bar = Bar::new(!json);
        while let Some(message) = events.message().await.map_err(failed)? {
            match message.event {
                Some(Event::Progress(at)) => bar.update(&at),
                Some(Event::Done(done)) if json => emit(format!("{}\n", done_json(&done)))?,
                Some(Event::Done(done)) => emit(done_text(&done))?,
                Some(Event::Saved(saved)) if json => {
                    emit(format!("{}\n", json!({ "saved_txn": saved.txn_id })))?
                }
                Some(Event::Saved(saved)) => {
                    bar.set_message(format!("archived up to txn {}", saved.txn_id))
                }
                Some(Event::Trouble(trouble)) => {
                    bar.line(&format!("calamus: retrying: {}", trouble.message))
                }
                None => {}
            }
        }
        Ok(Exit::Done)
    })
}

fn emit(text: String) -> Result<(), Failure> {
    write(text.as_bytes()).map_err(|error| stdout_failed(&error).with_exit(Exit::Unknown))
}

fn done_text(done: &BackupDone) -> String {
    let mut text = match &done.backup {
        None => "nothing was committed since the newest backup\n".to_owned(),
        Some(backup) => format!("{}\n", words::line(backup)),
    };
    if !done.full_because.is_empty() {
        text += &format!("it is a full one: {}\n", done.full_because);
    }
    if done.resumed {
        text += "resumed an interrupted backup\n";
    }
    if !done.begun_anew_because.is_empty() {
        text += &format!("started from the beginning: {}\n", done.begun_anew_because);
    }
    text
}

fn done_json(done: &BackupDone) -> Value {
    json!({
        "backup": done.backup.as_ref().map(words::backup_json),
        "full_because": non_empty(&done.full_because),
        "resumed": done.resumed,
        "begun_anew_because": non_empty(&done.begun_anew_because),
    })
}

fn kind_name(kind: RunKind) -> &'static str {
    match kind {
        RunKind::Full => "full",
        RunKind::Incremental => "incremental",
        RunKind::Follow => "follow",
        RunKind::Unspecified => "unknown",
    }
}

fn status_text(found: &BackupStatusResponse) -> String {
    let mut rows = table::new(&["target", "url", "newest", "kind", "txn", "age", "problems"]);
    for target in &found.targets {
        let newest = target.newest.as_ref();
        let age = match target.age_seconds {
            Some(age) => format!("{age} s"),
            None if newest.is_some() => "dated in the future".to_owned(),
            None => "-".to_owned(),
        };
        rows.add_row([
            target.name.clone(),
            target.url.clone(),
            table::or_dash(newest.map(|newest| &newest.id)),
            table::or_dash(newest.map(words::kind)),
            table::or_dash(newest.map(|newest| newest.end_txn)),
            age,
            target.problems.to_string(),
        ]);
    }
    let mut text = format!("backups of {}\n", found.node);
    if found.targets.is_empty() {
        text += "its configuration names no target\n";
    } else {
        text += &format!("{rows}\n");
    }
    for target in &found.targets {
        if !target.error.is_empty() {
            text += &format!("{} cannot be read: {}\n", target.name, target.error);
        }
    }
    match &found.running {
        Some(run) => text += &running_text(run),
        None => text += "nothing runs\n",
    }
    if let Some(last) = &found.last {
        let how = if last.error.is_empty() {
            "done"
        } else {
            &last.error
        };
        let at = words::moment(last.ended_at * 1_000_000);
        let kind = kind_name(last.kind());
        text += &format!(
            "the last run, {kind} to {}, ended at {at}: {how}\n",
            last.target
        );
    }
    text
}

fn running_text(run: &BackupRun) -> String {
    let at = match (&run.saved, &run.progress) {
        (_, Some(at)) => format!(
            "{} of {}",
            table::bytes(at.done_bytes),
            table::bytes(at.total_bytes)
        ),
        (Some(saved), None) => format!("archived up to txn {}", saved.txn_id),
        (None, None) => "starting".to_owned(),
    };
    let trouble = if run.trouble.is_empty() {
        String::new()
    } else {
        format!("; retrying: {}", run.trouble)
    };
    let since = words::moment(run.since * 1_000_000);
    format!(
        "{} to {} runs since {since}: {at}{trouble}\n",
        kind_name(run.kind()),
        run.target
    )
}

fn status_json(found: &BackupStatusResponse) -> Value {
    let targets = found.targets.iter().map(|target| {
        json!({
            "name": target.name,
            "url": target.url,
            "newest": target.newest.as_ref().map(words::backup_json),
            "age_seconds": target.age_seconds,
            "problems": target.problems,
            "error": non_empty(&target.error),
        })
    });
    let running = found.running.as_ref().map(|run| {
        json!({
            "target": run.target,
            "kind": kind_name(run.kind()),
            "since": words::moment(run.since * 1_000_000),
            "done_bytes": run.progress.as_ref().map(|at| at.done_bytes),
            "total_bytes": run.progress.as_ref().map(|at| at.total_bytes),
            "saved_txn": run.saved.as_ref().map(|saved| saved.txn_id),
            "trouble": non_empty(&run.trouble),
        })
    });
    let last = found.last.as_ref().map(|last| {
        json!({
            "target": last.target,
            "kind": kind_name(last.kind()),
            "ended_at": words::moment(last.ended_at * 1_000_000),
            "error": non_empty(&last.error),
            "done": last.done.as_ref().map(done_json),
        })
    });
    json!({
        "node": found.node,
        "targets": targets.collect::<Vec<_>>(),
        "running": running,
        "last": last,
    })
}
