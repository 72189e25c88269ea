//! The limits on one client. Connections count by address; calls, streams and bytes by user, or
//! else by address.
//!
//! A refusal changes nothing and may be retried. The memory of answers is counted by
//! `calamus_memory`, for each client and for the whole node.

use std::borrow::Borrow;
use std::collections::HashMap;
use std::hash::Hash;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use calamus_memory::{Budget, Client};
use calamus_replication::error::{TxnError, reason};
use parking_lot::Mutex;

use super::entrance::Origin;
use super::usage::Usage;
use crate::access::Caller;
use crate::access::who::Who;
use crate::config::ServeConfig;
use crate::config::security::ClientLimits;
use crate::metrics::memory::Memory;

/// This many connections beyond the limit are still told why they are refused, or may turn out to
/// be a peer's.
const SURPLUS_CONNECTIONS: usize = 64;
/// The answers of a client may take this many times `--client-mib`.
const ANSWER_FACTOR: usize = 4;

/// Each kind of call is counted by itself.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum CallKind {
    Single,
    Stream,
    /// Clients wait for an election while their other calls are refused. So these calls must not
    /// take the slots of those.
    WaitForElection,
}

/// The usage of each client. Idle clients are dropped whenever the table has doubled.
struct Clients<K>(Mutex<(HashMap<K, Arc<Usage>>, usize)>);

impl<K: Hash + Eq> Clients<K> {
    fn of<Q: Hash + Eq + ToOwned<Owned = K> + ?Sized>(&self, key: &Q) -> Arc<Usage>
    where
        K: Borrow<Q>,
    {
        let (all, sweep_at) = &mut *self.0.lock();
        if let Some(usage) = all.get(key) {
            return usage.clone();
        }
        if all.len() >= *sweep_at {
            all.retain(|_, usage| usage.is_in_use());
            *sweep_at = 2 * all.len() + 64;
        }
        all.entry(key.to_owned()).or_default().clone()
    }
}

pub struct Limits {
    pub config: ClientLimits,
    budget: Arc<Budget>,
    /// The memory of the whole node, of which `budget` is the part for calls.
    budget_bytes: u64,
    addresses: Arc<Clients<IpAddr>>,
    users: Clients<String>,
}

/// A connection's slot among those of its address.
pub struct ConnectionSlot {
    pub usage: Arc<Usage>,
    /// It came beyond the limit.
    pub is_surplus: bool,
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        self.usage.connections.fetch_sub(1, Relaxed);
    }
}

fn reached(what: std::fmt::Arguments<'_>, flag: &str) -> TxnError {
    let text = format!(
        "{what}, which is the node's limit ({flag}); this call did nothing; try again with fewer \
         at once"
    );
    TxnError::not_committed(reason::CLIENT_LIMIT, text)
}

impl Limits {
    /// Starts the node's budget for calls.
    pub fn new(config: &ServeConfig) -> Arc<Limits> {
        let limits = config.security.limits;
        let client_answer_bytes = (ANSWER_FACTOR * limits.client_mib as usize) << 20;
        let budget = Budget::new(config.call_memory_bytes(), client_answer_bytes);
        budget.start();
        let memory_mib = config.memory.memory_mib;
        tracing::info!(
            memory_mib,
            versions_mib = config.versions_mib,
            client_mib = limits.client_mib,
            "memory budget"
        );
        let addresses = Arc::new(Clients(Mutex::default()));
        let users = Clients(Mutex::default());
        Arc::new(Limits {
            config: limits,
            budget,
            budget_bytes: u64::from(memory_mib) << 20,
            addresses,
            users,
        })
    }

    /// The limits for another database of the node. Its users are not those of the same names here.
    pub fn with_other_users(&self) -> Arc<Limits> {
        Arc::new(Limits {
            config: self.config,
            budget: self.budget.clone(),
            budget_bytes: self.budget_bytes,
            addresses: self.addresses.clone(),
            users: Clients(Mutex::default()),
        })
    }

    /// The budget, for its metrics.
    pub fn memory(&self) -> Memory {
        Memory {
            budget_bytes: self.budget_bytes,
            calls: self.budget.clone(),
        }
    }

    /// The client whose share of the memory a call uses. A call without a ticket counts for its
    /// address.
    pub fn memory_client(&self, origin: &Origin, ticket: Option<&Ticket>) -> Arc<Client> {
        let usage = ticket.map_or(&origin.usage, |ticket| &ticket.usage);
        usage.memory.get_or_init(|| self.budget.client()).clone()
    }

