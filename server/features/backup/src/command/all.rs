//! `--all-databases`: runs a command for one database after the other, and sums up the results.
//!
//! The failure of one database does not stop the others. Without the flag, a command keeps its
//! output and its exit code, and names on stderr what it has left out.

use std::io::{Write, stderr};

use calamus_commands::common::print;
use calamus_commands::credentials::warn;
use calamus_commands::{interrupt, words};
use calamus_host::backups::folders;
use calamus_host::backups::location::BackupLocation;
use calamus_host::failure::{Exit, Failure};
use calamus_proto::DEFAULT_DATABASE;
use clap::Args;
use serde_json::{Value, json};

use crate::coverage;

#[derive(Debug, Args)]
pub struct AllFlag {
    /// Do this for `default` and every named database. If one fails, the others are still done, and
    /// the exit code is 1.
    #[arg(long)]
    all_databases: bool,
}

impl AllFlag {
    /// See [`Scope::of`].
    pub fn scope(&self, chosen: Option<&str>) -> Result<Scope, Failure> {
        Scope::of(self.all_databases, chosen)
    }
}

/// The databases that a command means.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    Default,
    Named,
    All,
}

impl Scope {
    /// `chosen` is the value of `--database`. It fails if the two contradict each other.
    pub fn of(wants_all: bool, chosen: Option<&str>) -> Result<Scope, Failure> {
        let named = chosen.filter(|name| *name != DEFAULT_DATABASE);
        match (wants_all, named) {
            (false, None) => Ok(Scope::Default),
            (false, Some(_)) => Ok(Scope::Named),
            (true, None) => Ok(Scope::All),
            (true, Some(name)) => {
                let why = format!("--database or CALAMUS_DATABASE chooses {name}");
                let both = Failure::new("cannot use --all-databases", why, "omit one of the two");
                Err(both.with_exit(Exit::Usage))
            }
        }
    }
}

/// The result for one database.
#[derive(Default)]
pub struct Part {
    pub text: String,
    /// An object.
    pub json: Value,
    /// Whether it gives the exit code 4.
    pub is_negative: bool,
}

impl Part {
    /// Prints it as the result of the whole command.
    pub fn print(self, json: bool) -> Result<Exit, Failure> {
        let exit = if self.is_negative {
            Exit::No
        } else {
            Exit::Done
        };
        if json {
            return print(words::document(&self.json), exit);
        }
        print(self.text, exit)
    }
}

/// The results so far.
#[derive(Default)]
pub struct Summary {
    json: bool,
    documents: Vec<Value>,
    failed: Vec<String>,
    negative: Vec<String>,
}

impl Summary {
    pub fn new(json: bool) -> Summary {
        Summary {
            json,
            ..Summary::default()
        }
    }

    /// Runs `work` for one database. It fails only after a signal, or if stdout does.
    pub fn add(
        &mut self,
        database: &str,
        work: impl FnOnce() -> Result<Part, Failure>,
    ) -> Result<(), Failure> {
        self.say(&format!("database {database}:\n"))?;
        let mut document = match work() {
            Ok(part) => {
                self.say(&part.text)?;
                if part.is_negative {
                    self.negative.push(database.to_owned());
                }
                part.json
            }
            Err(failure) if interrupt::is_requested() => return Err(failure),
            Err(failure) => {
                report_failure(database, &failure);
                self.failed.push(database.to_owned());
                let Failure {
                    what, why, next, ..
                } = failure;
                json!({ "error": { "what": what, "why": why, "next": next } })
            }
        };
        document["database"] = database.into();
        self.documents.push(document);
        Ok(())
    }

    fn say(&self, text: &str) -> Result<(), Failure> {
        if !self.json {
            print(text, Exit::Done)?;
        }
        Ok(())
    }

    pub fn exit(&self) -> Exit {
        if !self.failed.is_empty() {
            return Exit::Failed;
        }
        if !self.negative.is_empty() {
            return Exit::No;
        }
        Exit::Done
    }

    /// Prints the last line, or all JSON.
    pub fn print(&self) -> Result<Exit, Failure> {
        if self.json {
            let document = json!({ "databases": self.documents });
            return print(words::document(&document), self.exit());
        }
        let mut line = format!("databases: {}", self.documents.len());
        if !self.failed.is_empty() {
            line += &format!("; FAILED: {}", words::names(&self.failed));
        }
        if !self.negative.is_empty() {
            line += &format!(
                "; backups DAMAGED or MISSING: {}",
                words::names(&self.negative)
            );
        }
        print(line + "\n", self.exit())
    }
}

/// Prints the failure of one database, after which the command continues.
pub fn report_failure(database: &str, failure: &Failure) {
    let named = Failure {
        what: format!("database {database}: {}", failure.what),
        ..failure.clone()
    };
    let _ = writeln!(stderr(), "{named}");
}

/// Runs `work` for `default`, and then for each folder of the location.
pub fn in_location(
    at: &BackupLocation,
    json: bool,
    mut work: impl FnMut(&str) -> Result<Part, Failure>,
) -> Result<Summary, Failure> {
    let folders = folders::all(at)?;
    let mut summary = Summary::new(json);
    summary.add(DEFAULT_DATABASE, || work(DEFAULT_DATABASE))?;
    for folder in &folders {
        summary.add(folder, || work(folder))?;
    }
    Ok(summary)
}

/// Names the other databases of a location, if it can be listed.
pub fn warn_of_folders(at: &BackupLocation) {
    let names = coverage::names_at(at);
    if !names.is_empty() {
        warn_of_others(&words::names(&names));
    }
}

pub fn warn_of_others(names: &str) {
    warn(&format!(
        "this covers only `default`, and not the named databases {names}; add --all-databases"
    ));
}
