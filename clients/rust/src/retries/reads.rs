//! Reads, which are always safe to repeat.
//!
//! A slow read is hedged: the client also sends it to a second node and takes the first response.
//! Reads then avoid the slow node until it recovers. They also avoid a node that lags.

use std::pin::{Pin, pin};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use calamus_proto::v1::ReadPoint;
use tokio::time::{Instant, timeout};

use crate::discovery::health::HEALTHY_READ;
use crate::discovery::routing::{Avoided, Purpose};
use crate::model::options::ReadFrom;
use crate::model::outcome::ReadError;
use crate::retries::Retrier;
use crate::retries::attempts::Plan;
use crate::retries::boxed::Call;
use crate::retries::call::{Attempt, Done, IfUnknown};
use crate::transport::connections::Connection;

/// How long a read waits before it is also sent to a second node.
const HEDGE_AFTER: Duration = Duration::from_millis(250);
/// A node lags if its local reads may be older than this.
const MAX_LAG: Duration = Duration::from_secs(3);

impl Retrier {
    /// Runs a read that should be quick, and hedges it if it is slow.
    pub(super) async fn retry_hedged_read<T, F: Attempt<T>>(
        &self,
        call: impl Fn(Connection, Duration) -> F,
    ) -> Result<T, ReadError> {
        let begun = Instant::now();
        let asked = Mutex::default();
        let plan = Plan {
            asked: Some(&asked),
            ..self.read_plan(begun)
        };
        let mut first = pin!(self.attempts(plan, &call));
        let done = match timeout(HEDGE_AFTER, &mut first).await {
            Ok(done) => done,
            Err(_) => {
                let hedged = Box::pin(self.hedge(first, &asked, begun, &call));
                self.discovery.with_diagnosis(hedged).await
            }
        };
        self.read_result(done, begun)
    }

    /// Runs a read that may legitimately take long.
    pub(crate) async fn retry_read<T, F: Attempt<T>>(
        &self,
        call: impl Fn(Connection, Duration) -> F,
    ) -> Result<T, ReadError> {
        let begun = Instant::now();
        let done = self
            .discovery
            .with_diagnosis(self.attempts(self.read_plan(begun), &call))
            .await;
        self.read_result(done, begun)
    }

    fn read_result<T>(&self, done: Done<T>, begun: Instant) -> Result<T, ReadError> {
        match done {
            Ok((value, _)) => Ok(value),
            Err((error, _)) => Err(ReadError(self.explained(error, begun).failure)),
        }
    }

    fn read_plan(&self, begun: Instant) -> Plan<'static> {
        let end = begun + self.options.deadline;
        Plan {
            purpose: Purpose::Read,
            if_unknown: IfUnknown::Repeat,
            end,
            exclude: None,
            asked: None,
        }
    }

    /// Races the pending read `first` against the same read on another node.
    async fn hedge<T, F: Attempt<T>>(
        &self,
        mut first: Pin<&mut impl Future<Output = Done<T>>>,
        asked: &Mutex<String>,
        begun: Instant,
        call: &impl Fn(Connection, Duration) -> F,
    ) -> Done<T> {
        let second = async {
            let _permit = self.hedged_reads.acquire().await;
            let slow = asked.lock().unwrap_or_else(PoisonError::into_inner).clone();
            if !self.discovery.routing().has_other_than(&slow) {
                std::future::pending::<()>().await;
            }
            let plan = Plan {
                exclude: Some(slow.clone()),
                ..self.read_plan(begun)
            };
            (slow, self.attempts(plan, call).await)
        };
        tokio::select! {
            biased;
            done = &mut first => done,
            (slow, done) = second => match done {
                // The second read ran out of time. The first has the same deadline.
                Err((error, _)) if error.retryable => first.await,
                answered => {
                    self.discovery.avoid(&slow, Avoided::ByReads);
                    answered
                }
            }
        }
    }

    /// Runs a read, and repeats it on another node if the first one lags. `origin` extracts a
    /// response's node and read point.
    pub(crate) async fn read_recent<T: Send + 'static>(
        &self,
        call: impl Call<T>,
        origin: impl Fn(&T) -> (&str, Option<&ReadPoint>),
    ) -> Result<T, ReadError> {
        let first = self.read(&call).await?;
        let (address, point) = origin(&first);
        if !self.avoid_if_lagging(address, point) {
            return Ok(first);
        }
        let age = |answer: &T| origin(answer).1.map(|point| point.age_micros);
        let second = Box::pin(timeout(HEALTHY_READ, self.read(&call))).await;
        match second {
            Ok(Ok(second)) if age(&second) < age(&first) => Ok(second),
            _ => Ok(first),
        }
    }

    /// Avoids a node that returned stale data, unless the application asked for that node only.
    /// Returns whether the node is now avoided.
    pub(crate) fn avoid_if_lagging(&self, address: &str, point: Option<&ReadPoint>) -> bool {
        let lags = point.is_some_and(|point| Duration::from_micros(point.age_micros) > MAX_LAG);
        if !lags || self.max_age_ms.is_some() {
            return false;
        }
        let is_named = self.options.read_from == ReadFrom::Endpoints
            && self.discovery.routing().seeds == [address];
        if is_named {
            return false;
        }
        self.discovery.avoid(address, Avoided::ByReads);
        true
    }
}
