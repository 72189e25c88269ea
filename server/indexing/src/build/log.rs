//! The log by which the hook tells a run about changes to its entries.
//!
//! Its tree has a [`Change`] under each number from 1, in 8 bytes, big endian. So all writers append
//! to one page. Each step takes all changes. An empty value under 0 keeps that page in use until the run
//! ends, because a new page would go into the journal in full.

use std::ops::Bound;

use bytes::Bytes;
use calamus_engine::replica::FailPoints;
use calamus_replication::layer::{LayerError, LayerTxn};
use prost::Message;

use super::run::Change;
use crate::{Index, Kind};

/// A step reads or frees at most so many pages of the log.
const STEP_PAGES: u64 = 1000;
const PLACEHOLDER: &[u8] = &[0; 8];

/// How a kind with a [sorted](crate::Build::Sorted) build changes its home.
impl<K: Kind> Index<K> {
    /// Adds an entry of the document with this key.
    pub fn put_entry(
        &self,
        txn: &mut LayerTxn<'_>,
        key: &[u8],
        entry: &[u8],
        value: &[u8],
    ) -> Result<(), LayerError> {
        if self.is_pending(key, entry) {
            return append(txn, &self.log_tree(), entry, Some(value));
        }
        txn.put(self.home(), entry, value)
    }

    /// Removes an entry of the document with this key.
    pub fn delete_entry(
        &self,
        txn: &mut LayerTxn<'_>,
        key: &[u8],
        entry: &[u8],
    ) -> Result<(), LayerError> {
        let is_broken = FailPoints::from_environment().is_set("index.delete_not_logged");
        if self.is_pending(key, entry) && !is_broken {
            append(txn, &self.log_tree(), entry, None)?;
        }
        // After a lost run, the home may have a pending entry too.
        txn.delete(self.home(), entry)?;
        Ok(())
    }

    fn is_pending(&self, key: &[u8], entry: &[u8]) -> bool {
        let Some(run) = &self.stored.run else {
            return false;
        };
        (&run.start[..]..&run.end[..]).contains(&key) && entry > &run.position[..]
    }
}

fn append(
    txn: &mut LayerTxn<'_>,
    log: &str,
    entry: &[u8],
    value: Option<&[u8]>,
) -> Result<(), LayerError> {
    let mut number = txn.tree_info(log)?.map_or(0, |tree| tree.entries);
    if number == 0 {
        txn.put(log, PLACEHOLDER, &[])?;
        number = 1;
    }
    let change = Change {
        key: Bytes::copy_from_slice(entry),
        value: value.map(Bytes::copy_from_slice),
    };
    txn.put(log, &number.to_be_bytes(), &change.encode_to_vec())
}

pub fn fits_a_step(txn: &LayerTxn<'_>, log: &str) -> Result<bool, LayerError> {
    Ok(txn
        .tree_info(log)?
        .is_none_or(|tree| tree.pages <= STEP_PAGES))
}

/// Removes all changes, and returns them from the oldest to the newest.
pub fn take(txn: &mut LayerTxn<'_>, log: &str) -> Result<Vec<Change>, LayerError> {
    let mut changes = Vec::new();
    if let Some(mut cursor) = txn.cursor(log)? {
        cursor.seek(PLACEHOLDER)?;
        while cursor.next()? {
            let change = Change::decode(Bytes::from(cursor.value().to_vec()?));
            changes.push(change.map_err(|error| LayerError::unreadable(log, error))?);
        }
    }
    txn.delete_range(log, Bound::Excluded(PLACEHOLDER), Bound::Unbounded)?;
    Ok(changes)
}

/// Drops a part of the log, and returns whether all of it is gone.
pub fn discard(txn: &mut LayerTxn<'_>, log: &str) -> Result<bool, LayerError> {
    txn.drop_tree_part(log, STEP_PAGES)
}
