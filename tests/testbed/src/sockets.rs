//! Finds the process that has opened a connection. All processes connect from 127.0.0.1, so only
//! the kernel's table of sockets tells them apart.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

const TABLE: &str = "/proc/net/tcp";
const LOCAL_COLUMN: usize = 1;
const REMOTE_COLUMN: usize = 2;
const INODE_COLUMN: usize = 9;
/// A read of the table skips rows while other sockets come and go.
const READS: usize = 10;

/// The port of a socket, and the port to which it has connected.
pub type Ports = (u16, u16);

/// The inode of each of these sockets that still exists. A read takes tens of milliseconds.
pub fn inodes(sockets: &[Ports]) -> io::Result<BTreeMap<Ports, u64>> {
    let mut found = BTreeMap::new();
    for _ in 0..READS {
        if found.len() == sockets.len() {
            break;
        }
        let table = std::fs::read_to_string(TABLE)?;
        let rows = table.lines().filter_map(parse_row);
        found.extend(rows.filter(|(ports, _)| sockets.contains(ports)));
    }
    Ok(found)
}

/// Returns `None` for the heading.
fn parse_row(row: &str) -> Option<(Ports, u64)> {
    let columns: Vec<&str> = row.split_ascii_whitespace().collect();
    let port = |column: usize| {
        let (_, digits) = columns.get(column)?.split_once(':')?;
        u16::from_str_radix(digits, 16).ok()
    };
    let ports = (port(LOCAL_COLUMN)?, port(REMOTE_COLUMN)?);
    let inode = columns.get(INODE_COLUMN)?.parse().ok()?;
    Some((ports, inode))
}

/// Whether a process has the socket open.
pub fn holds(process_id: u32, inode: u64) -> bool {
    let Ok(descriptors) = std::fs::read_dir(format!("/proc/{process_id}/fd")) else {
        return false;
    };
    let socket = format!("socket:[{inode}]");
    descriptors
        .flatten()
        .filter_map(|descriptor| std::fs::read_link(descriptor.path()).ok())
        .any(|link| link == Path::new(&socket))
}
