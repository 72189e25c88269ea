//! The next backup of a place: an increment where the chain and the journal allow it, else a full one, and why.

use calamus_disk::ids::LogIndex;

use super::Backups;
use super::catalog::{Backup, Catalog, Chain};
use super::error::BackupError;
use super::growing::Growing;
use super::id::BackupId;
use super::interrupted::Interrupted;
use super::manifest::{BackupKind, Manifest};
use super::progress::{Meter, OnProgress, Stage};
use crate::engine::{Engine, Pin, PinError};
use crate::replica::seed::SeedError;

/// The newest backup of a chain, and a pin on the journal after it.
pub(super) type ChainEnd<'c> = (&'c Backup, Pin);

/// Why a backup was a full one.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum WhyFull {
    /// A full one was asked for.
    Asked,
    /// There was none.
    First,
    /// The increments of the chain take more than half of what its full backup takes.
    ChainIsLong {
        /// What they take, in bytes.
        increment_bytes: u64,
        /// What the full one takes.
        full_bytes: u64,
    },
    /// The journal begins behind the end of the newest backup.
    JournalPurged {
        /// The first frame that was needed.
        from: LogIndex,
        /// The first frame that there is.
        oldest: LogIndex,
    },
    /// What the newest backup ends with is not in this node's journal: it is behind, or has another history.
    NotInJournal {
        /// The entry that the newest backup ends with.
        index: LogIndex,
    },
}

impl std::fmt::Display for WhyFull {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Asked => f.write_str("a full one was asked for"),
            Self::First => f.write_str("there was none that it could follow"),
            Self::ChainIsLong { increment_bytes, full_bytes } => {
                write!(f, "the increments take {increment_bytes} bytes, more than half of the full one's {full_bytes}")
            }
            Self::JournalPurged { from, oldest } => {
                write!(f, "the journal begins with frame {oldest}, and an increment would begin with frame {from}")
            }
            Self::NotInJournal { index } => {
                write!(f, "frame {index}, with which the newest backup ends, is not what this node's journal has there")
            }
        }
    }
}

/// What was done.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct BackupReport {
    /// The new backup; `None` if nothing was committed since the newest one.
    pub backup: Option<Manifest>,
    /// Why it is a full one, if it is.
    pub full_because: Option<WhyFull>,
    /// Whether it went on where an interrupted one was.
    pub resumed: bool,
    /// Why an interrupted one was not gone on with, if there was one.
    pub begun_anew_because: Option<String>,
}

impl BackupReport {
    fn increment(backup: Option<Manifest>) -> Self {
        Self { backup, full_because: None, resumed: false, begun_anew_because: None }
    }
}

impl Backups {
    /// Makes a full backup, while the node goes on. Goes on with the newest one that was interrupted, where it can.
    ///
    /// If the journal reaches back to the newest chain, that chain gets a last increment, which ends where the full backup
    /// ends. So the points between the two can be restored.
    ///
    /// # Errors
    /// [`BackupError::Stopped`] when `on_progress` says so; those of the node and of the place.
    pub fn full(&self, engine: &Engine, on_progress: OnProgress<'_>) -> Result<BackupReport, BackupError> {
        let catalog = self.list_for(engine)?;
        self.full_because(engine, &catalog, WhyFull::Asked, on_progress)
    }

    /// Makes an increment of the newest chain: the frames from its end to what is applied and durable here. Where there is
    /// no chain, or it is long, or the journal does not reach back, it makes a full backup, and the report says why.
    ///
    /// # Errors
    /// As [`Self::full`].
    pub fn incremental(&self, engine: &Engine, on_progress: OnProgress<'_>) -> Result<BackupReport, BackupError> {
        let catalog = self.list_for(engine)?;
        match self.next_increment(engine, &catalog)? {
            Err(why) => self.full_because(engine, &catalog, why, on_progress),
            Ok((parent, pin)) => {
                let parent = self.seal(parent)?;
                let written = self.write_increment(engine, &catalog, &parent, &pin, on_progress)?;
                Ok(BackupReport::increment(written))
            }
        }
    }

