//! Writes. A write goes to one node at a time, and is retried only if the last failure allows it.

use std::pin::pin;
use std::time::Duration;

use tokio::time::Instant;

use crate::discovery::routing::Purpose;
use crate::model::options::MAX_TIMEOUT;
use crate::retries::Retrier;
use crate::retries::attempts::Plan;
use crate::retries::call::{Attempt, Done, IfUnknown};
use crate::transport::connections::Connection;

impl Retrier {
    /// Retries a write until it succeeds, fails permanently, is unsafe to repeat, or reaches the
    /// deadline.
    pub(crate) async fn retry_write<T, F: Attempt<T>>(
        &self,
        if_unknown: IfUnknown,
        deadline: Duration,
        call: impl Fn(Connection, Duration) -> F,
    ) -> Done<T> {
        let begun = Instant::now();
        self.starting_watches.wait_for_all(deadline).await;
        let end = begun + deadline.min(MAX_TIMEOUT);
        let plan = Plan {
            purpose: Purpose::Write,
            if_unknown,
            end,
            exclude: None,
            asked: None,
        };
        let done = self
            .discovery
            .with_diagnosis(pin!(self.attempts(plan, &call)))
            .await;
        done.map_err(|(error, tries)| (self.explained(error, begun), tries))
    }
}
