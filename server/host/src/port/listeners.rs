//! The sockets of `--etcd-listen`.

use std::net::TcpListener;

use crate::access::ports::Ports;
use crate::database::ForeignPort;
use crate::failure::Failure;

/// Binds the addresses of `--etcd-listen`.
pub fn listen(ports: &Ports) -> Result<Vec<(TcpListener, ForeignPort)>, Failure> {
    let mut listeners = Vec::new();
    for port in &ports.etcd {
        let unusable = |error| {
            let what = format!("cannot listen on {} for etcd's clients", port.address);
            let flag = if port.is_for_named {
                "--etcd-databases-listen"
            } else {
                "--etcd-listen"
            };
            let next = format!("give {flag} a free port on an address of this machine");
            Failure::new(what, error, next)
        };
        let socket = TcpListener::bind(port.address.as_str()).map_err(unusable)?;
        let bound = socket.local_addr().map_err(unusable)?;
        let port = port.clone();
        listeners.push((socket, ForeignPort { bound, port }));
    }
    Ok(listeners)
}
