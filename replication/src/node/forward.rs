//! Forwards transactions from a follower to the leader.
//!
//! A forwarded transaction names the leader's term and runs only in that term, so later leaders
//! reject a delayed copy. A node that stalls *before* forwarding names the term that it knows when
//! it resumes; `sessions` covers that case.
//!
//! A transaction goes one of two ways, and never both. It takes the stream, which carries many in a
//! message, if that is open and has room, and if the transaction is small. Otherwise it takes a single
//! call, on another connection. So it never waits for a stream to open, and a leader of an older
//! release gets single calls. The success of such a call opens the stream, unless one already works.
//!
//! | error | outcome |
//! | --- | --- |
//! | the leader responded with an outcome | that outcome |
//! | connecting failed, the leader's copy of the database is closed, or the stream ended before it sent the transaction | not committed, retryable |
//! | anything else: reset, timeout, unrecognised response | unknown |
//!
//! A stalled or partitioned leader would hold a forwarded transaction until its timeout. Once a
//! later term has a leader, the old one can commit nothing more. The sender therefore reports
//! *unknown* early, so that the client can turn to the new leader.
//!
//! | file | role |
//! | --- | --- |
//! | `stream` | the follower's end of a stream, and why its outcomes are true |
//! | `ledger` | the state of each write on a stream |
//! | `window` | the limits of a stream |
//! | `outcomes` | the errors |

mod ledger;
pub(super) mod outcomes;
mod stream;
pub(super) mod window;

#[cfg(test)]
mod ledger_test;
#[cfg(test)]
mod rig_test;
#[cfg(test)]
mod stream_test;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use calamus_disk::ids::{ClusterId, RaftId, Term};
use calamus_engine::limits::tuned;
use calamus_proto::EXTENSION_LAYER;
use calamus_proto::raft::v1::ForwardRequest;
use calamus_proto::v1::operation::Kind;
use calamus_proto::v1::{TxnRequest, TxnResponse};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};
use tonic::Status;

use self::outcomes::{from_status, replaced, timed_out, to_status};
use self::stream::ForwardStream;
use self::window::LARGE_BYTES;
use crate::consensus::{LeaderInfo, Leadership};
use crate::error::{TxnError, reason};
use crate::groups::route::{ForwardingClients, Route};
use crate::leader::merger::Merger;
use crate::options::Reach;
use crate::types;

/// What a node has forwarded to its leaders, since it started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ForwardingStats {
    /// The transactions that it has given to a stream.
    pub on_streams: u64,
    /// The messages that it has sent on those streams.
    pub stream_messages: u64,
    /// The transactions for which it has made a single call.
    pub single_calls: u64,
}

/// Sends transactions to the leader over dedicated connections, so that they do not queue after
/// frames.
pub struct Forwarding {
    cluster: ClusterId,
    this: RaftId,
    connect_limit: Duration,
    default_timeout: Duration,
    reach: Reach,
    /// The address that was used last, and its clients.
    clients: Mutex<Option<(String, Arc<ForwardingClients>)>>,
    /// The newest stream. It may have ended, or belong to an earlier leader.
    stream: Mutex<Option<Arc<ForwardStream>>>,
    on_streams: AtomicU64,
    stream_messages: Arc<AtomicU64>,
    single_calls: AtomicU64,
}

impl Forwarding {
    /// Creates the forwarder. It connects on first use.
    #[must_use]
    pub fn new(
        cluster: ClusterId,
        this: RaftId,
        connect_limit: Duration,
        default_timeout: Duration,
        reach: Reach,
    ) -> Self {
        Self {
            cluster,
            this,
            connect_limit,
            default_timeout,
            reach,
            clients: Mutex::default(),
            stream: Mutex::default(),
            on_streams: AtomicU64::new(0),
            stream_messages: Arc::default(),
            single_calls: AtomicU64::new(0),
        }
    }

    /// Runs a transaction on the leader, in the leader's term. It makes a single call.
    pub async fn forward(
        &self,
        leader: &LeaderInfo,
        txn: TxnRequest,
    ) -> Result<TxnResponse, TxnError> {
        self.call(leader, txn, false).await
    }

    /// Like [`Self::forward`], for an internal transaction that may access system trees.
    pub async fn forward_system(
        &self,
        leader: &LeaderInfo,
        txn: TxnRequest,
    ) -> Result<TxnResponse, TxnError> {
        self.call(leader, txn, true).await
    }

