//! Cuts the power at each step of each way in which a folder leaves its place.

use std::path::Path;

use calamus_disk::error::StorageError;
use calamus_disk::{CrashChoice, SimDisk, create_dir_durable};
use calamus_engine::small_file;

use crate::copies::folder::Folder;
use crate::copies::rig_test::{durable_folder, folder_on};

const LOST_FILE: &str = "lost-7.jsonl";
const FILES: [&str; 2] = ["data", "served-0"];

type Removal = fn(&Folder) -> Result<(), StorageError>;

/// A copy with lost transactions and a drop beside it. An earlier copy has lost others.
fn filled_disk() -> SimDisk {
    let disk = SimDisk::new(1);
    let folder = folder_on(&disk);
    let write = |directory: &Path, name: &str, content: &[u8]| {
        create_dir_durable(&disk, directory).unwrap();
        small_file::write(&disk, directory, name, content).unwrap();
    };
    for name in FILES {
        write(&folder.path, name, b"");
    }
    write(&folder.path, LOST_FILE, b"later");
    write(&folder.lost_directory().path, LOST_FILE, b"earlier");
    folder.record_drop_beside(1).unwrap();
    disk
}

/// The power cuts that keep or lose all unsynced operations, or all but one.
fn power_cuts(disk: &SimDisk) -> Vec<SimDisk> {
    let mut cuts = vec![
        disk.crash(CrashChoice::LoseAll),
        disk.crash(CrashChoice::KeepAll),
    ];
    for pending in disk.pending() {
        cuts.push(disk.crash_keeping(&mut |operation, _| operation == pending.operation));
        cuts.push(disk.crash_keeping(&mut |operation, _| operation != pending.operation));
    }
    cuts
}

fn is_whole(folder: &Folder) -> bool {
    let names = folder.names().unwrap();
    FILES.iter().all(|file| names.iter().any(|one| one == file))
}

/// `aside` is the extension under which the files stay, if they do.
fn assert_nothing_is_lost(disk: &SimDisk, aside: Option<&str>) {
    for cut in power_cuts(disk) {
        let folder = folder_on(&cut);
        let beside = |extension| {
            let path = folder.path.with_extension(extension);
            Folder::at(folder.disk.clone(), path)
        };
        if folder.exists().unwrap() {
            assert!(is_whole(&folder));
            assert_eq!(folder.records().unwrap().confirmed_drops, 1);
        } else if let Some(extension) = aside {
            assert!(is_whole(&beside(extension)));
        }

        let mut contents = Vec::new();
        for place in [beside("lost"), folder.clone()] {
            for name in place.names().unwrap() {
                contents.extend(small_file::read(&cut, &place.path, &name).unwrap());
            }
        }
        assert!(contents.contains(&b"earlier".to_vec()));
        assert!(contents.contains(&b"later".to_vec()));
    }
}

/// Stops `remove` after each number of operations, and passes each such disk to `then`.
fn cut_at_each_step(start: &SimDisk, remove: Removal, then: impl Fn(&SimDisk)) {
    for operations in 0.. {
        let disk = start.kill();
        disk.crash_after(operations);
        let has_ended = remove(&folder_on(&disk)).is_ok();
        then(&disk.kill());
        if has_ended {
            assert!(!durable_folder(&disk).exists().unwrap());
            return;
        }
    }
}

#[test]
fn a_folder_is_whole_or_gone_and_its_lost_transactions_stay_also_after_a_killed_try() {
    let removals: [(Removal, _); 3] = [
        (Folder::set_aside, Some("damaged")),
        (|folder| folder.keep_whole().map(drop), Some("kept")),
        (Folder::delete, None),
    ];
    for (remove, aside) in removals {
        cut_at_each_step(&filled_disk(), remove, |killed| {
            assert_nothing_is_lost(killed, aside);
            if aside.is_none() || folder_on(killed).exists().unwrap() {
                cut_at_each_step(killed, remove, |disk| assert_nothing_is_lost(disk, aside));
            }
        });
    }
}
