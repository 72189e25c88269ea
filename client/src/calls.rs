//! The loop around each call: whom to ask, when to ask again, and when to stop.
//!
//! A change is sent to one node at a time, and again only where the answer to the last attempt allows it. A read that has no answer
//! soon is asked of a second node beside the first: whichever answers ends it, and reads leave the other node until it answers
//! again.

use std::pin::{Pin, pin};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use rand::SeedableRng;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use crate::client::{Client, LONGEST, ReadFrom};
use crate::routing::{Left, Purpose};
use crate::connections::Node;
use crate::outcome::{ReadError, TxnError};
use crate::retry::{OTHER_CLUSTER, Refusal, TIMEOUT, UNREACHABLE, had_ended};

/// How often in a row a node's word on who leads is followed at once, without a wait.
const REDIRECTS: u32 = 3;
/// The least time that another attempt is begun with.
const LEAST_ATTEMPT: Duration = Duration::from_millis(250);
/// How long a read has one node to itself.
const SECOND_READ_AFTER: Duration = Duration::from_millis(250);
/// How long a connection may take while there is one to another node, which forwards.
const CONNECT_PATIENCE: Duration = Duration::from_millis(500);

/// What may be done when the outcome of an attempt is unknown.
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
    /// Attempts that came as far as a node which answered for itself, or was lost.
    pub sent: u32,
}

/// How a call is to be made.
#[derive(Clone, Debug)]
struct Plan<'a> {
    purpose: Purpose,
    from: ReadFrom,
    if_unknown: IfUnknown,
    end: Instant,
    /// The node that is not to be asked first.
    but_not: Option<String>,
    /// Where to write down which node is asked.
    asked: Option<&'a Mutex<String>>,
}

type Done<T> = Result<(T, Tries), (Refusal, Tries)>;

impl Client {
    /// A call that changes nothing and that every node answers soon.
    pub(crate) async fn read<T, F, C>(&self, call: C) -> Result<T, ReadError>
    where
        C: Fn(Node, Duration) -> F,
        F: Future<Output = Result<T, Status>>,
    {
        let (begun, asked) = (Instant::now(), Mutex::default());
        let plan = Plan { asked: Some(&asked), ..self.reading(begun) };
        let mut first = pin!(self.attempts(plan, &call));
        let done = match timeout(SECOND_READ_AFTER, &mut first).await {
            Ok(done) => done,
            Err(_) => self.discovery().told(self.read_beside(first, &asked, begun, &call)).await,
        };
        done.map(|(value, _)| value).map_err(|(refusal, _)| ReadError(self.explained(refusal, begun).failure))
    }

    /// A call that changes nothing, and that a node may take its time over.
    pub(crate) async fn read_patiently<T, F, C>(&self, call: C) -> Result<T, ReadError>
    where
        C: Fn(Node, Duration) -> F,
        F: Future<Output = Result<T, Status>>,
    {
        let begun = Instant::now();
        let done = self.discovery().told(self.attempts(self.reading(begun), &call)).await;
        done.map(|(value, _)| value).map_err(|(refusal, _)| ReadError(self.explained(refusal, begun).failure))
    }

