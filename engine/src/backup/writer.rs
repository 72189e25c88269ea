//! Writes full and incremental backups of a running engine.
//!
//! A full backup stores the engine's seed stream ([`crate::replica::seed`]). An increment stores
//! only frames. Both pass through one [`BackupWriter`], which splits its input into chunks and
//! parts.
//!
//! The steps, and the effect of a crash:
//! 1. Write `progress`. Until the manifest exists, the folder counts as an interrupted backup.
//! 2. Write the parts in order. After each part that holds only pages, update `progress` with the
//!    parts and the next page. After a crash, a part that `progress` does not list is written
//!    again.
//! 3. For a full backup, close the previous chain with an increment up to the end of this backup.
//!    That increment's id sorts before this backup's, so after a crash this backup is still the
//!    newest and resumes. Doing this before step 5 ensures that no crash leaves a gap between the
//!    chains.
//! 4. Delete surplus parts of earlier attempts. If a part is missing, remove the folder and fail.
//! 5. Write the manifest. The backup now exists. After an earlier crash, it resumes and chooses a
//!    new end.
//! 6. Delete `progress`. If a crash leaves it next to the manifest, it is ignored.
//! 7. Discard the unfinished writes that killed processes have left in this backup and in older
//!    ones. No writer continues those. After a crash, the next backup does this.
//!
//! Memory holds one raw chunk, one compressed chunk, the source's read-ahead and the store's write
//! buffer: a few MiB, or three times the largest frame.

use std::collections::BTreeSet;

use calamus_disk::ids::{LogIndex, Timeline};
use xxhash_rust::xxh3::{Xxh3, xxh3_128};

use super::Backups;
use super::catalog::{Backup, Catalog, Chain, Leftover};
use super::chunk::{self, ChunkKind, PageBuffer, RawChunk, part_header};
use super::error::BackupError;
use super::history::has_diverged;
use super::id::BackupId;
use super::manifest::{BackupKind, BackupResume, Manifest, Membership, Parent, PartInfo, Position};
use super::progress::{Meter, OnProgress, Stage};
use super::store::{ObjectWriter, StoreError};
use crate::engine::{Engine, Pin};
use crate::journal::Frame;
use crate::replica::seed::{SeedChunk, SeedError, SeedSource, StateTracker};
use crate::tree::page::PAGE_BYTES;

/// The newest backup of a chain with a pin on the journal after it, or the reason why no increment
/// can follow.
type ChainEnd<'c> = Result<(&'c Backup, Pin), WhyFull>;

/// Why a backup is full rather than incremental.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum WhyFull {
    /// The caller requested a full backup.
    Asked,
    /// There is no usable chain to continue.
    First,
    /// The chain's increments exceed half the size of its full backup.
    ChainIsLong {
        /// The stored size of the increments.
        increment_bytes: u64,
        /// The stored size of the full backup.
        full_bytes: u64,
    },
    /// The frames after the newest backup have been purged.
    JournalPurged {
        /// The first frame that was needed.
        from: LogIndex,
        /// The oldest frame in the journal.
        oldest: LogIndex,
    },
    /// This node's journal lacks the last entry of the newest backup, because the node lags.
    NotInJournal {
        /// The last entry of the newest backup.
        index: LogIndex,
    },
    /// The frames after the newest backup are more than one increment may hold.
    JournalIsLong {
        /// Their size.
        bytes: u64,
    },
}

impl std::fmt::Display for WhyFull {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Asked => f.write_str("a full one was asked for"),
            Self::First => f.write_str("there was none that it could follow"),
            Self::ChainIsLong {
                increment_bytes,
                full_bytes,
            } => {
                write!(
                    f,
                    "the increments take {increment_bytes} bytes, more than half of the full \
                     one's {full_bytes}"
                )
            }
            Self::JournalPurged { from, oldest } => {
                write!(
                    f,
                    "the journal begins with frame {oldest}, and an increment would begin with \
                     frame {from}"
                )
            }
            Self::NotInJournal { index } => {
                write!(
                    f,
                    "frame {index}, with which the newest backup ends, is not what this node's \
                     journal has there"
                )
            }
            Self::JournalIsLong { bytes } => {
                write!(
                    f,
                    "an increment would take {bytes} bytes of journal, more than the database's \
                     share of the location"
                )
            }
        }
    }
}

