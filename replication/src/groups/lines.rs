//! The connections that all groups share: at most three to each node, and none while no group is
//! open. A call names its group in the prefix of its path.

use std::collections::BTreeMap;
use std::sync::Arc;

use calamus_proto::raft::v1 as wire;
use calamus_proto::raft::v1::raft_client::RaftClient;
use calamus_proto::{DATABASE_PATH_PREFIX, MAX_MESSAGE_BYTES};
use parking_lot::Mutex;
use tonic::Status;
use tonic::transport::{Channel, Uri};

use super::Group;
use super::beats::Beats;
use crate::node::forward::for_many_calls;
use crate::raft::peers::{self, Lane};

/// The line to each address.
#[derive(Default)]
pub(super) struct Lines(Mutex<BTreeMap<String, Arc<Line>>>);

/// The connections to one node. Each connects on first use.
struct Line {
    control: Channel,
    data: Channel,
    forwards: Channel,
    beats: Beats,
}

/// One group's use of the shared connections. They close when the last route is dropped. An error
/// says why an address is not usable.
#[derive(Clone)]
pub(crate) struct Route {
    pub(crate) group: Group,
    lines: Arc<Lines>,
}

impl Route {
    pub(crate) fn of(group: &Group) -> Self {
        let mut current = group.0.shared.lines.lock();
        let lines = current.upgrade().unwrap_or_default();
        *current = Arc::downgrade(&lines);
        let group = group.clone();
        Self { group, lines }
    }

    pub(crate) fn client(&self, address: &str, lane: Lane) -> Result<RaftClient<Channel>, String> {
        let line = self.line(address)?;
        let channel = match lane {
            Lane::Control => &line.control,
            Lane::Data => &line.data,
        };
        self.client_on(channel.clone(), address)
    }

    pub(crate) fn forwarding_client(&self, address: &str) -> Result<RaftClient<Channel>, String> {
        self.client_on(self.line(address)?.forwards.clone(), address)
    }

    /// A client with a connection of its own, so that a seeding delays no other group's frames.
    pub(crate) fn seeding_client(&self, address: &str) -> Result<RaftClient<Channel>, String> {
        self.client_on(self.connect(address)?, address)
    }

    /// Sends a heartbeat together with those of the other groups. The caller limits the wait.
    pub(crate) async fn heartbeat(
        &self,
        address: &str,
        request: wire::AppendRequest,
    ) -> Result<wire::AppendResponse, Status> {
        let line = self.line(address).map_err(Status::unavailable)?;
        line.beats.send(self.group.id(), request).await
    }

    fn line(&self, address: &str) -> Result<Arc<Line>, String> {
        let mut lines = self.lines.0.lock();
        if let Some(line) = lines.get(address) {
            return Ok(Arc::clone(line));
        }
        let control = self.connect(address)?;
        let envelope = self.group.0.shared.envelope.clone();
        let line = Arc::new(Line {
            beats: Beats::new(peers::client_on(control.clone()), envelope),
            control,
            data: self.connect(address)?,
            forwards: self.connect(address)?,
        });
        lines.insert(address.to_owned(), Arc::clone(&line));
        Ok(line)
    }

    fn connect(&self, address: &str) -> Result<Channel, String> {
        let shared = &self.group.0.shared;
        let endpoint = peers::endpoint(address, shared.connect_limit)?;
        Ok(shared.dialer.connect_lazy(for_many_calls(endpoint)))
    }

    fn client_on(&self, channel: Channel, address: &str) -> Result<RaftClient<Channel>, String> {
        let origin = format!("http://{address}{DATABASE_PATH_PREFIX}{}", self.group.id());
        let origin = Uri::try_from(origin).map_err(|error| error.to_string())?;
        Ok(RaftClient::with_origin(channel, origin)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES))
    }
}
