//! Checks the order of a watch's messages. Each transaction names its predecessor, which must be
//! the watch's current position, and txn ids must increase.

use calamus_proto::v1::{WatchChange, WatchPosition, WatchProgress, WatchTransaction};

use super::{WatchEvent, WatchedTxn};
use crate::model::position::Position;

/// Describes a message that is out of order.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct OrderViolation(pub(super) String);

/// The position of a watch within its stream.
pub(super) struct Cursor {
    position: Option<Position>,
    /// The parts received so far of an incomplete transaction.
    parts: Option<WatchTransaction>,
}

impl Cursor {
    pub(super) fn at(position: Option<Position>) -> Cursor {
        Cursor {
            position,
            parts: None,
        }
    }

    pub(super) fn position(&self) -> Option<&Position> {
        self.position.as_ref()
    }

    /// The position for error messages: txn 0 if it is unknown.
    pub(super) fn position_or_start(&self) -> Position {
        self.position
            .clone()
            .unwrap_or_else(|| Position::after_txn(0))
    }

    /// Discards an incomplete transaction when its stream ends. The next stream sends it again.
    pub(super) fn discard_parts(&mut self) {
        self.parts = None;
    }

    /// Checks that a new stream starts at the current position, if there is one.
    pub(super) fn begin(&mut self, begun: WatchPosition) -> Result<WatchEvent, OrderViolation> {
        let begun = Position::from(begun);
        if let Some(position) = &self.position
            && position.txn_id != begun.txn_id
        {
            return Err(OrderViolation(format!(
                "it begins after txn {}",
                begun.txn_id
            )));
        }
        self.position = Some(begun.clone());
        Ok(WatchEvent::Began(begun))
    }

    pub(super) fn progress(
        &mut self,
        progress: WatchProgress,
    ) -> Result<WatchEvent, OrderViolation> {
        self.advance(progress.txn_id, true)?;
        Ok(WatchEvent::Progress(
            progress.read_point.unwrap_or_default(),
        ))
    }

    /// Accepts a transaction or a part of one. Returns `None` until the transaction is complete.
    pub(super) fn transaction(
        &mut self,
        part: WatchTransaction,
    ) -> Result<Option<WatchEvent>, OrderViolation> {
        self.check_next(part.follows, part.txn_id)?;
        let more = part.more;
        let whole = match self.parts.take() {
            None => part,
            Some(mut whole) if whole.txn_id == part.txn_id => {
                // Later parts only append tree names, so earlier indexes stay valid.
                whole.trees = part.trees;
                whole.changes.extend(part.changes);
                whole
            }
            Some(whole) => {
                return Err(OrderViolation(format!(
                    "txn {} within txn {}",
                    part.txn_id, whole.txn_id
                )));
            }
        };
        if more {
            self.parts = Some(whole);
            return Ok(None);
        }

        let WatchTransaction {
            txn_id,
            wall_time_micros,
            trees,
            changes,
            ..
        } = whole;
        let named = |change: WatchChange| Some((trees.get(change.tree as usize)?.clone(), change));
        let Some(changes) = changes.into_iter().map(named).collect() else {
            return Err(OrderViolation(
                "a change of a tree without a name".to_owned(),
            ));
        };
        self.advance(txn_id, false)?;
        Ok(Some(WatchEvent::Txn(WatchedTxn {
            txn_id,
            wall_time_micros,
            changes,
        })))
    }

    /// Accepts a transaction from a batch.
    pub(super) fn batched(
        &mut self,
        follows: u64,
        txn: WatchedTxn,
    ) -> Result<WatchEvent, OrderViolation> {
        self.check_next(follows, txn.txn_id)?;
        self.advance(txn.txn_id, false)?;
        Ok(WatchEvent::Txn(txn))
    }

    fn check_next(&self, follows: u64, txn_id: u64) -> Result<(), OrderViolation> {
        let current = self.position.as_ref().map(|position| position.txn_id);
        if current != Some(follows) || txn_id <= follows {
            return Err(OrderViolation(format!("txn {txn_id} after txn {follows}")));
        }
        Ok(())
    }

    /// Moves the position forward. With `may_stay`, `txn_id` may equal the current position.
    fn advance(&mut self, txn_id: u64, may_stay: bool) -> Result<(), OrderViolation> {
        if let Some(part) = &self.parts {
            return Err(OrderViolation(format!(
                "it is at txn {txn_id} within txn {}",
                part.txn_id
            )));
        }
        let may_follow = |current: u64| {
            if may_stay {
                txn_id >= current
            } else {
                txn_id > current
            }
        };
        match &mut self.position {
            Some(position) if may_follow(position.txn_id) => {
                position.txn_id = txn_id;
                Ok(())
            }
            _ => Err(OrderViolation(format!("it is at txn {txn_id} now"))),
        }
    }
}
