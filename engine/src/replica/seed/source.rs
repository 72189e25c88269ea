//! The sending side of seeding, and the source of full backups.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use calamus_disk::ids::{LogId, LogIndex, PageNumber};

use super::{SeedChunk, SeedError, SeedManifest};
use crate::engine::{Core, Engine, Pin};
use crate::journal::LogEnd;
use crate::store::{AppliedState, Store, offset_of};
use crate::tree::page::PAGE_BYTES;

/// Streams this node's database. It competes with writers only for disk bandwidth, and pins the
/// journal that it needs, up to a limit.
pub struct SeedSource {
    core: Arc<Core>,
    store: Arc<Store>,
    pin: Pin,
    hold_bytes: u64,
    checkpoint: AppliedState,
    page_count: u32,
    phase: SourcePhase,
    ready: VecDeque<SeedChunk>,
    pages_sent: u64,
    /// The next frame to send.
    next_frame: LogIndex,
    /// The frames must reach at least this entry, because an earlier source may have sent data up
    /// to it, or a page was taken from memory.
    at_least: Option<LogId>,
    until_applied: bool,
    interleave: bool,
    /// How many chunks of frames may still be sent before the next pages.
    frames_turn: u8,
}

/// The most chunks of frames between two reads of pages. Sending frames early lets another source
/// resume. The limit keeps a heavy write load from starving the pages.
const FRAMES_TURN: u8 = 3;

enum SourcePhase {
    Manifest,
    Pages { next: u32 },
    Frames { end: LogEnd },
    Finished,
}

/// The position of an interrupted stream. Any node with the same history can resume it; see the
/// [module documentation](crate::replica::seed).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SeedResume {
    /// The finished checkpoint that the pages started from.
    pub checkpoint: AppliedState,
    /// The length of the data file then, in pages.
    pub page_count: u32,
    /// The next page to copy.
    pub next_page: PageNumber,
    /// How many pages were sent.
    pub pages_sent: u64,
    /// The target of the newest checkpoint, read after the last page that was copied.
    pub target: Option<LogId>,
    /// The last frame sent, or the checkpoint's last entry if no frame was sent.
    pub last: Option<LogId>,
    /// The chain value after it.
    pub chain: u64,
}

impl SeedResume {
    /// The position right after the manifest.
    #[must_use]
    pub fn from_manifest(manifest: &SeedManifest) -> Self {
        let SeedManifest {
            page_count,
            checkpoint,
            ..
        } = manifest.clone();
        let last = checkpoint.log_id;
        let chain = checkpoint.chain;
        Self {
            checkpoint,
            page_count,
            next_page: PageNumber(0),
            pages_sent: 0,
            target: None,
            last,
            chain,
        }
    }
}

impl Engine {
    /// Starts a stream of the whole database. It pins up to `hold_bytes` of journal; a stream that
    /// needs more fails with [`SeedError::TooSlow`].
    #[doc(hidden)]
    pub fn seed_source(&self, hold_bytes: u64) -> Result<SeedSource, SeedError> {
        // The checkpoint and the store must belong to the same generation.
        let _awaited = self.core.wakeup.await_checkpoint();
        let _maintenance = self.core.maintenance.lock();
        let store = self.core.store();
        let (pin, checkpoint) = Pin::after_checkpoint(&self.core, &store, "seeding", hold_bytes);
        // The file may have grown since the checkpoint. If it has shrunk, the frames restore any
        // page that is needed.
        let bytes = store.data.bytes()?;
        let page_count =
            u32::try_from(bytes.div_ceil(PAGE_BYTES as u64)).expect("page numbers are 32 bits");
        Ok(SeedSource::new(
            self.core.clone(),
            store,
            pin,
            hold_bytes,
            checkpoint,
            page_count,
        ))
    }

