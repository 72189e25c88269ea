//! A watch delivers transactions in commit order, each exactly once, and reconnects when a node
//! fails.
//!
//! ```text
//! position ──> a node: WatchRequest(after) ──> Begin(position) ──> Transaction | Progress ...
//!          ──> the next node
//! ```
//!
//! `order.rs` checks every message, so a missing, repeated or late transaction is an error and is
//! never delivered.
//!
//! Each watch has its own connection, so that a slow consumer does not fill the flow-control window
//! of other calls.

mod batches;
mod change;
mod error;
mod messages;
mod order;
mod start;

use std::fmt;
use std::time::Duration;

use calamus_proto::v1::watch_batches_response::Content;
use calamus_proto::v1::watch_request::Start;
use calamus_proto::v1::watch_response::Event;
use calamus_proto::v1::{
    Member, Range, ReadPoint, WatchBatchesResponse, WatchEnd, WatchNow, WatchOldest, WatchRequest,
    watch_end,
};
use tokio::time::{Instant, sleep, timeout};

use batches::Unpacker;
pub use change::{Change, Previous, WatchedTxn};
use error::NotHeldBy;
pub use error::WatchError;
use messages::WatchMessages;
use order::{Cursor, OrderViolation};
use start::{StartError, StartTask};

use crate::api::client::Client;
use crate::discovery::frozen::LOOK_AFTER;
use crate::discovery::routing::Purpose;
use crate::model::options::MAX_TIMEOUT;
use crate::model::position::Position;
use crate::model::process::fresh_rng;
use crate::model::time::millis;
use crate::transport::attempt_error::AttemptError;

/// Where a watch starts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum WatchFrom {
    /// With the transactions committed after the watch is created, however late [`Watch::next`] is
    /// called.
    ///
    /// A task fetches the cluster's position immediately, and writes of this client and its clones
    /// wait for it. The watch may miss what other clients commit during that round trip, which
    /// takes about 10 ms longer if the caller blocks its thread. To be sure, wait for
    /// [`WatchEvent::Began`] first. Outside a runtime, the watch starts at the first
    /// [`Watch::next`].
    #[default]
    Now,
    /// With the oldest transaction in the journal of the first node that responds.
    Oldest,
    /// After this position.
    After(Position),
}

/// The low-level options of a [`Watch`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct WatchOptions {
    pub from: WatchFrom,
    pub range: Range,
    pub keys_only: bool,
    pub include_system: bool,
    /// Zero for the default, 2 s.
    pub heartbeat: Duration,
}

/// An event of a watch. The application can save [`Watch::position`] after any event.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum WatchEvent {
    /// A node has started streaming after this position. Sent at the start and after each
    /// reconnect.
    Began(Position),
    /// A complete transaction.
    Txn(WatchedTxn),
    /// No matching change lies before the new position. [`crate::ReadInfo`]`::from` gives the
    /// node's position and age.
    Progress(ReadPoint),
}

/// The client diagnoses the cluster if the node is silent, or out of contact with a quorum, for
/// this long.
const STALE: Duration = Duration::from_secs(1);
/// The client looks for a new leader if the node is out of contact with a quorum for this long.
const OUT_OF_CONTACT: Duration = Duration::from_millis(300);

/// A stream from one node.
struct Connected {
    address: String,
    messages: WatchMessages,
    unpacker: Unpacker,
    /// The newest term whose election is known not to have left the node behind.
    term: u64,
    /// The node's last progress was old: it is cut off, or the cluster has no quorum.
    lags: bool,
}

/// A stream of committed changes. Created by [`crate::Tree::watch`] or [`Client::watch_all`].
///
/// It delivers each transaction exactly once, in commit order, and reconnects when a node fails. To
/// continue after a restart, save [`Watch::position`] and pass it to [`WatchFrom::After`]. An
/// option that is set later holds from the next event on.
pub struct Watch {
    client: Client,
    tree: String,
    options: WatchOptions,
    previous: bool,
    cursor: Cursor,
    /// Present while the start position is being fetched.
    begin: Option<StartTask>,
    connected: Option<Connected>,
    not_held: NotHeldBy,
    rng: rand::rngs::SmallRng,
}

