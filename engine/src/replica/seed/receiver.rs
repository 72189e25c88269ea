//! The receiving side of seeding: fills a new generation, verifies it, and switches to it.
//!
//! Only the switch changes the node's state or blocks other work. Until then the node keeps using
//! its old generation.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use calamus_disk::error::StorageError;
use calamus_disk::ids::{Generation, LogId, PageNumber};
use calamus_disk::{Disk, OpenMode};

use super::{SeedChunk, SeedError, SeedManifest, SeedResume, StateTracker};
use crate::engine::recovery::replay::{for_each_frame, timeline_of};
use crate::engine::{Core, Engine, Paths, StoreResources, open_store};
use crate::journal::Frame;
use crate::journal::{Journal, JournalOptions, LogEnd, ReadFrom, completion};
use crate::store::meta::NodeMeta;
use crate::store::{
    AppliedState, DataFile, DigestError, NewPages, Store, SyncSink, digest_of_file,
    verified_checksum,
};
use crate::sync::atomic::{AtomicU64, Ordering};
use crate::tree::page::{PAGE_BYTES, Page};

/// Free space is checked again after this many bytes of frames. The smallest segment holds them.
const SPACE_CHECK_BYTES: u64 = if cfg!(test) { 32 << 10 } else { 1 << 20 };

/// Builds a new generation from a seed stream. Dropping it before the switch removes that
/// generation.
///
/// The switch is one write of `node.meta`. If that write fails, the next start may read either
/// generation. Both are complete, so both are kept, and the old one accepts no more writes. The
/// next start makes its choice durable, opens that generation, and removes the other.
pub struct SeedReceiver {
    core: Arc<Core>,
    generation: Generation,
    home: PathBuf,
    phase: SeedPhase,
    bytes: u64,
    pages: u64,
    /// Frame bytes left until the next check of free space.
    until_space_check: u64,
    progress: SeedProgress,
    finished: bool,
    // Dropped last, so that the next receiver starts only after this one has cleaned up.
    _permit: SeedPermit,
}

/// A counter that shows that a receiver is making progress. It grows with each chunk received and
/// with the frames and pages verified. Clones share the counter.
#[derive(Clone, Default, Debug)]
pub struct SeedProgress(Arc<AtomicU64>);

