//! SIGHUP: reads the configuration file again, and takes up what can change while the node runs.
//!
//! A file with any error changes nothing. Certificates need no signal: see
//! `access/certificates.rs`.

use calamus_disk::RealDisk;
use calamus_proto::v1::Setting;
use tokio::sync::{Notify, watch};
use tracing::{error, info, warn};

use crate::access::protections::Protections;
use crate::backups::targets::Targets;
use crate::config::ServeConfig;
use crate::config::file::ConfigFile;
use crate::config::flags::{self, Variables};
use crate::database::Database;
use crate::failure::Failure;
use crate::feature::Features;
use crate::process::log;

fn is_reloadable(setting: &Setting) -> bool {
    ["log", "slow_ms", "no_metrics", "drop_protection"].contains(&setting.name.as_str())
        || setting.name.starts_with("backup.")
}

/// Puts the settings of a starting node into force.
pub fn apply_at_start(database: &Database) {
    let config = &database.config;
    database.set_monitoring(&config.monitoring);

    let identity = database.node.engine().identity();
    for (name, stored) in [
        ("name", identity.name),
        ("listen", identity.listen),
        ("advertise", identity.advertise),
    ] {
        let differs = |setting: &Setting| setting.name == name && setting.value != stored;
        if config.settings.iter().any(differs) {
            database.note_setting(name, &stored, "the node's directory");
        }
    }
}

/// The background task that reloads on each signal.
pub async fn on_signal(
    signal: &Notify,
    database: &Database,
    features: Features,
    targets: &watch::Sender<Targets>,
) -> ! {
    let started = &database.config;
    loop {
        signal.notified().await;
        let source = started.clone();
        match tokio::task::spawn_blocking(move || read_again(source, features)).await {
            Ok(Ok(config)) => take_up(&config, started, database, targets),
            Ok(Err(Failure {
                what, why, next, ..
            })) => error!(why, next, "nothing was reloaded: {what}"),
            Err(panic) => error!(%panic, "nothing was reloaded"),
        }
    }
}

fn read_again(mut config: ServeConfig, features: Features) -> Result<ServeConfig, Failure> {
    let dir = config.dir.clone();
    // A pipe is empty the second time, and that would remove all targets.
    if let Some(path) = &config.config
        && path.exists()
        && !path.is_file()
    {
        return Err(Failure::new(
            format!("{} cannot be read again", path.display()),
            "it is not a regular file",
            "",
        ));
    }

    let declared = features.serve_flags();
    match &config.arguments {
        Some(arguments) => config = flags::resolve(&declared, arguments, Variables::Read)?,
        None => config.file = Some(ConfigFile::read(&declared, config.config.as_deref())?),
    }
    if let Some(file) = &config.file {
        file.check_keys()?;
    }
    // The directory of a running node does not change.
    config.node.dir = dir;
    let disk = RealDisk::new();
    let protections = Protections::check_reload(&disk, &config, &targets_of(&config))?;
    protections.remember(&disk, &config)?;
    Ok(config)
}

fn targets_of(config: &ServeConfig) -> Targets {
    config
        .file
        .as_ref()
        .map(ConfigFile::targets)
        .unwrap_or_default()
}

fn take_up(
    config: &ServeConfig,
    started: &ServeConfig,
    database: &Database,
    targets: &watch::Sender<Targets>,
) {
    database.set_monitoring(&config.monitoring);
    if let Some(named) = database.host.named() {
        for open in named.open_databases() {
            open.set_monitoring(&config.monitoring);
        }
    }
    if let Ok(filter) = log::parse_filter(&config.log) {
        log::replace_filter(filter);
    }
    let new_targets = started.replica.own_targets(targets_of(config));
    if *targets.borrow() != new_targets {
        targets.send_replace(new_targets);
    }

    let mut settings = database.settings.lock();
    settings.retain(|setting| !setting.name.starts_with("backup."));
    let reloaded = config.settings.iter().filter(|new| is_reloadable(new));
    for new in reloaded {
        match settings.iter_mut().find(|old| old.name == new.name) {
            Some(old) => old.clone_from(new),
            None => settings.push(new.clone()),
        }
    }

    let is_as_started = |new: &Setting| {
        started
            .settings
            .iter()
            .any(|old| old.name == new.name && old.value == new.value)
    };
    let waiting = config
        .settings
        .iter()
        .filter(|new| !is_reloadable(new) && !is_as_started(new));
    let names: Vec<_> = waiting.map(|setting| setting.name.as_str()).collect();
    match &names[..] {
        [] => info!("the configuration was reloaded"),
        names => warn!(
            settings = names.join(", "),
            "the configuration was reloaded, but some changes need a restart"
        ),
    }
}
