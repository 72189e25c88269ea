//! `calamus config check|show|log`

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use calamus_proto::v1::monitor_client::MonitorClient;
use calamus_proto::v1::{SetLogFilterRequest, Setting, SettingsRequest};
use clap::{Args, Subcommand};
use serde_json::json;
use tonic::{Code, Status};

use super::common::print;
use super::credentials::{CHECK_CREDENTIALS, CredentialFlags};
use super::data::bytes::escape;
use super::{Endpoint, Exit, Failure, block_on, table};
use crate::access::certificates;
use crate::config::file::ConfigFile;
use crate::config::flags::{self, Variables};
use crate::peer;

const TIMEOUT: Duration = Duration::from_secs(5);

/// Check a configuration file, show the settings of a node, or change what it logs.
#[derive(Debug, Args)]
pub struct ConfigArgs {
    #[command(subcommand)]
    command: ConfigCommand,
}

#[derive(Debug, Subcommand)]
enum ConfigCommand {
    /// Check a file, with the keys and certificates that it names. Exits with 1 and names the cause
    /// if a node would refuse it.
    Check {
        /// The configuration file.
        file: PathBuf,
    },
    /// Show each setting, and where its value comes from: of a running node, or as `calamus serve`
    /// would take it here.
    Show {
        /// Ask this running node.
        #[arg(long, value_name = "HOST:PORT", conflicts_with_all = ["config", "flags"])]
        node: Option<Endpoint>,
        /// The configuration file.
        #[arg(long, value_name = "FILE")]
        config: Option<PathBuf>,
        /// Print JSON.
        #[arg(long)]
        json: bool,
        /// Further flags of `calamus serve`.
        #[arg(last = true)]
        flags: Vec<OsString>,
        #[command(flatten)]
        credentials: CredentialFlags,
    },
    /// Change what a running node logs, until its next reload or start.
    Log {
        /// A filter, such as `debug` or `warn,calamus_replication=debug`.
        filter: String,
        /// The node.
        #[arg(long, value_name = "HOST:PORT")]
        node: Endpoint,
        #[command(flatten)]
        credentials: CredentialFlags,
    },
}

pub fn run(args: ConfigArgs) -> Result<Exit, Failure> {
    match args.command {
        ConfigCommand::Check { file } => check(&file),
        ConfigCommand::Show {
            node: Some(node),
            json,
            credentials,
            ..
        } => {
            credentials.apply()?;
            let send =
                |channel, request| async { MonitorClient::new(channel).settings(request).await };
            let answer = block_on(peer::call_on(
                node.as_str(),
                TIMEOUT,
                SettingsRequest {},
                send,
            ));
            show(
                &answer
                    .map_err(|error| failed(format!("cannot get the settings of {node}"), &error))?
                    .settings,
                json,
            )
        }
        ConfigCommand::Show {
            node: None,
            config,
            json,
            flags,
            ..
        } => {
            let file = config
                .into_iter()
                .flat_map(|file| ["--config".into(), file.into()]);
            show(
                &flags::resolve(&file.chain(flags).collect::<Vec<_>>(), Variables::Read)?.settings,
                json,
            )
        }
        ConfigCommand::Log {
            filter,
            node,
            credentials,
        } => {
            credentials.apply()?;
            let send = |channel, request| async {
                MonitorClient::new(channel).set_log_filter(request).await
            };
            let answer = block_on(peer::call_on(
                node.as_str(),
                TIMEOUT,
                SetLogFilterRequest {
                    filter: filter.clone(),
                },
                send,
            ));
            let previous = answer
                .map_err(|error| failed(format!("cannot change the log of {node}"), &error))?
                .previous;
            print(
                format!("{node} now logs `{filter}`; it logged `{previous}`\n"),
                Exit::Done,
            )
        }
    }
}

fn check(file: &Path) -> Result<Exit, Failure> {
    let config = flags::resolve(&["--config".into(), file.into()], Variables::Ignore)?;
    // The checks that concern several settings, or other files.
    let check_together = || {
        config.space()?;
        config.reach()?;
        config.file.iter().try_for_each(ConfigFile::check_keys)?;
        for (name, plan) in config
            .file
            .as_ref()
            .map(ConfigFile::targets)
            .unwrap_or_default()
            .scheduled()
        {
            if let Some(missing) = plan.care.test_dir.as_ref().filter(|dir| !dir.is_dir()) {
                let why = format!("{} is not a directory", missing.display());
                return Err(Failure::new(
                    format!("the target `{name}` cannot be tested"),
                    why,
                    "create it",
                ));
            }
        }
        certificates::load(&config).map(drop)
    };
    check_together().map_err(|failure| {
        let text = failure.to_string();
        let line_if_named = |Setting {
                                 name,
                                 value,
                                 source,
                             }: &Setting| {
            let is_named = text.contains(&format!("--{}", name.replace('_', "-")))
                || value.starts_with('/') && text.contains(value);
            source
                .strip_prefix("file, ")
                .filter(|_| is_named)
                .map(|line| format!(", {line} ({name})"))
        };
        let lines: String = config.settings.iter().filter_map(line_if_named).collect();
        let what = format!("{}{lines}: {}", file.display(), failure.what);
        Failure {
            what,
            exit: Exit::Failed,
            ..failure
        }
    })?;
    print(format!("{} is valid\n", file.display()), Exit::Done)
}

fn show(settings: &[Setting], json: bool) -> Result<Exit, Failure> {
    if json {
        let entry = |one: &Setting| {
            (
                one.name.clone(),
                json!({ "value": one.value, "source": one.source }),
            )
        };
        return print(
            format!(
                "{:#}\n",
                serde_json::Value::from_iter(settings.iter().map(entry))
            ),
            Exit::Done,
        );
    }
    let mut rows = table::new(&["setting", "value", "from"]);
    for Setting {
        name,
        value,
        source,
    } in settings
    {
        rows.add_row(
            [
                name.as_str(),
                if value.is_empty() { "-" } else { value },
                source,
            ]
            .map(|text| escape(text.as_bytes())),
        );
    }
    print(format!("{}\n", rows.trim_fmt()), Exit::Done)
}

fn failed(what: String, error: &Status) -> Failure {
    match error.code() {
        Code::Unimplemented => Failure::new(what, "this node runs version 0.1.0", "upgrade it"),
        _ if peer::is_refusal(error) => Failure::new(what, error.message(), CHECK_CREDENTIALS),
        _ if peer::may_pass(error) => {
            Failure::new(what, error.message(), "name a running node with --node")
        }
        _ => Failure::new(
            what,
            error.message(),
            super::unreachable::advice(error.message(), ""),
        ),
    }
}
