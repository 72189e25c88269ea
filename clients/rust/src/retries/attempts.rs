//! The retry loop: which node to call, when to retry, and when to give up.
//!
//! The rare paths are boxed, because a call's future is as large as its largest path, and is copied
//! for every call.

use std::pin::pin;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use crate::discovery::frozen::LOOK_AFTER;
use crate::discovery::routing::{Avoided, Purpose};
use crate::model::options::ReadFrom;
use crate::retries::Retrier;
use crate::retries::call::{Attempt, Done, IfUnknown, Tries};
use crate::transport::attempt_error::{AttemptError, TIMEOUT};
use crate::transport::cause::was_closed;
use crate::transport::connections::Connection;

/// How many consecutive redirects to a leader the client follows without backing off.
const REDIRECTS: u32 = 3;
/// The minimum time that must remain for another attempt.
const MIN_ATTEMPT: Duration = Duration::from_millis(250);
/// The connect timeout when the client is already connected to another node, which can forward the
/// call.
const SHORT_CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// A named database that a call has opened elects its leader within this time. Until then, the
/// delay between attempts does not grow.
const OPENING_TIME: Duration = Duration::from_millis(250);

/// The routing and retry policy of one call.
#[derive(Clone, Debug)]
pub(super) struct Plan<'a> {
    pub purpose: Purpose,
    pub if_unknown: IfUnknown,
    pub end: Instant,
    /// A node to avoid in the next attempt.
    pub exclude: Option<String>,
    /// Receives the address of each attempt, so that a hedged read can pick another node.
    pub asked: Option<&'a Mutex<String>>,
}

/// What one call remembers from attempt to attempt.
struct Progress<'a> {
    plan: Plan<'a>,
    begun: Instant,
    /// The time that must remain for another attempt. A last attempt with no time for a response
    /// would turn a known outcome into an unknown one.
    least_time: Duration,
    /// The time limit of an attempt that can be repeated. Each timeout doubles it.
    attempt_timeout: Duration,
    tries: Tries,
    /// The consecutive redirects that the call has followed.
    redirects: u32,
    /// The failures by which the backoff has grown.
    failures: u32,
}

/// How a call continues after a failed attempt.
enum Next {
    GiveUp,
    FollowRedirect,
    BackOff(Duration),
}

impl<'a> Progress<'a> {
    fn new(plan: Plan<'a>, attempt_timeout: Duration) -> Progress<'a> {
        let begun = Instant::now();
        let least_time = MIN_ATTEMPT.min(plan.end.saturating_duration_since(begun) / 4);
        Progress {
            plan,
            begun,
            least_time,
            attempt_timeout,
            tries: Tries::default(),
            redirects: 0,
            failures: 0,
        }
    }

    /// Counts an attempt, and returns its time limit.
    fn begin_attempt(&mut self) -> Duration {
        self.tries.attempts += 1;
        let left = self.plan.end.saturating_duration_since(Instant::now());
        match self.plan.if_unknown {
            IfUnknown::Repeat => left.min(self.attempt_timeout),
            IfUnknown::Stop => left,
        }
    }

    fn count_failure(&mut self, error: &AttemptError) {
        self.tries.count_failure(error);
        if error.failure.reason == TIMEOUT {
            self.attempt_timeout = self.attempt_timeout.saturating_mul(2);
        }
    }

    /// Whether another attempt can begin after `wait`.
    fn has_time_after(&self, wait: Duration) -> bool {
        Instant::now() + wait + self.least_time < self.plan.end
    }
}

impl Retrier {
    /// Repeats a call until it succeeds, or `plan` allows no further attempt.
    pub(super) async fn attempts<T, F: Attempt<T>>(
        &self,
        plan: Plan<'_>,
        call: &impl Fn(Connection, Duration) -> F,
    ) -> Done<T> {
        let max_age_ms = if plan.purpose == Purpose::Read {
            self.max_age_ms
        } else {
            None
        };
        let call = &move |node: Connection, budget| call(node.with_max_age_ms(max_age_ms), budget);
        let mut progress = Progress::new(plan, self.options.attempt_timeout);

        self.discovery.keep_fresh();
        loop {
            let term = self.discovery.elections.term();
            let budget = progress.begin_attempt();
            let (address, result) = match self.pick(&progress.plan) {
                Ok(address) => {
                    let if_unknown = progress.plan.if_unknown;
                    let result = self.attempt(&address, term, budget, if_unknown, call).await;
                    (address, result)
                }
                Err(error) => (String::new(), Err(error)),
            };
            let mut error = match result {
                Ok(value) => return Ok((value, progress.tries)),
                Err(error) => error,
            };

            let wait = match self.after_failure(&mut progress, &mut error, address) {
                Next::GiveUp => return Err((error, progress.tries)),
                Next::FollowRedirect => continue,
                Next::BackOff(wait) => wait,
            };
            Box::pin(self.back_off(wait, term, progress.begun)).await;
            if !progress.has_time_after(Duration::ZERO) {
                return Err((error, progress.tries));
            }
        }
    }