impl fmt::Debug for Watch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watch")
            .field("tree", &self.tree)
            .field("position", &self.position())
            .finish_non_exhaustive()
    }
}

/// Why a node's stream ended.
enum StreamEnd {
    /// The watch may be able to reconnect.
    AttemptError(AttemptError),
    Fatal(WatchError),
    NotHeld {
        oldest: Position,
        members: Vec<Member>,
    },
}

impl Client {
    /// Watches the committed changes to all trees.
    pub fn watch_all(&self, from: WatchFrom) -> Watch {
        let options = WatchOptions {
            from,
            ..WatchOptions::default()
        };
        self.watch("", options)
    }

    #[doc(hidden)]
    pub fn watch(&self, tree: impl Into<String>, options: WatchOptions) -> Watch {
        let position = match &options.from {
            WatchFrom::After(position) => Some(position.clone()),
            WatchFrom::Now | WatchFrom::Oldest => None,
        };
        Watch {
            client: self.with_max_age_ms(None),
            tree: tree.into(),
            cursor: Cursor::at(position),
            begin: if options.from == WatchFrom::Now {
                StartTask::now(self)
            } else {
                None
            },
            options,
            previous: false,
            connected: None,
            not_held: NotHeldBy::default(),
            rng: fresh_rng(),
        }
    }
}

impl Watch {
    /// Omits the values.
    #[must_use]
    pub fn keys_only(mut self) -> Watch {
        self.options.keys_only = true;
        self.disconnect();
        self
    }

    /// Asks for the values that puts and deletes replace: see
    /// [`WatchedTxn::changes_with_previous`].
    #[must_use]
    pub fn with_previous(mut self) -> Watch {
        self.previous = true;
        self.disconnect();
        self
    }

    /// Sets the interval of [`WatchEvent::Progress`] on an idle watch: at least 50 ms, and 2 s by
    /// default.
    ///
    /// A missing heartbeat is how a watch notices a silent leader, unless another call of the
    /// client notices first. So a program that only watches moves sooner with a shorter interval.
    #[must_use]
    pub fn heartbeat(mut self, heartbeat: Duration) -> Watch {
        self.options.heartbeat = heartbeat;
        self.disconnect();
        self
    }

    /// The position up to which everything has been delivered; `None` until the start position is
    /// known.
    #[must_use]
    pub fn position(&self) -> Option<&Position> {
        self.cursor.position()
    }

    /// The address of the node that currently serves the watch.
    #[must_use]
    pub fn node(&self) -> Option<&str> {
        self.connected
            .as_ref()
            .map(|connected| connected.address.as_str())
    }

    /// Waits for the next transaction. Cancel safe.
    ///
    /// # Errors
    /// [`WatchError`].
    pub async fn next(&mut self) -> Result<WatchedTxn, WatchError> {
        loop {
            if let WatchEvent::Txn(txn) = self.next_event().await? {
                return Ok(txn);
            }
        }
    }

    /// Waits for the next event of any kind. Cancel safe.
    ///
    /// # Errors
    /// [`WatchError`].
    pub async fn next_event(&mut self) -> Result<WatchEvent, WatchError> {
        loop {
            if let Some(event) = self.next_unpacked()? {
                return Ok(event);
            }
            if let Some(event) = self.receive().await? {
                return Ok(event);
            }
        }
    }

    /// Takes a transaction from the batches already received.
    fn next_unpacked(&mut self) -> Result<Option<WatchEvent>, WatchError> {
        let Some(connected) = &mut self.connected else {
            return Ok(None);
        };
        let taken = match connected.unpacker.next() {
            Ok(Some((follows, txn))) => self.cursor.batched(follows, txn).map(Some),
            Ok(None) => Ok(None),
            Err(violation) => Err(violation),
        };
        taken.map_err(|violation| self.out_of_order(violation))
    }

