//! Polls the role of each node in the background and records it in the timeline.

use std::sync::Arc;
use std::time::Duration;

use calamus_client::Credentials;
use calamus_harness::lazy_channel_with;
use calamus_proto::v1::StatusRequest;
use calamus_proto::v1::cluster_client::ClusterClient;
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tonic::transport::Channel;

use crate::timeline::{ReportedRole, Timeline};

const INTERVAL: Duration = Duration::from_millis(100);
/// A node that takes longer to respond is recorded as silent.
const TIMEOUT: Duration = Duration::from_millis(250);
/// A handshake outlasts the poll that began it. Otherwise each poll of a busy node would begin another.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub(super) struct RolePoller {
    credentials: Credentials,
    /// The name of each polled node, and a connection to it.
    nodes: Arc<Mutex<Vec<(String, Channel)>>>,
}

impl RolePoller {
    pub(super) fn new(credentials: Credentials) -> RolePoller {
        RolePoller {
            credentials,
            nodes: Arc::default(),
        }
    }

    /// Replaces the polled nodes, which are given by name and address.
    pub(super) fn set<'a>(&self, nodes: impl Iterator<Item = (&'a str, &'a str)>) {
        let dialer = self.credentials.dialer();
        let connect = |address| lazy_channel_with(dialer, address, CONNECT_TIMEOUT).ok();
        *self.nodes.lock() = nodes
            .filter_map(|(name, address)| Some((name.to_owned(), connect(address)?)))
            .collect();
    }

    async fn role(&self, name: &str, channel: Channel) -> ReportedRole {
        let status = async {
            let request = self
                .credentials
                .request(&channel, StatusRequest { all_nodes: false })
                .await
                .ok()?;
            let response = ClusterClient::new(channel).status(request).await.ok()?;
            let status = response.into_inner().node?;
            // A node without a working copy of a named database passes the call on.
            let is_own = self.credentials.database().is_none() || status.name == name;
            is_own.then_some(status)
        };
        let status = tokio::time::timeout(TIMEOUT, status).await.ok().flatten();
        ReportedRole::of(status.and_then(|status| status.role.try_into().ok()))
    }

    /// Polls until the returned task is aborted.
    pub(super) fn run(&self, timeline: Arc<Timeline>) -> JoinHandle<()> {
        let poller = self.clone();
        tokio::spawn(async move {
            let mut tick = tokio::time::interval(INTERVAL);
            tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
            loop {
                tick.tick().await;
                let nodes = poller.nodes.lock().clone();
                let polls = nodes.into_iter().map(|(name, channel)| async {
                    let role = poller.role(&name, channel).await;
                    (name, role)
                });
                for (name, role) in futures::future::join_all(polls).await {
                    timeline.saw(&name, role);
                }
            }
        })
    }
}
