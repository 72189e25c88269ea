//! Finds the process that has opened a connection. All processes connect from 127.0.0.1, so only
//! the kernel's table of sockets tells them apart.

use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::path::Path;

const TABLE: &str = "/proc/net/tcp";
const LOCAL_COLUMN: usize = 1;
const REMOTE_COLUMN: usize = 2;
const INODE_COLUMN: usize = 9;
/// The inode of a socket that its process has closed.
const CLOSED: u64 = 0;
/// A read of the table skips rows while other sockets come and go.
const READS: usize = 10;

/// The inode of the socket that connects one port with another.
///
/// # Errors
/// If its process has closed it already.
pub fn inode(from_port: u16, to_port: u16) -> io::Result<u64> {
    for _ in 0..READS {
        match search(from_port, to_port)? {
            Some(CLOSED) => break,
            Some(inode) => return Ok(inode),
            None => {}
        }
    }
    Err(io::ErrorKind::NotConnected.into())
}

fn search(from_port: u16, to_port: u16) -> io::Result<Option<u64>> {
    let from = format!(":{from_port:04X}");
    let to = format!(":{to_port:04X}");
    for row in BufReader::new(File::open(TABLE)?).lines() {
        let row = row?;
        if !row.contains(&from) {
            continue;
        }
        let columns: Vec<&str> = row.split_whitespace().collect();
        if columns[LOCAL_COLUMN].ends_with(&from) && columns[REMOTE_COLUMN].ends_with(&to) {
            return Ok(columns[INODE_COLUMN].parse().ok());
        }
    }
    Ok(None)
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