    /// Receives one message, and reconnects as needed. Returns `None` for batches, and for a part
    /// of a transaction.
    #[calamus_proto::compiled_once]
    async fn receive(&mut self) -> Result<Option<WatchEvent>, WatchError> {
        let mut failures = 0;
        let mut failed = None;
        let mut since = Instant::now();
        loop {
            let broken = match self.try_next(failed.as_deref()).await {
                Ok(event) => return Ok(event),
                Err(broken) => broken,
            };
            let address = self.disconnect();
            match broken {
                StreamEnd::Fatal(error) => return Err(error),
                StreamEnd::NotHeld { oldest, members } => {
                    let address = address.expect("a connected node sent this");
                    self.not_held.note(address.clone(), oldest, members);
                    if let Some(error) = self.purged_everywhere() {
                        return Err(error);
                    }
                    failed = Some(address);
                }
                StreamEnd::AttemptError(error) if !error.retryable => {
                    return Err(WatchError::Refused(error.failure));
                }
                StreamEnd::AttemptError(error) => {
                    // The deadline counts from the first failure, not from the start of the wait.
                    if failures == 0 {
                        since = Instant::now();
                    }
                    failed = error.failure.node.clone();
                    failures += 1;
                    self.back_off(error, failures, since).await?;
                }
            }
        }
    }

    /// Records a failed attempt, and waits before the next. Fails if that would pass the deadline,
    /// which counts from `since`.
    async fn back_off(
        &mut self,
        error: AttemptError,
        failures: u32,
        since: Instant,
    ) -> Result<(), WatchError> {
        let discovery = self.client.discovery();
        match error.failure.node.as_deref() {
            Some(node) if error.broken => discovery.failed(node, error.is_unreachable()),
            Some(node) if error.is_foreign() => discovery.routing().mark_foreign(node, ""),
            _ => {}
        }

        let options = self.client.options();
        let wait = options.backoff.wait(failures, &mut self.rng);
        if since.elapsed() + wait >= options.deadline {
            let mut failure = self.client.retrier.explained(error, since).failure;
            failure.attempts = failures;
            let not_held = self.not_held.error(self.cursor.position_or_start());
            return Err(not_held.unwrap_or(WatchError::Unavailable(failure)));
        }

        let refresh = timeout(
            wait.max(Duration::from_millis(100)),
            discovery.look_for_leader(),
        );
        let diagnose = async {
            if since.elapsed() >= Duration::from_secs(1) {
                discovery.diagnose(true).await;
            }
        };
        let _ = tokio::join!(sleep(wait), refresh, diagnose);
        Ok(())
    }

    /// One attempt of [`Self::receive`].
    async fn try_next(&mut self, failed: Option<&str>) -> Result<Option<WatchEvent>, StreamEnd> {
        self.await_start().await?;
        self.leave_lagging_node().await?;
        if self.connected.is_none() {
            self.connect(failed).await?;
        }
        let message = self.next_message().await?;
        self.accept(message)
    }

    /// Waits for the start position, if it is still being fetched.
    async fn await_start(&mut self) -> Result<(), StreamEnd> {
        let Some(begin) = &mut self.begin else {
            return Ok(());
        };
        let begun = begin.wait(self.client.options().deadline).await;
        if !matches!(begun, Err(StartError::NotYet(_))) {
            self.begin = None;
        }
        match begun {
            Ok(position) => {
                self.cursor = Cursor::at(Some(position));
                Ok(())
            }
            Err(StartError::Dropped(failure)) => {
                Err(StreamEnd::Fatal(WatchError::Refused(failure)))
            }
            Err(StartError::NotYet(failure) | StartError::RuntimeEnded(failure)) => {
                Err(StreamEnd::Fatal(WatchError::Unavailable(failure)))
            }
        }
    }

