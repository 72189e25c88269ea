//! The start of a node, until its ports take calls.

use std::sync::Arc;

use calamus_disk::{Disk, file_system_limits};
use calamus_engine::replica::Engine;
use calamus_engine::small_file;
use calamus_relay::serve::ask_before_start;
use calamus_replication::{Node, NodeError};
use futures::future::BoxFuture;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tracing::{info, warn};

use super::reload;
use crate::access::ports::Ports;
use crate::access::protections::Protections;
use crate::access::{Access, Audit, certificates};
use crate::ages::AgeClock;
use crate::backups::targets::Targets;
use crate::config::ServeConfig;
use crate::config::faults::{self, FaultGate};
use crate::config::file::ConfigFile;
use crate::copies::{Copies, Switch};
use crate::database::{Database, ForeignPort, Host};
use crate::failure::Failure;
use crate::feature::{Assembled, Feature, Features, calls_of};
use crate::launch::{Launch, LaunchError, Launched};
use crate::peer::Peers;
use crate::peer::clock::AgreedClock;
use crate::port::connections::{self, Connections};
use crate::port::drain::Drain;
use crate::port::entrance::Port;
use crate::port::health::Health;
use crate::port::limits::Limits;
use crate::port::metrics_listener::{self, Probed};
use crate::port::router::Router;
use crate::port::{Servers, listeners};
use crate::process::{huge_pages, output};
use crate::service::read_pool::ReadPool;
use crate::sockets::Listener;
use crate::startup::first_start::FirstStart;
use crate::startup::{self, Opened, PID_FILE};

/// A node whose settings are checked, and whose directory is still untouched.
pub(super) struct Prepared {
    pub config: ServeConfig,
    pub disk: Arc<dyn Disk>,
    features: Vec<Box<dyn Feature>>,
    /// Each further database gets its own features from these.
    program: Features,
    targets: Targets,
    ports: Ports,
    audit: Audit,
    protections: Protections,
    connections: Arc<Connections>,
    probed: Arc<Probed>,
    foreign_sockets: Vec<(Listener, ForeignPort)>,
}

/// A node that takes calls.
pub(super) struct Started {
    pub servers: Servers,
    /// `None` on a plain replica.
    pub copies: Option<Arc<Copies>>,
    /// The task of each port.
    pub serving: Vec<JoinHandle<()>>,
    pub disk: Arc<dyn Disk>,
    pub clock: AgreedClock,
    pub health: Health,
    /// Set if the node still has to bootstrap or join a cluster.
    pub first_start: Option<FirstStart>,
    pub set_targets: watch::Sender<Targets>,
    /// The features' background tasks, and their work before a shutdown.
    pub tasks: Vec<BoxFuture<'static, !>>,
    pub last_work: Vec<BoxFuture<'static, ()>>,
}

/// Reads the configuration and the certificates, and binds the addresses besides the node's own.
pub(super) async fn prepare(
    mut config: ServeConfig,
    features: Features,
    gate: FaultGate,
) -> Result<Prepared, Failure> {
    let connections = Connections::new(connections::raise_limit());
    let file = match &config.file {
        Some(file) => file.clone(),
        None => ConfigFile::read(&features.serve_flags(), config.config.as_deref())?,
    };
    file.check_keys()?;
    let mut targets = file.targets();
    if let Some(disk) = &config.overrides.backup_disk {
        targets = targets.on_disk(disk);
    }
    let ports = certificates::load(&config)?;
    config.peers = Peers::new(ports.dialer().into());
    let audit = Audit::open(&config.security, ports.has_tls())?;
    let disk = match &config.overrides.disk {
        Some(disk) => Arc::clone(disk),
        None => faults::from_environment(gate)?,
    };
    startup::replica::decide(&mut config, &disk)?;
    startup::replica::check_certificate(&config, &ports)?;
    Box::pin(startup::replica::turn_to_database(&mut config, &targets)).await?;
    let targets = config.replica.own_targets(targets);
    if config.replica.is_plain() {
        huge_pages::avoid();
    }
    let protections = Protections::check(&*disk, &config, &ports, &targets)?;

    let program = features;
    let features = program.create();
    let foreign_api = calls_of(&features).foreign_api();
    let probed = metrics_listener::start(&ports.metrics, foreign_api).await?;
    let foreign_sockets = listeners::listen(&ports)?;
    for feature in &features {
        feature.check(&config)?;
    }
    Ok(Prepared {
        config,
        disk,
        features,
        program,
        targets,
        ports,
        audit,
        protections,
        connections,
        probed,
        foreign_sockets,
    })
}

