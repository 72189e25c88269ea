//! Cuts the links between processes that know each other by one advertised address.
//!
//! A one-way cut needs a proxy for each ordered pair. A node with etcd's flags cannot be given
//! another address for each peer, and TLS hides the sender's name. So a *relay* listens on the
//! advertised address, asks the kernel which process has connected, and leads the connection
//! through the proxy of that pair. Connections of other programs are never cut.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use calamus_harness::proxy::{Fault, FaultProxy, Flow};
use calamus_harness::{Context, Error, Result};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Mutex;

use crate::request::{Links, Relay};
use crate::sockets;

const BUFFER_BYTES: usize = 64 << 10;

/// The names of two processes: from, and to.
type Pair = (String, String);

#[derive(Default)]
pub struct Network {
    /// The id of each process at its last start.
    pub process_ids: BTreeMap<String, u32>,
    /// The processes that have a relay.
    relayed: BTreeSet<String>,
    /// By the process that connects, and the one that listens. The first connection creates each.
    proxies: BTreeMap<Pair, FaultProxy>,
    /// By sender and receiver, whichever of them has connected.
    cuts: BTreeSet<Pair>,
}

impl Network {
    pub async fn cut(&mut self, links: &Links) -> Result<()> {
        let pairs = self.pairs(links)?;
        self.cuts.extend(pairs);
        self.apply_cuts().await
    }

    pub async fn heal(&mut self, links: &Links) -> Result<()> {
        for pair in self.pairs(links)? {
            self.cuts.remove(&pair);
        }
        self.apply_cuts().await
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

    async fn apply_cuts(&self) -> Result<()> {
        for ((caller, callee), proxy) in &self.proxies {
            proxy.set(self.fault(caller, callee)).await?;
        }
        Ok(())
    }

    fn fault(&self, caller: &str, callee: &str) -> Fault {
        Fault {
            to_target: self.flow(caller, callee),
            to_client: self.flow(callee, caller),
            ..Fault::pass()
        }
    }

    fn flow(&self, from: &str, to: &str) -> Flow {
        if self.cuts.contains(&(from.to_owned(), to.to_owned())) {
            Flow::Hold
        } else {
            Flow::Pass
        }
    }

    /// The address to which a relay passes the connection of the socket `inode`.
    async fn route(&mut self, inode: u64, relay: &Relay) -> io::Result<String> {
        let mut processes = self.process_ids.iter();
        let Some((caller, _)) = processes.find(|(_, id)| sockets::holds(**id, inode)) else {
            return Ok(relay.target.clone());
        };
        let pair = (caller.clone(), relay.name.clone());
        if !self.proxies.contains_key(&pair) {
            let proxy = FaultProxy::start(&relay.target).await?;
            proxy.set(self.fault(caller, &relay.name)).await?;
            self.proxies.insert(pair.clone(), proxy);
        }
        Ok(self.proxies[&pair].address().to_string())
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
            tokio::spawn(pass_on(incoming, network.clone(), relay.clone()));
        }
    });
    Ok(())
}

async fn pass_on(
    mut incoming: TcpStream,
    network: Arc<Mutex<Network>>,
    relay: Arc<Relay>,
) -> io::Result<()> {
    let from_port = incoming.peer_addr()?.port();
    let to_port = incoming.local_addr()?.port();
    let inode = tokio::task::spawn_blocking(move || sockets::inode(from_port, to_port)).await??;
    let address = network.lock().await.route(inode, &relay).await?;

    let mut outgoing = TcpStream::connect(address).await?;
    incoming.set_nodelay(true)?;
    outgoing.set_nodelay(true)?;
    tokio::io::copy_bidirectional_with_sizes(
        &mut incoming,
        &mut outgoing,
        BUFFER_BYTES,
        BUFFER_BYTES,
    )
    .await?;
    Ok(())
}
