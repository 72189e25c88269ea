//! A restore detects faults of the destination disk.

use std::path::Path;
use std::sync::Arc;

use calamus_disk::{Disk, Fault, SimDisk, Trouble};

use super::error::RestoreError;
use super::rig_test::{
    TestClock, ignore_progress, new_engine, node, open_backups, restore_options,
};
use crate::engine::Engine;
use crate::engine::rig_test::failing_reads;
use crate::tree::page::PAGE_BYTES;

/// The disk acknowledges a page write, but loses or misdirects it. Only reading the file back
/// reveals that.
#[test]
fn a_lost_or_misdirected_page_write_is_detected() {
    let source: Arc<dyn Disk> = Arc::new(SimDisk::new(1));
    let engine = new_engine(&source, 9);
    crate::engine::rig_test::commit(&engine, |batch| {
        batch.create_tree("t").unwrap();
        for key in 0..60_u32 {
            batch
                .put("t", &key.to_be_bytes(), &[key as u8; 3_000])
                .unwrap();
        }
    });
    engine.checkpoint().unwrap();
    let backups = open_backups(&source, "/backups", &TestClock::default());
    let backup = backups
        .full(&engine, &mut ignore_progress)
        .unwrap()
        .backup
        .unwrap();
    assert!(
        backup.pages > 20 && backup.frames == 0,
        "no frame may overwrite the pages: {backup:?}"
    );
    for fault in [Fault::LostWrite, Fault::MisdirectedWrite(PAGE_BYTES as u64)] {
        for page in 0..backup.pages {
            let disk = SimDisk::new(2);
            disk.plan(Trouble::new(fault).of("data").after(page));
            let target: Arc<dyn Disk> = Arc::new(disk.clone());
            let rejected = backups.restore(
                &target,
                Path::new("/new"),
                node(),
                &restore_options(),
                &mut ignore_progress,
            );
            assert_eq!(disk.faults_happened(), 1, "{fault:?} of write {page}");
            assert!(
                matches!(rejected, Err(RestoreError::Differs(_))),
                "{fault:?} of write {page}: {rejected:?}"
            );
            assert!(!Engine::exists(&*target, Path::new("/new")).unwrap());
        }
    }
}

#[test]
fn a_data_file_that_cannot_be_read_back_is_a_fault_of_the_disk_and_not_of_the_backup() {
    let source: Arc<dyn Disk> = Arc::new(SimDisk::new(1));
    let backups = open_backups(&source, "/backups", &TestClock::default());
    backups
        .full(&new_engine(&source, 9), &mut ignore_progress)
        .unwrap();
    // Only the verification reads several pages at once.
    let target = failing_reads(&SimDisk::new(2), libc::EIO, |path, bytes| {
        path.ends_with("data") && bytes.end - bytes.start > PAGE_BYTES as u64
    });
    let path = Path::new("/new");
    let options = restore_options();

    let restored = backups.restore(&target, path, node(), &options, &mut ignore_progress);
    let verified = backups.verify_deep(&target, path, &options, &mut ignore_progress);
    for error in [restored.unwrap_err(), verified.unwrap_err()] {
        assert!(
            matches!(&error, RestoreError::Storage(error) if error.is_unreadable()),
            "{error}"
        );
    }
    assert!(!Engine::exists(&*target, path).unwrap());
}
