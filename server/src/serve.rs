//! The life of one node, from start to shutdown: `calamus serve`.
//!
//! Start:
//! 1. Tie the process to its parent and read the configuration and the certificates.
//! 2. Serve `--metrics-listen`, open the directory and bind the socket ([`crate::startup`]).
//! 3. Start the consensus and the gRPC server.
//! 4. On the first start, bootstrap or join a cluster.
//! 5. Announce a changed address ([`crate::peer::address`]) while waiting to become ready.
//!
//! Shutdown, on a signal (`process/signals.rs`):
//! 1. A running backup saves its progress.
//! 2. Health changes to NOT_SERVING.
//! 3. A leader transfers leadership if the signal asks for it. That needs the listener, for the
//!    successor's calls.
//! 4. The listeners close. Clients get GOAWAY, and finish their calls while the node still works
//!    (`services/drain.rs`).
//! 5. The node stops and closes its files.
//! 6. The connections of the peers close.
//!
//! If the consensus stops, for example after a failed sync, the node logs that once. It keeps
//! serving local reads and handling signals until it can restart (`process/restart.rs`).

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use calamus_disk::{Disk, file_system_limits};
use calamus_engine::replica::Engine;
use calamus_proto::v1::{Aim, Consistency, TransferRequest};
use calamus_replication::leader::merger::{MergerOptions, WallClock};
use calamus_replication::{Leadership, Node, NodeConfig as ReplicationConfig, NodeError};
use calamus_tls::Dialer;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tonic::service::Routes;
use tonic::transport::Server;
use tracing::{error, info, warn};

use crate::access::ports::Door;
use crate::access::protections::Protections;
use crate::access::{Access, Audit, certificates};
use crate::backup::runs::Runs;
use crate::backup::{hold, schedule};
use crate::config::faults::{self, FaultGate};
use crate::config::file::ConfigFile;
use crate::config::{NodeConfig, ServeConfig};
use crate::failure::Failure;
use crate::monitor::Monitor;
use crate::peer::{self, address, clock};
use crate::process::signals::ShutdownSignals;
use crate::process::{huge_pages, log, output, parent, restart};
use crate::seeding::SeedPreference;
use crate::services::admission::{Admission, Port};
use crate::services::connections::{self, Connections};
use crate::services::drain::Drain;
use crate::services::handshake::{self, Handshakes};
use crate::services::limits::Limits;
use crate::services::resume::Resumable;
use crate::services::shortcut::Shortcut;
use crate::services::{self, Health};
use crate::startup::first_start::{FirstStart, How};
use crate::startup::{self, Opened, cluster_file, join, small_file};
use crate::web::{Front, listener};
use crate::{etcd, reload};

/// The file in the node's directory that holds the process id while the node runs.
pub const PID_FILE: &str = "pid";

/// How often a node logs that it is not ready yet.
const READY_LIMIT: Duration = Duration::from_secs(10);
/// The minimum time between leadership transfers caused by a lack of descriptors. All nodes may
/// have the same problem.
const TRANSFER_BACKOFF: Duration = Duration::from_secs(10);
/// How long a backup may take to save its progress at shutdown.
const BACKUP_LIMIT: Duration = Duration::from_secs(2);
/// How long a former leader waits for the first entries of its successor.
const SUCCESSOR_LIMIT: Duration = Duration::from_millis(500);
/// How long connections may take to close after the node has stopped.
const DRAIN: Duration = Duration::from_millis(500);
/// The idle time before a keep-alive ping, and the timeout for its response. It tolerates a briefly
/// suspended process.
const KEEPALIVE: Duration = Duration::from_secs(30);
/// The HTTP/2 flow control window per stream; a connection gets four times as much. Values reach
/// 8 MiB, and hundreds of clients must not exhaust the memory.
const STREAM_WINDOW_BYTES: u32 = 2 << 20;
/// The maximum size of an incoming HTTP/2 frame. The default of 16 KiB splits large values and
/// batches into many frames, each with its own overhead.
const FRAME_BYTES: u32 = 256 << 10;

