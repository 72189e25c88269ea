//! Deletes selected samples, one step for each page.
//!
//! A page token is the end of the inbox when the delete began, in 8 bytes, and then a [`Position`].
//! Only chunks before that end must be folded first, so writers cannot keep a delete from ending.
//!
//! The node that takes the call compiles and matches the selector, and the leader gets only the ids
//! of the [`Chosen`] series. So no pattern holds up the writers. That node reads a linearizable
//! snapshot, which has every series that was written before the call. Labels never change, and no id
//! is used twice, so the ids are still right when the leader gets them.

use std::ops::Range;

use calamus_proto::v1::{DeleteSamplesRequest, DeleteSamplesResponse};
use calamus_replication::layer::{LayerError, LayerTxn, State};
use prost::Message;

use super::SeriesLayer;
use super::step::Step;
use crate::budget::{Budget, cost};
use crate::pattern::Dialect;
use crate::selection::{Found, Position, Selection, bad_page, with_times};
use crate::store::block::Block;
use crate::store::collection::{Collection, Tree};
use crate::store::{SeriesId, within};
use crate::time::{HOUR_MS, round_down, round_up};

/// More than one step can delete from.
const MAX_CHOSEN_SERIES: usize = 1_024;

/// The selected series of one page.
#[derive(Clone, Message)]
pub struct Chosen {
    /// 0 if the collection is missing.
    #[prost(uint64, tag = "1")]
    collection_id: u64,
    #[prost(uint64, repeated, tag = "2")]
    series: Vec<SeriesId>,
    /// Where the search continues, unless it has ended.
    #[prost(uint64, optional, tag = "3")]
    next_series: Option<SeriesId>,
}

impl Chosen {
    pub fn find(
        state: &impl State,
        selection: &mut Selection<'_>,
        page: &[u8],
        mut budget: Budget,
    ) -> Result<Chosen, LayerError> {
        let (_, start) = read_page(page)?;
        let mut chosen = Chosen::default();
        let Some(collection) = Collection::find(state, selection.collection)? else {
            return Ok(chosen);
        };
        chosen.collection_id = collection.id;
        let mut from = start.series;
        loop {
            match selection.next(state, &collection, from, &mut budget)? {
                Found::Series(series, _) => {
                    chosen.series.push(series);
                    from = series + 1;
                }
                Found::NoneBefore(series) => from = series,
                Found::End => return Ok(chosen),
            }
            if budget.is_spent() || chosen.series.len() == MAX_CHOSEN_SERIES {
                chosen.next_series = Some(from);
                return Ok(chosen);
            }
        }
    }

    /// Whether neither this page nor a later one has a series.
    pub fn is_nothing(&self) -> bool {
        self.series.is_empty() && self.next_series.is_none()
    }
}

impl SeriesLayer {
    pub(super) fn delete(
        &mut self,
        txn: &mut LayerTxn<'_>,
        request: &DeleteSamplesRequest,
        chosen: Option<Chosen>,
    ) -> Result<DeleteSamplesResponse, LayerError> {
        txn.may_take_long()?;
        let (given, times) = with_times(request.selection.as_ref())?;
        let chosen = match chosen {
            Some(chosen) => chosen,
            // A member of 0.1 has taken the call.
            None => {
                let mut selection = Selection::new(Some(given), Dialect::Rust)?;
                Chosen::find(txn.state(), &mut selection, &request.page, self.step_budget)?
            }
        };
        let (inbox_end, start) = read_page(&request.page)?;
        self.step(txn, &given.collection, |step| {
            let inbox_end = inbox_end.min(step.collection.inbox_end);
            let mut response = DeleteSamplesResponse::default();
            if let Some(next) =
                step.delete(&chosen, times, inbox_end, start, &mut response.deleted)?
            {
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
        chosen: &Chosen,
        times: Range<i64>,
        inbox_end: u64,
        start: Position,
        deleted: &mut u64,
    ) -> Result<Option<Position>, LayerError> {
        let selected = deletable(times, self.collection.stored_horizon().samples_ms);
        if selected.is_empty() || chosen.collection_id != self.collection.id {
            return Ok(None);
        }
        let all_series = self.collection.tree(Tree::Labels);
        for &series in &chosen.series {
            if self.is_over() {
                return Ok(Some(Position::start_of(series)));
            }
            self.budget.spend(cost::READ);
            let Some(labels) = self.txn.state().value(&all_series, &series.to_be_bytes())? else {
                continue;
            };
            self.budget.spend_on_bytes(labels.len() as u64);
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
        }
        Ok(chosen.next_series.map(Position::start_of))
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