impl SeedProgress {
    /// The current count. It has no unit; only its growth matters.
    #[must_use]
    pub fn steps(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    fn step(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

/// The right to be an engine's only receiver.
struct SeedPermit(Arc<Core>);

impl SeedPermit {
    fn take(core: &Arc<Core>) -> Option<Self> {
        let was_taken = core.seeding.swap(true, Ordering::AcqRel);
        if was_taken {
            return None;
        }
        Some(Self(core.clone()))
    }
}

impl Drop for SeedPermit {
    fn drop(&mut self) {
        self.0.seeding.store(false, Ordering::Release);
    }
}

enum SeedPhase {
    Start,
    Pages(PartialSeed),
    Frames(PartialSeed),
    Complete(PartialSeed),
    Broken,
}

struct PartialSeed {
    pages: NewPages<SyncSink>,
    journal: Journal,
    checkpoint: AppliedState,
    page_count: u32,
    /// The frames must reach at least this entry.
    target: Option<LogId>,
}

impl Engine {
    /// Starts receiving a new generation. The node's state is untouched until
    /// [`VerifiedSeed::switch`].
    ///
    /// # Errors
    /// [`SeedError::Busy`] if this engine already has a receiver. Also fails if the disk does.
    #[doc(hidden)]
    pub fn seed_receiver(&self) -> Result<SeedReceiver, SeedError> {
        let permit = SeedPermit::take(&self.core).ok_or(SeedError::Busy)?;
        let current = {
            let meta = self.core.meta.lock();
            // After a failed switch, the current generation is unknown.
            meta.check()?;
            meta.value.generation
        };
        let highest = Paths::highest_generation(&*self.core.disk, &self.core.directory)?;
        let generation = highest.unwrap_or(current).max(current).next();
        let home = Paths::generation(&self.core.directory, generation);
        self.core.disk.create_dir_all(&home)?;
        Ok(SeedReceiver {
            core: self.core.clone(),
            generation,
            home,
            phase: SeedPhase::Start,
            bytes: 0,
            pages: 0,
            until_space_check: SPACE_CHECK_BYTES,
            progress: SeedProgress::default(),
            finished: false,
            _permit: permit,
        })
    }
}

impl SeedReceiver {
    /// The bytes of pages and frames received so far.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// A progress counter that can be watched while another thread verifies the seed.
    #[must_use]
    pub fn progress(&self) -> SeedProgress {
        self.progress.clone()
    }

    /// Accepts the next chunk. After an error the receiver is unusable.
    pub fn feed(&mut self, chunk: SeedChunk) -> Result<(), SeedError> {
        self.progress.step();
        let phase = std::mem::replace(&mut self.phase, SeedPhase::Broken);
        self.phase = match (phase, chunk) {
            (SeedPhase::Start, SeedChunk::Manifest(bytes)) => SeedPhase::Pages(self.start(&bytes)?),
            (
                SeedPhase::Pages(mut seed),
                SeedChunk::Pages {
                    first,
                    bytes,
                    target,
                },
            ) => {
                seed.pages.check(first, &bytes).map_err(SeedError::Stream)?;
                self.bytes += bytes.len() as u64;
                seed.pages.take(first, bytes)?;
                self.pages = seed.pages.count();
                seed.target = seed.target.max(target);
                SeedPhase::Pages(seed)
            }
            (
                SeedPhase::Pages(mut seed),
                SeedChunk::PagesDone {
                    target, pages_sent, ..
                },
            ) => {
                self.end_pages(&mut seed, pages_sent)?;
                seed.target = seed.target.max(target);
                SeedPhase::Frames(seed)
            }
            (SeedPhase::Pages(seed), SeedChunk::Frames(frames)) => {
                SeedPhase::Pages(self.append(seed, frames)?)
            }
            (SeedPhase::Frames(seed), SeedChunk::Frames(frames)) => {
                SeedPhase::Frames(self.append(seed, frames)?)
            }
            (SeedPhase::Frames(seed), SeedChunk::Done { last, chain }) => {
                let journal = &seed.journal;
                let end = LogEnd {
                    previous: last,
                    chain,
                };
                if last < seed.target || end_of(journal) != end {
                    let what = format!(
                        "it ends at {last:?}, but its frames end at {:?}",
                        journal.last()
                    );
                    return Err(SeedError::Stream(what));
                }
                SeedPhase::Complete(seed)
            }
            _ => return Err(SeedError::Stream("a chunk is out of order".into())),
        };
        Ok(())
    }

    /// Checks that all pages have arrived, and makes them durable.
    fn end_pages(&self, seed: &mut PartialSeed, pages_sent: u64) -> Result<(), SeedError> {
        if pages_sent != self.pages {
            let what = format!("{pages_sent} pages were sent and {} arrived", self.pages);
            return Err(SeedError::Stream(what));
        }
        seed.pages.end()?;

        let SyncSink(data) = seed.pages.sink();
        let fail_points = &self.core.options.fail_points;
        if !fail_points.is_set("seed.no_sync_before_switch") {
            data.sync_data()?;
        }
        seed.pages = NewPages::complete(SyncSink(data.clone()), seed.page_count);
        Ok(())
    }

    /// Prepares for a resumed stream, which may come from another source and has no manifest.
    /// Returns the position to resume from, or `None` if nothing usable was received.
    pub fn resume(&mut self) -> Option<SeedResume> {
        let seed = match std::mem::replace(&mut self.phase, SeedPhase::Broken) {
            SeedPhase::Pages(seed) | SeedPhase::Frames(seed) | SeedPhase::Complete(seed) => seed,
            other => {
                self.phase = other;
                return None;
            }
        };
        let resume = SeedResume {
            checkpoint: seed.checkpoint.clone(),
            page_count: seed.page_count,
            next_page: seed.pages.next(),
            pages_sent: self.pages,
            target: seed.target,
            last: seed.journal.last(),
            chain: seed.journal.last_chain(),
        };
        self.phase = SeedPhase::Pages(seed);
        Some(resume)
    }

    fn append(&mut self, seed: PartialSeed, frames: Vec<Frame>) -> Result<PartialSeed, SeedError> {
        if frames.is_empty() {
            // An empty chunk is a keep-alive and needs no sync.
            return Ok(seed);
        }
        let bytes = frames
            .iter()
            .map(|frame| frame.frame_bytes() as u64)
            .sum::<u64>();
        self.bytes += bytes;
        self.until_space_check = self.until_space_check.saturating_sub(bytes);
        if self.until_space_check == 0 {
            self.check_space(0)?;
            self.until_space_check = SPACE_CHECK_BYTES;
        }
        append_checked(&seed.journal, frames)?;
        Ok(seed)
    }

    fn start(&mut self, manifest: &Bytes) -> Result<PartialSeed, SeedError> {
        let SeedManifest {
            database_id,
            page_count,
            checkpoint,
        } = SeedManifest::decode(manifest)?;
        if database_id != self.core.database_id {
            let expected = self.core.database_id.to_string();
            let found = database_id.to_string();
            return Err(SeedError::OtherDatabase { expected, found });
        }
        self.check_space(page_count)?;
        let disk = &self.core.disk;
        let data = disk.open(&Paths::data(&self.home), OpenMode::CreateNew)?;
        data.set_len(u64::from(page_count) * PAGE_BYTES as u64)?;
        let options = self.journal_options();
        let journal = Journal::create(
            disk.clone(),
            &Paths::journal(&self.home),
            checkpoint.log_end(),
            options,
        )?;
        journal.limit_allocation(self.core.sizes().segment_bytes);
        let pages = NewPages::new(SyncSink(data), page_count);
        Ok(PartialSeed {
            pages,
            journal,
            checkpoint,
            page_count,
            target: None,
        })
    }

    /// Fails if the seed would take space that this node's accepted writes need. The total size of
    /// the frames is unknown in advance, so the check is repeated as they arrive.
    fn check_space(&self, page_count: u32) -> Result<(), SeedError> {
        let store = self.core.store();
        let space = self.core.space(&store);
        let page_bytes = u64::from(page_count) * PAGE_BYTES as u64;
        let wanted = page_bytes + self.core.seed_journal_bytes(&store) + space.needed_bytes;
        match space.free_bytes {
            Some(free) if free < wanted => {
                let what = format!(
                    "the seed may need {wanted} bytes, but only {free} are free: free some disk \
                     space"
                );
                let error = std::io::Error::new(std::io::ErrorKind::StorageFull, what);
                Err(StorageError::io(&self.home, 0, "seed", &error).into())
            }
            _ => Ok(()),
        }
    }

    fn journal_options(&self) -> JournalOptions {
        let segment_bytes = self.core.meta.lock().value.segment_bytes;
        JournalOptions {
            segment_bytes,
            ..self.core.options.journal
        }
    }

    /// Verifies the new generation and switches to it. Returns the node's new applied state.
    pub fn finish(self) -> Result<AppliedState, SeedError> {
        self.verify()?.switch()
    }

    /// Opens the new generation, replays its frames and verifies every page. The time this takes
    /// grows with the database. The node's state is untouched.
    pub fn verify(mut self) -> Result<VerifiedSeed, SeedError> {
        let SeedPhase::Complete(seed) = std::mem::replace(&mut self.phase, SeedPhase::Broken)
        else {
            return Err(SeedError::Stream("it ended early".into()));
        };
        let PartialSeed {
            journal,
            checkpoint,
            page_count,
            ..
        } = seed;
        let end = end_of(&journal);
        journal.close();
        drop(journal);
        let Core {
            disk,
            directory,
            options,
            counters,
            lock,
            ..
        } = &*self.core;
        disk.sync_dir(&self.home)?;
        disk.sync_dir(directory)?;

        let target = self.state_at(&checkpoint, end)?;
        let meta = self.meta_with(&checkpoint, &target, self.core.meta.lock().value.clone());
        let resources = StoreResources {
            counters: counters.clone(),
            lock: lock.clone(),
            pool: self.core.pool.clone(),
            cache: self.core.cache.clone(),
        };
        let opened = open_store(disk, directory, &meta, options, resources)?;
        verify(&*self.core.disk, &self.home, &opened.store, &self.progress)?;
        Ok(VerifiedSeed {
            store: opened.store,
            checkpoint,
            target,
            page_count,
            receiver: self,
        })
    }

    /// The contents of `node.meta` after the switch.
    fn meta_with(
        &self,
        checkpoint: &AppliedState,
        target: &AppliedState,
        current: NodeMeta,
    ) -> NodeMeta {
        let checkpoint = checkpoint.clone();
        let target = target.clone();
        NodeMeta {
            generation: self.generation,
            checkpoint,
            target,
            purged: None,
            ..current
        }
    }

    /// Computes the state after the frames from `checkpoint` to `end`.
    fn state_at(&self, checkpoint: &AppliedState, end: LogEnd) -> Result<AppliedState, SeedError> {
        let (journal, _) = Journal::open(
            self.core.disk.clone(),
            &Paths::journal(&self.home),
            self.journal_options(),
        )?;
        let path = Paths::data(&self.home);
        let data = DataFile::open(
            &*self.core.disk,
            &path,
            OpenMode::Read,
            self.core.options.map_bytes,
        )?;
        let mut tracker = StateTracker {
            state: checkpoint.clone(),
            timeline: timeline_of(&data)?,
        };
        let from = tracker.next_index().0;
        let until = end.next_index().0;
        for_each_frame(&journal, ReadFrom::KernelCache, from, until, |frame| {
            self.progress.step();
            tracker.accept(frame).map(drop).map_err(SeedError::Stream)
        })?;
        journal.close();
        Ok(tracker.state)
    }

    /// Makes the new generation current. Later frames of the same history are copied from the old
    /// journal, because this node may have acknowledged them to a leader.
    fn switch(
        &mut self,
        store: Store,
        checkpoint: &AppliedState,
        target: &AppliedState,
    ) -> Result<AppliedState, SeedError> {
        let _awaited = self.core.wakeup.await_checkpoint();
        let _maintenance = self.core.maintenance.lock();
        // From now on the new journal may use the node's reserve.
        store.journal.enable_retries(self.core.reserve.clone());
        store
            .journal
            .limit_allocation(self.core.sizes().segment_bytes);
        let old = self.core.store();

        // Holding this lock until the switch ensures that no frame enters the old journal after the
        // copy.
        let mut current = self.core.store.exclusive();
        let applied = store.readers.newest().applied.clone();
        let old_applied = old.readers.newest().applied.log_id;
        if applied.log_id < old_applied {
            let what = format!(
                "it ends at {:?}, and this node has applied {old_applied:?}",
                applied.log_id
            );
            return Err(SeedError::Stream(what));
        }

        let same_history = match applied.log_id {
            Some(log_id) => old.journal.chain(log_id.index) == Some(applied.chain),
            None => old.journal.first_kept().previous.is_none(),
        };
        if same_history {
            let next = applied.log_end().next_index();
            let end = end_of(&old.journal).next_index();
            for_each_frame(&old.journal, ReadFrom::Disk, next.0, end.0, |frame| {
                append_checked(&store.journal, vec![frame.clone()])
            })?;
        }

        // Even if the update fails, `node.meta` may refer to the new generation, so it must be
        // kept.
        self.finished = true;
        let update = || {
            self.core
                .meta
                .lock()
                .update(|value| *value = self.meta_with(checkpoint, target, value.clone()))
        };
        let switched = self.core.reserve.retry(update);
        if let Err(error) = switched {
            stop(&self.core, &old, &error);
            return Err(error.into());
        }

        self.core.pins.migrate(old.generation, &store);
        current.replace(store);
        drop(current);
        old.journal.note_replaced();
        old.retire(&self.core.disk);
        self.core.report_write();
        Ok(applied)
    }
}

/// A complete, verified generation that is not yet current. Dropping it removes the generation.
pub struct VerifiedSeed {
    // Dropped before the receiver, which removes the store's files.
    store: Store,
    checkpoint: AppliedState,
    target: AppliedState,
    /// The page count from the stream's manifest.
    page_count: u32,
    receiver: SeedReceiver,
}

impl VerifiedSeed {
    /// The state of the new generation.
    #[must_use]
    pub fn applied(&self) -> AppliedState {
        self.store.readers.newest().applied.clone()
    }

    /// Makes the generation current with one slot write. Returns the node's new applied state.
    pub fn switch(self) -> Result<AppliedState, SeedError> {
        // Locals are dropped in reverse order, so the store is dropped before the receiver.
        let Self {
            mut receiver,
            checkpoint,
            target,
            store,
            ..
        } = self;
        receiver.switch(store, &checkpoint, &target)
    }

    /// Turns the seed back into a receiver, to append more frames. [`SeedReceiver::resume`] returns
    /// the position.
    ///
    /// # Errors
    /// If the disk fails. The received data is then discarded.
    pub fn reopen(self) -> Result<SeedReceiver, SeedError> {
        let Self {
            mut receiver,
            checkpoint,
            target,
            page_count,
            store,
        } = self;
        store.journal.close();
        drop(store);
        let disk = &receiver.core.disk;
        let data = disk.open(&Paths::data(&receiver.home), OpenMode::Write)?;
        let (journal, _) = Journal::open(
            disk.clone(),
            &Paths::journal(&receiver.home),
            receiver.journal_options(),
        )?;
        journal.limit_allocation(receiver.core.sizes().segment_bytes);
        let pages = NewPages::complete(SyncSink(data), page_count);
        receiver.phase = SeedPhase::Complete(PartialSeed {
            pages,
            journal,
            checkpoint,
            page_count,
            target: target.log_id,
        });
        Ok(receiver)
    }
}

impl Drop for SeedReceiver {
    fn drop(&mut self) {
        if self.finished || self.core.meta.lock().value.generation == self.generation {
            return;
        }
        self.phase = SeedPhase::Broken;
        if let Err(error) = self.core.disk.remove_dir_all(&self.home) {
            tracing::warn!(%error, "cannot remove an unfinished seed; the next start removes it");
        }
    }
}

/// Stops the old generation after a failed switch. The next start may read the new generation,
/// which would lack any write acknowledged from now on.
fn stop(core: &Core, old: &Store, error: &StorageError) {
    // `Core::fail` would take the store lock, which the caller holds.
    core.failed.lock().get_or_insert_with(|| error.clone());
    let (done, wait) = completion();
    let why = error.clone();
    let queued = old.journal.run_in_order(Box::new(move || Err(why)), done);
    if queued.is_ok() {
        // Wait until the journal has stopped. The result is always an error.
        let _ = wait();
    }
}

fn end_of(journal: &Journal) -> LogEnd {
    LogEnd {
        previous: journal.last(),
        chain: journal.last_chain(),
    }
}

/// Checks that `frames` continue the journal, appends them, and waits until they are durable.
pub(crate) fn append_checked(journal: &Journal, frames: Vec<Frame>) -> Result<(), StorageError> {
    let mut end = end_of(journal);
    for frame in &frames {
        let follows = end.accept(frame);
        if !follows {
            let what = format!("frame {} does not follow the one before", frame.log_id());
            return Err(StorageError::corrupted("the seed stream", 0, what));
        }
    }

    let (done, wait) = completion();
    journal.append(frames, done)?;
    wait()
}

/// Checks every page of the store against its checksum, and all of them against the digest.
fn verify(
    disk: &dyn Disk,
    home: &Path,
    store: &Store,
    progress: &SeedProgress,
) -> Result<(), SeedError> {
    let view = store.readers.newest();
    let snapshot = view.applied.txn_id;
    let checksum_of =
        |number: PageNumber, page: &Page| match store.versions.newest_at(number, snapshot) {
            Some(found) => Ok(found.checksum()),
            // The page is intact, so its checksum becomes the expected value for later reads.
            None => verified_checksum(number, page)
                .map(|sum| store.data.checksums().get_or_adopt(number, sum)),
        };
    let mut report = |_| {
        progress.step();
        ControlFlow::Continue(())
    };
    // Read through a new handle, not one that wrote the file.
    let file = disk.open(&Paths::data(home), OpenMode::Read)?;
    let expected = view.applied.digest;
    match digest_of_file(
        &*file,
        view.superblock.page_count,
        &checksum_of,
        &mut report,
    ) {
        Ok(found) if found == expected => Ok(()),
        Ok(found) => Err(SeedError::Digest { expected, found }),
        Err(DigestError::Storage(error)) => Err(error.into()),
        Err(DigestError::Damaged(what)) => Err(SeedError::Stream(what)),
        Err(DigestError::Stopped) => unreachable!("the callback never cancels"),
    }
}