/// The result of a backup.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct BackupReport {
    /// The new backup; `None` if nothing was committed since the newest one.
    pub backup: Option<Manifest>,
    /// The reason for a full backup; `None` for an increment.
    pub full_because: Option<WhyFull>,
    /// Whether it resumed an interrupted backup.
    pub resumed: bool,
    /// Why an interrupted backup could not resume, if there was one.
    pub begun_anew_because: Option<String>,
    /// Whether the store held interrupted backups or removals. [`Backups::expire`] removes those
    /// that are useless now.
    pub found_leftovers: bool,
    /// Why the moments between the previous chain and this full backup cannot be restored; `None`
    /// if they can, or if there is no intact chain before it.
    pub gap_because: Option<String>,
}

impl Backups {
    /// Takes a full backup of a running engine. Resumes the newest interrupted full backup if
    /// possible.
    ///
    /// If the journal reaches back to the newest chain, that chain gets a last increment up to the
    /// end of the full backup. This keeps the points between the two chains restorable.
    ///
    /// # Errors
    /// [`BackupError::Stopped`] if `on_progress` cancels the backup. Also fails if the node or the
    /// store does.
    pub fn full(
        &self,
        engine: &Engine,
        on_progress: OnProgress<'_>,
    ) -> Result<BackupReport, BackupError> {
        self.full_after(engine, &self.list_for(engine)?, on_progress)
    }

    /// Like [`Self::full`], with the same errors, for a caller that has just called
    /// [`Self::list_for`].
    pub fn full_after(
        &self,
        engine: &Engine,
        catalog: &Catalog,
        on_progress: OnProgress<'_>,
    ) -> Result<BackupReport, BackupError> {
        self.write_full(engine, catalog, WhyFull::Asked, on_progress)
    }

    /// Extends the newest chain to the last frame that is applied and durable on this node.
    ///
    /// Takes a full backup instead if there is no chain, the chain is long, or the journal does not
    /// reach back to it. The report gives the reason.
    ///
    /// # Errors
    /// See [`Self::full`].
    pub fn incremental(
        &self,
        engine: &Engine,
        on_progress: OnProgress<'_>,
    ) -> Result<BackupReport, BackupError> {
        self.incremental_after(engine, &self.list_for(engine)?, on_progress)
    }

    /// Like [`Self::incremental`], with the same errors, for a caller that has just called
    /// [`Self::list_for`].
    pub fn incremental_after(
        &self,
        engine: &Engine,
        catalog: &Catalog,
        on_progress: OnProgress<'_>,
    ) -> Result<BackupReport, BackupError> {
        match self.next_parent(engine, catalog)? {
            Ok(end) => self.write_increment(engine, catalog, end, on_progress),
            Err(why) => self.write_full(engine, catalog, why, on_progress),
        }
    }

    /// Like [`Self::incremental_after`], with the same errors, but it also extends a long chain. So
    /// it takes a full backup only if no increment is possible.
    pub fn extend(
        &self,
        engine: &Engine,
        catalog: &Catalog,
        on_progress: OnProgress<'_>,
    ) -> Result<BackupReport, BackupError> {
        match self.chain_end(engine, catalog)? {
            Ok(end) => self.write_increment(engine, catalog, end, on_progress),
            Err(why) => self.write_full(engine, catalog, why, on_progress),
        }
    }

    fn write_increment(
        &self,
        engine: &Engine,
        catalog: &Catalog,
        (parent, pin): (&Backup, Pin),
        on_progress: OnProgress<'_>,
    ) -> Result<BackupReport, BackupError> {
        let parent = self.seal(parent)?;
        let as_of_micros = self.clock.complete_micros();
        let from = parent.manifest.end.next_index();
        let until = engine.stable_end();
        let mut backup = None;
        if from < until {
            let mut meter = Meter::new(&*self.clock, self.options.bytes_per_second, on_progress);
            meter.add_total(engine.journal_bytes_from(from));
            let id = self.new_id(catalog);
            let mut writer = BackupWriter::after(self, engine, &parent, &id)?;
            writer.copy_frames(engine, until, &pin, &mut meter)?;
            let manifest = writer.manifest(as_of_micros);
            self.publish_increment(catalog, &manifest)?;
            backup = Some(manifest);
        }
        let found_leftovers = !catalog.leftovers.is_empty();
        Ok(BackupReport {
            backup,
            full_because: None,
            resumed: false,
            begun_anew_because: None,
            found_leftovers,
            gap_because: None,
        })
    }