    /// Chooses the node of the next attempt.
    fn pick(&self, plan: &Plan<'_>) -> Result<String, AttemptError> {
        let from = if plan.purpose == Purpose::Read {
            self.options.read_from
        } else {
            ReadFrom::Leader
        };
        let exclude = plan.exclude.as_deref();
        let address = self.discovery.pick(from, exclude, plan.purpose)?;
        if let Some(asked) = plan.asked {
            let mut asked = asked.lock().unwrap_or_else(PoisonError::into_inner);
            address.clone_into(&mut asked);
        }
        Ok(address)
    }

    /// Records an attempt that has failed at `address`, and decides how the call continues.
    fn after_failure(
        &self,
        progress: &mut Progress<'_>,
        error: &mut AttemptError,
        address: String,
    ) -> Next {
        tracing::debug!(
            address,
            reason = error.failure.reason,
            unknown = error.unknown,
            "attempt failed"
        );
        error.failure.attempts = progress.tries.attempts;
        self.discovery.explain(&mut error.failure, &address);
        progress.count_failure(error);
        self.learn_about_node(error, &address);
        let redirected = self.learn_about_leader(error, &address);

        let is_unsafe_to_repeat = error.unknown && progress.plan.if_unknown == IfUnknown::Stop;
        if !error.retryable || is_unsafe_to_repeat {
            return Next::GiveUp;
        }
        self.discovery.diagnostics.refused(&error.failure.message);
        progress.plan.exclude = self.node_to_avoid(progress.plan.purpose, error, address);

        if redirected && progress.redirects < REDIRECTS {
            progress.redirects += 1;
            return Next::FollowRedirect;
        }
        progress.redirects = 0;
        progress.failures = if self.may_be_opening(error, progress.begun) {
            1
        } else {
            progress.failures + 1
        };
        let backoff = &self.options.backoff;
        let wait = backoff.wait(progress.failures, &mut rand::rng());
        if progress.has_time_after(wait) {
            Next::BackOff(wait)
        } else {
            Next::GiveUp
        }
    }

    /// If the leader rejects a write temporarily, the call retries there. After a worse failure,
    /// another node forwards the write. A read always moves to another node, because this one may be
    /// seeding or lagging.
    fn node_to_avoid(
        &self,
        purpose: Purpose,
        error: &AttemptError,
        address: String,
    ) -> Option<String> {
        let reads = purpose == Purpose::Read;
        let is_unusable = error.broken || error.is_foreign();
        if reads && !is_unusable {
            self.discovery.avoid(&address, Avoided::ByReads);
        }
        let moves_on = reads || is_unusable || error.unknown;
        moves_on.then_some(address)
    }

    fn may_be_opening(&self, error: &AttemptError, begun: Instant) -> bool {
        self.discovery.is_of_named_database()
            && error.failure.reason == "no_leader"
            && begun.elapsed() < OPENING_TIME
    }

    /// Records what a failed attempt shows about the node at `address`.
    fn learn_about_node(&self, error: &AttemptError, address: &str) {
        if error.broken {
            self.discovery.failed(address, error.is_unreachable());
        } else if error.is_foreign() && !address.is_empty() {
            self.discovery.routing().mark_foreign(address, "");
        }
    }

    /// Records the leader that the node at `address` names in its error. Returns whether the next
    /// attempt should go there.
    fn learn_about_leader(&self, error: &AttemptError, address: &str) -> bool {
        let Some(leader) = error.leader.as_deref() else {
            return false;
        };
        if leader == address {
            return false;
        }
        // A forwarding node names the leader even if the leader did not respond. The client must
        // not follow that hint.
        if error.leader_is_silent() {
            self.discovery.failed(leader, false);
            return false;
        }
        self.discovery.hint(leader);
        true
    }

