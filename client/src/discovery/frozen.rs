//! Keeps calls from waiting for a node that is frozen or cut off.
//!
//! The kernel of a frozen node still accepts connections and bytes, so sending proves nothing.
//! During a slow call, the client asks the other nodes. It stops waiting if they have elected a
//! leader since the call began, and the called node is silent or does not know of that election.
//! The outcome is then *unknown*, as after a timeout: the node may have passed the write on before
//! it froze.
//!
//! `transport/pulse.rs` has the check that comes before a write.

use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::discovery::Discovery;

/// How long a call runs before the client looks for a new leader.
pub(crate) const LOOK_AFTER: Duration = Duration::from_secs(1);
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// A node that works reports its status within this time.
const STATUS_LIMIT: Duration = Duration::from_millis(500);
/// A node that works learns of an election within this time.
const NEWS_DELAY: Duration = Duration::from_millis(100);

impl Discovery {
    /// Resolves when the cluster has gone on without the node at `address`, in a later term than
    /// `term`.
    pub async fn gone_on_without(&self, address: &str, term: u64) {
        loop {
            let replaced_in = self.shared_look(address).await;
            if replaced_in.is_some_and(|later| later > term) {
                return;
            }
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
            if let Ok(status) = answer {
                let _ = self.learn(&other, status);
            }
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
