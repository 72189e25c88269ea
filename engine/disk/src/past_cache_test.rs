//! Direct writes on a real disk. `disks_test.rs` checks their content against a model.

use std::io::IoSlice;
use std::sync::Arc;

use crate::{BLOCK_BYTES, CountingDisk, Disk, OpenMode, RealDisk};

/// A direct write never goes through a read-only handle, or to another file that has taken the
/// name. A write that needs several system calls is complete and counts once.
#[test]
fn direct_writes_reach_only_the_file_opened_for_writing() {
    const BLOCK: usize = BLOCK_BYTES as usize;
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("file");
    let disk = CountingDisk::new(Arc::new(RealDisk::new()));
    let large: Vec<u8> = (0..(5 << 20) + BLOCK).map(|at| (at % 249) as u8).collect();
    let file = disk.open(&path, OpenMode::CreateNew).expect("created");
    file.write_past_cache(&large, 0).expect("written");
    assert!(std::fs::read(&path).expect("readable") == large);
    let counted = disk.snapshot().other;
    assert_eq!((counted.writes, counted.bytes), (1, large.len() as u64));
    let reader = disk.open(&path, OpenMode::Read).expect("open");
    assert!(
        reader.write_past_cache(&[9; BLOCK], 0).is_err(),
        "opened to be read"
    );
    assert!(std::fs::read(&path).expect("readable") == large);

    let moved = disk.open(&path, OpenMode::Write).expect("open");
    let elsewhere = folder.path().join("elsewhere");
    disk.rename(&path, &elsewhere).expect("renamed");
    disk.open(&path, OpenMode::CreateNew)
        .expect("created")
        .write_at(&[IoSlice::new(b"other")], 0)
        .expect("written");
    moved.write_past_cache(&[7; BLOCK], 0).expect("written");
    assert_eq!(std::fs::read(&path).expect("readable"), b"other");
    let found = std::fs::read(&elsewhere).expect("readable");
    assert!(found[..BLOCK] == [7; BLOCK] && found[BLOCK..] == large[BLOCK..]);
}
