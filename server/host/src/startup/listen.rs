//! The listening socket. A start binds it before writing anything.

use std::io::ErrorKind;
use std::net::{IpAddr, TcpListener, ToSocketAddrs};

use tracing::warn;

use super::join::Joined;
use crate::config::urls::Address;
use crate::config::{Endpoint, ServeConfig};
use crate::failure::Failure;
use crate::sockets::{Listener, unusable};

/// A listening socket, and its addresses as stored in `node.meta`.
#[derive(Debug)]
pub struct Listening {
    /// Connections wait in the backlog until the server accepts them.
    pub socket: TcpListener,
    /// The requested HOST:PORT, with port 0 replaced by the bound port.
    pub listen: String,
    /// The address at which peers and clients reach the node.
    pub advertise: String,
}

/// As [`bind`], but makes a Unix socket if the peers use those.
///
/// The fields of [`Listening`] are released, so `socket` then only carries the descriptor to
/// [`Listener::adopt`]. A program that embeds a node cannot ask for Unix sockets.
pub(super) fn bind_for(
    config: &ServeConfig,
    listen: &Endpoint,
    advertise: Option<&Endpoint>,
) -> Result<Listening, Failure> {
    if !config.ports.peers_use_unix_sockets {
        return bind(listen, advertise);
    }
    let address = Address::Unix(listen.to_string());
    let socket = Listener::bind(&address, &[])
        .map_err(|error| unusable(&address, "peers", "the peer URL", &error))?;
    Ok(Listening {
        socket: socket.into_descriptor().into(),
        listen: listen.to_string(),
        advertise: advertise.unwrap_or(listen).to_string(),
    })
}

/// Binds `listen`. The advertised address defaults to the listen address.
pub fn bind(listen: &Endpoint, advertise: Option<&Endpoint>) -> Result<Listening, Failure> {
    let cannot = |why: &dyn std::fmt::Display, next: &str| {
        Failure::new(format!("cannot listen on {listen}"), why, next)
    };
    let host = listen.host();
    let port = listen.port();
    if advertise.is_none() && is_wildcard(listen.as_str()) {
        let next =
            format!("pass the address at which they reach this node: --advertise HOST:{port}");
        return Err(cannot(
            &format!("other machines cannot connect to {host}"),
            &next,
        ));
    }

    if let Err(error) = listen.as_str().to_socket_addrs() {
        return Err(cannot(&error, &format!("check the host name `{host}`")));
    }
    let bound = Listener::bind(&Address::Tcp(listen.clone()), &[]);
    let listener = bound.map_err(|error| match error.kind() {
        ErrorKind::AddrInUse => cannot(
            &format!("another process has port {port}"),
            "stop that process, or choose another port with --listen (0 picks a free port)",
        ),
        ErrorKind::AddrNotAvailable => cannot(
            &error,
            "pass an address of this machine with --listen, and the public address with \
                 --advertise",
        ),
        ErrorKind::PermissionDenied => {
            cannot(&error, "choose a port of 1024 or above with --listen")
        }
        _ => cannot(&error, "choose another address with --listen"),
    })?;

    let socket = TcpListener::from(listener.into_descriptor());
    let bound = socket.local_addr().map_err(|error| cannot(&error, ""))?;
    let port = bound.port();
    // Debian's /etc/hosts gives a machine's own name the address 127.0.1.1.
    if bound.ip().is_loopback() && !is_local(listen.as_str()) {
        warn!(
            "{host} is the loopback address {} here, so no other machine can reach this node; \
             correct /etc/hosts, or pass --listen 0.0.0.0:{port} --advertise {host}:{port}",
            bound.ip()
        );
    }
    let listen = format!("{}:{port}", listen.host());
    let advertise = match advertise {
        // In an advertised address, port 0 means the bound port.
        Some(other) if other.port() == 0 => format!("{}:{port}", other.host()),
        Some(other) => other.to_string(),
        None => listen.clone(),
    };
    Ok(Listening {
        socket,
        listen,
        advertise,
    })
}

