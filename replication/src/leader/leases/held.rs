//! Counts the keys of a range that leases hold.

use calamus_engine::ReadTxn;
use prost::Message;

use super::{Bound, KEYS};
use crate::layer::LayerError;
use crate::leader::execute::range::KeyRange;

/// The keys of a range that leases hold.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct HeldKeys {
    /// How many were found.
    pub found: u64,
    /// Whether the count has stopped at its limit.
    pub may_be_more: bool,
}

impl HeldKeys {
    /// Counts them in a plain tree. Bindings are ordered by lease, so it visits those of all trees,
    /// but at most `max_visits`.
    ///
    /// # Errors
    /// If a page or a binding cannot be read.
    pub fn count(
        state: &ReadTxn,
        tree: &str,
        range: &KeyRange,
        max_visits: usize,
    ) -> Result<HeldKeys, LayerError> {
        let mut held = HeldKeys::default();
        let Some(mut cursor) = state.cursor(KEYS)? else {
            return Ok(held);
        };
        let mut at_entry = cursor.first()?;
        let mut visits = 0;
        while at_entry && visits < max_visits {
            let bound = Bound::decode(&cursor.value().to_vec()?[..])
                .map_err(|error| LayerError::unreadable(KEYS, error))?;
            if bound.tree == tree && range.contains(&bound.key) {
                let entry = state.get(tree, &bound.key)?;
                let holds = entry.is_some_and(|entry| entry.version.0 == bound.version);
                held.found += u64::from(holds);
            }
            visits += 1;
            at_entry = cursor.next()?;
        }
        held.may_be_more = at_entry;
        Ok(held)
    }
}
