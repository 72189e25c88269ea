//! A leader without a quorum stops sending, so that another leader can be elected.
//!
//! In a one-way partition, a leader can send but receives nothing. It commits nothing, yet its
//! heartbeats prevent an election. Ongaro's thesis (6.2) has such a leader step down, which
//! openraft does not support.
//!
//! openraft's `quorum_loss_probe_interval` has the same purpose, but its silence begins as soon as
//! the lease ends. A quorum that is down for just over a second would then stop writes for three. It
//! also does not cover the probes of quorum rounds, which renew the followers' leases too.
//!
//! With E as the maximum election timeout, a leader that has had no quorum for E alternates between
//! two phases:
//!
//! ```text
//! send for E             it may be newly elected, or its peers may be slow or have just returned
//! stay silent for 5/2 E  a follower waits for E, and then up to E more, before it campaigns
//! ```
//!
//! A quorum also counts as lost if it answers so late that the leader has not been confirmed for 3 E.
//!
//! This is safe because an unsent message is the same as a lost one. A returning quorum either
//! elects a new leader or is contacted within 5/2 E.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::Instant;

/// Whether this leader is currently silent.
#[derive(Debug, Default)]
pub(crate) struct Silence(AtomicBool);

impl Silence {
    /// Whether to suppress all messages that would renew this leader's lease.
    pub(crate) fn is_active(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    pub(crate) fn set(&self, silent: bool) {
        let was_silent = self.0.swap(silent, Ordering::Relaxed);
        if was_silent != silent {
            let what = if silent {
                "falls silent, so that another can be elected"
            } else {
                "resumes sending"
            };
            tracing::warn!("no quorum answers this leader: it {what}");
        }
    }
}

/// The time at which a leader lost its quorum.
#[derive(Debug, Default)]
pub(crate) struct QuorumLoss(Option<Instant>);

impl QuorumLoss {
    /// Whether to be silent at `now`. `answers` is whether a quorum responds; `longest` is the
    /// maximum election timeout.
    pub(crate) fn is_silent(
        &mut self,
        now: Instant,
        leads: bool,
        answers: bool,
        longest: Duration,
    ) -> bool {
        if !leads || answers {
            self.0 = None;
            return false;
        }
        let since = now - *self.0.get_or_insert(now);
        let quiet = longest * 5 / 2;
        let loud = longest;
        let Some(past) = since.checked_sub(loud) else {
            return false;
        };
        let period = quiet + loud;
        past.as_nanos() % period.as_nanos() < quiet.as_nanos()
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    const LONGEST: Duration = Duration::from_secs(1);

    #[test]
    fn a_leader_without_a_quorum_alternates_between_silence_and_sending() {
        let mut loss = QuorumLoss::default();
        let start = Instant::now();
        let silent: Vec<bool> = (0..9)
            .map(|half| loss.is_silent(start + LONGEST / 2 * half, true, false, LONGEST))
            .collect();
        assert_eq!(
            silent,
            [false, false, true, true, true, true, true, false, false]
        );
        assert!(
            loss.is_silent(start + LONGEST * 9 / 2, true, false, LONGEST),
            "and again"
        );
    }

    #[test]
    fn a_quorum_response_or_lost_leadership_resets_the_cycle() {
        let mut loss = QuorumLoss::default();
        let start = Instant::now();
        for (leads, answers) in [(true, true), (false, false)] {
            loss.is_silent(start, true, false, LONGEST);
            assert!(loss.is_silent(start + LONGEST * 2, true, false, LONGEST));
            assert!(!loss.is_silent(start + LONGEST * 2, leads, answers, LONGEST));
            assert!(
                !loss.is_silent(start + LONGEST * 2, true, false, LONGEST),
                "counted from here"
            );
            loss = QuorumLoss::default();
        }
    }
}