impl Prepared {
    /// Starts the consensus, the features and the ports.
    pub async fn start(mut self, opened: Opened) -> Result<Started, Failure> {
        let Opened {
            disk,
            engine,
            listening,
            mut first_start,
        } = opened;
        let own_sockets = listeners::own(listening.socket, &self.config.ports.further_own)
            .inspect_err(|_| engine.close())?;
        self.claim_directory(&engine)
            .inspect_err(|_| engine.close())?;
        self.look_for_promotion(&engine)
            .await
            .inspect_err(|_| engine.close())?;
        let name = engine.identity().name;

        let limits = Limits::new(&self.config);
        let host = self.host(&limits, AgeClock::new(&engine));
        let clock = AgreedClock::default();
        let launch = Launch {
            engine,
            members_at: self.config.hosts(),
            config: self.config,
            targets: self.targets,
            disk: disk.clone(),
            host: Arc::new(host),
            clock: clock.wall_clock(),
            group: None,
        };
        let access_of = access_control(self.ports, self.audit, &own_sockets);
        let launched = launch.start(&mut self.features, access_of).await;
        let Launched {
            database,
            set_targets,
            has_new_role,
        } = launched.map_err(cannot_launch)?;
        if has_new_role {
            first_start = None;
        }
        apply_settings(&database)?;

        let copies = (!database.config.replica.is_plain())
            .then(|| Copies::new(&database, self.program, disk.clone(), limits.clone()));
        let assembled = start_features(&database, self.features, copies.as_ref()).await?;
        self.probed.database.get_or_init(|| database.clone());

        let servers = Servers {
            database,
            router: Router::new(assembled.shortcuts, assembled.routes),
            connections: self.connections,
            limits,
            drain: Drain::default(),
        };
        let serving = serve_ports(
            &servers,
            own_sockets,
            &mut self.foreign_sockets,
            copies.as_ref(),
        )?;
        announce(&name, &listening.listen, &listening.advertise);

        Ok(Started {
            servers,
            copies,
            serving,
            disk,
            clock,
            health: assembled.health,
            first_start,
            set_targets,
            tasks: assembled.tasks,
            last_work: assembled.last_work,
        })
    }

    /// Checks that the open directory fits the certificates, and records how it is now served.
    fn claim_directory(&self, engine: &Engine) -> Result<(), Failure> {
        certificates::check(&self.ports, engine, &self.config)?;
        self.protections.remember(&*self.disk, &self.config)?;
        if let Some(limits) = file_system_limits(&self.config.dir) {
            warn!("{limits}");
        }
        write_pid(&*self.disk, &self.config)
    }

    /// Makes this start that of a stand-by, if a promotion has deposed the member meanwhile.
    async fn look_for_promotion(&mut self, engine: &Engine) -> Result<(), Failure> {
        if !self.config.replica.stays_member() {
            return Ok(());
        }
        let directory = startup::replica::directory_of(&self.config, &self.disk);
        let dialer = self.config.peers.credentials().dialer();
        let change = ask_before_start(engine, &directory, dialer).await;
        self.config.replica.change = change.map_err(|error| {
            let what = "cannot record that a promotion has deposed this node";
            Failure::new(what, error, "check the disk of --dir, and start it again")
        })?;
        Ok(())
    }

    /// What all databases of this node share.
    fn host(&self, limits: &Limits, ages: AgeClock) -> Host {
        let counted = self.connections.clone();
        let in_use = limits.databases_in_use();
        Host {
            reads: ReadPool::new(in_use.clone(), self.config.reads_beside_others()),
            databases_in_use: in_use.clone(),
            foreign_ports: self
                .foreign_sockets
                .iter()
                .map(|(_, port)| port.clone())
                .collect(),
            memory: Some(limits.memory()),
            ages,
            count_connections: Box::new(move || counted.count()),
            ..Host::default()
        }
    }
}

