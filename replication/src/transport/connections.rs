//! A set of connections: at most four to each node. The default database has one set. All named
//! databases share another, which exists only while one of them is open.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use calamus_proto::raft::v1 as wire;
use calamus_tls::Dialer;
use parking_lot::Mutex;
use tonic::transport::Channel;

use super::beats::Beats;
use super::large_ping::LargePings;
use super::outage::Outage;
use super::{client_on, endpoint};

/// The HTTP/2 window of a seeding's stream, in bytes. It limits the rate on a long link.
const SEEDING_WINDOW_BYTES: u32 = 8 << 20;

/// Opens the connections of one node.
#[derive(Clone)]
pub(crate) struct Connector {
    pub dialer: Dialer,
    pub connect_limit: Duration,
    /// From this node's default database to that of any other node.
    pub envelope: wire::Envelope,
}

impl Connector {
    /// A new connection, which connects on first use. An error says why the address is not usable.
    pub(crate) fn connect(&self, address: &str) -> Result<Channel, String> {
        let endpoint = endpoint(address, self.connect_limit)?;
        Ok(self.dialer.connect_lazy(endpoint))
    }

    /// Like [`Self::connect`], for one large response.
    pub(crate) fn connect_for_seeding(&self, address: &str) -> Result<Channel, String> {
        let endpoint = endpoint(address, self.connect_limit)?;
        let endpoint = endpoint.initial_stream_window_size(SEEDING_WINDOW_BYTES);
        Ok(self.dialer.connect_lazy(endpoint))
    }
}

/// The connections to one node.
pub(crate) struct NodeConnections {
    pub control: Channel,
    pub data: Channel,
    /// For the transactions that are forwarded as single calls, among them all large ones.
    pub forwards: Channel,
    pub forward_streams: Channel,
    pub beats: Beats,
    pub outage: Outage,
    pub large_pings: LargePings,
}

/// The connections to each address. They close when this is dropped.
#[derive(Default)]
pub(crate) struct Connections(Mutex<BTreeMap<String, Arc<NodeConnections>>>);

impl Connections {
    pub(crate) fn to(
        &self,
        address: &str,
        connector: &Connector,
    ) -> Result<Arc<NodeConnections>, String> {
        let mut by_address = self.0.lock();
        if let Some(known) = by_address.get(address) {
            return Ok(Arc::clone(known));
        }
        let control = connector.connect(address)?;
        let connections = Arc::new(NodeConnections {
            beats: Beats::new(client_on(control.clone()), connector.envelope.clone()),
            control,
            data: connector.connect(address)?,
            forwards: connector.connect(address)?,
            forward_streams: connector.connect(address)?,
            outage: Outage::default(),
            large_pings: LargePings::default(),
        });
        by_address.insert(address.to_owned(), Arc::clone(&connections));
        Ok(connections)
    }

    /// Forgets the connections to all other addresses. Each closes with its last client.
    pub(crate) fn keep_only(&self, addresses: &[String]) {
        let mut by_address = self.0.lock();
        by_address.retain(|address, _| addresses.contains(address));
    }
}
