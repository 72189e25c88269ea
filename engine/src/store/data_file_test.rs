use std::sync::{OnceLock, Weak};

use calamus_disk::{CountingDisk, FileInFront, RealDisk};

use super::*;

const PAGES: u32 = 100;

/// Checks before each change that the affected pages are no longer read through the map.
struct MapCheckingFile {
    inner: Arc<dyn DiskFile>,
    data: Arc<OnceLock<Weak<DataFile>>>,
}

impl MapCheckingFile {
    fn assert_unmapped(&self, from: u64, to: u64) {
        let Some(data) = self.data.get().and_then(Weak::upgrade) else {
            return;
        };
        for number in from / PAGE_BYTES as u64..to.div_ceil(PAGE_BYTES as u64) {
            let number = PageNumber(u32::try_from(number).expect("small"));
            assert!(
                !data.verified.contains(number),
                "page {number} is being removed, but is still read through the map"
            );
        }
    }
}

impl FileInFront for MapCheckingFile {
    fn behind(&self) -> &dyn DiskFile {
        &*self.inner
    }
    fn write_at(&self, parts: &[IoSlice<'_>], offset: u64) -> Result<(), StorageError> {
        self.assert_unmapped(
            offset,
            offset + parts.iter().map(|part| part.len() as u64).sum::<u64>(),
        );
        self.inner.write_at(parts, offset)
    }
    fn set_len(&self, length: u64) -> Result<(), StorageError> {
        self.assert_unmapped(length, self.inner.len()?);
        self.inner.set_len(length)
    }
    fn punch(&self, offset: u64, length: u64) -> Result<(), StorageError> {
        self.assert_unmapped(offset, offset + length);
        self.inner.punch(offset, length)
    }
}

/// A file of `PAGES` pages with content, all of them read once.
fn file(path: &Path) -> Arc<DataFile> {
    let pages: Vec<Box<Page>> = (0..PAGES)
        .map(|number| {
            let mut page = Page::zeroed();
            page.bytes_mut()[100] = 1;
            checksum::seal(PageNumber(number), &mut page);
            page
        })
        .collect();
    let disk = RealDisk::new();
    DataFile::create(&disk, path, &pages).expect("created");
    let mut data = DataFile::open(&disk, path, OpenMode::Write, 1 << 30).expect("opens");
    let place = Arc::new(OnceLock::new());
    data.file = Arc::new(MapCheckingFile {
        inner: data.file,
        data: place.clone(),
    });
    let data = Arc::new(data);
    place.set(Arc::downgrade(&data)).expect("once");
    for number in (0..PAGES).map(PageNumber) {
        data.read(number).expect("readable");
        assert!(data.verified.contains(number));
    }
    data
}

#[test]
fn zeroed_truncated_and_free_pages_are_not_read_through_the_map() {
    let home = tempfile::tempdir().expect("a temporary directory");
    let data = file(&home.path().join("data"));
    // A run that is written, one that is punched, and the end of the file.
    data.zero_run(PageNumber(5), 3).expect("written");
    data.zero_run(PageNumber(20), PUNCH_FROM_PAGES)
        .expect("punched");
    data.set_page_count(90).expect("cut");
    let freed = (5..8).chain(20..20 + PUNCH_FROM_PAGES).chain(90..PAGES);
    data.written(
        &freed
            .map(|number| (PageNumber(number), 0))
            .collect::<Vec<_>>(),
    );
    let free = (5..8)
        .chain(20..20 + PUNCH_FROM_PAGES)
        .chain(90..PAGES + 10);
    for number in free.clone().map(PageNumber) {
        for _ in 0..2 {
            let page = data.read(number).expect("readable");
            assert!(
                std::ptr::eq(&*page, zero_page()),
                "page {number} is read in the map"
            );
            assert!(!data.verified.contains(number));
        }
    }
    assert!(data.verified.contains(PageNumber(8)) && data.verified.contains(PageNumber(89)));
    // After the file grows again, those pages are free.
    data.set_page_count(PAGES).expect("grown");
    data.read(PageNumber(95)).expect("readable");
    assert!(!data.verified.contains(PageNumber(95)));
}

#[test]
fn the_second_block_is_skipped_only_if_it_is_verified_and_unchanged() {
    let home = tempfile::tempdir().expect("a temporary directory");
    let path = home.path().join("data");
    drop(file(&path));
    let disk = CountingDisk::new(Arc::new(RealDisk::new()));
    let data = DataFile::open(&disk, &path, OpenMode::Write, 1 << 30).expect("opens");
    // Replay reads a page without verifying it. Its cached bytes may never have reached the disk.
    for (number, verify, changed, bytes) in [
        (1, true, 4_095, 4_096),
        (2, true, 4_096, 8_192),
        (3, false, 50, 8_192),
    ] {
        let number = PageNumber(number);
        if verify {
            data.read(number).expect("readable");
        }
        let mut page = data
            .read_unverified(number)
            .expect("readable")
            .expect("within the file");
        page.bytes_mut()[changed] = 7;
        let before = disk.snapshot();
        data.write_run(number, &[page.clone().into()], &|_| Ok(()))
            .expect("written");
        assert_eq!(
            (disk.snapshot() - before).data.bytes,
            bytes,
            "page {number}"
        );
        assert_eq!(data.read_unverified(number).expect("readable"), Some(page));
    }
}

#[test]
fn only_a_step_forward_is_a_scan() {
    let found = [900, 901, 903, 902, 5_000].map(|page| continues_scan(PageNumber(page)));
    assert_eq!(found, [false, true, true, false, false]);
}

/// The scrub registers the damage after a reader has checked the page, and before it sets the flag.
#[test]
fn a_page_that_is_registered_during_its_first_read_is_not_served_through_the_map() {
    let home = tempfile::tempdir().expect("a temporary directory");
    let data = file(&home.path().join("data"));
    let number = PageNumber(7);
    data.note(number, "a bad sector", FoundBy::Scrub);
    let error = data.mark_verified(number).unwrap_err();
    assert!(
        matches!(error, StorageError::DamagedPage { page, .. } if page == number),
        "{error}"
    );
    assert!(data.read(number).is_err());
}