    /// Lists the backups that `engine` is about to continue.
    ///
    /// # Errors
    /// If they belong to another database, cluster, timeline or history, or the store fails.
    pub fn list_for(&self, engine: &Engine) -> Result<Catalog, BackupError> {
        let catalog = self.list()?;
        let database = engine.database_id();
        let cluster = engine.identity().cluster_id;
        for manifest in catalog.manifests() {
            if manifest.database_id() != database {
                return Err(BackupError::OtherDatabase {
                    expected: database,
                    found: manifest.database_id(),
                });
            }
            if manifest.cluster_id() != cluster {
                return Err(BackupError::OtherCluster {
                    expected: cluster,
                    found: manifest.cluster_id(),
                });
            }
            if manifest.timeline() != engine.timeline() {
                return Err(BackupError::OtherTimeline);
            }
        }
        if let Some(newest) = catalog.newest()
            && has_diverged(engine, &newest.end)
        {
            return Err(BackupError::OtherHistory(newest.id.clone()));
        }
        Ok(catalog)
    }

    fn write_full(
        &self,
        engine: &Engine,
        catalog: &Catalog,
        why: WhyFull,
        on_progress: OnProgress<'_>,
    ) -> Result<BackupReport, BackupError> {
        let previous = self.chain_end(engine, catalog)?;
        let mut resumable = None;
        let mut begun_anew_because = None;
        if let Some(point) = self.newest_interrupted(engine, catalog)? {
            match engine.resume_seed_source(point.resume(), self.options.hold_bytes) {
                Ok(source) => resumable = Some((point, source)),
                Err(SeedError::CannotResume(why)) => {
                    begun_anew_because = Some(format!(
                        "backup {} was interrupted and cannot resume: {why}",
                        point.id
                    ));
                }
                Err(error) => return Err(error.into()),
            }
        }
        let resumed = resumable.is_some();
        let (point, source) = match resumable {
            Some(resumable) => resumable,
            None => self.start_full(engine, catalog)?,
        };

        let mut source = source.until_applied();
        let mut writer = BackupWriter::begin(self, point, None)?;
        let mut meter = Meter::new(&*self.clock, self.options.bytes_per_second, on_progress);
        meter.add_total(page_bytes(source.page_count()) + engine.journal_bytes_from(writer.saved));
        let manifest = writer.copy_stream(&mut source, &mut meter)?;
        let is_later = |earlier: &Manifest| earlier.end.txn_id < manifest.end.txn_id;
        let gap_because = match &previous {
            Ok(previous) => self.close_chain(engine, catalog, previous, &manifest, &mut meter)?,
            Err(WhyFull::First) => None,
            Err(why) if catalog.newest().is_some_and(is_later) => Some(why.to_string()),
            Err(_) => None,
        };
        self.publish(&manifest)?;
        let found_leftovers = !catalog.leftovers.is_empty();
        Ok(BackupReport {
            backup: Some(manifest),
            full_because: Some(why),
            resumed,
            begun_anew_because,
            found_leftovers,
            gap_because,
        })
    }

    /// Chooses the id and the checkpoint of a new full backup.
    fn start_full(
        &self,
        engine: &Engine,
        catalog: &Catalog,
    ) -> Result<(BackupResume, SeedSource), BackupError> {
        let id = BackupId::of_full(
            self.clock.wall_micros(),
            self.clock.draw(),
            catalog.newest_id().as_ref(),
        );
        let source = engine.seed_source(self.options.hold_bytes)?;
        let point = BackupResume::new(
            engine,
            &id,
            BackupKind::Full,
            source.checkpoint(),
            source.page_count(),
        );
        Ok((point, source))
    }

    /// The newest interrupted full backup of this cluster, if it is newer than every complete
    /// backup.
    fn newest_interrupted(
        &self,
        engine: &Engine,
        catalog: &Catalog,
    ) -> Result<Option<BackupResume>, BackupError> {
        let newest = catalog.manifests().map(Manifest::backup_id).max();
        let unfinished = catalog
            .leftovers
            .iter()
            .rev()
            .filter(|leftover| !leftover.expired);
        for leftover in unfinished.take_while(|leftover| Some(&leftover.id) > newest.as_ref()) {
            if self.has_current_key(&leftover.id)?
                && let Some(point) = BackupResume::read(&*self.store, &leftover.id)?
                && point.kind == BackupKind::Full
                && point.database_id == engine.database_id().0
                && point.cluster_id == engine.identity().cluster_id.0
                && point.timeline == engine.timeline().0
            {
                return Ok(Some(point));
            }
        }
        Ok(None)
    }

