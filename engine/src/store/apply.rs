//! Holds the staged batches and applies committed frames.
//!
//! If a frame equals the oldest staged batch, applying publishes the versions that are already in
//! memory. Any other record drops all staged batches and is *decoded*, as on a follower: its page
//! bytes are copied, and nothing is executed. Decoding verifies each page's checksum and then the
//! digest. A mismatch means that this replica differs from the leader, and the node must stop.
//!
//! A record is *void* if it does not build on the applied txn id and digest. That depends
//! only on the log, so all nodes agree.
//!
//! # Locking
//!
//! `head` is the lock over the applied state and the staged batches. The consensus needs it often,
//! and decoding may read many pages from disk. So `head` is released during decoding. This is safe
//! because:
//! - only `apply` advances the applied state, on one thread at a time and in log order;
//! - staging or dropping a batch needs the batch lock, which decoding holds throughout;
//! - pages are read as of the applied txn id. A checkpoint never passes that id, and drops a
//!   version only after writing it to the data file.
//!
//! The first two are asserted when `head` is locked again. The record's versions are inserted
//! before that. Only the next batch could see them, and it waits for the batch lock.
//!
//! Obsolete versions are also pruned outside `head`. A snapshot opened meanwhile needs only the
//! newest applied versions, which are kept.

use std::collections::VecDeque;
use std::sync::Arc;

use calamus_disk::error::StorageError;
use calamus_disk::ids::{Digest, LogId, PageNumber, TxnId};

use crate::journal::format::{Frame, FrameKind, Payload};
use crate::store::patch::{self, MAX_PATCH_BYTES, Patch};
use crate::store::record::{Listing, PageDiff, Record, RecordError};
use crate::store::versions::{Content, Image, PREFETCH_PAGES, next_group};
use crate::store::{AppliedState, Counters, Mark, Store, View};
use crate::sync::MutexGuard;
use crate::tree::alloc::Allocator;
use crate::tree::btree::{PageRef, ReadError};
use crate::tree::page::superblock::Superblock;
use crate::tree::page::{PAGE_BYTES, Page, checksum};
use crate::tree::raw;

/// The effect of applying a frame. Exhaustive: a consensus must handle every case.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Applied {
    /// No change: a leader's first entry.
    Blank,
    /// The membership changed.
    Membership,
    /// The batch's transactions are in the applied state.
    Record {
        /// The first transaction.
        first_txn: TxnId,
        /// The last transaction.
        last_txn: TxnId,
        /// Whether it was staged here or decoded.
        how: Published,
    },
    /// The record did not build on the applied state, so it changed nothing on any node.
    Void,
}

/// How a record was applied.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Published {
    /// From this batch, staged here.
    Staged(BatchId),
    /// From the frame's bytes.
    Decoded,
}

/// What to do when a replica and the leader differ.
const ADVICE: &str = "This node's copy is damaged if the other followers have applied that frame: \
                      then move its directory away and let it join again. If they stop at it too, \
                      the leader's copy is the damaged one: remove nothing, and restore a backup";

/// Why a committed frame could not be applied. The node must stop.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum ApplyError {
    /// An I/O error or damage.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The record is malformed.
    #[error("frame {log_id}: {source}")]
    Record {
        /// The frame.
        log_id: LogId,
        /// What is wrong with it.
        source: RecordError,
    },
    /// This replica's page differs from the leader's.
    #[error(
        "page {page} differs from the leader's after frame {log_id}: its checksum should be \
         {expected:016x} and is {found:016x}. {ADVICE}"
    )]
    PageDiffers {
        /// The frame.
        log_id: LogId,
        /// The page.
        page: PageNumber,
        /// The checksum that came with the record.
        expected: u64,
        /// The checksum computed on this node.
        found: u64,
    },
    /// The changed pages match, but the digest does not.
    #[error(
        "the state's digest after frame {log_id} is {found} and should be {expected}. {ADVICE}"
    )]
    DigestDiffers {
        /// The frame.
        log_id: LogId,
        /// The digest in the record.
        expected: Digest,
        /// The digest computed on this node.
        found: Digest,
    },
    /// A newer version of Calamus wrote the frame. Nothing is damaged.
    #[error(
        "frame {log_id}: its {part} has format version {version}, which this program does not \
         know: a newer version of Calamus wrote it. Upgrade this node, and keep its directory"
    )]
    #[non_exhaustive]
    NewerFormat {
        /// The frame.
        log_id: LogId,
        /// What has the newer format: `"record"` or `"superblock"`.
        part: &'static str,
        /// The format version of that part.
        version: u32,
    },
}

