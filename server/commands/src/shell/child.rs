//! Runs a command in a process of its own, for the shell's cluster and user.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{self, ExitStatus, Stdio};

use calamus_host::failure::{Exit, Failure};
use calamus_host::feature::Outcome;
use clap::{Arg, ArgMatches, Command};

use super::{Innermost, is_script};
use crate::credentials::DATABASE_VARIABLE;
use crate::kept;

/// These commands pass their environment on to another program, so they get no password in it.
const START_PROGRAMS: [&str; 2] = ["lock", "elect"];

pub(super) struct Children {
    /// The variable of each flag of the connection, with the value that the shell was given.
    variables: BTreeMap<OsString, Option<OsString>>,
    password: Option<String>,
    has_topology: bool,
}

impl Children {
    pub fn new(parser: &Command, given: &ArgMatches, password: Option<String>) -> Children {
        let shell = Innermost::of(parser, given);
        let mut variables = BTreeMap::new();
        for flag in shell.declared.get_arguments() {
            let Some(variable) = flag.get_env() else {
                continue;
            };
            let values = shell.given.get_raw(flag.get_id().as_str());
            let list = values.map(|values| Vec::from_iter(values).join(OsStr::new(",")));
            variables.insert(variable.to_owned(), list);
        }
        Children {
            variables,
            password,
            has_topology: shell.given.get_raw("topology").is_some(),
        }
    }

    pub fn password(&self) -> Option<&str> {
        self.password.as_deref()
    }

    /// Sends later commands to the database `name`. The topology file is not that database's.
    pub fn use_database(&mut self, name: &str) {
        self.variables
            .insert(DATABASE_VARIABLE.into(), Some(name.into()));
        self.variables.insert("CALAMUS_TOPOLOGY".into(), None);
    }

    /// Whether the shell decides the value of this flag.
    pub fn inherit(&self, flag: &Arg) -> bool {
        flag.get_env()
            .is_some_and(|variable| self.variables.contains_key(variable))
    }

    /// Runs the command `name` to its end. It is in the shell's process group, so Ctrl-C reaches it.
    pub fn run(&self, name: &str, words: &[String]) -> Outcome {
        let status = self.start_and_wait(name, words).map_err(|error| {
            Failure::new(
                format!("cannot start `{name}`"),
                error,
                "run it outside the shell",
            )
        })?;
        Ok(match status.code() {
            Some(0) => Exit::Done,
            Some(1) => Exit::Failed,
            Some(2) => Exit::Usage,
            Some(4) => Exit::No,
            _ => Exit::Unknown,
        })
    }

    fn start_and_wait(&self, name: &str, words: &[String]) -> io::Result<ExitStatus> {
        let mut child = process::Command::new(own_program()?);
        child.arg0("calamus").args(words);
        for (variable, value) in &self.variables {
            match value {
                Some(value) => child.env(variable, value),
                None => child.env_remove(variable),
            };
        }
        // Not every command reads a topology file, and its default endpoints may be another cluster's.
        if self.has_topology
            && let Some(client) = kept::client()
        {
            let nodes = client.topology().nodes;
            let addresses: Vec<_> = nodes.into_iter().map(|node| node.address).collect();
            child.env("CALAMUS_ENDPOINTS", addresses.join(","));
        }
        if let Some(password) = &self.password
            && !START_PROGRAMS.contains(&name)
        {
            // The file may be a pipe, which the shell has emptied.
            child.env_remove("CALAMUS_PASSWORD_FILE");
            child.env("CALAMUS_PASSWORD", password);
        }
        if is_script() {
            child.stdin(Stdio::null());
        }
        child.status()
    }
}

fn own_program() -> io::Result<PathBuf> {
    let path = std::env::current_exe()?;
    if path.exists() {
        return Ok(path);
    }
    // An upgrade has replaced the program since the shell began.
    Ok(PathBuf::from("/proc/self/exe"))
}
