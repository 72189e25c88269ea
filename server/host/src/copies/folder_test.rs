//! What a folder has recorded survives a power cut, once the call has returned.

use std::path::Path;

use calamus_disk::error::StorageError;
use calamus_disk::ids::Timeline;
use calamus_disk::{Disk, Fault, SimDisk, Trouble, create_dir_durable};
use calamus_engine::small_file;
use calamus_relay::role::NEXT_ROLE_FILE;

use super::folder::{Folder, Note};
use super::observed::Records;
use super::rig_test::{DIR, durable_folder, folder_on};
use crate::catalog::recovery::{Occasion, Order};

const CATALOG: Timeline = Timeline(7);

/// A call that stores something.
struct Case {
    name: &'static str,
    prepare: fn(&Folder),
    call: fn(&Folder) -> Result<(), StorageError>,
    is_stored: fn(&Folder) -> bool,
    /// Whether a second call also syncs what a killed process has left unsynced.
    completes_earlier_try: bool,
}

fn make_durable(folder: &Folder) {
    create_dir_durable(&*folder.disk, &folder.path).unwrap();
}

fn records(folder: &Folder) -> Records {
    folder.records().unwrap()
}

fn note() -> Note {
    Note {
        due_micros: 9,
        ..Note::default()
    }
}

fn write_order(folder: &Folder) -> Result<(), StorageError> {
    let order = Order {
        replaces: ["c".to_owned()].into(),
        database_id: "d".to_owned(),
        occasion: Occasion::NewCluster { former: None },
    };
    order.write(&*folder.disk, &folder.path)
}

fn has_order(folder: &Folder) -> bool {
    Order::read(&*folder.disk, &folder.path).unwrap().is_some()
}

const CASES: [Case; 11] = [
    Case {
        name: "a creation",
        prepare: |folder| folder.disk.create_dir_all(&folder.path).unwrap(),
        call: |folder| folder.record_creation(CATALOG),
        is_stored: |folder| records(folder).names_catalog(CATALOG),
        completes_earlier_try: true,
    },
    Case {
        name: "a drop",
        prepare: make_durable,
        call: |folder| folder.record_drop(2),
        is_stored: |folder| records(folder).confirmed_drops == 2,
        completes_earlier_try: true,
    },
    Case {
        name: "a drop beside the folder",
        prepare: make_durable,
        call: |folder| folder.record_drop_beside(2),
        is_stored: |folder| records(folder).confirmed_drops == 2,
        completes_earlier_try: true,
    },
    Case {
        name: "a drop beside the folder, after others in both places",
        prepare: |folder| {
            make_durable(folder);
            folder.record_drop_beside(2).unwrap();
            folder.record_drop(9).unwrap();
        },
        call: |folder| folder.record_drop_beside(10),
        is_stored: |folder| records(folder).confirmed_drops == 10,
        completes_earlier_try: true,
    },
    Case {
        name: "an incarnation",
        prepare: make_durable,
        call: |folder| folder.record_incarnation(3),
        is_stored: |folder| records(folder).incarnation == 3,
        completes_earlier_try: true,
    },
    Case {
        name: "a service after a further drop",
        prepare: |folder| {
            make_durable(folder);
            folder.record_service(0, Timeline(1)).unwrap();
        },
        call: |folder| folder.record_service(1, CATALOG),
        is_stored: |folder| {
            let records = records(folder);
            records.served_after == Some(1) && records.names_catalog(CATALOG)
        },
        completes_earlier_try: false,
    },
    Case {
        name: "a note",
        prepare: make_durable,
        call: |folder| folder.write_note(&note()),
        is_stored: |folder| folder.read_note() == Some(note()),
        completes_earlier_try: true,
    },
    Case {
        name: "the role of a stand-by copy",
        prepare: |_| (),
        call: |folder| folder.begin_standby("c".to_owned()),
        is_stored: |folder| folder.standby_memory().unwrap().is_some(),
        completes_earlier_try: true,
    },
    Case {
        name: "the end of that role",
        prepare: |folder| folder.begin_standby("c".to_owned()).unwrap(),
        call: Folder::end_standby,
        is_stored: |folder| folder.standby_memory().unwrap().is_none(),
        completes_earlier_try: false,
    },
    Case {
        name: "an order",
        prepare: make_durable,
        call: write_order,
        is_stored: has_order,
        completes_earlier_try: true,
    },
    Case {
        name: "the removal of an order",
        prepare: |folder| {
            make_durable(folder);
            write_order(folder).unwrap();
        },
        call: |folder| Order::remove(&*folder.disk, &folder.path),
        is_stored: |folder| !has_order(folder),
        completes_earlier_try: false,
    },
];

impl Case {
    fn prepared_disk(&self) -> SimDisk {
        let disk = SimDisk::new(1);
        create_dir_durable(&disk, Path::new(DIR)).unwrap();
        (self.prepare)(&folder_on(&disk));
        assert!(!(self.is_stored)(&folder_on(&disk)), "{}", self.name);
        disk
    }

    fn is_durable(&self, disk: &SimDisk) -> bool {
        (self.is_stored)(&durable_folder(disk))
    }
}

#[test]
fn a_record_survives_a_power_cut_also_if_an_earlier_try_was_killed_at_any_step() {
    for case in &CASES {
        for operations in 0.. {
            let disk = case.prepared_disk();
            disk.crash_after(operations);
            if (case.call)(&folder_on(&disk)).is_ok() {
                assert!(case.is_durable(&disk), "{}", case.name);
                break;
            }
            let disk = disk.kill();
            (case.call)(&folder_on(&disk)).unwrap();
            if case.completes_earlier_try {
                assert!(case.is_durable(&disk), "{}, {operations}", case.name);
            }
        }
    }
}

#[test]
fn a_call_whose_sync_fails_reports_that_or_stores_the_record_elsewhere() {
    for case in &CASES {
        for fault in [Fault::FailSync, Fault::FailSyncDirectory] {
            for skipped in 0.. {
                let disk = case.prepared_disk();
                disk.plan(Trouble::new(fault).after(skipped));
                if (case.call)(&folder_on(&disk)).is_ok() {
                    assert!(case.is_durable(&disk), "{}, {fault:?}", case.name);
                }
                if disk.faults_happened() == 0 {
                    break;
                }
            }
        }
    }
}

#[test]
fn a_drop_is_recorded_although_the_folder_fails() {
    let disk = SimDisk::new(1);
    let folder = folder_on(&disk);
    make_durable(&folder);
    let name = folder.path.file_name().unwrap().to_str().unwrap();
    disk.plan(Trouble::new(Fault::FailSync).of(name).times(u64::MAX));
    folder.record_drop(2).unwrap();
    assert_eq!(records(&durable_folder(&disk)).confirmed_drops, 2);
}

#[test]
fn a_change_of_role_that_has_only_begun_counts_as_a_role() {
    let disk = SimDisk::new(1);
    let folder = folder_on(&disk);
    disk.create_dir_all(&folder.path).unwrap();
    assert!(!folder.has_role().unwrap());
    small_file::write(&disk, &folder.path, NEXT_ROLE_FILE, b"{").unwrap();
    assert!(folder.has_role().unwrap());
    assert!(folder.damage_to_role().is_some());
}