    /// Ends the stream of a node that lags, if another node is up to date.
    async fn leave_lagging_node(&mut self) -> Result<(), StreamEnd> {
        let Some(connected) = &mut self.connected else {
            return Ok(());
        };
        if !connected.lags {
            return Ok(());
        }

        // Without a quorum, no other node has anything newer.
        let discovery = self.client.discovery();
        if discovery.other_serves_reads(&connected.address).await {
            return Err(lost(
                &connected.address,
                "it has lost contact with the cluster",
            ));
        }
        connected.lags = false;
        Ok(())
    }

    /// Waits for the connected node's next message.
    async fn next_message(&mut self) -> Result<WatchBatchesResponse, StreamEnd> {
        let connected = self.connected.as_mut().expect("connected just now");
        let discovery = self.client.discovery();
        let heartbeat = if self.options.heartbeat.is_zero() {
            Duration::from_secs(2)
        } else {
            self.options.heartbeat.min(MAX_TIMEOUT)
        };
        // On a slow machine, two heartbeats may be late.
        let gap = heartbeat * 2 + self.client.options().attempt_timeout;
        let late = (heartbeat * 3 / 2).max(STALE).min(gap);

        let Connected {
            address,
            messages,
            term,
            ..
        } = connected;
        let message = async {
            if let Ok(message) = timeout(late, messages.message()).await {
                return Ok(message);
            }
            start_diagnosis(&self.client);
            timeout(gap - late, messages.message()).await
        };
        let ask_from = Instant::now() + heartbeat + LOOK_AFTER;
        let message = tokio::select! {
            biased;
            message = message => message,
            () = discovery.gone_on_without_noting(address, term, ask_from) => {
                return Err(StreamEnd::AttemptError(AttemptError::left_behind(address)));
            }
        };

        let error = match message {
            Ok(Ok(Some(message))) => return Ok(message),
            Ok(Ok(None)) => AttemptError::lost(address, "the stream ended unexpectedly"),
            Ok(Err(status)) => AttemptError::of(&status, address),
            Err(_) => AttemptError::silent(address, gap),
        };
        Err(StreamEnd::AttemptError(error))
    }

    /// Checks the order of a message, and turns it into an event.
    fn accept(&mut self, message: WatchBatchesResponse) -> Result<Option<WatchEvent>, StreamEnd> {
        let connected = self.connected.as_mut().expect("it has sent the message");
        let event = match message.content {
            Some(Content::List(list)) => {
                connected.unpacker.load(list);
                return Ok(None);
            }
            Some(Content::Single(single)) => single.event,
            None => None,
        };

        let taken = match event {
            Some(Event::Begin(begin)) => {
                self.not_held = NotHeldBy::default();
                let position = begin.position.unwrap_or_default();
                self.cursor.begin(position).map(Some)
            }
            Some(Event::Transaction(part)) => self.cursor.transaction(part),
            Some(Event::Progress(progress)) => {
                let point = progress.read_point.as_ref();
                let age = Duration::from_micros(point.map_or(0, |point| point.age_micros));
                if age > OUT_OF_CONTACT {
                    self.client.discovery().ask_all_if_due();
                }
                if age > STALE {
                    start_diagnosis(&self.client);
                }
                let retrier = &self.client.retrier;
                connected.lags = retrier.avoid_if_lagging(&connected.address, point);
                self.cursor.progress(progress).map(Some)
            }
            Some(Event::End(end)) => return Err(self.ended(end)),
            // An event from a newer version. Skipping it could lose changes.
            None => {
                let what = "it sent an event unknown to this version";
                return Err(lost(&connected.address, what));
            }
        };
        taken.map_err(|violation| StreamEnd::Fatal(self.out_of_order(violation)))
    }

