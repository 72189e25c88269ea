//! Backups: the service `Backup`, the schedule, and the commands `backup` and `restore`.
//!
//! | file | job |
//! | --- | --- |
//! | `service`, `seed_stream` | the gRPC service |
//! | `runs` | executes backups (*runs*), one at a time for each target, and keeps their status |
//! | `job` | one backup, with the checks that need the cluster |
//! | `location` | compares what the locations hold with what they should hold |
//! | `site` | what the backups of one database need from its node |
//! | `listings` | lists targets for callers, so that a hung one holds up no other |
//! | `schedule` | decides when a scheduled backup is due, and which node takes it |
//! | `hold` | pins the journal for the next backup |
//! | `share` | limits what all named databases of a node do at once |
//! | `report` | the metrics, and the backups' part of the status |
//! | `command`, `restore` | the commands |
//! | `restore_all` | restores the named databases together with `default` |
//! | `restore_failure` | explains a failed restore |
//! | `coverage` | names the databases of a backed-up catalog that a command has not covered |
//!
//! [`calamus_host::backups`] opens the directories and buckets. [`calamus_engine::backup`]
//! describes the backups themselves, and why a restore is correct.

mod command;
mod coverage;
mod hold;
mod job;
mod listings;
mod location;
mod report;
mod restore;
mod restore_all;
mod restore_failure;
mod restored_node;
#[cfg(test)]
mod rig_test;
pub mod runs;
pub mod schedule;
mod seed_stream;
mod service;
mod share;
mod site;

use std::sync::Arc;
use std::time::Duration;

use calamus_engine::replica::Engine;
use calamus_host::access::calls::Need::Right;
use calamus_host::access::calls::{Call, call};
use calamus_host::backups::targets::Targets;
use calamus_host::config::ServeConfig;
use calamus_host::console_page;
use calamus_host::database::Database;
use calamus_host::database::console::ConsolePage;
use calamus_host::failure::Failure;
use calamus_host::feature::{Feature, Features, Outcome, Running, chosen};
use calamus_proto::MAX_MESSAGE_BYTES;
use calamus_proto::v1::Privilege::Backup;
use calamus_proto::v1::backup_server::BackupServer;
use clap::{ArgMatches, Command, Subcommand};

use self::hold::JournalHold;
use self::report::BackupReport;
use self::runs::Runs;
use self::service::BackupService;
use self::site::Site;

/// Creates the feature.
pub fn feature() -> Box<dyn Feature> {
    Box::new(Backups::default())
}

/// Creates the feature with runs that the caller observes and ends.
pub fn feature_with(runs: Runs) -> Box<dyn Feature> {
    Box::new(Backups {
        runs: Some(runs),
        holds: Vec::new(),
    })
}

/// How long a backup may take to save its progress at shutdown.
const STOP_LIMIT: Duration = Duration::from_secs(2);

static CALLS: &[Call] = &[
    call("/calamus.v1.Backup/Run", Right(Backup))
        .for_operators()
        .stream()
        .reads()
        .audited(),
    call("/calamus.v1.Backup/Stream", Right(Backup))
        .stream()
        .reads()
        .audited(),
    call("/calamus.v1.Backup/List", Right(Backup))
        .for_operators()
        .audited(),
    call("/calamus.v1.Backup/DescribeBackups", Right(Backup))
        .for_operators()
        .audited(),
    call("/calamus.v1.Backup/Status", Right(Backup))
        .for_operators()
        .audited(),
];

#[derive(Subcommand)]
enum Commands {
    Backup(Box<command::BackupArgs>),
    Restore(Box<restore::RestoreArgs>),
}

#[derive(Default)]
struct Backups {
    runs: Option<Runs>,
    holds: Vec<JournalHold>,
}

impl Feature for Backups {
    fn calls(&self) -> &'static [Call] {
        CALLS
    }

    fn commands(&self, program: Command) -> Command {
        Commands::augment_subcommands(program)
    }

    fn run_command(&self, given: &ArgMatches, _: Features) -> Option<Outcome> {
        let outcome = match chosen(given)? {
            Commands::Backup(args) => command::run(*args),
            Commands::Restore(args) => restore::run(&args),
        };
        Some(outcome)
    }

    fn console_page(&self) -> Option<ConsolePage> {
        Some(console_page!["backups"])
    }

    fn before_start(&mut self, engine: &Engine, config: &ServeConfig, targets: &Targets) {
        self.holds = hold::begin(engine, targets, hold_bytes(config));
    }

    fn start(
        self: Box<Self>,
        database: &Arc<Database>,
        running: &mut Running,
    ) -> Result<(), Failure> {
        let runs = self.runs.unwrap_or_else(|| Runs::of(database));
        let service = BackupService::new(Site::of(database), database.access.clone(), runs.clone());
        running.serve(BackupServer::new(service).max_encoding_message_size(MAX_MESSAGE_BYTES));
        running.report(BackupReport { runs: runs.clone() });
        if !database.node.is_replica() {
            running.run(keep_schedule(database.clone(), runs.clone()));
        }
        running.run(keep_holds(database.clone(), self.holds, runs.clone()));
        // A backup must save its progress before the journal that it reads is closed.
        running.before_stop(async move {
            let _ = tokio::task::spawn_blocking(move || runs.end(STOP_LIMIT)).await;
        });
        Ok(())
    }
}

async fn keep_schedule(database: Arc<Database>, runs: Runs) -> ! {
    let site = Site::of(&database);
    schedule::keep_current(&site, &database.config.dir, &runs, &database.host.ages).await
}

async fn keep_holds(database: Arc<Database>, holds: Vec<JournalHold>, runs: Runs) -> ! {
    let site = Site::of(&database);
    hold::keep(holds, &site, hold_bytes(&database.config), runs.share()).await
}

fn hold_bytes(config: &ServeConfig) -> u64 {
    u64::from(config.seed_hold_mib) << 20
}
