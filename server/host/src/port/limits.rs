//! The limits on one client, and the node's limits as one database meets them.
//!
//! Connections count by address. Calls, streams and bytes count by user, or else by address, and
//! apart in each database. A refusal changes nothing and may be retried.
//!
//! | resource | is divided between databases by |
//! | --- | --- |
//! | connections, streams | `Seats` |
//! | calls in flight, unanswered requests | `Limits::exceeds_share` |
//! | large requests, answers, watchers | `calamus_memory` |

use std::borrow::Borrow;
use std::collections::HashMap;
use std::hash::Hash;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use calamus_memory::{Budget, Client, Tenant};
use calamus_proto::DEFAULT_DATABASE;
use calamus_replication::error::{TxnError, reason};
use parking_lot::Mutex;

use super::connections::Connection;
use super::entrance::Origin;
use super::seats::{ClientKey, Seat, Seats};
use super::usage::Usage;
use crate::access::Caller;
use crate::access::caller::client_address;
use crate::access::who::Who;
use crate::config::ServeConfig;
use crate::config::security::ClientLimits;
use crate::metrics::memory::Memory;
use crate::service::in_use::DatabasesInUse;

/// This many connections beyond the limit are still told why they are refused, or may turn out to
/// be a peer's.
const SURPLUS_CONNECTIONS: usize = 64;
/// The answers of a client may take this many times `--client-mib`.
const ANSWER_FACTOR: usize = 4;
/// The calls and requests of a node are divided once they reach the limits of so many clients.
const CLIENTS_OF_A_NODE: usize = 2;
/// The share of its database refuses no request of this size, such as a get or a renewal.
const SMALL_REQUEST_BYTES: usize = 4 << 10;
/// The probes that one connection may have in flight.
const PROBES: usize = 16;

/// Each kind of call is counted by itself.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum CallKind {
    Single,
    Stream,
    /// Clients wait for an election while their other calls are refused. So these calls must not
    /// take the slots of those.
    WaitForElection,
    /// It counts only for its connection, so no load refuses it.
    Probe,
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

/// The limits in one database.
pub struct Limits {
    pub config: ClientLimits,
    node: Arc<NodeLimits>,
    /// The id of the database, or `default`.
    database: String,
    memory: Tenant,
    load: Load,
    users: Clients<String>,
    /// `None` in `default`, whose callers without a name use the counts of their connections.
    addresses: Option<Clients<IpAddr>>,
}

/// What the databases of a node share.
struct NodeLimits {
    budget: Arc<Budget>,
    /// The memory of the whole node, of which `budget` is the part for calls.
    budget_bytes: u64,
    addresses: Clients<IpAddr>,
    /// The connections that have made no call yet.
    arrivals: Arc<Seats<Connection>>,
    connections: Arc<Seats<Connection>>,
    streams: Arc<Seats<Connection>>,
    load: Load,
    in_use: DatabasesInUse,
}

impl NodeLimits {
    fn all_seats(&self) -> [&Seats<Connection>; 3] {
        [&self.arrivals, &self.streams, &self.connections]
    }
}

