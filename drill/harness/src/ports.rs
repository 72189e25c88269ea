//! Loopback ports that stay free while their node is down.
//!
//! Binding port 0 yields an ephemeral port. While the node is down, an outgoing connection can take
//! that port and block the restart. This module therefore picks random ports below the ephemeral
//! range, and never the same one twice.
//!
//! Tests run in several processes at once. To reserve a TCP port against the others, a process
//! holds the UDP port of the same number. The kernel releases it when the process exits.

use std::collections::{HashSet, VecDeque};
use std::io;
use std::net::{Ipv4Addr, UdpSocket};
use std::sync::LazyLock;

use parking_lot::Mutex;
use tokio::net::TcpSocket;

/// A reservation costs a file descriptor, so a long run keeps only the newest ones.
const MAX_RESERVATIONS: usize = 128;

/// All ports that this process has handed out, and its reservations.
static TAKEN: LazyLock<Mutex<(HashSet<u16>, VecDeque<UdpSocket>)>> = LazyLock::new(Mutex::default);

fn range() -> std::ops::Range<u16> {
    let ephemeral =
        std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").unwrap_or_default();
    let lowest = ephemeral
        .split_whitespace()
        .next()
        .and_then(|text| text.parse().ok())
        .unwrap_or(32_768_u16);
    // If the ephemeral range starts low, fall back to high ports, although they may be ephemeral
    // too.
    if lowest > 12_000 {
        10_000..lowest
    } else {
        40_000..65_000
    }
}

fn reserve(port: u16) -> io::Result<UdpSocket> {
    let reservation = UdpSocket::bind((Ipv4Addr::LOCALHOST, port))?;
    // Bind without listening. A child that another thread forks right now briefly shares this
    // socket, and a shared listener would block the port.
    let probe = TcpSocket::new_v4()?;
    probe.set_reuseaddr(true)?;
    probe.bind(reservation.local_addr()?)?;
    Ok(reservation)
}

/// Reserves a free port and returns `127.0.0.1:PORT`.
///
/// # Errors
/// If no free port is found.
pub fn free_address() -> io::Result<String> {
    let range = range();
    let (taken, reservations) = &mut *TAKEN.lock();
    for _ in 0..1_000 {
        let port = rand::random_range(range.clone());
        let Ok(reservation) = reserve(port) else {
            continue;
        };
        let is_new = taken.insert(port);
        if is_new {
            reservations.push_front(reservation);
            reservations.truncate(MAX_RESERVATIONS);
            return Ok(format!("127.0.0.1:{port}"));
        }
    }
    Err(io::Error::new(
        io::ErrorKind::AddrNotAvailable,
        format!("no free port in {range:?}"),
    ))
}

#[cfg(test)]
mod tests {
    use std::net::{SocketAddr, TcpListener};

    use super::*;

    #[test]
    fn a_reserved_port_can_be_bound_but_not_reserved_again() {
        let address: SocketAddr = free_address().unwrap().parse().unwrap();
        assert!(reserve(address.port()).is_err());
        TcpListener::bind(address).unwrap();
    }

    #[test]
    fn a_port_with_a_listener_is_not_reserved() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        assert!(reserve(listener.local_addr().unwrap().port()).is_err());
    }
}
