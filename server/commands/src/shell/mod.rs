//! `calamus shell`: runs commands from a prompt or a script, with one connection.
//!
//! A line is parsed by the program's own parser. The short data commands then run in this process.
//! Any other command may take over signals, stdin or the screen, or exit the process, so it runs in
//! a child.
//!
//! | file | job |
//! | --- | --- |
//! | `prompt` | reading lines from a terminal, and their history |
//! | `script` | reading lines from a pipe or a file |
//! | `complete` | what Tab offers |
//! | `line` | parsing a line, and deciding where it runs |
//! | `database` | the command `use` |
//! | `child` | running a command in a process of its own |

mod child;
mod complete;
mod database;
mod line;
mod prompt;
mod script;

use std::io::{IsTerminal, stdin};

use calamus_host::feature::Outcome;
use clap::{ArgMatches, Args, Command};

use self::child::Children;
use self::line::Interpreter;
use crate::common::new_runtime;
use crate::ctrl_c;
use crate::data::DataArgs;
use crate::kept::Connection;

/// The words that end the shell.
const EXIT_WORDS: [&str; 2] = ["exit", "quit"];
/// The commands that have no use for the shell's cluster, and must not inherit its credentials.
const NOT_IN_A_SHELL: [&str; 5] = ["shell", "serve", "dev", "drill", "drill-node"];
const OWN_COMMANDS: &str = "In the shell, `use NAME` changes the database, and `exit` ends it.";

/// Run commands over one connection, with history and completion.
///
/// Type commands without `calamus`. Tab completes commands, flags and trees. Ctrl-C ends the
/// running command, and Ctrl-D or `exit` ends the shell. `use NAME` changes the database. If stdin
/// is not a terminal, it is a script with one command on each line.
#[derive(Debug, Args)]
pub struct ShellArgs {
    /// Continue a script after a command whose exit code is not 0.
    #[arg(long)]
    keep_going: bool,
    /// Neither read nor write the history file.
    #[arg(long)]
    no_history: bool,
    #[command(flatten)]
    data: DataArgs,
}

/// Runs the shell until its input ends.
///
/// `parser` is that of the whole program, and `given` is what it made of this process's arguments.
/// `dispatch` runs a parsed command.
///
/// # Errors
/// If the cluster is not reachable, stdin is unreadable, or a command of a script fails.
pub fn run(
    args: &ShellArgs,
    mut parser: Command,
    given: &ArgMatches,
    dispatch: fn(&ArgMatches) -> Outcome,
) -> Outcome {
    let runtime = new_runtime();
    let password = args.data.credentials().apply_and_get_password()?;
    let client = runtime.block_on(args.data.open_client())?;
    ctrl_c::catch();
    let connection = Connection::keep(runtime, client);

    let exit_codes = parser.get_after_help().unwrap_or_default();
    let after_help = format!("{OWN_COMMANDS}\n\n{exit_codes}");
    parser = parser
        .subcommand(database::command())
        .after_help(after_help);
    parser.build();
    let interpreter = Interpreter {
        children: Children::new(&parser, given, password),
        parser,
        dispatch,
        data: args.data.clone(),
    };
    if is_script() {
        script::run(interpreter, connection, args.keep_going)
    } else {
        prompt::run(interpreter, connection, !args.no_history)
    }
}

fn is_script() -> bool {
    !stdin().is_terminal()
}

/// The innermost subcommand that was given, such as `add` in `values add`.
struct Innermost<'a> {
    declared: &'a Command,
    given: &'a ArgMatches,
    /// The number of words that name it.
    depth: usize,
}

impl<'a> Innermost<'a> {
    fn of(mut declared: &'a Command, mut given: &'a ArgMatches) -> Innermost<'a> {
        let mut depth = 0;
        while let Some((name, inner)) = given.subcommand() {
            declared = declared.find_subcommand(name).expect("it was parsed");
            given = inner;
            depth += 1;
        }
        Innermost {
            declared,
            given,
            depth,
        }
    }
}
