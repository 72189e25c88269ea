//! The commands that describe the program itself: `version`, `completions` and `manual`.

use std::path::{Path, PathBuf};
use std::{fs, io};

use calamus_commands::common::print;
use clap::{CommandFactory, Subcommand};
use clap_complete::Shell;
use serde_json::json;

use super::{Cli, Exit, Failure, reference};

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
        /// Write two pages of Markdown instead: commands.md and settings.md.
        #[arg(long)]
        markdown: bool,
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
        AboutCommand::Manual { dir, markdown } => {
            write_manual(&dir, markdown).map_err(|error| {
                Failure::new(
                    format!("cannot write to {}", dir.display()),
                    error,
                    "name another directory",
                )
            })?;
            Ok(Exit::Done)
        }
    }
}

fn write_manual(dir: &Path, markdown: bool) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    let program = Cli::command();
    if !markdown {
        return clap_mangen::generate_to(program, dir);
    }
    fs::write(dir.join("commands.md"), reference::commands(&program))?;
    fs::write(dir.join("settings.md"), reference::settings(&program))
}
