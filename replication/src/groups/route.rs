//! How a group's calls travel on the shared connections. A call names its group in the prefix of
//! its path.

use std::sync::Arc;

use calamus_proto::raft::v1 as wire;
use calamus_proto::raft::v1::raft_client::RaftClient;
use calamus_proto::{DATABASE_PATH_PREFIX, MAX_MESSAGE_BYTES};
use tonic::Status;
use tonic::transport::{Channel, Uri};

use super::Group;
use crate::transport::Lane;
use crate::transport::shared::{NodeConnections, SharedConnections};

/// One group's use of the shared connections. They close when the last route is dropped. An error
/// says why an address is not usable.
#[derive(Clone)]
pub(crate) struct Route {
    pub(crate) group: Group,
    connections: Arc<SharedConnections>,
}

impl Route {
    pub(crate) fn of(group: &Group) -> Self {
        let mut current = group.0.shared.connections.lock();
        let connections = current.upgrade().unwrap_or_default();
        *current = Arc::downgrade(&connections);
        let group = group.clone();
        Self { group, connections }
    }

    pub(crate) fn client(&self, address: &str, lane: Lane) -> Result<RaftClient<Channel>, String> {
        let node = self.connections_to(address)?;
        let channel = match lane {
            Lane::Control => &node.control,
            Lane::Data => &node.data,
        };
        self.client_on(channel.clone(), address)
    }

    pub(crate) fn forwarding_client(&self, address: &str) -> Result<RaftClient<Channel>, String> {
        self.client_on(self.connections_to(address)?.forwards.clone(), address)
    }

    /// A client with a connection of its own, so that a seeding delays no other group's frames.
    pub(crate) fn seeding_client(&self, address: &str) -> Result<RaftClient<Channel>, String> {
        self.client_on(self.group.0.shared.connector.connect(address)?, address)
    }

    /// Sends a heartbeat together with those of the other groups. The caller limits the wait.
    pub(crate) async fn heartbeat(
        &self,
        address: &str,
        request: wire::AppendRequest,
    ) -> Result<wire::AppendResponse, Status> {
        let node = self.connections_to(address).map_err(Status::unavailable)?;
        node.beats.send(self.group.id(), request).await
    }

    fn connections_to(&self, address: &str) -> Result<Arc<NodeConnections>, String> {
        self.connections.to(address, &self.group.0.shared.connector)
    }

    fn client_on(&self, channel: Channel, address: &str) -> Result<RaftClient<Channel>, String> {
        let origin = format!("http://{address}{DATABASE_PATH_PREFIX}{}", self.group.id());
        let origin = Uri::try_from(origin).map_err(|error| error.to_string())?;
        Ok(RaftClient::with_origin(channel, origin)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES))
    }
}
