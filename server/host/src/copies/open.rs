//! Opens a copy: its engine, its consensus, its features and the way of its requests.

use std::convert::Infallible;
use std::sync::Arc;

use calamus_engine::replica::Engine;
use calamus_replication::{Node, NodeError};
use futures::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::Instant;

use super::Copies;
use super::copy::{Files, LocalCopy, Open};
use super::incarnations::group_id;
use super::jobs::{Problem, blocking};
use crate::catalog::{Entry, EntryRules};
use crate::config::ServeConfig;
use crate::config::databases::Named;
use crate::config::overrides::CopyStep;
use crate::database::Database;
use crate::feature::{Assembled, Feature, calls_of, console_of};
use crate::peer::Peers;
use crate::places::targets::Targets;
use crate::port::admission::Port;
use crate::port::drain::Drain;
use crate::port::health::Health;
use crate::port::router::Router;
use crate::port::stack;
use crate::seeding::SeedPreference;
use crate::startup::{consensus, open_error};

/// What the task of an open copy holds.
pub(super) struct Running {
    pub open: Arc<Open>,
    pub drain: Drain,
    pub health: Health,
    pub targets: watch::Sender<Targets>,
    pub tasks: Vec<BoxFuture<'static, Infallible>>,
    pub last_work: Vec<BoxFuture<'static, ()>>,
}

impl Copies {
    /// Opens the files, and notes if they are damaged. `None` if there are none. It blocks.
    pub(super) fn open_engine(&self, copy: &LocalCopy) -> Result<Option<Engine>, Problem> {
        if !copy.folder.has_database()? {
            return Ok(None);
        }
        match self.commons.open(&copy.folder.path) {
            Ok((engine, _)) => Ok(Some(engine)),
            Err(error) => {
                if open_error::is_damage(&error) {
                    copy.facts.lock().files = Files::Damaged(error.to_string());
                }
                Err(error.into())
            }
        }
    }

    /// Opens the files if they are those that `entry` lists, and no later drop is recorded.
    fn open_listed(&self, copy: &LocalCopy, entry: &Entry) -> Result<Engine, Problem> {
        let listed = entry.holder(&self.this.name).map(|holder| holder.raft_id);
        let engine = match self.open_engine(copy)? {
            Some(engine) if Some(engine.identity().raft_id.0) == listed => engine,
            _ => {
                copy.facts.lock().files = Files::Unlisted;
                return Err("its files are missing, or the catalog does not list them".into());
            }
        };
        if copy.folder.confirmed_drops()? > entry.drops {
            return Err("it was dropped, and this node's catalog does not know that; if the catalog was restored from a backup, remove the files `dropped-*` in its folder".into());
        }

        if engine.identity().advertise != self.this.advertise {
            engine.set_addresses(&self.this.listen, &self.this.advertise)?;
        }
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

    pub(super) fn targets_of(&self, entry: &Entry) -> Targets {
        self.default
            .targets
            .borrow()
            .for_database(&entry.backup_folder())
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
        self.passed(CopyStep::FilesOpened);

        let mut config = self.default.config.clone();
        config.node.dir.clone_from(&copy.folder.path);
        config.named = Some(Named {
            name: entry.name.clone(),
            id: entry.id.clone(),
        });
        config.peers = self.peers_of(entry);
        let mut features = self.features.create();
        let targets = self.targets_of(entry);
        let layers = crate::feature::layers_of(&mut features, &engine, &config, &targets);

        let clock = self.default.node.wall_clock().clone();
        let mut options =
            consensus::options(&config, clock, Vec::new()).map_err(|failure| failure.why)?;
        let group = copy.group.with_id(&group_id(&entry.id, entry.incarnation));
        options.reach = options.reach.in_group(group);
        let node = match Node::start_with_layers(engine.clone(), options, layers).await {
            Ok(node) => node,
            Err(error) => {
                if matches!(error, NodeError::RolledBack(_)) {
                    copy.facts.lock().files = Files::RolledBack(error.to_string());
                }
                tokio::task::spawn_blocking(move || engine.close()).await?;
                return Err(error.into());
            }
        };
        set_quota(&node, entry);

        let running = self.assemble(&node, entry, config, features).await;
        if running.is_err() {
            node.shutdown(false).await?;
        }
        running
    }

    async fn assemble(
        &self,
        node: &Node,
        entry: &Entry,
        config: ServeConfig,
        features: Vec<Box<dyn Feature>>,
    ) -> Result<Running, Problem> {
        let default = &self.default;
        let relay = consensus::relay_of(node, None, &config, &self.disk);
        let access = default
            .access
            .for_database(node, &entry.name, &config.security);
        let targets = watch::Sender::new(self.targets_of(entry));
        let seeding =
            SeedPreference::following(self.disk.clone(), &config.dir, targets.subscribe());
        let database = Database::new(
            default.host.clone(),
            access,
            config,
            targets.subscribe(),
            seeding,
            calls_of(&features),
            console_of(&features),
        );
        database.set_relay(relay);
        database.set_monitoring(&default.monitoring());
        let assembled = Assembled::start(&database, features)
            .await
            .map_err(|failure| failure.to_string())?;

        let router = Router::new(assembled.shortcuts, assembled.routes);
        let limits = self.limits.with_other_users();
        let drain = Drain::default();
        let open = Open {
            own: stack(&database, &router, &limits, &drain, Port::Own),
            foreign: stack(&database, &router, &limits, &drain, Port::ForNamed),
            database,
            since: Instant::now(),
            incarnation: entry.incarnation,
            is_ready: watch::Sender::new(false),
            calls: Arc::default(),
        };
        Ok(Running {
            open: Arc::new(open),
            drain,
            health: assembled.health,
            targets,
            tasks: assembled.tasks,
            last_work: assembled.last_work,
        })
    }
}

pub(super) fn set_quota(node: &Node, entry: &Entry) {
    let quota = entry.quota.unwrap_or_default();
    node.set_quota(quota.max_bytes, quota.max_writes_per_second);
}