impl From<ReadError> for ApplyError {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Storage(error) => Self::Storage(error),
            ReadError::Expired => unreachable!("apply reads without a snapshot"),
            ReadError::NoRoom(_) => unreachable!("apply changes no tree"),
            ReadError::OtherKind(_) => unreachable!("apply reads no tree"),
        }
    }
}

/// The pages that a record changes, decoded.
struct Decoded {
    contents: Vec<(PageNumber, Content)>,
    digest: Digest,
    superblock: Superblock,
}

/// The pages of a record that are decoded so far.
struct Decoding {
    log_id: LogId,
    contents: Vec<(PageNumber, Content)>,
    digest: Digest,
    superblock: Option<Superblock>,
}

impl Decoding {
    /// Adds a freed page, whose checksum was `old`.
    #[inline]
    fn add_free(&mut self, number: PageNumber, old: u64) {
        self.add(number, Image::Free.into(), old, 0);
    }

    /// Adds a page whose checksum has changed from `old` to `new`.
    #[inline]
    fn add(&mut self, number: PageNumber, content: Content, old: u64, new: u64) {
        self.digest = self.digest.replace(number, old, new);
        self.contents.push((number, content));
    }

    /// Compares the leader's checksum of a page with the one `found` here.
    #[inline]
    fn verify(&self, page: PageNumber, expected: u64, found: u64) -> Result<(), ApplyError> {
        if expected == found {
            return Ok(());
        }
        Err(ApplyError::PageDiffers {
            log_id: self.log_id,
            page,
            expected,
            found,
        })
    }

    /// Verifies and adds a changed page, whose checksum was `old`. Prefetches `next`.
    #[inline]
    fn add_page(
        &mut self,
        number: PageNumber,
        page: Arc<Page>,
        old: u64,
        next: Option<&Page>,
    ) -> Result<(), ApplyError> {
        let log_id = self.log_id;
        let expected = page.checksum();
        let found = checksum::compute_before(number, &page, next);
        self.verify(number, expected, found)?;

        if number == PageNumber(0) {
            let superblock = Superblock::decode(&page)
                .map_err(|what| explain_superblock(log_id, &page, what))?;
            self.superblock = Some(superblock);
        }
        self.add(number, Image::Page(page).into(), old, expected);
        Ok(())
    }

    /// Checks that the pages have the `expected` digest, and include the superblock.
    fn finish(self, expected: Digest) -> Result<Decoded, ApplyError> {
        let log_id = self.log_id;
        if self.digest != expected {
            return Err(ApplyError::DigestDiffers {
                log_id,
                expected,
                found: self.digest,
            });
        }
        let Some(superblock) = self.superblock else {
            let source = RecordError {
                offset: 0,
                what: "it does not change the superblock",
            };
            return Err(ApplyError::Record { log_id, source });
        };
        Ok(Decoded {
            contents: self.contents,
            digest: self.digest,
            superblock,
        })
    }
}

impl Store {
    /// Applies the next frame.
    ///
    /// # Panics
    /// If the frame does not follow the applied state, because the caller skipped a frame or mixed
    /// two histories.
    pub fn apply(&self, frame: &Frame) -> Result<Applied, ApplyError> {
        let applied = self.apply_frame(frame)?;
        // Only one thread applies at a time, so `head` still has this frame's state.
        self.marks.note(frame.frame_bytes(), || {
            let head = self.head.lock();
            let mark = Mark::of(&head.view.applied);
            let first_kept = self.journal.first_kept().next_index();
            (mark, first_kept)
        });
        Ok(applied)
    }

    fn apply_frame(&self, frame: &Frame) -> Result<Applied, ApplyError> {
        if frame.kind() != FrameKind::Record {
            return Ok(self.apply_without_pages(frame));
        }
        if let Some(applied) = self.publish_staged(frame) {
            return Ok(applied);
        }
        let _exclusive = self.batch_lock.lock();
        let before = {
            let mut head = self.head.lock();
            self.drop_staged_locked(&mut head);
            head.view.clone()
        };
        self.decode(&before, frame)
    }

    /// Applies a blank frame or a membership.
    fn apply_without_pages(&self, frame: &Frame) -> Applied {
        let head = self.head.lock();
        let mut applied = advanced(&head.view, frame);
        let what = if frame.kind() == FrameKind::Membership {
            applied.membership = Some((frame.log_id(), frame.payload().bytes().clone()));
            Applied::Membership
        } else {
            Applied::Blank
        };

        let view = View {
            applied,
            superblock: head.view.superblock,
        };
        self.publish(head, view, &[]);
        what
    }

