//! `calamus backup`: takes and manages backups.
//!
//! | file | job |
//! | --- | --- |
//! | `run` | `full`, `incremental`, `follow` and `status`, which call a node |
//! | `manage` | `list`, `verify` and `expire`, which need no node |
//! | `bar`, `words` | progress, tables and JSON, shared with `calamus restore` |
//!
//! As with `calamus check`, exit code 4 means that damage was found.

pub mod bar;
mod manage;
mod run;
pub mod words;

use calamus_engine::backup::{BackupOptions, Backups};
use calamus_proto::v1::RunKind;
use clap::{Args, Subcommand};

use super::{Exit, Failure};
use crate::backup::targets::PlaceUrl;

/// Takes and manages backups. `calamus restore` creates a new cluster from a backup.
#[derive(Debug, Args)]
pub struct BackupArgs {
    #[command(subcommand)]
    command: BackupCommand,
}

#[derive(Debug, Subcommand)]
enum BackupCommand {
    /// Takes a full backup of a running node. Resumes an interrupted one.
    Full(run::RunArgs),
    /// Archives the commits since the newest backup. If that is not possible, takes a full backup and reports why.
    Incremental(run::RunArgs),
    /// Archives commits continuously until interrupted. Takes full backups when they are due.
    Follow(run::FollowArgs),
    /// Shows a node's current run, the result of its last run, and the newest backup of each target.
    Status(run::NodeArgs),
    /// Lists the backups in a location. Reads only the manifests. Exit code 4: damage was found.
    List(manage::ListArgs),
    /// Verifies every byte of the backups in a location. Exit code 0: intact; 4: damaged; 1: unreadable.
    Verify(manage::VerifyArgs),
    /// Removes old backups: whole chains, oldest first. Always keeps the newest chain.
    Expire(manage::ExpireArgs),
}

/// Runs the subcommand.
pub fn run(args: BackupArgs) -> Result<Exit, Failure> {
    match args.command {
        BackupCommand::Full(args) => run::run(&args, RunKind::Full, 0),
        BackupCommand::Incremental(args) => run::run(&args, RunKind::Incremental, 0),
        BackupCommand::Follow(args) => run::run(&args.run, RunKind::Follow, args.every * 1000),
        BackupCommand::Status(args) => run::status(&args),
        BackupCommand::List(args) => manage::list(&args),
        BackupCommand::Verify(args) => manage::verify(&args),
        BackupCommand::Expire(args) => manage::expire(&args),
    }
}

/// Opens the backups in a location.
///
/// # Errors
/// See [`PlaceUrl::open`].
pub fn open(place: &PlaceUrl) -> Result<Backups, Failure> {
    Ok(Backups::new(place.open()?, BackupOptions::default()))
}

/// The advice for an unreadable location.
pub const CHECK_PLACE: &str = "check the URL, the permissions and, for a bucket, the AWS_ environment variables";
