//! Purging recycles journal segments. A frame is kept while the checkpoint, the consensus layer,
//! the retention or a pin needs it.
//!
//! A pin keeps the journal from a given frame on, up to a size limit. A pin that exceeds its limit
//! is lost and keeps nothing, so a stalled reader cannot fill the disk. The owner must check the
//! pin before it relies on the journal.
//!
//! Pins are not on disk. After a restart the owner takes a new one from its saved position, and
//! gets an error if the frames are gone.
//!
//! Lock order: the store, the pins, `node.meta`. A purge holds the pins' lock from reading them
//! until it ends. So it cannot remove the frames of a concurrently created pin.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use calamus_disk::error::StorageError;
use calamus_disk::ids::{Generation, LogId, LogIndex};

use super::log::journal_distance;
use super::recovery::decide::LogLength;
use super::{Core, Engine};
use crate::space::SpaceLevel;
use crate::store::{AppliedState, Store};
use crate::sync::Mutex;

/// Describes a pin. See [`Engine::pins`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct PinInfo {
    /// The name that the owner chose. It need not be unique.
    pub name: String,
    /// The first frame that it keeps.
    pub from: LogIndex,
    /// Bytes of journal from its first frame to the finished checkpoint.
    pub held_bytes: u64,
    /// The pin is lost when it holds more bytes than this.
    pub max_bytes: u64,
}

/// Why a pin was rejected or lost.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PinError {
    /// The frame is purged already.
    #[error(
        "the pin {name:?} cannot keep frame {from}: the journal begins with frame {oldest}; start \
         there, or from a copy of the data"
    )]
    Purged {
        /// The pin's name.
        name: String,
        /// The requested frame.
        from: LogIndex,
        /// The oldest frame in the journal.
        oldest: LogIndex,
    },
    /// The pin exceeded its size limit.
    #[error(
        "the pin {name:?} was lost: it kept {held_bytes} bytes of journal from frame {from} on, \
         and may keep {max_bytes}; start again, and read faster or raise the limit"
    )]
    Overrun {
        /// The pin's name.
        name: String,
        /// The first frame that it kept.
        from: LogIndex,
        /// The bytes of journal that it kept.
        held_bytes: u64,
        /// Its limit, in bytes.
        max_bytes: u64,
    },
    /// The node was seeded, and its new journal starts after the pinned frame.
    #[error(
        "the pin {name:?} was lost: the node was seeded, and its journal begins with frame \
         {oldest}, not {from}"
    )]
    Replaced {
        /// The pin's name.
        name: String,
        /// The first frame that it kept.
        from: LogIndex,
        /// The oldest frame in the new journal.
        oldest: LogIndex,
    },
}

struct Pinned {
    name: String,
    generation: Generation,
    /// Whether the pin moves to the new generation after seeding. If not, its owner keeps the old
    /// generation's files open.
    migrates: bool,
    from: LogIndex,
    max_bytes: u64,
    lost: Option<PinError>,
}

impl Pinned {
    /// Frames after the checkpoint do not count, because they cannot be purged anyway.
    fn held_bytes(&self, store: &Store, checkpointed: Option<LogId>) -> u64 {
        journal_distance(store, self.from, checkpointed).unwrap_or(0)
    }

    fn holds_in(&self, store: &Store) -> bool {
        self.generation == store.generation && self.lost.is_none()
    }

    /// Fails if the pin was lost.
    fn check(&self) -> Result<(), PinError> {
        match &self.lost {
            Some(error) => Err(error.clone()),
            None => Ok(()),
        }
    }
}

type PinsById = BTreeMap<u64, Pinned>;

/// All pins of an engine.
#[derive(Clone, Default)]
pub(crate) struct Pins(Arc<Mutex<PinsById>>);

impl Pins {
    fn add(&self, all: &mut PinsById, pinned: Pinned) -> Pin {
        let id = all.keys().next_back().map_or(0, |last| last + 1);
        all.insert(id, pinned);
        Pin {
            pins: self.clone(),
            id,
        }
    }

    /// If `from` is purged, the error is the oldest frame in the journal.
    fn add_at(
        &self,
        store: &Store,
        name: &str,
        from: LogIndex,
        max_bytes: u64,
        migrates: bool,
    ) -> Result<Pin, LogIndex> {
        let mut all = self.0.lock();
        let oldest = store.journal.first_kept().next_index();
        if from < oldest {
            return Err(oldest);
        }
        let pinned = Pinned {
            name: name.to_owned(),
            generation: store.generation,
            migrates,
            from,
            max_bytes,
            lost: None,
        };
        Ok(self.add(&mut all, pinned))
    }

