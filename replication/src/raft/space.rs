//! Tracks the free space of all nodes, which determines the transactions that a leader accepts.
//!
//! A transaction needs space on every node of a quorum. Each node reports its [`SpaceLevel`] in
//! every response. The cluster's level is the worst level in the best quorum. The leader writes
//! everything, so it always counts.
//!
//! - One full node out of three blocks nothing. It lags until it has space again.
//! - A node without a recent response belongs to no quorum. If too few nodes have responded, only
//!   the leader's own level counts. A new leader therefore does not start by rejecting
//!   transactions.
//! - A leader that is short of space transfers leadership to a voter that is not; see
//!   `election::watchdog`.
//!
//! A level promises space only for an ordinary frame. So a node also reports its available bytes,
//! and the leader makes no larger frame than a quorum can store.
//!
//! Reports can be stale, so a follower also checks its space before openraft sees a frame
//! (`node::service`). If the frame does not fit, the follower closes the stream with an error, and
//! the leader retries as for an unreachable peer. A later rejection is impossible, because a
//! journal error would stop the node.
//!
//! # A drop on a full disk
//!
//! The drop of a named database frees space, but first needs a few changes of the catalog. A full
//! node takes such a record if it fits in the journal's segments, which are allocated ahead and
//! which no other database can use. That needs no free space and no reserve.
//!
//! - The record is acknowledged after its sync on a quorum, as any other. Its checkpoint may wait
//!   for space. The journal keeps the frame until then, and a start replays it.
//! - The consensus keeps its part of the journal, so the nodes can still elect a leader.
//! - A full follower reports the size of such a record as available if it would take one, and else
//!   nothing. So the leader refuses a change that could not commit.
//! - An older follower reports its available bytes, and takes the record only if its checkpoint fits
//!   too. An older leader refuses all changes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use calamus_engine::replica::{LEAST_ORDINARY_FRAME_BYTES, Space, SpaceLevel};
use parking_lot::Mutex;

/// How long to pause appends to a node that rejected frames for lack of space.
const REFUSED_PAUSE: Duration = Duration::from_millis(500);

/// A frame may need three times its size, and a segment.
const SPACE_PER_FRAME_BYTE: u64 = 4;

#[derive(Clone, Copy)]
struct SpaceReport {
    level: SpaceLevel,
    at: Instant,
}

/// The space levels of this node and its peers.
#[derive(Default)]
pub(crate) struct Spaces {
    own: Mutex<Space>,
    reports: Mutex<BTreeMap<u64, SpaceReport>>,
    /// The bytes that each peer has last reported as available.
    available: Mutex<BTreeMap<u64, u64>>,
    refused: Mutex<BTreeMap<u64, Instant>>,
}

/// Decodes a level. An unknown level from a later version counts as full, to be safe.
pub(crate) fn level_of(number: u32) -> SpaceLevel {
    let known = usize::try_from(number)
        .ok()
        .and_then(|number| SpaceLevel::ALL.get(number).copied());
    known.unwrap_or(SpaceLevel::Full)
}

/// Encodes a level for the wire.
pub(crate) fn number_of(level: SpaceLevel) -> u32 {
    SpaceLevel::ALL
        .iter()
        .zip(0..)
        .find(|(known, _)| **known == level)
        .expect("`ALL` lists every level")
        .1
}

impl Spaces {
    pub(crate) fn set_own(&self, space: Space) {
        *self.own.lock() = space;
    }

    /// The last measurement of this node's space.
    pub(crate) fn own(&self) -> Space {
        *self.own.lock()
    }

    /// Records the level that a peer has reported.
    pub(crate) fn record(&self, id: u64, level: SpaceLevel) {
        self.record_at(id, level, Instant::now());
    }

    /// Records the available bytes that a peer has reported with `level`.
    pub(crate) fn record_available(&self, id: u64, level: SpaceLevel, bytes: u64) {
        // An older node reports 0 if its file system does not count its space.
        let is_unknown = bytes == 0 && level == SpaceLevel::Normal;
        let available = if is_unknown { u64::MAX } else { bytes };
        self.available.lock().insert(id, available);
    }

    /// The size of the largest frame that the best quorum of each of `voter_sets` has space for, in
    /// bytes. This node checks its own disk elsewhere.
    pub(crate) fn frame_limit(
        &self,
        this: u64,
        voter_sets: &[BTreeSet<u64>],
        fresh: Duration,
    ) -> u64 {
        let available = self.quorum_bytes(this, voter_sets, fresh);
        (available / SPACE_PER_FRAME_BYTE).max(LEAST_ORDINARY_FRAME_BYTES)
    }

    /// The bytes that are available on each peer in the best quorum of each of `voter_sets`.
    pub(crate) fn quorum_bytes(
        &self,
        this: u64,
        voter_sets: &[BTreeSet<u64>],
        fresh: Duration,
    ) -> u64 {
        let available = |id: &u64| {
            if *id == this {
                return Some(u64::MAX);
            }
            self.level(*id, fresh)?;
            self.available.lock().get(id).copied()
        };
        let of_set = |voters: &BTreeSet<u64>| {
            let mut answered: Vec<u64> = voters.iter().filter_map(available).collect();
            answered.sort_unstable_by_key(|bytes| std::cmp::Reverse(*bytes));
            answered.get(voters.len() / 2).copied()
        };
        voter_sets
            .iter()
            .filter_map(of_set)
            .min()
            .unwrap_or(u64::MAX)
    }

    fn record_at(&self, id: u64, level: SpaceLevel, at: Instant) {
        self.reports.lock().insert(id, SpaceReport { level, at });
    }

