//! Makes a database with a backlog take turns with the other databases of its node.
//!
//! A backlog would become a few large batches. Each of those occupies the leader and then every
//! follower for many milliseconds, while the writes of other databases wait. So a merger that has
//! only a *share* of a thread cuts its backlog into small batches, and rests after each.
//!
//! The rest follows from the time that the batch took to execute, and not from its commit. So a slow
//! sync or network does not lengthen it. A queue that fits one turn causes no rest.
//!
//! Turns change only where a batch ends and when the next begins. No rule of the merger depends on
//! either, and outcomes are still answered during a rest.

use std::pin::Pin;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Context;
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep_until};

use super::Merger;

/// A turn ends with the transaction that reaches this many guards and operations, or bytes.
pub(super) const TURN_STEPS: usize = 32;
const TURN_BYTES: usize = 256 << 10;
/// Turns are small, so this many times as many may be in flight.
const PIPELINE_FACTOR: usize = 4;
/// The resolution of the runtime's timer. A rest that lasts too long shortens the next by up to this.
const TIMER_GRAIN: Duration = Duration::from_millis(1);
/// One long transaction must not make those behind it miss their deadlines.
pub(super) const LONGEST_REST: Duration = Duration::from_millis(20);

#[derive(Default)]
pub(super) struct Turns {
    /// The percentage of the time for which a backlog may execute; `None` without a limit.
    share: Option<u32>,
    /// The end of the last rest.
    rested_at: Option<Instant>,
    rest: Option<Pin<Box<Sleep>>>,
    /// Whether the last batch has left transactions for another turn.
    has_backlog: bool,
}

impl Turns {
    /// 0 means no limit, and so does 100 or more.
    pub(super) fn set_share(&mut self, percent: u32) {
        self.share = (1..100).contains(&percent).then_some(percent);
    }

    /// Whether a batch must end after it has taken so much from the queue.
    pub(super) fn is_over(&self, steps: usize, bytes: usize) -> bool {
        self.share.is_some() && (steps >= TURN_STEPS || bytes >= TURN_BYTES)
    }

    /// How many batches may be in flight now.
    pub(super) fn pipeline_batches(&self, usual: usize) -> usize {
        if self.has_backlog {
            return usual.saturating_mul(PIPELINE_FACTOR);
        }
        usual
    }

    /// Follows a batch that has run from `began` until now. Begins a rest if it has left a backlog.
    pub(super) fn end_batch(&mut self, began: Instant, has_backlog: bool) {
        self.has_backlog = has_backlog;
        if !has_backlog {
            return;
        }
        let Some(percent) = self.share else { return };
        let now = Instant::now();
        let earned = (now - began) * (100 - percent) / percent;
        let overslept = self
            .rested_at
            .map_or(Duration::ZERO, |at| began.saturating_duration_since(at));
        let until = now + earned.min(LONGEST_REST) - overslept.min(TIMER_GRAIN);
        self.rested_at = Some(until);
        if until > now {
            self.rest = Some(Box::pin(sleep_until(until)));
        }
    }

    pub(super) fn is_resting(&self) -> bool {
        self.rest.is_some()
    }

    /// Ends the rest if its time is over, or else wakes the task then.
    pub(super) fn poll_rest(&mut self, cx: &mut Context<'_>) {
        self.rest.take_if(|rest| rest.as_mut().poll(cx).is_ready());
    }
}

impl Merger {
    /// As [`Node::set_share`](crate::Node::set_share).
    pub(crate) fn set_share(&self, percent: u32) {
        self.inbox.share_percent.store(percent, Relaxed);
    }
}