    /// Runs a transaction on the leader, by the stream if that takes it. The wait ends early if
    /// `leadership` shows a later leader.
    pub(super) async fn send(
        &self,
        leader: &LeaderInfo,
        leadership: &watch::Receiver<Leadership>,
        mut txn: Box<TxnRequest>,
        system: bool,
    ) -> Result<TxnResponse, TxnError> {
        let bytes = txn.encoded_len();
        if bytes <= tuned("forward.large_bytes", LARGE_BYTES)
            && let Some(stream) = self.stream_to(leader)
        {
            let wait = self.timeout_of(&txn);
            let now = Instant::now();
            match stream.try_send(txn, bytes, system, now) {
                Ok(write) => {
                    self.on_streams.fetch_add(1, Relaxed);
                    let answer = timeout_at(now + wait, write.answer()).await;
                    return answer.unwrap_or_else(|_| Err(timed_out(leader, wait)));
                }
                Err(unsent) => txn = unsent,
            }
        }
        // Boxed, so that the future of a write on the stream stays small.
        Box::pin(self.call_and_open_stream(leader, leadership, txn, system)).await
    }

    async fn call_and_open_stream(
        &self,
        leader: &LeaderInfo,
        leadership: &watch::Receiver<Leadership>,
        txn: Box<TxnRequest>,
        system: bool,
    ) -> Result<TxnResponse, TxnError> {
        let answer = self.call(leader, *txn, system);
        let response = unless_superseded(leadership.clone(), leader, answer).await?;
        self.open_stream(leader, leadership);
        Ok(response)
    }

    async fn call(
        &self,
        leader: &LeaderInfo,
        txn: TxnRequest,
        system: bool,
    ) -> Result<TxnResponse, TxnError> {
        let wait = self.timeout_of(&txn);
        let mut client = self.clients(leader)?.for_calls.clone();
        let envelope = Some(types::envelope(self.cluster, self.this, leader.raft_id));
        let request = ForwardRequest {
            envelope,
            term: leader.term.0,
            txn: Some(txn),
            system,
        };
        self.single_calls.fetch_add(1, Relaxed);
        let Ok(result) = timeout(wait, client.forward(request)).await else {
            return Err(timed_out(leader, wait));
        };
        result
            .map(tonic::Response::into_inner)
            .map_err(|status| from_status(&status, leader))
    }

    fn timeout_of(&self, txn: &TxnRequest) -> Duration {
        match txn.timeout_ms {
            0 => self.default_timeout,
            millis => Duration::from_millis(millis.into()),
        }
    }

    fn stream_to(&self, leader: &LeaderInfo) -> Option<Arc<ForwardStream>> {
        let newest = self.stream.lock();
        let stream = newest.as_ref()?;
        (stream.leader() == leader).then(|| Arc::clone(stream))
    }

    /// Begins to open a stream to a leader that has just answered, unless it has one that works.
    fn open_stream(&self, leader: &LeaderInfo, leadership: &watch::Receiver<Leadership>) {
        let mut newest = self.stream.lock();
        if let Some(stream) = &*newest {
            let is_late_answer = leader.term < stream.leader().term;
            let is_usable = stream.leader() == leader && !stream.is_spent(Instant::now());
            if is_late_answer || is_usable {
                return;
            }
        }
        let Ok(clients) = self.clients(leader) else {
            return;
        };
        let stream = ForwardStream::open(
            clients.for_stream.clone(),
            types::envelope(self.cluster, self.this, leader.raft_id),
            leader.clone(),
            given_up(leadership.clone(), leader.term),
            Arc::clone(&self.stream_messages),
        );
        *newest = Some(Arc::new(stream));
    }

    fn clients(&self, leader: &LeaderInfo) -> Result<Arc<ForwardingClients>, TxnError> {
        let wanted = self.reach.address(&leader.name, &leader.address);
        let mut last = self.clients.lock();
        if let Some((address, clients)) = &*last
            && address == wanted
        {
            return Ok(Arc::clone(clients));
        }
        let clients = Arc::new(self.connect(wanted).map_err(|error| {
            let text = format!(
                "the address {:?} of the leader {} is not usable: {error}",
                leader.address, leader.name
            );
            TxnError::not_committed(reason::UNREACHABLE, text)
        })?);
        *last = Some((wanted.to_owned(), Arc::clone(&clients)));
        Ok(clients)
    }

