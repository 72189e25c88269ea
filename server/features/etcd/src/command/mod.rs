//! `calamus etcd`: moves keys, leases, users and roles from etcd into a cluster, and out again.
//!
//! Both ways go through etcd's snapshot file. An import reads the whole file before it sends
//! anything, so a damaged one changes nothing. An export gets its name only when it is complete,
//! synced and verified.
//!
//! | file | job |
//! | --- | --- |
//! | `import`, `export` | the two commands |
//! | `flags` | how to reach the cluster and a running etcd, and how to sign in |
//! | `link` | calls etcd's API, and tries again |
//! | `status` | tells what the error of a call means |
//! | `download` | saves a server's snapshot in a file |
//! | `checked` | reads a snapshot from end to end |
//! | `steps` | cuts its data into the steps of an import |
//! | `bar` | the progress bar |

mod bar;
mod checked;
mod download;
mod export;
mod flags;
mod import;
mod link;
mod status;
pub mod steps;
mod unnamed_file;

use calamus_commands::common::{block_on, print};
use calamus_host::failure::{Exit, Failure};
use calamus_host::feature::Features;
use clap::Subcommand;
use serde_json::{Value, json};

use self::export::{ExportArgs, export};
use self::import::{ImportArgs, import};

/// Moves keys, leases, users and roles from etcd into a cluster, and out again.
#[derive(Debug, Subcommand)]
pub enum EtcdCommand {
    /// Loads a snapshot of etcd 3.4 to 3.7 into a cluster that runs with --etcd and has no keys or
    /// leases of etcd yet.
    ///
    /// Stop etcd's clients first: what they write after the snapshot is not moved. Until the import
    /// has finished, the cluster refuses requests for etcd's keys. If it is interrupted, run it
    /// again.
    Import(Box<ImportArgs>),
    /// Saves the cluster's keys, leases, users and roles of etcd in a file for
    /// `etcdutl snapshot restore`.
    ///
    /// To return to etcd, stop its clients first: what they write after the export is not in the
    /// file. For a node that runs by etcd's flags, --endpoints takes the host and port of its peer
    /// URL.
    Export(Box<ExportArgs>),
    /// Runs one node by etcd's own flags, variables or configuration file.
    /// `calamus etcd serve --help` lists them.
    Serve,
}

/// A result as text and as JSON.
type Report = (String, Value);

/// Runs the subcommand.
///
/// # Errors
/// Fails if a file is unusable, or a server cannot be reached or refuses.
pub fn run(command: EtcdCommand, features: Features) -> Result<Exit, Failure> {
    let (done, client) = match &command {
        EtcdCommand::Import(args) => (block_on(import(args)), &args.cluster.client),
        EtcdCommand::Export(args) => (block_on(export(args)), &args.cluster.client),
        EtcdCommand::Serve => return crate::serve::run(Vec::new(), features),
    };

    let (text, document) = match done {
        Ok(report) => report,
        Err(failure) => {
            let error = if failure.exit == Exit::Unknown {
                "unknown"
            } else {
                "failed"
            };
            let message = format!("{}: {}", failure.what, failure.why);
            client.tell(&json!({ "error": error, "message": message }));
            return Err(failure);
        }
    };
    let text = if client.json {
        format!("{document}\n")
    } else {
        text
    };
    print(text, Exit::Done)
}
