//! Steps 3 and 4 of a checkpoint: writes the changed pages into the data file.

use std::cell::Cell;
use std::sync::Arc;

use calamus_disk::FailPoints;
use calamus_disk::error::StorageError;
use calamus_disk::ids::{PageNumber, TxnId};

use crate::store::Store;
use crate::store::versions::Image;
use crate::tree::page::Page;

/// Free pages zeroed per call, 64 MiB. The limit matters on file systems that cannot punch holes.
const PAGES_PER_ZEROING: u32 = 8192;
/// The most pages that wait for their neighbours, so that each is written soon after it is hashed.
const PAGES_PER_RUN: usize = 64;
const READS_AT_ONCE: usize = 128;

#[derive(Clone, Copy, Debug)]
pub(crate) struct PagesWritten {
    /// Pages written or zeroed so far.
    pub(crate) written: usize,
    /// Pages to write or zero in total.
    pub(crate) all: usize,
}

/// Writes the pages of `snapshot` to the data file, sets its length, and syncs.
/// Calls `pause` between writes. Returns the pages that it has written, zeroed or cut off, each
/// with its new checksum.
///
/// The caller must keep the snapshot registered, and no reader may be older.
pub(crate) fn write_pages(
    store: &Store,
    snapshot: TxnId,
    page_count: u32,
    fail_points: &FailPoints,
    pause: &dyn Fn(PagesWritten) -> Result<(), StorageError>,
) -> Result<Vec<(PageNumber, u64)>, StorageError> {
    let changed = store.versions.changed_at(snapshot);
    // Truncation removes the pages beyond the new end.
    let (within, beyond) =
        changed.split_at(changed.partition_point(|number| number.0 < page_count));
    let written = Cell::new(0);
    let all = within.len();
    let wrote = |pages: usize| {
        written.set(written.get() + pages);
        pause(PagesWritten {
            written: written.get(),
            all,
        })
    };
    let zero = |pages: std::ops::Range<u32>| -> Result<(), StorageError> {
        if fail_points.is_set("checkpoint.free_pages_not_zeroed") {
            return Ok(());
        }
        for first in pages.clone().step_by(PAGES_PER_ZEROING as usize) {
            let count = PAGES_PER_ZEROING.min(pages.end - first);
            store.data.zero_run(PageNumber(first), count)?;
            wrote(count as usize)?;
        }
        Ok(())
    };

    // Adjacent pages are written or zeroed in one run. A run spans no gap, because the data file has
    // the only copy of an unchanged page.
    let mut run: Vec<Arc<Page>> = Vec::new();
    let mut run_start = PageNumber(0);
    let mut free = 0..0;
    let mut checksums = Vec::with_capacity(changed.len());
    let mut groups = within.chunks(READS_AT_ONCE);
    for (place, number) in within.iter().enumerate() {
        if place % READS_AT_ONCE == 0 {
            start_comparisons(store, snapshot, groups.next().unwrap_or_default());
        }
        let image = store.versions.newest_at(*number, snapshot);
        let image = image.expect("a registered snapshot keeps its versions");
        if let Image::Page(page) = &image {
            store.verify_if_patched(*number, page)?;
        }
        checksums.push((*number, image.checksum()));

        let is_adjacent = run_start.0 as usize + run.len() == number.0 as usize;
        if !is_adjacent || run.len() == PAGES_PER_RUN || matches!(image, Image::Free) {
            store.data.write_run(run_start, &run, &wrote)?;
            run.clear();
            run_start = *number;
        }
        match image {
            Image::Page(page) => run.push(page),
            Image::Free => {
                run_start = PageNumber(number.0 + 1);
                if free.end != number.0 {
                    zero(free)?;
                    free = number.0..number.0;
                }
                free.end += 1;
            }
        }
    }
    store.data.write_run(run_start, &run, &wrote)?;
    zero(free)?;

    assert!(
        written.get() == all || fail_points.is_set("checkpoint.free_pages_not_zeroed"),
        "a checkpoint writes or zeroes each changed page once: {} of {all}",
        written.get()
    );

    if fail_points.is_set("checkpoint.pages_freed_early") {
        for (number, image) in store.versions.collect_at(TxnId(u64::MAX)) {
            if matches!(image, Image::Free) && number.0 < page_count {
                store.data.zero_run(number, 1)?;
            }
        }
    }
    store.data.set_page_count(page_count)?;
    if !fail_points.is_set("checkpoint.no_data_sync") {
        store.data.sync()?;
    }

    // A truncated page counts as free.
    checksums.extend(beyond.iter().map(|number| (*number, 0)));
    Ok(checksums)
}

/// A write may first read half of its page. On a cold disk, these reads must run side by side.
fn start_comparisons(store: &Store, snapshot: TxnId, pages: &[PageNumber]) {
    for number in pages {
        if store.data.may_compare_cold_block(*number)
            && let Some(Image::Page(_)) = store.versions.newest_at(*number, snapshot)
        {
            store.data.start_comparison(*number);
        }
    }
}
