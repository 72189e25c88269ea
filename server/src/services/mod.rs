//! The gRPC services of a node, and their mounting on one port.
//!
//! Contract: messages up to [`calamus_proto::MAX_MESSAGE_BYTES`] are taken and given; a longer one is refused by the
//! transport before it is read. Health says SERVING only while the node is ready and reaches a quorum. No page of the map is
//! referred to across an await: answers are copied first. A call that names another cluster is refused before a service sees it.

pub(crate) mod admission;
mod backup;
mod cluster;
mod health;
mod kv;
mod of_cluster;
mod read_pool;
mod scan;
mod seed_stream;
pub mod status;
mod watch;

use calamus_proto::MAX_MESSAGE_BYTES;
use calamus_proto::v1::backup_server::BackupServer;
use calamus_proto::v1::cluster_server::ClusterServer;
use calamus_proto::v1::kv_server::KvServer;
use calamus_proto::v1::ranges_server::RangesServer;
use calamus_proto::v1::watch_server::WatchServer;
use calamus_replication::Node;
use tonic::service::Routes;

use crate::backup::runs::Runs;
use crate::backup::targets::Targets;
use crate::planted;
use crate::seeding::Wishes;
pub use health::Health;
use of_cluster::OfCluster;

/// All services of `node`, and the reporter of their health, which starts as NOT_SERVING.
pub async fn routes(
    node: &Node,
    targets: Targets,
    runs: Runs,
    wishes: Wishes,
) -> Result<(Routes, Health), tonic_reflection::server::Error> {
    let (reporter, health_server) = tonic_health::server::health_reporter();
    let health = Health::new(reporter).await;
    let described = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(calamus_proto::FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    // Many tools still ask for the first version only.
    let (reflection, reflection_alpha) = (described().build_v1()?, described().build_v1alpha()?);
    let cluster_id = node.engine().identity().cluster_id;
    let kv = KvServer::new(kv::KvService::new(node.clone()))
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES);
    let cluster = ClusterServer::new(cluster::ClusterService::new(node.clone(), wishes))
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES);
    let backup = BackupServer::new(backup::BackupService::new(node.clone(), targets, runs))
        .max_encoding_message_size(MAX_MESSAGE_BYTES);
    let watch = WatchServer::new(watch::WatchService::new(node.clone())).max_encoding_message_size(MAX_MESSAGE_BYTES);
    let routes = if planted::kv_is_shut() { Routes::default() } else { Routes::new(OfCluster::new(cluster_id, kv)) };
    let routes = routes
        .add_service(OfCluster::new(cluster_id, RangesServer::new(kv::KvService::new(node.clone()))))
        .add_service(OfCluster::new(cluster_id, watch))
        .add_service(OfCluster::new(cluster_id, cluster))
        .add_service(OfCluster::new(cluster_id, backup))
        .add_service(node.raft_server())
        .add_service(health_server)
        .add_service(reflection)
        .add_service(reflection_alpha);
    Ok((routes, health))
}