    /// Resumes an interrupted stream. The manifest is not sent again.
    ///
    /// # Errors
    /// [`SeedError::CannotResume`] if this node lacks data that the stream needs. Also fails if the
    /// disk does.
    pub fn resume_seed_source(
        &self,
        from: SeedResume,
        hold_bytes: u64,
    ) -> Result<SeedSource, SeedError> {
        let _awaited = self.core.wakeup.await_checkpoint();
        let _maintenance = self.core.maintenance.lock();
        let store = self.core.store();
        let SeedResume {
            checkpoint,
            page_count,
            next_page,
            pages_sent,
            target,
            last,
            chain,
        } = from;
        let cannot = |what: String| Err(SeedError::CannotResume(what));
        let known = store.journal.last();
        if page_count < next_page.0 || last < checkpoint.log_id {
            return cannot("the resume position contradicts itself".into());
        }
        if last.map(|last| last.index) > known.map(|known| known.index) {
            return cannot(format!(
                "it stopped at {}, but this node's journal ends at {}",
                shown(last),
                shown(known)
            ));
        }

        let sent = LogEnd {
            previous: last,
            chain,
        };
        let next_frame = sent.next_index();
        let pin = match Pin::at(&self.core, &store, "seeding", next_frame, hold_bytes) {
            Ok(pin) => pin,
            Err(oldest) => {
                return cannot(format!(
                    "it needs frame {next_frame}, but the journal begins with frame {oldest}"
                ));
            }
        };
        if !journal_contains(&store, sent) {
            return cannot(format!(
                "the journal does not have the frame {} at which it stopped",
                shown(last)
            ));
        }

        let finished = self.core.meta.lock().value.checkpoint.log_id;
        if next_page.0 < page_count && finished < checkpoint.log_id {
            let here = shown(finished);
            let there = shown(checkpoint.log_id);
            return cannot(format!(
                "this node's checkpoint is at {here}, but the stream started at checkpoint {there}"
            ));
        }

        let stable = durable_and_applied(&store).previous;
        // If the target is purged here, the chain value of a later frame has already proved the
        // common history.
        let diverged = target
            .and_then(|log_id| store.journal.log_id(log_id.index))
            .is_some_and(|here| Some(here) != target);
        if diverged || stable < target.max(last) {
            let here = shown(stable);
            let there = shown(target.max(last));
            return cannot(format!(
                "it reached {there}, but this node has applied {here}"
            ));
        }

        let begun = SeedSource::new(
            self.core.clone(),
            store,
            pin,
            hold_bytes,
            checkpoint,
            page_count,
        );
        let phase = SourcePhase::Pages { next: next_page.0 };
        Ok(SeedSource {
            phase,
            pages_sent,
            next_frame,
            at_least: target.max(last),
            ..begun
        })
    }
}

fn shown(log_id: Option<LogId>) -> String {
    log_id.map_or_else(
        || "the start of the log".to_owned(),
        |log_id| log_id.to_string(),
    )
}

/// Whether `position` is the start of the journal, or the position after one of its frames.
fn journal_contains(store: &Store, position: LogEnd) -> bool {
    let journal = &store.journal;
    let start = store.journal.first_kept();
    match position.previous {
        Some(last) if start.previous != Some(last) => {
            journal.log_id(last.index) == Some(last)
                && journal.chain(last.index) == Some(position.chain)
        }
        _ => start == position,
    }
}

/// The position after the last entry that is both applied and durable on this node.
fn durable_and_applied(store: &Store) -> LogEnd {
    let applied = store.head.lock().view.applied.log_end();
    match store.journal.durable() {
        Some(durable) if Some(durable.index) < applied.previous.map(|log_id| log_id.index) => {
            let chain = store
                .journal
                .chain(durable.index)
                .expect("the last durable frame is indexed");
            LogEnd {
                previous: Some(durable),
                chain,
            }
        }
        _ => applied,
    }
}

