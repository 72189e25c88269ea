//! Helpers shared by commands: connecting to the cluster, printing, and the async runtime.

use std::future::Future;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use atomic_write_file::AtomicWriteFile;
use atomic_write_file::unix::OpenOptionsExt as _;
use calamus_client::{Client, ConnectError, Options, ReadAs, Waiting, WaitingReason};
use calamus_host::config::{Endpoint, EndpointList};
use calamus_host::failure::{Exit, Failure};
use clap::{ArgMatches, Args, Command, FromArgMatches};
use futures::future::LocalBoxFuture;
use serde_json::Value;

use crate::credentials::{CHECK_CREDENTIALS, user_peers};
use crate::unreachable::CHECK_DATABASE;

/// Where `calamus dev` listens by default, when those ports are free.
pub const DEFAULT_ENDPOINTS: &str = "127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003";

/// The options of every command that talks to a cluster.
#[derive(Clone, Debug)]
pub struct ClientArgs {
    /// Addresses of some nodes of the cluster.
    pub endpoints: Vec<Endpoint>,
    /// Print JSON.
    pub json: bool,
}

/// The unflattened form of [`ClientArgs`]: each `--endpoints` value is itself a list.
#[derive(Clone, Debug, Args)]
struct ClientFlags {
    /// Addresses of cluster nodes as HOST:PORT, separated by commas. One reachable node is enough.
    #[arg(
        long,
        env = "CALAMUS_ENDPOINTS",
        value_parser = endpoint_list,
        default_value = DEFAULT_ENDPOINTS,
        value_name = "A,B,C"
    )]
    endpoints: Vec<EndpointList>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

fn endpoint_list(text: &str) -> Result<EndpointList, String> {
    let found = Endpoint::list(text)?;
    if found.is_empty() {
        return Err("it names no node; an example: 127.0.0.1:7001,127.0.0.1:7002".to_owned());
    }
    Ok(found)
}

impl Args for ClientArgs {
    fn augment_args(command: Command) -> Command {
        ClientFlags::augment_args(command)
    }

    fn augment_args_for_update(command: Command) -> Command {
        ClientFlags::augment_args_for_update(command)
    }
}

impl FromArgMatches for ClientArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<ClientArgs, clap::Error> {
        let ClientFlags { endpoints, json } = ClientFlags::from_arg_matches(matches)?;
        Ok(ClientArgs {
            endpoints: endpoints.concat(),
            json,
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = ClientArgs::from_arg_matches(matches)?;
        Ok(())
    }
}

/// Runs a command on a new runtime. The runtime has two workers because `load` runs many clients.
///
/// # Panics
/// If the process cannot start threads.
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    let mut output = None;
    run_to_end(Box::pin(async { output = Some(future.await) }));
    output.expect("the future has ended")
}

/// It is not generic, so that all commands share one copy of the runtime's loop.
fn run_to_end(future: LocalBoxFuture<'_, ()>) {
    new_runtime().block_on(future);
}

pub(crate) fn new_runtime() -> tokio::runtime::Runtime {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build();
    runtime.expect("the runtime starts")
}

impl ClientArgs {
    /// Connects to the cluster. Whenever the client has to wait, now or later, it prints the reason
    /// to stderr.
    ///
    /// # Errors
    /// - No node responds in time.
    /// - The nodes that respond belong to a different cluster than the topology file.
    /// - The endpoints belong to several clusters, and no topology file selects one.
    #[calamus_proto::compiled_once]
    pub async fn connect(&self, options: Options) -> Result<Client, Failure> {
        let new_file = options.topology_file.clone().filter(|file| !file.exists());
        let is_decided = options.topology_file.is_some() && new_file.is_none();
        let endpoints = self.endpoints.iter().map(Endpoint::as_str);
        let client = Client::connect_as_and_report(
            endpoints,
            options,
            user_peers().credentials().clone(),
            report_waiting,
        )
        .await;
        let client = client.map_err(|error| not_connected(&error))?;
        if is_decided {
            return Ok(client);
        }
        let Some(others) = client.other_clusters() else {
            return Ok(client);
        };

        // Remove the topology file that was just created, or it would select a cluster on the next
        // attempt.
        if let Some(file) = new_file {
            let _ = std::fs::remove_file(file);
        }
        let why = format!(
            "{others}, and the rest to cluster {}; nothing was sent",
            client.topology().cluster_id
        );
        Err(Failure::new(
            "the endpoints belong to more than one cluster",
            why,
            "list nodes of one cluster only",
        ))
    }

    /// Prints `document` to stdout if `--json` is set. Commands use this to report failures as
    /// JSON.
    pub fn tell(&self, document: &Value) {
        if self.json {
            // If stdout fails, the exit code and stderr still report the failure.
            let _ = write(format!("{document}\n").as_bytes());
        }
    }
}

