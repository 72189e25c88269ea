//! Who may open a session, and which sessions end early to make room.
//!
//! - An owner that is alone may use the whole limit.
//! - At the limit, an owner may still open sessions up to its *share*, a tenth of the limit. So no
//!   owner can shut out the others. Twice the limit is never exceeded.
//! - An owner is *crowded* if few further sessions would get it refused. Only a crowded owner loses
//!   sessions before their time to live, and only those that have been idle for an hour.
//!
//! The leader ends those sessions as it expires others, so opening a session scans nothing.

use std::collections::HashMap;
use std::time::Duration;

use super::layout::SessionId;
use super::table::Sessions;
use crate::error::{TxnError, reason};

/// A session that was used more recently never ends early. This is the default time to live.
pub(super) const PROTECTED_IDLE_TIME: Duration = Duration::from_secs(3_600);
const SHARES_PER_LIMIT: usize = 10;
/// The leader tries to keep this fraction of the limit free.
const MARGINS_PER_LIMIT: usize = 100;

/// How many sessions each owner has. All sessions without an owner count as those of the owner 0.
#[derive(Debug, Default)]
pub(super) struct OwnerCounts(HashMap<u64, usize>);

impl OwnerCounts {
    pub(super) fn add(&mut self, owner: u64) {
        *self.0.entry(owner).or_default() += 1;
    }

    pub(super) fn remove(&mut self, owner: u64) {
        let left = self.of(owner).saturating_sub(1);
        if left == 0 {
            self.0.remove(&owner);
        } else {
            self.0.insert(owner, left);
        }
    }

    pub(super) fn total(&self) -> usize {
        self.0.values().sum()
    }
    fn of(&self, owner: u64) -> usize {
        self.0.get(&owner).copied().unwrap_or(0)
    }
}

// These methods require a complete cache.
impl Sessions {
    /// Fails unless `owner` may open another session.
    pub(super) fn check_room(&self, owner: u64) -> Result<(), TxnError> {
        if self.has_room_after(owner, 0) {
            return Ok(());
        }
        let text = format!(
            "the database has reached its session limit: it has {} sessions, and {} of them are \
             this caller's; see them with `calamus session list`, and close abandoned ones with \
             `calamus session close --idle 10m`",
            self.known.len(),
            self.owner_counts.of(owner)
        );
        Err(TxnError::invalid(reason::TOO_MANY_SESSIONS, text))
    }

    /// The sessions that end early to make room, the longest idle first.
    pub(super) fn crowded_out(&self, now_micros: u64) -> Vec<SessionId> {
        let margin = self.limits.sessions / MARGINS_PER_LIMIT;
        let wanted_sessions = self.known.len() + margin + 1;
        let excess = wanted_sessions.saturating_sub(self.limits.sessions);
        if excess == 0 {
            return Vec::new();
        }
        let mut idle = self.idle_for(PROTECTED_IDLE_TIME, now_micros);
        idle.retain(|id| !self.has_room_after(self.known[id].owner, margin));
        idle.truncate(excess);
        idle
    }

    /// Whether `owner` could still open a session after it has opened `further` ones.
    fn has_room_after(&self, owner: u64, further: usize) -> bool {
        let limit = self.limits.sessions;
        let total = self.known.len() + further;
        if total < limit {
            return true;
        }
        let owned = self.owner_counts.of(owner) + further;
        let is_below_share = owned < limit / SHARES_PER_LIMIT;
        is_below_share && total < limit.saturating_mul(2)
    }
}
