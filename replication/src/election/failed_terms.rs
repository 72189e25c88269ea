//! Notices elections that keep failing, and says why in the log and in the node's status.
//!
//! A term *fails* if it ends before this node has applied an entry of it. One or two failed terms
//! are normal. After [`FAILED_TERMS`] in close succession, the cluster is in a loop: it has a
//! quorum, or no pre-vote would pass, but no leader lasts until its first commit.
//!
//! The usual cause is a disk whose syncs take a large part of the election timeout. A candidate
//! waits for a vote for the minimum timeout, and each voter must sync that vote first. This node
//! knows only its own disk, so it either names that disk or points to the other nodes.

use std::sync::Arc;
use std::time::Duration;

use calamus_disk::ids::Term;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::candidacy::SAVES_PER_ELECTION;
use crate::raft::core::Core;

/// This many failed terms in a row are a loop.
const FAILED_TERMS: u32 = 5;
/// A loop has ended if no term begins for this many maximum election timeouts.
const QUIET_TIMEOUTS: u32 = 10;
/// How often the log repeats the explanation.
const LOG_INTERVAL: Duration = Duration::from_secs(30);

/// The terms that have failed in a row.
#[derive(Debug, Default)]
pub(crate) struct FailedTerms(Mutex<Streak>);

#[derive(Debug, Default)]
struct Streak {
    /// The newest term, and when this node first saw it.
    newest: Option<(Term, Instant)>,
    /// Whether this node has applied an entry of that term.
    has_committed: bool,
    failed: u32,
}

impl FailedTerms {
    /// How many terms have failed in a row.
    pub(crate) fn count(&self) -> u32 {
        self.0.lock().failed
    }

    /// Records this node's term, and the term of its last applied entry. A term that lasts for
    /// `quiet` ends the streak.
    fn observe(&self, term: Term, applied: Option<Term>, now: Instant, quiet: Duration) {
        let mut streak = self.0.lock();
        let (known, since) = *streak.newest.get_or_insert((term, now));
        if term != known {
            // A jump counts once: a node that returns after a long time has seen none of the terms
            // between.
            if !streak.has_committed {
                streak.failed += 1;
            }
            streak.newest = Some((term, now));
        } else if now - since >= quiet {
            streak.failed = 0;
        }
        streak.has_committed = applied == Some(term);
        if streak.has_committed {
            streak.failed = 0;
        }
    }
}

/// Why the elections fail and what to do, if this node is in such a loop.
pub(crate) fn trouble(core: &Core, failed_terms: &FailedTerms) -> Option<String> {
    let failed = failed_terms.count();
    if failed < FAILED_TERMS {
        return None;
    }
    let save = core.vote_saves.longest();
    Some(explain(failed, save, core.config.election_timeout.start))
}

fn explain(failed: u32, save: Duration, timeout: Duration) -> String {
    let what =
        format!("elections keep failing: {failed} terms in a row have ended without a commit");
    let save_ms = save.as_millis();
    let timeout_ms = timeout.as_millis();
    let needed = save.saturating_mul(SAVES_PER_ELECTION);
    if needed > timeout {
        let needed_ms = needed.as_millis().next_multiple_of(100);
        return format!(
            "{what}, because this node's disk takes {save_ms} ms to sync a vote, and the election \
             timeout is {timeout_ms} ms; use a faster disk, or restart all nodes with \
             --election-timeout-ms {needed_ms} or more"
        );
    }
    format!(
        "{what}. This node syncs a vote in {save_ms} ms, so another node's disk or processor, or \
         the network, is too slow for the election timeout of {timeout_ms} ms; read the other \
         nodes' status, or restart all nodes with a higher --election-timeout-ms"
    )
}

/// Runs until the core stops.
pub(crate) async fn run(core: Core, failed_terms: Arc<FailedTerms>) {
    let quiet = core.config.election_timeout.end * QUIET_TIMEOUTS;
    let mut logged_at: Option<Instant> = None;
    let mut tick = core.ticks(core.config.heartbeat_interval);
    while core.runs_after(tick.tick()).await {
        let applied = core.applied.borrow().map(|log_id| log_id.term);
        failed_terms.observe(core.term(), applied, Instant::now(), quiet);
        match trouble(&core, &failed_terms) {
            Some(why) if logged_at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) => {
                tracing::error!(term = core.term().0, "{why}");
                logged_at = Some(Instant::now());
            }
            Some(_) => {}
            None if logged_at.is_some() => {
                logged_at = None;
                tracing::warn!("the series of failed elections has ended");
            }
            None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUIET: Duration = Duration::from_secs(10);

    #[test]
    fn only_terms_without_a_commit_count() {
        let terms = FailedTerms::default();
        let start = Instant::now();
        let count = |term, applied, seconds| {
            terms.observe(
                Term(term),
                Some(Term(applied)),
                start + Duration::from_secs(seconds),
                QUIET,
            );
            terms.count()
        };
        assert_eq!(count(3, 3, 0), 0);
        assert_eq!(count(4, 3, 1), 0, "term 3 had a commit");
        assert_eq!(count(5, 3, 2), 1);
        assert_eq!(count(50, 3, 3), 2, "a jump counts once");
        assert_eq!(count(50, 3, 12), 2);
        assert_eq!(
            count(50, 3, 13),
            0,
            "the term lasts, and this node only lags"
        );
        assert_eq!(count(51, 3, 14), 1);
        assert_eq!(count(51, 51, 15), 0);
    }

    #[test]
    fn the_explanation_names_the_slow_disk_or_points_to_the_others() {
        let explained = |save_ms| {
            explain(
                7,
                Duration::from_millis(save_ms),
                Duration::from_millis(500),
            )
        };
        let slow = explained(410);
        assert!(
            slow.contains("takes 410 ms") && slow.contains("--election-timeout-ms 1700"),
            "{slow}"
        );
        let fast = explained(2);
        assert!(
            fast.contains("7 terms") && fast.contains("another node's disk"),
            "{fast}"
        );
    }
}
