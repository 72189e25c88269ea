//! The journal: a sequence of frames on disk, which is also the Raft log.
//!
//! # Contract
//!
//! - Frames are stored in log order. A frame's chain value covers the whole history before it.
//! - [`Journal::append`] only queues. Queued frames are readable at once, from memory.
//! - The writer stores all queued frames as one *group*, with one positioned write and one sync.
//!   Callbacks run after the sync, in queue order. Starting a new segment also costs a rename, a
//!   directory sync and a sync of the high-water mark.
//! - A truncation ([`Journal::cut_after`]) is durable before its callback runs. Truncated frames
//!   never reappear.
//! - Only segments below the purge point are recycled.
//! - A write that fails for lack of space, file handles or memory is retried (see
//!   [`crate::space`]).
//! - Any other failed write, and every failed sync, stops the journal. All pending callbacks
//!   receive the error.
//!
//! Items that the crate root does not re-export are for tools and tests, and are [not
//! stable](crate#what-is-stable).
//!
//! | file | job |
//! | --- | --- |
//! | `format` | the bytes of frames, group blocks and segment headers |
//! | `handle` | [`Journal`], the interface |
//! | `state` | the queue, the frame index and the cache, under one lock |
//! | `index`, `cache` | where each retained frame is; the newest frames |
//! | `writer` | drains the queue: writes, syncs, runs callbacks |
//! | `queued` | does the same for small groups on a thread that must not wait |
//! | `shared` | the locks and wake-ups that handles and tasks share |
//! | `spare` | prepares and recycles segment files |
//! | `allocation` | how much of a segment takes space on the disk |
//! | `tasks` | runs the writer and the spares in the background |
//! | `shrink` | returns the unused space of a closed journal |
//! | `reader` | reads frames by index, and waits for new ones |
//! | `open`, `walk`, `window` | create a journal, or find its end after a crash |
//! | `high_water` | the witness outside the segments |
//! | `scrub`, `rebuild` | find and repair damage in an open journal |
//! | `survey` | read-only access for tools |
//!
//! An append passes through the first five.
//!
//! # On disk
//!
//! The journal is a run of consecutively numbered segments of equal length. A segment is a header
//! followed by groups, and its unused end may be a hole. A group is a 64-byte block followed by its
//! frames. A block lies within one sector, so it is written atomically. The pair (epoch, number)
//! increases from block to block.
//!
//! Every block *attests* a position: everything before that position was durable when the block was
//! written. Three kinds of block have no frames:
//! - An *end block* follows each group and each truncation, in the same write. The next group
//!   overwrites it. So the end of a journal is written down, and is never inferred from zeros.
//! - An *attest block* goes into the segment header when the journal is idle, and is not synced. In
//!   some cases another replaces the end block, which is stored as the same kind: see `writer`.
//! - A *truncation block* overwrites the bytes after the last retained frame, and raises the epoch.
//!
//! # Finding the end
//!
//! Opening walks the journal from its first segment, for as long as one of these rules holds:
//!
//! | next item | accepted if |
//! | --- | --- |
//! | group | its block has its own position, the current epoch, the next number and the next index; and its frame headers lead to the chain value in the block, or to a truncation block |
//! | frame | its checksums, index, term and chain value match |
//! | truncation block, in place of a group or frame | it has a higher epoch and number, and the chain value of the previous frame |
//! | segment | its header has the next segment number, the next group number, the current epoch, and the log id and chain value reached so far |
//!
//! A next segment of the wrong length, or with a header that is neither valid nor zeros, is damage.
//!
//! When the walk stops at position `p`, it searches the rest of the journal, including segment
//! headers, for a *witness*. A witness is a block that has its own position, at least the current
//! epoch and a higher number, and that attests more than `p`.
//! The high-water mark is a witness too. The first matching row applies:
//!
//! | found | `p` is |
//! | --- | --- |
//! | a witness | **damage** |
//! | an end block at `p`, and no block of a later write | the **end** |
//! | no high-water mark of this epoch, as in an earlier release, and no block of a later write | the **end** |
//! | the end block of a later write, and no block after it | an **uncertain end**: the frames before that block may be lost |
//! | anything else | an **uncertain end**: any number of frames may be lost |
//!
//! - At damage, opening writes nothing, and appends are rejected until the caller truncates.
//! - At an uncertain end, the rest is an unfinished group, or one that was damaged before anything
//!   attested it. Only other nodes can tell which, so the engine remembers it beside its vote. If
//!   all frame headers of the group are intact, the frames before the first bad payload are kept,
//!   because the leader did send them. Otherwise the whole group is discarded.
//! - At either end, opening rewrites and syncs everything from the last attested position to the
//!   end. Finally it always writes and syncs a truncation block there.
//!
//! # Crash by crash
//!
//! - *While writing a group.* Any subset of its sectors may be on disk. Its block attests only
//!   earlier groups, and the next group starts after the sync, so no witness exists. Its frames are
//!   kept or discarded as above. None of its callbacks has run.
//! - *While writing a group over truncated frames.* If only the new block reaches the disk, it may
//!   be followed by a truncated frame with the right index, length and history. Frames are
//!   identical on all nodes, so they cannot name the local write they belong to. But the block
//!   names the chain value of its last frame, and if that matches, so do all earlier frames. (The
//!   block stores 32 bits of it, so this rare case is missed once in four billion times.)
//! - *While writing the first group of a segment.* The file already has its durable name, and
//!   header and group are one write. Without the header, the segment is rejected and recycled. With
//!   the header and a torn group, the walk stops at the start of the segment. Either way the
//!   truncation block goes into the previous segment, which makes the header's epoch obsolete.
//! - *While writing an attest block.* Finding the end does not need this block; it only
//!   distinguishes damage from an unfinished group. The next group attests the same position.
//! - *While writing a truncation block.* The write is atomic. If it is lost, the old bytes are
//!   intact and the callback has not run. Nothing is appended before it is durable. An end block in
//!   the next sector is written after the sync, and a crash in between leaves no mark of
//!   the new epoch.
//! - *After a truncation, before the later segments are recycled.* Their headers and blocks have a
//!   lower epoch, so they are neither accepted nor witnesses. Opening removes these segments. Stale
//!   bytes in the truncated segment stay invalid for the same reason.
//! - *A restart, followed by a power cut.* Opening may read bytes that are only in the page cache.
//!   A sync would cover dirty pages, but after a failed sync the kernel marks them clean and never
//!   writes them. Only the last group can be affected, because its block attests that the previous
//!   sync succeeded. So opening rewrites that group, with the segment header if it is the segment's
//!   first. It syncs the group *before* writing the truncation block that attests it. If both
//!   shared a sync and that failed too, the next opening would trust the block.
//! - *While opening.* The rewrite is the same as writing a group. If the truncation block is lost,
//!   the next opening finds the same state. Otherwise it truncates at the same position again, with
//!   a higher epoch. So a torn group is never continued, and its remains never have the current
//!   epoch.
//! - *While purging.* Segments are removed one at a time, oldest first, each durably, so their
//!   numbers have no gap. A recycled file becomes a spare once its new name is durable. Its old
//!   blocks are invalid because their positions no longer match.
//! - *After an acknowledged sync.* Any later block attests the acknowledged frames, so their loss
//!   is reported as damage. Until then, their loss leaves an uncertain end, because the group has
//!   overwritten the previous end block. One fault goes unnoticed: the disk loses the last writes
//!   whole, returns the bytes that it had before, and the high-water mark is as old.
//!
//! # Payloads that look like blocks
//!
//! A client can store bytes that look like a block with the right position, epoch and number. The
//! walk skips the payloads of live frames, but the payload of a truncated frame may end up where a
//! block is expected. The walk does not accept such a forgery: a group needs headers that continue
//! the chain, and a truncation needs half of the previous chain value, which no client knows. A
//! forgery cannot exhaust epochs or numbers either, because blocks that are too far ahead are
//! ignored. It can make them jump, so a truncation block may be any distance ahead. It can be a
//! false witness if it lies after the end, or in a torn group whose own block is missing.

