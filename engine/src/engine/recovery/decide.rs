//! The decision table of recovery.
//!
//! Opening a directory (`engine/open.rs`) observes the checkpoint and target in `node.meta`, and
//! the extent of the journal. [`decide`] maps them to one action, such as replaying over an
//! interrupted checkpoint, or to a kind of damage.

use calamus_disk::ids::{LogId, LogIndex};

use crate::journal::LogEnd;
use crate::store::AppliedState;
use crate::store::meta::NodeMeta;

#[doc(hidden)]
#[deprecated(note = "use `DirectoryDamage` and `LogLength`")]
pub use {DirectoryDamage as Damage, LogLength as Entries};

/// A position in the log, as the number of entries before it. Position `n` is just after the entry
/// with index `n - 1`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct LogLength(pub u64);

impl LogLength {
    /// The position after the entry at `index`, or 0 for `None`.
    #[must_use]
    pub fn through(index: Option<LogIndex>) -> Self {
        Self(index.map_or(0, |index| index.0 + 1))
    }

    pub(crate) fn after(last: Option<LogId>) -> Self {
        Self::through(last.map(|last| last.index))
    }
}

/// The log positions found in a directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Observed {
    /// The finished checkpoint.
    pub checkpoint: LogLength,
    /// How far the data file may have been written.
    pub target: LogLength,
    /// The position before the journal's first frame.
    pub journal_start: LogLength,
    /// The position after the journal's last frame.
    pub journal_end: LogLength,
    /// The highest commit index in the frames' headers.
    pub committed: LogLength,
    /// Whether the journal and the checkpoint agree on the chain value; `None` if the journal lacks
    /// that frame.
    pub chain_fits_checkpoint: Option<bool>,
    /// The same for the target.
    pub chain_fits_target: Option<bool>,
}

impl Observed {
    /// Compares `node.meta` with a journal. `frame_at` returns the journal's log id and chain value
    /// at a log id's index.
    pub(crate) fn new(
        meta: &NodeMeta,
        start: LogEnd,
        last: Option<LogId>,
        committed: Option<LogIndex>,
        frame_at: impl Fn(LogId) -> Option<(LogId, u64)>,
    ) -> Self {
        let fits = |state: &AppliedState| match state.log_id {
            // The chain value identifies the frame, but `node.meta` could still pair it with a
            // wrong log id.
            Some(log_id) => frame_at(log_id).map(|found| found == (log_id, state.chain)),
            None => Some(state.log_end() == LogEnd::EMPTY),
        };
        Self {
            checkpoint: LogLength::after(meta.checkpoint.log_id),
            target: LogLength::after(meta.target.log_id),
            journal_start: LogLength::after(start.previous),
            journal_end: LogLength::after(last),
            committed: LogLength::through(committed),
            chain_fits_checkpoint: fits(&meta.checkpoint),
            chain_fits_target: fits(&meta.target),
        }
    }
}

/// The action that recovery takes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Decision {
    /// The data file holds the finished checkpoint. Apply the frames up to `commit`.
    Clean {
        /// The end of the frames that are known to be committed.
        commit: LogLength,
    },
    /// A checkpoint was interrupted. Replay blindly up to `target`, then apply the frames up to
    /// `commit`.
    FinishCheckpoint {
        /// The target of the interrupted checkpoint.
        target: LogLength,
        /// The end of the frames that are known to be committed.
        commit: LogLength,
    },
    /// The directory is damaged and must not be served.
    Damaged(DirectoryDamage),
}

/// How a directory is damaged.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DirectoryDamage {
    /// `node.meta` contradicts itself.
    #[error("node.meta names a target before its checkpoint")]
    TargetBeforeCheckpoint,
    /// The frames between the checkpoint and the start of the journal are missing.
    #[error("the journal starts after the checkpoint")]
    JournalStartsLate,
    /// Frames before the target are missing, although they were durable when the target was set.
    #[error("the journal ends before the point up to which the data file may have been written")]
    JournalEndsEarly,
    /// The journal and the data file belong to different histories.
    #[error("the journal and the data file have different histories")]
    OtherHistory,
}

/// Decides how to recover. The first matching row applies.
///
/// | observed | decision |
/// | --- | --- |
/// | target < checkpoint | damaged: target before checkpoint |
/// | checkpoint < journal start | damaged: journal starts late |
/// | journal end < target | damaged: journal ends early |
/// | a chain value does not fit | damaged: other history |
/// | target = checkpoint | clean, to max(checkpoint, min(committed, journal end)) |
/// | target > checkpoint | replay over the interrupted checkpoint, to max(target, min(committed, journal end)) |
#[must_use]
pub fn decide(observed: &Observed) -> Decision {
    let Observed {
        checkpoint,
        target,
        journal_start,
        journal_end,
        committed,
        ..
    } = *observed;
    if target < checkpoint {
        return Decision::Damaged(DirectoryDamage::TargetBeforeCheckpoint);
    }
    if checkpoint < journal_start {
        return Decision::Damaged(DirectoryDamage::JournalStartsLate);
    }
    if journal_end < target {
        return Decision::Damaged(DirectoryDamage::JournalEndsEarly);
    }
    if observed.chain_fits_checkpoint == Some(false) || observed.chain_fits_target == Some(false) {
        return Decision::Damaged(DirectoryDamage::OtherHistory);
    }
    let commit = committed.min(journal_end).max(target);
    assert!(
        [journal_start, checkpoint, target, commit, journal_end].is_sorted(),
        "recovery needs frames that the journal lacks: {observed:?}"
    );
    if target == checkpoint {
        Decision::Clean { commit }
    } else {
        Decision::FinishCheckpoint { target, commit }
    }
}
