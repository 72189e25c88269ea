//! The nodes that run as children of this process.

use std::collections::BTreeMap;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitStatus};

use calamus_harness::process::Process;
use calamus_harness::serve::{self, SERVE};
use calamus_host::config::security::CertificateFlags;
use calamus_host::failure::Failure;
use calamus_host::process::signals::take;
use tokio::signal::unix::{Signal, SignalKind};

use super::layout::{DevNode, Layout};

/// A child must not inherit these variables, because they would conflict with its flags.
const FLAG_VARIABLES: [&str; 10] = [
    "CALAMUS_DIR",
    "CALAMUS_NAME",
    "CALAMUS_LISTEN",
    "CALAMUS_ADVERTISE",
    "CALAMUS_BOOTSTRAP",
    "CALAMUS_JOIN",
    "CALAMUS_REPLICA_OF",
    "CALAMUS_STANDBY",
    "CALAMUS_DELAY",
    "CALAMUS_FIXED_PARENT",
];

/// A child that has exited.
pub struct ChildExit {
    pub name: String,
    /// For example "exit code 1" or "killed by signal 9".
    pub how: String,
}

/// All children. Dropping this kills them.
pub struct Children {
    pub layout: Layout,
    /// The children by node name. A child stays here until its exit has been reported.
    pub running: BTreeMap<String, Process>,
    log_filter: String,
    sigchld: Signal,
}

impl Children {
    pub fn new(layout: Layout, log_filter: String) -> Result<Children, Failure> {
        Ok(Children {
            layout,
            running: BTreeMap::new(),
            log_filter,
            sigchld: take(SignalKind::child())?,
        })
    }

    /// Starts a node. If it has no database yet, it joins the cluster at `join`, or else bootstraps
    /// one. A replica follows the members instead.
    pub fn start(&mut self, node: &DevNode, join: Option<&str>) -> Result<(), Failure> {
        let DevNode { name, address } = node;
        let cannot = |error| {
            Failure::new(
                format!("cannot start {name}"),
                error,
                "check --dir and this user's limits",
            )
        };
        let program = Command::new(std::env::current_exe().map_err(cannot)?);
        let mut command = serve::command(program, SERVE, &self.layout.node_dir(name));
        command.args(["--log", &self.log_filter]);
        if self.layout.has_etcd {
            command.arg("--etcd");
        }
        let is_new = !self.layout.has_database(name);
        if is_new && self.layout.is_replica(name) {
            let members = self.layout.endpoints();
            command.args(serve::first_start_of_replica(name, address, &members));
        } else if is_new {
            command.args(serve::first_start(name, address, join));
        }
        if let Some(dir) = self.layout.certs() {
            command.arg("--certs").arg(dir.join(name));
        }
        let variables = FLAG_VARIABLES
            .into_iter()
            .chain(CertificateFlags::VARIABLES)
            .chain(["CALAMUS_ETCD_LISTEN", "CALAMUS_ETCD_ADVERTISE"]);
        for variable in variables {
            command.env_remove(variable);
        }

        let child = Process::spawn(command, &self.layout.log(name)).map_err(cannot)?;
        self.running.insert(name.clone(), child);
        Ok(())
    }

    /// Waits until a child exits. Cancelling the wait loses no exit.
    pub async fn next_exit(&mut self) -> ChildExit {
        loop {
            if let Some(exit) = self.take_exit() {
                return exit;
            }
            self.sigchld.recv().await;
        }
    }

    /// Returns an exit that has not been reported yet, without waiting.
    pub fn take_exit(&mut self) -> Option<ChildExit> {
        let (status, name) = self
            .running
            .iter_mut()
            .find_map(|(name, child)| Some((child.try_wait()?, name.clone())))?;
        self.running.remove(&name);
        Some(ChildExit {
            name,
            how: describe(status),
        })
    }
}

fn describe(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit code {code}"),
        (None, Some(signal)) => format!("killed by signal {signal}"),
        (None, None) => status.to_string(),
    }
}
