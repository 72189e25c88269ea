//! Starts, breaks and compares nodes for the tests that are not written in Rust. It reads commands
//! as JSON lines, and answers each with one line. `README.md` has the protocol.
//!
//! Each module uses only those above it:
//!
//! | module | job |
//! | --- | --- |
//! | `request` | the commands and their fields |
//! | `compare` | compares the data files of stopped nodes |
//! | `sockets` | finds the process that has opened a connection |
//! | `network` | cuts the links between processes |
//! | `proxies` | holds, refuses and resets the connections of clients |
//! | `users` | the user with a password that a cluster with TLS has |
//! | `cluster` | the cluster that the harness forms |
//! | `testbed` | owns the processes and the folder, and runs each command |

mod cluster;
mod compare;
mod network;
mod proxies;
mod request;
mod sockets;
mod testbed;
mod users;

use std::io::Write;
use std::path::PathBuf;

use calamus_harness::{Context, Result};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::signal::unix::{SignalKind, signal};

use testbed::Testbed;

#[tokio::main(worker_threads = 2)]
async fn main() {
    // A signal to the caller's process group must not end this process before its children. The
    // call fails only if this process leads a session, and so has its own group already.
    let _ = rustix::process::setpgid(None, None);

    // A return would wait for the thread that reads stdin.
    if let Err(error) = run().await {
        eprintln!("calamus-testbed: {error}");
        std::process::exit(1);
    }
    std::process::exit(0);
}

/// When this returns, all children have ended and their files are gone.
async fn run() -> Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut hangup = signal(SignalKind::hangup())?;
    let parent = std::env::args_os().nth(1).map(PathBuf::from);
    let mut testbed = Testbed::new(&parent.unwrap_or_else(std::env::temp_dir))?;
    tokio::select! {
        served = serve(&mut testbed) => served,
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
        _ = hangup.recv() => Ok(()),
    }
}

async fn serve(testbed: &mut Testbed) -> Result<()> {
    let mut lines = BufReader::new(tokio::io::stdin()).lines();
    while let Some(line) = lines.next_line().await.context("cannot read a command")? {
        let answer = match execute(testbed, &line).await {
            Ok(value) => json!({ "ok": value }),
            Err(error) => json!({ "error": error.to_string() }),
        };
        writeln!(std::io::stdout(), "{answer}").context("cannot answer")?;
    }
    Ok(())
}

async fn execute(testbed: &mut Testbed, line: &str) -> Result<Value> {
    let request = serde_json::from_str(line).context("cannot understand the command")?;
    testbed.execute(request).await
}