const EXPOSED: &str = "this node listens beyond loopback and takes connections without TLS: any \
                       host that reaches its port can read and change all data; see \
                       docs/operations/security.md";

/// Runs a node until it receives a shutdown signal.
pub fn run(config: &NodeConfig, gate: FaultGate) -> Result<(), Failure> {
    run_with(ServeConfig::new(config), gate)
}

pub(crate) fn run_with(mut config: ServeConfig, gate: FaultGate) -> Result<(), Failure> {
    parent::tie();
    huge_pages::fit_to(config.memory.memory_mib);
    if !restart::is_first_process() {
        restart::keep_name();
    }
    if restart::is_restart() {
        restart::clear_one_time_flags(&mut config.node);
    }

    let runtime = match config.workers {
        1 => tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build(),
        workers => tokio::runtime::Builder::new_multi_thread()
            .worker_threads(workers.into())
            .enable_all()
            .build(),
    };
    let runtime =
        runtime.map_err(|error| Failure::resource_limit("cannot start threads", error))?;
    let ended = runtime.block_on(serve(&config, gate));
    // Blocking tasks, such as a scan or a checkpoint, must not delay the exit.
    runtime.shutdown_timeout(DRAIN);
    ended
}

async fn serve(config: &ServeConfig, gate: FaultGate) -> Result<(), Failure> {
    // Install the handlers first, so that a signal during a long recovery does not kill the
    // process.
    let mut signals = ShutdownSignals::new()?;
    let ended = run_node(config, gate, &mut signals).await;
    let Err(failure) = &ended else {
        return ended;
    };
    if signals.received {
        return ended;
    }
    let Some(pause) = restart::pause_after_failure() else {
        return ended;
    };

    error!(%failure, ?pause, "this node could not restart; retrying");
    tokio::select! {
        _ = signals.next() => ended,
        () = tokio::time::sleep(pause) => Err(restart::retry()),
    }
}