    pub(super) fn new_id(&self, catalog: &Catalog) -> BackupId {
        BackupId::new(
            self.clock.wall_micros(),
            self.clock.draw(),
            catalog.newest_id().as_ref(),
        )
    }

    /// Finds the parent of the next increment, and pins the journal after it.
    pub(super) fn next_parent<'c>(
        &self,
        engine: &Engine,
        catalog: &'c Catalog,
    ) -> Result<ChainEnd<'c>, BackupError> {
        if let Some(chain) = open_chain(catalog)
            && chain.is_long()
        {
            let increment_bytes = chain.increment_bytes();
            let full_bytes = chain.full().stored_bytes;
            return Ok(Err(WhyFull::ChainIsLong {
                increment_bytes,
                full_bytes,
            }));
        }
        self.chain_end(engine, catalog)
    }

    /// Like [`Self::next_parent`], but ignores the length of the chain.
    fn chain_end<'c>(
        &self,
        engine: &Engine,
        catalog: &'c Catalog,
    ) -> Result<ChainEnd<'c>, BackupError> {
        let Some(chain) = open_chain(catalog) else {
            return Ok(Err(WhyFull::First));
        };
        let end = &chain.newest().manifest.end;
        let from = end.next_index();
        let pin = match engine.pin_unless_purged("backup", from, self.options.hold_bytes) {
            Ok(pin) => pin,
            Err(oldest) => return Ok(Err(WhyFull::JournalPurged { from, oldest })),
        };
        if let Some(last) = end.log_id() {
            let log_id = engine.log_id(last.index);
            let chain_value = engine.chain_at(last.index);
            if log_id != Some(last) || chain_value != Some(end.chain) {
                return Ok(Err(WhyFull::NotInJournal { index: last.index }));
            }
        }
        let bytes = engine.journal_bytes_from(end.next_index());
        if bytes > self.options.increment_bytes {
            return Ok(Err(WhyFull::JournalIsLong { bytes }));
        }
        Ok(Ok((chain.newest(), pin)))
    }

    /// Step 3: extends the previous chain to the end of `full`.
    ///
    /// If that is impossible, it only returns the cause of the gap, because the full backup matters
    /// more.
    pub(super) fn close_chain(
        &self,
        engine: &Engine,
        catalog: &Catalog,
        (parent, pin): &(&Backup, Pin),
        full: &Manifest,
        meter: &mut Meter<'_>,
    ) -> Result<Option<String>, BackupError> {
        if full.end.txn_id <= parent.manifest.end.txn_id {
            return Ok(None);
        }
        let parent = self.seal(parent)?;
        let from = parent.manifest.end.next_index();
        let until = full.end.next_index();
        let bytes_from_parent = engine.journal_bytes_from(from);
        let bytes_after_full = engine.journal_bytes_from(until);
        meter.add_total(bytes_from_parent.saturating_sub(bytes_after_full));

        let id = full
            .backup_id()
            .before(self.clock.draw(), &parent.manifest.backup_id());
        let mut writer = BackupWriter::after(self, engine, &parent, &id)?;
        let closed = writer
            .copy_frames(engine, until, pin, meter)
            .and_then(|()| self.publish_increment(catalog, &writer.manifest(full.as_of_micros)));
        match closed {
            Ok(()) => Ok(None),
            Err(error @ BackupError::Taken(_)) => Ok(Some(error.to_string())),
            Err(error @ (BackupError::Pin(_) | BackupError::Storage(_))) => {
                drop(writer);
                self.remove(&id)?;
                Ok(Some(error.to_string()))
            }
            Err(error) => Err(error),
        }
    }

    /// Publishes an increment, unless another writer has finished a backup since `catalog` was
    /// listed. Two increments of one parent would look like two histories.
    pub(super) fn publish_increment(
        &self,
        catalog: &Catalog,
        manifest: &Manifest,
    ) -> Result<(), BackupError> {
        assert!(
            manifest.kind == BackupKind::Incremental && manifest.parent.is_some(),
            "an increment names its parent"
        );
        let newest_known = catalog.newest().map(Manifest::backup_id);
        let is_newer_manifest = |name: &str| {
            let id = BackupId::of_object(name)?;
            let is_leftover = |leftover: &Leftover| leftover.id == id && leftover.expired;
            let is_new = Some(&id) > newest_known.as_ref() && name == id.manifest_name();
            (is_new && !catalog.leftovers.iter().any(is_leftover)).then_some(id)
        };
        for object in self.store.list("")? {
            if let Some(other) = is_newer_manifest(&object.name) {
                self.remove(&manifest.backup_id())?;
                return Err(BackupError::Taken(other.to_string()));
            }
        }
        self.publish(manifest)
    }

    /// Steps 4 to 7.
    fn publish(&self, manifest: &Manifest) -> Result<(), BackupError> {
        let id = manifest.backup_id();
        let mut keep: BTreeSet<String> = (1..=manifest.parts.len())
            .map(|number| id.part_name(number))
            .collect();
        let objects = self.store.list(&format!("{id}/"))?;
        let found: BTreeSet<String> = objects.into_iter().map(|object| object.name).collect();
        // A writer that has finished a newer backup meanwhile takes this one for interrupted, and
        // removes it.
        let is_new = !found.contains(&id.manifest_name());
        if is_new && !keep.is_subset(&found) {
            self.remove(&id)?;
            return Err(BackupError::Taken(id.to_string()));
        }
        keep.extend([id.manifest_name(), id.progress_name()]);
        for surplus in found.difference(&keep) {
            self.store.delete(surplus)?;
        }
        self.store.put(&id.manifest_name(), &manifest.encode())?;
        self.store.delete(&id.progress_name())?;

        let is_abandoned = |name: &str| {
            let owner = BackupId::of_object(name);
            // An expiry may be writing its mark right now.
            owner.is_some_and(|owner| owner <= id && name != owner.expired_name())
        };
        if let Err(error) = self.store.discard_unfinished(&is_abandoned) {
            tracing::warn!(
                %error,
                "cannot discard the unfinished writes of earlier backups; the next backup tries \
                 again"
            );
        }
        Ok(())
    }

    /// Makes a growing backup final, so that an increment can refer to its manifest by hash.
    pub(super) fn seal(&self, backup: &Backup) -> Result<Backup, BackupError> {
        if backup.manifest.sealed {
            return Ok(backup.clone());
        }
        let manifest = Manifest {
            sealed: true,
            ..backup.manifest.clone()
        };
        self.publish(&manifest)?;
        Ok(Backup {
            manifest_hash: xxh3_128(&manifest.encode()),
            manifest,
        })
    }
}

