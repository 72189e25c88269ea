//! Continuous backup: an increment that grows as frames are committed.
//!
//! The caller drives it with [`Follower::step`]. To save, a step
//! 1. writes a part with the new frames, and
//! 2. replaces the manifest with one that lists this part.
//!
//! A crash between the two leaves an unlisted part with the next number. The catalog ignores
//! exactly this part in an unsealed backup. So a disaster loses only the commits since the last
//! manifest.
//!
//! An increment refers to its parent's manifest by hash, so a growing backup is sealed before
//! another one follows it. The follower seals it when it ends or starts a new increment; otherwise
//! the next backup does. If the follower finds its manifest changed, another writer has taken over,
//! and the follower stops.

use std::time::Duration;

use calamus_disk::ids::LogIndex;
use xxhash_rust::xxh3::xxh3_128;

use super::Backups;
use super::catalog::Backup;
use super::error::BackupError;
use super::manifest::{Manifest, Position};
use super::store::StoreError;
use super::writer::{BackupWriter, WhyFull};
use crate::engine::{Engine, JournalTail, Pin, TailNext};

/// A new increment starts after this many parts, because each part rewrites the whole manifest.
const MAX_PARTS: usize = 2048;

/// Archives frames as they are committed. See [`Backups::follow`].
pub struct Follower<'f> {
    backups: &'f Backups,
    engine: Engine,
    tail: JournalTail,
    pin: Pin,
    every: Duration,
    /// The sealed parent of the growing increment.
    parent: Backup,
    growing: Option<BackupWriter<'f>>,
    /// The last manifest written for the growing increment.
    last_manifest: Option<Vec<u8>>,
    /// The deadline for saving the buffered frames.
    due: Option<Duration>,
    /// The last wall time at which the follower had read all committed frames.
    as_of_micros: u64,
    full_bytes: u64,
    /// The stored size of the chain's sealed increments.
    increment_bytes: u64,
    /// The first error. It may have lost frames that the increment's manifest would still claim.
    failure: Option<BackupError>,
}

/// The result of [`Follower::step`]. Exhaustive, because the caller must handle each case.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Followed {
    /// Frames up to this point are archived.
    Saved(Position),
    /// Nothing had to be saved.
    Nothing,
    /// The increments exceed half the size of the full backup. The current increment is sealed.
    /// Take a full backup, then follow again.
    FullDue(WhyFull),
    /// The engine was closed. All committed frames are archived, and the increment is sealed.
    Closed,
}

impl Backups {
    /// Starts a continuous backup after the newest backup. Each commit is archived within `every`,
    /// provided that the caller keeps calling [`Follower::step`].
    ///
    /// Returns [`WhyFull`] if a full backup is needed first.
    ///
    /// # Errors
    /// See [`Self::incremental`].
    pub fn follow(
        &self,
        engine: &Engine,
        every: Duration,
    ) -> Result<Result<Follower<'_>, WhyFull>, BackupError> {
        let catalog = self.list_for(engine)?;
        let (parent, pin) = match self.next_parent(engine, &catalog)? {
            Ok((newest, pin)) => (self.seal(newest)?, pin),
            Err(why) => return Ok(Err(why)),
        };
        let chain = catalog.chains.last().expect("the parent is in a chain");
        Ok(Ok(Follower {
            backups: self,
            engine: engine.clone(),
            tail: engine.tail(parent.manifest.end.next_index()),
            pin,
            every,
            growing: None,
            last_manifest: None,
            due: None,
            as_of_micros: parent.manifest.as_of_micros.min(self.clock.wall_micros()),
            full_bytes: chain.full().stored_bytes,
            increment_bytes: chain.increment_bytes(),
            parent,
            failure: None,
        }))
    }
}

impl<'f> Follower<'f> {
    /// Waits up to `timeout` for a frame, and saves the buffered frames when they are due. Call it
    /// in a loop.
    ///
    /// # Errors
    /// [`BackupError::Taken`] if another writer uses the store. Also fails if the node or the store
    /// does. After an error, each later call returns the same one, and the next backup picks up
    /// the unsaved frames.
    pub fn step(&mut self, timeout: Duration) -> Result<Followed, BackupError> {
        self.unless_failed(|follower| follower.take_step(timeout))
    }

    fn unless_failed<T>(
        &mut self,
        work: impl FnOnce(&mut Self) -> Result<T, BackupError>,
    ) -> Result<T, BackupError> {
        if let Some(failure) = &self.failure {
            return Err(failure.clone());
        }
        let result = work(self);
        self.failure = result.as_ref().err().cloned();
        result
    }

