//! Keeps a node that may have lost the end of its log from electing a leader without that end.
//!
//! A start that finds its last write incomplete stores a *ceiling*: the highest log id that the write
//! can have had. Raft lets a node vote only for a log that is at least as recent as its own. This
//! node applies that rule to its ceiling too, also for its own candidacy. So it grants no vote that
//! it would have refused with the lost entries, and every argument of Raft still holds.
//!
//! `election::uncertain_end` lowers the ceiling by what the other nodes prove, and removes it.

use std::collections::{BTreeMap, BTreeSet};

use calamus_disk::ids::LogId;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::Status;

use crate::types::{RaftLogId, to_log_id};

#[derive(Default)]
pub(crate) struct Ceiling(Mutex<Option<LogId>>);

impl Ceiling {
    pub(crate) fn get(&self) -> Option<LogId> {
        *self.0.lock()
    }

    pub(crate) fn set(&self, ceiling: Option<LogId>) {
        let before = std::mem::replace(&mut *self.0.lock(), ceiling);
        assert!(
            before.is_none() || ceiling <= before,
            "a ceiling only falls: {ceiling:?} follows {before:?}"
        );
    }

    /// Whether this node may help to elect a candidate whose log ends at `last`.
    pub(crate) fn permits(&self, last: Option<&RaftLogId>) -> bool {
        last.map(to_log_id) >= self.get()
    }

    /// Fails with `UNAVAILABLE` unless this node may campaign with a log that ends at `last`.
    pub(crate) fn check_candidacy(&self, last: Option<&RaftLogId>) -> Result<(), Status> {
        if self.permits(last) {
            return Ok(());
        }
        Err(Status::unavailable(
            "this node may have lost the end of its log, so it does not campaign",
        ))
    }
}

/// The nodes that an operator has given up, by name, and when. No ceiling from before that time
/// waits for their answers. This is not stored, so it never applies to a later crash.
#[derive(Default)]
pub(crate) struct AcceptedLosses(Mutex<BTreeMap<String, Instant>>);

impl AcceptedLosses {
    pub(crate) fn accept(&self, name: String) {
        self.0.lock().insert(name, Instant::now());
    }

    /// The nodes that were given up at `since` or later.
    pub(crate) fn since(&self, since: Instant) -> BTreeSet<String> {
        let mut accepted = self.0.lock().clone();
        accepted.retain(|_, at| *at >= since);
        accepted.into_keys().collect()
    }
}
