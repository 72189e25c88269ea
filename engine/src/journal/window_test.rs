//! What a window returns, and how much a start reads of a journal with large frames.

use std::io::IoSlice;
use std::path::Path;
use std::sync::Arc;

use calamus_disk::{Disk, OpenMode, RealDisk};

use crate::engine::recovery::replay::for_each_frame;
use crate::journal::format::Geometry;
use crate::journal::journal_test::{EMPTY, append};
use crate::journal::window::Window;
use crate::journal::{Journal, JournalOptions, ReadFrom};

/// A counter of this thread's reads. See proc_pid_io(5).
fn io_counter(name: &str) -> u64 {
    let counters = std::fs::read_to_string("/proc/thread-self/io").unwrap();
    let line = counters.lines().find_map(|line| line.strip_prefix(name));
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

    let before = io_counter("rchar:");
    let (_journal, scan) =
        Journal::open(Arc::new(RealDisk::new()), folder.path(), options()).unwrap();
    let read_bytes = io_counter("rchar:") - before;

    assert_eq!(scan.frames, FRAMES);
    // The rest is the read-ahead at the start of each segment, and the search beyond the end.
    let payload_bytes = FRAMES * PAYLOAD_BYTES;
    assert!(
        read_bytes < payload_bytes * 3 / 2,
        "{read_bytes} bytes were read for {payload_bytes}"
    );
}

/// This needs a temporary folder on a disk to show anything: tmpfs counts no read.
#[test]
fn a_replay_takes_the_frames_that_opening_has_read_from_the_kernels_cache() {
    let folder = tempfile::tempdir().unwrap();
    write_large_frames(folder.path());
    let (journal, _) = Journal::open(Arc::new(RealDisk::new()), folder.path(), options()).unwrap();

    let before = io_counter("read_bytes:");
    let mut replayed_bytes = 0;
    for_each_frame(&journal, ReadFrom::KernelCache, 0, FRAMES, |frame| {
        replayed_bytes += frame.payload().bytes().len() as u64;
        Ok::<(), calamus_disk::error::StorageError>(())
    })
    .unwrap();
    let disk_bytes = io_counter("read_bytes:") - before;

    assert_eq!(replayed_bytes, FRAMES * PAYLOAD_BYTES);
    assert!(
        disk_bytes < replayed_bytes / 2,
        "{disk_bytes} of {replayed_bytes} bytes came from the disk"
    );
}