    fn take_step(&mut self, timeout: Duration) -> Result<Followed, BackupError> {
        let growing_bytes = self.growing.as_ref().map_or(0, BackupWriter::stored_bytes);
        if self.increment_bytes + growing_bytes > self.full_bytes / 2 {
            self.seal_increment()?;
            let increment_bytes = self.increment_bytes;
            let full_bytes = self.full_bytes;
            return Ok(Followed::FullDue(WhyFull::ChainIsLong {
                increment_bytes,
                full_bytes,
            }));
        }

        let clock = &self.backups.clock;
        let asked_at = clock.elapsed();
        let asked_micros = clock.complete_micros();
        let timeout = self
            .due
            .map_or(timeout, |due| timeout.min(due.saturating_sub(asked_at)));
        let mut part_complete = false;
        match self.tail.next_within(timeout)? {
            TailNext::Frame(frame) => {
                if self.growing.is_none() {
                    self.growing = Some(self.begin()?);
                }
                let growing = self.growing.as_mut().expect("started above");
                part_complete = growing.push_frame(&frame)?;
                self.due.get_or_insert(asked_at + self.every);
            }
            TailNext::TimedOut => self.as_of_micros = asked_micros,
            TailNext::Closed => {
                self.seal_increment()?;
                return Ok(Followed::Closed);
            }
        }

        let must_save = part_complete || self.due.is_some_and(|due| clock.elapsed() >= due);
        if !must_save {
            return Ok(Followed::Nothing);
        }
        let manifest = self.save()?;
        if manifest.parts.len() >= MAX_PARTS {
            self.seal_increment()?;
        }
        Ok(Followed::Saved(manifest.end))
    }

    /// Saves the buffered frames and seals the increment. A later step starts a new increment.
    ///
    /// # Errors
    /// See [`Self::step`].
    pub fn end(&mut self) -> Result<(), BackupError> {
        self.unless_failed(Self::seal_increment)
    }

    fn seal_increment(&mut self) -> Result<(), BackupError> {
        if self.due.is_some() {
            self.save()?;
        }
        self.check_unchanged()?;
        let growing = self.growing.take();
        let written = self.last_manifest.take();
        let (Some(growing), Some(written)) = (growing, written) else {
            return Ok(());
        };
        let manifest = Manifest {
            sealed: false,
            ..growing.manifest(self.as_of_micros)
        };
        self.increment_bytes += manifest.stored_bytes;
        self.parent = self.backups.seal(&Backup {
            manifest,
            manifest_hash: xxh3_128(&written),
        })?;
        Ok(())
    }

    /// The index of the next frame to read.
    #[must_use]
    pub fn next_index(&self) -> LogIndex {
        self.tail.position()
    }

    /// Whether all frames read so far are saved.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.due.is_none()
    }

    /// Starts the next increment, if its parent is still the newest backup.
    fn begin(&self) -> Result<BackupWriter<'f>, BackupError> {
        let catalog = self.backups.list_for(&self.engine)?;
        if catalog.chains.last().map(|chain| chain.newest()) != Some(&self.parent) {
            return Err(BackupError::Taken(self.parent.manifest.id.clone()));
        }
        let id = self.backups.new_id(&catalog);
        BackupWriter::after(self.backups, &self.engine, &self.parent, &id)
    }

    /// Writes the part, then the manifest.
    fn save(&mut self) -> Result<Manifest, BackupError> {
        self.check_unchanged()?;
        let growing = self.growing.as_mut().expect("frames are buffered");
        growing.flush()?;
        assert_eq!(
            growing.saved,
            self.tail.position(),
            "a save covers every frame that was read"
        );
        let manifest = Manifest {
            sealed: false,
            ..growing.manifest(self.as_of_micros)
        };
        let bytes = manifest.encode();
        let store = &*self.backups.store;
        store.put(&growing.id.manifest_name(), &bytes)?;
        let is_first_manifest = self.last_manifest.is_none();
        self.last_manifest = Some(bytes);
        if is_first_manifest {
            store.delete(&growing.id.progress_name())?;
        }
        self.due = None;
        self.pin.advance(growing.saved)?;
        Ok(manifest)
    }

    /// Fails if another writer has changed the manifest.
    fn check_unchanged(&self) -> Result<(), BackupError> {
        let (Some(growing), Some(written)) = (&self.growing, &self.last_manifest) else {
            return Ok(());
        };
        let name = growing.id.manifest_name();
        let found = match self.backups.store.read(&name, 0, written.len() + 1) {
            Err(StoreError::NotFound { .. }) => Vec::new(),
            read => read?,
        };
        if found == *written {
            Ok(())
        } else {
            Err(BackupError::Taken(growing.id.as_str().to_owned()))
        }
    }
}
