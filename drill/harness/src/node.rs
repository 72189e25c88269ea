//! One node: its address, files, process and disk faults.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use calamus_proto::MAX_MESSAGE_BYTES;
use calamus_proto::v1::cluster_client::ClusterClient;
use calamus_proto::v1::kv_client::KvClient;
use calamus_proto::v1::{Consistency, Entry, NodeStatus, ScanRequest, StatusRequest};
use calamus_tls::Dialer;
use rustix::process::Signal;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use crate::ports::free_address;
use crate::process::{Process, tail};
use crate::{Context, Error, Result};

/// Short, so that a frozen node does not delay the polling of the others.
pub(crate) const STATUS_TIMEOUT: Duration = Duration::from_millis(800);
/// For a response or the next chunk of a stream. The node's own timeouts are shorter.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The faults to inject into a node's disk. The default is a healthy disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskFault {
    /// Extra time for every sync, in milliseconds.
    pub sync_delay_ms: u64,
    /// The total number of bytes by which files may grow.
    pub space_limit: Option<u64>,
    /// Syncs do not return.
    pub hang_syncs: bool,
}

/// A node, running or not. Dropping it kills its process.
pub struct Node {
    name: String,
    address: String,
    directory: PathBuf,
    log: PathBuf,
    channel: Channel,
    /// Present while `channel` goes to a named database.
    channel_of_default: Option<Channel>,
    process: Option<Process>,
    controlled_disk: bool,
    pub(crate) retired: bool,
    pub(crate) is_replica: bool,
    /// Whether it is a replica that is no stand-by.
    pub(crate) has_one_database: bool,
    /// Extra flags for every later start.
    pub flags: Vec<String>,
    /// Extra environment variables for every later start.
    pub environment: Vec<(String, String)>,
}

impl Node {
    /// Creates a stopped node with a free port, the directory `home/name` and the log
    /// `home/name.log`.
    ///
    /// # Errors
    /// If there is no free port.
    pub fn new(home: &Path, name: &str) -> Result<Node> {
        let address = free_address()?;
        Ok(Node {
            name: name.to_owned(),
            directory: home.join(name),
            log: home.join(format!("{name}.log")),
            channel: lazy_channel(&address, STATUS_TIMEOUT)?,
            channel_of_default: None,
            address,
            process: None,
            controlled_disk: false,
            retired: false,
            is_replica: false,
            has_one_database: false,
            flags: Vec::new(),
            environment: Vec::new(),
        })
    }

    /// The node's name, such as `n1`.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The HOST:PORT that the node listens on.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// The directory with the node's data, journal and identity.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// The file that receives the node's output.
    pub fn log(&self) -> &Path {
        &self.log
    }

    /// A connection to this node. It reconnects after a restart.
    pub fn channel(&self) -> Channel {
        self.channel.clone()
    }

    pub(crate) fn call_with(&mut self, dialer: &Dialer) -> Result<()> {
        self.channel = lazy_channel_with(dialer, &self.address, STATUS_TIMEOUT)?;
        self.channel_of_default = None;
        if dialer.database().is_some() && !self.has_one_database {
            let dialer = dialer.clone().for_default_database();
            let channel = lazy_channel_with(&dialer, &self.address, STATUS_TIMEOUT)?;
            self.channel_of_default = Some(channel);
        }
        Ok(())
    }

    /// As [`Node::channel`], but to `default` also while the cluster uses a named database.
    pub fn channel_of_default(&self) -> Channel {
        self.channel_of_default
            .as_ref()
            .unwrap_or(&self.channel)
            .clone()
    }

    /// The node's process, from its start until it is killed or terminated.
    pub fn process(&self) -> Option<&Process> {
        self.process.as_ref()
    }

    /// The node's process.
    ///
    /// # Errors
    /// If the node is not running.
    pub fn running(&self) -> Result<&Process> {
        self.process()
            .ok_or_else(|| Error::new(format!("{} is not running", self.name)))
    }

