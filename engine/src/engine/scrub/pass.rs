//! One pass of the scrub: the slots, the pages, their digest, and the journal.

use std::time::{Duration, Instant, SystemTime};

use calamus_disk::error::StorageError;
use calamus_disk::ids::{LogIndex, PageNumber};

use super::ScrubReport;
use super::repair::{
    checkpointed_page_count, repair_from_cache, repair_or_register, zero_free_pages,
};
use crate::engine::Core;
use crate::store::Store;
use crate::store::damage::{Damage, DamagedPart, FoundBy};
use crate::store::slots::SlotDamage;
use crate::sync::MutexGuard;
use crate::tree::page::{PAGE_BYTES, Page};

/// Pages per read, 1 MiB.
const PIECE_PAGES: u32 = 128;
/// Bytes of journal per read.
const PIECE_BYTES: u64 = 1 << 20;
/// The most pages that the digest check reads while it blocks checkpoints. These are the pages that
/// the pass skipped because they had a version in memory.
const PROOF_PAGES: usize = 4096;

/// How often a pass that waits for a checkpoint checks for cancellation.
const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, thiserror::Error)]
pub(super) enum PassError {
    #[error("the pass was cancelled, or its generation was replaced")]
    Cancelled,
    #[error(transparent)]
    Failed(#[from] StorageError),
}

/// Called after each piece with its size in bytes. May block. Returns whether to continue.
pub(super) type Pause<'a> = &'a dyn Fn(u64) -> bool;

/// An estimate of the bytes that a pass reads.
pub(super) fn total_bytes(store: &Store) -> u64 {
    let pages = u64::from(store.readers.newest().superblock.page_count);
    pages * PAGE_BYTES as u64 + store.journal.stats().bytes_kept
}

pub(super) fn run(core: &Core, store: &Store, pause: Pause<'_>) -> Result<ScrubReport, PassError> {
    let started = Instant::now();
    let before = store.data.register().counts().found;
    let mut report = ScrubReport::default();
    slots(core, store)?;
    pages(core, store, &mut report, pause)?;
    report.proven = check_digest(core, store, pause)?;
    zero_free_pages(core, store)?;
    journal(core, store, &mut report, pause)?;
    report.found = store.data.register().counts().found - before;
    report.took = started.elapsed();
    report.finished_at = Some(SystemTime::now());
    Ok(report)
}

fn pause_or_cancel(
    core: &Core,
    store: &Store,
    pause: Pause<'_>,
    bytes: u64,
) -> Result<(), PassError> {
    let may_continue = pause(bytes);
    if may_continue && core.store().generation == store.generation {
        Ok(())
    } else {
        Err(PassError::Cancelled)
    }
}

fn pages(
    core: &Core,
    store: &Store,
    report: &mut ScrubReport,
    pause: Pause<'_>,
) -> Result<(), PassError> {
    let mut first = 0;
    while let Some(count) = piece(core, store, PageNumber(first)) {
        for number in first..first + count {
            repair_from_cache(core, store, PageNumber(number))?;
        }
        first += count;
        let bytes = u64::from(count) * PAGE_BYTES as u64;
        report.pages += u64::from(count);
        report.bytes += bytes;
        pause_or_cancel(core, store, pause, bytes)?;
    }
    Ok(())
}

/// Verifies the piece that starts at `first`. Returns its page count, or `None` at the end of the
/// file. [`super`] explains the order of the steps.
fn piece(core: &Core, store: &Store, first: PageNumber) -> Option<u32> {
    let turn = core.scrub.between_pieces();
    let count = verify_piece(store, first);
    // The next piece may follow at once. A checkpoint that waits goes before it.
    MutexGuard::unlock_fair(turn);
    count
}

fn verify_piece(store: &Store, first: PageNumber) -> Option<u32> {
    let reader = store.readers.open();
    let page_count = reader.state().superblock.page_count;
    let count = page_count.saturating_sub(first.0).min(PIECE_PAGES);
    if count == 0 {
        return None;
    }
    let numbers = (first.0..first.0 + count).map(PageNumber);
    let has_version = |number| store.versions.newest_at(number, reader.txn_id()).is_some();
    let changed: Vec<bool> = numbers.clone().map(has_version).collect();
    let mut buffer = vec![0; count as usize * PAGE_BYTES];
    let readable = store.data.read_from_disk(first, &mut buffer).is_ok();
    let (pages, _) = buffer.as_chunks::<PAGE_BYTES>();
    let images = pages.iter().map(Page::from_ref);
    for ((number, page), is_changed) in numbers.zip(images).zip(changed) {
        if is_changed {
            store.data.note_unscrubbed(number);
        } else if readable {
            store.data.compare(number, page, FoundBy::Scrub);
            if store.data.register().has_page(number) {
                store.data.retry_unreadable(number);
            }
        } else {
            verify_single_page(store, number);
        }
    }
    Some(count)
}

/// Reads and verifies a single page. A page that the disk cannot read counts as damaged.
fn verify_single_page(store: &Store, number: PageNumber) {
    let mut page = Page::zeroed();
    let began = Instant::now();
    match store.data.read_from_disk(number, page.bytes_mut()) {
        Ok(()) => store.data.compare(number, &page, FoundBy::Scrub),
        Err(error) => store
            .data
            .note_unreadable(number, &error, began, FoundBy::Scrub),
    }
}

/// Whether the pages match the digest of the finished checkpoint. Waits for a running checkpoint
/// and blocks new ones.
fn check_digest(core: &Core, store: &Store, pause: Pause<'_>) -> Result<bool, PassError> {
    let _maintenance = loop {
        if let Some(guard) = core.maintenance.try_lock_for(CANCEL_POLL_INTERVAL) {
            break guard;
        }
        pause_or_cancel(core, store, pause, 0)?;
    };
    let meta = core.meta.lock().value;
    // A checkpoint that ran out of space has left a mixture, which the next checkpoint completes.
    if meta.generation != store.generation || meta.checkpoint_running() {
        return Ok(false);
    }
    let Some(page_count) = checkpointed_page_count(store, meta.checkpoint.txn_id)? else {
        return Ok(false);
    };

    let (_, unknown) = store.data.checksums().digest(page_count, PROOF_PAGES);
    for number in unknown {
        verify_single_page(store, number);
    }
    let (digest, unknown) = store.data.checksums().digest(page_count, 1);
    if !unknown.is_empty() {
        return Ok(false);
    }

    if digest == meta.checkpoint.digest {
        store
            .data
            .register()
            .clear(DamagedPart::State, "the pages have the expected digest");
        return Ok(true);
    }
    let what = format!(
        "the pages in the file have the digest {digest}, and the checkpoint at txn {} has {}: a \
         page holds an old content. If this node is part of a cluster, move its directory away and \
         let it join again",
        meta.checkpoint.txn_id, meta.checkpoint.digest
    );
    let error = StorageError::corrupted(store.data.path(), 0, what);
    store
        .data
        .register()
        .note(Damage::new(DamagedPart::State, &error, FoundBy::Scrub));
    Ok(false)
}

fn journal(
    core: &Core,
    store: &Store,
    report: &mut ScrubReport,
    pause: Pause<'_>,
) -> Result<(), PassError> {
    let mut from = LogIndex(0);
    while let Some(piece) = store.journal.scrub_from(from, PIECE_BYTES)? {
        let position_before =
            |index: LogIndex| store.journal.position(LogIndex(index.0.checked_sub(1)?));
        for Damage { part, .. } in store.data.register().list() {
            let was_read = match part {
                DamagedPart::Frame(log_id) => (from..piece.next).contains(&log_id.index),
                DamagedPart::Block(at) => {
                    (position_before(from)..position_before(piece.next)).contains(&Some(at))
                }
                _ => false,
            };
            if was_read && piece.bad.iter().all(|bad| bad.part != part) {
                store
                    .data
                    .register()
                    .clear(part, "the scrub no longer finds it");
            }
        }
        repair_or_register(store, piece.bad)?;
        from = piece.next;
        report.frames += piece.frames;
        report.bytes += piece.bytes;
        pause_or_cancel(core, store, pause, piece.bytes)?;
    }
    Ok(())
}

/// Verifies `node.meta` and `vote`, and repairs them from memory.
fn slots(core: &Core, store: &Store) -> Result<(), StorageError> {
    let mut found = Vec::new();
    let meta = core.meta.slots.lock().scrub();
    let vote = core.vote_file.lock().scrub();
    for scrubbed in [meta, vote] {
        match scrubbed {
            Ok(bad) => found.extend(bad),
            // A write to the file has failed. Its content is unknown, and the engine has already
            // stopped.
            Err(StorageError::Poisoned(_)) => {}
            Err(error) => return Err(error),
        }
    }
    for slot in &found {
        note_repaired_slot(store, slot, FoundBy::Scrub);
    }
    Ok(())
}

pub(crate) fn note_repaired_slot(store: &Store, slot: &SlotDamage, found_by: FoundBy) {
    let error = StorageError::corrupted(&slot.file, slot.offset, &slot.what);
    let damage = Damage::new(DamagedPart::Slot, &error, found_by);
    store.data.register().note_repaired(&damage);
}