    /// Leaves the node that broke the order.
    fn out_of_order(&mut self, OrderViolation(what): OrderViolation) -> WatchError {
        let node = self.disconnect().unwrap_or_default();
        WatchError::OutOfOrder {
            position: self.cursor.position_or_start(),
            node,
            what,
        }
    }

    /// Drops the stream with all that is not yet delivered. Returns the node's address.
    fn disconnect(&mut self) -> Option<String> {
        self.cursor.discard_parts();
        self.connected.take().map(|connected| connected.address)
    }

    async fn connect(&mut self, failed: Option<&str>) -> Result<(), StreamEnd> {
        let options = self.client.options();
        let discovery = self.client.discovery();
        discovery.keep_fresh();
        let term = discovery.elections.term();
        let unasked = discovery.routing().pick_except(&self.not_held.asked);
        let address = match unasked {
            Some(address) => address,
            None => discovery
                .pick(options.read_from, failed, Purpose::Read)
                .map_err(StreamEnd::AttemptError)?,
        };

        let call = WatchMessages::open(&discovery.pool, &address, self.request(), self.previous);
        let limit = options.attempt_timeout;
        let ask_from = Instant::now() + LOOK_AFTER;
        let answered = tokio::select! {
            biased;
            answered = discovery.with_diagnosis(timeout(limit, call)) => {
                answered.unwrap_or_else(|_| Err(AttemptError::silent(&address, limit)))
            }
            () = discovery.gone_on_without(&address, term, ask_from) => {
                Err(AttemptError::left_behind(&address))
            }
        };
        let messages = answered.map_err(StreamEnd::AttemptError)?;

        tracing::debug!(address, "watching");
        self.connected = Some(Connected {
            address,
            messages,
            unpacker: Unpacker::default(),
            term,
            lags: false,
        });
        Ok(())
    }

    /// The request that continues the watch at its position.
    fn request(&self) -> WatchRequest {
        let heartbeat_ms = u32::try_from(millis(self.options.heartbeat)).unwrap_or(u32::MAX);
        let start = match (self.position(), &self.options.from) {
            (Some(position), _) => Start::After(position.clone().into()),
            (None, WatchFrom::Oldest) => Start::Oldest(WatchOldest {}),
            (None, _) => Start::Now(WatchNow {}),
        };
        WatchRequest {
            tree: self.tree.clone(),
            range: Some(self.options.range.clone()),
            start: Some(start),
            keys_only: self.options.keys_only,
            include_system: self.options.include_system,
            heartbeat_ms,
        }
    }

    fn ended(&self, end: WatchEnd) -> StreamEnd {
        match end.why {
            Some(watch_end::Why::NotHeld(not_held)) => StreamEnd::NotHeld {
                oldest: not_held.oldest.unwrap_or_default().into(),
                members: not_held.members,
            },
            Some(watch_end::Why::OtherTimeline(other)) => {
                StreamEnd::Fatal(WatchError::OtherTimeline {
                    position: self.cursor.position_or_start(),
                    database_id: other.database_id,
                    timeline: other.timeline,
                    forked_at_txn: other.forked_at_txn,
                })
            }
            None => lost(
                self.node().unwrap_or_default(),
                "it ended the stream for an unknown reason",
            ),
        }
    }

    /// Returns the error once every known member has reported that it purged the position.
    fn purged_everywhere(&self) -> Option<WatchError> {
        let discovery = self.client.discovery();
        let unasked = discovery.routing().pick_except(&self.not_held.asked);
        if unasked.is_some() {
            return None;
        }
        self.not_held.error(self.cursor.position_or_start())
    }
}

fn start_diagnosis(client: &Client) {
    let discovery = client.discovery().clone();
    tokio::spawn(async move { discovery.diagnose(false).await });
}

fn lost(address: &str, what: &str) -> StreamEnd {
    StreamEnd::AttemptError(AttemptError::lost(address, what))
}

#[cfg(test)]
mod watch_test;