    /// Hands the node's process to the caller. The node then counts as stopped.
    pub fn take_process(&mut self) -> Option<Process> {
        self.process.take()
    }

    /// Whether the node was removed from its cluster.
    pub fn is_retired(&self) -> bool {
        self.retired
    }

    /// Whether the node still belongs to its cluster.
    pub fn belongs(&self) -> bool {
        !self.retired
    }

    /// From its next start, runs the node on a disk that obeys [`Node::set_disk`] and loses
    /// unsynced writes in a kill.
    ///
    /// # Errors
    /// If the control file cannot be written.
    pub fn control_disk(&mut self) -> Result<()> {
        self.controlled_disk = true;
        self.set_disk(DiskFault::default())
    }

    /// Replaces the faults of the node's disk. The node reads them from a control file four times a
    /// second.
    ///
    /// # Errors
    /// If the control file cannot be written.
    pub fn set_disk(&self, fault: DiskFault) -> Result<()> {
        let mut text = format!("sync_delay_ms {}\n", fault.sync_delay_ms);
        if let Some(bytes) = fault.space_limit {
            text.push_str(&format!("space_limit {bytes}\n"));
        }
        if fault.hang_syncs {
            text.push_str("hang_syncs\n");
        }
        // Rename into place, so that the node never reads a partial file.
        let new = self.log.with_extension("new");
        let control = self.log.with_extension("disk");
        let written = std::fs::write(&new, text).and_then(|()| std::fs::rename(&new, &control));
        written.context(format!("cannot write {}", control.display()))
    }

    /// Starts `command` as the node's process, with the node's own flags and environment added.
    ///
    /// # Errors
    /// If the program cannot be started.
    ///
    /// # Panics
    /// If the node is already running.
    pub fn start(&mut self, mut command: Command) -> Result<()> {
        assert!(self.process.is_none(), "{} is already running", self.name);
        command.args(&self.flags).envs(self.environment.clone());
        if self.controlled_disk {
            command
                .env("CALAMUS_DISK", "losing")
                .env("CALAMUS_DISK_CONTROL", self.log.with_extension("disk"));
        }
        let what = format!(
            "cannot start {} as {}",
            command.get_program().display(),
            self.name
        );
        self.process = Some(Process::spawn(command, &self.log).context(what)?);
        Ok(())
    }

    /// Kills the node if it is running, and waits until its process is gone.
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Kills the node and removes its directory.
    ///
    /// # Errors
    /// If the directory cannot be removed.
    pub fn wipe(&mut self) -> Result<()> {
        self.kill();
        std::fs::remove_dir_all(&self.directory)
            .context(format!("cannot remove the directory of {}", self.name))
    }

