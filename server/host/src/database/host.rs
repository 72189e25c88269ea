//! What exists once in a process, however many databases it serves.

use std::net::SocketAddr;

use tokio::sync::{Semaphore, SemaphorePermit};

use crate::access::ports::EtcdPort;
use crate::metrics::memory::Memory;
use crate::service::read_pool::ReadPool;

/// A survey opens a connection to every member, and any user may ask for one.
const SURVEYS_AT_ONCE: usize = 32;

/// The limits and the ports that all databases of a process share. The default has no ports, and no
/// memory budget.
pub struct Host {
    /// The threads for reads that may wait for the disk.
    pub reads: ReadPool,
    /// The addresses that serve only the foreign API.
    pub foreign_ports: Vec<ForeignPort>,
    pub memory: Option<Memory>,
    /// Returns the number of open connections.
    pub count_connections: Box<dyn Fn() -> usize + Send + Sync>,
    pub(crate) surveys: Semaphore,
}

impl Default for Host {
    fn default() -> Host {
        Host {
            reads: ReadPool::default(),
            foreign_ports: Vec::new(),
            memory: None,
            count_connections: Box::new(|| 0),
            surveys: Semaphore::new(SURVEYS_AT_ONCE),
        }
    }
}

impl Host {
    /// Waits until a call may ask all members. Hold the permit until they have answered.
    pub async fn turn_to_survey(&self) -> SemaphorePermit<'_> {
        self.surveys
            .acquire()
            .await
            .expect("the semaphore is never closed")
    }
}

/// A bound address of `--etcd-listen`.
#[derive(Clone)]
pub struct ForeignPort {
    pub bound: SocketAddr,
    pub port: EtcdPort,
}

impl ForeignPort {
    pub fn is_loopback(&self) -> bool {
        self.bound.ip().to_canonical().is_loopback()
    }
}
