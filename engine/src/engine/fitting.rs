//! Keeps the journal within its share of a small disk; [`crate::space::sizes`] has the shares.
//!
//! Writers can be faster than checkpoints. On a large disk the journal takes up the difference. On
//! a small one, it would use the space above the high mark, and the node would refuse writes
//! although its data fits. So the disk counts as *crowded* a margin before that. A crowded node
//! runs its checkpoints at once and at full speed, and keeps one spare. Writers wait as long as a
//! checkpoint or a purge can still free space.
//!
//! The wait never causes an error. It lasts at most [`LONGEST_WAIT`] for each finished checkpoint,
//! so a checkpoint that hangs or a purge that is delayed stops no writer for longer. The levels
//! alone decide what is refused.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::log::journal_distance;
use super::shared::Secondary;
use super::{Core, Engine};
use crate::space::sizes::{LEAST_CHECKPOINT_BYTES, Sizes, Usage};
use crate::space::{Space, SpaceLevel};
use crate::store::Store;

/// The longest time that writers wait for one checkpoint and its purge. A follower must answer its
/// leader sooner.
const LONGEST_WAIT: Duration = Duration::from_secs(1);

/// Since when writers wait for space.
#[derive(Clone, Copy)]
pub(super) struct SpaceWait {
    since: Instant,
    /// The number of finished checkpoints at that time.
    checkpoints: u64,
}

impl Engine {
    /// Whether the disk is so close to its high mark that writes should go one at a time.
    /// `in_flight` counts the bytes of frames that are accepted but not yet passed to
    /// [`Self::append`].
    #[must_use]
    pub fn is_crowded(&self, in_flight: u64) -> bool {
        self.core.is_crowded(&self.core.store(), in_flight)
    }

    /// Whether new frames should wait for a checkpoint or a purge that frees space. Batches do so
    /// by themselves, so this is for a follower. Ask again after a short pause; the answer turns to
    /// `false` within about a second.
    #[must_use]
    pub fn is_freeing_space(&self) -> bool {
        self.core.is_freeing_space(&self.core.store())
    }

    #[doc(hidden)]
    #[deprecated(note = "use `is_freeing_space`")]
    #[must_use]
    pub fn is_making_room(&self) -> bool {
        self.is_freeing_space()
    }

    /// Whether another copy of the database, of `bytes`, would fit on the disk only if this node's
    /// files were removed.
    #[must_use]
    pub fn fits_only_in_place(&self, bytes: u64) -> bool {
        let store = self.core.store();
        let usage = self.core.usage(&store);
        let sizes = self.core.sizes();
        let with_journal = bytes.saturating_add(self.core.seed_journal_bytes(&store));
        let space = self.core.space(&store);
        let needed = with_journal
            .saturating_add(space.needed_bytes)
            .saturating_add(sizes.space.high_bytes);
        let without_own_files = usage.free.saturating_add(usage.journal + usage.data);
        // At a worse level, another program has filled the disk, and may release it again.
        let is_own_doing = space.level <= SpaceLevel::NoGrowth;
        is_own_doing && usage.free < needed && with_journal <= without_own_files
    }
}

impl Core {
    /// The sizes in force.
    pub(crate) fn sizes(&self) -> Sizes {
        *self.sizes.lock()
    }

    /// The space that the journal of a new generation needs at first, in bytes: a segment and its
    /// spare.
    pub(crate) fn seed_journal_bytes(&self, store: &Store) -> u64 {
        2 * store.journal.next_allocation_bytes()
    }

    fn usage(&self, store: &Store) -> Usage {
        Usage {
            free: self.free_bytes().unwrap_or(u64::MAX),
            reserve: self.reserve.held(),
            journal: store.journal.allocated_bytes(),
            data: store.data_bytes(),
        }
    }

    /// The sizes of the options, fitted to a disk with this usage.
    fn sizes_for(&self, mut usage: Usage) -> Sizes {
        let own_data_bytes = usage.data;
        usage.data += self.use_of_others().file_bytes;
        let fitted = self.options.fitted_sizes();
        let mut sizes = self.options.sizes().fit(fitted, usage);
        if self.secondary.is_some() {
            Secondary::limit(&mut sizes, fitted, own_data_bytes);
        }
        sizes
    }

    /// Measures the disk, and fits the sizes to it.
    pub(super) fn fit_sizes(&self, store: &Store) {
        let _fitting = self.fitting.lock();
        let sizes = self.sizes_for(self.usage(store));
        *self.sizes.lock() = sizes;
        if self.secondary.is_none() {
            self.reserve.set_wanted(sizes.space.reserve_bytes);
        }
        store.journal.limit_allocation(sizes.segment_bytes);
    }

    /// At a start, gives back most of a reserve that is far too large for its disk.
    pub(super) fn trim_reserve(&self, store: &Store) {
        let usage = self.usage(store);
        let without_reserve = Usage {
            free: usage.free.saturating_add(usage.reserve),
            reserve: 0,
            ..usage
        };
        let fitting = self.sizes_for(without_reserve).space.reserve_bytes;
        if usage.reserve > 2 * fitting {
            self.reserve.shrink(usage.reserve - fitting);
        }
    }

    pub(super) fn is_crowded(&self, store: &Store, in_flight: u64) -> bool {
        // A large disk is not even measured.
        self.sizes().margin_bytes > 0 && self.is_within_margin(&self.space_with(store, in_flight))
    }

    fn is_within_margin(&self, space: &Space) -> bool {
        let Sizes {
            space: marks,
            margin_bytes,
            ..
        } = self.sizes();
        let high_mark = marks.reserve_bytes.saturating_add(marks.high_bytes);
        margin_bytes > 0 && space.available_bytes() < high_mark.saturating_add(margin_bytes)
    }

    /// Whether the disk is short of space or crowded, so that the journal should be as small as it
    /// can.
    pub(super) fn wants_space(&self, store: &Store) -> bool {
        let space = self.space(store);
        space.level != SpaceLevel::Normal || self.is_within_margin(&space)
    }

    /// See [`Engine::is_freeing_space`].
    pub(super) fn is_freeing_space(&self, store: &Store) -> bool {
        if !self.options.background || self.sizes().margin_bytes == 0 {
            return false;
        }
        if !self.is_crowded(store, 0) || !self.can_free_space(store) {
            *self.space_wait.lock() = None;
            return false;
        }
        self.wakeup.wake();
        let checkpoints = self.counters.checkpoints.load(Ordering::Relaxed);
        let mut wait = self.space_wait.lock();
        let same_checkpoint = wait.filter(|wait| wait.checkpoints == checkpoints);
        let current = same_checkpoint.unwrap_or_else(|| SpaceWait {
            since: Instant::now(),
            checkpoints,
        });
        *wait = Some(current);
        current.since.elapsed() < LONGEST_WAIT
    }

    /// Whether a checkpoint or a purge would free space.
    fn can_free_space(&self, store: &Store) -> bool {
        let next = self.meta.checkpoint().log_end().next_index();
        let reachable = store
            .readers
            .checkpoint_snapshot()
            .and_then(|snapshot| snapshot.applied.log_id);
        if journal_distance(store, next, reachable) >= Some(LEAST_CHECKPOINT_BYTES) {
            return true;
        }
        let bound = self.with_purge_bound(store, |bound| bound);
        store.journal.can_shrink(bound)
    }
}