async fn run_node(
    config: &ServeConfig,
    gate: FaultGate,
    signals: &mut ShutdownSignals,
) -> Result<(), Failure> {
    let began = Instant::now();
    let files = connections::raise_limit();
    let file = match &config.file {
        Some(file) => file.clone(),
        None => ConfigFile::read(config.config.as_deref())?,
    };
    file.check_keys()?;
    let tls = certificates::load(config)?;
    let dialer = tls.dialer();
    peer::act_as(dialer.clone().into());
    let audit = Audit::open(&config.security, tls.has_tls())?;
    let disk = faults::from_environment(gate)?;
    let protections = Protections::check(&*disk, config, &tls, &file.targets())?;

    let probes = listener::start(&tls.metrics).await?;
    let etcd_sockets = etcd::listeners::listen(&tls)?;
    let opened = tokio::select! {
        opened = Box::pin(startup::open_with(config, disk)) => opened?,
        _ = signals.next() => return Ok(()),
    };
    let Opened {
        disk,
        engine,
        listening,
        first_start,
    } = opened;
    if let Err(failure) = certificates::check(&tls, &engine, config) {
        engine.close();
        return Err(failure);
    }
    if let Err(failure) = protections.remember(&*disk, config) {
        engine.close();
        return Err(failure);
    }
    if let Some(limits) = file_system_limits(&config.dir) {
        warn!("{limits}");
    }
    let identity = engine.identity();
    write_pid(&*disk, config)?;

    let (set_targets, targets) = watch::channel(file.targets());
    let runs = Runs::default();
    let hold_bytes = u64::from(config.seed_hold_mib) << 20;
    let holds = hold::begin(&engine, &targets.borrow(), hold_bytes);
    let node = start_node(engine, config, dialer).await?;
    let beyond_loopback = listening
        .socket
        .local_addr()
        .is_ok_and(|bound| !bound.ip().to_canonical().is_loopback());
    let access = Access::new(&node, tls, audit, &config.security, beyond_loopback);
    if access.status().exposed {
        warn!("{EXPOSED}");
    }

    let wishes = SeedPreference::following(disk.clone(), &config.dir, targets.clone());
    wishes.at_start(&node, config.seed_from.as_ref())?;

    let connections = Connections::new(files);
    let reloads = signals.reload.clone();
    let counted = connections.clone();
    let monitor = Monitor::new(&node, &access, targets.clone(), runs.clone(), move || {
        counted.count()
    });
    monitor.dir.get_or_init(|| config.dir.clone());
    reload::apply_at_start(&monitor, config);
    let (routes, health) = services::routes_with(&monitor, wishes.clone())
        .await
        .map_err(|error| {
            Failure::new(
                "cannot describe the services",
                error,
                "report this as a bug",
            )
        })?;
    let routes = etcd::add_services(routes, &monitor, wishes, config, &etcd_sockets);
    probes.get_or_init(|| monitor.clone());

    let drain = Drain::default();
    let limits = Limits::new(config, &monitor);
    let etcd_ports = etcd_sockets
        .into_iter()
        .map(|one| (one.socket, Port::Etcd, one.port.door));
    let ports = [(listening.socket, Port::Own, access.ports().own.clone())]
        .into_iter()
        .chain(etcd_ports);
    let start = |port| {
        start_server(
            port,
            (&connections, &limits),
            &monitor,
            routes.clone(),
            config,
            drain.clone(),
        )
    };
    let servers = ports.map(start).collect::<Result<Vec<_>, _>>()?;
    info!(
        name = identity.name,
        listen = listening.listen,
        advertise = listening.advertise,
        "listening"
    );
    output::say(&format!(
        "calamus: {} listens on {}",
        identity.name, listening.listen
    ));

    let member = LocalMember {
        node: &node,
        disk: &disk,
        config,
        health: &health,
        access: &access,
        began,
    };
    let cut_distrusted = || {
        let connections = connections.clone();
        tokio::task::spawn_blocking(move || handshake::cut_distrusted(&connections));
    };
    let result = tokio::select! {
        failed = Box::pin(member.run(first_start)) => failed,
        never = Box::pin(
            schedule::keep_current(&node, &config.dir, targets.clone(), &runs)
        ) => match never {},
        never = reload::on_signal(&reloads, config, &monitor, set_targets) => match never {},
        never = monitor.keep_current() => match never {},
        never = etcd::run(&monitor) => match never {},
        never = lead_only_while_reachable(&node, &connections) => match never {},
        never = hold::keep(holds, node.engine(), targets.clone(), hold_bytes) => match never {},
        never = clock::follow_majority(&node) => match never {},
        failure = access.keep_current() => Err(failure),
        never = certificates::keep_current(
            access.ports(),
            node.engine(),
            cut_distrusted,
        ) => match never {},
        hand_over = signals.next() => {
            info!(hand_over, "shutting down");
            log::expect_shutdown();
            let clients = (&drain, &*connections);
            let ended = shut_down(&node, &health, clients, runs, hand_over, signals).await;
            let _ = small_file::remove(&*disk, &config.dir, PID_FILE);
            ended
        }
    };

    if result.is_err() {
        let _ = node.shutdown(false).await;
        let _ = small_file::remove(&*disk, &config.dir, PID_FILE);
    }
    drain.stop();
    let _ = tokio::time::timeout(DRAIN, futures::future::join_all(servers)).await;
    access.audit().flush();
    result
}

fn write_pid(disk: &dyn Disk, config: &ServeConfig) -> Result<(), Failure> {
    let line = format!("{}\n", std::process::id());
    small_file::write(disk, &config.dir, PID_FILE, line.as_bytes()).map_err(|error| {
        Failure::new(
            "cannot write the file `pid`",
            error,
            "check the disk of --dir",
        )
    })
}