/// The single calls in flight, and the bytes of all unanswered requests.
#[derive(Default)]
struct Load {
    calls: AtomicUsize,
    request_bytes: AtomicUsize,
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

/// The refusal for a database that has its share of `what`.
fn share_reached(what: &str, flag: &str) -> TxnError {
    let text = format!(
        "this node has as many {what} as it can hold ({flag}, --memory-mib), and this database and \
         client have their shares; this call did nothing; try again with fewer at once"
    );
    TxnError::not_committed(reason::CLIENT_LIMIT, text)
}

fn key_of(usage: &Arc<Usage>) -> ClientKey {
    Arc::as_ptr(usage).addr()
}

impl Limits {
    /// Starts the node's budget for calls, and returns the limits in `default`.
    pub fn new(config: &ServeConfig) -> Arc<Limits> {
        let limits = config.security.limits;
        let client_answer_bytes = (ANSWER_FACTOR * limits.client_mib as usize) << 20;
        let budget = Budget::new(
            config.call_memory_bytes(),
            client_answer_bytes,
            config.reads_beside_others(),
        );
        budget.start();
        let memory_mib = config.memory.memory_mib;
        tracing::info!(
            memory_mib,
            versions_mib = config.versions_mib,
            client_mib = limits.client_mib,
            "memory budget"
        );
        let memory = budget.first_tenant();
        let connections = config.most_connections();
        let node = NodeLimits {
            budget,
            budget_bytes: u64::from(memory_mib) << 20,
            addresses: Clients(Mutex::default()),
            arrivals: Seats::new("connections without a call", connections.div_ceil(2)),
            connections: Seats::new("connections", connections),
            streams: Seats::new("streams", config.most_streams()),
            load: Load::default(),
            in_use: DatabasesInUse::default(),
        };
        Arc::new(Limits {
            config: limits,
            node: Arc::new(node),
            database: DEFAULT_DATABASE.to_owned(),
            memory,
            load: Load::default(),
            users: Clients(Mutex::default()),
            addresses: None,
        })
    }

    /// The limits in the database with this id. Its users and addresses are not those of the same
    /// names here.
    pub fn for_database(&self, id: &str) -> Arc<Limits> {
        Arc::new(Limits {
            config: self.config,
            node: self.node.clone(),
            database: id.to_owned(),
            memory: self.node.budget.new_tenant(),
            load: Load::default(),
            users: Clients(Mutex::default()),
            addresses: Some(Clients(Mutex::default())),
        })
    }

    /// The budget, for its metrics.
    pub fn memory(&self) -> Memory {
        Memory {
            budget_bytes: self.node.budget_bytes,
            calls: self.node.budget.clone(),
        }
    }

    /// For a node that is about to be killed for its memory. Large calls now take turns, and the clients
    /// with the most streams and connections lose some. Each further call takes more.
    pub(crate) fn tighten(&self) {
        self.node.budget.set_tight(true);
        for seats in self.node.all_seats() {
            seats.shrink();
        }
    }

    /// Undoes [`Self::tighten`] step by step.
    pub(crate) fn loosen(&self) {
        self.node.budget.set_tight(false);
        for seats in self.node.all_seats() {
            seats.grow();
        }
    }

    pub fn databases_in_use(&self) -> &DatabasesInUse {
        &self.node.in_use
    }

    /// The client whose share of the memory a call uses. A call without a ticket counts for its
    /// address.
    pub fn memory_client(&self, origin: &Origin, ticket: Option<&Ticket>) -> Arc<Client> {
        let client_of = |usage: &Usage| usage.memory.get_or_init(|| self.memory.client()).clone();
        match ticket {
            Some(ticket) => client_of(&ticket.usage),
            None => client_of(&self.usage_of_address(origin)),
        }
    }

    fn usage_of_address(&self, origin: &Origin) -> Arc<Usage> {
        match &self.addresses {
            Some(addresses) => addresses.of(&client_address(origin.address)),
            None => origin.usage.clone(),
        }
    }

    /// Counts a connection until its first call. This refuses none.
    pub(super) fn note_arrival(&self, connection: &Arc<Connection>, slot: &ConnectionSlot) {
        let arrivals = &self.node.arrivals;
        let seat = arrivals.take_from_oldest(key_of(&slot.usage), connection);
        connection.seats.lock().of_arrival = seat;
        connection
            .databases_in_use
            .get_or_init(|| self.node.in_use.clone());
    }

    /// Notes that a connection calls a database, and gives it a seat if it has none. `database` is an
    /// id, or `default`. Returns whether this is its first call there.
    pub(crate) fn seat(
        &self,
        connection: &Arc<Connection>,
        database: &str,
    ) -> Result<bool, TxnError> {
        let mut seats = connection.seats.lock();
        if seats.called.contains(database) {
            return Ok(false);
        }
        if seats.of_database.is_none() {
            let origin = connection.origin.get().expect("the handshake is over");
            let seat = self
                .node
                .connections
                .take(database, key_of(&origin.usage), connection);
            let refusal = || share_reached("connections", "--client-connections");
            seats.of_database = Some(seat.ok_or_else(refusal)?);
            seats.of_arrival = None;
        }
        seats.called.insert(database.to_owned());
        Ok(true)
    }

