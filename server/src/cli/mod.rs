//! The command line of `calamus`.
//!
//! Results go to stdout, as text or, with `--json`, as one JSON document or JSON lines. Progress,
//! logs and errors go to stderr. An error says what happened, why, and what to do next. [`Exit`]
//! lists the exit codes.

mod about;
mod access;
mod backup;
mod cluster;
mod common;
mod config;
mod credentials;
pub mod data;
mod dev;
mod drill;
mod etcd;
mod etcd_serve;
mod interrupt;
mod offline;
mod pki;
mod restore;
mod serve;
pub mod table;
mod top;
mod unnamed_file;
mod unreachable;
mod watch;

use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

pub use crate::config::Endpoint;
use crate::config::faults::FaultGate;
pub use crate::failure::{Exit, Failure};
use crate::process::output;
pub use common::{ClientArgs, DEFAULT_ENDPOINTS, block_on};
use offline::{check, journal, page, salvage};

/// Calamus: a replicated transactional key/value database whose storage journal is its Raft log.
#[derive(Debug, Parser)]
#[command(name = "calamus", version, about, after_help = EXIT_CODES, propagate_version = true)]
pub struct Cli {
    #[command(subcommand)]
    command: Command,
}

const EXIT_CODES: &str = "Exit codes: 0 success; 1 failed without changing anything; 2 invalid \
                          command line; 3 outcome unknown; 4 negative result (key not found, \
                          guards failed, damage found, drill failed, condition not met).";

#[derive(Debug, Subcommand)]
enum Command {
    Serve(Box<serve::ServeArgs>),
    Dev(dev::DevArgs),
    Drill(Box<drill::DrillArgs>),
    /// Runs one node of a drill: `serve` with disk fault injection enabled.
    #[command(hide = true)]
    DrillNode(Box<serve::ServeArgs>),
    Cluster(cluster::ClusterArgs),
    Top(Box<top::TopArgs>),
    Config(Box<config::ConfigArgs>),
    Pki(pki::PkiArgs),
    Auth(Box<access::AuthArgs>),
    User(Box<access::UserArgs>),
    Role(Box<access::RoleArgs>),
    Backup(backup::BackupArgs),
    Restore(Box<restore::RestoreArgs>),
    /// Run in place of etcd, and move data from etcd or back.
    #[command(subcommand)]
    Etcd(Box<etcd::EtcdCommand>),
    Check(check::CheckArgs),
    Journal(journal::JournalArgs),
    Page(page::PageArgs),
    Salvage(salvage::SalvageArgs),
    Watch(Box<watch::WatchArgs>),
    #[command(flatten)]
    About(about::AboutCommand),
    /// get, put, del, scan, txn, load, session.
    #[command(flatten)]
    Data(data::DataCommand),
    /// List the trees.
    Trees(data::trees::TreesArgs),
    Dump(Box<data::dump::DumpArgs>),
    /// Print the number of keys in a range, without reading them.
    Count(data::count::CountArgs),
    /// Add, remove and list the values of a multi-value tree, in which a key holds a sorted set.
    Values(Box<data::values::ValuesArgs>),
    /// Make a tree keep the values that puts and deletes replace, for `watch --previous`.
    KeepPrevious(data::previous::KeepPreviousArgs),
    /// Run a command while holding a lock.
    Lock(Box<data::lock::LockArgs>),
    /// Run a command as the leader of an election, or show who leads.
    Elect(Box<data::lock::elect::ElectArgs>),
    /// Becomes the command of `lock`.
    #[command(hide = true)]
    LockChild(data::lock::LockChildArgs),
}

/// Parses the arguments of the process, runs the command and returns its exit code.
pub fn main() -> ExitCode {
    if let Some(arguments) = etcd_serve::arguments() {
        return finish(etcd_serve::run(arguments));
    }
    // clap exits the process itself for `--help` (0) and for an invalid command line (2).
    let matches = Cli::command()
        .mut_subcommands(|command| match command.get_name() {
            // Only for `serve`: a client with an empty list of endpoints must not fall back to the
            // default cluster.
            "serve" => crate::config::without_empty_variables(command),
            _ => command,
        })
        .get_matches();
    let ended = match matches.subcommand_name() {
        // Their flags are complete only with those of the configuration file.
        Some("serve") => serve::run(FaultGate::Shut),
        Some("drill-node") => serve::run(FaultGate::Open),
        _ => {
            let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
            run(cli.command)
        }
    };
    finish(ended)
}

/// Reports a failure, and flushes the output.
fn finish(ended: Result<Exit, Failure>) -> ExitCode {
    let exit = ended.unwrap_or_else(|failure| {
        output::complain(&failure.to_string());
        failure.exit
    });
    output::finish();
    exit.into()
}

fn run(command: Command) -> Result<Exit, Failure> {
    match command {
        Command::Serve(_) | Command::DrillNode(_) => unreachable!("`main` runs these"),
        Command::Dev(args) => dev::run(args),
        Command::Drill(args) => drill::run(&args),
        Command::Cluster(args) => cluster::run(args),
        Command::Top(args) => top::run(&args),
        Command::Config(args) => config::run(*args),
        Command::About(command) => about::run(command),
        Command::Pki(args) => pki::run(args),
        Command::Auth(args) => access::run(*args),
        Command::User(args) => access::run_user(*args),
        Command::Role(args) => access::run_role(*args),
        Command::Backup(args) => backup::run(args),
        Command::Restore(args) => restore::run(&args),
        Command::Etcd(command) => etcd::run(*command),
        Command::Check(args) => check::run(&args),
        Command::Journal(args) => journal::run(&args),
        Command::Page(args) => page::run(&args),
        Command::Salvage(args) => salvage::run(&args),
        Command::Watch(args) => watch::run(&args),
        Command::Data(command) => data::run(command),
        Command::Count(args) => common::block_on(data::count::run(args)),
        Command::Values(args) => common::block_on(data::values::run(*args)),
        Command::KeepPrevious(args) => common::block_on(data::previous::run(args)),
        Command::Lock(args) => common::block_on(data::lock::run(*args)),
        Command::Elect(args) => common::block_on(data::lock::elect::run(*args)),
        Command::LockChild(args) => data::lock::run_child(&args),
        Command::Trees(args) => common::block_on(data::trees::run(args)),
        Command::Dump(args) => common::block_on(data::dump::run(*args)),
    }
}