mod allocation;
mod cache;
pub mod format;
mod handle;
mod high_water;
mod index;
mod open;
mod queued;
mod reader;
mod rebuild;
mod scrub;
mod shared;
mod shrink;
mod spare;
mod state;
mod survey;
mod tasks;
mod walk;
mod window;
mod writer;

#[cfg(test)]
pub(crate) mod allocation_test;
#[cfg(test)]
mod attest_test;
#[cfg(test)]
mod bad_sector_test;
#[cfg(test)]
mod crash_test;
#[cfg(test)]
mod damage_test;
#[cfg(test)]
mod disk_full_test;
#[cfg(test)]
mod end_test;
#[cfg(test)]
mod format_test;
#[cfg(test)]
mod frame_test;
#[cfg(test)]
mod journal_test;
#[cfg(test)]
mod model_test;
#[cfg(test)]
mod open_test;
#[cfg(test)]
mod queued_test;
#[cfg(test)]
mod rig_test;
#[cfg(test)]
mod scrub_test;
#[cfg(test)]
mod sizes_test;
#[cfg(test)]
mod spare_test;
#[cfg(test)]
mod stall_test;
#[cfg(test)]
mod stop_test;
#[cfg(test)]
mod survey_test;
#[cfg(test)]
mod walk_test;
#[cfg(test)]
mod window_test;

