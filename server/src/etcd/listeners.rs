//! The sockets of `--etcd-listen`, and the URLs by which the member list names them.

use std::net::{SocketAddr, TcpListener};

use crate::access::ports::{EtcdPort, Ports};
use crate::config::ServeConfig;
use crate::config::urls::{Scheme, Urls};
use crate::failure::Failure;

/// A bound address of `--etcd-listen`.
pub struct Listener {
    pub socket: TcpListener,
    pub bound: SocketAddr,
    pub port: EtcdPort,
}

impl Listener {
    pub fn is_loopback(&self) -> bool {
        self.bound.ip().to_canonical().is_loopback()
    }
}

/// Binds the addresses of `--etcd-listen`.
pub fn listen(ports: &Ports) -> Result<Vec<Listener>, Failure> {
    let bind = |port: &EtcdPort| {
        let unusable = |error| {
            let next = "give --etcd-listen a free port on an address of this machine";
            Failure::new(
                format!("cannot listen on {} for etcd's clients", port.address),
                error,
                next,
            )
        };
        let socket = TcpListener::bind(port.address.as_str()).map_err(unusable)?;
        let bound = socket.local_addr().map_err(unusable)?;
        Ok(Listener {
            socket,
            bound,
            port: port.clone(),
        })
    };
    ports.etcd.iter().map(bind).collect()
}

/// This node's URLs for etcd's clients. It has none if they use its own port, whose address is
/// `own`.
pub fn advertised(
    config: &ServeConfig,
    listeners: &[Listener],
    own: &str,
    own_scheme: Scheme,
) -> Vec<String> {
    let mut urls = Vec::new();
    for url in Urls::of(&config.etcd.etcd_advertise) {
        let same_port = listeners
            .iter()
            .find(|listener| listener.bound.port() == url.address.port());
        let implied = same_port
            .or(listeners.first())
            .map_or(own_scheme, |listener| listener.port.scheme);
        let scheme = url.scheme.unwrap_or(implied);
        urls.push(format!("{}://{}", scheme.as_str(), url.address));
    }
    if !urls.is_empty() {
        return urls;
    }
    // A client on another machine would take a loopback address for its own.
    let all_are_loopback = listeners.iter().all(Listener::is_loopback);
    let reachable = listeners
        .iter()
        .filter(|one| all_are_loopback || !one.is_loopback());
    for Listener { bound, port, .. } in reachable {
        let address = match own.rsplit_once(':') {
            Some((host, _)) if bound.ip().is_unspecified() => format!("{host}:{}", bound.port()),
            _ => bound.to_string(),
        };
        urls.push(format!("{}://{address}", port.scheme.as_str()));
    }
    urls
}
