//! Reads the lifetimes of one tree from a snapshot, on any node.
//!
//! Only the leader has a clock. A snapshot has the time that was last stored, which is never ahead
//! of that clock. So a copy that gets these lifetimes does not expire before its original.

use std::time::Duration;

use calamus_engine::ReadTxn;

use super::TTL_MILLIS;
use super::layout::{KEYS, ROOT, TIME, TreeKey, time_in};
use crate::layer::LayerError;
use crate::leader::execute::range::KeyRange;

/// The lifetimes of a plain tree's keys.
pub struct Lifetimes<'a> {
    state: &'a ReadTxn,
    tree: &'a str,
    stored_time: Duration,
}

impl<'a> Lifetimes<'a> {
    /// The longest lifetime that a put may give, in milliseconds.
    pub const MAX_MILLIS: u64 = *TTL_MILLIS.end();

    /// Those of `tree` in this snapshot.
    ///
    /// # Errors
    /// If a page cannot be read.
    pub fn of(state: &'a ReadTxn, tree: &'a str) -> Result<Self, LayerError> {
        Ok(Lifetimes {
            state,
            tree,
            stored_time: time_in(state.get(ROOT, TIME)?)?,
        })
    }

    /// The milliseconds that this version of a key has left, as a put accepts them: an overdue key
    /// has 1. `None` if it has no lifetime.
    ///
    /// # Errors
    /// If a page cannot be read.
    pub fn remaining_millis(&self, key: &[u8], version: u64) -> Result<Option<u64>, LayerError> {
        let Some(tree_key) = TreeKey::find_in(self.state, self.tree, key)? else {
            return Ok(None);
        };
        let stored = tree_key.read_in(self.state)?;
        let Some(stored) = stored.filter(|stored| stored.version == version) else {
            return Ok(None);
        };
        let with_extra = stored.end.deadline.saturating_sub(self.stored_time);
        let remaining = with_extra - with_extra / 1001;
        let millis = remaining.as_micros().div_ceil(1000) as u64;
        Ok(Some(millis.clamp(1, Self::MAX_MILLIS)))
    }

    /// Whether a key of `range` has a lifetime. After `max_visits` lifetimes that later writes have
    /// ended, it assumes so.
    ///
    /// # Errors
    /// If a page cannot be read.
    pub fn any_in(&self, range: &KeyRange, max_visits: usize) -> Result<bool, LayerError> {
        let first = TreeKey::find_in(self.state, self.tree, TreeKey::ordered_part(range.start()))?;
        let (Some(first), Some(mut cursor)) = (first, self.state.cursor(KEYS)?) else {
            return Ok(false);
        };
        let mut at_entry = cursor.seek(&first.encode())?;
        let mut visits = 0;
        while at_entry && visits < max_visits {
            let tree_key = TreeKey::of_stored(self.state, cursor.key(), &cursor.value().to_vec()?)?;
            let ordered = TreeKey::ordered_part(&tree_key.key);
            let is_past_end = range.end().is_some_and(|end| ordered >= end);
            if !tree_key.shares_tree_with(&first) || is_past_end {
                return Ok(false);
            }
            if range.contains(&tree_key.key) && self.has_lifetime(&tree_key.key)? {
                return Ok(true);
            }
            visits += 1;
            at_entry = cursor.next()?;
        }
        Ok(at_entry)
    }

    fn has_lifetime(&self, key: &[u8]) -> Result<bool, LayerError> {
        let Some(entry) = self.state.get(self.tree, key)? else {
            return Ok(false);
        };
        Ok(self.remaining_millis(key, entry.version.0)?.is_some())
    }
}
