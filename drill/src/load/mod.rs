//! The load of a drill: clients that write and read, and record every response.
//!
//! Half of the clients use single keys (`registers`), and half run transactions on lists (`lists`).
//! Every written value is unique, so a read identifies the write that it saw. A client has one call
//! in flight and keeps to its share of the rate. Reads go to all nodes in turn. The load regularly
//! switches to new keys, which keeps lists and histories short.
//!
//! Each client has a session, so it can retry a transaction whose response was lost. Unknown
//! outcomes are therefore rare, and a transaction that runs twice is a bug.
//!
//! [`Runs`] is a separate load, for transactions that retry.

mod lists;
mod registers;
mod runs;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use calamus_client::{Client, Committed, Credentials, Options, ReadFrom, Session, Txn, TxnError};
use calamus_harness::{Context, Error, Result};
use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::history::{ClientId, Clock, KeyCall, Recorder, TransactionCall};
use crate::timeline::{CallKind, Ending, Timeline};
pub use lists::TREE as LISTS;
pub(crate) use lists::{Lists, decode_lists};
pub use registers::TREE as REGISTERS;
pub use runs::{Runs, RunsReport};

#[doc(hidden)]
#[deprecated(note = "use `CallOutcome` and `Histories`")]
pub use self::{CallOutcome as Told, Histories as Noted};

/// The deadline of a call, including retries. It is longer than any fault in a scenario.
const DEADLINE: Duration = Duration::from_secs(40);

/// The size and speed of a load.
#[derive(Clone, Debug)]
pub struct LoadOptions {
    /// The number of clients of each kind.
    pub clients: usize,
    /// The approximate total of calls per second.
    pub rate: u32,
    /// The seed of all random choices.
    pub seed: u64,
}

/// The outcome of a call, as reported to its client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallOutcome {
    /// The call was acknowledged.
    Done,
    /// The call certainly had no effect.
    NotDone,
    /// The call may or may not have had an effect.
    Unknown,
}

/// Makes the clients of a load wait before their next call. Clones share the switch.
#[derive(Clone, Default)]
pub(crate) struct Pause(watch::Sender<bool>);

impl Pause {
    pub(crate) fn set(&self, paused: bool) {
        self.0.send_replace(paused);
    }

    /// The number of clients that wait, and so have no call in flight.
    pub(crate) fn waiting(&self) -> usize {
        self.0.receiver_count()
    }

    async fn wait_until_over(&self) {
        let mut changes = self.0.subscribe();
        let over = changes.wait_for(|paused| !paused).await;
        over.expect("the sender outlives this call");
    }
}

/// The state that all clients share.
pub(crate) struct LoadState {
    pub(crate) timeline: Arc<Timeline>,
    pub(crate) registers: Recorder<KeyCall>,
    pub(crate) transactions: Recorder<TransactionCall>,
    /// The outcome of each append, by element.
    pub(crate) appends: Mutex<BTreeMap<u64, CallOutcome>>,
    /// The next unused value.
    next: AtomicU64,
    stop: AtomicBool,
    renews_sessions: AtomicBool,
    pause: Pause,
    /// The minimum time between the starts of two calls of one client.
    pace: Duration,
}

impl LoadState {
    /// Adds a completed call to the timeline and returns its outcome.
    fn record<T>(
        &self,
        kind: CallKind,
        result: &Result<T, CallOutcome>,
        began_us: u64,
    ) -> CallOutcome {
        let outcome = match result {
            Ok(_) => CallOutcome::Done,
            Err(outcome) => *outcome,
        };
        let ending = match outcome {
            CallOutcome::Done => Ending::Done,
            CallOutcome::NotDone => Ending::Refused,
            CallOutcome::Unknown => Ending::Unknown,
        };
        self.timeline.answered(kind, ending, began_us);
        outcome
    }

    /// Returns a value that was never written.
    pub(crate) fn fresh(&self) -> u64 {
        self.next.fetch_add(1, Ordering::Relaxed)
    }

    pub(crate) fn stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    /// Waits for a client's next turn.
    pub(crate) async fn pace(&self, began: tokio::time::Instant) {
        tokio::time::sleep_until(began + self.pace).await;
        self.pause.wait_until_over().await;
    }
}

/// A client with its session.
struct Caller {
    client: Client,
    session: Session,
}

impl Caller {
    async fn send(&mut self, shared: &LoadState, txn: Txn) -> Result<Committed, CallOutcome> {
        let failure = match self.session.txn(txn.deadline(DEADLINE)).await {
            Ok(committed) => return Ok(committed),
            Err(TxnError::NotCommitted(_)) => return Err(CallOutcome::NotDone),
            Err(TxnError::Unknown(failure)) => failure,
        };
        if failure.reason == "no_such_session"
            && shared.renews_sessions.load(Ordering::Relaxed)
            && let Ok(session) = self.client.session().await
        {
            self.session = session;
        }
        Err(CallOutcome::Unknown)
    }
}

/// A running load.
pub struct Load {
    shared: Arc<LoadState>,
    clients: JoinSet<Result<()>>,
    /// A clone of each client, which shows what it knows of the cluster.
    pub(crate) handles: Vec<Client>,
}

