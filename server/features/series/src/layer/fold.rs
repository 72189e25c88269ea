//! Folds the hot chunks of one group into the blocks of its series.

use calamus_replication::layer::LayerError;
use prost::Message;

use super::step::Step;
use crate::budget::cost;
use crate::selection::Position;
use crate::store::block::Block;
use crate::store::collection::Tree;
use crate::store::unfolded::{Fold, GroupSamples, SeriesGroup, series_of};
use crate::store::{Sample, SeriesId, keep_last_writes, pair_key, split_at_time, within};
use crate::time::ALL_TIMES;

/// One unit folds at most so many samples. They fit any record, even if they do not compress.
const UNIT_SAMPLES: usize = 1_024;

impl Step<'_, '_> {
    /// Whether the group has a fold under way, or hot chunks with a sequence below `end_sequence`.
    pub fn needs_fold(&mut self, group: u64, end_sequence: u64) -> Result<bool, LayerError> {
        self.budget.spend(2 * cost::READ);
        let groups = self.collection.tree(Tree::Groups);
        if SeriesGroup::find(self.txn.state(), &groups, group)?
            .fold
            .is_some()
        {
            return Ok(true);
        }
        let Some(mut hot) = self.txn.cursor(&self.collection.tree(Tree::Hot))? else {
            return Ok(false);
        };
        Ok(hot.seek(&pair_key(group, 0))? && hot.key() < &pair_key(group, end_sequence)[..])
    }

    /// Begins or continues the fold of a group, until it is done or the step is over.
    pub fn fold(&mut self, group: u64) -> Result<(), LayerError> {
        let hot = self.collection.tree(Tree::Hot);
        let groups = self.collection.tree(Tree::Groups);
        let mut record = SeriesGroup::find(self.txn.state(), &groups, group)?;
        let fold = record.fold.take().unwrap_or(Fold {
            end_sequence: self.collection.inbox_start,
            series: series_of(group).start,
            time: ALL_TIMES.start,
        });
        let mut samples = GroupSamples::new(ALL_TIMES);
        samples.add_hot(self.txn.state(), &hot, group, fold.end_sequence)?;
        self.budget.spend_on_bytes(samples.bytes);

        record.fold = self.continue_fold(group, fold, &mut samples)?;
        if record.fold.is_none() {
            self.delete_keys(&hot, pair_key(group, 0)..pair_key(group, fold.end_sequence))?;
            record.hot_bytes = record.hot_bytes.saturating_sub(samples.bytes);
            let collection = &mut self.collection;
            collection.unfolded_samples = collection.unfolded_samples.saturating_sub(samples.count);
            collection.full_groups.retain(|full| *full != group);
            if record.hot_bytes == 0 {
                return self.txn.delete(&groups, &group.to_be_bytes()).map(drop);
            }
        }
        self.txn
            .put(&groups, &group.to_be_bytes(), &record.encode_to_vec())
    }

    /// Returns what is left to do, if the step is over first.
    fn continue_fold(
        &mut self,
        group: u64,
        fold: Fold,
        samples: &mut GroupSamples,
    ) -> Result<Option<Fold>, LayerError> {
        let start = Position {
            series: fold.series,
            time: fold.time,
        };
        for series in start.series..series_of(group).end {
            let all = samples.take(series);
            let mut rest = within(&all, &start.rest_of(series, &ALL_TIMES));
            while !rest.is_empty() {
                let unit = &rest[..rest.len().min(UNIT_SAMPLES)];
                let count = self.fold_into_one_block(series, unit)?;
                if self.is_over() {
                    let time = unit[count - 1].time + 1;
                    return Ok(Some(Fold {
                        series,
                        time,
                        ..fold
                    }));
                }
                rest = &rest[count..];
            }
        }
        Ok(None)
    }

    /// Folds the first sample, and those that belong to the same block. Returns their number.
    fn fold_into_one_block(
        &mut self,
        series: SeriesId,
        samples: &[Sample],
    ) -> Result<usize, LayerError> {
        let first = samples[0].time;
        let blocks = self.blocks(series);
        let previous = blocks.up_to(first)?;
        let next = blocks.after(first)?;
        let end = next.as_ref().map_or(ALL_TIMES.end, |block| block.first);
        let (new, _) = split_at_time(samples, end);

        let target = match (&previous, &next) {
            (Some(block), _) if first <= block.last || block.has_space() => block,
            (_, Some(block)) if block.has_space() => block,
            _ => {
                self.put_blocks(series, Block::pack(new, previous.as_ref()))?;
                return Ok(new.len());
            }
        };
        let mut merged = self.decompress(target)?;
        merged.extend_from_slice(new);
        keep_last_writes(&mut merged);
        self.replace_block(series, target, &merged)?;
        Ok(new.len())
    }
}
