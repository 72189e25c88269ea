//! What several commands share: where the cluster is, how to print, and a runtime.

use std::future::Future;
use std::io::{self, Write};

use calamus_client::{Client, ConnectError, Options, ReadAs, Waiting, WaitingReason};
use clap::{ArgMatches, Args, Command, FromArgMatches};
use serde_json::Value;

use crate::config::Endpoint;
use crate::failure::{Exit, Failure};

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

/// The options as clap takes them: each `--endpoints` is a list, which may end in a comma or a line end.
#[derive(Clone, Debug, Args)]
struct ClientFlags {
    /// Addresses of some nodes of the cluster, HOST:PORT, separated by commas; any one that answers is enough.
    #[arg(long, env = "CALAMUS_ENDPOINTS", value_parser = endpoint_list, default_value = DEFAULT_ENDPOINTS, value_name = "A,B,C")]
    endpoints: Vec<EndpointList>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// An alias, since clap takes a `Vec` of a `Vec` for something else.
type EndpointList = Vec<Endpoint>;

fn endpoint_list(text: &str) -> Result<EndpointList, String> {
    let found = Endpoint::list(text)?;
    if found.is_empty() {
        Err("it names no node; an example: 127.0.0.1:7001,127.0.0.1:7002".to_owned())
    } else {
        Ok(found)
    }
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
        Ok(ClientArgs { endpoints: endpoints.concat(), json })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = ClientArgs::from_arg_matches(matches)?;
        Ok(())
    }
}

/// Runs a command's future on a runtime of its own (two workers: `load` has many clients).
///
/// # Panics
/// If the process cannot start threads.
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .expect("a runtime can be started")
        .block_on(future)
}

impl ClientArgs {
    /// Finds the cluster. While this or a later call waits for it, stderr says why.
    ///
    /// # Errors
    /// When no node answers in time, or only those of another cluster than the topology file's; when the endpoints are of
    /// several clusters, and no topology file says which is meant.
    pub async fn connect(&self, options: Options) -> Result<Client, Failure> {
        let new_file = options.topology_file.clone().filter(|file| !file.exists());
        let is_decided = options.topology_file.is_some() && new_file.is_none();
        let client = Client::connect_and_tell(self.endpoints.iter().map(Endpoint::as_str), options, say_waiting).await;
        let client = client.map_err(|error| not_connected(&error))?;
        let Some(others) = client.other_clusters().filter(|_| !is_decided) else { return Ok(client) };
        // It would decide the next attempt.
        let _ = new_file.map(std::fs::remove_file);
        let why = format!("{others}, and the rest to cluster {}; nothing was sent", client.topology().cluster_id);
        Err(Failure::new("the endpoints are of more than one cluster", why, "name only nodes of the one that you mean"))
    }

    /// With `--json`, also a failure is a document on stdout.
    pub fn tell(&self, document: &Value) {
        if self.json {
            // What cannot be told here, the exit code and stderr still say.
            let _ = write(format!("{document}\n").as_bytes());
        }
    }
}

/// The cluster was not found.
fn not_connected(error: &ConnectError) -> Failure {
    let next = match error {
        ConnectError::Topology(_) => {
            "name another file with --topology, or the nodes of that cluster with --endpoints HOST:PORT"
        }
        _ => "start a node (`calamus dev`), or name one that runs with --endpoints HOST:PORT",
    };
    Failure::new("the cluster is not reachable", error, next)
}

/// Says on stderr what a command waits for, and what to do. The command continues by itself when that has passed.
fn say_waiting(waiting: &Waiting) {
    let next = match waiting.reason {
        WaitingReason::Unreachable => {
            "start a node (`calamus dev`), or name one that runs with --endpoints HOST:PORT; this command continues then"
        }
        WaitingReason::NoQuorum => {
            "start the missing nodes (with --join, if all have new addresses); this command continues by itself when enough of them are back"
        }
        WaitingReason::NoLeader => "`calamus cluster status` shows the nodes; this command continues when one leads",
        _ => "",
    };
    waits_for(waiting, next);
}

/// Says on stderr what a command waits for, and what to do if `next` is not empty.
pub(super) fn waits_for(what: impl std::fmt::Display, next: &str) {
    let next = if next.is_empty() { String::new() } else { format!("\n  next: {next}") };
    // Where no one takes it, the command itself is not at fault.
    let _ = writeln!(io::stderr(), "calamus: waiting: {what}{next}");
}

/// Says on stderr if a transaction is in the future, which is mostly a typing error or a number of another cluster.
pub(super) async fn say_if_not_there_yet(client: Client, txn_id: u64, advice: &'static str) {
    let newest = client.trees(ReadAs::default(), false).await.ok().and_then(|answer| answer.read_point);
    if let Some(newest) = newest.map(|newest| newest.txn_id).filter(|newest| *newest < txn_id) {
        let _ = writeln!(io::stderr(), "calamus: txn {txn_id} is not there yet, the newest is {newest}: {advice}");
    }
}

/// Writes what was found to stdout; the exit code is then `exit`. A reader that is gone (`| head`) changes nothing about it.
///
/// # Errors
/// When stdout takes it not, for any other reason.
pub fn print(text: impl AsRef<[u8]>, exit: Exit) -> Result<Exit, Failure> {
    write(text.as_ref()).map(|()| exit).map_err(|error| stdout_failed(&error))
}

/// Writes to stdout.
///
/// # Errors
/// When stdout takes it not; not when its reader is gone.
pub fn write(bytes: &[u8]) -> io::Result<()> {
    let mut out = io::stdout().lock();
    unless_gone(out.write_all(bytes).and_then(|()| out.flush()))
}

/// Nobody reads any more: that is theirs to decide, and no failure of ours.
///
/// # Errors
/// Any other one.
pub fn unless_gone(written: io::Result<()>) -> io::Result<()> {
    written.or_else(|error| if error.kind() == io::ErrorKind::BrokenPipe { Ok(()) } else { Err(error) })
}

/// stdout took something not.
pub fn stdout_failed(error: &io::Error) -> Failure {
    Failure::new("cannot write to stdout", error, "check where stdout goes")
}
