//! Computing the digest of a file on several threads.

use std::io::IoSlice;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use calamus_disk::ids::{Digest, PageNumber};
use calamus_disk::{Disk, DiskFile, Fault, OpenMode, SimDisk, Trouble};

use crate::store::data_file::offset_of;
use crate::store::new_file::*;
use crate::tree::page::{Page, checksum};

/// A file in which every seventh page is free, and its digest.
fn file_of(page_count: u32) -> (SimDisk, Arc<dyn DiskFile>, Digest) {
    let disk = SimDisk::new(1);
    let file = disk
        .open(Path::new("/data"), OpenMode::CreateNew)
        .expect("created");
    file.set_len(offset_of(PageNumber(page_count)))
        .expect("works");
    let mut digest = Digest::default();
    for number in (0..page_count)
        .filter(|number| number % 7 != 3)
        .map(PageNumber)
    {
        let mut page = Page::zeroed();
        page.bytes_mut()[8..12].copy_from_slice(&(number.0 + 1).to_le_bytes());
        checksum::seal(number, &mut page);
        file.write_at(&[IoSlice::new(page.bytes())], offset_of(number))
            .expect("written");
        digest = digest.replace(number, 0, page.checksum());
    }
    (disk, file, digest)
}

fn digest_of(file: &dyn DiskFile, page_count: u32) -> Result<Digest, DigestError> {
    digest_of_file(file, page_count, &verified_checksum, &mut |_| {
        ControlFlow::Continue(())
    })
}

#[test]
fn the_digest_is_correct_for_any_page_count() {
    for page_count in [0, 1, 127, 128, 129, 1_500] {
        let (_disk, file, digest) = file_of(page_count);
        assert_eq!(
            digest_of(&*file, page_count).expect("sound"),
            digest,
            "{page_count} pages"
        );
        // Pages past the end of the file are free.
        assert_eq!(
            digest_of(&*file, page_count + 300).expect("sound"),
            digest,
            "{page_count} pages"
        );
    }
}

#[test]
fn the_lowest_damaged_page_is_reported() {
    for damaged in [[130, 131, 900], [0, 500, 501], [1_499, 1_400, 1_300]] {
        let (disk, file, _) = file_of(1_500);
        for page in damaged {
            disk.flip_bit(Path::new("/data"), offset_of(PageNumber(page)) + 100, 3);
        }
        let error = digest_of(&*file, 1_500).expect_err("damaged");
        let first = damaged.iter().min().expect("some");
        assert!(
            matches!(&error, DigestError::Damaged(what) if what.contains(&format!("page {first} "))),
            "{error:?}"
        );
    }
}

#[test]
fn read_errors_and_cancellation_are_not_damage() {
    let (disk, file, _) = file_of(1_500);
    disk.plan(Trouble::new(Fault::FailRead).after(2));
    assert!(matches!(
        digest_of(&*file, 1_500),
        Err(DigestError::Storage(_))
    ));
    let mut calls = 0;
    let stopped = digest_of_file(&*file, 1_500, &verified_checksum, &mut |_| {
        calls += 1;
        if calls == 2 {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    });
    assert!(matches!(stopped, Err(DigestError::Stopped)), "{stopped:?}");
    assert_eq!(calls, 2);
}

#[test]
#[should_panic(expected = "a bug at page 200")]
fn the_panic_of_a_reader_reaches_the_caller() {
    let (_disk, file, _) = file_of(300);
    let checksum_of = |number: PageNumber, page: &Page| {
        assert!(number.0 != 200, "a bug at page 200");
        verified_checksum(number, page)
    };
    let _ = digest_of_file(
        &*file,
        300,
        &checksum_of,
        &mut |_| ControlFlow::Continue(()),
    );
}