    /// Publishes the oldest staged batch if the frame contains it.
    fn publish_staged(&self, frame: &Frame) -> Option<Applied> {
        let mut head = self.head.lock();
        let oldest = head.staged.front()?;
        if !same_payload(&oldest.payload, frame.payload()) {
            return None;
        }

        let batch = head.staged.pop_front()?;
        let mut applied = advanced(&head.view, frame);
        assert_eq!(
            batch.builds_on, applied.txn_id,
            "the head of the staged batches builds on the applied state"
        );
        applied.txn_id = batch.last_txn;
        applied.digest = batch.digest;
        applied.wall_time_micros = batch.superblock.wall_time_micros;

        let view = View {
            applied,
            superblock: batch.superblock,
        };
        self.publish(head, view, &batch.pages);
        Counters::add(&self.counters.published_records, 1);
        Some(Applied::Record {
            first_txn: batch.first_txn,
            last_txn: batch.last_txn,
            how: Published::Staged(batch.id),
        })
    }

    /// Makes `view` the applied state, and prunes the versions of `pages` that no snapshot needs.
    fn publish(&self, mut head: MutexGuard<'_, Head>, view: View, pages: &[PageNumber]) {
        let txn_id = view.applied.txn_id;
        let view = Arc::new(view);
        head.view = view.clone();
        let snapshots = self.readers.publish(txn_id, view);
        drop(head);
        for (place, number) in pages.iter().enumerate() {
            for soon in next_group(pages, place) {
                self.versions.prefetch_for_prune(*soon);
            }
            let uncache = || self.data.uncache(*number);
            self.versions
                .prune_with(*number, txn_id, &snapshots, uncache);
        }
        self.count_versions();
        self.relieve();
        self.notify_memory();
    }

