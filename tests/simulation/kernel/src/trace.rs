//! The record of one run: lines for a person, and a hash that tells two runs apart.
//!
//! The hash covers the lines, and also each turn of a thread and each byte on the network.

use std::fmt;
use std::io::{self, Write as _};
use std::os::fd::AsFd;
use std::sync::LazyLock;

use parking_lot::Mutex;
use xxhash_rust::xxh3::Xxh3Default;

use crate::{as_carrier, machine_name, now};

static HASHER: Mutex<Xxh3Default> = Mutex::new(Xxh3Default::new());
/// Standard output without its lock, which a simulated thread may hold.
static OUTPUT: LazyLock<std::fs::File> = LazyLock::new(|| {
    let copy = io::stdout().as_fd().try_clone_to_owned();
    copy.expect("standard output is open").into()
});

pub(crate) fn mix(numbers: &[u64]) {
    for number in numbers {
        mix_bytes(&number.to_le_bytes());
    }
}

pub(crate) fn mix_bytes(bytes: &[u8]) {
    HASHER.lock().update(bytes);
}

/// The hash of the run so far.
pub fn hash() -> u64 {
    HASHER.lock().digest()
}

/// Prints a line that the hash does not cover.
pub fn print(line: &str) {
    // If the reader is gone, so is the interest in this run.
    let _ = as_carrier(|| (&*OUTPUT).write_all(line.as_bytes()));
}

/// Adds a line, with the time and the calling machine.
pub fn note(text: impl fmt::Display) {
    let seconds = now().as_secs_f64();
    let line = format!("{seconds:10.6} {:7} {text}\n", machine_name());
    mix_bytes(line.as_bytes());
    print(&line);
}