/// Makes the access control of `default`, once its consensus runs.
fn access_control(
    ports: Ports,
    audit: Audit,
    own_sockets: &[Listener],
) -> impl FnOnce(&Node, &ServeConfig) -> Arc<Access> + use<> {
    let beyond_loopback = own_sockets.iter().any(|socket| !socket.bound.is_local());
    move |node, config| Access::new(node, ports, audit, &config.security, beyond_loopback)
}

/// Warns of an exposed port, and applies the settings that need a running database.
fn apply_settings(database: &Arc<Database>) -> Result<(), Failure> {
    if database.access.status().exposed {
        warn!("{EXPOSED}");
    }
    if !database.node.is_replica() {
        let given = database.config.seed_from.as_ref();
        database.seeding.at_start(&database.node, given)?;
    }
    reload::apply_at_start(database);
    Ok(())
}

/// Starts the features of `default`, and adds the service and the task of the other databases.
async fn start_features(
    database: &Arc<Database>,
    features: Vec<Box<dyn Feature>>,
    copies: Option<&Arc<Copies>>,
) -> Result<Assembled, Failure> {
    let mut assembled = Assembled::start(database, features).await?;
    if let Some(copies) = copies {
        assembled.routes = assembled.routes.add_service(copies.server());
        assembled.tasks.push(Box::pin(copies.clone().run()));
    }
    Ok(assembled)
}

/// Serves the node's own sockets, and then the foreign ones. Returns the task of each.
fn serve_ports(
    servers: &Servers,
    own_sockets: Vec<Listener>,
    foreign_sockets: &mut Vec<(Listener, ForeignPort)>,
    copies: Option<&Arc<Copies>>,
) -> Result<Vec<JoinHandle<()>>, Failure> {
    let own_rules = &servers.database.access.ports().own;
    let switch = |root| Switch::new(root, copies.cloned(), servers.limits.clone());
    let mut serving = Vec::new();
    for socket in own_sockets {
        serving.push(servers.start(socket, Port::Own, own_rules.clone(), switch)?);
    }
    for (socket, foreign) in foreign_sockets.drain(..) {
        let port = if foreign.port.is_for_named {
            Port::ForNamed
        } else {
            Port::Foreign
        };
        serving.push(servers.start(socket, port, foreign.port.rules, switch)?);
    }
    Ok(serving)
}

fn announce(name: &str, listen: &str, advertise: &str) {
    info!(name, listen, advertise, "listening");
    output::say(&format!("calamus: {name} listens on {listen}"));
}

const EXPOSED: &str = "this node listens beyond loopback and takes connections without TLS: any \
                       host that reaches its port can read and change all data; see \
                       docs/operations/security.md";

fn write_pid(disk: &dyn Disk, config: &ServeConfig) -> Result<(), Failure> {
    let line = format!("{}\n", std::process::id());
    let mut written = small_file::write(disk, &config.dir, PID_FILE, line.as_bytes());
    // Only a running node can drop a database, and so free space.
    if let Err(error) = &written
        && error.wants_space()
    {
        warn!(%error, "the disk is full, so this node runs without the file `pid`");
        written = small_file::remove(disk, &config.dir, PID_FILE);
    }
    written.map_err(|error| {
        Failure::new(
            "cannot write the file `pid`",
            error,
            "check the disk of --dir",
        )
    })
}

fn cannot_launch(error: LaunchError) -> Failure {
    match error {
        LaunchError::Settings(failure) => failure,
        LaunchError::Consensus(error @ NodeError::RolledBack(_)) => rolled_back(&error.to_string()),
        LaunchError::Consensus(error) => {
            Failure::new(CANNOT_START, error, "run `calamus check DIR`")
        }
    }
}

const CANNOT_START: &str = "cannot start the consensus of this node";

/// The refusal of a directory that was put back to an earlier state.
pub(super) fn rolled_back(why: &str) -> Failure {
    Failure::new(
        CANNOT_START,
        why,
        "this directory must never be used again: move it aside, and start the node with an empty \
         one, its --name and --join; its peers then seed it. Keep the old one until every named \
         database works, because it may hold the last copy of one",
    )
}