    fn connect(&self, address: &str) -> Result<ForwardingClients, String> {
        let own = self
            .reach
            .connector(self.cluster, self.this, self.connect_limit);
        Route::new(self.reach.group.as_ref(), own).forwarding_clients(address)
    }

    pub(super) fn stats(&self) -> ForwardingStats {
        ForwardingStats {
            on_streams: self.on_streams.load(Relaxed),
            stream_messages: self.stream_messages.load(Relaxed),
            single_calls: self.single_calls.load(Relaxed),
        }
    }
}

/// Whether a transaction may be forwarded only with the flag `system`.
///
/// The node of the client checks its rights, but cannot do so for an extension that it does not
/// know. An older node forwards such a one unchecked. So the leader takes extensions only from a node
/// that has validated them, and has set that flag.
pub(super) fn needs_system_flag(txn: &TxnRequest) -> bool {
    let mut all = txn.operations.iter().chain(&txn.otherwise);
    all.any(|one| matches!(&one.kind, Some(Kind::Layer(packed)) if packed.layer == EXTENSION_LAYER))
}

/// Runs a transaction that another node forwarded. The envelope has been checked.
pub async fn serve(merger: &Merger, request: ForwardRequest) -> Result<TxnResponse, Status> {
    let Some(txn) = request.txn else {
        return Err(to_status(&TxnError::invalid(
            reason::BAD_OPERATION,
            "the forwarded message holds no transaction",
        )));
    };
    if !request.system && needs_system_flag(&txn) {
        return Err(to_status(&TxnError::invalid(
            reason::BAD_OPERATION,
            "the node that has taken this transaction does not know all its operations; upgrade it, \
             or use another; nothing was changed",
        )));
    }
    merger
        .submit_as(Box::new(txn), Some(Term(request.term)), request.system)
        .await
        .map_err(|error| to_status(&error))
}

/// How long to keep waiting for the old leader, which has usually responded if it transferred
/// leadership. This is several round trips in a data centre.
const GRACE: Duration = Duration::from_millis(20);

/// The term of the known leader, which may be this node.
pub(super) fn led(leadership: &Leadership) -> Option<Term> {
    match leadership {
        Leadership::Leading { term } => Some(*term),
        Leadership::Following { leader, .. } => leader.as_ref().map(|leader| leader.term),
        Leadership::Stopped { .. } => None,
    }
}

/// Resolves once a later term than `term` has a leader. A node that shuts down waits for ever.
pub(super) async fn superseded(mut leadership: watch::Receiver<Leadership>, term: Term) {
    let is_later = |now: &Leadership| led(now).is_some_and(|newest| newest > term);
    if leadership.wait_for(is_later).await.is_err() {
        std::future::pending::<()>().await;
    }
}

/// Resolves when an answer from the leader of `term` is no longer worth waiting for.
async fn given_up(leadership: watch::Receiver<Leadership>, term: Term) {
    superseded(leadership, term).await;
    tokio::time::sleep(GRACE).await;
}

/// Waits for `answer` from `leader`, unless a later term gets a leader first.
///
/// # Errors
/// The error of `answer`, or *unknown* if the leader was superseded.
async fn unless_superseded<T>(
    leadership: watch::Receiver<Leadership>,
    leader: &LeaderInfo,
    answer: impl Future<Output = Result<T, TxnError>>,
) -> Result<T, TxnError> {
    tokio::select! {
        biased;
        answer = answer => answer,
        () = given_up(leadership, leader.term) => Err(replaced(leader)),
    }
}

#[cfg(test)]
mod tests {

    use tokio::io::AsyncReadExt;
    use tokio::net::TcpListener;
    use tonic::Code;

    use super::*;
    use crate::error::Outcome;

    fn leader(address: String) -> LeaderInfo {
        LeaderInfo {
            raft_id: RaftId(2),
            name: "n2".to_owned(),
            address,
            term: Term(7),
        }
    }

    fn forwarding() -> Forwarding {
        Forwarding::new(
            ClusterId(1),
            RaftId(1),
            Duration::from_secs(5),
            Duration::from_secs(20),
            Reach::default(),
        )
    }

