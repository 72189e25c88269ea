//! Cuts the links between processes that know each other by one advertised address.
//!
//! A node with etcd's flags cannot be given another address for each peer, and TLS hides the
//! sender's name. So a *relay* listens on the advertised address, and leads each connection through
//! a proxy of its own. Only a cut makes the network ask the kernel which process has connected,
//! because that is too slow for tests with short deadlines. Connections of other programs are never
//! cut.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use calamus_harness::proxy::{Fault, FaultProxy, Flow};
use calamus_harness::{Context, Error, Result};
use tokio::io::copy_bidirectional_with_sizes;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Mutex;

use crate::request::{Links, Relay};
use crate::sockets::{self, Ends};

const BUFFER_BYTES: usize = 64 << 10;

/// The names of a sender and a receiver.
type Pair = (String, String);

#[derive(Default)]
pub struct Network {
    /// The id of each process at its last start.
    pub process_ids: BTreeMap<String, u32>,
    /// The processes that have a relay.
    relayed: BTreeSet<String>,
    connections: BTreeMap<Ends, Connection>,
    cuts: BTreeSet<Pair>,
}

struct Connection {
    caller: Caller,
    callee: String,
    proxy: FaultProxy,
    /// The proxy then stays while a cut holds it, so that the callee does not see the end yet.
    has_ended: bool,
}

#[derive(PartialEq)]
enum Caller {
    NotLookedUp,
    Process(String),
    Stranger,
}

impl Connection {
    fn fault(&self, cuts: &BTreeSet<Pair>) -> Fault {
        let mut fault = Fault::pass();
        let Caller::Process(caller) = &self.caller else {
            return fault;
        };
        if cuts.contains(&(caller.clone(), self.callee.clone())) {
            fault.to_target = Flow::Hold;
        }
        if cuts.contains(&(self.callee.clone(), caller.clone())) {
            fault.to_client = Flow::Hold;
        }
        fault
    }
}

impl Network {
    pub async fn cut(&mut self, links: &Links) -> Result<()> {
        let pairs = self.pairs(links)?;
        self.cuts.extend(pairs);
        Ok(self.apply_cuts().await?)
    }

    pub async fn heal(&mut self, links: &Links) -> Result<()> {
        for pair in self.pairs(links)? {
            self.cuts.remove(&pair);
        }
        Ok(self.apply_cuts().await?)
    }

    fn pairs(&self, links: &Links) -> Result<Vec<Pair>> {
        for name in links.from.iter().chain(&links.to) {
            if !self.relayed.contains(name) {
                return Err(Error::new(format!("{name} has no relay")));
            }
        }
        let mut pairs = Vec::new();
        for from in &links.from {
            for to in links.to.iter().filter(|to| *to != from) {
                pairs.push((from.clone(), to.clone()));
            }
        }
        Ok(pairs)
    }

    async fn apply_cuts(&mut self) -> io::Result<()> {
        if !self.cuts.is_empty() {
            tokio::task::block_in_place(|| self.look_up_callers())?;
        }
        for connection in self.connections.values() {
            connection.proxy.set(connection.fault(&self.cuts)).await?;
        }
        self.drop_ended();
        Ok(())
    }

    fn look_up_callers(&mut self) -> io::Result<()> {
        for (ends, connection) in &mut self.connections {
            if connection.caller != Caller::NotLookedUp {
                continue;
            }
            connection.caller = Caller::Stranger;
            let Some(inode) = sockets::inode(*ends)? else {
                continue;
            };
            let mut processes = self.process_ids.iter();
            if let Some((name, _)) = processes.find(|(_, id)| sockets::holds(**id, inode)) {
                connection.caller = Caller::Process(name.clone());
            }
        }
        Ok(())
    }

    async fn add(&mut self, ends: Ends, callee: &str, proxy: FaultProxy) -> io::Result<()> {
        let connection = Connection {
            caller: Caller::NotLookedUp,
            callee: callee.to_owned(),
            proxy,
            has_ended: false,
        };
        self.connections.insert(ends, connection);
        if self.cuts.is_empty() {
            return Ok(());
        }
        self.apply_cuts().await
    }

    fn end(&mut self, ends: Ends) {
        if let Some(connection) = self.connections.get_mut(&ends) {
            connection.has_ended = true;
        }
        self.drop_ended();
    }

    fn drop_ended(&mut self) {
        let is_held = |connection: &Connection| connection.fault(&self.cuts) != Fault::pass();
        self.connections
            .retain(|_, connection| !connection.has_ended || is_held(connection));
    }
}

/// Starts a relay, which runs until the testbed ends.
pub async fn start_relay(network: Arc<Mutex<Network>>, relay: Relay) -> Result<()> {
    let listener = TcpListener::bind(&relay.address)
        .await
        .context(format!("cannot listen on {}", relay.address))?;
    network.lock().await.relayed.insert(relay.name.clone());
    let relay = Arc::new(relay);
    tokio::spawn(async move {
        while let Ok((incoming, _)) = listener.accept().await {
            // An error needs no report, because the caller sees its connection close.
            tokio::spawn(serve(incoming, network.clone(), relay.clone()));
        }
    });
    Ok(())
}

async fn serve(
    mut incoming: TcpStream,
    network: Arc<Mutex<Network>>,
    relay: Arc<Relay>,
) -> io::Result<()> {
    let ends = (incoming.peer_addr()?, incoming.local_addr()?);
    let proxy = FaultProxy::start(&relay.target).await?;
    let address = proxy.address();
    network.lock().await.add(ends, &relay.name, proxy).await?;
    let passed = pass_on(&mut incoming, address).await;
    network.lock().await.end(ends);
    passed
}

async fn pass_on(incoming: &mut TcpStream, proxy: SocketAddr) -> io::Result<()> {
    let mut outgoing = TcpStream::connect(proxy).await?;
    incoming.set_nodelay(true)?;
    outgoing.set_nodelay(true)?;
    copy_bidirectional_with_sizes(incoming, &mut outgoing, BUFFER_BYTES, BUFFER_BYTES).await?;
    Ok(())
}
