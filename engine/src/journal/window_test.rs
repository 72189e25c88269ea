//! What a window returns, and how much a start reads of a journal with large frames.

use std::io::IoSlice;
use std::path::Path;
use std::sync::Arc;

use calamus_disk::{Disk, OpenMode, RealDisk};

use crate::journal::format::Geometry;
use crate::journal::journal_test::{EMPTY, append};
use crate::journal::window::Window;
use crate::journal::{Journal, JournalOptions};

/// The bytes that this thread has read so far. See proc_pid_io(5).
fn bytes_read_by_thread() -> u64 {
    let counters = std::fs::read_to_string("/proc/thread-self/io").unwrap();
    let line = counters
        .lines()
        .find_map(|line| line.strip_prefix("rchar:"));
    line.unwrap().trim().parse().unwrap()
}

fn options() -> JournalOptions {
    JournalOptions {
        segment_bytes: 4 << 20,
        cache_bytes: 0,
        ..JournalOptions::default()
    }
}

const FRAMES: u64 = 30;
/// More than half of a window, so that no read-ahead covers two of them.
const PAYLOAD_BYTES: u64 = 600 << 10;

fn write_large_frames(directory: &Path) {
    let journal = Journal::create(Arc::new(RealDisk::new()), directory, EMPTY, options()).unwrap();
    for _ in 0..FRAMES {
        append(&journal, 1, &[PAYLOAD_BYTES as usize]);
    }
}

#[test]
fn a_window_returns_no_byte_of_an_earlier_read_and_changes_none_that_is_held() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("short");
    let content: Vec<u8> = (0..250).collect();
    std::fs::write(&path, []).unwrap();
    let file = RealDisk::new().open(&path, OpenMode::Write).unwrap();
    file.write_at(&[IoSlice::new(&content)], 0).unwrap();
    let geometry = Geometry {
        segment_bytes: 64 << 10,
    };
    let mut window = Window::new(file, geometry, 100);

    let held = window.bytes(0, 10).unwrap();
    assert_eq!(window.bytes(120, 10).unwrap(), content[120..130]);
    assert_eq!(held, content[..10]);
    // This read ends with the file, in a buffer that the one before has filled.
    assert_eq!(window.bytes(240, 50).unwrap(), content[240..]);
    assert_eq!(window.bytes(245, 20).unwrap(), content[245..]);
    assert!(window.bytes(260, 10).unwrap().is_empty());
}

#[test]
fn opening_reads_large_frames_once() {
    let folder = tempfile::tempdir().unwrap();
    write_large_frames(folder.path());

    let before = bytes_read_by_thread();
    let (_journal, scan) =
        Journal::open(Arc::new(RealDisk::new()), folder.path(), options()).unwrap();
    let read_bytes = bytes_read_by_thread() - before;

    assert_eq!(scan.frames, FRAMES);
    // The rest is the read-ahead at the start of each segment, and the search beyond the end.
    let payload_bytes = FRAMES * PAYLOAD_BYTES;
    assert!(
        read_bytes < payload_bytes * 3 / 2,
        "{read_bytes} bytes were read for {payload_bytes}"
    );
}
