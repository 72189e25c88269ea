//! A position in the commit order, and its text form.

use std::fmt;
use std::str::FromStr;

use calamus_proto::v1::WatchPosition;

/// The point just after a transaction, from which a watch can resume. Store it together with the
/// data derived from the changes: it prints as `DATABASE/TIMELINE/TXN`, which `parse` reads back.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Position {
    /// 32 hex digits; empty for the cluster's current database.
    pub database_id: String,
    /// Each restore starts a new timeline. 0 for the cluster's current one.
    pub timeline: u64,
    /// The transaction.
    pub txn_id: u64,
}

impl Position {
    /// The position after this transaction, in the cluster's current database and timeline.
    #[must_use]
    pub fn after_txn(txn_id: u64) -> Position {
        Position {
            database_id: String::new(),
            timeline: 0,
            txn_id,
        }
    }
}

impl From<WatchPosition> for Position {
    fn from(position: WatchPosition) -> Position {
        Position {
            database_id: position.database_id,
            timeline: position.timeline,
            txn_id: position.txn_id,
        }
    }
}

impl From<Position> for WatchPosition {
    fn from(position: Position) -> WatchPosition {
        WatchPosition {
            database_id: position.database_id,
            timeline: position.timeline,
            txn_id: position.txn_id,
        }
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.database_id, self.timeline, self.txn_id)
    }
}

impl FromStr for Position {
    type Err = PositionError;

    fn from_str(text: &str) -> Result<Position, PositionError> {
        let parts: Vec<&str> = text.trim().split('/').collect();
        let [database_id, timeline, txn_id] = parts[..] else {
            return Err(PositionError);
        };
        let is_hex = database_id.bytes().all(|byte| byte.is_ascii_hexdigit());
        let has_valid_length = matches!(database_id.len(), 0 | 32);
        if !is_hex || !has_valid_length {
            return Err(PositionError);
        }

        Ok(Position {
            database_id: database_id.to_owned(),
            timeline: timeline.parse().map_err(|_| PositionError)?,
            txn_id: txn_id.parse().map_err(|_| PositionError)?,
        })
    }
}

/// A malformed position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("it is not DATABASE/TIMELINE/TXN: 32 hex digits, and two numbers")]
pub struct PositionError;
