//! Opens a copy: its files, its database (`launch/`), its features and the way of its requests.

use std::sync::Arc;

use calamus_disk::FailPoints;
use calamus_engine::replica::Engine;
use calamus_replication::{Node, NodeError};
use futures::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::Instant;

use super::Copies;
use super::copy::{LocalCopy, Open};
use super::incarnations::group_id;
use super::jobs::{Problem, blocking};
use super::run::note_opening;
use super::state::Files;
use crate::backups::targets::Targets;
use crate::catalog::{Entry, EntryRules};
use crate::config::ServeConfig;
use crate::config::databases::Named;
use crate::config::overrides::CopyStep;
use crate::feature::{Assembled, Feature};
use crate::launch::{Launch, LaunchError, Launched};
use crate::peer::Peers;
use crate::port::drain::Drain;
use crate::port::entrance::Port;
use crate::port::health::Health;
use crate::port::router::Router;
use crate::port::stack;
use crate::startup::open_error;

/// What the task of an open copy holds.
pub(super) struct Running {
    pub open: Arc<Open>,
    pub drain: Drain,
    pub health: Health,
    pub targets: watch::Sender<Targets>,
    pub tasks: Vec<BoxFuture<'static, !>>,
    pub last_work: Vec<BoxFuture<'static, ()>>,
}

impl Copies {
    /// Opens the files, and notes if they are damaged. `None` if there are none. It blocks.
    pub(super) fn open_engine(&self, copy: &LocalCopy) -> Result<Option<Engine>, Problem> {
        if !copy.folder.has_database()? {
            return Ok(None);
        }
        match self.shared.open(&copy.folder.path) {
            Ok((engine, _)) => Ok(Some(engine)),
            Err(error) => {
                if open_error::is_damage(&error) {
                    copy.state().set_files(Files::Damaged(error.to_string()));
                }
                Err(error.into())
            }
        }
    }

    /// Opens the files if they are those that `entry` lists, and no later drop is recorded.
    pub(super) fn open_listed(&self, copy: &LocalCopy, entry: &Entry) -> Result<Engine, Problem> {
        let listed = entry.holder(&self.this.name).map(|holder| holder.raft_id);
        let engine = match self.open_engine(copy)? {
            Some(engine) if Some(engine.identity().raft_id.0) == listed => engine,
            _ => {
                copy.state().set_files(Files::Unlisted);
                return Err(Files::Unlisted.why_unusable().into());
            }
        };
        let ignores_drop = FailPoints::from_environment().is_set("copies.drop_record_ignored");
        if copy.folder.records()?.confirmed_drops > entry.drops && !ignores_drop {
            return Err("it was dropped, and this node's catalog does not know that; if the catalog was restored from a backup, remove the files `dropped-*` in its folder, and any folder `ID.dropped` beside it".into());
        }

        if engine.identity().advertise != self.this.advertise {
            engine.set_addresses(&self.this.listen, &self.this.advertise)?;
        }
        copy.folder.repair_role_of_holder()?;
        Ok(engine)
    }

    /// Calls the other copies of a database.
    pub(super) fn peers_of(&self, entry: &Entry) -> Peers {
        let dialer = self.default.node.dialer().clone();
        Peers::new(dialer.for_database(&entry.id).into())
    }

    pub(super) fn other_addresses(&self, entry: &Entry) -> Vec<String> {
        let others = entry
            .holders
            .iter()
            .filter(|holder| holder.node != self.this.name);
        others
            .filter_map(|holder| self.address_of(&holder.node))
            .collect()
    }

    /// The backups of a dropped database stay as they were, also while it runs for a repair.
    pub(super) fn targets_of(&self, entry: &Entry) -> Targets {
        let folder = entry.backup_folder();
        let targets = self.default.targets.borrow().for_database(&folder);
        if entry.is_under_repair() {
            return targets.without_plans();
        }
        targets
    }

    pub(super) async fn start(
        self: &Arc<Self>,
        copy: &Arc<LocalCopy>,
        entry: &Arc<Entry>,
    ) -> Result<Running, Problem> {
        self.enter_incarnation(copy, entry).await?;
        let open_files = {
            let copies = self.clone();
            let copy = copy.clone();
            let entry = entry.clone();
            move || copies.open_listed(&copy, &entry)
        };
        let engine = blocking(open_files).await?;
        if !FailPoints::from_environment().is_set("copies.opening_not_noted") {
            note_opening(copy).await;
        }
        self.passed(CopyStep::FilesOpened);

        let mut config = self.default.config.clone();
        config.node.dir.clone_from(&copy.folder.path);
        config.named = Some(Named {
            name: entry.name.clone(),
            id: entry.id.clone(),
        });
        config.peers = self.peers_of(entry);
        let default = &self.default;
        let launch = Launch {
            engine,
            config,
            targets: self.targets_of(entry),
            disk: self.disk.clone(),
            host: default.host.clone(),
            clock: default.node.wall_clock().clone(),
            members_at: Vec::new(),
            group: Some(copy.group.with_id(&group_id(&entry.id, entry.incarnation))),
        };
        let access_of = |node: &Node, config: &ServeConfig| {
            default
                .access
                .for_database(node, &entry.name, &config.security)
        };
        let mut features = self.features.create();
        let launched = launch.start(&mut features, access_of).await;
        let launched = launched.map_err(|error| note_failed_launch(copy, error))?;
        let node = launched.database.node.clone();
        copy.brake.attach(&node);
        set_quota(&node, entry);

        let running = self.start_features(launched, entry, features).await;
        let running = copy.brake.check().map_err(Problem::from).and(running);
        if running.is_err() {
            node.shutdown(false).await?;
        }
        running
    }

    async fn start_features(
        &self,
        launched: Launched,
        entry: &Entry,
        features: Vec<Box<dyn Feature>>,
    ) -> Result<Running, Problem> {
        let database = launched.database;
        database.set_monitoring(&self.default.monitoring());
        let assembled = Assembled::start(&database, features)
            .await
            .map_err(|failure| failure.to_string())?;

        let router = Router::new(assembled.shortcuts, assembled.routes);
        let limits = self.limits.for_database(&entry.id);
        let drain = Drain::default();
        let open = Open {
            own: stack(&database, &router, &limits, &drain, Port::Own),
            foreign: stack(&database, &router, &limits, &drain, Port::ForNamed),
            database,
            since: Instant::now(),
            incarnation: entry.incarnation,
            is_ready: watch::Sender::new(false),
        };
        Ok(Running {
            open: Arc::new(open),
            drain,
            health: assembled.health,
            targets: launched.set_targets,
            tasks: assembled.tasks,
            last_work: assembled.last_work,
        })
    }
}

/// Notes if another opening cannot help.
fn note_failed_launch(copy: &LocalCopy, error: LaunchError) -> Problem {
    match error {
        LaunchError::Settings(failure) => failure.into(),
        LaunchError::Consensus(error) => {
            if matches!(error, NodeError::RolledBack(_)) {
                copy.state().set_files(Files::RolledBack(error.to_string()));
            }
            error.into()
        }
    }
}

pub(super) fn set_quota(node: &Node, entry: &Entry) {
    let quota = entry.quota.unwrap_or_default();
    node.set_quota(quota.max_bytes, quota.max_writes_per_second);
}