    /// Marks the pins over their limit as lost, then calls `purge` with the first pinned frame.
    /// Blocks new pins meanwhile.
    fn while_held<T>(
        &self,
        store: &Store,
        checkpointed: LogId,
        purge: impl FnOnce(Option<LogIndex>) -> T,
    ) -> T {
        let mut all = self.0.lock();
        for pinned in all.values_mut().filter(|pinned| pinned.holds_in(store)) {
            let held_bytes = pinned.held_bytes(store, Some(checkpointed));
            if held_bytes > pinned.max_bytes {
                let name = pinned.name.clone();
                let from = pinned.from;
                let max_bytes = pinned.max_bytes;
                let error = PinError::Overrun {
                    name,
                    from,
                    held_bytes,
                    max_bytes,
                };
                tracing::warn!(%error, "a pin exceeded its limit and no longer keeps the journal");
                pinned.lost = Some(error);
            }
        }

        let holding = all.values().filter(|pinned| pinned.holds_in(store));
        let first_pinned = holding.map(|pinned| pinned.from).min();
        if let Some(first_pinned) = first_pinned {
            assert!(
                store.journal.first_kept().next_index() <= first_pinned,
                "frame {first_pinned} was purged while it was pinned"
            );
        }
        purge(first_pinned)
    }

    /// Moves the pins to a new generation. The caller prevents concurrent changes to both journals.
    pub(crate) fn migrate(&self, from: Generation, to: &Store) {
        let oldest = to.journal.first_kept().next_index();
        let mut all = self.0.lock();
        for pinned in all.values_mut() {
            if !pinned.migrates || pinned.generation != from {
                continue;
            }
            pinned.generation = to.generation;
            if pinned.from < oldest && pinned.lost.is_none() {
                pinned.lost = Some(PinError::Replaced {
                    name: pinned.name.clone(),
                    from: pinned.from,
                    oldest,
                });
            }
        }
    }
}

/// Keeps the journal from a given frame on, until the pin is dropped or lost. See [`Engine::pin`].
#[must_use = "it keeps nothing once it is dropped"]
pub struct Pin {
    pins: Pins,
    id: u64,
}

impl Pin {
    /// Pins the frames after the finished checkpoint, and returns that checkpoint too. `store` must
    /// be the current store. The caller holds it and prevents a concurrent generation switch.
    pub(crate) fn after_checkpoint(
        core: &Core,
        store: &Store,
        name: &str,
        max_bytes: u64,
    ) -> (Self, AppliedState) {
        let mut all = core.pins.0.lock();
        let checkpoint = core.meta.lock().value.checkpoint;
        let from = checkpoint.log_end().next_index();
        let name = name.to_owned();
        let generation = store.generation;
        let pinned = Pinned {
            name,
            generation,
            migrates: false,
            from,
            max_bytes,
            lost: None,
        };
        (core.pins.add(&mut all, pinned), checkpoint)
    }

    /// Like [`Self::after_checkpoint`], but pins the frames starting at `from`. If that frame is
    /// purged, the error is the oldest frame in the journal.
    pub(crate) fn at(
        core: &Core,
        store: &Store,
        name: &str,
        from: LogIndex,
        max_bytes: u64,
    ) -> Result<Self, LogIndex> {
        core.pins.add_at(store, name, from, max_bytes, false)
    }

    /// Checks that the pin still keeps its frames.
    ///
    /// # Errors
    /// If the pin was lost.
    pub fn check(&self) -> Result<(), PinError> {
        self.pins.0.lock()[&self.id].check()
    }

    /// The first pinned frame.
    #[must_use]
    pub fn from(&self) -> LogIndex {
        self.pins.0.lock()[&self.id].from
    }

    /// Releases the frames before `from`. A pin never moves backwards.
    ///
    /// # Errors
    /// If the pin was lost.
    pub fn advance(&self, from: LogIndex) -> Result<(), PinError> {
        let mut all = self.pins.0.lock();
        let pinned = all
            .get_mut(&self.id)
            .expect("registered until the pin is dropped");
        pinned.from = pinned.from.max(from);
        pinned.check()
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        self.pins.0.lock().remove(&self.id);
    }
}

impl Engine {
    /// Allows the engine to purge the frames up to `upto`. It does so in the background, as far as
    /// the checkpoint, the pins and the retention permit.
    pub fn purge(&self, upto: LogId) -> Result<(), StorageError> {
        let mut allowed = self.core.purge_allowed.lock();
        if allowed.is_none_or(|old| old.index < upto.index) {
            *allowed = Some(upto);
        }
        drop(allowed);
        // A small disk cannot wait for the next checkpoint, and a secondary engine may close
        // before it.
        if self.core.sizes().margin_bytes > 0 || self.core.secondary.is_some() {
            self.core.wakeup.wake();
        }
        Ok(())
    }

    /// Declares that there is no consensus layer. Only the checkpoint, the pins and the retention
    /// then limit purging.
    pub fn set_standalone(&self) {
        self.core.standalone.store(true, Ordering::Relaxed);
    }

