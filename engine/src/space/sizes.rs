//! Fits the reserve, the watermarks and the journal to the disk and to the load.
//!
//! # What the reserve must cover
//!
//! The reserve matters when another program takes all free space. The node must then finish its
//! accepted writes, and still accept a delete. That needs:
//! - *The data file's growth.* It is at most the bytes of the frames after the checkpoint, and
//!   those are part of the journal. The checkpoint distance keeps them near a twelfth of the
//!   journal's share of the disk.
//! - *Segments for the pending frames.* The next segment is usually a spare already. Otherwise it
//!   has at most twice the allocation of the current one, and at most a thirty-second of the
//!   journal's share.
//! - *One delete.* An *ordinary frame* needs three times its size and a segment. It has at most
//!   1/128 of the capacity, or 1 MiB. A larger frame is accepted only if it fits when it is made.
//!
//! So a young node needs no more than its journal and [`LEAST_RESERVE_BYTES`], and the reserve
//! grows with the node's files. It stops at a sixteenth of the capacity. Near that limit, a burst
//! of writes can need more than the reserve holds. The journal then gives back its spares and its
//! retention, which are larger than the checkpoint distance. If even that is too little, the node
//! waits for space and acknowledges nothing: no size here can lose a write.
//!
//! # The shares
//!
//! The *capacity* is the free space plus the node's own files. The *journal's share* is the
//! capacity minus the data file, the reserve and the high mark, so the journal yields to the data.
//! The options are upper limits.
//!
//! | size | share | at least | a server's default is reached at |
//! | --- | --- | --- | --- |
//! | reserve | 1/16 of the capacity | 8 MiB | 4 GiB |
//! | high mark | 1/32 of the capacity | 2 MiB | 16 GiB |
//! | low mark | 1/128 of the capacity | 1 MiB | 16 GiB |
//! | retention | 1/8 of the journal's share | | 2 GiB |
//! | checkpoint distance | 1/12 of the journal's share | 1 MiB | 3 GiB |
//! | segment | 1/32 of the journal's share | the first segment | 2 GiB |
//!
//! A steady load keeps the retention, two checkpoint distances and six spares, and may need two
//! more distances in the data file. Together that is two thirds of the journal's share.

use super::SpaceOptions;

const MIB: u64 = 1 << 20;
/// The default checkpoint distance and retention, in bytes.
pub(crate) const DEFAULT_JOURNAL_BYTES: u64 = 256 * MIB;
/// Covers a segment of the smallest size and an ordinary frame.
const LEAST_RESERVE_BYTES: u64 = 8 * MIB;
/// A checkpoint that only frees space waits for this many bytes of journal.
pub(crate) const LEAST_CHECKPOINT_BYTES: u64 = MIB;
/// A node that is not full has space for a frame of this many bytes, however small its disk is.
pub const LEAST_ORDINARY_FRAME_BYTES: u64 = MIB;

/// Which sizes of [`EngineOptions`](crate::EngineOptions) are only upper limits. The engine fits
/// those to the disk and to the load, and uses the others as they are.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
#[allow(
    clippy::struct_excessive_bools,
    reason = "one independent switch for each size"
)]
pub struct Fitted {
    /// The checkpoint distance, while it has its default value. On by default.
    pub checkpoint: bool,
    /// The retention, while it has its default value. On by default.
    pub retention: bool,
    /// The reserve. Off by default.
    pub reserve: bool,
    /// The low watermark. Off by default.
    pub low: bool,
    /// The high watermark. Off by default.
    pub high: bool,
}

impl Default for Fitted {
    fn default() -> Self {
        Self {
            checkpoint: true,
            retention: true,
            reserve: false,
            low: false,
            high: false,
        }
    }
}

impl Fitted {
    /// The reserve and the watermarks for a node that has `capacity_bytes` of disk, and whose files
    /// take `own_bytes`.
    #[must_use]
    pub fn space(self, limits: SpaceOptions, capacity_bytes: u64, own_bytes: u64) -> SpaceOptions {
        let share = |divisor: u64, least: u64| (capacity_bytes / divisor / MIB * MIB).max(least);
        let mut space = limits;
        if self.reserve {
            // It doubles, so that the file seldom changes.
            let for_load = (LEAST_RESERVE_BYTES + own_bytes).next_power_of_two();
            space.reserve_bytes = limits
                .reserve_bytes
                .min(share(16, LEAST_RESERVE_BYTES))
                .min(for_load);
        }
        if self.low {
            space.low_bytes = limits.low_bytes.min(share(128, MIB));
        }
        if self.high {
            space.high_bytes = limits
                .high_bytes
                .min(share(32, 2 * MIB))
                .max(space.low_bytes);
        }
        space
    }
}

/// What a node's disk holds, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Usage {
    /// `u64::MAX` if the file system does not report it.
    pub free: u64,
    pub reserve: u64,
    pub journal: u64,
    pub data: u64,
}

/// The sizes in force, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Sizes {
    pub space: SpaceOptions,
    pub checkpoint_bytes: u64,
    pub retention_bytes: u64,
    /// The largest allocation of a segment.
    pub segment_bytes: u64,
    /// A node is full unless a frame of this size fits. A larger frame is checked by itself.
    pub ordinary_frame_bytes: u64,
    /// Writers wait for checkpoints and purges when less than this is available above the high
    /// mark. 0 if they never do.
    pub margin_bytes: u64,
}

/// The margin holds the batches that a leader has in flight, with their pages and the unused ends
/// of their segments.
const MARGIN_BYTES: u64 = 24 * MIB;
/// With this much free space above the high mark, no load reaches the margin before the sizes are
/// fitted again.
const AMPLE_BYTES: u64 = 1 << 30;

impl Sizes {
    /// The sizes as the options give them.
    pub fn configured(space: SpaceOptions, checkpoint_bytes: u64, retention_bytes: u64) -> Self {
        Self {
            space,
            checkpoint_bytes,
            retention_bytes,
            segment_bytes: u64::MAX,
            ordinary_frame_bytes: u64::MAX,
            margin_bytes: 0,
        }
    }

    /// Fits the configured sizes to a disk.
    pub fn fit(self, fitted: Fitted, usage: Usage) -> Self {
        let own = usage.journal + usage.data;
        let capacity = usage.free.saturating_add(usage.reserve + own);
        let mut space = fitted.space(self.space, capacity, own);
        // The capacity falls when another program fills the disk. That is when the reserve is
        // needed, so it stays.
        space.reserve_bytes = space.reserve_bytes.max(usage.reserve);

        let marks = space.reserve_bytes.saturating_add(space.high_bytes);
        let journal_share = (capacity - usage.data).saturating_sub(marks);
        let mut sizes = Self { space, ..self };
        // A power of two, so that spares still suit when the share changes a little.
        sizes.segment_bytes = 1 << (journal_share / 32).max(1).ilog2();
        sizes.ordinary_frame_bytes = (capacity / 128).max(LEAST_ORDINARY_FRAME_BYTES);
        if fitted.retention {
            sizes.retention_bytes = self.retention_bytes.min(journal_share / 8);
        }
        if fitted.checkpoint {
            let affordable = (journal_share / 12).max(LEAST_CHECKPOINT_BYTES);
            sizes.checkpoint_bytes = self.checkpoint_bytes.min(affordable);
            if usage.free.saturating_sub(space.high_bytes) < AMPLE_BYTES {
                sizes.margin_bytes = MARGIN_BYTES.min(capacity / 8);
            }
        }
        sizes
    }
}