    /// What there is; refused if it is of another database or cluster.
    pub(super) fn list_for(&self, engine: &Engine) -> Result<Catalog, BackupError> {
        let catalog = self.list()?;
        let (database, cluster) = (engine.database_id(), engine.identity().cluster_id);
        for manifest in catalog.chains.iter().flat_map(|chain| &chain.backups).map(|backup| &backup.manifest) {
            if manifest.database_id() != database {
                return Err(BackupError::OtherDatabase { expected: database, found: manifest.database_id() });
            }
            if manifest.cluster_id() != cluster || manifest.timeline() != engine.timeline() {
                return Err(BackupError::OtherCluster { expected: cluster, found: manifest.cluster_id() });
            }
        }
        Ok(catalog)
    }

    fn full_because(
        &self,
        engine: &Engine,
        catalog: &Catalog,
        why: WhyFull,
        on_progress: OnProgress<'_>,
    ) -> Result<BackupReport, BackupError> {
        let mut report =
            BackupReport { backup: None, full_because: Some(why), resumed: false, begun_anew_because: None };
        let previous = self.chain_end(engine, catalog)?.ok();
        if let Some(known) = self.newest_interrupted(engine, catalog)? {
            let id = known.id.clone();
            match self.resume_full(engine, known, previous.as_ref(), &mut *on_progress) {
                Ok(manifest) => return Ok(BackupReport { backup: Some(manifest), resumed: true, ..report }),
                Err(BackupError::Seed(SeedError::CannotResume(what))) => {
                    report.begun_anew_because = Some(format!("backup {id} was interrupted, and cannot go on: {what}"));
                }
                Err(error) => return Err(error),
            }
        }
        let (wall, draw) = (self.surroundings.wall_micros(), self.surroundings.draw());
        let id = BackupId::of_full(wall, draw, catalog.newest_id().as_ref());
        report.backup = Some(self.write_full(engine, id, previous.as_ref(), on_progress)?);
        Ok(report)
    }

    /// The newest full backup that was interrupted, if it is newer than every backup that is there, and of this database.
    fn newest_interrupted(&self, engine: &Engine, catalog: &Catalog) -> Result<Option<Interrupted>, BackupError> {
        let newest =
            catalog.chains.iter().flat_map(|chain| &chain.backups).map(|backup| backup.manifest.backup_id()).max();
        let unfinished = catalog.leftovers.iter().rev().filter(|leftover| !leftover.expired);
        for leftover in unfinished.take_while(|leftover| Some(&leftover.id) > newest.as_ref()) {
            let known = Interrupted::read(&*self.store, &leftover.id)?;
            let ours = |known: &Interrupted| {
                known.kind == BackupKind::Full
                    && known.database_id == engine.database_id().0
                    && known.cluster_id == engine.identity().cluster_id.0
                    && known.timeline == engine.timeline().0
            };
            if let Some(known) = known.filter(ours) {
                return Ok(Some(known));
            }
        }
        Ok(None)
    }

    pub(super) fn new_id(&self, catalog: &Catalog) -> BackupId {
        let (wall, draw) = (self.surroundings.wall_micros(), self.surroundings.draw());
        BackupId::new(wall, draw, catalog.newest_id().as_ref())
    }