    /// The last frame that the checkpoint, the pins and the retention allow the consensus layer to
    /// purge.
    #[must_use]
    pub fn purge_limit(&self) -> Option<LogId> {
        let store = self.core.store();
        self.core
            .with_purge_bound(&store, |bound| store.journal.log_id(bound))?
    }

    /// Prevents purging of the frames starting at `from`, which may be a future frame, until the
    /// pin is dropped. If the pin keeps more than `max_bytes` before the finished checkpoint, it is
    /// lost and [`Pin::check`] fails. Pins do not survive a restart.
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let directory = tempfile::tempdir()?;
    /// # let database = calamus_engine::Database::open(directory.path())?;
    /// use calamus_engine::LogIndex;
    ///
    /// let pin = database.engine().pin("search index", LogIndex(0), 1 << 30)?;
    /// database.write(|txn| txn.create_tree("birds"))?;
    /// let frames = database.engine().read_frames(pin.from(), LogIndex(u64::MAX), 4 << 20)?;
    /// pin.advance(frames.last().expect("one was written").log_id().index.next())?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`PinError::Purged`] if the journal starts after `from`.
    pub fn pin(&self, name: &str, from: LogIndex, max_bytes: u64) -> Result<Pin, PinError> {
        let pinned = self.pin_unless_purged(name, from, max_bytes);
        pinned.map_err(|oldest| PinError::Purged {
            name: name.to_owned(),
            from,
            oldest,
        })
    }

    /// Like [`Self::pin`], but the error is the oldest frame in the journal.
    pub(crate) fn pin_unless_purged(
        &self,
        name: &str,
        from: LogIndex,
        max_bytes: u64,
    ) -> Result<Pin, LogIndex> {
        self.core
            .store
            .with(|store| self.core.pins.add_at(store, name, from, max_bytes, true))
    }

    /// The active pins, oldest first.
    #[must_use]
    pub fn pins(&self) -> Vec<PinInfo> {
        let store = self.core.store();
        let checkpointed = self.core.meta.checkpoint_id();
        let all = self.core.pins.0.lock();
        let holding = all.values().filter(|pinned| pinned.holds_in(&store));
        let info = |pinned: &Pinned| PinInfo {
            name: pinned.name.clone(),
            from: pinned.from,
            held_bytes: pinned.held_bytes(&store, checkpointed),
            max_bytes: pinned.max_bytes,
        };
        holding.map(info).collect()
    }
}

impl Core {
    /// Recycles the journal segments that are no longer needed. The caller holds `maintenance`.
    pub(crate) fn purge_journal(&self, store: &Store) -> Result<(), StorageError> {
        let is_standalone = self.standalone.load(Ordering::Relaxed);
        let last_allowed = *self.purge_allowed.lock();
        let allowed = match last_allowed {
            _ if is_standalone => LogIndex(u64::MAX),
            Some(last) => last.index,
            None => return Ok(()),
        };
        let purged = self.with_purge_bound(store, |bound| store.journal.purge(bound.min(allowed)));
        let last_purged = purged.transpose()?.flatten();
        let checkpointed = self.meta.checkpoint_id();
        assert!(
            LogLength::after(last_purged) <= LogLength::after(checkpointed),
            "the journal is purged up to {last_purged:?}, beyond the checkpoint {checkpointed:?}"
        );
        Ok(())
    }

    /// Calls `purge` with the last frame that neither the checkpoint, a pin nor the retention
    /// needs, if there is one.
    pub(super) fn with_purge_bound<T>(
        &self,
        store: &Store,
        purge: impl FnOnce(LogIndex) -> T,
    ) -> Option<T> {
        let checkpointed = self.meta.checkpoint_id()?;
        // Retention only makes catching up cheaper. Give it up rather than reject writes
        // indefinitely.
        let retention = match self.space(store).level {
            SpaceLevel::NoGrowth if self.options.fitted_sizes().retention => 0,
            SpaceLevel::Normal | SpaceLevel::NoGrowth => self.sizes().retention_bytes,
            SpaceLevel::DeletesOnly | SpaceLevel::Full => 0,
        };
        let kept = retained_from(store, checkpointed.index, retention)?;
        self.pins.while_held(store, checkpointed, |pinned| {
            let kept = pinned.map_or(kept, |pinned| kept.min(pinned));
            let before = LogIndex(kept.0.checked_sub(1)?);
            Some(purge(before.min(checkpointed.index)))
        })
    }
}

/// The first frame that starts at most `bytes` before the frame `checkpointed`.
fn retained_from(store: &Store, checkpointed: LogIndex, bytes: u64) -> Option<LogIndex> {
    store.journal.position(checkpointed)?;
    let mut low = store.journal.first_kept().next_index().0;
    let mut high = checkpointed.0;
    while low < high {
        let middle = low + (high - low) / 2;
        if store.journal.distance(LogIndex(middle), checkpointed)? > bytes {
            low = middle + 1
        } else {
            high = middle
        }
    }
    Some(LogIndex(low))
}
