//! The work in the background: folds the tail into segments, merges them, and removes replaced ones.
//!
//! # Why no search can tell
//!
//! After each transaction, each document is either in the tail, or in one listed segment with its bit set.
//!
//! - A fold takes the oldest documents from the tail, lists their segment and sets their bits, in one
//!   transaction. So the numbers ascend through the segments, and then through the tail.
//! - A merge writes a segment that is not listed. Its last step lists that in place of its inputs.
//! - A document that is deleted during a merge may have a part of its postings in the output. Its bit
//!   hides them, and the output counts it as dead, so that searches look at the bits.
//! - Each step reads its task from the trees, and stores its progress with its work. So a step that is
//!   lost or repeated does no harm, and a new leader continues.
//!
//! # The quota
//!
//! Postings can be larger than their tail, so folds wait while the database is beyond its quota. A merge
//! of several segments begins only if its output fits. It then runs to its end, which frees its inputs.
//!
//! A segment with many dead documents is written again even without space. Nothing else frees their
//! postings, so mere updates would otherwise fill the quota for ever.

use std::ops::Bound::{Included, Unbounded};
use std::time::Duration;

use calamus_replication::layer::{LayerError, LayerTxn, State};

use crate::document::stride;
use crate::kind::TextIndex;
use crate::merge;
use crate::store::tail::Portion;
use crate::store::{self, Agenda, PostingSegment, Record, TAIL, Totals, live};

/// The tail is folded when it has this size or this age.
const DUE_BYTES: u64 = 256 << 10;
const DUE_MS: u64 = 400;
/// One step folds or merges so many bytes.
const STEP_BYTES: u64 = 512 << 10;
/// A fold of many different words ends earlier, after this [work](calamus_indexing::Work).
const FOLD_STEPS: u64 = 700_000;
/// With so many segments, folds wait for the merges.
const CROWDED_SEGMENTS: usize = 48;
/// One step removes so many chunks.
const REMOVED_CHUNKS: usize = 8000;

pub fn is_due(state: &impl State, index: &TextIndex, now: Duration) -> Result<bool, LayerError> {
    let mut agenda = Agenda::load(state, index)?;
    merge::plan(&mut agenda, &PostingSegment::all(state, index)?, |_| true);
    let has_tasks = !agenda.merges.is_empty() || !agenda.retired.is_empty();
    Ok(has_tasks || is_fold_due(&Totals::load(state, index)?, now))
}

fn is_fold_due(totals: &Totals, now: Duration) -> bool {
    // The clock of an earlier leader may be ahead. That at most doubles the wait.
    let age_ms = totals.tail_since_ms.abs_diff(now.as_millis() as u64);
    totals.tail_bytes >= DUE_BYTES || (totals.tail_bytes > 0 && age_ms >= DUE_MS)
}

/// The size of a step that fits the record. Postings can be several times as large as their terms.
pub fn step_bytes(txn: &LayerTxn<'_>) -> u64 {
    (txn.record_limit() as u64 / 16).clamp(1, STEP_BYTES)
}

/// Returns whether there was anything that it could do.
pub fn step(
    txn: &mut LayerTxn<'_>,
    index: &TextIndex,
    step_bytes: u64,
) -> Result<bool, LayerError> {
    txn.may_take_long()?;
    let mut agenda = Agenda::load(txn.state(), index)?;
    if !agenda.retired.is_empty() {
        txn.frees_space();
        remove_retired(txn, index, &mut agenda.retired)?;
        agenda.save(txn, index)?;
        return Ok(true);
    }

    let segments = PostingSegment::all(txn.state(), index)?;
    merge::plan(&mut agenda, &segments, |bytes| {
        txn.check_quota(bytes).is_ok()
    });
    let is_crowded = segments.len() >= CROWDED_SEGMENTS && !agenda.merges.is_empty();
    let totals = Totals::load(txn.state(), index)?;
    let folds = is_fold_due(&totals, txn.now()) && !is_crowded && txn.check_quota(0).is_ok();
    if !folds && agenda.merges.is_empty() {
        return Ok(false);
    }

    // Merges must keep up with the folds. Without a fold, a shorter step lets writers in sooner.
    let merged_bytes = if folds { 2 * step_bytes } else { step_bytes };
    let has_copied = merge::advance(txn, index, &mut agenda, segments, merged_bytes)?;
    if folds {
        agenda.last_segment_id += 1;
        fold(txn, index, totals, agenda.last_segment_id, step_bytes)?;
    }
    // A fold gives up its part of the tail, but a merge needs space until it ends.
    if !has_copied {
        txn.frees_space();
    }
    agenda.save(txn, index)?;
    Ok(true)
}

fn fold(
    txn: &mut LayerTxn<'_>,
    index: &TextIndex,
    mut totals: Totals,
    id: u64,
    step_bytes: u64,
) -> Result<(), LayerError> {
    let portion = Portion::read(&mut store::cursor(txn.state(), index, TAIL)?, step_bytes)?;
    let mut portion = portion.ok_or_else(|| store::damaged("an empty tail has a size"))?;
    let inverted = portion.invert(stride(&index.definition), |_| true, FOLD_STEPS);
    portion.truncate(inverted.documents);
    let last_number = *portion.numbers.last().expect("a portion has a document");
    let mut segment = PostingSegment {
        id,
        last_number,
        live: portion.numbers.len() as u64,
        ..PostingSegment::default()
    };
    segment.append(txn, index, &inverted.chunks)?;
    segment.save(txn, index)?;
    live::insert(txn, index, &portion.numbers)?;

    txn.delete_range(
        &index.part(TAIL),
        Unbounded,
        Included(&last_number.to_be_bytes()),
    )?;
    totals.tail_bytes = totals.tail_bytes.saturating_sub(portion.bytes);
    totals.save(txn, index)
}

fn remove_retired(
    txn: &mut LayerTxn<'_>,
    index: &TextIndex,
    retired: &mut Vec<PostingSegment>,
) -> Result<(), LayerError> {
    let mut allowance = REMOVED_CHUNKS;
    while let Some(segment) = retired.last() {
        let id = segment.id.to_be_bytes();
        let mut last_key = id.to_vec();
        let mut chunks = store::cursor(txn.state(), index, segment.part()?)?;
        let mut at_entry = chunks.seek(&id)?;
        while at_entry && chunks.key().starts_with(&id) && allowance > 0 {
            chunks.key().clone_into(&mut last_key);
            allowance -= 1;
            at_entry = chunks.next()?;
        }
        drop(chunks);
        txn.delete_range(
            &index.part(segment.part()?),
            Included(&id),
            Included(&last_key),
        )?;
        if allowance == 0 {
            break;
        }
        retired.pop();
    }
    Ok(())
}
