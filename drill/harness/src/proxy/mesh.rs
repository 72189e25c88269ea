//! A proxy for each ordered pair of nodes.
//!
//! Requests from node A to node B, and their responses, pass through the proxy (A, B). Packets from
//! A to B therefore use two proxies: (A, B) on connections that A opened, and (B, A) on those that
//! B opened. A one-way cut holds the matching direction of both.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;

use tokio::sync::Mutex;

use super::FaultProxy;
use super::fault::{AtHeal, Fault, Flow};

/// Proxies between named nodes. Cuts accumulate until they are healed. A cut replaces any fault set
/// directly on the affected proxies.
///
/// # Errors
/// The methods that cut or heal fail as [`FaultProxy::set`] does.
///
/// # Panics
/// All methods panic on an unknown node name.
#[derive(Debug)]
pub struct ProxyMesh {
    nodes: Vec<String>,
    proxies: BTreeMap<(usize, usize), FaultProxy>,
    at_heal: AtHeal,
    /// The blocked (sender, receiver) pairs.
    cut: Mutex<BTreeSet<(usize, usize)>>,
}

impl ProxyMesh {
    /// Starts proxies between nodes, given by name and `HOST:PORT`. `at_heal` decides what happens
    /// to connections when a cut heals.
    ///
    /// # Errors
    /// If there is no free port.
    ///
    /// # Panics
    /// If two nodes have the same name.
    pub async fn start(nodes: &[(&str, &str)], at_heal: AtHeal) -> io::Result<ProxyMesh> {
        let names: BTreeSet<&str> = nodes.iter().map(|(name, _)| *name).collect();
        assert_eq!(
            names.len(),
            nodes.len(),
            "two nodes have the same name: {nodes:?}"
        );
        let mut proxies = BTreeMap::new();
        for from in 0..nodes.len() {
            for (to, (_, target)) in nodes.iter().enumerate().filter(|(to, _)| *to != from) {
                proxies.insert((from, to), FaultProxy::start(target).await?);
            }
        }
        let nodes = nodes.iter().map(|(name, _)| name.to_string()).collect();
        Ok(ProxyMesh {
            nodes,
            proxies,
            at_heal,
            cut: Mutex::default(),
        })
    }

    /// The proxy through which `from` connects to `to`.
    ///
    /// # Panics
    /// If a name is unknown or both are the same.
    pub fn proxy(&self, from: &str, to: &str) -> &FaultProxy {
        let pair = (self.number(from), self.number(to));
        self.proxies
            .get(&pair)
            .unwrap_or_else(|| panic!("a node needs no proxy to reach itself: {from:?}"))
    }

    /// The address at which `from` reaches `to`.
    ///
    /// # Panics
    /// As [`Self::proxy`].
    pub fn address(&self, from: &str, to: &str) -> SocketAddr {
        self.proxy(from, to).address()
    }

    /// Blocks all traffic between two nodes.
    pub async fn cut(&self, one: &str, other: &str) -> io::Result<()> {
        let one = self.number(one);
        let other = self.number(other);
        self.add([(one, other), (other, one)]).await
    }

    /// Blocks packets from `from` to `to`, whichever node opened the connection.
    pub async fn cut_one_way(&self, from: &str, to: &str) -> io::Result<()> {
        self.add([(self.number(from), self.number(to))]).await
    }

    /// Blocks all traffic to and from a node.
    pub async fn isolate(&self, node: &str) -> io::Result<()> {
        let node = self.number(node);
        let others = (0..self.nodes.len()).filter(|other| *other != node);
        self.add(others.flat_map(|other| [(node, other), (other, node)]))
            .await
    }

    /// Blocks all traffic between nodes of different groups.
    ///
    /// # Panics
    /// Unless each node is in exactly one group.
    pub async fn split(&self, groups: &[&[&str]]) -> io::Result<()> {
        let mut group_of = vec![None; self.nodes.len()];
        for (group, members) in groups.iter().enumerate() {
            for member in *members {
                let before = group_of[self.number(member)].replace(group);
                assert_eq!(before, None, "a node is in two groups: {member:?}");
            }
        }
        assert!(
            group_of.iter().all(Option::is_some),
            "a node is in no group: {groups:?} of {:?}",
            self.nodes
        );
        let apart = |pair: &(usize, usize)| group_of[pair.0] != group_of[pair.1];
        self.add(self.proxies.keys().copied().filter(apart)).await
    }

    /// Removes all cuts and all faults set on individual proxies.
    pub async fn heal(&self) -> io::Result<()> {
        self.set_all(Fault::pass()).await
    }

    /// Replaces all cuts and faults by `fault` on every proxy.
    pub async fn set_all(&self, fault: Fault) -> io::Result<()> {
        let mut cut = self.cut.lock().await;
        cut.clear();
        for proxy in self.proxies.values() {
            proxy.set(fault).await?;
        }
        Ok(())
    }

    async fn add(&self, pairs: impl IntoIterator<Item = (usize, usize)>) -> io::Result<()> {
        let mut cut = self.cut.lock().await;
        let new: Vec<_> = pairs.into_iter().collect();
        cut.extend(&new);
        // A cut affects both proxies of a pair. All other proxies keep their faults.
        let affected: BTreeSet<_> = new
            .iter()
            .flat_map(|(from, to)| [(*from, *to), (*to, *from)])
            .collect();
        for (from, to) in affected {
            let flow = |pair| {
                if cut.contains(&pair) {
                    Flow::Hold
                } else {
                    Flow::Pass
                }
            };
            let to_target = flow((from, to));
            let to_client = flow((to, from));
            let fault = Fault {
                to_target,
                to_client,
                at_heal: self.at_heal,
                ..Fault::pass()
            };
            let proxy = self
                .proxies
                .get(&(from, to))
                .expect("a node cannot be cut from itself");
            proxy.set(fault).await?;
        }
        Ok(())
    }

    fn number(&self, name: &str) -> usize {
        let found = self.nodes.iter().position(|node| node == name);
        found.unwrap_or_else(|| panic!("there is no node {name:?}; there are {:?}", self.nodes))
    }
}
