//! Proxies between etcd members, which cut and delay their links as those between nodes.

use super::switch::{Routes, Switch};
use crate::ports::free_address;
use crate::proxy::{AtHeal, ProxyMesh};
use crate::{Node, Result};

/// The way from member to member: the advertised switch, the pair's proxy, and the listener.
pub(super) struct Network {
    _switches: Vec<Switch>,
    pub links: ProxyMesh,
    /// The HOST:PORT on which each member listens for the others.
    pub listeners: Vec<String>,
}

impl Network {
    /// `peers` has the URL that each member advertises.
    pub(super) async fn start(members: &[Node], peers: &[String]) -> Result<Network> {
        let listeners = members.iter().map(|_| free_address());
        let listeners: Vec<String> = listeners.collect::<std::io::Result<_>>()?;
        let names: Vec<&str> = members.iter().map(Node::name).collect();
        let targets: Vec<(&str, &str)> =
            std::iter::zip(names.clone(), listeners.iter().map(String::as_str)).collect();
        let links = ProxyMesh::start(&targets, AtHeal::Deliver).await?;

        let mut switches = Vec::new();
        for to in 0..members.len() {
            let mut routes = Routes {
                by_sender: Vec::new(),
                direct: listeners[to].clone(),
            };
            for from in (0..members.len()).filter(|from| *from != to) {
                let proxy = links.address(names[from], names[to]).to_string();
                routes.by_sender.push((peers[from].clone(), proxy));
            }
            let address = peers[to].trim_start_matches("http://");
            switches.push(Switch::start(address, routes).await?);
        }
        Ok(Network {
            _switches: switches,
            links,
            listeners,
        })
    }
}
