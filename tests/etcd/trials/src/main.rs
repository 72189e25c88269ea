//! Trials of the etcd API of Calamus. Each starts its own clusters on loopback, and fails at the
//! first wrong answer.
//!
//! ```text
//! differential   one random sequence to a real etcd and to Calamus
//! failover       random requests and leader kills, against the model (the command `model`)
//! kubernetes     the requests of Kubernetes, and leader kills
//! generate       random requests
//! model          what etcd answers, computed in memory
//! allowances     compares an answer with the model's, and lists how it may differ
//! history        orders and checks requests that ran at the same time
//! watch          watch streams, and the check of their responses
//! servers        starts, kills and compares the nodes
//! api            requests, answers and calls
//! show           prints differences and counts
//! ```

mod allowances;
mod api;
mod differential;
mod failover;
mod generate;
mod history;
mod kubernetes;
mod model;
mod servers;
mod show;
mod watch;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Instant;

use clap::{Parser, Subcommand};
use tokio::signal::unix::{SignalKind, signal};

#[derive(Debug, Parser)]
#[command(
    name = "etcd-trial",
    about = "Checks the etcd API of Calamus against a real etcd and against a model"
)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Send one random sequence to the etcd 3.7 of the PATH and to Calamus, and compare all answers
    /// and events.
    Differential {
        #[command(flatten)]
        common: Common,
        /// The number of requests.
        #[arg(long, default_value_t = 100_000)]
        requests: u64,
    },
    /// Send random requests to three nodes, kill leaders, and check all answers and events against
    /// a model.
    Model {
        #[command(flatten)]
        common: Common,
        /// The number of requests.
        #[arg(long, default_value_t = 100_000)]
        requests: u64,
        /// The mean number of requests between two kills.
        #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(10..=1_000_000_000))]
        kill_every: u32,
    },
    /// Write, list, watch and compact as Kubernetes does, kill leaders, and compare every watcher's
    /// cache.
    Kubernetes {
        #[command(flatten)]
        common: Common,
        #[command(flatten)]
        size: kubernetes::Size,
    },
}

#[derive(Debug, clap::Args)]
struct Common {
    /// The `calamus` binary.
    #[arg(required_unless_present = "on_etcd")]
    binary: Option<PathBuf>,
    /// Put the `etcd` of the PATH in the place of Calamus, to test the trial itself.
    #[arg(long, conflicts_with = "binary")]
    on_etcd: bool,
    /// The seed of the random requests. By default it is random. Timing and kills vary even with
    /// one seed.
    #[arg(long)]
    seed: Option<u64>,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let command = Cli::parse().command;
    let (Command::Differential { common, .. }
    | Command::Model { common, .. }
    | Command::Kubernetes { common, .. }) = &command;
    let binary = common.binary.as_deref();
    let seed = common.seed.unwrap_or_else(|| rand::random::<u32>().into());
    println!("seed {seed}");
    let began = Instant::now();
    let trial = async {
        match command {
            Command::Differential { requests, .. } => {
                differential::run(binary, seed, requests).await
            }
            Command::Model {
                requests,
                kill_every,
                ..
            } => failover::run(binary, seed, requests, kill_every).await,
            Command::Kubernetes { size, .. } => kubernetes::run(binary, seed, size).await,
        }
    };
    match until_ended(trial).await {
        Ok(()) => {
            println!("passed in {:.0?}", began.elapsed());
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("FAILED with seed {seed}");
            error.chain().for_each(|cause| eprintln!("{cause}"));
            ExitCode::FAILURE
        }
    }
}

/// A signal drops the trial, which stops its nodes and removes their files.
async fn until_ended(trial: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        done = trial => done,
        _ = tokio::signal::ctrl_c() => anyhow::bail!("interrupted"),
        _ = terminate.recv() => anyhow::bail!("terminated"),
    }
}
