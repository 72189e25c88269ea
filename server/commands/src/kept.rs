//! The connection that `calamus shell` keeps from one command to the next.

use std::sync::OnceLock;

use calamus_client::Client;
use calamus_host::failure::{Exit, Failure};
use calamus_host::feature::Outcome;
use futures::FutureExt;
use futures::future::LocalBoxFuture;
use parking_lot::Mutex;
use tokio::runtime::Runtime;

use crate::common::block_on;
use crate::ctrl_c;

static CONNECTION: OnceLock<Connection> = OnceLock::new();

/// A client, and the runtime that drives its sockets.
pub(crate) struct Connection {
    pub runtime: Runtime,
    client: Mutex<Client>,
}

impl Connection {
    /// Makes all later data commands of this process use `client`.
    pub fn keep(runtime: Runtime, client: Client) -> &'static Connection {
        let client = Mutex::new(client);
        CONNECTION.get_or_init(|| Connection { runtime, client })
    }

    pub fn client(&self) -> Client {
        self.client.lock().clone()
    }
}

/// Whether this process is a shell.
pub fn is_in_shell() -> bool {
    CONNECTION.get().is_some()
}

/// The shell's client; `None` outside a shell.
pub(crate) fn client() -> Option<Client> {
    CONNECTION.get().map(Connection::client)
}

/// Gives the shell another client. Panics outside a shell.
pub(crate) fn replace_client(client: Client) {
    let kept = CONNECTION.get().expect("this process is a shell");
    *kept.client.lock() = client;
}

/// Runs a data command. In a shell, it uses the shell's connection, and Ctrl-C drops it at its next
/// `await`.
///
/// # Errors
/// If the command fails, or is interrupted in a shell.
pub fn run(command: impl Future<Output = Outcome>) -> Outcome {
    run_boxed(Box::pin(command))
}

fn run_boxed(mut command: LocalBoxFuture<'_, Outcome>) -> Outcome {
    let Some(kept) = CONNECTION.get() else {
        return block_on(command);
    };
    kept.runtime.block_on(async {
        tokio::select! {
            biased;
            pressed = ctrl_c::pressed() => pressed?,
            outcome = &mut command => return outcome,
        }
        // A command that listens for Ctrl-C itself reports how far it has come.
        command.now_or_never().unwrap_or_else(|| Err(interrupted()))
    })
}

pub(crate) fn interrupted() -> Failure {
    let next = "if the command writes, it may have committed: read before you try again";
    Failure::new("interrupted", "", next).with_exit(Exit::Unknown)
}
