//! The life of one node, from start to shutdown: `calamus serve`.
//!
//! Start:
//! 1. Tie the process to its parent and read the configuration and the certificates.
//! 2. Serve `--metrics-listen`, open the directory and bind the socket ([`crate::startup`]).
//! 3. Start `default` like any database (`launch/`), then its features and the ports (`start.rs`).
//! 4. On the first start, bootstrap or join a cluster (`member.rs`).
//! 5. Announce a changed address ([`crate::peer::address`]) while waiting to become ready.
//!
//! Shutdown, on a signal (`process/signals.rs`):
//! 1. The features finish their work. For example, a running backup saves its progress. The
//!    databases besides `default` close (`copies/`).
//! 2. Health changes to NOT_SERVING.
//! 3. A leader transfers leadership if the signal asks for it. That needs the listener, for the
//!    successor's calls.
//! 4. The listeners close. Clients get GOAWAY, and finish their calls while the node still works
//!    (`port/drain.rs`).
//! 5. The node stops and closes its files.
//! 6. The connections of the peers close.
//!
//! A node that has recorded a new role shuts down in the same way, and then restarts
//! (`launch/replica.rs`).
//!
//! If the consensus stops, for example after a failed sync, the node logs that once. It keeps
//! serving local reads and handling signals until it can restart (`process/restart.rs`).

mod member;
mod memory;
mod reload;
mod removal;
mod start;

use std::time::{Duration, Instant};

use calamus_proto::v1::{Consistency, TransferRequest};
use calamus_replication::{Leadership, Node};
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tracing::{error, info, warn};

use self::member::LocalMember;
use self::start::Started;
use crate::access::certificates;
use crate::config::ServeConfig;
use crate::config::faults::FaultGate;
use crate::database::Database;
use crate::failure::Failure;
use crate::feature::Features;
use crate::launch::run_tasks;
use crate::peer::clock;
use crate::port::connections::Connections;
use crate::port::health::Health;
use crate::port::{Servers, handshake};
use crate::process::signals::ShutdownSignals;
use crate::process::{huge_pages, log, parent, restart};
use crate::startup::{self, PID_FILE};
use calamus_engine::small_file;

/// The minimum time between leadership transfers caused by a lack of descriptors. All nodes may
/// have the same problem.
const TRANSFER_BACKOFF: Duration = Duration::from_secs(10);
/// How long a former leader waits for the first entries of its successor.
const SUCCESSOR_LIMIT: Duration = Duration::from_millis(500);
/// How long a blocking thread waits for work. They take turns at an idle node's one job a second, so
/// tokio's ten seconds would keep ten of them after a burst.
const BLOCKING_THREAD_IDLE: Duration = Duration::from_millis(1500);
/// How long connections may take to close after the node has stopped.
const DRAIN: Duration = Duration::from_millis(500);

/// Runs a node until it receives a shutdown signal.
pub fn run(mut config: ServeConfig, features: Features, gate: FaultGate) -> Result<(), Failure> {
    parent::tie();
    huge_pages::fit_to(config.memory.memory_mib);
    if !restart::is_first_process() {
        restart::keep_name();
    }
    if restart::is_restart() {
        config.clear_one_time_flags();
    }

    let runtime = match config.workers {
        1 => tokio::runtime::Builder::new_current_thread()
            .thread_keep_alive(BLOCKING_THREAD_IDLE)
            .enable_all()
            .build(),
        workers => tokio::runtime::Builder::new_multi_thread()
            .worker_threads(workers.into())
            .thread_keep_alive(BLOCKING_THREAD_IDLE)
            .enable_all()
            .build(),
    };
    let runtime =
        runtime.map_err(|error| Failure::resource_limit("cannot start threads", error))?;
    let ended = runtime.block_on(serve(&config, features, gate));
    // Blocking tasks, such as a scan or a checkpoint, must not delay the exit.
    runtime.shutdown_timeout(DRAIN);
    ended
}

/// Shuts the node of `config` down as SIGUSR1 does. [`run`] then returns without a failure.
pub fn stop(config: &ServeConfig) {
    config.overrides.stop.notify_one();
}