async fn start_node(engine: Engine, config: &ServeConfig, dialer: Dialer) -> Result<Node, Failure> {
    let replication = ReplicationConfig {
        election_timeout: config.election_timeout(),
        heartbeat_interval: config.heartbeat_interval(),
        seed_bytes_per_second: u64::from(config.seed_mib_s) << 20,
        seed_hold_bytes: u64::from(config.seed_hold_mib) << 20,
        reach: config
            .reach()?
            .with_members_at(config.hosts())
            .with_dialer(dialer),
        merger: MergerOptions {
            clock: WallClock(Arc::new(clock::now_micros)),
            ..MergerOptions::default()
        },
        ..ReplicationConfig::default()
    };
    let started = Node::start_with_layers(engine, replication, etcd::layers(config)).await;
    started.map_err(|error| {
        let next = match error {
            NodeError::RolledBack(_) => {
                "this directory must never be used again: remove it, and start the node with its \
                 --name and --join; its peers then seed it"
            }
            _ => "run `calamus check DIR`",
        };
        Failure::new("cannot start the consensus of this node", error, next)
    })
}

/// Transfers leadership if this node cannot accept connections. Otherwise its heartbeats would keep
/// it leader while no write can reach it.
async fn lead_only_while_reachable(node: &Node, connections: &Connections) -> Infallible {
    loop {
        connections.unable_to_accept().await;
        let leads = matches!(*node.leadership().borrow(), Leadership::Leading { .. });
        if leads && node.members().len() > 1 {
            let transferred = node.transfer(TransferRequest::default()).await;
            let error = transferred.err().map(|error| error.to_string());
            warn!(
                error,
                "this node cannot accept connections: it hands leadership over"
            );
            tokio::time::sleep(TRANSFER_BACKOFF).await;
        }
    }
}

/// Serves a port until `drain` ends it.
fn start_server(
    (socket, port, door): (std::net::TcpListener, Port, Arc<Door>),
    (connections, limits): (&Arc<Connections>, &Arc<Limits>),
    monitor: &Arc<Monitor>,
    routes: Routes,
    config: &ServeConfig,
    drain: Drain,
) -> Result<JoinHandle<()>, Failure> {
    let socket = socket
        .set_nonblocking(true)
        .and_then(|()| tokio::net::TcpListener::from_std(socket));
    let socket = socket.map_err(|error| Failure::resource_limit("cannot use the socket", error))?;
    let incoming = Handshakes::new(monitor.access.clone(), door, limits.clone())
        .run(connections.clone().accept(socket));
    let grpc = Admission::new(
        monitor,
        limits.clone(),
        port,
        Shortcut::new(&monitor.node, monitor.etcd.get(), routes),
    );
    let grpc = Resumable::new(grpc, drain.clone(), monitor.etcd.get().cloned());
    let etcd = etcd::Pages::new(monitor, grpc.clone(), limits.clone(), config);

    let server = Server::builder()
        .accept_http1(true)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(4 * STREAM_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES)
        // Detects clients that vanish without closing their connection, and frees their resources.
        .http2_keepalive_interval(Some(KEEPALIVE))
        .http2_keepalive_timeout(Some(KEEPALIVE))
        // Cancelled calls never end a connection. They cannot pile up: the server takes all new
        // calls after each turn of reading, and tokio bounds that turn.
        .http2_max_pending_accept_reset_streams(Some(usize::MAX))
        .http2_max_local_error_reset_streams(Some(usize::MAX));
    let front = Front {
        monitor: monitor.clone(),
        grpc,
        etcd,
    };
    Ok(tokio::spawn(drain.serve(server, front, incoming)))
}

/// Makes the local node a ready member of its cluster, and then monitors it.
struct LocalMember<'a> {
    node: &'a Node,
    disk: &'a Arc<dyn Disk>,
    config: &'a ServeConfig,
    health: &'a Health,
    access: &'a Access,
    began: Instant,
}

