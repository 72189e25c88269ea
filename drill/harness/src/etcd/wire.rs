//! The few etcd calls that drills need.

use bytes::Bytes;
use calamus_proto::etcd::etcdserverpb::kv_client::KvClient;
use calamus_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use calamus_proto::etcd::etcdserverpb::{PutRequest, StatusRequest, StatusResponse};
use tonic::Status;
use tonic::transport::Channel;

/// Writes one key.
///
/// # Errors
/// If the member rejects the write or cannot be reached.
pub async fn put(channel: Channel, key: Bytes, value: Bytes) -> Result<(), Status> {
    let request = PutRequest {
        key,
        value,
        ..PutRequest::default()
    };
    KvClient::new(channel).put(request).await?;
    Ok(())
}

pub(super) async fn status(channel: Channel) -> Result<StatusResponse, Status> {
    Ok(MaintenanceClient::new(channel)
        .status(StatusRequest {})
        .await?
        .into_inner())
}

pub(super) fn is_leader(status: &StatusResponse) -> bool {
    status.leader != 0
        && status
            .header
            .is_some_and(|header| header.member_id == status.leader)
}
