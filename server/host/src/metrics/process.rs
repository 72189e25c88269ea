//! What the kernel knows of this process, from `/proc` (see proc(5)). Without `/proc`, the figures
//! are 0.

use std::fs;
use std::path::Path;
use std::time::Duration;

use rustix::process::{Resource, getrlimit};

/// `/proc` counts time in hundredths of a second, whatever the kernel's own tick.
const TICK: Duration = Duration::from_millis(10);

pub fn cpu_time() -> Duration {
    let stat = fs::read_to_string("/proc/self/stat").unwrap_or_default();
    // The name in parentheses may hold spaces. The user and system times are the 12th and 13th
    // fields after it.
    let fields = stat
        .rsplit(')')
        .next()
        .unwrap_or_default()
        .split_whitespace();
    let ticks: u64 = fields
        .skip(11)
        .take(2)
        .filter_map(|field| field.parse::<u64>().ok())
        .sum();
    TICK.mul_f64(ticks as f64)
}

/// Resident memory in bytes: all of it, and the part that is not a mapped file.
pub fn memory() -> [u64; 2] {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let kib = |name| {
        status.lines().find_map(|line| {
            let amount = line.strip_prefix(name)?;
            amount.trim_end_matches("kB").trim().parse().ok()
        })
    };
    ["VmRSS:", "RssAnon:"].map(|name| kib(name).unwrap_or(0u64) << 10)
}

/// The size of the file system that holds `dir`. Some, such as ramfs, report none.
pub fn file_system_bytes(dir: &Path) -> Option<u64> {
    let stat = rustix::fs::statvfs(dir).ok()?;
    let bytes = stat.f_blocks.saturating_mul(stat.f_frsize);
    if bytes == 0 {
        return None;
    }
    Some(bytes)
}

/// The open files, and their limit.
pub fn files() -> (u64, u64) {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let open = match fs::read_dir("/proc/self/fd") {
        Ok(listing) => listing.count() as u64,
        Err(error) if error.raw_os_error() == Some(rustix::io::Errno::MFILE.raw_os_error()) => {
            limit
        }
        Err(_) => 0,
    };
    (open, limit)
}