impl LocalMember<'_> {
    /// Returns only if the node cannot continue.
    async fn run(self, first_start: Option<FirstStart>) -> Result<(), Failure> {
        if let Some(first_start) = &first_start {
            self.bootstrap_or_join(first_start).await?;
            FirstStart::remove(&**self.disk, &self.config.dir).map_err(|error| {
                Failure::new(
                    "cannot remove the file `first-start`",
                    error,
                    "check the disk of --dir",
                )
            })?;
        }

        let dir = &self.config.dir;
        tokio::select! {
            ended = self.become_ready() => ended,
            never = address::keep_known(self.node) => match never {},
            never = cluster_file::keep_updated(self.node, self.disk, dir) => match never {},
        }
    }

    async fn become_ready(&self) -> Result<(), Failure> {
        loop {
            match self.node.wait_ready(READY_LIMIT).await {
                Ok(()) => break,
                // The node will never be ready. This error returns immediately, so retrying would
                // starve signal handling.
                Err(NodeError::Stopped(_)) => return self.monitor().await,
                Err(error) => warn!(why = %error, "not ready yet"),
            }
        }

        let status = self.node.status();
        self.access.set_ready();
        self.health.set(true).await;
        crate::process::notify::ready();
        info!(leader = status.leader, term = status.term, "ready");
        output::say(&format!(
            "calamus: {} is ready; {} leads",
            status.name, status.leader
        ));
        self.monitor().await
    }

    async fn bootstrap_or_join(&self, first_start: &FirstStart) -> Result<(), Failure> {
        if let Some(start) = startup::founding::under_way(self.config, &**self.disk) {
            return startup::founding::run(self.node, &**self.disk, self.config, start).await;
        }
        match &first_start.how {
            How::Bootstrap => self.node.bootstrap().await.map_err(|error| {
                Failure::new(
                    "cannot create a new cluster",
                    error,
                    "give --dir a new directory, or use --join",
                )
            }),
            How::Join(host) => {
                let aim = first_start.join_as.map_or(Aim::Unspecified, Aim::from);
                join::become_member(host, peer::add_request(self.node, aim, true)).await
            }
        }
    }

    /// Keeps the health status current until the consensus stops, then restarts the process as soon
    /// as possible.
    async fn monitor(&self) -> Result<(), Failure> {
        let mut leadership = self.node.leadership();
        let stopped = leadership.wait_for(|shown| matches!(shown, Leadership::Stopped { .. }));
        let longest_timeout = self.config.election_timeout().end;
        let why = tokio::select! {
            stopped = stopped => match stopped.as_deref() {
                Ok(Leadership::Stopped { why }) => why.clone(),
                _ => "its task has ended".to_owned(),
            },
            never = self.health.monitor(self.node, longest_timeout) => match never {},
        };
        error!(
            why,
            "the consensus has stopped; this node serves only local reads until it can restart"
        );
        self.health
            .report(Some(
                "the consensus has stopped on this node; it restarts itself once its disk works",
            ))
            .await;

        let damage = restart::lasting_damage(self.node.engine(), &why, self.began);
        let failure =
            restart::when_possible(self.disk, &self.config.dir, self.began, damage.as_deref())
                .await;
        Err(failure)
    }
}

async fn shut_down(
    node: &Node,
    health: &Health,
    (drain, connections): (&Drain, &Connections),
    runs: Runs,
    hand_over: bool,
    signals: &mut ShutdownSignals,
) -> Result<(), Failure> {
    // A backup must save its progress before the journal that it reads is closed.
    let _ = tokio::task::spawn_blocking(move || runs.end(BACKUP_LIMIT)).await;
    health.report(Some("this node is shutting down")).await;

    let stop = async {
        let has_successors = node.members().iter().filter(|member| member.voter).count() > 1;
        let resigns = hand_over && node.leads() && has_successors;
        if resigns {
            node.resign(true).await;
            // After this read the successor has its connections to this node, which the last calls
            // of clients need.
            let _ =
                tokio::time::timeout(SUCCESSOR_LIMIT, node.read(Consistency::Linearizable)).await;
        }
        drain.finish_calls(connections).await;
        // A follower may have been elected meanwhile.
        node.shutdown(hand_over && !resigns).await
    };
    tokio::select! {
        stopped = stop => stopped.map_err(|error| {
            Failure::new("the node did not shut down cleanly", error, "it is safe to restart")
        }),
        _ = signals.next() => {
            warn!("asked twice to shut down: exiting immediately");
            Ok(())
        }
    }
}