    fn reading(&self, begun: Instant) -> Plan<'static> {
        let (purpose, from) = (Purpose::Read, self.options().read_from);
        let end = begun + self.options().deadline;
        Plan { purpose, from, if_unknown: IfUnknown::Repeat, end, but_not: None, asked: None }
    }

    /// Asks a second node what the first has not answered yet.
    async fn read_beside<T, F, C>(
        &self,
        mut first: Pin<&mut impl Future<Output = Done<T>>>,
        asked: &Mutex<String>,
        begun: Instant,
        call: &C,
    ) -> Done<T>
    where
        C: Fn(Node, Duration) -> F,
        F: Future<Output = Result<T, Status>>,
    {
        let second = async {
            let _permit = self.discovery().second_reads.acquire().await;
            let slow = asked.lock().unwrap_or_else(PoisonError::into_inner).clone();
            if !self.discovery().known().has_other_than(&slow) {
                std::future::pending::<()>().await;
            }
            let plan = Plan { but_not: Some(slow.clone()), ..self.reading(begun) };
            (slow, self.attempts(plan, call).await)
        };
        tokio::select! {
            biased;
            done = &mut first => done,
            (slow, done) = second => match done {
                // It ran to the end of its time: so does the first.
                Err((refusal, _)) if refusal.retryable => first.await,
                answered => {
                    self.discovery().leave(&slow, Left::ByReads);
                    answered
                }
            }
        }
    }

    /// A call that may change something.
    pub(crate) async fn change<T, F, C>(
        &self,
        from: ReadFrom,
        if_unknown: IfUnknown,
        deadline: Duration,
        call: C,
    ) -> Result<(T, Tries), TxnError>
    where
        C: Fn(Node, Duration) -> F,
        F: Future<Output = Result<T, Status>>,
    {
        // An attempt that ended unknown may still commit: what a later one was told does not change that.
        let told = |(refusal, tries): (Refusal, Tries)| match tries.unknown {
            0 => TxnError::NotCommitted(refusal.failure),
            _ => TxnError::Unknown(refusal.failure),
        };
        self.run(from, if_unknown, deadline, call).await.map_err(told)
    }

    /// Calls until it worked, cannot work, must not be repeated, or the deadline is over.
    pub(crate) async fn run<T, F, C>(
        &self,
        from: ReadFrom,
        if_unknown: IfUnknown,
        deadline: Duration,
        call: C,
    ) -> Done<T>
    where
        C: Fn(Node, Duration) -> F,
        F: Future<Output = Result<T, Status>>,
    {
        let begun = Instant::now();
        self.discovery().beginnings.over(deadline).await;
        let plan = Plan {
            purpose: Purpose::Change,
            from,
            if_unknown,
            end: begun + deadline.min(LONGEST),
            but_not: None,
            asked: None,
        };
        let done = self.discovery().told(self.attempts(plan, &call)).await;
        done.map_err(|(refusal, tries)| (self.explained(refusal, begun), tries))
    }

    /// The error of a call with what it waited for.
    pub(crate) fn explained(&self, mut refusal: Refusal, begun: Instant) -> Refusal {
        if refusal.retryable
            && let Some(waiting) = self.discovery().waits.found_since(begun)
            && !refusal.failure.message.contains(&waiting.message)
        {
            refusal.failure.message = format!("{}; {waiting}", refusal.failure.message);
        }
        refusal
    }

    async fn attempts<T, F, C>(&self, plan: Plan<'_>, call: &C) -> Done<T>
    where
        C: Fn(Node, Duration) -> F,
        F: Future<Output = Result<T, Status>>,
    {
        let Plan { purpose, from, if_unknown, end, but_not: mut failed, asked } = plan;
        let discovery = self.discovery();
        // A last attempt with no time for an answer would make an unknown outcome out of a known one.
        let least = LEAST_ATTEMPT.min(end.saturating_duration_since(Instant::now()) / 4);
        let mut rng = rand::rngs::SmallRng::from_os_rng();
        let (mut tries, mut redirects, mut failures) = (Tries::default(), 0, 0);
        let mut attempt_timeout = self.options().attempt_timeout;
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
                        address.clone_into(&mut asked.lock().unwrap_or_else(PoisonError::into_inner));
                    }
                    let result = self.attempt(&address, budget, call).await;
                    (address, result)
                }
                Err(refusal) => (String::new(), Err(refusal)),
            };
            let mut refusal = match result {
                Ok(value) => return Ok((value, tries)),
                Err(refusal) => refusal,
            };
            tracing::debug!(address, reason = refusal.failure.reason, unknown = refusal.unknown, "attempt failed");
            refusal.failure.attempts = tries.attempts;
            let unreachable = refusal.failure.reason == UNREACHABLE;
            let stranger = refusal.failure.reason == OTHER_CLUSTER;
            tries.unknown += u32::from(refusal.unknown);
            tries.sent += u32::from(!unreachable && !stranger);
            if refusal.failure.reason == TIMEOUT {
                attempt_timeout = attempt_timeout.saturating_mul(2);
            }
            if refusal.broken {
                discovery.failed(&address, unreachable);
            } else if stranger && !address.is_empty() {
                discovery.known().is_stranger(&address, "");
            }
            let named = refusal.leader.as_deref().filter(|leader| **leader != *address);
            // A node that forwards names the leader also when it got no answer from it: that one is not to be asked next.
            let elsewhere = named.is_some() && !refusal.leader_is_silent();
            match named {
                Some(leader) if elsewhere => discovery.hint(leader),
                Some(leader) => discovery.failed(leader, false),
                None => {}
            }
            if !refusal.retryable || (refusal.unknown && if_unknown == IfUnknown::Stop) {
                return Err((refusal, tries));
            }
            discovery.waits.refused(&refusal.failure.message);
            // A leader that refuses a change for a moment is the one to ask again; after worse, another node has to forward. A
            // read has no need of this node: it may be filled, or far behind.
            let reads = purpose == Purpose::Read;
            if reads && !refusal.broken && !stranger {
                discovery.leave(&address, Left::ByReads);
            }
            failed = (refusal.broken || refusal.unknown || stranger || reads).then_some(address);
            if elsewhere && redirects < REDIRECTS {
                redirects += 1;
                continue;
            }
            redirects = 0;
            failures += 1;
            let wait = self.options().backoff.wait(failures, &mut rng);
            if Instant::now() + wait + least >= end {
                return Err((refusal, tries));
            }
            // The round of questions is left at the end of the wait if it hangs: the next attempt tells more.
            let asked = timeout(wait.max(Duration::from_millis(100)), discovery.refresh());
            let _ = tokio::join!(sleep(wait), asked);
            if Instant::now() + least >= end {
                return Err((refusal, tries));
            }
        }
    }

    async fn attempt<T, F, C>(&self, address: &str, budget: Duration, call: &C) -> Result<T, Refusal>
    where
        C: Fn(Node, Duration) -> F,
        F: Future<Output = Result<T, Status>>,
    {
        let (begun, nodes) = (Instant::now(), &self.discovery().nodes);
        let mut first = true;
        loop {
            let node = self.connect_within(address, budget.saturating_sub(begun.elapsed())).await?;
            let left = budget.saturating_sub(begun.elapsed());
            let refusal = match timeout(left, call(node.clone(), left)).await {
                Ok(Ok(value)) => return Ok(value),
                Ok(Err(status)) if first && had_ended(&status) => {
                    nodes.forget(&node);
                    first = false;
                    continue;
                }
                Ok(Err(status)) => Refusal::of(&status, address),
                Err(_) => Refusal::silent(address, left),
            };
            if refusal.broken {
                nodes.forget(&node);
            }
            return Err(refusal);
        }
    }

    /// Nothing is sent yet: so a connection that takes long may be given up for another node's.
    async fn connect_within(&self, address: &str, budget: Duration) -> Result<Node, Refusal> {
        let nodes = &self.discovery().nodes;
        let mut connecting = pin!(nodes.connect(address));
        let early = budget.min(CONNECT_PATIENCE);
        let elapsed = match timeout(early, &mut connecting).await {
            Ok(node) => return node,
            Err(elapsed) => elapsed,
        };
        if nodes.has_other_than(address) {
            return Err(Refusal::unreachable(address, &elapsed));
        }
        timeout(budget - early, connecting).await.unwrap_or_else(|elapsed| Err(Refusal::unreachable(address, &elapsed)))
    }
}
