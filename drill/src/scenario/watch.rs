//! Polls the role of each node in the background and records it in the timeline.

use std::sync::Arc;
use std::time::Duration;

use calamus_harness::{lazy_channel, node_status};
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tonic::transport::Channel;

use crate::timeline::{ReportedRole, Timeline};

const INTERVAL: Duration = Duration::from_millis(100);
/// A node that takes longer to respond is recorded as silent.
const TIMEOUT: Duration = Duration::from_millis(250);

/// The name of each polled node, and a connection to it.
#[derive(Clone, Default)]
pub(super) struct RolePoller(Arc<Mutex<Vec<(String, Channel)>>>);

impl RolePoller {
    /// Replaces the polled nodes, which are given by name and address.
    pub(super) fn set<'a>(&self, nodes: impl Iterator<Item = (&'a str, &'a str)>) {
        let connect = |(name, address): (&str, &str)| Some((name.to_owned(), lazy_channel(address, TIMEOUT).ok()?));
        *self.0.lock() = nodes.filter_map(connect).collect();
    }

    /// Polls until the returned task is aborted.
    pub(super) fn run(&self, timeline: Arc<Timeline>) -> JoinHandle<()> {
        let poller = self.clone();
        tokio::spawn(async move {
            let mut tick = tokio::time::interval(INTERVAL);
            tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
            loop {
                tick.tick().await;
                let nodes = poller.0.lock().clone();
                let polls =
                    nodes.into_iter().map(|(name, channel)| async { (name, node_status(channel, TIMEOUT).await) });
                for (name, status) in futures::future::join_all(polls).await {
                    timeline.saw(&name, ReportedRole::of(status.and_then(|status| status.role.try_into().ok())));
                }
            }
        })
    }
}
