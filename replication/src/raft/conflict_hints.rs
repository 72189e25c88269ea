//! Tells openraft where the log of a lagging voter ends.
//!
//! A new leader first sends its own first entry. If a follower lacks the entry before it, openraft
//! expects a hint with that conflict, and otherwise bisects the whole log. The response on the wire
//! is frozen, and has no hint. But a voter of any release reports its last entry with its vote.
//!
//! A hint only chooses the next request, and acknowledges nothing. Each is used once, because the
//! follower's log changes afterwards.

use std::collections::HashMap;

use calamus_disk::ids::{RaftId, Term};
use openraft::raft::ConflictHint;
use parking_lot::Mutex;

use crate::types::{RaftLogId, TypeConfig};

/// For each voter, the end of its log at this node's last candidacy.
#[derive(Default)]
pub(crate) struct ConflictHints(Mutex<HashMap<RaftId, LogEnd>>);

struct LogEnd {
    term: Term,
    last: Option<RaftLogId>,
}

impl ConflictHints {
    /// Records the last entry that `peer` had when it was asked for its vote in `term`.
    pub(crate) fn record(&self, peer: RaftId, term: Term, last: Option<RaftLogId>) {
        self.0.lock().insert(peer, LogEnd { term, last });
    }

    /// The hint for the first conflict of `peer` with the leader of `term`.
    pub(crate) fn take(&self, peer: RaftId, term: Term) -> Option<ConflictHint<TypeConfig>> {
        let mut ends = self.0.lock();
        if ends.get(&peer)?.term != term {
            return None;
        }
        let end = ends.remove(&peer)?;
        Some(ConflictHint::new(Vec::from_iter(end.last)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hint_serves_once_and_only_in_its_term() {
        let hints = ConflictHints::default();
        hints.record(RaftId(2), Term(5), None);
        let has_hint = |term| hints.take(RaftId(2), Term(term)).is_some();
        assert_eq!([4, 6, 5, 5].map(has_hint), [false, false, true, false]);
    }
}
