//! The two programs in the pods of the Helm chart. `docs/internals/chart.md` explains the design.
//!
//! - `calamus-pods node` is process 1 of each node's pod. It runs `calamus serve`, and has no access
//!   to Kubernetes.
//! - `calamus-pods job` runs once after each `helm install` or `helm upgrade`. It brings the cluster
//!   to what the values say, and ends.
//!
//! Both change a cluster only through the command `calamus`, as an operator would.
//!
//! | module | job |
//! | --- | --- |
//! | `refusal` | an error that a retry cannot fix |
//! | `program` | runs commands |
//! | `volume` | what a node's volume holds, and how it is emptied |
//! | `orders` | what the job may ask of a pod |
//! | `node` | `calamus-pods node` |
//! | `job` | `calamus-pods job` |

#![forbid(unsafe_code)]

mod job;
mod node;
mod orders;
mod program;
mod refusal;
mod volume;

use std::process::ExitCode;

use anyhow::Context;

use self::refusal::Refusal;

/// The chart's job is not tried again after this exit code.
const REFUSED: u8 = 2;

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let ended = match &arguments[..] {
        [role] if role == "node" => node::run().await,
        [role] if role == "job" => job::run().await,
        _ => Err(Refusal::error(
            "the Helm chart runs this program, as `calamus-pods node` or `calamus-pods job`",
        )),
    };
    ended.unwrap_or_else(|error| {
        say(&format!("error: {error:#}"));
        if error.is::<Refusal>() {
            return ExitCode::from(REFUSED);
        }
        ExitCode::FAILURE
    })
}

/// Writes a line to the pod's log.
fn say(text: &str) {
    eprintln!("calamus-pods: {text}");
}

/// A variable that the chart sets.
fn variable(name: &str) -> anyhow::Result<String> {
    std::env::var(name).with_context(|| format!("cannot read {name}, which the Helm chart sets"))
}
