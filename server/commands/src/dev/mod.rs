//! `calamus dev`: a cluster on this machine, with each node in a child process.
//!
//! ```text
//! DIR/dev.json    names and addresses, kept for the next start
//! DIR/lock        allows only one `dev` at a time
//! DIR/pid         the process id of `dev`
//! DIR/nK/         the directory of node nK, with its own `pid`
//! DIR/nK.log      the stdout and stderr of nK
//! DIR/rK/         with --replicas: the directory of replica rK, beside its log rK.log
//! DIR/certs/      with --tls: the authority, and the files of nodes and users
//! ```
//!
//! No child outlives this process. A shutdown stops the children in order, and an error or a panic
//! kills them. If this process is killed, the kernel kills them.
//!
//! When a node exits, `dev` prints the command that restarts it. It does not restart the node,
//! because that would hide a crash. A node that the user restarts by hand is monitored and shut
//! down like the others. Any other process on one of the cluster's ports is left alone.

mod child;
pub mod command;
mod event;
mod layout;
mod monitor;
mod secure;
mod shutdown;
mod start;

use std::path::PathBuf;
use std::time::Duration;

use calamus_host::failure::Failure;
use calamus_host::process::signals::{Harmless, take};
use calamus_host::process::{output, parent};
use child::Children;
use event::{Event, Printer};
use monitor::Monitor;
use tokio::signal::unix::{Signal, SignalKind};

pub use layout::DEFAULT_FIRST_PORT;

/// How often the nodes' status is polled.
const TICK: Duration = Duration::from_millis(250);

/// The options of `calamus dev`.
#[derive(Clone, Debug)]
pub struct DevOptions {
    /// The number of nodes. `None` keeps the size of an existing cluster, and means 3 for a new
    /// one.
    pub nodes: Option<u8>,
    /// The cluster's directory.
    pub dir: PathBuf,
    /// The preferred port of a new cluster's first node. The other nodes use the next ports. 0
    /// picks any free ports.
    pub first_port: u16,
    /// The log filter of the nodes.
    pub log: String,
    /// Whether events are printed as JSON lines.
    pub json: bool,
}

/// Runs the cluster until SIGINT or SIGTERM.
pub fn run(options: &DevOptions) -> Result<(), Failure> {
    run_with(options, Extras::default())
}

/// What a cluster has beyond [`DevOptions`].
#[derive(Clone, Copy, Default)]
pub struct Extras {
    /// TLS and access control. A directory that has certificates keeps them anyway.
    pub tls: bool,
    pub etcd: bool,
    /// The number of replicas to start. `None` starts all that the directory has.
    pub replicas: Option<u8>,
}

pub fn run_with(options: &DevOptions, extras: Extras) -> Result<(), Failure> {
    let describe_loss = if options.json {
        lost_events
    } else {
        lost_lines
    };
    output::start(describe_loss)?;
    parent::tie();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| {
            Failure::new(
                "cannot start",
                error,
                "check the limits of this user (`ulimit -a`)",
            )
        })?;
    runtime.block_on(supervise(options, extras))
}

async fn supervise(options: &DevOptions, extras: Extras) -> Result<(), Failure> {
    let printer = Printer { json: options.json };
    let mut signals = DevSignals::new(printer)?;
    let (layout, _lock) = layout::load_or_plan(options, extras.replicas)?;
    let layout = layout::Layout {
        has_etcd: extras.etcd,
        ..layout
    };
    if extras.tls || layout.certs().is_some() {
        secure::issue_certificates(&layout)?;
    }
    let mut children = Children::new(layout.clone(), options.log.clone())?;
    let mut monitor = Monitor::new(layout.clone());
    tokio::select! {
        started = async {
            start::start(&mut children, &mut monitor, &printer).await?;
            secure::create_users(&layout).await?;
            start::start_replicas(&mut children, &mut monitor, &printer).await
        } => started?,
        () = signals.wait() => {
            printer.print(&Event::Ending);
            return Ok(());
        }
    }
    printer.table(&layout, &monitor);
    loop {
        tokio::select! {
            exit = children.next_exit() => printer.print(&Event::Exited {
                again: layout.restart_command(&exit.name),
                name: exit.name,
                how: exit.how,
            }),
            () = tokio::time::sleep(TICK) => {
                for event in monitor.poll(&children).await {
                    printer.print(&event);
                }
            }
            () = signals.wait() => break,
        }
    }
    tokio::select! {
        stopped = shutdown::shut_down(&mut children, &monitor, &printer) => stopped,
        () = signals.wait() => {
            shutdown::kill_all(&mut children).await;
            let next = "start again with the same --dir";
            Err(Failure::new("a second signal aborted the shutdown", "the nodes were killed", next))
        }
    }
}

fn lost_lines(lost: u64, why: &str) -> String {
    format!("{lost} lines are lost here: {why}")
}

fn lost_events(lost: u64, why: &str) -> String {
    serde_json::json!({"event": "lost", "events": lost, "why": why}).to_string()
}

/// The signals that `dev` handles.
struct DevSignals {
    interrupt: Signal,
    terminate: Signal,
    harmless: Harmless,
    printer: Printer,
}

impl DevSignals {
    fn new(printer: Printer) -> Result<DevSignals, Failure> {
        let interrupt = take(SignalKind::interrupt())?;
        let terminate = take(SignalKind::terminate())?;
        Ok(DevSignals {
            interrupt,
            terminate,
            harmless: Harmless::new()?,
            printer,
        })
    }

    /// Waits for SIGINT or SIGTERM, and reports ignored signals meanwhile.
    async fn wait(&mut self) {
        loop {
            tokio::select! {
                _ = self.interrupt.recv() => return,
                _ = self.terminate.recv() => return,
                name = self.harmless.next() => {
                    let end = format!("kill {}", std::process::id());
                    self.printer.print(&Event::Signal { name, end });
                }
            }
        }
    }
}
