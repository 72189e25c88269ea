//! TCP proxies that cut, stall, slow down and reset the connections between nodes.
//!
//! A [`FaultProxy`] listens on its own port and relays to a target. A [`ProxyMesh`] has one for
//! each ordered pair of nodes. A proxy guarantees:
//!
//! 1. **A connection remains a TCP stream.** Bytes arrive in order and without gaps, or the
//!    connection is reset. When a hold ends, the held bytes are delivered ([`AtHeal::Deliver`]) or
//!    their connections are reset ([`AtHeal::Reset`]).
//! 2. **A fault is in effect when [`FaultProxy::set`] returns.** It applies to all later writes.
//!    Bytes that the proxy has already forwarded still arrive.
//! 3. **A held direction carries nothing**: no bytes, no end of stream, no reset and no new
//!    connection. The proxy accepts a new connection, but connects to the target only after the
//!    hold.
//! 4. **Memory is bounded.** Each direction of a connection buffers at most 2 MiB. Then the sender
//!    blocks.
//! 5. **Resets propagate** from either side to the other.
//! 6. **Dropping a proxy** ends its tasks and resets its connections.
//!
//! | file | role |
//! | --- | --- |
//! | `fault` | the kinds of network fault |
//! | `server` | the task that listens, owns the connections and switches faults |
//! | `connection` | relays one connection |
//! | `direction` | applies the fault to one direction |
//! | `mesh` | a proxy for each ordered pair of nodes |

mod connection;
mod direction;
mod fault;
mod mesh;
mod server;

#[cfg(test)]
mod mesh_test;
#[cfg(test)]
mod proxy_test;
#[cfg(test)]
mod test_peers;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;

pub use fault::{AtHeal, Connections, Directions, Fault, Flow};
pub use mesh::ProxyMesh;
use server::{Command, Server};

/// A proxy's totals since its start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Bytes delivered to the target.
    pub bytes_to_target: u64,
    /// Bytes delivered to clients.
    pub bytes_to_client: u64,
    /// Connections accepted.
    pub connections: u64,
    /// Connections that the proxy has reset, on arrival or later.
    pub resets: u64,
}

/// The atomic form of [`Counters`].
#[derive(Debug, Default)]
struct AtomicCounters {
    bytes_to_target: AtomicU64,
    bytes_to_client: AtomicU64,
    connections: AtomicU64,
    resets: AtomicU64,
}

/// A TCP proxy that injects network faults.
#[derive(Debug)]
pub struct FaultProxy {
    address: SocketAddr,
    counts: Arc<AtomicCounters>,
    commands: mpsc::Sender<Command>,
    task: JoinHandle<()>,
}

impl FaultProxy {
    /// Starts a proxy to `target` (`HOST:PORT`), without a fault. The target does not need to
    /// listen yet.
    ///
    /// # Errors
    /// If there is no free port.
    ///
    /// # Panics
    /// Outside a tokio runtime.
    pub async fn start(target: impl ToString) -> io::Result<FaultProxy> {
        let (commands, receiver) = mpsc::channel(1);
        let counts = Arc::new(AtomicCounters::default());
        let server = Server::bind(target.to_string(), counts.clone())?;
        let address = server.address();
        Ok(FaultProxy {
            address,
            counts,
            commands,
            task: tokio::spawn(server.run(receiver)),
        })
    }

    /// The proxy's loopback address. It stays the same even while the proxy refuses connections.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The current totals.
    pub fn counters(&self) -> Counters {
        let read = |count: &AtomicU64| count.load(Ordering::Relaxed);
        Counters {
            bytes_to_target: read(&self.counts.bytes_to_target),
            bytes_to_client: read(&self.counts.bytes_to_client),
            connections: read(&self.counts.connections),
            resets: read(&self.counts.resets),
        }
    }

    /// Replaces the fault. The new fault is in effect when this returns.
    ///
    /// # Errors
    /// If the proxy was refusing connections and cannot listen again. It then keeps refusing them.
    pub async fn set(&self, fault: Fault) -> io::Result<()> {
        self.ask(|done| Command::Set(fault, done)).await
    }

    /// Resets all current connections and waits until they are closed. New connections are not
    /// affected.
    pub async fn reset(&self) {
        self.ask(Command::Reset).await;
    }

    async fn ask<T>(&self, command: impl FnOnce(oneshot::Sender<T>) -> Command) -> T {
        let (done, answer) = oneshot::channel();
        let sent = self.commands.send(command(done)).await;
        assert!(sent.is_ok(), "the proxy's task lives as long as the proxy");
        answer
            .await
            .expect("the proxy's task replies to every command")
    }
}

impl Drop for FaultProxy {
    fn drop(&mut self) {
        // This also ends the connections, because the task owns them.
        self.task.abort();
    }
}
