//! etcd's API on a node of Calamus, and the command `etcd`.
//!
//! The crate `calamus-etcd` in `api/` is the API itself: its layer, its services and its snapshot
//! files. This crate connects it to the host.
//!
//! | file | job |
//! | --- | --- |
//! | `calls`, `dialect`, `visit` | the calls, and how the port admits and ends them |
//! | `auth`, `accounts`, `roles` | etcd's users, roles and permissions as those of Calamus |
//! | `passwords`, `tokens`, `retired` | etcd's password hashes, and tokens that live while they are used |
//! | `members`, `node_host` | changes of the membership, and what else the services ask of the node |
//! | `member_rules`, `force` | under etcd's flags: the exit after a removal, and `--force-new-cluster` |
//! | `flags`, `options`, `urls` | the settings |
//! | `web` | the rules for browsers |
//! | `routes` | the URLs that a named database gives to clients |
//! | `metrics`, `work_metrics` | the metrics under etcd's names |
//! | `ready` | the lines of the log that scripts wait for |
//! | `directory`, `takeover` | a data directory of etcd, and a start on one |
//! | `pair_limits` | the pairs that are too long to take over or import |
//! | `serve` | `calamus etcd serve`: a node by etcd's own flags |
//! | `command` | `calamus etcd import` and `export` |

mod accounts;
mod auth;
mod calls;
mod command;
mod dialect;
mod directory;
mod flags;
mod force;
mod lease_room;
mod member_rules;
mod members;
mod metrics;
mod node_host;
mod options;
mod pair_limits;
mod passwords;
mod ready;
mod retired;
mod roles;
mod routes;
mod serve;
mod takeover;
mod tokens;
mod urls;
mod visit;
mod web;
mod work_metrics;

use std::sync::Arc;

use calamus_etcd::{Etcd, EtcdLayer, LeaderCounts};
use calamus_host::access::calls::Call;
use calamus_host::access::policy;
use calamus_host::config::ServeConfig;
use calamus_host::database::Database;
use calamus_host::failure::Failure;
use calamus_host::feature::{Feature, Features, Outcome, Running, chosen};
use calamus_proto::etcd::etcdserverpb::auth_server::AuthServer;
use calamus_replication::Node;
use calamus_replication::layer::{Layers, StateKind};
use clap::{ArgMatches, Args, Command, Subcommand};
use tokio::task::JoinSet;
use tracing::Instrument;

use self::auth::EtcdAuth;
use self::calls::CALLS;
use self::dialect::EtcdDialect;
use self::flags::EtcdConfig;
use self::metrics::EtcdReport;
use self::node_host::NodeHost;
use self::routes::Routes;
use self::tokens::Tokens;
use self::web::WebRules;

/// Creates the feature.
pub fn feature() -> Box<dyn Feature> {
    Box::new(EtcdFeature::default())
}

#[derive(Subcommand)]
enum Commands {
    /// Run in place of etcd, and move data from etcd or back.
    #[command(subcommand)]
    Etcd(Box<command::EtcdCommand>),
}

#[derive(Default)]
struct EtcdFeature {
    leader_counts: Arc<LeaderCounts>,
}

impl Feature for EtcdFeature {
    fn calls(&self) -> &'static [Call] {
        CALLS
    }

    fn state(&self) -> &'static [StateKind] {
        calamus_etcd::STATE_KINDS
    }

    fn commands(&self, program: Command) -> Command {
        Commands::augment_subcommands(program)
    }

    fn run_command(&self, given: &ArgMatches, features: Features) -> Option<Outcome> {
        let outcome = match chosen(given)? {
            Commands::Etcd(command) => command::run(*command, features),
        };
        Some(outcome)
    }

    fn run_foreign_command(&self, features: Features) -> Option<Outcome> {
        Some(serve::run(serve::arguments()?, features))
    }

    fn flags(&self, serve: Command) -> Command {
        WebRules::augment_args(EtcdConfig::augment_args(serve))
    }

    fn check(&self, config: &ServeConfig) -> Result<(), Failure> {
        takeover::refuse_without_flags(config)?;
        takeover::check(config)
    }

    /// Every node has the layer, so that leases expire and other nodes' clients are served whichever
    /// node leads.
    fn layers(&self, layers: Layers, config: &ServeConfig) -> Layers {
        let flags: EtcdConfig = config.flags();
        let layer = EtcdLayer::new(flags.etcd_retention, (policy::TREE, policy::KEY));
        let layer = layer.with_counts(self.leader_counts.clone());
        layers.with(layer.with_deltas(flags.etcd_deltas))
    }

    fn start(
        self: Box<Self>,
        database: &Arc<Database>,
        running: &mut Running,
    ) -> Result<(), Failure> {
        let Database {
            node,
            access,
            config,
            ..
        } = &**database;
        // The flags give ports to one database, and the catalog routes to the others.
        let is_on = if database.holds_catalog() {
            options::log_sockets(database);
            config.etcd.is_on()
        } else {
            config.etcd.is_on_for_named()
        };
        if !is_on {
            return Ok(());
        }
        let flags: EtcdConfig = config.flags();
        let host = Arc::new(NodeHost {
            access: access.clone(),
            routes: Routes::of(database),
            host: database.host.clone(),
            reads: database.reads.clone(),
            leases: lease_room::LeaseRoom::new(database.host.clone()),
        });
        let options = options::options_of(database, &flags);
        let is_named = options.is_named;
        let etcd = Etcd::new(node, host, options);

        running.serve_routes(|routes| etcd.add_to(routes));
        running.add_shortcut(etcd.kv_server());
        running.serve(AuthServer::new(EtcdAuth {
            etcd: etcd.clone(),
            access: access.clone(),
        }));
        let tokens = Arc::new(Tokens::of(database));
        running.speak(EtcdDialect {
            tokens: tokens.clone(),
            etcd: etcd.clone(),
            access: access.clone(),
            // These flags speak of the ports of the catalog's database.
            web: if is_named {
                WebRules::default()
            } else {
                config.flags()
            },
            has_v2: config.etcd.etcd_v2,
            answers_plain_probes: flags.etcd_probes,
        });
        running.report(EtcdReport {
            etcd: etcd.clone(),
            leader_counts: self.leader_counts,
        });
        running.run(async move { tokens.keep_stored().await });
        takeover::start(database, &etcd, running)?;
        running.run(keep_current(etcd.clone()));
        // The catalog decides a named database's URLs and members. Only its own database stands
        // for the process and the cluster.
        if is_named {
            running.run(routes::keep_published(database.clone(), etcd));
            return Ok(());
        }
        if config.initial_cluster.is_some() {
            running.run(ready::announce(database.clone(), etcd));
        }
        running.run(ping_members(node.clone()));
        member_rules::start(database, running);
        Ok(())
    }
}

/// Runs etcd's background work in a task of its own, so that a commit does not wake all other
/// background work.
async fn keep_current(etcd: Etcd) -> ! {
    let mut task = JoinSet::new();
    task.spawn(async move { etcd.run().await }.in_current_span());
    match task.join_next().await.expect("it was spawned") {
        Ok(never) => never,
        Err(error) => std::panic::resume_unwind(error.into_panic()),
    }
}

/// etcd's metrics have the round trips to the peers, and a change of the members asks who answers.
async fn ping_members(node: Node) -> ! {
    node.ping_members().await
}
