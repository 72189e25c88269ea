//! Keeps calls from waiting for a node that is frozen or cut off.
//!
//! The kernel of a frozen node still accepts connections and bytes, so sending proves nothing. Two
//! rules apply:
//!
//! - **Before a write that cannot be repeated**, the connection must have answered lately, or
//!   answers a status call first. If it does not, the write was not sent, and may go to another
//!   node.
//! - **During a slow call**, the client asks the other nodes. It stops waiting if they have elected
//!   a leader since the call began, and the called node is silent or does not know of that
//!   election. The outcome is then *unknown*, as after a timeout: the node may have passed the
//!   write on before it froze.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use calamus_proto::ROUTING_METADATA;
use calamus_proto::v1::StatusRequest;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::metadata::MetadataValue;

use crate::connections::Connection;
use crate::discovery::Discovery;
use crate::retry::{AttemptError, was_closed};

/// How long an answer counts as a sign of life. No election for a frozen leader ends sooner.
const ALIVE_FOR: Duration = Duration::from_secs(1);
/// How long a call runs before the client looks for a new leader.
pub(crate) const LOOK_AFTER: Duration = Duration::from_secs(1);
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// A node that works reports its status within this time.
const STATUS_LIMIT: Duration = Duration::from_millis(500);
/// A node that works learns of an election within this time.
const NEWS_DELAY: Duration = Duration::from_millis(100);

/// When a connection last answered.
#[derive(Debug)]
pub(crate) struct Pulse {
    opened_at: Instant,
    /// The end of the last answer's validity, in milliseconds after `opened_at`.
    alive_until_ms: AtomicU64,
    /// Concurrent writes share one status call.
    asking: Mutex<()>,
}

impl Default for Pulse {
    fn default() -> Pulse {
        Pulse {
            opened_at: Instant::now(),
            alive_until_ms: AtomicU64::new(0),
            asking: Mutex::default(),
        }
    }
}

impl Pulse {
    pub fn note_answer(&self) {
        let until = self.opened_at.elapsed() + ALIVE_FOR;
        self.alive_until_ms
            .store(until.as_millis() as u64, Ordering::Relaxed);
    }

    pub fn is_recent(&self) -> bool {
        self.opened_at.elapsed()
            < Duration::from_millis(self.alive_until_ms.load(Ordering::Relaxed))
    }
}

impl Connection {
    /// Returns once the node has answered lately. An error means that the caller's own request was
    /// not sent.
    pub async fn await_sign_of_life(&self) -> Result<(), AttemptError> {
        let _one_at_a_time = self.pulse().asking.lock().await;
        if self.pulse().is_recent() {
            return Ok(());
        }
        let mut request = self.request_to_any_cluster(StatusRequest { all_nodes: false });
        request
            .metadata_mut()
            .insert(ROUTING_METADATA, MetadataValue::from_static("1"));
        if let Err(status) = self.cluster().status(request).await {
            if was_closed(&status) {
                // The caller's request meets the same error, and opens a new connection.
                return Ok(());
            }
            let error = AttemptError::of_sign_in(&status, self.address());
            if error.broken {
                return Err(error);
            }
        }
        self.pulse().note_answer();
        Ok(())
    }
}

/// What a client knows about elections. Its slow calls share each look at the cluster.
#[derive(Debug, Default)]
pub(crate) struct Elections {
    /// The newest term that is known to have a leader.
    term: AtomicU64,
    /// For each address: when the last look ended, and the term of the leader that has replaced the
    /// node.
    looks: Mutex<HashMap<String, (Instant, Option<u64>)>>,
}

impl Elections {
    pub fn term(&self) -> u64 {
        self.term.load(Ordering::Relaxed)
    }

    pub fn note_term(&self, term: u64) {
        self.term.fetch_max(term, Ordering::Relaxed);
    }
}

impl Discovery {
    /// Resolves when the cluster has gone on without the node at `address`, in a later term than
    /// `term`.
    pub async fn gone_on_without(&self, address: &str, term: u64) {
        while self
            .shared_look(address)
            .await
            .is_none_or(|later| later <= term)
        {
            sleep(LOOK_EVERY).await;
        }
    }

    async fn shared_look(&self, address: &str) -> Option<u64> {
        let mut looks = self.elections.looks.lock().await;
        looks.retain(|_, (ended_at, _)| ended_at.elapsed() < LOOK_EVERY);
        if let Some((_, found)) = looks.get(address) {
            return *found;
        }
        let found = self.look(address).await;
        looks.insert(address.to_owned(), (Instant::now(), found));
        found
    }

    /// Returns the term of the leader, if that is another node, and the one at `address` does not
    /// follow it.
    async fn look(&self, address: &str) -> Option<u64> {
        let mut others = self.routing().addresses(false);
        others.retain(|other| other != address);
        let mut probes: FuturesUnordered<_> =
            others.into_iter().map(|other| self.probe(other)).collect();
        let end = Instant::now() + STATUS_LIMIT;
        while let Ok(Some((other, answer))) = timeout_at(end, probes.next()).await {
            let _ = answer.and_then(|status| self.learn(&other, status));
        }
        drop(probes);
        let term = self.elections.term();
        let leader = self.routing().topology.leader.clone()?;
        if leader == address {
            return None;
        }
        sleep(NEWS_DELAY).await;
        match timeout(STATUS_LIMIT, self.probe(address.to_owned())).await {
            Ok((_, Ok(status))) if status.term < term => Some(term),
            // A node that refuses new connections may still be finishing its calls.
            Ok(_) => None,
            Err(_) => Some(term),
        }
    }
}

#[cfg(test)]
#[path = "frozen_test.rs"]
mod frozen_test;
