//! What a client does beside its calls: it returns to nodes that calls have left, and keeps what it knows while it is idle.

use std::sync::Arc;
use std::time::Duration;

use calamus_proto::v1::{Consistency, ListTreesRequest, ReadPoint};
use tokio::time::{sleep, timeout};
use tonic::Status;

use crate::client::{Client, ReadFrom};
use crate::discovery::Discovery;
use crate::routing::Left;
use crate::connections::Node;
use crate::outcome::ReadError;

/// The first wait before a node that was left is asked again; it doubles up to the last.
const RETURN_AFTER: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(8));
/// Reads return to a node that answers one in this time.
const SOON: Duration = Duration::from_millis(500);
/// How old the knowledge of an idle client may get. Nodes may move, one after the other: a client that sleeps over all of it would
/// find none of them again.
const IDLE_FRESH_FOR: Duration = Duration::from_secs(60);

/// A node whose local reads may be older than this has fallen behind.
const BEHIND: Duration = Duration::from_secs(3);

impl Client {
    /// A read whose answer says which node gave it and how old it may be. If that node has fallen behind, another is asked.
    pub(crate) async fn read_recent<T, F>(
        &self,
        call: impl Fn(Node, Duration) -> F,
        stood: impl Fn(&T) -> (&str, Option<&ReadPoint>),
    ) -> Result<T, ReadError>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let first = self.read(&call).await?;
        let (address, point) = stood(&first);
        if !self.leave_if_behind(address, point) {
            return Ok(first);
        }
        let age = |answer: &T| stood(answer).1.map(|point| point.age_micros);
        let second = Box::pin(timeout(SOON, self.read(&call))).await.ok().and_then(Result::ok);
        Ok(second.filter(|second| age(second) < age(&first)).unwrap_or(first))
    }

    /// Lets reads leave a node that has answered with old data, unless the caller asks for this node alone. Whether they do.
    pub(crate) fn leave_if_behind(&self, address: &str, point: Option<&ReadPoint>) -> bool {
        let is_named =
            || self.options().read_from == ReadFrom::Endpoints && self.discovery().known().seeds() == [address];
        let leaves = point.is_some_and(|point| Duration::from_micros(point.age_micros) > BEHIND) && !is_named();
        if leaves {
            self.discovery().leave(address, Left::ByReads);
        }
        leaves
    }
}

impl Discovery {
    /// Calls pass over this node until it has answered one again. It is asked now and then, beside all calls.
    pub fn leave(self: &Arc<Self>, address: &str, left: Left) {
        if !self.known().leave(address, left) {
            return;
        }
        tracing::debug!(address, ?left, "calls leave a node");
        let (discovery, address) = (Arc::downgrade(self), address.to_owned());
        tokio::spawn(async move {
            let (mut wait, most) = RETURN_AFTER;
            loop {
                sleep(wait).await;
                wait = (2 * wait).min(most);
                // A client that is gone asks no one.
                let Some(discovery) = discovery.upgrade() else { return };
                let left = discovery.known().ask_again(&address);
                let answers = match left {
                    None => true,
                    Some(Left::ByAll) => {
                        let (address, answer) = discovery.probe(address.clone()).await;
                        answer.and_then(|status| discovery.learn(&address, status)).is_ok()
                    }
                    Some(Left::ByReads) => timeout(SOON, discovery.reads(&address)).await == Ok(true),
                };
                if answers {
                    tracing::debug!(address, "calls return to a node");
                    discovery.known().return_to(&address);
                    return;
                }
            }
        });
    }

    /// Whether a node answers a linearizable read.
    async fn reads(&self, address: &str) -> bool {
        let Ok(node) = self.nodes.connect(address).await else { return false };
        let consistency = Consistency::Linearizable.into();
        let request = ListTreesRequest { consistency, ..ListTreesRequest::default() };
        node.kv().list_trees(node.ours(request)).await.is_ok()
    }

    /// Asks for the members now and then while no call does.
    pub fn keep_known(self: &Arc<Self>) {
        let discovery = Arc::downgrade(self);
        tokio::spawn(async move {
            loop {
                sleep(IDLE_FRESH_FOR).await;
                let Some(discovery) = discovery.upgrade() else { return };
                if discovery.known().asked.elapsed() >= IDLE_FRESH_FOR {
                    discovery.refresh().await;
                }
            }
        });
    }
}
