//! How the calls of a database travel to its other nodes.
//!
//! The groups share their connections, and a call names its group in the prefix of its path. The
//! default database has the same set of connections for itself, so no group delays the catalog.

use std::sync::Arc;
use std::time::Duration;

use calamus_proto::raft::v1 as wire;
use calamus_proto::raft::v1::raft_client::RaftClient;
use calamus_proto::{DATABASE_PATH_PREFIX, MAX_MESSAGE_BYTES};
use tonic::Status;
use tonic::transport::{Channel, Uri};

use super::{ConsensusGroup, Policy};
use crate::transport::connections::{Connections, Connector, NodeConnections};
use crate::transport::large_ping::Echo;
use crate::transport::outage::Outage;
use crate::transport::{self, Lane};

/// Each has a connection of its own, so that a large transaction delays no small one.
pub(crate) struct ForwardingClients {
    pub for_calls: RaftClient<Channel>,
    pub for_stream: RaftClient<Channel>,
}

/// One database's use of a set of connections. They close when their last route is dropped. An
/// error says why an address is not usable.
pub(crate) struct Route {
    pub(crate) group: Option<ConsensusGroup>,
    connector: Connector,
    connections: Arc<Connections>,
}

impl Route {
    /// The route of `group`, or else one with new connections that `own` opens.
    pub(crate) fn new(group: Option<&ConsensusGroup>, own: Connector) -> Self {
        let Some(group) = group else {
            return Self {
                group: None,
                connector: own,
                connections: Arc::default(),
            };
        };
        let mut current = group.0.shared.connections.lock();
        let connections = current.upgrade().unwrap_or_default();
        *current = Arc::downgrade(&connections);
        Self {
            group: Some(group.clone()),
            connector: group.0.shared.connector.clone(),
            connections,
        }
    }

    fn policy(&self) -> Policy {
        Policy::of(self.group.as_ref())
    }

    pub(crate) fn client(&self, address: &str, lane: Lane) -> Result<RaftClient<Channel>, String> {
        let node = self.connections_to(address)?;
        let channel = match lane {
            Lane::Control => &node.control,
            Lane::Data => &node.data,
        };
        self.client_on(channel.clone(), address)
    }

    pub(crate) fn forwarding_clients(&self, address: &str) -> Result<ForwardingClients, String> {
        let node = self.connections_to(address)?;
        Ok(ForwardingClients {
            for_calls: self.client_on(node.forwards.clone(), address)?,
            for_stream: self.client_on(node.forward_streams.clone(), address)?,
        })
    }

    /// A client with a connection of its own, so that a seeding delays no frames.
    pub(crate) fn seeding_client(&self, address: &str) -> Result<RaftClient<Channel>, String> {
        self.client_on(self.connector.connect_for_seeding(address)?, address)
    }

    /// A client that finds out which node answers at `address`. It has a new connection with
    /// `connect_limit`, unless the route is shared: hundreds of groups would each open one.
    pub(crate) fn probing_client(
        &self,
        address: &str,
        connect_limit: Duration,
    ) -> Result<RaftClient<Channel>, String> {
        if self.policy().shares_connections {
            return self.client(address, Lane::Control);
        }
        let endpoint = transport::endpoint(address, connect_limit)?;
        self.client_on(self.connector.dialer.connect_lazy(endpoint), address)
    }

    /// Sends a heartbeat, together with those of the other groups. The caller limits the wait.
    pub(crate) async fn heartbeat(
        &self,
        address: &str,
        request: wire::AppendRequest,
    ) -> Result<wire::AppendResponse, Status> {
        let node = self.connections_to(address).map_err(Status::unavailable)?;
        if let Some(group) = &self.group {
            return node.beats.send(group.id(), request).await;
        }
        // An older release finds no default database in a `Beat`.
        let mut client = transport::client_on(node.control.clone());
        let response = client.heartbeat(request).await?;
        Ok(response.into_inner())
    }

    /// Sends a large ping to the node at `address`, and waits for it for `limit`.
    pub(crate) async fn ping_large(&self, address: &str, limit: Duration) -> Echo {
        let Ok(node) = self.connections_to(address) else {
            return Echo::Refused;
        };
        node.large_pings.send(&self.connector, address, limit).await
    }

    pub(crate) fn outage(&self, address: &str) -> Result<Outage, String> {
        Ok(self.connections_to(address)?.outage.clone())
    }

    /// Closes the connections to all other addresses, unless another database may need them.
    pub(crate) fn keep_only(&self, addresses: &[String]) {
        if !self.policy().shares_connections {
            self.connections.keep_only(addresses);
        }
    }

    fn connections_to(&self, address: &str) -> Result<Arc<NodeConnections>, String> {
        self.connections.to(address, &self.connector)
    }

    fn client_on(&self, channel: Channel, address: &str) -> Result<RaftClient<Channel>, String> {
        let Some(group) = &self.group else {
            return Ok(transport::client_on(channel));
        };
        let origin = format!("http://{address}{DATABASE_PATH_PREFIX}{}", group.id());
        let origin = Uri::try_from(origin).map_err(|error| error.to_string())?;
        Ok(RaftClient::with_origin(channel, origin)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES))
    }
}
