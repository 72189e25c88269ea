//! The entries of the log. A change is one entry, or several consecutive *parts*.
//!
//! ```text
//! key of a whole change   position 12
//! key of a part           position 12 | index 1 | number of parts 1
//! ```
//!
//! The engine gives a value of over 2 KiB pages of its own, so a change of 4 KiB would leave half a
//! page empty. Parts stay in the leaves, which fill up because the log grows at its end.
//!
//! # Why a reader never gets half a change
//!
//! One transaction writes all parts of a change. A sweep cuts the log before a position, which sorts
//! before all of its parts. So no crash and no failover separates them. Only a salvage can lose some.
//! The keys show that, and the change then counts as lost, like any other entry of a lost leaf.

use calamus_engine::Cursor;
use calamus_engine::tree::btree::PageSource;
use calamus_replication::layer::{LayerError, LayerTxn};

use super::delta::{self, Stored};
use super::{Change, LOG, Position, State};

/// Eight parts fill a leaf, with their keys and the engine's headers.
pub(super) const PART_BYTES: usize = 990;
/// A longer change fills its own pages well enough.
pub(super) const MAX_PARTS: usize = 64;
pub(super) const PART_KEY_BYTES: usize = Position::BYTES + 2;

/// Adds a change in the smallest form that the state's format allows.
pub(crate) fn append(
    txn: &mut LayerTxn<'_>,
    state: &State,
    change: &Change,
) -> Result<(), LayerError> {
    let delta = if state.has_deltas() {
        delta::encode(change)
    } else {
        None
    };
    let bytes = delta.unwrap_or_else(|| change.encode());
    let parts = bytes.chunks(PART_BYTES);
    if !state.has_parts() || !(2..=MAX_PARTS).contains(&parts.len()) {
        return txn.put(LOG, &change.at.encode(), &bytes);
    }
    let count = parts.len() as u8;
    for (index, part) in (0..count).zip(parts) {
        txn.put(LOG, &part_key(change.at, index, count), part)?;
    }
    Ok(())
}

fn part_key(at: Position, index: u8, count: u8) -> [u8; PART_KEY_BYTES] {
    let mut key = [0; PART_KEY_BYTES];
    key[..Position::BYTES].copy_from_slice(&at.encode());
    key[Position::BYTES..].copy_from_slice(&[index, count]);
    key
}

/// The position of the change that an entry belongs to.
pub(crate) fn position_of(key: &[u8]) -> Result<Position, LayerError> {
    let (at, _) = decode_key(key)?;
    Ok(at)
}

/// Returns the position of an entry's change, and the number of entries that the change has.
fn decode_key(key: &[u8]) -> Result<(Position, usize), LayerError> {
    match key.split_at_checked(Position::BYTES) {
        Some((at, &[_, count])) => Ok((Position::decode(at)?, count.into())),
        _ => Ok((Position::decode(key)?, 1)),
    }
}

/// Reads the first change from a position on.
pub(super) fn seek(
    log: &mut Cursor<'_, impl PageSource>,
    from: Position,
) -> Result<Option<Stored>, LayerError> {
    let found = log.seek(&from.encode())?;
    if found { read(log) } else { Ok(None) }
}

/// Reads the change after the one that the cursor has read last.
pub(super) fn next(log: &mut Cursor<'_, impl PageSource>) -> Result<Option<Stored>, LayerError> {
    let found = log.next()?;
    if found { read(log) } else { Ok(None) }
}

/// Reads the first complete change from the cursor's entry on, and stops at its last part.
fn read(log: &mut Cursor<'_, impl PageSource>) -> Result<Option<Stored>, LayerError> {
    'changes: loop {
        let (at, count) = decode_key(log.key())?;
        let later_bytes = count.saturating_sub(1) * PART_BYTES;
        let mut bytes = Vec::with_capacity(log.value().len() + later_bytes);
        log.value().copy_to(&mut bytes)?;
        for _ in 1..count {
            let found = log.next()?;
            if !found {
                return Ok(None);
            }
            if position_of(log.key())? != at {
                continue 'changes;
            }
            log.value().copy_to(&mut bytes)?;
        }
        return Stored::decode(at, bytes.into()).map(Some);
    }
}

#[cfg(test)]
mod tests {
    use std::ops::ControlFlow;

    use calamus_engine::Database;

    use super::*;
    use crate::store::{Budget, STATE, View};

    /// The deletes of `k` with the value "wren", in three parts each. Stored data must stay readable,
    /// so these bytes never change.
    const PARTS: [&[u8]; 3] = [b"\x01\0\x01\0\0\0\0kwr", b"en", &[0; 36]];
    const STATE_OF_FORMAT_3: &[u8] = b"\x08\x03\x10\x01";

    fn stored_key(revision: u8, index: u8) -> [u8; 14] {
        [0, 0, 0, 0, 0, 0, 0, revision, 0, 0, 0, 0, index, 3]
    }

    #[test]
    fn stored_parts_are_joined_and_a_change_that_lacks_one_is_lost() {
        assert_eq!(part_key(Position::start_of(5), 1, 3), stored_key(5, 1));
        let temp = tempfile::tempdir().unwrap();
        let database = Database::open(temp.path()).unwrap();
        let filled = database.write(|txn| {
            txn.create_tree(STATE)?;
            txn.put(STATE, b"state", STATE_OF_FORMAT_3)?;
            txn.create_tree(LOG)?;
            for revision in 2..=8 {
                for (index, part) in (0..).zip(PARTS) {
                    txn.put(LOG, &stored_key(revision, index), part)?;
                }
            }
            for (revision, index) in [(3, 2), (4, 0), (6, 1), (8, 2)] {
                txn.delete(LOG, &stored_key(revision, index))?;
            }
            Ok(())
        });
        filled.unwrap();

        let snapshot = database.read();
        let state = State::read(&snapshot).unwrap();
        assert!(state.has_deltas() && state.has_parts());
        assert_eq!(state.revision, 8);
        let mut revisions = Vec::new();
        let collect = |change: Change| {
            assert_eq!(change.key, "k");
            assert_eq!(change.previous.unwrap().value, "wren");
            revisions.push(change.at.revision);
            Ok(ControlFlow::Continue(()))
        };
        let budget = Budget::unlimited();
        let view = View::new(&snapshot, 8, &[], &budget);
        view.changes(Position::default(), |_| true, collect)
            .unwrap();
        assert_eq!(revisions, [2, 5, 7]);

        // A later change must not take the place of a lost one.
        for lost in [3, 8] {
            let found = view.change_at(Position::start_of(lost));
            let why = found.map(drop).unwrap_err().to_string();
            let expected = format!("it lacks a change of revision {lost}");
            assert!(why.contains(&expected), "{why}");
        }
    }

    #[test]
    fn a_key_of_another_length_is_unreadable() {
        for length in [0, 11, 13, 15] {
            let why = position_of(&vec![0; length]).unwrap_err();
            assert!(why.to_string().contains("not 12 bytes long"), "{why}");
        }
    }
}
