//! The retry loop: which node to call, when to retry, and when to give up.
//!
//! A write goes to one node at a time, and is retried only if the last failure allows it. A slow
//! read is hedged: the client also sends it to a second node and takes the first response. Reads
//! then avoid the slow node until it recovers. `frozen.rs` keeps a call from waiting for a node
//! that the cluster has left behind.
//!
//! The rare paths are boxed, because a call's future is as large as its largest path, and is copied
//! for every call.

use std::pin::{Pin, pin};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use crate::client::{Client, MAX_TIMEOUT, ReadFrom};
use crate::connections::Connection;
use crate::frozen::LOOK_AFTER;
use crate::outcome::{ReadError, TxnError};
use crate::retry::{AttemptError, OTHER_CLUSTER, TIMEOUT, UNREACHABLE, was_closed};
use crate::routing::{Avoided, Purpose};

/// How many consecutive redirects to a leader the client follows without backing off.
const REDIRECTS: u32 = 3;
/// The minimum time that must remain for another attempt.
const MIN_ATTEMPT: Duration = Duration::from_millis(250);
/// How long a read waits before it is also sent to a second node.
const HEDGE_AFTER: Duration = Duration::from_millis(250);
/// The connect timeout when the client is already connected to another node, which can forward the
/// call.
const SHORT_CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// Whether to retry after an attempt with an unknown outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IfUnknown {
    Repeat,
    Stop,
}

/// How many attempts a call took.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Tries {
    pub attempts: u32,
    pub unknown: u32,
    /// Attempts that may have reached a node able to execute them.
    pub sent: u32,
}

/// The routing and retry policy of one call.
#[derive(Clone, Debug)]
struct Plan<'a> {
    purpose: Purpose,
    if_unknown: IfUnknown,
    end: Instant,
    /// A node to avoid in the first attempt.
    exclude: Option<String>,
    /// Receives the address of each attempt, so that a hedged read can pick another node.
    asked: Option<&'a Mutex<String>>,
}

type Done<T> = Result<(T, Tries), (AttemptError, Tries)>;

/// One attempt of a call. The retry loop gets it from a closure that takes a connection and the
/// attempt's time limit.
pub(crate) trait Attempt<T>: Future<Output = Result<T, Status>> {}
impl<T, F: Future<Output = Result<T, Status>>> Attempt<T> for F {}

/// Builds that closure for a unary RPC. `$message` is evaluated once per attempt.
macro_rules! rpc {
    ($service:ident.$method:ident, $message:expr) => {
        |node: $crate::connections::Connection, _| {
            let request = node.request($message);
            async move {
                node.$service()
                    .$method(request)
                    .await
                    .map(tonic::Response::into_inner)
            }
        }
    };
}
pub(crate) use rpc;

