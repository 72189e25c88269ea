//! The listening socket, taken before anything is written.

use std::io::ErrorKind;
use std::net::{IpAddr, TcpListener, ToSocketAddrs};

use tracing::warn;

use super::join::Joined;
use crate::config::Endpoint;
use crate::failure::Failure;

/// A socket that listens, and its addresses as they are kept in `node.meta`.
#[derive(Debug)]
pub struct Listening {
    /// Bound and listening; connections wait until the server takes them.
    pub socket: TcpListener,
    /// HOST:PORT as asked, with the port that was taken where 0 was asked.
    pub listen: String,
    /// Where others reach it.
    pub advertise: String,
}

/// Binds `listen`. Without `advertise`, others are told the same address.
pub fn bind(listen: &Endpoint, advertise: Option<&Endpoint>) -> Result<Listening, Failure> {
    let cannot =
        |why: &dyn std::fmt::Display, next: String| Failure::new(format!("cannot listen on {listen}"), why, next);
    if advertise.is_none() && is_everywhere(listen.as_str()) {
        return Err(cannot(
            &format!("nobody can reach a node under {}", listen.host()),
            format!("say where the others reach it: --advertise HOST:{}", listen.port()),
        ));
    }
    let addresses: Vec<_> = listen
        .as_str()
        .to_socket_addrs()
        .map_err(|error| cannot(&error, format!("check the host name `{}`", listen.host())))?
        .collect();
    let socket = TcpListener::bind(&addresses[..]).map_err(|error| match error.kind() {
        ErrorKind::AddrInUse => cannot(
            &format!("another process has port {}", listen.port()),
            "stop that process, or choose another port with --listen (0 takes a free one)".to_owned(),
        ),
        ErrorKind::AddrNotAvailable => cannot(
            &error,
            "choose an address of this machine with --listen, and --advertise for what others see".to_owned(),
        ),
        ErrorKind::PermissionDenied => cannot(&error, "choose a port of 1024 or above with --listen".to_owned()),
        _ => cannot(&error, "choose another address with --listen".to_owned()),
    })?;
    let port = socket.local_addr().map_err(|error| cannot(&error, String::new()))?.port();
    let listen = format!("{}:{port}", listen.host());
    let advertise = match advertise {
        // Port 0 of an advertised address is the port that was taken.
        Some(other) if other.port() == 0 => format!("{}:{port}", other.host()),
        Some(other) => other.to_string(),
        None => listen.clone(),
    };
    Ok(Listening { socket, listen, advertise })
}

/// The host of HOST:PORT as a number, if it is one.
fn number(address: &str) -> Option<IpAddr> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']').parse().ok()
}

/// Whether an address means all of this machine's: good to listen on, and no place that others could go to.
fn is_everywhere(address: &str) -> bool {
    number(address).is_some_and(|number| number.is_unspecified())
}

/// Whether only this machine reaches an address.
fn is_local(address: &str) -> bool {
    let name = address.rsplit_once(':').map_or(address, |(host, _)| host);
    name.eq_ignore_ascii_case("localhost") || number(address).is_some_and(|number| number.is_loopback())
}

/// Looks whether the nodes of the cluster that is joined can reach this one and each other.
///
/// # Errors
/// When this node advertises an address that is no place.
pub fn check_reach(listening: &Listening, joined: &Joined) -> Result<(), Failure> {
    let own = &listening.advertise;
    if is_everywhere(own) {
        return Err(Failure::new(
            format!("the other nodes cannot reach this one at {own}"),
            "that means every address of the machine where it is used: each of them would reach itself",
            "say --advertise HOST:PORT with the name or number that this machine has in the network",
        ));
    }
    if let Some(member) = joined.members.iter().find(|member| is_everywhere(&member.address)) {
        warn!(
            "{} says that it is at {}, where only its own machine reaches it; start it with --advertise HOST:PORT",
            member.name, member.address
        );
    } else if is_local(own) && !joined.members.iter().any(|member| is_local(&member.address)) {
        warn!(
            "this node says that it is at {own}, where only this machine reaches it; if the other nodes are on other machines, \
             start it with --advertise HOST:PORT"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_zero_becomes_the_port_that_was_taken_and_a_taken_port_is_named() {
        let first = bind(&"127.0.0.1:0".parse().unwrap(), Some(&"localhost:0".parse().unwrap())).unwrap();
        assert!(!first.listen.ends_with(":0"), "{}", first.listen);
        assert_eq!(first.advertise.rsplit_once(':').unwrap().1, first.listen.rsplit_once(':').unwrap().1);
        let error = bind(&first.listen.parse().unwrap(), None).unwrap_err().to_string();
        assert!(error.contains(&first.listen) && error.contains("another process has port"), "{error}");
    }

    #[test]
    fn an_address_that_nobody_can_reach_is_refused() {
        let address = |text: &str| text.parse::<Endpoint>().unwrap();
        for listen in ["0.0.0.0:0", "[::]:0", "[0:0::0]:0"] {
            let error = bind(&address(listen), None).unwrap_err().to_string();
            assert!(error.contains("--advertise HOST"), "{error}");
        }
        let joined = Joined {
            host: String::new(),
            cluster_id: 1,
            database_id: 1,
            is_led: true,
            members: Vec::new(),
            silent: Vec::new(),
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
    fn an_address_of_this_machine_only_is_known() {
        for local in ["127.0.0.1:1", "127.9.0.1:1", "localhost:1", "LOCALHOST:1", "[::1]:1"] {
            assert!(is_local(local), "{local}");
        }
        for not in ["10.0.0.1:1", "localhost.example:1", "[fe80::1]:1", "db1:1"] {
            assert!(!is_local(not), "{not}");
        }
    }
}
