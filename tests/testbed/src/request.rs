//! The commands and their fields. `README.md` says what each does.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::Deserialize;

#[derive(Deserialize)]
#[serde(tag = "command", rename_all = "snake_case", deny_unknown_fields)]
pub enum Request {
    Folder {},
    Keep {},
    Address {},

    Form(Shape),
    Standby { name: String },
    Restart(Restart),
    Leader {},
    Recover { name: String },
    Finish {},

    Start(Start),
    Check { name: String },
    Kill { name: String },
    Freeze { name: String },
    Thaw { name: String },
    Stop { names: Vec<String>, signal: Stop },
    Compare { directories: Vec<PathBuf> },

    Relay(Relay),
    Cut(Links),
    Heal(Links),

    Proxy { target: String },
    Connections { proxy: String, action: Action },
}

/// The cluster to form.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Shape {
    pub program: PathBuf,
    pub nodes: usize,
    #[serde(default)]
    pub replicas: usize,
    #[serde(default)]
    pub tls: bool,
    #[serde(default)]
    pub environment: BTreeMap<String, String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Restart {
    pub name: String,
    /// For this start only.
    #[serde(default)]
    pub flags: Vec<String>,
}

/// A process whose command line the caller writes.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Start {
    pub name: String,
    pub program: PathBuf,
    #[serde(default)]
    pub arguments: Vec<String>,
    #[serde(default)]
    pub environment: BTreeMap<String, String>,
}

/// The signals that shut a node down.
#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stop {
    /// A leader first transfers its leadership.
    Term,
    /// It does not, so the shutdown appends no entry.
    Usr1,
}

/// The process `name` listens on `target`, and its peers know only `address`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Relay {
    pub name: String,
    pub address: String,
    pub target: String,
}

/// The direction from each process of `from` to each of `to`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Links {
    pub from: Vec<String>,
    pub to: Vec<String>,
}

/// What a proxy does with its connections.
#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    Pass,
    Hold,
    Refuse,
    Reset,
}
