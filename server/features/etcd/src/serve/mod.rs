//! `calamus etcd serve`, and the program under the name `etcd`: runs a node by etcd's own settings.
//!
//! | file | job |
//! | --- | --- |
//! | `table` | every flag of etcd, and what becomes of it |
//! | `given`, `file` | the command line, the variables and the configuration file |
//! | `values` | Go's numbers and durations |
//! | `log` | the form of the log, and where it goes |
//! | `data_dir` | what the data directory overrides |
//! | `translate`, `ports` | the arguments of `calamus serve` that do the same |
//! | `auto_tls` | the certificates that a node makes for itself |
//!
//! clap never sees these arguments, because Go's syntax differs from its own. A node that restarts
//! itself keeps its arguments and the name under which it was called, so it comes here again.
//! SIGHUP resolves the translated ones again.

mod auto_tls;
mod data_dir;
mod file;
mod given;
mod log;
mod ports;
mod table;
mod translate;
mod values;

#[cfg(test)]
mod fuzz_test;
#[cfg(test)]
mod given_test;
#[cfg(test)]
mod translate_test;

use std::collections::BTreeMap;
use std::ffi::OsString;

use calamus_commands::common::print;
use calamus_host::config::faults::FaultGate;
use calamus_host::config::flags::{self, Variables};
use calamus_host::failure::{Exit, Failure};
use calamus_host::feature::Features;
use calamus_host::process::restart;
use tracing::warn;

use self::data_dir::DataDir;
use self::given::{Asked, Given};
use self::log::Log;
use self::table::{ALSO_EXPERIMENTAL, Fate, GROUPS};
use crate::force;
use crate::member_rules::MemberRules;

const HELP: &str = "see `calamus etcd serve --help`";

const INTRODUCTION: &str = "\
Runs one node of Calamus by the flags, the ETCD_* variables or the configuration file of etcd 3.4 to 3.7.

Usage: calamus etcd serve [FLAGS]
       etcd [FLAGS]                  through a link of that name

A flag overrides its variable. With --config-file, neither counts. The CALAMUS_* variables of `calamus serve` set what
etcd has no flag for. See docs/operations/etcd-serve.md.
";

/// The arguments for etcd, if this process was called as `etcd` or as `calamus etcd serve`.
pub fn arguments() -> Option<Vec<OsString>> {
    let all: Vec<OsString> = std::env::args_os().collect();
    match &all[..] {
        [_, rest @ ..] if restart::program_name() == "etcd" => Some(rest.to_vec()),
        [_, command, subcommand, rest @ ..] if command == "etcd" && subcommand == "serve" => {
            Some(rest.to_vec())
        }
        _ => None,
    }
}

/// Runs the node, or prints the help or the version.
pub fn run(arguments: Vec<OsString>, features: Features) -> Result<Exit, Failure> {
    let arguments: Result<Vec<String>, _> =
        arguments.into_iter().map(OsString::into_string).collect();
    let arguments = arguments
        .map_err(|argument| given::invalid(&argument.to_string_lossy(), "it is not UTF-8"))?;
    let variables = variables()?;
    let given = match given::read(&arguments, &variables) {
        Ok(Asked::Help) => return print(help(), Exit::Done),
        Ok(Asked::Version) => return print(version(), Exit::Done),
        Ok(Asked::Serve(given)) => given,
        Err(failure) => {
            // As in etcd, only a malformed command line is reported as plain text.
            let flags = given::command_line(&arguments)?.unwrap_or_default();
            return Log::of(&flags).fail(failure);
        }
    };
    let mut log = Log::of(&given);
    run_member(given, variables, features, &mut log).or_else(|failure| log.fail(failure))
}

fn run_member(
    mut given: Given,
    variables: BTreeMap<String, String>,
    features: Features,
    log: &mut Log,
) -> Result<Exit, Failure> {
    let data_dir = DataDir::read(&mut given)?;
    let translation = translate::translate(&given, &variables, data_dir.stored.as_ref())?;

    let arguments: Vec<OsString> = translation
        .arguments
        .into_iter()
        .map(OsString::from)
        .collect();
    let mut config = flags::resolve(&features.serve_flags(), &arguments, Variables::Read)?;
    let needs_takeover = data_dir.needs_takeover();
    data_dir.configure(&mut config, &given, translation.start);
    config.node.name = Some(translate::name(&given).to_owned());
    config.ports = translation.ports;
    log.start(&given, &config)?;
    if restart::is_first_process() {
        for note in translation.notes {
            warn!("{note}");
        }
    }
    for certificate in &translation.self_signed {
        certificate.provide()?;
    }
    let rules = MemberRules {
        is_strict: given.text("strict-reconfig-check") != Some("false"),
        forces: given.is_on("force-new-cluster"),
    };
    config.extensions.insert(rules);
    if !needs_takeover && restart::is_first_process() {
        if rules.forces {
            force::before_start(&config)?;
        } else {
            force::adopt_copy(&config)?;
        }
    }
    calamus_host::serve::run(config, features, FaultGate::Shut)?;
    Ok(Exit::Done)
}

/// The variables of etcd and of Calamus.
fn variables() -> Result<BTreeMap<String, String>, Failure> {
    let mut variables = BTreeMap::new();
    for (name, value) in std::env::vars_os() {
        let name = name.to_string_lossy().into_owned();
        match value.into_string() {
            Ok(value) if name.starts_with("ETCD_") || name.starts_with("CALAMUS_") => {
                variables.insert(name, value);
            }
            Err(_) if name.starts_with("ETCD_") => {
                return Err(given::invalid(&name, "it is not UTF-8"));
            }
            _ => {}
        }
    }
    Ok(variables)
}

/// The four lines of `etcd --version`. Tools take the version from the first.
fn version() -> String {
    let commit = option_env!("CALAMUS_COMMIT").unwrap_or("unknown");
    let architecture = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    let lines = [
        format!("etcd Version: {}", calamus_etcd::VERSION),
        format!("Git SHA: {commit}"),
        format!(
            "Go Version: none, this is Calamus {}",
            env!("CARGO_PKG_VERSION")
        ),
        format!("Go OS/Arch: {}/{architecture}", std::env::consts::OS),
    ];
    lines.join("\n") + "\n"
}

fn help() -> String {
    let mut text = INTRODUCTION.to_owned();
    let mut previous = String::new();
    for group in GROUPS {
        let heading = match group.fate {
            Fate::Translated => "Translated".to_owned(),
            Fate::Meaningless(why) => format!("Without meaning here; {why}"),
            Fate::Refused {
                harmless: [], why, ..
            } => format!("Refused; {why}"),
            Fate::Refused { harmless, why, .. } => {
                format!("Refused unless `{}`; {why}", harmless.join("` or `"))
            }
        };
        if heading != previous {
            text += &format!("\n{heading}:\n");
        }
        for (name, _) in group.flags {
            let alias = if ALSO_EXPERIMENTAL.contains(name) {
                format!(", --experimental-{name}")
            } else {
                String::new()
            };
            text += &format!("  --{name}{alias}\n");
        }
        previous = heading;
    }
    text
}