impl Client {
    /// Runs a read that should be quick, and hedges it if it is slow.
    pub(crate) async fn read<T, F: Attempt<T>>(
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
                self.discovery
                    .with_diagnosis(Box::pin(self.hedge(first, &asked, begun, &call)))
                    .await
            }
        };
        done.map(|(value, _)| value)
            .map_err(|(error, _)| ReadError(self.explained(error, begun).failure))
    }

    /// Runs a read that may legitimately take long.
    pub(crate) async fn read_unhedged<T, F: Attempt<T>>(
        &self,
        call: impl Fn(Connection, Duration) -> F,
    ) -> Result<T, ReadError> {
        let begun = Instant::now();
        let done = self
            .discovery
            .with_diagnosis(self.attempts(self.read_plan(begun), &call))
            .await;
        done.map(|(value, _)| value)
            .map_err(|(error, _)| ReadError(self.explained(error, begun).failure))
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
            let _permit = self.discovery.hedged_reads.acquire().await;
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

    /// Runs a write within the client's default deadline.
    pub(crate) async fn write<T, F: Attempt<T>>(
        &self,
        if_unknown: IfUnknown,
        call: impl Fn(Connection, Duration) -> F,
    ) -> Result<T, TxnError> {
        Ok(self
            .run(if_unknown, self.options.deadline, call)
            .await
            .map_err(txn_error)?
            .0)
    }

    /// Retries a write until it succeeds, fails permanently, is unsafe to repeat, or reaches the
    /// deadline.
    pub(crate) async fn run<T, F: Attempt<T>>(
        &self,
        if_unknown: IfUnknown,
        deadline: Duration,
        call: impl Fn(Connection, Duration) -> F,
    ) -> Done<T> {
        let begun = Instant::now();
        self.discovery.starting_watches.wait_for_all(deadline).await;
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

    /// Adds the reason why the call had to wait to its error message.
    pub(crate) fn explained(&self, mut error: AttemptError, begun: Instant) -> AttemptError {
        if error.retryable
            && let Some(waiting) = self.discovery.diagnostics.found_since(begun)
            && !error.failure.message.contains(&waiting.message)
        {
            error.failure.message = format!("{}; {waiting}", error.failure.message);
        }
        error
    }

    async fn attempts<T, F: Attempt<T>>(
        &self,
        plan: Plan<'_>,
        call: &impl Fn(Connection, Duration) -> F,
    ) -> Done<T> {
        let Plan {
            purpose,
            if_unknown,
            end,
            exclude: mut failed,
            asked,
        } = plan;
        let from = if purpose == Purpose::Read {
            self.options.read_from
        } else {
            ReadFrom::Leader
        };
        let discovery = &self.discovery;
        // A last attempt with no time for a response would turn a known outcome into an unknown
        // one.
        let least = MIN_ATTEMPT.min(end.saturating_duration_since(Instant::now()) / 4);
        let mut tries = Tries::default();
        let mut redirects = 0;
        let mut failures = 0;
        let mut attempt_timeout = self.options.attempt_timeout;
        discovery.keep_fresh();
        loop {
            let left = end.saturating_duration_since(Instant::now());
            let budget = match if_unknown {
                IfUnknown::Repeat => left.min(attempt_timeout),
                IfUnknown::Stop => left,
            };
            tries.attempts += 1;
            let picked = discovery.pick(from, failed.as_deref(), purpose);
            let (address, result) = match picked {
                Ok(address) => {
                    if let Some(asked) = asked {
                        address
                            .clone_into(&mut asked.lock().unwrap_or_else(PoisonError::into_inner));
                    }
                    let result = self.attempt(&address, budget, if_unknown, call).await;
                    (address, result)
                }
                Err(error) => (String::new(), Err(error)),
            };
            let mut error = match result {
                Ok(value) => return Ok((value, tries)),
                Err(error) => error,
            };
            tracing::debug!(
                address,
                reason = error.failure.reason,
                unknown = error.unknown,
                "attempt failed"
            );
            error.failure.attempts = tries.attempts;
            let unreachable = error.failure.reason == UNREACHABLE;
            let foreign = error.failure.reason == OTHER_CLUSTER;
            tries.unknown += u32::from(error.unknown);
            tries.sent += u32::from(!unreachable && !foreign);
            if error.failure.reason == TIMEOUT {
                attempt_timeout = attempt_timeout.saturating_mul(2);
            }
            if error.broken {
                discovery.failed(&address, unreachable);
            } else if foreign && !address.is_empty() {
                discovery.routing().mark_foreign(&address, "");
            }
            let named = error
                .leader
                .as_deref()
                .filter(|leader| **leader != *address);
            // A forwarding node names the leader even if the leader did not respond. The client
            // must not follow that hint.
            let elsewhere = named.is_some() && !error.leader_is_silent();
            match named {
                Some(leader) if elsewhere => discovery.hint(leader),
                Some(leader) => discovery.failed(leader, false),
                None => {}
            }
            if !error.retryable || (error.unknown && if_unknown == IfUnknown::Stop) {
                return Err((error, tries));
            }
            discovery.diagnostics.refused(&error.failure.message);
            // If the leader rejects a write temporarily, retry there. After a worse failure, let
            // another node forward the write. A read always moves to another node, because this one
            // may be seeding or lagging.
            let reads = purpose == Purpose::Read;
            if reads && !error.broken && !foreign {
                discovery.avoid(&address, Avoided::ByReads);
            }
            failed = (error.broken || error.unknown || foreign || reads).then_some(address);
            if elsewhere && redirects < REDIRECTS {
                redirects += 1;
                continue;
            }
            redirects = 0;
            failures += 1;
            let wait = self.options.backoff.wait(failures, &mut rand::rng());
            if Instant::now() + wait + least >= end {
                return Err((error, tries));
            }
            // If the refresh hangs, abandon it when the backoff ends. The next attempt reveals
            // more.
            let asked = timeout(
                wait.max(Duration::from_millis(100)),
                Box::pin(discovery.refresh()),
            );
            let _ = tokio::join!(sleep(wait), asked);
            if Instant::now() + least >= end {
                return Err((error, tries));
            }
        }
    }

    async fn attempt<T, F: Attempt<T>>(
        &self,
        address: &str,
        budget: Duration,
        if_unknown: IfUnknown,
        call: &impl Fn(Connection, Duration) -> F,
    ) -> Result<T, AttemptError> {
        let begun = Instant::now();
        let pool = &self.discovery.pool;
        let term = self.discovery.elections.term();
        let mut first = true;
        loop {
            let node = match pool.connected(address) {
                Some(node) if if_unknown == IfUnknown::Repeat || node.pulse().is_recent() => node,
                _ => {
                    Box::pin(self.connect_within(
                        address,
                        budget.saturating_sub(begun.elapsed()),
                        if_unknown,
                    ))
                    .await?
                }
            };
            let left = budget.saturating_sub(begun.elapsed());
            let mut answer = pin!(call(node.clone(), left));
            let mut answered = timeout(left.min(LOOK_AFTER), &mut answer).await;
            if answered.is_err() && left > LOOK_AFTER {
                answered = tokio::select! {
                    biased;
                    answered = timeout(budget.saturating_sub(begun.elapsed()), answer) => answered,
                    () = Box::pin(self.discovery.gone_on_without(address, term)) => {
                        return Err(pool.evict_if_broken(&node, AttemptError::left_behind(address)));
                    }
                };
            }
            let error = match answered {
                Ok(Ok(value)) => {
                    node.pulse().note_answer();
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
        budget: Duration,
        if_unknown: IfUnknown,
    ) -> Result<Connection, AttemptError> {
        let pool = &self.discovery.pool;
        let term = self.discovery.elections.term();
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
        let early = budget.min(SHORT_CONNECT_TIMEOUT);
        let elapsed = match timeout(early, &mut connecting).await {
            Ok(node) => return node,
            Err(elapsed) => elapsed,
        };
        if !pool.has_other_than(address) {
            tokio::select! {
                connected = timeout(budget - early, connecting) => {
                    if let Ok(node) = connected {
                        return node;
                    }
                }
                () = self.discovery.gone_on_without(address, term) => {}
            }
        }
        Err(AttemptError::unreachable(address, &elapsed))
    }
}

/// An attempt with an unknown outcome may still commit, whatever later attempts returned.
pub(crate) fn txn_error((error, tries): (AttemptError, Tries)) -> TxnError {
    if tries.unknown == 0 {
        TxnError::NotCommitted(error.failure)
    } else {
        TxnError::Unknown(error.failure)
    }
}
