//! The commands that describe the program itself: `version`, `completions` and `manual`.

use std::path::PathBuf;

use calamus_commands::common::print;
use clap::{CommandFactory, Subcommand};
use clap_complete::Shell;
use serde_json::json;

use super::{Cli, Exit, Failure};

/// The version of everything that is stored: directories, backups, session and topology files.
const FORMAT: u32 = 1;

#[derive(Debug, Subcommand)]
pub enum AboutCommand {
    /// Print the version of this program.
    Version {
        /// Print JSON, with the commit and the version of the stored formats.
        #[arg(long)]
        json: bool,
    },
    /// Print the completion script for a shell.
    Completions {
        /// The shell.
        shell: Shell,
    },
    /// Write a manual page for each command.
    Manual {
        /// The directory for the pages. It is created if necessary.
        dir: PathBuf,
    },
}

pub fn run(command: AboutCommand) -> Result<Exit, Failure> {
    let version = env!("CARGO_PKG_VERSION");
    match command {
        AboutCommand::Version { json: false } => print(format!("calamus {version}\n"), Exit::Done),
        AboutCommand::Version { json: true } => {
            let commit = option_env!("CALAMUS_COMMIT");
            let os = std::env::consts::OS;
            let arch = std::env::consts::ARCH;
            let about = json!({
                "version": version,
                "commit": commit,
                "format": FORMAT,
                "os": os,
                "arch": arch,
            });
            print(format!("{about}\n"), Exit::Done)
        }
        AboutCommand::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "calamus", &mut script);
            print(script, Exit::Done)
        }
        AboutCommand::Manual { dir } => {
            let written = std::fs::create_dir_all(&dir)
                .and_then(|()| clap_mangen::generate_to(Cli::command(), &dir));
            let failed = |error| {
                Failure::new(
                    format!("cannot write to {}", dir.display()),
                    error,
                    "name another directory",
                )
            };
            written.map(|()| Exit::Done).map_err(failed)
        }
    }
}
