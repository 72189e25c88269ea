//! Deletes selected samples, one step for each page.
//!
//! A page token is the end of the inbox when the delete began, in 8 bytes, and then a [`Position`].
//! Only chunks before that end must be folded first, so writers cannot keep a delete from ending.

use std::ops::Range;

use calamus_proto::v1::{DeleteSamplesRequest, DeleteSamplesResponse};
use calamus_replication::layer::{LayerError, LayerTxn};

use super::SeriesLayer;
use super::step::Step;
use crate::selection::{Found, Position, Selection, bad_page};
use crate::store::block::Block;
use crate::store::{SeriesId, within};
use crate::time::{HOUR_MS, round_down, round_up};

impl SeriesLayer {
    pub(super) fn delete(
        &mut self,
        txn: &mut LayerTxn<'_>,
        request: &DeleteSamplesRequest,
    ) -> Result<DeleteSamplesResponse, LayerError> {
        txn.may_take_long()?;
        let selection = Selection::new(request.selection.as_ref())?;
        let (inbox_end, start) = read_page(&request.page)?;
        self.step(txn, selection.collection, |step| {
            let inbox_end = inbox_end.min(step.collection.inbox_end);
            let mut response = DeleteSamplesResponse::default();
            if let Some(next) = step.delete(&selection, inbox_end, start, &mut response.deleted)? {
                response.next_page = [&inbox_end.to_be_bytes()[..], &next.to_page()]
                    .concat()
                    .into();
            }
            Ok(response)
        })
    }
}

fn read_page(page: &[u8]) -> Result<(u64, Position), LayerError> {
    if page.is_empty() {
        return Ok((u64::MAX, Position::start_of(0)));
    }
    match page.split_first_chunk() {
        Some((inbox_end, position)) if !position.is_empty() => {
            Ok((u64::from_be_bytes(*inbox_end), Position::read(position)?))
        }
        _ => Err(bad_page()),
    }
}

/// The expired samples of an hour go together or not at all, because a sweep may already have
/// reduced them to a rollup.
fn deletable(mut times: Range<i64>, horizon: i64) -> Range<i64> {
    if times.start < horizon {
        times.start = round_up(times.start, HOUR_MS).min(horizon);
    }
    if times.end < horizon {
        times.end = round_down(times.end, HOUR_MS);
    }
    times
}

impl Step<'_, '_> {
    /// Returns where the next step begins.
    fn delete(
        &mut self,
        selection: &Selection<'_>,
        inbox_end: u64,
        start: Position,
        deleted: &mut u64,
    ) -> Result<Option<Position>, LayerError> {
        let selected = deletable(selection.times.clone(), self.collection.horizon.samples_ms);
        if selected.is_empty() {
            return Ok(None);
        }
        let mut from = start.series;
        while !self.is_over() {
            let found =
                selection.next(self.txn.state(), &self.collection, from, &mut self.budget)?;
            let (series, labels) = match found {
                Found::Series(series, labels) => (series, labels),
                Found::NoneBefore(series) => return Ok(Some(Position::start_of(series))),
                Found::End => return Ok(None),
            };
            let mut times = start.rest_of(series, &selected);
            if !self.settle(series, inbox_end)? || !self.delete_rollups(series, &selected)? {
                return Ok(Some(Position {
                    series,
                    time: times.start,
                }));
            }
            while let Some(block) = self.blocks(series).first_in(&times)? {
                *deleted += self.delete_from_block(series, &block, &times)? as u64;
                times.start = block.last + 1;
                if self.is_over() && !times.is_empty() {
                    return Ok(Some(Position {
                        series,
                        time: times.start,
                    }));
                }
            }
            self.remove_if_empty(series, &labels)?;
            from = series + 1;
        }
        Ok(Some(Position::start_of(from)))
    }

    /// Returns the number of deleted samples that had not expired.
    fn delete_from_block(
        &mut self,
        series: SeriesId,
        block: &Block,
        times: &Range<i64>,
    ) -> Result<usize, LayerError> {
        let counted = times.start.max(self.collection.horizon.samples_ms)..times.end;
        if counted.contains(&block.first) && counted.contains(&block.last) {
            self.replace_block(series, block, &[])?;
            return Ok(block.count());
        }
        let mut samples = self.decompress(block)?;
        let count = within(&samples, &counted).len();
        samples.retain(|sample| !times.contains(&sample.time));
        if samples.len() < block.count() {
            self.replace_block(series, block, &samples)?;
        }
        Ok(count)
    }
}