/// Everything that the clients of a load recorded.
pub struct Histories {
    /// The calls on single keys.
    pub registers: Recorder<KeyCall>,
    /// The transactions on lists.
    pub transactions: Recorder<TransactionCall>,
    /// The outcome of each append, by element.
    pub appends: BTreeMap<u64, CallOutcome>,
}

/// The client's default timeouts, for the scenarios that measure what a program sees. The deadline
/// outlasts every fault, and reads go to all nodes so that the checks cover them.
pub(crate) fn default_client_options() -> Options {
    Options {
        deadline: DEADLINE,
        read_from: ReadFrom::Spread,
        ..Options::default()
    }
}

/// Short timeouts, for the other scenarios. Their clients abandon and repeat many more attempts,
/// which the checks then cover.
///
/// Clients with TLS keep the defaults. After a restart they all connect at once, so on a busy machine
/// they would abandon their handshakes, and the repeated ones would keep the machine busy.
pub(crate) fn client_options(credentials: &Credentials) -> Options {
    if credentials.dialer().is_secure() {
        return default_client_options();
    }
    Options {
        attempt_timeout: Duration::from_millis(500),
        connect_timeout: Duration::from_millis(300),
        ..default_client_options()
    }
}

impl Load {
    /// Starts the clients against the cluster at `addresses`.
    ///
    /// # Errors
    /// If no node responds.
    pub async fn begin(
        addresses: &[String],
        options: &LoadOptions,
        timeline: Arc<Timeline>,
    ) -> Result<Load> {
        Load::begin_as(addresses, &Credentials::default(), options, timeline).await
    }

    /// As [`Load::begin`], with TLS and an identity.
    ///
    /// # Errors
    /// If no node responds, or the credentials are refused.
    pub async fn begin_as(
        addresses: &[String],
        credentials: &Credentials,
        options: &LoadOptions,
        timeline: Arc<Timeline>,
    ) -> Result<Load> {
        let timeouts = client_options(credentials);
        Load::begin_with(addresses, credentials, options, timeouts, timeline).await
    }

    /// As [`Load::begin_as`], with other options for the clients.
    pub(crate) async fn begin_with(
        addresses: &[String],
        credentials: &Credentials,
        options: &LoadOptions,
        client_options: Options,
        timeline: Arc<Timeline>,
    ) -> Result<Load> {
        let clients = u32::try_from(2 * options.clients).expect("there are few clients");
        let clock = Clock::new();
        let shared = Arc::new(LoadState {
            timeline,
            registers: Recorder::new(clock.clone()),
            transactions: Recorder::new(clock),
            appends: Mutex::default(),
            next: AtomicU64::new(1),
            stop: AtomicBool::new(false),
            renews_sessions: AtomicBool::new(false),
            pause: Pause::default(),
            pace: Duration::from_secs(1) * clients / options.rate.max(1),
        });
        let mut running = JoinSet::new();
        let mut handles = Vec::new();
        for number in 0..options.clients {
            for kind in 0..2 {
                let client = Client::connect_as(
                    addresses.to_vec(),
                    client_options.clone(),
                    credentials.clone(),
                )
                .await;
                let client = client.context("a client cannot connect")?;
                let session = client
                    .session()
                    .await
                    .context("a client cannot open a session")?;
                let id = ClientId(u32::try_from(2 * number + kind).expect("there are few clients"));
                let rng = SmallRng::seed_from_u64(
                    options.seed ^ u64::from(id.0).wrapping_mul(0x9e37_79b9_7f4a_7c15),
                );
                let shared = Arc::clone(&shared);
                handles.push(client.clone());
                let caller = Caller { client, session };
                if kind == 0 {
                    running.spawn(registers::run(caller, shared, id, rng));
                } else {
                    running.spawn(lists::run(caller, shared, id, rng));
                }
            }
        }
        Ok(Load {
            shared,
            clients: running,
            handles,
        })
    }

    /// Lets a client replace a session that has ended. A forced promotion ends all sessions. After
    /// any other fault, a new session would hide a bug.
    pub(crate) fn renew_ended_sessions(&self) {
        self.shared.renews_sessions.store(true, Ordering::Relaxed);
    }

    /// The switch that pauses the clients.
    pub(crate) fn pause(&self) -> Pause {
        self.shared.pause.clone()
    }

    /// Stops the clients and waits for calls in flight. Also returns the errors of clients that
    /// stopped early because of a malformed response.
    ///
    /// # Panics
    /// If a client panicked, which is a bug in the load.
    pub async fn stop(self) -> (Histories, Vec<Error>) {
        self.shared.stop.store(true, Ordering::Relaxed);
        self.shared.pause.set(false);
        let results = self.clients.join_all().await;
        let errors = results.into_iter().filter_map(Result::err).collect();
        let shared = Arc::into_inner(self.shared).expect("all clients have ended");
        let LoadState {
            registers,
            transactions,
            appends,
            ..
        } = shared;
        let histories = Histories {
            registers,
            transactions,
            appends: appends.into_inner(),
        };
        (histories, errors)
    }
}
