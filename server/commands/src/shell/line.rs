//! Parses one line, and runs it in this process or in a child.

use calamus_host::failure::{Exit, Failure};
use calamus_host::feature::Outcome;
use calamus_host::process::output;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command};

use super::child::Children;
use super::{EXIT_WORDS, Innermost, NOT_IN_A_SHELL, database, is_script};
use crate::data::DataArgs;

const PROGRAM: &str = "calamus";
/// The parser compares an unknown name with each command's, which takes long for a line of data.
const MAX_NAME_BYTES: usize = 100;

/// The commands that use the shell's connection. Each must run through [`crate::kept::run`].
const IN_PROCESS: [&str; 13] = [
    "get",
    "put",
    "del",
    "scan",
    "incr",
    "ttl",
    "count",
    "trees",
    "drop",
    "txn",
    "values",
    "lease",
    "keep-previous",
];

pub(super) struct Interpreter {
    pub parser: Command,
    pub dispatch: fn(&ArgMatches) -> Outcome,
    pub children: Children,
    /// The shell's own flags.
    pub data: DataArgs,
}

/// Splits a line as a POSIX shell does, but expands nothing. A leading `calamus` is dropped.
pub(super) fn split(line: &str) -> Option<Vec<String>> {
    let mut words = shlex::split(line)?;
    if words.first().is_some_and(|first| first == PROGRAM) {
        words.remove(0);
    }
    Some(words)
}

pub(super) fn is_exit(line: &str) -> bool {
    let words = split(line).unwrap_or_default();
    matches!(&words[..], [only] if EXIT_WORDS.contains(&only.as_str()))
}

/// Whether the line tries to change the database, even if it is malformed.
pub(super) fn is_use(line: &str) -> bool {
    first_word(line) == Some(database::USE)
}

/// Unlike [`split`], this also works on a line with an open quote.
fn first_word(line: &str) -> Option<&str> {
    let words = line.split_whitespace();
    let mut unquoted = words.map(|word| word.trim_matches(['"', '\'']));
    unquoted.find(|word| *word != PROGRAM)
}

impl Interpreter {
    pub fn begins_with_command(&self, line: &str) -> bool {
        first_word(line).is_some_and(|name| self.parser.find_subcommand(name).is_some())
    }

    /// Runs a line, and reports its failure on stderr.
    pub fn run(&mut self, line: &str) -> Exit {
        self.try_run(line).unwrap_or_else(|failure| {
            output::complain(&failure.to_string());
            failure.exit
        })
    }

    fn try_run(&mut self, line: &str) -> Outcome {
        let Some(mut words) = split(line) else {
            let why = "it ends inside quotes, or with a backslash";
            return Err(refused(why, "write the whole command on one line"));
        };
        if words.is_empty() {
            return Ok(Exit::Done);
        }
        if words[0].len() > MAX_NAME_BYTES {
            return Err(refused("it begins with no command", "`help` lists them"));
        }
        let mut given = match self.parse(&words) {
            Ok(given) => given,
            Err(message) => return Ok(show(&message)),
        };
        if let Some(name) = database::named_by(&given) {
            return self.use_database(name);
        }
        if self.data.json() {
            self.add_json_flag(&mut words, &mut given);
        }

        let name = given.subcommand_name().unwrap_or_default();
        let command = Innermost::of(&self.parser, &given);
        self.check(name, &command)?;
        // The time limit is a part of the connection.
        let has_own_timeout = command.typed().any(|flag| flag.get_id() == "timeout");
        if IN_PROCESS.contains(&name) && !has_own_timeout && !command.reads_stdin() {
            (self.dispatch)(&given)
        } else {
            self.children.run(name, &words)
        }
    }

    fn use_database(&mut self, name: &str) -> Outcome {
        database::change_to(name, &self.data, self.children.password())?;
        self.children.use_database(name);
        Ok(Exit::Done)
    }

    fn parse(&mut self, words: &[String]) -> Result<ArgMatches, clap::Error> {
        let words = words.iter().map(String::as_str);
        let arguments = std::iter::once(PROGRAM).chain(words);
        self.parser.try_get_matches_from_mut(arguments)
    }

    /// Adds `--json`, unless the command has it already or cannot take it.
    fn add_json_flag(&mut self, words: &mut Vec<String>, given: &mut ArgMatches) {
        let depth = Innermost::of(&self.parser, given).depth;
        let mut with_flag = words.clone();
        with_flag.insert(depth, "--json".to_owned());
        if let Ok(parsed) = self.parse(&with_flag) {
            *words = with_flag;
            *given = parsed;
        }
    }

    fn check(&self, name: &str, command: &Innermost<'_>) -> Result<(), Failure> {
        if NOT_IN_A_SHELL.contains(&name) {
            let why = format!("`{name}` does not run in the shell");
            return Err(refused(&why, "run it outside the shell"));
        }
        // Otherwise the shell's password could go to another cluster.
        if let Some(flag) = command.typed().find(|flag| self.children.inherit(flag)) {
            let flag = flag.get_long().unwrap_or_default();
            let why = format!("--{flag} would change the shell's connection");
            let next = match flag {
                "database" => "change the database with `use NAME`",
                _ => "give that flag to `calamus shell` itself",
            };
            return Err(refused(&why, next));
        }
        if command.reads_stdin() && is_script() {
            let why = "the command would read stdin, which holds the script";
            return Err(refused(why, "name a file instead"));
        }
        Ok(())
    }
}

impl Innermost<'_> {
    /// The arguments that are in the line, and not from a variable or a default.
    fn typed(&self) -> impl Iterator<Item = &Arg> {
        self.declared.get_arguments().filter(|argument| {
            let source = self.given.value_source(argument.get_id().as_str());
            source == Some(ValueSource::CommandLine)
        })
    }

    fn reads_stdin(&self) -> bool {
        let is_one_of = |argument, names: &[&str]| {
            let mut values = self.given.get_raw(argument).unwrap_or_default();
            values.any(|value| names.iter().any(|name| value == *name))
        };
        let files = ["-", "/dev/stdin", "/dev/fd/0", "/proc/self/fd/0"];
        match self.declared.get_name() {
            "put" => is_one_of("value", &["-"]) || is_one_of("value_file", &files),
            "txn" | "load" | "merge" | "import" => is_one_of("file", &files),
            _ => false,
        }
    }
}

/// Prints the parser's error, or the help that was asked for.
fn show(message: &clap::Error) -> Exit {
    let _ = message.print();
    if message.use_stderr() {
        Exit::Usage
    } else {
        Exit::Done
    }
}

fn refused(why: &str, next: &str) -> Failure {
    Failure::new("the line was not run", why, next).with_exit(Exit::Usage)
}