    /// Locks `head` again after decoding.
    ///
    /// # Panics
    /// If it has changed: two threads apply frames, or a batch was staged without the batch lock.
    fn relock_head(&self, before: &Arc<View>) -> MutexGuard<'_, Head> {
        let head = self.head.lock();
        assert!(
            Arc::ptr_eq(&head.view, before),
            "two frames are applied concurrently"
        );
        assert!(
            head.staged.is_empty(),
            "something was staged while a record was decoded"
        );
        head
    }

    /// Decodes a record onto the applied state `before`. The caller holds the batch lock, and
    /// nothing is staged.
    fn decode(&self, before: &Arc<View>, frame: &Frame) -> Result<Applied, ApplyError> {
        let mut applied = advanced(before, frame);
        let log_id = frame.log_id();
        let bytes = frame.payload().bytes();
        let record = Record::decode_with(bytes, Listing::Pages)
            .map_err(|source| explain_record(log_id, bytes, source))?;
        let superblock = before.superblock;
        if !record.header.builds_on(&applied) {
            Counters::add(&self.counters.void_records, 1);
            let head = self.relock_head(before);
            let view = View {
                applied,
                superblock,
            };
            self.publish(head, view, &[]);
            return Ok(Applied::Void);
        }

        let decoded = self.decode_pages(log_id, &record, bytes, &applied, superblock.page_count)?;
        let last_txn = record.header.last_txn;
        let mut pages = Vec::with_capacity(decoded.contents.len());
        for (number, content) in decoded.contents {
            self.versions.push_content(number, last_txn, content);
            pages.push(number);
        }
        applied.txn_id = last_txn;
        applied.digest = decoded.digest;
        applied.wall_time_micros = record.header.wall_time_micros;

        let mut head = self.relock_head(before);
        head.allocator = None;
        let view = View {
            applied,
            superblock: decoded.superblock,
        };
        self.publish(head, view, &pages);
        Counters::add(&self.counters.decoded_records, 1);
        Ok(Applied::Record {
            first_txn: record.header.first_txn,
            last_txn,
            how: Published::Decoded,
        })
    }

    fn decode_pages(
        &self,
        log_id: LogId,
        record: &Record,
        bytes: &[u8],
        applied: &AppliedState,
        page_count: u32,
    ) -> Result<Decoded, ApplyError> {
        let malformed = |source| ApplyError::Record { log_id, source };
        let changed_pages = record.full.len() + record.diffs.len() + record.freed.len();
        let mut decoding = Decoding {
            log_id,
            contents: Vec::with_capacity(changed_pages),
            digest: applied.digest,
            superblock: None,
        };

        record.check_freed(page_count).map_err(malformed)?;
        for (first, count) in &record.freed {
            for number in (first.0..first.0 + count).map(PageNumber) {
                let old = self.checksum_at(number, applied.txn_id)?;
                decoding.add_free(number, old);
            }
        }

        for (number, start) in &record.full {
            // Beyond the old end of the file there was nothing to replace.
            let old = if number.0 < page_count {
                self.checksum_at(*number, applied.txn_id)?
            } else {
                0
            };
            self.data.note_change(*number, || PAGE_BYTES);
            let page = raw::shared_copy(image_at(bytes, *start));
            decoding.add_page(*number, page, old, None)?;
        }

        self.decode_diffs(&mut decoding, record, bytes, applied.txn_id)?;

        let decoded = decoding.finish(record.header.digest)?;
        record
            .check_superblock(&decoded.superblock)
            .map_err(malformed)?;
        Ok(decoded)
    }

    /// Starts to load the pages of `diffs` into the CPU cache, and returns `diffs`.
    #[inline]
    fn prefetched<'d>(&self, diffs: &'d [PageDiff], record: &[u8]) -> &'d [PageDiff] {
        for diff in diffs {
            let lines = patch::lines(diff.encoded_in(record));
            self.versions.prefetch(diff.page, lines);
        }
        diffs
    }

    /// Decodes the diffs against the pages as of `snapshot`. A small diff to a page in memory stays
    /// a patch, and any other changes a copy. Both are verified here, before
    /// anything is published.
    fn decode_diffs(
        &self,
        decoding: &mut Decoding,
        record: &Record,
        bytes: &[u8],
        snapshot: TxnId,
    ) -> Result<(), ApplyError> {
        let mut bases = record
            .diffs
            .chunks(PREFETCH_PAGES)
            .flat_map(|group| self.prefetched(group, bytes))
            .map(|diff| (diff, self.page_at(diff.page, snapshot)))
            .peekable();
        let mut preview = self.preview.lock();
        while let Some((diff, base)) = bases.next() {
            let base = base?;
            let old = base.checksum();
            let encoded = diff.encoded_in(bytes);
            self.data.note_change(diff.page, || patch::end(encoded));
            let is_superblock = diff.page == PageNumber(0);
            let stays_a_patch = if is_superblock {
                // The rest of the page was checked when the base was decoded.
                patch::end(encoded) <= Superblock::USED.end
            } else {
                encoded.len() <= MAX_PATCH_BYTES
            };
            if stays_a_patch && let PageRef::Version(base) = base {
                let patch = Patch::from_encoded(encoded);
                preview.show(&base, &patch);
                let Some(new) = self.versions.checksum_after(diff.page, &base, &preview) else {
                    return Err(self.damaged_in_memory(diff.page).into());
                };
                decoding.verify(diff.page, preview.page.checksum(), new)?;
                if is_superblock {
                    let page = preview.part(&base, &patch, Superblock::USED);
                    let superblock = Superblock::decode_fields(page)
                        .map_err(|what| explain_superblock(decoding.log_id, page, what))?;
                    decoding.superblock = Some(superblock);
                }
                decoding.add(diff.page, Content::patched(base, patch), old, new);
                continue;
            }

            let mut page = raw::shared_copy(&base);
            diff.patch(bytes, raw::unshared(&mut page));
            let next = bases.peek().and_then(|(_, next)| next.as_deref().ok());
            decoding.add_page(diff.page, page, old, next)?;
        }
        Ok(())
    }
}

/// The error for a record that cannot be decoded.
#[cold]
fn explain_record(log_id: LogId, bytes: &[u8], source: RecordError) -> ApplyError {
    match Record::newer_format_version(bytes) {
        Some(version) => ApplyError::NewerFormat {
            log_id,
            part: "record",
            version: u32::from(version),
        },
        None => ApplyError::Record { log_id, source },
    }
}

/// The error for a record whose page 0 matches its checksum, but cannot be decoded.
#[cold]
fn explain_superblock(log_id: LogId, page: &Page, what: &'static str) -> ApplyError {
    match Superblock::newer_format_version(page) {
        Some(version) => ApplyError::NewerFormat {
            log_id,
            part: "superblock",
            version,
        },
        None => {
            let source = RecordError { offset: 0, what };
            ApplyError::Record { log_id, source }
        }
    }
}

/// The applied state with its log position advanced over `frame`.
fn advanced(view: &View, frame: &Frame) -> AppliedState {
    let end = view.applied.log_end();
    assert_eq!(
        frame.log_id().index,
        end.next_index(),
        "a frame was skipped after {:?}",
        end.previous
    );
    assert!(
        frame.follows(end.chain),
        "frame {} belongs to another history",
        frame.log_id()
    );
    AppliedState {
        log_id: Some(frame.log_id()),
        chain: frame.chain(),
        ..view.applied.clone()
    }
}

