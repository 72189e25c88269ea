//! Finds the process that has opened a connection. All processes connect from 127.0.0.1, so only
//! the kernel tells them apart.
//!
//! It is asked for the one socket, as in `sock_diag(7)`. A read of `/proc/net/tcp` can take longer
//! than a node waits for its connection. The node would then open one after another, and the
//! relay would never catch up.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, SocketAddrV4};
use std::path::Path;

use socket2::{Domain, Protocol, Socket, Type};

// From Linux's `netlink.h`, `sock_diag.h` and `inet_diag.h`.
const AF_INET: u8 = 2;
const AF_NETLINK: i32 = 16;
const IPPROTO_TCP: u8 = 6;
const NETLINK_SOCK_DIAG: i32 = 4;
const NLMSG_ERROR: u16 = 2;
const NLM_F_REQUEST: u16 = 1;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const REQUEST_BYTES: u32 = 72;

// The offsets of fields in an answer.
const TYPE_OFFSET: usize = 4;
const ERROR_OFFSET: usize = 16;
const INODE_OFFSET: usize = 84;

/// The address of a socket, and the address to which it has connected.
pub type Ends = (SocketAddr, SocketAddr);

/// The inode of a socket, or `None` if it has gone or does not use IPv4.
pub fn inode(ends: Ends) -> io::Result<Option<u32>> {
    let (SocketAddr::V4(local), SocketAddr::V4(remote)) = ends else {
        return Ok(None);
    };
    let protocol = Protocol::from(NETLINK_SOCK_DIAG);
    let mut kernel = Socket::new(Domain::from(AF_NETLINK), Type::DGRAM, Some(protocol))?;
    kernel.write_all(&request(local, remote))?;
    let mut buffer = [0; 1024];
    let length = kernel.read(&mut buffer)?;
    let answer = &buffer[..length];

    if u16::from_ne_bytes(field(answer, TYPE_OFFSET)?) != NLMSG_ERROR {
        return Ok(Some(u32::from_ne_bytes(field(answer, INODE_OFFSET)?)));
    }
    let error = io::Error::from_raw_os_error(-i32::from_ne_bytes(field(answer, ERROR_OFFSET)?));
    if error.kind() == io::ErrorKind::NotFound {
        return Ok(None);
    }
    Err(error)
}

/// An `nlmsghdr` and an `inet_diag_req_v2`.
fn request(local: SocketAddrV4, remote: SocketAddrV4) -> Vec<u8> {
    let sequence_and_sender = [0; 8];
    let all_states = [0xff; 4];
    let rest_of_ipv6_address = [0; 12];
    let any_interface = [0; 4];
    let no_cookie = [0xff; 8];

    let mut bytes = Vec::new();
    bytes.extend(REQUEST_BYTES.to_ne_bytes());
    bytes.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    bytes.extend(NLM_F_REQUEST.to_ne_bytes());
    bytes.extend(sequence_and_sender);
    bytes.extend([AF_INET, IPPROTO_TCP, 0, 0]);
    bytes.extend(all_states);
    bytes.extend(local.port().to_be_bytes());
    bytes.extend(remote.port().to_be_bytes());
    for end in [local, remote] {
        bytes.extend(end.ip().octets());
        bytes.extend(rest_of_ipv6_address);
    }
    bytes.extend(any_interface);
    bytes.extend(no_cookie);
    bytes
}

fn field<const N: usize>(answer: &[u8], offset: usize) -> io::Result<[u8; N]> {
    let bytes = answer.get(offset..).and_then(<[u8]>::first_chunk);
    let short = || io::Error::other("the kernel's answer about a socket is too short");
    bytes.copied().ok_or_else(short)
}

/// Whether a process has the socket open.
pub fn holds(process_id: u32, inode: u32) -> bool {
    let Ok(descriptors) = std::fs::read_dir(format!("/proc/{process_id}/fd")) else {
        return false;
    };
    let socket = format!("socket:[{inode}]");
    descriptors
        .flatten()
        .filter_map(|descriptor| std::fs::read_link(descriptor.path()).ok())
        .any(|link| link == Path::new(&socket))
}
