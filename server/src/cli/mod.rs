//! The command line of `calamus`: the commands of no feature, and those that the features add.

mod about;
mod groups;
mod reference;
mod serve_help;
mod status;

use std::panic::AssertUnwindSafe;
use std::process::ExitCode;

pub use calamus_commands::common::{ClientArgs, DEFAULT_ENDPOINTS, block_on};
use calamus_commands::offline::{check, journal, page, salvage};
use calamus_commands::{dev, drill, pki, serve, shell};
pub use calamus_host::config::Endpoint;
use calamus_host::config::faults::FaultGate;
use calamus_host::config::without_empty_variables;
pub use calamus_host::failure::{Exit, Failure};
use calamus_host::feature::chosen;
use calamus_host::process::output;
use clap::{ArgMatches, Command, CommandFactory, FromArgMatches, Parser, Subcommand};

use crate::FEATURES;

/// The commands that read and write data.
pub mod data {
    pub use feature_kv::commands::{DataArgs, DataCommand, run};
}

/// Tables, positions and sizes, as the commands print them.
pub mod table {
    pub use calamus_commands::table::{bytes, new, position, role_word};
}

/// Calamus: a replicated transactional key/value database whose storage journal is its Raft log.
#[derive(Debug, Parser)]
#[command(name = "calamus", version, about, after_help = EXIT_CODES, propagate_version = true)]
pub struct Cli {
    #[command(subcommand)]
    given: Given,
}

const EXIT_CODES: &str = "Exit codes: 0 success; 1 failed without changing anything; 2 invalid \
                          command line; 3 outcome unknown; 4 negative result (key not found, \
                          guards failed, damage found, drill failed, condition not met).";

// The commands that run a node. The features add their flags to both.
#[derive(Subcommand)]
enum NodeCommand {
    Serve(Box<serve::ServeArgs>),
    /// Runs one node of a drill: `serve` with disk fault injection enabled.
    #[command(hide = true)]
    DrillNode(Box<serve::ServeArgs>),
}

#[derive(Subcommand)]
enum OwnCommand {
    Dev(dev::command::DevArgs),
    Shell(Box<shell::ShellArgs>),
    Drill(Box<drill::DrillArgs>),
    Pki(pki::PkiArgs),
    Check(check::CheckArgs),
    Journal(journal::JournalArgs),
    Page(page::PageArgs),
    Salvage(salvage::SalvageArgs),
}

/// Any command of the program, with its arguments. They are plain values, so [`Cli`] is unwind-safe.
#[derive(Debug)]
struct Given(AssertUnwindSafe<ArgMatches>);

impl Subcommand for Given {
    fn augment_subcommands(program: Command) -> Command {
        let mut program = NodeCommand::augment_subcommands(program)
            .mut_subcommands(|serve| serve_help::arrange(FEATURES.add_flags(serve)));
        program = OwnCommand::augment_subcommands(program);
        for feature in FEATURES.create() {
            program = feature.commands(program);
        }
        program = status::add_to(program);
        program = about::AboutCommand::augment_subcommands(program);
        groups::arrange(program)
    }

    fn augment_subcommands_for_update(program: Command) -> Command {
        Given::augment_subcommands(program)
    }

    fn has_subcommand(name: &str) -> bool {
        Cli::command().find_subcommand(name).is_some()
    }
}

impl FromArgMatches for Given {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Given, clap::Error> {
        Ok(Given(AssertUnwindSafe(matches.clone())))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self.0 = matches.clone();
        Ok(())
    }
}

/// Parses the arguments of the process, runs the command and returns its exit code.
pub fn main() -> ExitCode {
    for feature in FEATURES.create() {
        if let Some(ended) = feature.run_foreign_command(FEATURES) {
            return finish(ended);
        }
    }
    // clap exits the process itself for `--help` (0) and for an invalid command line (2).
    let given = Cli::command()
        .mut_subcommands(|command| match command.get_name() {
            // Only for `serve`: a client with an empty list of endpoints must not fall back to the
            // default cluster.
            "serve" => without_empty_variables(command),
            "restore" if !restores_into_cluster() => without_client_variables(command),
            _ => command,
        })
        .get_matches();
    finish(run(&given))
}

fn restores_into_cluster() -> bool {
    std::env::args_os().any(|word| word == "--as" || word.as_encoded_bytes().starts_with(b"--as="))
}

/// A restore into a directory calls no node, so a bad variable for such calls must not stop it.
fn without_client_variables(command: Command) -> Command {
    command.mut_args(|flag| {
        let variable = flag.get_env().unwrap_or_default().to_string_lossy();
        let is_about_backups =
            variable.starts_with("CALAMUS_BACKUP_") || variable == "CALAMUS_DATABASE";
        if is_about_backups {
            flag
        } else {
            flag.env(clap::builder::Resettable::Reset)
        }
    })
}

fn run(given: &ArgMatches) -> Result<Exit, Failure> {
    match given.subcommand_name() {
        Some("status") => return run(&status::long_form()),
        // The flags of these two are complete only with those of the configuration file.
        Some("serve") => return serve::run(FEATURES, FaultGate::Shut),
        Some("drill-node") => {
            calamus_disk::FailPoints::obey_environment();
            return serve::run(FEATURES, FaultGate::Open);
        }
        _ => {}
    }
    for feature in FEATURES.create() {
        if let Some(ended) = feature.run_command(given, FEATURES) {
            return ended;
        }
    }
    if let Some(command) = chosen(given) {
        return about::run(command);
    }
    match chosen(given).expect("a feature has added a command that it does not run") {
        OwnCommand::Dev(args) => dev::command::run(args),
        OwnCommand::Shell(args) => shell::run(&args, Cli::command(), given, run),
        OwnCommand::Drill(args) => drill::run(&args),
        OwnCommand::Pki(args) => pki::run(args),
        OwnCommand::Check(args) => check::run(&args, FEATURES),
        OwnCommand::Journal(args) => journal::run(&args),
        OwnCommand::Page(args) => page::run(&args),
        OwnCommand::Salvage(args) => salvage::run(&args, FEATURES),
    }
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