    /// Closes a connection of a database that has more than this one, for a connection that has
    /// arrived while descriptors were short. Returns whether there is one.
    pub(super) fn make_room(&self, connection: &Connection) -> bool {
        let has_room = self.node.connections.displace_for(&self.database);
        connection.has_room.fetch_or(has_room, Relaxed);
        has_room
    }

    /// The open connections that have called a database. `database` is an id, or `default`.
    pub(crate) fn connections_of(&self, database: &str) -> Vec<Arc<Connection>> {
        let mut connections = self.node.connections.connections();
        connections.retain(|one| !one.is_cut() && one.seats.lock().called.contains(database));
        connections
    }

    /// Whether the node has much of a load, and this database more than an equal part of that. A
    /// database that is alone never has.
    fn exceeds_share(&self, count: fn(&Load) -> &AtomicUsize, limit_of_client: usize) -> bool {
        let databases = self.node.in_use.count();
        let limit_of_node = CLIENTS_OF_A_NODE * limit_of_client;
        databases > 1
            && count(&self.node.load).load(Relaxed) > limit_of_node
            && count(&self.load).load(Relaxed) > limit_of_node / databases
    }

    /// Counts a new connection; `None` if it must be closed at once.
    pub fn connect(&self, address: IpAddr) -> Option<ConnectionSlot> {
        let usage = self.node.addresses.of(&address);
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
        self: &Arc<Self>,
        connection: &Arc<Connection>,
        caller: &Caller,
        kind: CallKind,
    ) -> Result<Arc<Ticket>, TxnError> {
        let origin = connection.origin.get().expect("the handshake is over");
        let ClientLimits {
            client_connections,
            client_calls,
            client_streams,
            ..
        } = self.config;
        if kind == CallKind::Probe {
            return self.admit_probe(connection);
        }
        if origin.is_surplus {
            return Err(reached(
                format_args!("this address has {client_connections} connections"),
                "--client-connections",
            ));
        }
        let usage = match caller.who() {
            Who::Anonymous => self.usage_of_address(origin),
            user => self.users.of(user.describe().0),
        };
        let mut ticket = Ticket {
            limits: self.clone(),
            usage,
            kind,
            bytes: AtomicUsize::new(0),
            _seat: None,
        };
        let before = ticket.counter().fetch_add(1, Relaxed);
        if kind == CallKind::Single {
            self.load.calls.fetch_add(1, Relaxed);
            self.node.load.calls.fetch_add(1, Relaxed);
        }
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
        if kind == CallKind::Single && self.exceeds_share(|load| &load.calls, client_calls as usize)
        {
            return Err(share_reached("calls in flight", "--client-calls"));
        }
        ticket.check_answers()?;
        if is_stream {
            let client = key_of(&ticket.usage);
            let seat = self.node.streams.take(&self.database, client, connection);
            ticket._seat = Some(seat.ok_or_else(|| share_reached("streams", "--client-streams"))?);
        }
        Ok(Arc::new(ticket))
    }

    fn admit_probe(self: &Arc<Self>, connection: &Connection) -> Result<Arc<Ticket>, TxnError> {
        let ticket = Ticket {
            limits: self.clone(),
            usage: connection.probes.clone(),
            kind: CallKind::Probe,
            bytes: AtomicUsize::new(0),
            _seat: None,
        };
        if ticket.counter().fetch_add(1, Relaxed) >= PROBES {
            let text =
                format!("this connection has {PROBES} probes in flight; wait for their answers");
            return Err(TxnError::not_committed(reason::CLIENT_LIMIT, text));
        }
        Ok(Arc::new(ticket))
    }
}

/// One call's share of its client's usage, until it is dropped.
pub struct Ticket {
    limits: Arc<Limits>,
    usage: Arc<Usage>,
    kind: CallKind,
    /// The bytes of the call's unanswered requests.
    bytes: AtomicUsize,
    _seat: Option<Seat<Connection>>,
}

impl Ticket {
    fn counter(&self) -> &AtomicUsize {
        match self.kind {
            CallKind::Single | CallKind::Probe => &self.usage.calls,
            CallKind::Stream => &self.usage.streams,
            CallKind::WaitForElection => &self.usage.waits_for_election,
        }
    }