/// Compares two payloads. The hash or the pointer usually decides, which avoids comparing
/// megabytes.
fn same_payload(staged: &Payload, committed: &Payload) -> bool {
    let a = staged.bytes();
    let b = committed.bytes();
    if staged.hash() != committed.hash() || a.len() != b.len() {
        return false;
    }
    a.as_ptr() == b.as_ptr() || a == b
}

/// The full page image at offset `start` of a validated record.
pub(crate) fn image_at(bytes: &[u8], start: usize) -> &Page {
    Page::from_ref(
        bytes[start..]
            .first_chunk()
            .expect("the record was checked to hold the image"),
    )
}

/// Identifies a staged batch on this node. Not stable across restarts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct BatchId(pub u64);

/// A batch that was executed here and is not yet committed.
pub struct StagedBatch {
    pub(crate) id: BatchId,
    pub(crate) payload: Payload,
    pub(crate) first_txn: TxnId,
    pub(crate) last_txn: TxnId,
    pub(crate) builds_on: TxnId,
    pub(crate) pages: Vec<PageNumber>,
    pub(crate) superblock: Superblock,
    pub(crate) digest: Digest,
    pub(crate) bytes: usize,
}

/// How much is staged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct StagedState {
    /// The number of batches.
    pub batches: usize,
    /// Bytes of their records and page versions.
    pub bytes: usize,
    /// The newest staged txn id, or the applied txn id if nothing is staged.
    pub newest_txn: TxnId,
}

/// The applied state and the staged batches on top of it.
pub struct Head {
    pub(crate) view: Arc<View>,
    pub(crate) staged: VecDeque<StagedBatch>,
    /// The allocator of the newest staged state; `None` after frames that were not executed here.
    pub(crate) allocator: Option<Allocator>,
    pub(crate) next_batch: BatchId,
}

impl Head {
    pub(crate) fn new(view: Arc<View>) -> Self {
        Self {
            view,
            staged: VecDeque::new(),
            allocator: None,
            next_batch: BatchId(1),
        }
    }

    /// The txn id, superblock and digest that the next batch builds on.
    pub(crate) fn newest(&self) -> (TxnId, Superblock, Digest) {
        match self.staged.back() {
            Some(batch) => (batch.last_txn, batch.superblock, batch.digest),
            None => (
                self.view.applied.txn_id,
                self.view.superblock,
                self.view.applied.digest,
            ),
        }
    }
}

impl Store {
    /// How much is staged.
    pub fn staged(&self) -> StagedState {
        let head = self.head.lock();
        StagedState {
            batches: head.staged.len(),
            bytes: head.staged.iter().map(|batch| batch.bytes).sum(),
            newest_txn: head.newest().0,
        }
    }

    /// The allocator of the newest staged state. The caller must hold the batch lock.
    ///
    /// Loading an allocator reads every bitmap, so it happens outside `head` and the result is
    /// cached. The batch lock keeps the state from changing meanwhile.
    pub(crate) fn newest_allocator(&self) -> Result<Allocator, ReadError> {
        let view = {
            let head = self.head.lock();
            if let Some(allocator) = &head.allocator {
                return Ok(allocator.clone());
            }
            assert!(
                head.staged.is_empty(),
                "staged batches leave their allocator"
            );
            head.view.clone()
        };
        let allocator = self.load_allocator(&view)?;
        let mut head = self.head.lock();
        assert!(
            head.staged.is_empty() && head.view.superblock == view.superblock,
            "the batch lock is held"
        );
        head.allocator = Some(allocator.clone());
        Ok(allocator)
    }

    /// Drops all staged batches. Waits for an open batch to finish first.
    pub fn drop_staged(&self) {
        let _exclusive = self.batch_lock.lock();
        let mut head = self.head.lock();
        self.drop_staged_locked(&mut head);
    }

    fn drop_staged_locked(&self, head: &mut Head) {
        if head.staged.is_empty() {
            return;
        }
        for batch in head.staged.drain(..) {
            assert!(
                batch.last_txn > head.view.applied.txn_id,
                "a staged batch is newer than every snapshot"
            );
            for number in &batch.pages {
                self.versions.drop_version(*number, batch.last_txn);
            }
        }
        // The allocator includes the dropped batches' pages.
        head.allocator = None;
        self.notify_memory();
    }

    pub(crate) fn note_mutations(&self, count: u64) {
        Counters::add(&self.counters.tree_mutations, count);
    }
}