    /// The newest backup, with the journal behind it pinned, or why no increment can follow it.
    pub(super) fn next_increment<'c>(
        &self,
        engine: &Engine,
        catalog: &'c Catalog,
    ) -> Result<Result<ChainEnd<'c>, WhyFull>, BackupError> {
        if let Some(chain) = open_chain(catalog).filter(|chain| chain.is_long()) {
            let (increment_bytes, full_bytes) = (chain.increment_bytes(), chain.full().stored_bytes);
            return Ok(Err(WhyFull::ChainIsLong { increment_bytes, full_bytes }));
        }
        self.chain_end(engine, catalog)
    }

    /// As [`Self::next_increment`], however long the chain is.
    fn chain_end<'c>(
        &self,
        engine: &Engine,
        catalog: &'c Catalog,
    ) -> Result<Result<ChainEnd<'c>, WhyFull>, BackupError> {
        let Some(chain) = open_chain(catalog) else { return Ok(Err(WhyFull::First)) };
        let end = &chain.newest().manifest.end;
        let pin = match engine.pin("backup", end.next_index(), self.options.hold_bytes) {
            Ok(pin) => pin,
            Err(PinError::Purged { from, oldest, .. }) => return Ok(Err(WhyFull::JournalPurged { from, oldest })),
            Err(error) => return Err(error.into()),
        };
        let there = end.log_id().map(|log_id| (log_id, end.chain));
        let here = there.map(|(log_id, _)| engine.log_id(log_id.index).zip(engine.chain_at(log_id.index)));
        match (there, here) {
            (Some(there), Some(here)) if here != Some(there) => Ok(Err(WhyFull::NotInJournal { index: there.0.index })),
            _ => Ok(Ok((chain.newest(), pin))),
        }
    }

    fn write_increment(
        &self,
        engine: &Engine,
        catalog: &Catalog,
        parent: &Backup,
        pin: &Pin,
        on_progress: OnProgress<'_>,
    ) -> Result<Option<Manifest>, BackupError> {
        let as_of_micros = self.surroundings.wall_micros();
        let (next, until) = (parent.manifest.end.next_index(), engine.stays_until());
        if until <= next {
            return Ok(None);
        }
        let id = self.new_id(catalog);
        let total = engine.journal_bytes_from(next);
        let mut meter = Meter::new(&*self.surroundings, self.options.bytes_per_second, total, on_progress);
        let mut growing = Growing::begin(self, parent, id)?;
        self.copy_frames(engine, &mut growing, until, pin, &mut meter)?;
        let manifest = growing.manifest(as_of_micros, true);
        self.finish(&growing.id, &manifest)?;
        Ok(Some(manifest))
    }

    /// Adds a last increment to the chain before `full`, up to where `full` ends.
    ///
    /// If this node has lost the frames, the gap stays and is logged: the full backup matters more.
    pub(super) fn close_chain(
        &self,
        engine: &Engine,
        (parent, pin): &ChainEnd<'_>,
        full: &Manifest,
        meter: &mut Meter<'_>,
    ) -> Result<(), BackupError> {
        if full.end.txn_id <= parent.manifest.end.txn_id {
            return Ok(());
        }
        let parent = self.seal(parent)?;
        let (from, until) = (parent.manifest.end.next_index(), full.end.next_index());
        meter.more(engine.journal_bytes_from(from).saturating_sub(engine.journal_bytes_from(until)));
        let id = full.backup_id().before(self.surroundings.draw(), &parent.manifest.backup_id());
        let mut growing = Growing::begin(self, &parent, id.clone())?;
        match self.copy_frames(engine, &mut growing, until, pin, meter) {
            Ok(()) => self.finish(&id, &growing.manifest(full.as_of_micros, true)),
            Err(error @ (BackupError::Pin(_) | BackupError::Storage(_))) => {
                tracing::warn!(%error, "the points between the previous backup and this full one cannot be restored");
                drop(growing);
                Ok(self.remove(&id)?)
            }
            Err(error) => Err(error),
        }
    }

    /// Copies the frames below `until` into complete parts.
    fn copy_frames(
        &self,
        engine: &Engine,
        growing: &mut Growing<'_>,
        until: LogIndex,
        pin: &Pin,
        meter: &mut Meter<'_>,
    ) -> Result<(), BackupError> {
        while growing.track.next_index() < until {
            pin.check()?;
            let from = growing.track.next_index();
            let read = engine.read_frames(from, until, self.options.chunk_bytes);
            // A purge may have come between the look at the pin and the journal.
            let frames = read.or_else(|error| pin.check().map_err(BackupError::from).and(Err(error.into())))?;
            assert!(!frames.is_empty(), "the journal is pinned from frame {from} on");
            for frame in frames {
                growing.push(&frame)?;
                meter.moved(Stage::Frames, frame.frame_bytes() as u64)?;
            }
            pin.advance(growing.saved)?;
        }
        growing.end_part()
    }

    /// The backup as one that nothing is added to any more: only then may another name it by its hash.
    pub(super) fn seal(&self, backup: &Backup) -> Result<Backup, BackupError> {
        if backup.manifest.sealed {
            return Ok(backup.clone());
        }
        let manifest = Manifest { sealed: true, ..backup.manifest.clone() };
        self.finish(&manifest.backup_id(), &manifest)?;
        let manifest_hash = xxhash_rust::xxh3::xxh3_128(&manifest.encode());
        Ok(Backup { manifest, manifest_hash })
    }
}

/// The newest chain, unless something newer cannot be relied on: that may have been its next increment.
fn open_chain(catalog: &Catalog) -> Option<&Chain> {
    let chain = catalog.chains.last()?;
    let newest = chain.newest().manifest.backup_id();
    catalog.problems.iter().all(|problem| problem.id < newest).then_some(chain)
}