impl SeedSource {
    fn new(
        core: Arc<Core>,
        store: Arc<Store>,
        pin: Pin,
        hold_bytes: u64,
        checkpoint: AppliedState,
        page_count: u32,
    ) -> Self {
        let next_frame = checkpoint.log_end().next_index();
        Self {
            core,
            store,
            pin,
            hold_bytes,
            checkpoint,
            page_count,
            phase: SourcePhase::Manifest,
            ready: VecDeque::new(),
            pages_sent: 0,
            next_frame,
            at_least: None,
            until_applied: false,
            interleave: false,
            frames_turn: 0,
        }
    }

    /// The number of pages that the stream covers, including zero pages.
    #[must_use]
    pub fn page_count(&self) -> u32 {
        self.page_count
    }

    /// The finished checkpoint that the stream starts from.
    #[must_use]
    pub fn checkpoint(&self) -> &AppliedState {
        &self.checkpoint
    }

    /// An upper bound for the versions of all pages copied so far: the newest checkpoint target, or
    /// the bound of the resumed stream if that is later.
    ///
    /// # Errors
    /// [`SeedError::Switched`] if this node was itself seeded meanwhile.
    pub fn target(&self) -> Result<Option<LogId>, SeedError> {
        Ok(self.newest_target()?.log_id.max(self.at_least))
    }

    /// Extends the stream beyond the checkpoint target, to the last frame that is applied and
    /// durable after the last page is read.
    #[must_use]
    pub fn until_applied(mut self) -> Self {
        self.until_applied = true;
        self
    }

    /// Interleaves frames with the pages as they are committed, which releases the journal early.
    /// Implies [`Self::until_applied`].
    #[must_use]
    pub fn frames_beside(self) -> Self {
        Self {
            interleave: true,
            until_applied: true,
            ..self
        }
    }

    /// Returns the next chunk, of at most about `max_bytes`, or `None` at the end.
    ///
    /// # Errors
    /// [`SeedError::TooSlow`] if the pin exceeded its limit, [`SeedError::Switched`] if this node
    /// was itself seeded. Also fails if the disk does.
    pub fn next(&mut self, max_bytes: usize) -> Result<Option<SeedChunk>, SeedError> {
        loop {
            if let Some(chunk) = self.ready.pop_front() {
                return Ok(Some(chunk));
            }
            self.check_pin()?;
            match self.phase {
                SourcePhase::Manifest => {
                    let manifest = SeedManifest {
                        database_id: self.core.database_id,
                        page_count: self.page_count,
                        checkpoint: self.checkpoint.clone(),
                    };
                    self.phase = SourcePhase::Pages { next: 0 };
                    return Ok(Some(SeedChunk::Manifest(manifest.encode())));
                }
                SourcePhase::Pages { .. } if self.frames_turn > 0 => {
                    let end = durable_and_applied(&self.store);
                    let any = self.read_frames(end, max_bytes)?;
                    self.frames_turn = if any { self.frames_turn - 1 } else { 0 };
                }
                SourcePhase::Pages { next } => {
                    self.frames_turn = if self.interleave { FRAMES_TURN } else { 0 };
                    self.read_pages(next, max_bytes)?;
                }
                SourcePhase::Frames { end } => {
                    let any = self.read_frames(end, max_bytes)?;
                    if !any {
                        self.ready.push_back(SeedChunk::Done {
                            last: end.previous,
                            chain: end.chain,
                        });
                        self.phase = SourcePhase::Finished;
                    }
                }
                SourcePhase::Finished => return Ok(None),
            }
        }
    }

    /// Ends the stream, and returns the pin of the frames that it has not read.
    pub fn into_pin(self) -> Pin {
        self.pin
    }

    fn check_pin(&self) -> Result<(), SeedError> {
        let needs_journal = !matches!(self.phase, SourcePhase::Finished);
        if needs_journal && self.pin.check().is_err() {
            return Err(SeedError::TooSlow {
                hold_bytes: self.hold_bytes,
            });
        }
        Ok(())
    }

