//! Collects etcd's settings from the command line, the variables and the configuration file.
//!
//! A flag overrides its variable. With a configuration file, neither counts. An empty value is no
//! value.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use calamus_host::failure::{Exit, Failure};

use super::table::{self, Kind};
use super::{HELP, file, values};

const PREFIX: &str = "ETCD_";

/// The settings that were given, by their names in the table.
#[derive(Debug, Default)]
pub struct Given {
    values: BTreeMap<&'static str, String>,
    /// What the log says once.
    pub notes: Vec<String>,
}

/// What the command line asks for.
pub enum Asked {
    Help,
    Version,
    Serve(Given),
}

/// The error for a setting. `name` is as the user wrote it.
pub fn invalid(name: &str, why: impl std::fmt::Display) -> Failure {
    Failure::new(format!("cannot use {name}"), why, HELP).with_exit(Exit::Usage)
}

pub fn read(arguments: &[String], variables: &BTreeMap<String, String>) -> Result<Asked, Failure> {
    let Some(mut given) = command_line(arguments)? else {
        return Ok(Asked::Help);
    };
    if given.is_on("version") {
        return Ok(Asked::Version);
    }
    let from_variable = variables
        .get("ETCD_CONFIG_FILE")
        .map(String::as_str)
        .filter(|path| !path.is_empty());
    let Some(path) = given.text("config-file").or(from_variable) else {
        given.add_variables(variables)?;
        return Ok(Asked::Serve(given));
    };
    let mut from_file = file::read(Path::new(path))?;
    let flags = given
        .values
        .keys()
        .filter(|name| **name != "config-file")
        .map(|name| format!("--{name}"));
    let set = variables
        .keys()
        .filter(|name| flag_of(name).is_some() && *name != "ETCD_CONFIG_FILE");
    let ignored: Vec<String> = flags.chain(set.cloned()).collect();
    if !ignored.is_empty() {
        from_file.notes.push(format!(
            "as in etcd, only the configuration file counts, and not {}",
            ignored.join(", ")
        ));
    }
    Ok(Asked::Serve(from_file))
}

/// Reads Go's syntax: one dash or two, and the value after `=` or in the next argument. `None` asks
/// for help.
pub fn command_line(arguments: &[String]) -> Result<Option<Given>, Failure> {
    refuse_proxies(arguments)?;
    let mut given = Given::default();
    let mut rest = arguments.iter();
    while let Some(argument) = rest.next() {
        if argument == "--" && rest.len() == 0 {
            break;
        }
        let flag = argument
            .strip_prefix("--")
            .or_else(|| argument.strip_prefix('-'))
            .filter(|flag| !flag.is_empty());
        let Some(flag) = flag else {
            let why = "it is not a flag; a switch takes its value as in --flag=false, and there \
                       are no subcommands";
            return Err(invalid(&format!("`{}`", argument.escape_debug()), why));
        };
        let (name, attached) = match flag.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (flag, None),
        };
        if name == "h" || name == "help" {
            return Ok(None);
        }
        let written = format!("--{}", name.escape_debug());
        let (name, kind) = table::find(name)
            .ok_or_else(|| invalid(&written, "etcd 3.4 to 3.7 have no such flag"))?;
        let value = match attached {
            Some(value) => value,
            None if matches!(kind, Kind::Switch | Kind::Obsolete) => "true",
            None => rest
                .next()
                .ok_or_else(|| invalid(&written, "it needs a value"))?,
        };
        given
            .set(name, kind, value)
            .map_err(|why| invalid(&written, why))?;
    }
    Ok(Some(given))
}

fn refuse_proxies(arguments: &[String]) -> Result<(), Failure> {
    let command = arguments.first().map_or("", String::as_str);
    let instead = match command {
        "gateway" => "give the clients all members' URLs, or use any TCP load balancer",
        "grpc-proxy" => "spread reads and watches over replicas: see docs/operations/replicas.md",
        _ => return Ok(()),
    };
    let failure = Failure::new(
        format!("Calamus lacks etcd's command `{command}`"),
        "this program takes the place of etcd's members only",
        format!("run etcd's own `{command}` in front of Calamus; or {instead}"),
    );
    Err(failure.with_exit(Exit::Usage))
}

/// The flag of a variable. `ETCD_VERSION` has none: images set it to a number.
fn flag_of(variable: &str) -> Option<(&'static str, Kind)> {
    let name = variable
        .strip_prefix(PREFIX)
        .filter(|name| !name.contains(char::is_lowercase))?;
    table::find(&name.to_ascii_lowercase().replace('_', "-")).filter(|(name, _)| *name != "version")
}

impl Given {
    /// Checks and stores a value. A later one replaces it.
    pub fn set(&mut self, name: &'static str, kind: Kind, value: &str) -> Result<(), &'static str> {
        self.values.insert(name, values::normalise(kind, value)?);
        Ok(())
    }

    fn add_variables(&mut self, variables: &BTreeMap<String, String>) -> Result<(), Failure> {
        let flags: Vec<&str> = self.values.keys().copied().collect();
        let mut unknown = Vec::new();
        for (variable, value) in variables {
            // A file of variables may have been saved with the line ends of Windows.
            let value = value.trim_end_matches('\r');
            if !variable.starts_with(PREFIX) || value.is_empty() {
                continue;
            }
            match flag_of(variable) {
                Some((name, _)) if flags.contains(&name) => {
                    self.notes.push(format!("--{name} overrides {variable}"))
                }
                Some((name, kind)) => self
                    .set(name, kind, value)
                    .map_err(|why| invalid(variable, why))?,
                // No error: Kubernetes sets ETCD_PORT and others for a service that is called etcd.
                None => unknown.push(variable.as_str()),
            }
        }
        if !unknown.is_empty() {
            self.notes.push(format!(
                "these variables are no settings of etcd: {}",
                unknown.join(", ")
            ));
        }
        Ok(())
    }

    pub fn text(&self, name: &str) -> Option<&str> {
        debug_assert!(table::find(name).is_some(), "{name} is not in the table");
        self.values
            .get(name)
            .map(String::as_str)
            .filter(|value| !value.is_empty())
    }

    pub fn is_on(&self, name: &str) -> bool {
        self.text(name) == Some("true")
    }

    /// Fails if the number is negative.
    pub fn number(&self, name: &str) -> Result<Option<u64>, Failure> {
        let Some(text) = self.text(name) else {
            return Ok(None);
        };
        match text.parse() {
            Ok(number) => Ok(Some(number)),
            Err(_) => Err(invalid(&format!("--{name}"), "it must not be negative")),
        }
    }

    /// `None` also for zero, with which etcd takes its default.
    pub fn duration(&self, name: &str) -> Option<Duration> {
        let nanoseconds = self
            .text(name)?
            .parse()
            .ok()
            .filter(|nanoseconds| *nanoseconds > 0)?;
        Some(Duration::from_nanos(nanoseconds))
    }
}
