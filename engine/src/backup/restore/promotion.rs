//! Starts a new timeline in the middle of a log, for the forced promotion of a stand-by.
//!
//! Unlike the fork of a restore, this record is an ordinary frame. Each replica that has nothing
//! after the promoted node's last entry applies it, and needs no new copy.

use calamus_disk::ids::{Term, Timeline, TxnId};

use super::fork::{Promotion, begin_fork, last_skipped, new_timeline};
use crate::engine::Engine;
use crate::journal::Payload;
use crate::replica::seed::StateTracker;
use crate::store::record::Record;
use crate::txn::{Batch, BatchError};

impl Promotion {
    /// The promotion of `engine` in `term`, as far as it has applied its log now.
    #[must_use]
    pub fn of(engine: &Engine, term: Term, ordered_at_micros: u64) -> Promotion {
        let last = engine.log_state().last;
        let applied = engine.applied();
        Promotion {
            term: term.0,
            shared_entries: applied.log_end().next_index().0,
            shared_txn: applied.txn_id.0,
            kept_entries: last.map_or(0, |last| last.index.next().0),
            kept_term: last.unwrap_or_default().term.0,
            ordered_at_micros,
        }
    }
}

impl Engine {
    /// Builds the record that continues the applied state on a new timeline, which `random` names.
    /// It skips the txn ids up to the wall clock, as a restore does. `write` adds further changes.
    /// The caller appends and applies the record.
    ///
    /// # Errors
    /// Those of a batch. Nothing is changed.
    pub fn promotion_record(
        &self,
        promotion: Promotion,
        random: u64,
        wall_micros: u64,
        write: impl FnOnce(&mut Batch) -> Result<(), BatchError>,
    ) -> Result<Payload, BatchError> {
        let before = StateTracker {
            state: self.applied(),
            timeline: self.timeline(),
        };
        let wall_micros = wall_micros.max(before.state.wall_time_micros);
        let mut batch = self.begin_batch()?;
        begin_fork(
            &mut batch,
            &before,
            new_timeline(random),
            Some(promotion),
            wall_micros,
        )?;
        write(&mut batch)?;
        batch.commit_txn();
        batch.skip_txn_ids(last_skipped(before.state.txn_id, wall_micros));
        let staged = batch.seal(wall_micros)?.expect("the batch is not empty");
        self.drop_staged();
        Ok(Payload::new(Record::as_promotion(staged.payload.bytes())))
    }

    /// Whether only promotions lie between `timeline` and this database's, and all have kept
    /// `txn_id`. A reader that has seen no later transaction then continues as if nothing had
    /// happened. The answer is `false` if the forks cannot be read.
    #[must_use]
    pub fn has_kept(&self, timeline: Timeline, txn_id: TxnId) -> bool {
        let forks = self.forks().unwrap_or_default();
        let Some(first) = forks.iter().position(|fork| fork.forked_from == timeline) else {
            return false;
        };
        forks[first..].iter().all(|fork| {
            fork.promotion
                .is_some_and(|promotion| txn_id.0 <= promotion.shared_txn)
        })
    }
}