use calamus_disk::FailPoints;

pub use format::{
    CHAIN_START, FRAME_ALIGNMENT_BYTES, FRAME_HEADER_BYTES, Frame, FrameError, FrameHeader,
    FrameKind, LogEnd, MAX_PAYLOAD_BYTES, Payload, frame_bytes,
};
pub(crate) use handle::Drainer;
pub use handle::Journal;
pub use open::Scan;
pub(crate) use reader::{ReadFrom, WaitOutcome};
pub(crate) use scrub::BadPart;
pub(crate) use state::completion;
pub use state::{Done, InOrder, JournalStats};
pub use survey::{FrameInfo, SegmentInfo, SpareInfo, Survey, frame_hash, frames, inspect, survey};
pub use walk::{JournalDamage, UncertainEnd};

/// Which threads do the journal's work.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub enum JournalMode {
    /// Background threads write, and prepare spare segments. A caller of [`Journal::sync`] drains
    /// the queue itself if none of them is writing.
    #[default]
    Threaded,
    /// The calling thread, before the call returns. For deterministic tests. The end is attested
    /// only on closing and by [`Journal::attest`].
    Inline,
}

/// Sizes and mode; [`EngineOptions`](crate::EngineOptions) shows how to set them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct JournalOptions {
    /// The segment size: a multiple of 512, at least 64 KiB. An existing journal keeps the size it
    /// was created with.
    pub segment_bytes: u64,
    /// The disk space of a new journal's first segment, in bytes. Later segments double up to
    /// `segment_bytes`, as far as the disk can afford them. It is rounded up to a multiple of
    /// 64 KiB.
    pub first_segment_bytes: u64,
    /// The maximum size of a group. A larger frame is written alone.
    pub max_group_bytes: usize,
    /// The size of the cache of recent frames. Frames that are not yet durable stay in memory
    /// regardless.
    pub cache_bytes: usize,
    /// Which threads do the work.
    pub mode: JournalMode,
    pub(crate) fail_points: FailPoints,
}

impl Default for JournalOptions {
    fn default() -> Self {
        Self {
            segment_bytes: 64 << 20,
            first_segment_bytes: 2 << 20,
            max_group_bytes: 8 << 20,
            cache_bytes: 32 << 20,
            mode: JournalMode::Threaded,
            fail_points: FailPoints::default(),
        }
    }
}

impl JournalOptions {
    /// `first_segment_bytes`, made valid.
    fn first_allocation_bytes(&self) -> u64 {
        self.first_segment_bytes
            .clamp(1, format::MAX_SEGMENT_BYTES)
            .next_multiple_of(format::MIN_SEGMENT_BYTES)
    }
}

#[doc(hidden)]
#[allow(deprecated)]
pub use format::LogStart;

#[doc(hidden)]
#[deprecated(note = "use `JournalDamage`")]
pub type Damage = JournalDamage;

#[doc(hidden)]
#[deprecated(note = "use `journal::format`")]
pub mod frame {
    pub use super::format::{
        CHAIN_START, FRAME_ALIGNMENT_BYTES, FRAME_HEADER_BYTES, Frame, FrameError, FrameHeader,
        FrameKind, MAX_PAYLOAD_BYTES, Payload, frame_bytes,
    };
}

#[doc(hidden)]
#[deprecated(note = "use `journal::format`")]
pub mod group {
    pub use super::format::{GROUP_BLOCK_BYTES, GroupBlock, GroupKind, chain_low};
}

#[doc(hidden)]
#[deprecated(note = "use `journal::format`")]
pub mod segment {
    pub use super::format::SegmentHeader;
}
