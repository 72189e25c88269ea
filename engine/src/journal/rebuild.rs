//! Rebuilds damaged group blocks and segment headers from the frame index.
//!
//! Blocks are local, so no other node can supply them. The index provides most fields: the frames,
//! their end and the last chain value. A rebuilt block attests its own position, because everything
//! before it is durable by now. Its number and epoch come from the neighbouring blocks:
//! - A gap between two frames holds a group block. A truncation block ([`GroupKind::Cut`]) precedes
//!   it if the journal was truncated or reopened there.
//! - A group block has the epoch of the previous block and the next number, even after a truncation
//!   block.
//!
//! So one intact block determines its neighbours, but not across the epoch change of a truncation.
//! If the neighbours are missing or disagree, nothing is rebuilt. A segment header takes number and
//! epoch from its first group, unless a truncation block comes first. The first segment of a
//! journal starts with group 1.
//!
//! The writer stores a rebuilt block with one atomic sector write. A crash before that leaves the
//! damage as it was.

use calamus_disk::ids::LogIndex;

use crate::journal::format::{FIRST_SEGMENT, GroupBlock, GroupKind, SegmentHeader, chain_low};
use crate::journal::state::JournalState;

/// The number and the epoch of a block.
pub(super) type BlockId = (u64, u64);

/// A unit between frames that must hold a block.
pub(super) struct Unit {
    /// The byte offset in the segment.
    pub offset: u64,
    /// The following frame, as an index into the scrubbed run.
    pub next_frame: usize,
    /// The expected kind.
    pub kind: GroupKind,
    /// The block found there, if it is valid.
    pub block: Option<GroupBlock>,
}

/// Infers the id of the block at `units[at]` from its neighbours.
pub(super) fn infer_id(
    units: &[Unit],
    at: usize,
    header: Option<&SegmentHeader>,
) -> Option<BlockId> {
    let before = from_earlier_blocks(units, at, header);
    let after = from_later_blocks(units, at);
    match (before, after) {
        (Some(before), Some(after)) => (before == after).then_some(before),
        (before, after) => before.or(after),
    }
}

fn from_earlier_blocks(
    units: &[Unit],
    at: usize,
    header: Option<&SegmentHeader>,
) -> Option<BlockId> {
    for (distance, unit) in (0..).zip(units[..=at].iter().rev()) {
        if let Some(block) = &unit.block {
            return Some((block.number + distance, block.epoch));
        }
        if unit.kind == GroupKind::Cut {
            return None;
        }
    }
    header.map(|header| (header.first_group + at as u64, header.epoch))
}

fn from_later_blocks(units: &[Unit], at: usize) -> Option<BlockId> {
    for (distance, unit) in (0..).zip(&units[at..]) {
        if distance > 0 && unit.kind == GroupKind::Cut {
            return None;
        }
        if let Some(block) = &unit.block {
            return Some((block.number.checked_sub(distance)?, block.epoch));
        }
    }
    None
}

/// Infers the id that a segment header holds, from the first blocks of the segment.
pub(super) fn infer_first_id(segment: u64, units: &[Unit]) -> Option<BlockId> {
    let first = units.first()?;
    if first.kind != GroupKind::Append {
        return (segment == FIRST_SEGMENT).then_some((1, 0));
    }
    match &first.block {
        Some(block) => Some((block.number, block.epoch)),
        None => infer_id(units, 0, None),
    }
}

/// Rebuilds the block at segment offset `offset`, which precedes the frame `next`.
pub(super) fn block(
    state: &JournalState,
    kind: GroupKind,
    offset: u64,
    next: LogIndex,
    id: BlockId,
) -> Option<GroupBlock> {
    let (segment, _) = state.geometry.place(state.index.get(next)?.position);
    let position = state.geometry.position(segment, offset);
    let before = state.index.end_before(next)?;
    let mut block = GroupBlock::new(kind, id, position, before);
    if kind == GroupKind::Append {
        // The group extends to the next gap between frames.
        for index in (next.0..).map(LogIndex) {
            let Some(entry) = state.index.get(index) else {
                break;
            };
            if entry.position != block.end {
                break;
            }
            block.end = entry.end();
            block.frames += 1;
            block.chain_low = chain_low(entry.chain);
        }
    }
    Some(block)
}
