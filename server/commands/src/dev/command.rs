//! `calamus dev`: a cluster on this machine.

use std::path::PathBuf;

use calamus_host::config::DEFAULT_LOG;
use calamus_host::failure::{Exit, Failure};
use clap::Args;

use crate::dev::{DEFAULT_FIRST_PORT, DevOptions, Extras};

/// Starts a cluster on this machine and prints its events. Ctrl-C stops it. The same command
/// restarts it with its data.
#[derive(Debug, Args)]
pub struct DevArgs {
    /// The number of nodes. Default: as many as DIR already has, or 3.
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=9), value_name = "N")]
    nodes: Option<u8>,
    /// The number of replicas to start besides the nodes. Default: as many as DIR already has.
    #[arg(long, value_parser = clap::value_parser!(u8).range(0..=64), value_name = "N")]
    replicas: Option<u8>,
    /// The directory for the nodes' data and logs.
    #[arg(long, default_value = "calamus-dev", value_name = "DIR")]
    dir: PathBuf,
    /// The preferred port of a new cluster's first node. The other nodes use the next ports. 0
    /// picks any free ports.
    #[arg(long, default_value_t = DEFAULT_FIRST_PORT, value_name = "PORT")]
    first_port: u16,
    /// The log filter of the nodes. Node nK logs to DIR/nK.log.
    #[arg(long, env = "CALAMUS_LOG", default_value = DEFAULT_LOG, value_name = "FILTER")]
    log: String,
    /// Use TLS and access control, with certificates and two users in DIR/certs. Later starts keep
    /// them.
    #[arg(long)]
    tls: bool,
    /// Serve etcd's API too, on the same ports.
    #[arg(long)]
    etcd: bool,
    /// Print events as JSON lines.
    #[arg(long)]
    json: bool,
}

/// Runs `calamus dev`.
pub fn run(args: DevArgs) -> Result<Exit, Failure> {
    let options = DevOptions {
        nodes: args.nodes,
        dir: args.dir,
        first_port: args.first_port,
        log: args.log,
        json: args.json,
    };
    let extras = Extras {
        tls: args.tls,
        etcd: args.etcd,
        replicas: args.replicas,
    };
    crate::dev::run_with(&options, extras)?;
    Ok(Exit::Done)
}