/// The newest chain, unless a newer backup is damaged: that backup may have been the chain's next
/// increment.
pub(super) fn open_chain(catalog: &Catalog) -> Option<&Chain> {
    let chain = catalog.chains.last()?;
    let newest = chain.newest().manifest.backup_id();
    if catalog.problems.iter().any(|problem| problem.id >= newest) {
        return None;
    }
    Some(chain)
}

fn page_bytes(pages: u32) -> u64 {
    u64::from(pages) * PAGE_BYTES as u64
}

/// Writes the parts of one backup.
pub(super) struct BackupWriter<'w> {
    backups: &'w Backups,
    pub(super) id: BackupId,
    parent: Option<Parent>,
    /// The start of the backup, and the output so far.
    point: BackupResume,
    /// The first frame that is not in a complete part.
    pub(super) saved: LogIndex,
    tracker: StateTracker,
    pages: PageBuffer,
    frames: RawChunk,
    part: Option<OpenPart>,
}

impl<'w> BackupWriter<'w> {
    /// Step 1: starts or resumes a backup at `point`.
    fn begin(
        backups: &'w Backups,
        point: BackupResume,
        parent: Option<Parent>,
    ) -> Result<Self, BackupError> {
        let id =
            BackupId::parse(&point.id).expect("the id was generated, or checked when it was read");
        point.put(&*backups.store, &id)?;
        let tracker = StateTracker {
            state: point.start_state(),
            timeline: Timeline(point.timeline),
        };
        let pages = PageBuffer::default();
        let frames = RawChunk::default();
        Ok(Self {
            backups,
            id,
            parent,
            point,
            saved: tracker.next_index(),
            tracker,
            pages,
            frames,
            part: None,
        })
    }

