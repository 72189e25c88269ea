//! `calamus-pods node`: process 1 of a node's pod.
//!
//! It runs `calamus serve` as its child, and ends when that ends. By itself it only ever joins a
//! cluster. A new cluster needs an order of the job.
//!
//! | the volume holds | the node starts |
//! | --- | --- |
//! | a member, or a removed node | at once |
//! | a member of another cluster than the recorded one | when the job says so |
//! | nothing, or a node that is joining | when a peer is ready, and joins it |
//! | a node of a replaced cluster, a rolled-back node, or leftovers | the same, after its files are set aside |
//!
//! | file | job |
//! | --- | --- |
//! | `listener` | takes orders from the job and from other pods |
//! | `probes` | answers the kubelet while no node runs, and finds the peers that are ready |
//! | `begin` | founds, restores or recovers a cluster |
//! | `transfer` | copies a survivor's directory to the pod that recovers |

mod begin;
mod listener;
mod probes;
mod transfer;

use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{ExitCode, ExitStatus};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use calamus_tls::{Dialer, Files, Role, Tls};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tokio::process::Child;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::time::{Instant, interval};

use self::listener::Request;
use self::probes::StandIn;
use crate::orders::{Answer, Description, Order, write_line};
use crate::program::calamus;
use crate::volume::{self, Content, Volume};
use crate::{say, variable};

const CERTS: &str = "/etc/calamus-certs";
/// The job's config map, with a file for each key. It may be a minute behind.
const RECORD: &str = "/etc/calamus-state";
const TICK: Duration = Duration::from_secs(1);
/// A node that fails at each start must not block a recovery. So the job gets this long to hold its pod.
const LINGER: Duration = Duration::from_secs(5);

enum Phase {
    /// It waits until a node may start.
    Waiting,
    Running(Child),
    /// The node has ended by itself, and so will this process.
    Ended(ExitStatus, Instant),
    Held,
}

struct Supervisor {
    dir: PathBuf,
    /// The DNS name of all pods.
    peers: String,
    dialer: Dialer,
    phase: Phase,
    /// It exists while no node runs.
    stand_in: Option<StandIn>,
    /// The job has resumed this volume's node, whatever the record shows yet.
    is_resumed: bool,
}

pub async fn run() -> Result<ExitCode> {
    let mut terminate = signal(SignalKind::terminate())?;
    let dir = PathBuf::from(variable("CALAMUS_DIR")?);
    volume::resume_setting_aside(&dir).context("cannot set the earlier files aside")?;
    let tls = Tls::load(Files::in_dir(CERTS), Role::Node)?;
    let requests = listener::start(tls.clone(), variable("CALAMUS_NAME")?).await?;
    let mut supervisor = Supervisor {
        dir,
        peers: variable("PEER_SERVICE")?,
        dialer: Dialer::new(tls),
        phase: Phase::Waiting,
        stand_in: None,
        is_resumed: false,
    };
    tokio::select! {
        status = supervisor.supervise(requests) => return Ok(exit_code(status?)),
        _ = terminate.recv() => {}
    }
    let status = supervisor.stop_node().await?;
    Ok(status.map_or(ExitCode::SUCCESS, exit_code))
}

/// As a shell reports it.
fn exit_code(status: ExitStatus) -> ExitCode {
    let by_signal = 128 + status.signal().unwrap_or_default();
    ExitCode::from(status.code().unwrap_or(by_signal) as u8)
}

impl Supervisor {
    async fn supervise(&mut self, mut requests: mpsc::Receiver<Request>) -> Result<ExitStatus> {
        let mut hang_up = signal(SignalKind::hangup())?;
        let mut ticks = interval(TICK);
        loop {
            match &mut self.phase {
                Phase::Waiting => self.start_if_possible().await?,
                Phase::Running(child) => {
                    if let Some(status) = child.try_wait()? {
                        self.phase = Phase::Ended(status, Instant::now());
                    }
                }
                Phase::Ended(status, at) if at.elapsed() >= LINGER => return Ok(*status),
                Phase::Ended(..) | Phase::Held => {}
            }
            tokio::select! {
                Some(request) = requests.recv() => self.answer(request).await,
                _ = hang_up.recv() => self.signal_node(Signal::HUP),
                _ = ticks.tick() => {}
            }
        }
    }

    /// Applies the table at the top of this file.
    async fn start_if_possible(&mut self) -> Result<()> {
        let volume = Volume::inspect(&self.dir)?;
        let is_replaced = volume.is_of_any(&recorded("formerClusterIds"));
        let can_start = matches!(volume.content, Content::Member | Content::Removed);
        if can_start && !is_replaced {
            // After an interrupted restore, it would serve beside the nodes of the recorded cluster.
            if is_unrecorded(&volume) && !self.is_resumed {
                let why =
                    "the config map names another cluster than the volume; waiting for the job";
                return self.keep_waiting(why).await;
            }
            return self.start_node(&[]).await;
        }

        let peers = probes::ready_peers(&self.peers).await;
        if peers.is_empty() {
            let why = "the volume has no member; waiting for a peer that is ready, or for the job";
            return self.keep_waiting(why).await;
        }
        if is_replaced || matches!(volume.content, Content::Leftovers | Content::RolledBack) {
            self.set_aside()?;
        }
        self.start_node(&["--join", &peers.join(",")]).await
    }

