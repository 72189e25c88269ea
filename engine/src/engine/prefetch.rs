//! Loads pages side by side, before a batch or a frame needs them one after the other.
//!
//! A prefetch is an ordinary read under a snapshot, and only a hint. It ignores errors, because the
//! batch or the frame meets them again.
//!
//! One thread asks the kernel to start all the reads, and then collects them. A thread for each read
//! would cost more processor time than the write that needs the page.

use std::collections::BTreeSet;

use calamus_disk::ids::{LogIndex, PageNumber};

use super::{Core, Engine};
use crate::journal::{Frame, FrameKind};
use crate::misses::without_disk;
use crate::store::record::{Listing, Record};
use crate::store::{ApplyError, Store};
use crate::tree::btree::PageSource;
use crate::txn::ReadTxn;

/// The most reads that one prefetch has in flight.
const MAX_READS: usize = 128;
/// How far a prefetch looks past the frame that has missed, in bytes of frames and in pages. Even a
/// small cache keeps so many pages until they are used.
const AHEAD_BYTES: usize = 256 << 10;
const AHEAD_PAGES: usize = 256;
/// The most pages of one frame that are loaded only for their checksums.
const MAX_REPLACED_PAGES: usize = 2048;

/// Pages that are loaded together. It holds a snapshot.
pub struct Prefetch {
    snapshot: ReadTxn,
    pages: Vec<PageNumber>,
}

impl Prefetch {
    /// Prepares to load `pages`, and reads nothing yet.
    #[must_use]
    pub fn new(snapshot: ReadTxn, pages: Vec<PageNumber>) -> Self {
        Self { snapshot, pages }
    }

    /// Finds the pages that `frame` and the next frames of the journal would miss. It may wait for
    /// the disk, to read those frames.
    #[must_use]
    pub fn for_frames(engine: &Engine, frame: &Frame) -> Self {
        engine.core.prefetch_from(frame)
    }

    /// Loads the pages, and waits for the disk.
    pub fn run(self) {
        Self::run_all(&[self]);
    }

    /// Loads the pages of several snapshots together, and waits for the disk.
    pub fn run_all(prefetches: &[Self]) {
        let mut reads = Vec::new();
        for Self { snapshot, pages } in prefetches {
            reads.extend(pages.iter().map(|number| (snapshot, *number)));
        }
        for group in reads.chunks(MAX_READS) {
            for (snapshot, number) in group {
                snapshot.start_read(*number);
            }
            // The last read usually ends last, so in this order the thread sleeps only once.
            for (snapshot, number) in group.iter().rev() {
                let _ = snapshot.page(*number);
            }
        }
    }
}

impl Core {
    /// Applies a frame while the directory opens. It prefetches only if it has a cache to fill.
    pub(super) fn apply_at_open(&self, store: &Store, frame: &Frame) -> Result<(), ApplyError> {
        if store.data.cache().is_some() {
            match without_disk(|| store.apply(frame)) {
                (Err(_), Some(_)) => self.prefetch_from(frame).run(),
                (applied, _) => return applied.map(drop),
            }
        }
        store.apply(frame).map(drop)
    }

    fn prefetch_from(&self, first: &Frame) -> Prefetch {
        let store = self.store.for_reader();
        let next = first.log_id().index.next();
        let later = store.journal.read(next, LogIndex(u64::MAX), AHEAD_BYTES);
        let later = later.unwrap_or_default();

        let snapshot = ReadTxn::open(store.clone());
        let mut pages = BTreeSet::new();
        for frame in std::iter::once(first).chain(&later) {
            add_missing_pages(&store, &snapshot, frame, &mut pages);
            if pages.len() >= AHEAD_PAGES {
                break;
            }
        }
        Prefetch::new(snapshot, pages.into_iter().collect())
    }
}

/// Adds the pages that applying `frame` would read from the file.
fn add_missing_pages(
    store: &Store,
    snapshot: &ReadTxn,
    frame: &Frame,
    pages: &mut BTreeSet<PageNumber>,
) {
    if frame.kind() != FrameKind::Record {
        return;
    }
    let Ok(record) = Record::decode_with(frame.payload().bytes(), Listing::Pages) else {
        return;
    };
    let page_count = snapshot.view().superblock.page_count;
    for diff in &record.diffs {
        if diff.page.0 < page_count && !store.is_in_memory(diff.page) {
            pages.insert(diff.page);
        }
    }

    let full = record.full.iter().map(|(number, _)| number.0);
    let runs = record.freed.iter();
    let freed = runs.flat_map(|(first, count)| first.0..first.0.saturating_add(*count));
    let ((), misses) = without_disk(|| {
        for number in full.chain(freed).take(MAX_REPLACED_PAGES) {
            if number < page_count {
                let _ = store.checksum_at(PageNumber(number), snapshot.txn_id());
            }
        }
    });
    pages.extend(misses.unwrap_or_default().pages);
}