    /// Starts an increment. [`Backups::list_for`] has checked that `parent` is a backup of this
    /// cluster.
    pub(super) fn after(
        backups: &'w Backups,
        engine: &Engine,
        parent: &Backup,
        id: &BackupId,
    ) -> Result<Self, BackupError> {
        assert!(
            parent.manifest.sealed,
            "a manifest that is referred to by hash must not change"
        );
        let point = BackupResume::new(
            engine,
            id,
            BackupKind::Incremental,
            &parent.manifest.end_state(),
            0,
        );
        let parent = Parent {
            id: parent.manifest.id.clone(),
            manifest: parent.manifest_hash,
        };
        Self::begin(backups, point, Some(parent))
    }

    /// Step 2 of a full backup: stores the rest of a seed stream.
    fn copy_stream(
        &mut self,
        source: &mut SeedSource,
        meter: &mut Meter<'_>,
    ) -> Result<Manifest, BackupError> {
        let chunk_bytes = self.backups.options.chunk_bytes;
        let mut as_of_micros = 0;
        let mut counted_bytes = 0;
        loop {
            // Read the clock before the source chooses the last frame.
            let now_micros = self.backups.clock.complete_micros();
            let Some(chunk) = source.next(chunk_bytes)? else {
                return Ok(self.manifest(as_of_micros));
            };
            match chunk {
                SeedChunk::Manifest(_) => {}
                SeedChunk::Pages { first, bytes, .. } => {
                    assert_eq!(
                        self.tracker.next_index(),
                        self.point.start.next_index(),
                        "all pages of a backup precede its frames"
                    );
                    let offset = page_bytes(first.0);
                    let length = bytes.len() as u64;
                    assert!(offset >= counted_bytes, "the pages of a backup ascend");
                    meter.skip(offset - counted_bytes);
                    counted_bytes = offset + length;
                    self.point.pages += length / PAGE_BYTES as u64;
                    self.pages.push(first, bytes);
                    if self.pages.bytes() >= chunk_bytes {
                        self.flush_pages(source)?;
                    }
                    meter.moved(Stage::Pages, length)?;
                }
                SeedChunk::PagesDone { .. } => {
                    meter.skip(page_bytes(self.point.page_count) - counted_bytes);
                    as_of_micros = now_micros;
                    self.flush_pages(source)?;
                }
                SeedChunk::Frames(frames) => {
                    // A chunk without frames is a keep-alive, and may come between pages.
                    assert!(
                        frames.is_empty() || self.pages.end().is_none(),
                        "all pages are stored before the first frame"
                    );
                    self.push_frames(frames, meter)?;
                }
                SeedChunk::Done { .. } => self.flush()?,
            }
        }
    }

    /// Step 2 of an increment: stores the frames below `until`.
    fn copy_frames(
        &mut self,
        engine: &Engine,
        until: LogIndex,
        pin: &Pin,
        meter: &mut Meter<'_>,
    ) -> Result<(), BackupError> {
        while self.tracker.next_index() < until {
            pin.check()?;
            let from = self.tracker.next_index();
            let read = engine.read_frames(from, until, self.backups.options.chunk_bytes);
            if read.is_err() {
                // The journal may have been purged since the pin was checked.
                pin.check()?;
            }
            let frames = read?;
            assert!(
                !frames.is_empty(),
                "the journal is pinned from frame {from} on"
            );
            self.push_frames(frames, meter)?;
            assert!(
                self.tracker.next_index() <= until,
                "an increment holds no frame from {until} on, which may be uncommitted"
            );
            pin.advance(self.saved)?;
        }
        Ok(self.flush()?)
    }

    fn push_frames(
        &mut self,
        frames: Vec<Frame>,
        meter: &mut Meter<'_>,
    ) -> Result<(), BackupError> {
        for frame in frames {
            self.push_frame(&frame)?;
            meter.moved(Stage::Frames, frame.frame_bytes() as u64)?;
        }
        Ok(())
    }

    /// Adds the next frame. Returns whether it completed a part.
    pub(super) fn push_frame(&mut self, frame: &Frame) -> Result<bool, StoreError> {
        // The journal has already checked the frame, so a mismatch is a bug rather than damage.
        self.accept(frame)
            .unwrap_or_else(|what| panic!("the journal is out of order: {what}"));
        self.store_frame(frame)
    }

    /// The index of the next frame.
    pub(super) fn next_index(&self) -> LogIndex {
        self.tracker.next_index()
    }

