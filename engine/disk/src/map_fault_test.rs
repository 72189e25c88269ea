//! Faults in maps, each in a process of its own.

use std::os::unix::process::ExitStatusExt;
use std::process::Command;

use super::*;
use crate::mmap::FileMap;

#[test]
fn a_fault_in_a_data_file_is_reported_and_any_other_is_passed_on() {
    const FILE: &str = "CALAMUS_TEST_FAULT_IN";
    if let Ok(name) = std::env::var(FILE) {
        let file = std::fs::File::create_new(&name).expect("new");
        let map = |name: &str| FileMap::new(&file, Path::new(name), 1 << 20).expect("a map");
        let _another = map("another");
        drop(map("an entry that is used again"));
        let byte = if name == "data" {
            map(&name).contents()[7 * PAGE_BYTES + 9]
        } else {
            map(&name).unlisted()[9]
        };
        panic!("{byte} was read from an empty file");
    }
    let folder = tempfile::tempdir().expect("a folder");
    let [ours, foreign] = ["data", "foreign"].map(|name| {
        let mut child = Command::new(std::env::current_exe().expect("this program"));
        child
            .arg("a_fault_in_a_data_file_is_reported")
            .env(FILE, name)
            .current_dir(folder.path())
            .output()
            .expect("runs")
    });
    assert_eq!(ours.status.code(), Some(1), "{ours:?}");
    assert!(
        String::from_utf8_lossy(&ours.stderr).contains("page 7 of data cannot be read"),
        "{ours:?}"
    );
    assert_eq!(
        (foreign.status.signal(), foreign.stderr.len()),
        (Some(libc::SIGBUS), 0),
        "{foreign:?}"
    );
}

#[test]
fn the_longest_line_fits() {
    let _listed = Listed::new(Path::new(&"x".repeat(4000)), usize::MAX / 2, usize::MAX / 2);
    assert!(
        describe(usize::MAX - 2, &mut [0; LINE_BYTES])
            .expect("listed")
            .ends_with(b"salvage`\n")
    );
}