    #[test]
    fn outcomes_survive_the_round_trip() {
        let leader = leader("127.0.0.1:1".to_owned());
        for error in [
            TxnError::invalid(reason::KEY_TOO_LONG, "the key is too long"),
            TxnError::not_committed(reason::NOT_LEADER, "not the leader")
                .with_leader(Some(&leader)),
            TxnError::unknown(reason::TIMEOUT, "late"),
        ] {
            assert_eq!(from_status(&to_status(&error), &leader), error);
        }
    }

    #[test]
    fn a_status_without_an_outcome_is_unknown_whatever_its_code() {
        let leader = leader("127.0.0.1:1".to_owned());
        for code in [
            Code::Unavailable,
            Code::InvalidArgument,
            Code::Internal,
            Code::ResourceExhausted,
            Code::NotFound,
        ] {
            let error = from_status(&Status::new(code, "words"), &leader);
            assert_eq!(
                (error.outcome, error.retryable),
                (Outcome::Unknown, false),
                "{code:?}"
            );
        }
    }

    #[tokio::test]
    async fn a_refused_connection_is_not_committed() {
        let address = calamus_harness::ports::free_address().unwrap();
        let error = forwarding()
            .forward(&leader(address.clone()), TxnRequest::default())
            .await
            .unwrap_err();
        assert_eq!(
            (error.outcome, error.reason, error.retryable),
            (Outcome::NotCommitted, reason::UNREACHABLE, true)
        );
        assert_eq!(error.leader, Some(address));
    }

    #[tokio::test]
    async fn a_connection_lost_after_sending_is_unknown() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let server = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            // Read part of the request, then close the connection without a response.
            let mut bytes = [0; 64];
            stream.read_exact(&mut bytes).await.unwrap();
        });
        let error = forwarding()
            .forward(&leader(address), TxnRequest::default())
            .await
            .unwrap_err();
        assert_eq!(
            (error.outcome, error.reason),
            (Outcome::Unknown, reason::LEADER_LOST),
            "{error}"
        );
        server.await.unwrap();
    }

    #[tokio::test]
    async fn a_leader_that_does_not_answer_in_time_is_unknown() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let request = TxnRequest {
            timeout_ms: 30,
            ..TxnRequest::default()
        };
        let error = forwarding()
            .forward(&leader(address), request)
            .await
            .unwrap_err();
        assert_eq!(
            (error.outcome, error.reason),
            (Outcome::Unknown, reason::TIMEOUT),
            "{error}"
        );
    }

    fn leader_of_term(term: u64) -> LeaderInfo {
        let name = "n2".to_owned();
        let address = "127.0.0.1:1".to_owned();
        LeaderInfo {
            raft_id: RaftId(2),
            name,
            address,
            term: Term(term),
        }
    }

    fn following(term: u64, leader: Option<LeaderInfo>) -> Leadership {
        Leadership::Following {
            term: Term(term),
            leader,
        }
    }

    #[tokio::test]
    async fn a_leader_that_has_a_successor_is_not_waited_for() {
        let (changes, seen) = watch::channel(following(7, Some(leader_of_term(7))));
        let old = leader_of_term(7);
        let waiting = unless_superseded(seen, &old, std::future::pending::<Result<(), TxnError>>());
        let elect = async {
            // An election that has no winner yet does not end the wait.
            changes.send_replace(following(8, None));
            tokio::time::sleep(Duration::from_millis(50)).await;
            changes.send_replace(following(8, Some(leader_of_term(8))));
            changes
        };
        let (result, _changes) = tokio::join!(waiting, elect);
        let error = result.expect_err("the old leader never responds");
        assert_eq!(
            (error.outcome, error.reason),
            (Outcome::Unknown, reason::LEADER_LOST),
            "{error}"
        );
    }

    #[tokio::test]
    async fn a_response_within_the_grace_period_is_accepted() {
        let (changes, seen) = watch::channel(Leadership::Leading { term: Term(9) });
        let answer = async {
            tokio::time::sleep(GRACE / 2).await;
            Ok(5)
        };
        assert_eq!(
            unless_superseded(seen, &leader_of_term(7), answer).await,
            Ok(5)
        );
        drop(changes);
    }

    #[tokio::test]
    async fn shutdown_does_not_cut_the_wait_short() {
        let (changes, seen) = watch::channel(following(7, Some(leader_of_term(7))));
        drop(changes);
        let answer = async {
            tokio::time::sleep(Duration::from_millis(50)).await;
            Ok(5)
        };
        assert_eq!(
            unless_superseded(seen, &leader_of_term(7), answer).await,
            Ok(5)
        );
    }
}