    /// Sends a signal if the node is running.
    ///
    /// # Errors
    /// If its process has exited.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        let Some(process) = self.process() else {
            return Ok(());
        };
        process
            .signal(signal)
            .context(format!("cannot signal {}", self.name))
    }

    /// Freezes the node with SIGSTOP.
    ///
    /// # Errors
    /// If the node is not running or does not freeze.
    pub async fn freeze(&self) -> Result<()> {
        self.running()?
            .freeze()
            .await
            .context(format!("cannot freeze {}", self.name))
    }

    /// Resumes a frozen node.
    ///
    /// # Errors
    /// If its process has exited.
    pub fn thaw(&self) -> Result<()> {
        self.signal(Signal::CONT)
    }

    /// Shuts the node down with `signal`.
    ///
    /// # Errors
    /// If the node is not running, or does not exit with code 0 within `limit`.
    pub async fn terminate(&mut self, signal: Signal, limit: Duration) -> Result<()> {
        self.running()?.signal(signal)?;
        let mut process = self.process.take().expect("checked above");
        match process.end(limit).await {
            Ok(status) if status.success() => Ok(()),
            Ok(status) => Err(self.error(format!("exited with {status}"))),
            Err(error) => Err(self.error(error)),
        }
    }

    /// Checks that the node has not exited by itself.
    ///
    /// # Errors
    /// If it has.
    pub fn check_running(&mut self) -> Result<()> {
        let exited = self.process.as_mut().and_then(Process::try_wait);
        match exited {
            Some(status) => Err(self.error(format!("exited unexpectedly with {status}"))),
            None => Ok(()),
        }
    }

    /// Creates an error that names the node and quotes the end of its log.
    pub fn error(&self, what: impl std::fmt::Display) -> Error {
        Error::new(format!(
            "{}: {what}; its log ends:\n{}",
            self.name,
            tail(&self.log)
        ))
    }

    /// The node's own status, or `None` if it does not respond.
    pub async fn status(&self) -> Option<NodeStatus> {
        self.process()?;
        let status = node_status(self.channel(), STATUS_TIMEOUT).await?;
        // A node without a working copy of a named database passes the call on.
        let is_own = self.channel_of_default.is_none() || status.name == self.name;
        is_own.then_some(status)
    }

    /// As [`Node::status`], but of `default` also while the cluster uses a named database.
    pub async fn status_of_default(&self) -> Option<NodeStatus> {
        self.process()?;
        node_status(self.channel_of_default(), STATUS_TIMEOUT).await
    }

    /// Whether the node's health service reports SERVING.
    pub async fn is_serving(&self) -> bool {
        reports_serving(self.channel()).await
    }

    /// Reads all entries of a tree from this node's own pages.
    ///
    /// # Errors
    /// If the node rejects the scan or does not respond.
    pub async fn scan(&self, tree: &str, consistency: Consistency) -> Result<Vec<Entry>, Status> {
        let mut client = KvClient::new(self.channel()).max_decoding_message_size(MAX_MESSAGE_BYTES);
        let request = ScanRequest {
            tree: tree.to_owned(),
            consistency: consistency.into(),
            ..ScanRequest::default()
        };
        let mut chunks = in_time(client.scan(request)).await?.into_inner();
        let mut entries = Vec::new();
        while let Some(chunk) = in_time(chunks.message()).await? {
            entries.extend(chunk.entries);
        }
        Ok(entries)
    }
}

pub(crate) async fn reports_serving(channel: Channel) -> bool {
    let mut client = HealthClient::new(channel);
    let response =
        tokio::time::timeout(STATUS_TIMEOUT, client.check(HealthCheckRequest::default())).await;
    matches!(response, Ok(Ok(health)) if health.get_ref().status() == ServingStatus::Serving)
}

/// Creates a channel that connects on first use.
///
/// # Errors
/// If `address` is not HOST:PORT.
pub fn lazy_channel(address: &str, connect_timeout: Duration) -> Result<Channel> {
    lazy_channel_with(&Dialer::default(), address, connect_timeout)
}

/// As [`lazy_channel`], with TLS if the dialer has it.
///
/// # Errors
/// If `address` is not HOST:PORT.
pub fn lazy_channel_with(
    dialer: &Dialer,
    address: &str,
    connect_timeout: Duration,
) -> Result<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).context(address)?;
    Ok(dialer.connect_lazy(endpoint.connect_timeout(connect_timeout).tcp_nodelay(true)))
}

/// Requests a node's own status. Returns `None` on an error or a timeout.
pub async fn node_status(channel: Channel, timeout: Duration) -> Option<NodeStatus> {
    let mut client = ClusterClient::new(channel);
    let response =
        tokio::time::timeout(timeout, client.status(StatusRequest { all_nodes: false })).await;
    response.ok()?.ok()?.into_inner().node
}

/// Awaits a call with a timeout, so that a hung node fails the run instead of blocking it.
///
/// # Errors
/// The call's error, or `DEADLINE_EXCEEDED` after 30 s.
pub async fn in_time<T>(call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    match tokio::time::timeout(RESPONSE_TIMEOUT, call).await {
        Ok(result) => result,
        Err(_) => Err(Status::deadline_exceeded(format!(
            "no response within {RESPONSE_TIMEOUT:?}"
        ))),
    }
}