    fn limit_mib(&self) -> usize {
        self.limits.config.client_mib as usize
    }

    /// The counts of unanswered bytes: those of the client, its database and the node.
    fn byte_counters(&self) -> [&AtomicUsize; 3] {
        [
            &self.usage.request_bytes,
            &self.limits.load.request_bytes,
            &self.limits.node.load.request_bytes,
        ]
    }

    /// Counts a piece of a request. A stream may go on to twice the limit, so that it can refuse
    /// single calls instead.
    pub fn receive(&self, bytes: usize) -> Result<(), TxnError> {
        self.bytes.fetch_add(bytes, Relaxed);
        for counter in self.byte_counters() {
            counter.fetch_add(bytes, Relaxed);
        }
        self.check_requests(if self.kind == CallKind::Stream { 2 } else { 1 })
    }

    fn check_requests(&self, factor: usize) -> Result<(), TxnError> {
        let limit_mib = self.limit_mib();
        let limit_bytes = (factor * limit_mib) << 20;
        if self.usage.request_bytes.load(Relaxed) > limit_bytes {
            return Err(reached(
                format_args!("this client has {limit_mib} MiB of unanswered requests"),
                "--client-mib",
            ));
        }
        let exceeds_share = self
            .limits
            .exceeds_share(|load| &load.request_bytes, limit_bytes);
        let own_bytes = self.bytes.load(Relaxed);
        // A database may always have one request, however small its share is.
        let has_others = self.limits.load.request_bytes.load(Relaxed) > own_bytes;
        if exceeds_share && has_others && own_bytes > SMALL_REQUEST_BYTES {
            return Err(share_reached("unanswered requests", "--client-mib"));
        }
        Ok(())
    }

    /// For a stream of requests, which has just completed a message: only this many of its bytes
    /// still wait. Fails if the calls of that message must be refused.
    pub fn keep(&self, bytes: usize) -> Result<(), TxnError> {
        for counter in self.byte_counters() {
            counter.fetch_add(bytes, Relaxed);
        }
        let before = self.bytes.swap(bytes, Relaxed);
        for counter in self.byte_counters() {
            counter.fetch_sub(before, Relaxed);
        }
        self.check_requests(1)?;
        self.check_answers()
    }

    /// For a stream of requests: this many of the bytes that it has kept are answered.
    pub fn release(&self, bytes: usize) {
        self.bytes.fetch_sub(bytes, Relaxed);
        for counter in self.byte_counters() {
            counter.fetch_sub(bytes, Relaxed);
        }
    }

    /// Large answers wait for their memory instead. So this fails only for a client that leaves
    /// many small ones unread.
    fn check_answers(&self) -> Result<(), TxnError> {
        let memory = self.usage.memory.get();
        let is_overdrawn = memory.is_some_and(|client| client.is_overdrawn());
        if !is_overdrawn {
            return Ok(());
        }
        let limit_mib = ANSWER_FACTOR * self.limit_mib();
        Err(reached(
            format_args!("this client has not read {limit_mib} MiB of answers"),
            "four times --client-mib",
        ))
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.counter().fetch_sub(1, Relaxed);
        if self.kind == CallKind::Single {
            self.limits.load.calls.fetch_sub(1, Relaxed);
            self.limits.node.load.calls.fetch_sub(1, Relaxed);
        }
        self.release(self.bytes.load(Relaxed));
    }
}