    /// Counts a new connection; `None` if it must be closed at once.
    pub fn connect(&self, address: IpAddr) -> Option<ConnectionSlot> {
        let usage = self.addresses.of(&address);
        let limit = self.config.client_connections as usize;
        let before = usage.connections.fetch_add(1, Relaxed);
        let slot = ConnectionSlot {
            usage,
            is_surplus: before >= limit,
        };
        if before >= limit + SURPLUS_CONNECTIONS {
            // Dropping the slot takes the count back.
            return None;
        }
        Some(slot)
    }

    /// Counts a new call.
    pub fn admit(
        &self,
        origin: &Origin,
        caller: &Caller,
        kind: CallKind,
    ) -> Result<Arc<Ticket>, TxnError> {
        let ClientLimits {
            client_connections,
            client_calls,
            client_streams,
            client_mib,
            ..
        } = self.config;
        if origin.is_surplus {
            return Err(reached(
                format_args!("this address has {client_connections} connections"),
                "--client-connections",
            ));
        }
        let usage = match caller.who() {
            Who::Anonymous => origin.usage.clone(),
            user => self.users.of(user.describe().0),
        };
        let ticket = Ticket {
            usage,
            kind,
            bytes: AtomicUsize::new(0),
            limit_mib: client_mib as usize,
        };
        let before = ticket.counter().fetch_add(1, Relaxed);
        let is_stream = kind == CallKind::Stream;
        if is_stream && before >= client_streams as usize {
            return Err(reached(
                format_args!("this client has {client_streams} open streams"),
                "--client-streams",
            ));
        }
        if !is_stream && before >= client_calls as usize {
            return Err(reached(
                format_args!("this client has {client_calls} calls in flight"),
                "--client-calls",
            ));
        }
        ticket.check_answers()?;
        Ok(Arc::new(ticket))
    }
}

/// One call's share of its client's usage, until it is dropped.
pub struct Ticket {
    usage: Arc<Usage>,
    kind: CallKind,
    /// The bytes of the call's unanswered requests.
    bytes: AtomicUsize,
    limit_mib: usize,
}

impl Ticket {
    fn counter(&self) -> &AtomicUsize {
        match self.kind {
            CallKind::Single => &self.usage.calls,
            CallKind::Stream => &self.usage.streams,
            CallKind::WaitForElection => &self.usage.waits_for_election,
        }
    }

    /// Counts a piece of a request. A stream may go on to twice the limit, so that it can refuse
    /// single calls instead.
    pub fn receive(&self, bytes: usize) -> Result<(), TxnError> {
        self.bytes.fetch_add(bytes, Relaxed);
        self.usage.request_bytes.fetch_add(bytes, Relaxed);
        self.check_requests(if self.kind == CallKind::Stream { 2 } else { 1 })
    }

    fn check_requests(&self, factor: usize) -> Result<(), TxnError> {
        if self.usage.request_bytes.load(Relaxed) <= (factor * self.limit_mib) << 20 {
            return Ok(());
        }
        Err(reached(
            format_args!(
                "this client has {} MiB of unanswered requests",
                self.limit_mib
            ),
            "--client-mib",
        ))
    }

    /// For a stream of requests, which has just completed a message: only this many of its bytes
    /// still wait. Fails if the calls of that message must be refused.
    pub fn keep(&self, bytes: usize) -> Result<(), TxnError> {
        self.usage.request_bytes.fetch_add(bytes, Relaxed);
        let before = self.bytes.swap(bytes, Relaxed);
        self.usage.request_bytes.fetch_sub(before, Relaxed);
        self.check_requests(1)?;
        self.check_answers()
    }

    /// For a stream of requests: this many of the bytes that it has kept are answered.
    pub fn release(&self, bytes: usize) {
        self.bytes.fetch_sub(bytes, Relaxed);
        self.usage.request_bytes.fetch_sub(bytes, Relaxed);
    }

    /// Large answers wait for their memory instead. So this fails only for a client that leaves
    /// many small ones unread.
    fn check_answers(&self) -> Result<(), TxnError> {
        let memory = self.usage.memory.get();
        let is_overdrawn = memory.is_some_and(|client| client.is_overdrawn());
        if !is_overdrawn {
            return Ok(());
        }
        let limit_mib = ANSWER_FACTOR * self.limit_mib;
        Err(reached(
            format_args!("this client has not read {limit_mib} MiB of answers"),
            "four times --client-mib",
        ))
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.counter().fetch_sub(1, Relaxed);
        self.release(self.bytes.load(Relaxed));
    }
}
