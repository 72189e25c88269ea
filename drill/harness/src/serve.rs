//! The command line of a node. [`Process`](crate::process::Process) runs it.

use std::ffi::OsStr;
use std::path::Path;
use std::process::Command;

/// The subcommand that runs a normal node. `drill-node` takes the same flags and also accepts disk
/// faults.
pub const SERVE: &[&str] = &["serve"];

/// Extends `program` to run the node in `directory`. A node that already has a database needs no
/// other flag.
pub fn command(
    mut program: Command,
    subcommand: &[impl AsRef<OsStr>],
    directory: &Path,
) -> Command {
    program.args(subcommand).arg("--dir").arg(directory);
    program
}

/// Returns the flags of a node's first start. The node joins the cluster at `join`, or else
/// bootstraps a new one.
pub fn first_start<'a>(name: &'a str, listen: &'a str, join: Option<&'a str>) -> Vec<&'a str> {
    match join {
        Some(host) => vec!["--name", name, "--listen", listen, "--join", host],
        None => vec!["--name", name, "--listen", listen, "--bootstrap"],
    }
}

/// Returns the flags of a replica's first start. `sources` are addresses, separated by commas.
pub fn first_start_of_replica<'a>(
    name: &'a str,
    listen: &'a str,
    sources: &'a str,
) -> Vec<&'a str> {
    vec!["--name", name, "--listen", listen, "--replica-of", sources]
}