    fn read_pages(&mut self, next: u32, max_bytes: usize) -> Result<(), SeedError> {
        if next >= self.page_count {
            return self.end_pages();
        }
        if self.store.data.bytes()? <= offset_of(PageNumber(next)) {
            // The file has shrunk, or is shorter than the previous source's. All remaining pages
            // are free.
            self.phase = SourcePhase::Pages {
                next: self.page_count,
            };
            return Ok(());
        }

        let wanted = u32::try_from((max_bytes / PAGE_BYTES).max(1)).unwrap_or(u32::MAX);
        let count = wanted.min(self.page_count - next);
        let mut buffer = vec![0; count as usize * PAGE_BYTES];
        let replay_to = self.store.copy_pages(PageNumber(next), &mut buffer)?;
        self.at_least = self.at_least.max(replay_to);
        let target = self.target()?;
        let buffer = Bytes::from(buffer);

        let mut run_start = None;
        for index in 0..=count as usize {
            let page = buffer.get(index * PAGE_BYTES..(index + 1) * PAGE_BYTES);
            let filled = page.is_some_and(|page| page.iter().any(|byte| *byte != 0));
            match (filled, run_start) {
                (true, None) => run_start = Some(index),
                (false, Some(start)) => {
                    let first =
                        PageNumber(next + u32::try_from(start).expect("a page of this chunk"));
                    self.pages_sent += (index - start) as u64;
                    let bytes = buffer.slice(start * PAGE_BYTES..index * PAGE_BYTES);
                    self.ready.push_back(SeedChunk::Pages {
                        first,
                        bytes,
                        target,
                    });
                    run_start = None;
                }
                _ => {}
            }
        }
        if self.ready.is_empty() {
            // All these pages are free. A keep-alive lets each side notice whether the other is
            // still connected.
            self.ready.push_back(SeedChunk::Frames(Vec::new()));
        }
        self.phase = SourcePhase::Pages { next: next + count };
        Ok(())
    }

    fn newest_target(&self) -> Result<AppliedState, SeedError> {
        let meta = self.core.meta.lock();
        if meta.value.generation != self.store.generation {
            // `node.meta` no longer describes the files being copied.
            return Err(SeedError::Switched);
        }
        Ok(meta.value.target.clone())
    }

    fn end_pages(&mut self) -> Result<(), SeedError> {
        // No page of the file is newer than the target, because a checkpoint makes its target
        // durable before writing pages.
        let target = self.newest_target()?;
        let mut end = target.log_end();
        if self.until_applied || self.at_least > end.previous {
            let stable = durable_and_applied(&self.store);
            assert!(
                stable.previous >= end.previous.max(self.at_least),
                "target <= min(applied, durable here)"
            );
            end = stable;
        }
        self.ready.push_back(SeedChunk::PagesDone {
            target: end.previous,
            target_txn: target.txn_id,
            pages_sent: self.pages_sent,
        });
        self.phase = SourcePhase::Frames { end };
        Ok(())
    }

    /// Reads frames up to `end`. Returns whether there were any.
    fn read_frames(&mut self, end: LogEnd, max_bytes: usize) -> Result<bool, SeedError> {
        let next = self.next_frame;
        let until = end.next_index();
        if next >= until {
            return Ok(false);
        }
        let read = self.store.read_frames(next, until, max_bytes);
        if read.is_err() {
            // The journal may have been purged since the pin was checked.
            self.check_pin()?;
        }
        let frames = read?;
        assert!(
            !frames.is_empty(),
            "the journal is pinned from frame {next} on"
        );
        self.next_frame = LogIndex(next.0 + frames.len() as u64);
        // These frames are already read. A lost pin is detected before the next read.
        let _ = self.pin.advance(self.next_frame);
        self.ready.push_back(SeedChunk::Frames(frames));
        Ok(true)
    }
}
