//! A checkpoint works in pieces of constant sizes. These tests give it runs of pages around each of
//! those sizes, and compare the durable file with the expected pages.

use std::io::IoSlice;
use std::sync::Arc;

use calamus_disk::ids::{PageNumber, TxnId};
use calamus_disk::{Disk, FailPoints, OpenMode};

use super::write_pages;
use crate::engine::sim_rig_test::{SimNode, small_options};
use crate::store::offset_of;
use crate::store::versions::Image;
use crate::tree::page::{PAGE_BYTES, Page, PageKind, checksum};

/// The most pages that one call zeroes, and the most that one call truncates.
const ZEROING_PAGES: u32 = 8192;
const TRUNCATION_PAGES: u32 = 16_384;
/// The content of every page before the checkpoint.
const OLD_PAGE: [u8; PAGE_BYTES] = [0xee; PAGE_BYTES];

/// What has happened to a page since the last checkpoint.
#[derive(Clone, Copy, Debug)]
enum Fate {
    Unchanged,
    Freed,
    Written(PageKind),
}

impl Fate {
    fn image(self, number: PageNumber) -> Option<Image> {
        match self {
            Self::Unchanged => None,
            Self::Freed => Some(Image::Free),
            Self::Written(kind) => {
                let mut page = Page::zeroed();
                page.set_kind(kind);
                page.bytes_mut()[PAGE_BYTES - 4..].copy_from_slice(&number.0.to_le_bytes());
                checksum::seal(number, &mut page);
                Some(Image::Page(Arc::from(page)))
            }
        }
    }
}

/// Checkpoints `runs` of pages over a file of `old_count` pages, and ends the file after
/// `new_count`. Fills and compares only the pages that `is_sampled` selects.
fn check_runs(runs: &[(Fate, u32)], old_count: u32, new_count: u32, is_sampled: fn(u32) -> bool) {
    let node = SimNode::create(small_options());
    let store = node.engine.core.store();
    let file = store.data.file();
    file.set_len(offset_of(PageNumber(old_count))).unwrap();
    for number in (0..old_count).filter(|number| is_sampled(*number)) {
        let offset = offset_of(PageNumber(number));
        file.write_at(&[IoSlice::new(&OLD_PAGE)], offset).unwrap();
    }
    file.sync_data().unwrap();

    let mut images = Vec::new();
    let mut expected_checksums = Vec::new();
    for (fate, count) in runs {
        for _ in 0..*count {
            let number = PageNumber(images.len() as u32);
            let image = fate.image(number);
            if let Some(image) = &image {
                store.versions.push(number, TxnId(1), image.clone());
                expected_checksums.push((number, image.checksum()));
            }
            images.push(image);
        }
    }

    let fail_points = FailPoints::default();
    let checksums = write_pages(&store, TxnId(1), new_count, &fail_points, &|_| Ok(())).unwrap();
    assert!(checksums == expected_checksums, "{runs:?}");

    let durable = node.image().open(file.path(), OpenMode::Read).unwrap();
    assert_eq!(durable.len().unwrap(), offset_of(PageNumber(new_count)));
    for number in (0..new_count).filter(|number| is_sampled(*number)) {
        let expected = match &images[number as usize] {
            None => &OLD_PAGE,
            Some(Image::Free) => &[0; PAGE_BYTES],
            Some(Image::Page(page)) => page.bytes(),
        };
        let mut found = [1; PAGE_BYTES];
        let offset = offset_of(PageNumber(number));
        durable.read_exact_at(&mut found, offset).unwrap();
        assert!(found == *expected, "page {number} of {runs:?}");
    }
}

#[test]
fn runs_of_every_kind_and_length_reach_their_own_pages() {
    let leaf = Fate::Written(PageKind::Leaf);
    let overflow = Fate::Written(PageKind::Overflow);
    for length in [1, 31, 32, 33, 64, 65, 129] {
        // Each kind of run follows each other kind.
        let runs = [
            (overflow, length),
            (Fate::Unchanged, 1),
            (Fate::Freed, length),
            (Fate::Unchanged, 1),
            (leaf, length),
            (Fate::Freed, 1),
            (overflow, 2),
            (leaf, 1),
            (overflow, length),
            (Fate::Freed, length),
            (leaf, 1),
            (Fate::Unchanged, 1),
            (overflow, 1),
        ];
        let count = runs.iter().map(|(_, count)| count).sum();
        check_runs(&runs, count, count, |_| true);
    }
}

fn is_near_a_boundary(number: u32) -> bool {
    (number + 8) % (ZEROING_PAGES / 2) < 56
}

#[test]
fn a_free_run_of_several_pieces_is_zeroed_to_its_last_page_and_no_further() {
    for length in [ZEROING_PAGES, ZEROING_PAGES + 1, 2 * ZEROING_PAGES + 33] {
        let runs = [
            (Fate::Unchanged, 2),
            (Fate::Freed, length),
            (Fate::Unchanged, 2),
        ];
        check_runs(&runs, length + 4, length + 4, is_near_a_boundary);
    }
}

#[test]
fn the_file_durably_gets_its_length_however_far_it_shrinks_or_grows() {
    for freed in [1, TRUNCATION_PAGES + 1] {
        let runs = [(Fate::Unchanged, 3), (Fate::Freed, freed)];
        check_runs(&runs, 3 + freed, 3, is_near_a_boundary);
    }

    // Punching these pages does not extend the file.
    let runs = [(Fate::Unchanged, 3), (Fate::Freed, 40)];
    check_runs(&runs, 3, 43, |_| true);
}
