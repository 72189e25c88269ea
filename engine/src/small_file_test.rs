//! A small file changes atomically, and is durable when the call returns.

use std::path::Path;

use calamus_disk::{CrashChoice, SimDisk};

use super::{read, remove, write};

const NAME: &str = "file";
/// Both take several sectors, so that a write can tear.
const OLD: &[u8] = &[1; 2_000];
const NEW: &[u8] = &[2; 1_500];

fn change_to(disk: &SimDisk, content: Option<&[u8]>) -> bool {
    let changed = match content {
        Some(content) => write(disk, Path::new("/"), NAME, content),
        None => remove(disk, Path::new("/"), NAME),
    };
    changed.is_ok()
}

fn content_of(disk: &SimDisk) -> Option<Vec<u8>> {
    read(disk, Path::new("/"), NAME).unwrap()
}

#[test]
fn a_power_cut_at_any_step_leaves_the_old_content_or_the_new() {
    for (old, new) in [(None, Some(NEW)), (Some(OLD), Some(NEW)), (Some(OLD), None)] {
        for step in 0.. {
            let disk = SimDisk::new(step);
            assert!(change_to(&disk, old));
            disk.crash_after(step);
            let has_returned = change_to(&disk, new);

            let extremes = [CrashChoice::LoseAll, CrashChoice::KeepAll];
            for choice in extremes.into_iter().chain((0..8).map(CrashChoice::Seeded)) {
                let image = disk.crash(choice);
                let found = content_of(&image);
                let is_allowed =
                    found.as_deref() == new || !has_returned && found.as_deref() == old;
                assert!(is_allowed, "step {step}, {choice:?}");

                // What the interrupted write has left does not disturb the next one.
                assert!(change_to(&image, Some(b"next")));
                assert_eq!(content_of(&image).unwrap(), b"next");
            }
            if has_returned {
                break;
            }
        }
    }
}
