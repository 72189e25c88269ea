//! `calamus serve`: sets up logging and runs one node.

use std::io::IsTerminal;

use clap::Args;
use tracing_subscriber::EnvFilter;

use super::{Exit, Failure};
use crate::config::ServeConfig;
use crate::config::faults::FaultGate;
use crate::process::output;

/// Runs one node.
///
/// On SIGTERM or SIGINT the node transfers leadership, writes a checkpoint and exits with code 0. SIGUSR1 does the same
/// without the transfer.
#[derive(Debug, Args)]
pub struct ServeArgs {
    #[command(flatten)]
    config: ServeConfig,
}

pub fn run(args: ServeArgs, gate: FaultGate) -> Result<Exit, Failure> {
    let filter = EnvFilter::try_new(&args.config.log).map_err(|error| {
        let next = "examples: `info`, `debug`, `warn,calamus_replication=debug`";
        Failure::new(format!("--log `{}` is not a filter", args.config.log), error, next).with_exit(Exit::Usage)
    })?;
    output::start(|lost, why| format!("calamus: {lost} lines are lost here: {why}"))?;
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(|| output::Log)
        .with_ansi(std::io::stderr().is_terminal())
        .init();
    crate::serve::run_with(args.config, gate)?;
    Ok(Exit::Done)
}