    /// Waits, and looks for the leader meanwhile. A leader of a later term than `term` ends the
    /// wait at once. The call began at `begun`.
    async fn back_off(&self, wait: Duration, term: u64, begun: Instant) {
        // If the refresh hangs, abandon it when the backoff ends. The next attempt reveals more.
        let limit = wait.max(Duration::from_millis(100));
        let refresh = timeout(limit, self.discovery.look_for_leader());
        tokio::select! {
            biased;
            _ = self.discovery.later_leader(term, begun + LOOK_AFTER) => {}
            _ = futures::future::join(sleep(wait), refresh) => {}
        }
    }

    /// Makes one attempt. `term` is the newest that the client knew when it picked `address`.
    async fn attempt<T, F: Attempt<T>>(
        &self,
        address: &str,
        term: u64,
        budget: Duration,
        if_unknown: IfUnknown,
        call: &impl Fn(Connection, Duration) -> F,
    ) -> Result<T, AttemptError> {
        let begun = Instant::now();
        let pool = &self.discovery.pool;
        let mut first = true;
        loop {
            let node = match pool.connected(address) {
                Some(node) if if_unknown == IfUnknown::Repeat || node.pulse().is_recent() => node,
                _ => {
                    let left = budget.saturating_sub(begun.elapsed());
                    Box::pin(self.connect_within(address, term, left, if_unknown)).await?
                }
            };

            let left = budget.saturating_sub(begun.elapsed());
            let mut answer = pin!(call(node.clone(), left));
            let mut answered = timeout(left.min(LOOK_AFTER), &mut answer).await;
            if answered.is_err() && left > LOOK_AFTER {
                let ask_from = begun + self.discovery.patience.limit();
                let gone_on = Box::pin(self.discovery.gone_on_without(address, term, ask_from));
                answered = tokio::select! {
                    biased;
                    answered = timeout(budget.saturating_sub(begun.elapsed()), answer) => answered,
                    () = gone_on => {
                        let error = AttemptError::left_behind(address);
                        return Err(pool.evict_if_broken(&node, error));
                    }
                };
            }

            let error = match answered {
                Ok(Ok(value)) => {
                    node.pulse().note_answer();
                    self.discovery.patience.note_success(begun.elapsed());
                    return Ok(value);
                }
                Ok(Err(status)) if first && was_closed(&status) => {
                    pool.evict(&node);
                    first = false;
                    continue;
                }
                Ok(Err(status)) => AttemptError::of(&status, address),
                Err(_) => AttemptError::silent(address, left),
            };
            return Err(pool.evict_if_broken(&node, error));
        }
    }

    /// Connects, and waits for a sign of life if the call cannot be repeated. Gives up early if
    /// another node is connected or elected. That is safe, because nothing has been sent yet.
    async fn connect_within(
        &self,
        address: &str,
        term: u64,
        budget: Duration,
        if_unknown: IfUnknown,
    ) -> Result<Connection, AttemptError> {
        let pool = &self.discovery.pool;
        let must_answer =
            if_unknown == IfUnknown::Stop && self.discovery.routing().has_other_than(address);
        let mut connecting = pin!(async {
            let node = pool.connect(address).await?;
            if must_answer {
                node.await_sign_of_life()
                    .await
                    .map_err(|error| pool.evict_if_broken(&node, error))?;
            }
            Ok(node)
        });

        let connected = async {
            let early = budget.min(SHORT_CONNECT_TIMEOUT);
            let connected = timeout(early, &mut connecting).await;
            if connected.is_ok() || pool.has_other_than(address) {
                return connected;
            }
            timeout(budget - early, connecting).await
        };
        let ask_from = Instant::now() + LOOK_AFTER;
        tokio::select! {
            biased;
            connected = connected => {
                connected.unwrap_or_else(|elapsed| Err(AttemptError::unreachable(address, &elapsed)))
            }
            () = self.discovery.gone_on_without(address, term, ask_from) => {
                Err(AttemptError::left_behind_unsent(address))
            }
        }
    }
}
