//! The list of mapped files, which turns a faulting address into an error message.
//!
//! The SIGBUS handler in `mmap.rs` may read it on any thread at any time, so [`describe`] neither
//! locks nor allocates. The list only grows, entries are reused but never freed, and all fields are
//! atomic. The faulting map's entry cannot change, because the faulting thread borrows the map. Any
//! other entry is skipped if its sequence number changes.

use std::io::{Cursor, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicUsize};

use crate::ids::PAGE_BYTES;

#[cfg(test)]
#[path = "map_fault_test.rs"]
mod map_fault_test;

/// The longest line. It must fit a signal stack, and one write to a pipe.
pub(crate) const LINE_BYTES: usize = 1024;
/// Longer paths lose their beginning.
const PATH_BYTES: usize = 512;

static FIRST: Entry = Entry::new();

struct Entry {
    taken: AtomicBool,
    /// Odd while the entry describes a map.
    sequence: AtomicUsize,
    start: AtomicUsize,
    end: AtomicUsize,
    /// Padded with zeros.
    path: [AtomicU8; PATH_BYTES],
    next: OnceLock<Box<Entry>>,
}

impl Entry {
    const fn new() -> Self {
        Self {
            taken: AtomicBool::new(false),
            sequence: AtomicUsize::new(0),
            start: AtomicUsize::new(0),
            end: AtomicUsize::new(0),
            path: [const { AtomicU8::new(0) }; PATH_BYTES],
            next: OnceLock::new(),
        }
    }

    /// The file offset of `address`, if it lies in this map.
    fn offset_of(&self, address: usize) -> Option<usize> {
        let sequence = self.sequence.load(SeqCst);
        let range = self.start.load(SeqCst)..self.end.load(SeqCst);
        let is_valid = sequence % 2 == 1 && self.sequence.load(SeqCst) == sequence;
        if !is_valid || !range.contains(&address) {
            return None;
        }
        Some(address - range.start)
    }
}

/// Keeps a map in the list. It must be dropped before the map is.
pub(crate) struct Listed(&'static Entry);

impl Listed {
    /// Registers a map of `path` with `length` bytes at address `start`.
    pub(crate) fn new(path: &Path, start: usize, length: usize) -> Self {
        let mut entry = &FIRST;
        while entry.taken.swap(true, SeqCst) {
            entry = entry.next.get_or_init(|| Box::new(Entry::new()));
        }
        let path = path.as_os_str().as_bytes();
        let path = &path[path.len().saturating_sub(PATH_BYTES)..];
        for (at, byte) in entry.path.iter().enumerate() {
            byte.store(path.get(at).copied().unwrap_or(0), SeqCst);
        }
        entry.start.store(start, SeqCst);
        entry.end.store(start + length, SeqCst);
        entry.sequence.fetch_add(1, SeqCst);
        Self(entry)
    }
}

impl Drop for Listed {
    fn drop(&mut self) {
        self.0.sequence.fetch_add(1, SeqCst);
        self.0.taken.store(false, SeqCst);
    }
}

/// The line for a fault at `address`; `None` if no data file is mapped there.
pub(crate) fn describe(address: usize, buffer: &mut [u8; LINE_BYTES]) -> Option<&[u8]> {
    let mut entries =
        std::iter::successors(Some(&FIRST), |entry| entry.next.get().map(Box::as_ref));
    let (entry, offset) = entries.find_map(|entry| Some((entry, entry.offset_of(address)?)))?;
    let mut line = Cursor::new(&mut buffer[..]);
    // The buffer fits the longest message.
    let _ = write!(line, "calamus: ERROR page {} of ", offset / PAGE_BYTES);
    let path = entry.path.iter().map(|byte| byte.load(SeqCst));
    for byte in path.take_while(|byte| *byte != 0) {
        let _ = line.write(&[byte]);
    }
    let _ = writeln!(
        line,
        " cannot be read (SIGBUS at byte {offset}): the disk failed, or the file was cut short. \
         The process ends. Check the disk, and start it again: a node of a cluster repairs the \
         damage from its peers. For an embedded database, run `calamus check DIR`, then restore a \
         backup or run `calamus salvage`"
    );
    let length = line.position() as usize;
    buffer.get(..length)
}