    async fn keep_waiting(&mut self, why: &str) -> Result<()> {
        if self.stand_in.is_none() {
            say(why);
            self.stand_in = Some(StandIn::start().await?);
        }
        Ok(())
    }

    async fn start_node(&mut self, flags: &[&str]) -> Result<()> {
        if let Some(stand_in) = self.stand_in.take() {
            stand_in.stop().await;
        }
        let mut command = calamus(&["serve"]);
        command.args(flags).env("CALAMUS_BOOTSTRAP", "false");
        self.phase = Phase::Running(command.spawn().context("cannot run calamus")?);
        Ok(())
    }

    fn signal_node(&self, signal: Signal) {
        if let Phase::Running(child) = &self.phase
            && let Some(id) = child.id().and_then(|id| Pid::from_raw(id.cast_signed()))
        {
            // It may have ended meanwhile.
            let _ = kill_process(id, signal);
        }
    }

    /// Returns how the node has ended, if one was running.
    async fn stop_node(&mut self) -> Result<Option<ExitStatus>> {
        self.signal_node(Signal::TERM);
        match &mut self.phase {
            Phase::Running(child) => Ok(Some(child.wait().await?)),
            _ => Ok(None),
        }
    }

    async fn hold(&mut self) -> Result<()> {
        self.stop_node().await?;
        self.phase = Phase::Held;
        self.is_resumed = false;
        if self.stand_in.is_none() {
            self.stand_in = Some(StandIn::start().await?);
        }
        Ok(())
    }

    fn resume(&mut self) {
        self.phase = Phase::Waiting;
        self.is_resumed = true;
    }

    /// Does some work on the copy of a named database, while the node is stopped. Returns `None` if there
    /// is no copy.
    async fn with_copy<T>(
        &mut self,
        id: &str,
        work: impl AsyncFnOnce(&Path) -> Result<T>,
    ) -> Result<Option<T>> {
        let is_id = id.bytes().all(|byte| byte.is_ascii_hexdigit());
        ensure!(is_id, "{id:?} is not the id of a database");
        let folder = self.dir.join("databases").join(id);
        if !folder.join("node.meta").exists() {
            return Ok(None);
        }
        self.hold().await?;
        let result = work(&folder).await;
        self.resume();
        result.map(Some)
    }

    fn is_held(&self) -> bool {
        matches!(self.phase, Phase::Held)
    }

    fn set_aside(&self) -> Result<()> {
        if Volume::inspect(&self.dir)?.content == Content::Nothing {
            return Ok(());
        }
        let folder = volume::set_aside(&self.dir).context("cannot set the files aside")?;
        say(&format!(
            "the earlier files are now in {}; remove them once all databases are healthy",
            folder.display()
        ));
        Ok(())
    }

    async fn answer(&mut self, request: Request) {
        let Request {
            order,
            mut connection,
        } = request;
        let result = self.carry_out(&order).await;
        let sends_directory = order == Order::SendDirectory && result.is_ok();
        let mut sent = write_line(&mut connection, &Answer::from(result)).await;
        if sends_directory && sent.is_ok() {
            sent = transfer::send(&self.dir, connection).await;
        }
        if let Err(error) = sent {
            say(&format!("cannot answer {order:?}: {error:#}"));
        }
    }

    async fn carry_out(&mut self, order: &Order) -> Result<Value> {
        match order {
            Order::Describe => {
                return Ok(json!(Description {
                    volume: Volume::inspect(&self.dir)?,
                    is_held: self.is_held(),
                }));
            }
            Order::Hold => self.hold().await?,
            Order::Resume if self.is_held() => self.resume(),
            Order::Resume => {}
            Order::Rejoin => {
                self.hold().await?;
                self.set_aside()?;
                self.phase = Phase::Waiting;
            }
            Order::Examine => return Ok(json!(begin::examine(&self.dir).await?)),
            Order::ExamineCopy(id) => return Ok(json!(self.with_copy(id, begin::examine).await?)),
            Order::RecoverCopy(id) => {
                let report = self.with_copy(id, begin::recover_copy).await?;
                return Ok(json!(report.context("it has no copy of the database")?));
            }
            Order::SendDirectory => ensure!(self.is_held(), "its node has not stopped"),
            Order::Begin { origin, backups } => {
                self.hold().await?;
                return Ok(json!(self.begin(origin, backups).await?));
            }
        }
        Ok(Value::Null)
    }
}

/// The words under a key of the record.
fn recorded(key: &str) -> Vec<String> {
    let text = std::fs::read_to_string(Path::new(RECORD).join(key)).unwrap_or_default();
    text.split_whitespace().map(str::to_owned).collect()
}

fn is_unrecorded(volume: &Volume) -> bool {
    let current = recorded("clusterId");
    volume.cluster.is_some() && !current.is_empty() && !volume.is_of_any(&current)
}