/// The host of HOST:PORT, if it is an IP address.
fn ip(address: &str) -> Option<IpAddr> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_start_matches('[')
        .trim_end_matches(']')
        .parse()
        .ok()
}

/// Whether the host is a wildcard such as 0.0.0.0. A node can listen on it, but peers cannot
/// connect to it.
fn is_wildcard(address: &str) -> bool {
    ip(address).is_some_and(|ip| ip.is_unspecified())
}

/// Whether the host is a loopback address.
fn is_local(address: &str) -> bool {
    let name = address.rsplit_once(':').map_or(address, |(host, _)| host);
    name.eq_ignore_ascii_case("localhost") || ip(address).is_some_and(|ip| ip.is_loopback())
}

/// Warns about advertised addresses that other members probably cannot reach.
///
/// # Errors
/// If this node advertises a wildcard address.
pub(super) fn check_reach(listening: &Listening, joined: &Joined) -> Result<(), Failure> {
    let own = &listening.advertise;
    if is_wildcard(own) {
        return Err(Failure::new(
            format!("the other nodes cannot reach this one at {own}"),
            "this is a wildcard address: each node would connect to its own machine",
            "pass --advertise HOST:PORT with the host name or IP address of this machine",
        ));
    }

    let members = &joined.members;
    let has_local_peer = members.iter().any(|member| is_local(&member.address));
    if let Some(member) = members.iter().find(|member| is_wildcard(&member.address)) {
        let name = &member.name;
        let address = &member.address;
        warn!(
            "{name} advertises {address}, which only its own machine can reach; start it with \
             --advertise HOST:PORT"
        );
    } else if is_local(own) && !has_local_peer {
        warn!(
            "this node advertises {own}, which only this machine can reach; remote peers need \
             --advertise HOST:PORT"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_zero_becomes_the_bound_port_and_a_port_in_use_is_reported() {
        let first = bind(
            &"127.0.0.1:0".parse().unwrap(),
            Some(&"localhost:0".parse().unwrap()),
        )
        .unwrap();
        assert!(!first.listen.ends_with(":0"), "{}", first.listen);
        assert_eq!(
            first.advertise.rsplit_once(':').unwrap().1,
            first.listen.rsplit_once(':').unwrap().1
        );
        let error = bind(&first.listen.parse().unwrap(), None)
            .unwrap_err()
            .to_string();
        assert!(
            error.contains(&first.listen) && error.contains("another process has port"),
            "{error}"
        );
    }

    #[test]
    fn advertising_a_wildcard_address_is_rejected() {
        let address = |text: &str| text.parse::<Endpoint>().unwrap();
        for listen in ["0.0.0.0:0", "[::]:0", "[0:0::0]:0"] {
            let error = bind(&address(listen), None).unwrap_err().to_string();
            assert!(error.contains("--advertise HOST"), "{error}");
        }
        let joined = Joined {
            cluster_id: 1,
            database_id: 1,
            members: Vec::new(),
        };
        let check = |advertise: &str| {
            let listening = bind(&address("127.0.0.1:0"), Some(&address(advertise))).unwrap();
            check_reach(&listening, &joined)
        };
        check("db1.example:7001").unwrap();
        let error = check("0.0.0.0:7001").unwrap_err().to_string();
        assert!(error.contains("--advertise HOST"), "{error}");
    }

    #[test]
    fn loopback_addresses_are_recognized() {
        for local in [
            "127.0.0.1:1",
            "127.9.0.1:1",
            "localhost:1",
            "LOCALHOST:1",
            "[::1]:1",
        ] {
            assert!(is_local(local), "{local}");
        }
        for not in ["10.0.0.1:1", "localhost.example:1", "[fe80::1]:1", "db1:1"] {
            assert!(!is_local(not), "{not}");
        }
    }
}