    /// Records that a peer rejected frames for lack of space.
    pub(crate) fn refused(&self, id: u64) {
        self.refused.lock().insert(id, Instant::now());
        self.record(id, SpaceLevel::Full);
    }

    /// The remaining pause before frames may be sent to a peer.
    pub(crate) fn pause(&self, id: u64) -> Duration {
        self.refused.lock().get(&id).map_or(Duration::ZERO, |at| {
            REFUSED_PAUSE.saturating_sub(at.elapsed())
        })
    }

    /// A peer's level, unless its report is older than `fresh`.
    pub(crate) fn level(&self, id: u64, fresh: Duration) -> Option<SpaceLevel> {
        self.reports
            .lock()
            .get(&id)
            .filter(|report| report.at.elapsed() <= fresh)
            .map(|report| report.level)
    }

    /// The worst level in the best quorum of each of `voter_sets`, and a node at that level.
    pub(crate) fn of_quorum(
        &self,
        this: u64,
        voter_sets: &[BTreeSet<u64>],
        fresh: Duration,
    ) -> (SpaceLevel, u64) {
        let own = (self.own().level, this);
        let of_set = |voters: &BTreeSet<u64>| {
            let level = |id: u64| {
                if id == this {
                    Some(own.0)
                } else {
                    self.level(id, fresh)
                }
            };
            let mut answered: Vec<_> = voters
                .iter()
                .filter_map(|id| Some((level(*id)?, *id)))
                .collect();
            answered.sort_unstable();
            answered.get(voters.len() / 2).copied()
        };
        voter_sets.iter().filter_map(of_set).fold(own, Ord::max)
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    const FRESH: Duration = Duration::from_secs(60);

    fn spaces(own: SpaceLevel, others: &[(u64, SpaceLevel)]) -> Spaces {
        let spaces = Spaces::default();
        let mut space = Space::default();
        space.level = own;
        spaces.set_own(space);
        others
            .iter()
            .for_each(|(id, level)| spaces.record(*id, *level));
        spaces
    }

    fn of_three(own: SpaceLevel, others: &[(u64, SpaceLevel)]) -> (SpaceLevel, u64) {
        spaces(own, others).of_quorum(1, &[[1, 2, 3].into()], FRESH)
    }

    #[test]
    fn the_best_quorum_counts_and_this_node_is_in_it() {
        use SpaceLevel::{DeletesOnly, Full, NoGrowth, Normal};
        assert_eq!(of_three(Normal, &[(2, Normal), (3, Normal)]).0, Normal);
        assert_eq!(
            of_three(Normal, &[(2, Full), (3, Normal)]).0,
            Normal,
            "one of three is not needed"
        );
        assert_eq!(of_three(Normal, &[(2, Full), (3, NoGrowth)]), (NoGrowth, 3));
        assert_eq!(
            of_three(DeletesOnly, &[(2, Normal), (3, Normal)]),
            (DeletesOnly, 1)
        );
        assert_eq!(
            of_three(Normal, &[(2, DeletesOnly)]),
            (DeletesOnly, 2),
            "the third does not answer"
        );
        assert_eq!(
            of_three(Normal, &[]).0,
            Normal,
            "a missing quorum is not a space problem"
        );
        assert_eq!(of_three(Full, &[]), (Full, 1));
        let joint = [[1, 2, 3].into(), [1, 4].into()];
        let spaces = spaces(Normal, &[(2, Normal), (3, Normal), (4, Full)]);
        assert_eq!(
            spaces.of_quorum(1, &joint, FRESH),
            (Full, 4),
            "a joint membership needs both"
        );
    }

    #[test]
    fn a_frame_must_fit_on_the_best_quorum() {
        let limit_mib = |others: &[(u64, u64)]| {
            let spaces = Spaces::default();
            for (id, mib) in others {
                spaces.record(*id, SpaceLevel::NoGrowth);
                spaces.record_available(*id, SpaceLevel::NoGrowth, mib << 20);
            }
            spaces.frame_limit(1, &[[1, 2, 3].into()], FRESH) >> 20
        };
        assert_eq!(limit_mib(&[(2, 20), (3, 40)]), 10);
        assert_eq!(limit_mib(&[(2, 20)]), 5, "the third does not answer");
        assert_eq!(
            limit_mib(&[(2, 0), (3, 0)]),
            1,
            "the level decides about ordinary frames"
        );
        assert!(
            limit_mib(&[]) > 16,
            "a missing quorum is not a space problem"
        );
    }

    #[test]
    fn a_silent_node_is_in_no_quorum() {
        let spaces = spaces(SpaceLevel::Normal, &[(3, SpaceLevel::Full)]);
        spaces.record_at(2, SpaceLevel::Normal, Instant::now() - FRESH * 2);
        assert_eq!(
            spaces.of_quorum(1, &[[1, 2, 3].into()], FRESH),
            (SpaceLevel::Full, 3)
        );
    }

    #[test]
    fn appends_to_a_full_node_are_paused_briefly() {
        let spaces = Spaces::default();
        assert_eq!(spaces.pause(2), Duration::ZERO);
        spaces.refused(2);
        assert!(spaces.pause(2) > Duration::ZERO && spaces.pause(3).is_zero());
        assert_eq!(spaces.level(2, FRESH), Some(SpaceLevel::Full));
        spaces
            .refused
            .lock()
            .insert(2, Instant::now() - REFUSED_PAUSE);
        assert_eq!(spaces.pause(2), Duration::ZERO);
    }

    #[test]
    fn levels_survive_the_wire() {
        for level in SpaceLevel::ALL {
            assert_eq!(level_of(number_of(level)), level);
        }
        assert_eq!(
            (level_of(0), level_of(9)),
            (SpaceLevel::Normal, SpaceLevel::Full)
        );
    }
}