fn not_connected(error: &ConnectError) -> Failure {
    if error.is_no_such_database() {
        return Failure::new("cannot use the database", error, CHECK_DATABASE);
    }
    if error.is_refusal() {
        return Failure::new("cannot connect to the cluster", error, CHECK_CREDENTIALS);
    }
    let next = match error {
        ConnectError::Topology(_) => {
            "name another file with --topology, or the nodes of that cluster with --endpoints \
             HOST:PORT"
        }
        _ => "start a node (`calamus dev`), or name a running node with --endpoints HOST:PORT",
    };
    Failure::new(
        "the cluster is not reachable",
        error,
        crate::unreachable::advice(&error.to_string(), next),
    )
}

/// Prints why the client is waiting, with advice for the operator.
fn report_waiting(waiting: &Waiting) {
    let next = match waiting.reason {
        WaitingReason::Unreachable => crate::unreachable::advice(
            &waiting.message,
            "start a node (`calamus dev`), or name a running node with --endpoints HOST:PORT; \
             this command keeps waiting",
        ),
        WaitingReason::NoQuorum => {
            "start the missing nodes (with --join, if all have new addresses); this command \
             continues when enough of them are back"
        }
        WaitingReason::NoLeader => {
            "`calamus cluster status` shows the nodes; this command continues after an election"
        }
        WaitingReason::Refused => "wait; this command sends the call again by itself",
        _ => "",
    };
    waits_for(waiting, next);
}

/// Prints to stderr what a command is waiting for, followed by the advice `next` unless it is
/// empty.
pub fn waits_for(what: impl std::fmt::Display, next: &str) {
    let next = if next.is_empty() {
        String::new()
    } else {
        format!("\n  next: {next}")
    };
    // A failed write to stderr must not fail the command.
    let _ = writeln!(io::stderr(), "calamus: waiting: {what}{next}");
}

/// Warns on stderr if `txn_id` is not committed yet. That is usually a typo or an id from another
/// cluster.
pub async fn say_if_not_there_yet(client: Client, txn_id: u64, advice: &'static str) {
    let newest = client
        .trees(ReadAs::default(), false)
        .await
        .ok()
        .and_then(|answer| answer.read_point);
    let newest = newest.map(|point| point.txn_id);
    if let Some(newest) = newest
        && newest < txn_id
    {
        let _ = writeln!(
            io::stderr(),
            "calamus: txn {txn_id} is not there yet, the newest is {newest}: {advice}"
        );
    }
}

/// Writes a command's result to stdout and returns `exit`.
///
/// # Errors
/// If the write fails. A broken pipe (`| head`) is not an error.
pub fn print(text: impl AsRef<[u8]>, exit: Exit) -> Result<Exit, Failure> {
    write(text.as_ref())
        .map(|()| exit)
        .map_err(|error| stdout_failed(&error))
}

/// Writes to stdout.
///
/// # Errors
/// If the write fails. A broken pipe is not an error.
pub fn write(bytes: &[u8]) -> io::Result<()> {
    let mut out = io::stdout().lock();
    unless_gone(out.write_all(bytes).and_then(|()| out.flush()))
}

/// Ignores a broken pipe: a reader is free to stop reading.
///
/// # Errors
/// Any other error in `written`.
pub fn unless_gone(written: io::Result<()>) -> io::Result<()> {
    match written {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        other => other,
    }
}

/// Replaces a file atomically and durably.
///
/// The new file is private, whatever the mode and the owner of the old one. A symbolic link is
/// replaced, not followed.
///
/// # Errors
/// If the file cannot be written, or its directory cannot be synced.
pub fn replace_private_file(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = new_private_file(path)?;
    file.write_all(content)?;
    file.commit()
}

/// Begins a file that replaces `path` on its commit, as [`replace_private_file`] does.
///
/// # Errors
/// If the file cannot be created.
pub fn new_private_file(path: &Path) -> io::Result<AtomicWriteFile> {
    AtomicWriteFile::options()
        .mode(calamus_disk::private::FILE_MODE)
        .preserve_mode(false)
        .preserve_owner(false)
        .open(path)
}

/// Replaces a JSON file atomically and durably.
pub fn replace_file(path: &Path, content: &impl serde::Serialize) -> io::Result<()> {
    let bytes = serde_json::to_vec_pretty(content)?;
    replace_private_file(path, &bytes)
}

/// The failure for a write error on stdout.
pub fn stdout_failed(error: &io::Error) -> Failure {
    Failure::new("cannot write to stdout", error, "check where stdout goes")
}
