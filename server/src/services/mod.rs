//! The gRPC services of a node, all served on one port.
//!
//! A connection passes `connections.rs`, `handshake.rs` and `drain.rs`. A request passes
//! `crate::web`, `resume.rs` and `admission.rs`, then `shortcut.rs` (for `Kv`) or the router, and
//! then the file of its service, which calls [`Node`]. [`status`] converts errors.
//!
//! - Messages are limited to [`MAX_MESSAGE_BYTES`]; requests to `Ranges`, `Values`, `Leases`,
//!   `Watch` and `Backup` to 4 MiB. The transport rejects a longer message before reading it.
//! - A call reserves the memory of a large answer before it builds it: see `memory.rs` and the
//!   crate `calamus_memory`.
//! - Health is SERVING only while the node is ready and reaches a quorum.
//! - No reference to a mapped page is held across an await: responses are copied first.
//!
//! # Adding a gRPC call
//!
//! 1. Declare the call and its messages in a `.proto` file of the `proto` crate. The build
//!    generates the trait method. List a new file in `proto/build.rs`. Other programs may implement
//!    a released service's trait, so a call that is added to one needs a default body: list it in
//!    `ADDED_CALLS` in that script.
//! 2. Implement the method in the file of its service, such as `kv.rs` or `cluster.rs`. Logic that
//!    involves the log or the membership belongs in a method of [`Node`]. Use `on_leader!` in
//!    `cluster.rs` for a call that only the leader can run, and `read_pool::run` for a read that
//!    may wait for the disk.
//! 3. Convert errors with [`status`], so that the client learns whether anything was committed.
//! 4. Add a line with the right that it needs to `access/calls.rs`. A call on data checks its keys
//!    with its `Caller`, as in `kv.rs`. Also add a new service to `routes_with` and to
//!    `HEALTH_NAMES` in `health.rs`.
//! 5. Add a method to the `client` crate, a command to `cli/` if operators need one, and a test to
//!    `server/tests/`.
//!
//! A call between nodes goes into `raft.proto` instead, needs that line too, and is served by
//! `replication/src/node/service.rs`.

pub(crate) mod admission;
pub(crate) mod auth;
mod authority;
mod backup;
pub(crate) mod bodies;
pub(crate) mod cluster;
pub(crate) mod connections;
pub(crate) mod drain;
mod failed_handshakes;
mod get;
pub(crate) mod handshake;
mod health;
mod hpack;
pub(crate) mod incoming;
mod kv;
mod leases;
pub(crate) mod limits;
pub(crate) mod memory;
mod monitor;
mod permitted;
mod ranges;
mod read_pool;
pub(crate) mod resume;
mod scan;
mod seed_stream;
pub(crate) mod shortcut;
pub mod status;
mod txn_stream;
mod value_scan;
mod values;
mod watch;
mod withheld;

use std::sync::Arc;

use calamus_proto::MAX_MESSAGE_BYTES;
use calamus_proto::v1::auth_server::AuthServer;
use calamus_proto::v1::backup_server::BackupServer;
use calamus_proto::v1::cluster_server::ClusterServer;
use calamus_proto::v1::leases_server::LeasesServer;
use calamus_proto::v1::monitor_server::MonitorServer;
use calamus_proto::v1::ranges_server::RangesServer;
use calamus_proto::v1::values_server::ValuesServer;
use calamus_proto::v1::watch_server::WatchServer;
use calamus_replication::Node;
use tonic::service::Routes;

use crate::access::Access;
use crate::backup::runs::Runs;
use crate::backup::targets::Targets;
use crate::monitor::Monitor;
use crate::seeding::SeedPreference;
pub use health::Health;

/// Builds all services of `node`, and the handle that sets their health. Health starts as
/// NOT_SERVING. The services admit every caller: TLS and access control belong to `calamus serve`.
pub async fn routes(
    node: &Node,
    targets: Targets,
    runs: Runs,
    wishes: SeedPreference,
) -> Result<(Routes, Health), tonic_reflection::server::Error> {
    let monitor = Monitor::new(node, &Access::plain(node), targets.fixed(), runs, || 0);
    routes_with(&monitor, wishes).await
}

pub(crate) async fn routes_with(
    monitor: &Arc<Monitor>,
    wishes: SeedPreference,
) -> Result<(Routes, Health), tonic_reflection::server::Error> {
    let Monitor {
        node,
        access,
        targets,
        runs,
        watches,
        not_ready,
        ..
    } = &**monitor;
    let (reporter, health_server) = tonic_health::server::health_reporter();
    let health = Health::new(reporter, not_ready.clone()).await;
    let described = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(calamus_proto::FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    // Many tools still use only the v1alpha reflection protocol.
    let reflection = described().build_v1()?;
    let reflection_alpha = described().build_v1alpha()?;

    let data = kv::KvService { node: node.clone() };
    let ranges = RangesServer::new(data.clone());
    let values = ValuesServer::new(data.clone());
    let leases = LeasesServer::new(data).max_encoding_message_size(MAX_MESSAGE_BYTES);
    let cluster = cluster::ClusterService {
        node: node.clone(),
        wishes,
        access: access.clone(),
        targets: targets.clone(),
    };
    let cluster = ClusterServer::new(cluster)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES);
    let backup = backup::BackupService::new(node.clone(), targets.clone(), runs.clone());
    let backup = BackupServer::new(backup).max_encoding_message_size(MAX_MESSAGE_BYTES);
    let watch = WatchServer::new(watches.clone()).max_encoding_message_size(MAX_MESSAGE_BYTES);
    let auth = AuthServer::new(auth::AuthService {
        node: node.clone(),
        access: access.clone(),
    });

    let routes = kv::server(node)
        .map(Routes::new)
        .unwrap_or_default()
        .add_service(ranges)
        .add_service(values)
        .add_service(leases)
        .add_service(watch)
        .add_service(cluster)
        .add_service(backup)
        .add_service(auth)
        .add_service(MonitorServer::new(monitor::MonitorService(monitor.clone())))
        .add_service(node.raft_server())
        .add_service(health_server)
        .add_service(reflection)
        .add_service(reflection_alpha);
    Ok((routes, health))
}