async fn serve(config: &ServeConfig, features: Features, gate: FaultGate) -> Result<(), Failure> {
    // Install the handlers first, so that a signal during a long recovery does not kill the
    // process.
    let mut signals = ShutdownSignals::new(config.overrides.stop.clone())?;
    let ended = run_node(config, features, gate, &mut signals).await;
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
    features: Features,
    gate: FaultGate,
    signals: &mut ShutdownSignals,
) -> Result<(), Failure> {
    let began = Instant::now();
    let prepared = start::prepare(config.clone(), features, gate).await?;
    let opened = tokio::select! {
        opened = Box::pin(startup::open(&prepared.config, prepared.disk.clone())) => opened?,
        _ = signals.next() => return Ok(()),
    };
    let mut started = Box::pin(prepared.start(opened)).await?;
    let result = Box::pin(run_until_shutdown(&mut started, features, began, signals)).await;

    let Servers {
        database, drain, ..
    } = &started.servers;
    if result.is_err() {
        let _ = database.node.shutdown(false).await;
    }
    let _ = small_file::remove(&*started.disk, &config.dir, PID_FILE);
    drain.stop();
    let _ = tokio::time::timeout(DRAIN, join_all(started.serving)).await;
    database.access.audit().flush();
    // Without a failure or a signal, only a change of role ends a node.
    if result.is_ok() && !signals.received {
        return Err(restart::in_new_role());
    }
    result
}

/// Runs the background tasks of the host and the features, until one fails or a signal arrives.
async fn run_until_shutdown(
    started: &mut Started,
    features: Features,
    began: Instant,
    signals: &mut ShutdownSignals,
) -> Result<(), Failure> {
    let Servers {
        database,
        connections,
        ..
    } = &started.servers;
    let Database {
        node,
        access,
        config,
        ..
    } = &**database;
    let relay = database.relay().expect("the start has set it");
    let member = LocalMember {
        node,
        follower: relay.follower(),
        copies: started.copies.as_ref(),
        disk: &started.disk,
        config,
        health: &started.health,
        preparation: &database.preparation,
        access,
        began,
    };
    let cut_distrusted = || {
        let connections = connections.clone();
        tokio::task::spawn_blocking(move || handshake::cut_distrusted(&connections));
    };
    let reloads = signals.reload.clone();

    let of_features = std::mem::take(&mut started.tasks);
    // The tasks of the process, which it has once however many databases it runs.
    let mut tasks = FuturesUnordered::new();
    tasks.extend([
        memory::keep_within_limit(node, &started.servers.limits).boxed_local(),
        reload::on_signal(&reloads, database, features, &started.set_targets).boxed_local(),
        lead_only_while_reachable(node, connections).boxed_local(),
        certificates::keep_current(access.ports(), node.engine(), cut_distrusted).boxed_local(),
    ]);
    if !node.is_replica() {
        tasks.push(clock::follow_majority(node, &started.clock).boxed_local());
        let ages = &database.host.ages;
        tasks.push(
            ages.keep_counting(node, started.clock.compared())
                .boxed_local(),
        );
        tasks.push(removal::remember(node, &started.disk, &config.dir).boxed_local());
    }
    let hand_over = tokio::select! {
        failed = Box::pin(member.run(started.first_start.take())) => return failed,
        failure = run_tasks(database, of_features) => return Err(failure),
        Some(never) = tasks.next() => match never {},
        hand_over = signals.next() => hand_over,
        () = relay.must_restart() => false,
    };
    drop(tasks);

    info!(hand_over, "shutting down");
    log::expect_shutdown();
    join_all(std::mem::take(&mut started.last_work)).await;
    if let Some(copies) = &started.copies {
        copies.stop(hand_over).await;
    }
    shut_down(&started.servers, &started.health, hand_over, signals).await
}

/// Transfers leadership if this node cannot accept connections. Otherwise its heartbeats would keep
/// it leader while no write can reach it.
async fn lead_only_while_reachable(node: &Node, connections: &Connections) -> ! {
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

async fn shut_down(
    servers: &Servers,
    health: &Health,
    hand_over: bool,
    signals: &mut ShutdownSignals,
) -> Result<(), Failure> {
    let node = &servers.database.node;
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
        servers.drain.finish_calls(&servers.connections).await;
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