    /// Advances over `frame`, or says why it cannot be the next one.
    pub(super) fn accept(&mut self, frame: &Frame) -> Result<(), String> {
        self.tracker.accept(frame).map(drop)
    }

    /// Stores the frame that was just accepted. Returns whether it completed a part.
    pub(super) fn store_frame(&mut self, frame: &Frame) -> Result<bool, StoreError> {
        self.frames.push_frame(frame);
        if self.frames.len() < self.backups.options.chunk_bytes {
            return Ok(false);
        }
        self.flush_frames()
    }

    /// Writes all buffered frames and completes the part.
    pub(super) fn flush(&mut self) -> Result<(), StoreError> {
        if !self.frames.is_empty() {
            self.flush_frames()?;
        }
        self.finish_part()
    }

    fn flush_frames(&mut self) -> Result<bool, StoreError> {
        let raw = std::mem::take(&mut self.frames);
        self.write_chunk(ChunkKind::Frames, raw)
    }

    fn flush_pages(&mut self, source: &SeedSource) -> Result<(), BackupError> {
        let Some(end) = self.pages.end() else {
            return Ok(());
        };
        let raw = self.pages.take();
        let part_complete = self.write_chunk(ChunkKind::Pages, raw)?;
        if part_complete {
            // The target is read after the pages, so no stored page is newer than it.
            self.point.target = source
                .target()?
                .map(|log_id| (log_id.term.0, log_id.index.0));
            self.point.next_page = end.0;
            self.point.put(&*self.backups.store, &self.id)?;
        }
        Ok(())
    }

    /// Returns whether the chunk completed a part.
    fn write_chunk(&mut self, kind: ChunkKind, raw: RawChunk) -> Result<bool, StoreError> {
        self.point.raw_bytes += raw.len() as u64;
        let bytes = chunk::encode(kind, raw, self.backups.options.compress);
        if self.part.is_none() {
            let number = self.point.parts.len() + 1;
            let object = self.backups.store.create(&self.id.part_name(number))?;
            let part = self.part.insert(OpenPart {
                object,
                hash: Xxh3::new(),
                bytes: 0,
            });
            part.write(&part_header(&self.id, number))?;
        }
        let part = self.part.as_mut().expect("opened above");
        part.write(&bytes)?;
        let complete = part.bytes >= self.backups.options.part_bytes;
        if complete {
            self.finish_part()?;
        }
        Ok(complete)
    }

    fn finish_part(&mut self) -> Result<(), StoreError> {
        let Some(part) = self.part.take() else {
            return Ok(());
        };
        part.object.finish()?;
        self.point.parts.push(PartInfo {
            bytes: part.bytes,
            hash: part.hash.digest128(),
        });
        assert!(
            self.frames.is_empty(),
            "a complete part holds every frame that counts as saved"
        );
        self.saved = self.tracker.next_index();
        Ok(())
    }

    /// The size of the complete parts.
    pub(super) fn stored_bytes(&self) -> u64 {
        self.point.parts.iter().map(|part| part.bytes).sum()
    }

    /// The sealed manifest of the output so far.
    ///
    /// # Panics
    /// If frames have not been flushed.
    pub(super) fn manifest(&self, as_of_micros: u64) -> Manifest {
        assert_eq!(
            self.saved,
            self.tracker.next_index(),
            "a manifest covers only complete parts"
        );
        Manifest {
            format: self.point.format,
            id: self.point.id.clone(),
            kind: self.point.kind,
            sealed: true,
            parent: self.parent.clone(),
            database_id: self.point.database_id,
            cluster_id: self.point.cluster_id,
            timeline: self.point.timeline,
            start: self.point.start,
            end: Position::of(&self.tracker.state),
            membership: Membership::of(&self.tracker.state),
            as_of_micros,
            page_count: self.point.page_count,
            pages: self.point.pages,
            frames: self.saved.0 - self.point.start.next_index().0,
            raw_bytes: self.point.raw_bytes,
            stored_bytes: self.stored_bytes(),
            parts: self.point.parts.clone(),
        }
    }
}

struct OpenPart {
    object: Box<dyn ObjectWriter>,
    hash: Xxh3,
    bytes: u64,
}

impl OpenPart {
    fn write(&mut self, bytes: &[u8]) -> Result<(), StoreError> {
        self.object.write(bytes)?;
        self.hash.update(bytes);
        self.bytes += bytes.len() as u64;
        Ok(())
    }
}
