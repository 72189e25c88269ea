//! Forwards transactions from a follower to the leader.
//!
//! A forwarded transaction names the leader's term and runs only in that term, so later leaders
//! reject a delayed copy. A node that stalls *before* forwarding names the term that it knows when
//! it resumes; `sessions` covers that case.
//!
//! | error | outcome |
//! | --- | --- |
//! | the leader responded with an outcome | that outcome |
//! | connecting failed, or the leader's copy of the database is closed | not committed, retryable |
//! | anything else: reset, timeout, unrecognised response | unknown |
//!
//! A stalled or partitioned leader would hold a forwarded transaction until its timeout. Once a
//! later term has a leader, the old one can commit nothing more. The sender therefore reports
//! *unknown* early, so that the client can turn to the new leader.

use std::time::Duration;

use calamus_disk::ids::{ClusterId, RaftId, Term};
use calamus_proto::raft::v1::ForwardRequest;
use calamus_proto::raft::v1::raft_client::RaftClient;
use calamus_proto::v1::operation::Kind;
use calamus_proto::v1::{ErrorDetail, TxnRequest, TxnResponse};
use calamus_proto::{ERROR_DETAIL_METADATA, EXTENSION_LAYER};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::consensus::{LeaderInfo, Leadership};
use crate::error::{Outcome, TxnError, reason};
use crate::groups::closed::is_closed;
use crate::groups::route::Route;
use crate::leader::merger::Merger;
use crate::options::Reach;
use crate::transport::never_sent;
use crate::types;

/// Sends transactions to the leader over a dedicated connection, so that they do not queue after
/// frames.
pub struct Forwarding {
    cluster: ClusterId,
    this: RaftId,
    connect_limit: Duration,
    default_timeout: Duration,
    reach: Reach,
    connection: Mutex<Option<(String, RaftClient<Channel>)>>,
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
            connection: Mutex::new(None),
        }
    }

    /// Runs a transaction on the leader, in the leader's term.
    pub async fn forward(
        &self,
        leader: &LeaderInfo,
        txn: TxnRequest,
    ) -> Result<TxnResponse, TxnError> {
        self.send(leader, txn, false).await
    }

    /// Like [`Self::forward`], for an internal transaction that may access system trees.
    pub async fn forward_system(
        &self,
        leader: &LeaderInfo,
        txn: TxnRequest,
    ) -> Result<TxnResponse, TxnError> {
        self.send(leader, txn, true).await
    }

    pub(super) async fn send(
        &self,
        leader: &LeaderInfo,
        txn: TxnRequest,
        system: bool,
    ) -> Result<TxnResponse, TxnError> {
        let wait = match txn.timeout_ms {
            0 => self.default_timeout,
            millis => Duration::from_millis(millis.into()),
        };
        let mut client = self.client(leader)?;
        let envelope = Some(types::envelope(self.cluster, self.this, leader.raft_id));
        let request = ForwardRequest {
            envelope,
            term: leader.term.0,
            txn: Some(txn),
            system,
        };
        let Ok(result) = timeout(wait, client.forward(request)).await else {
            let LeaderInfo { name, address, .. } = leader;
            let millis = wait.as_millis();
            let text = format!(
                "the leader {name} at {address} has not answered within {millis} ms; the \
                 transaction may still be committed: read to find out"
            );
            return Err(TxnError::unknown(reason::TIMEOUT, text).with_leader(Some(leader)));
        };
        result
            .map(tonic::Response::into_inner)
            .map_err(|status| from_status(&status, leader))
    }

    fn client(&self, leader: &LeaderInfo) -> Result<RaftClient<Channel>, TxnError> {
        let wanted = self.reach.address(&leader.name, &leader.address);
        let mut connection = self.connection.lock();
        if let Some((address, client)) = &*connection
            && address == wanted
        {
            return Ok(client.clone());
        }
        let client = self.connect(wanted).map_err(|error| {
            let text = format!(
                "the address {:?} of the leader {} is not usable: {error}",
                leader.address, leader.name
            );
            TxnError::not_committed(reason::UNREACHABLE, text)
        })?;
        *connection = Some((wanted.to_owned(), client.clone()));
        Ok(client)
    }

    fn connect(&self, address: &str) -> Result<RaftClient<Channel>, String> {
        let own = self
            .reach
            .connector(self.cluster, self.this, self.connect_limit);
        Route::new(self.reach.group.as_ref(), own).forwarding_client(address)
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

/// Encodes an error for the forwarding node, which reads only the detail. The status code is a
/// debugging aid.
fn to_status(error: &TxnError) -> Status {
    let code = match error.outcome {
        Outcome::NotCommitted => Code::FailedPrecondition,
        Outcome::Unknown => Code::Unknown,
    };
    let mut metadata = MetadataMap::new();
    let detail = MetadataValue::from_bytes(&error.to_detail().encode_to_vec());
    metadata.insert_bin(ERROR_DETAIL_METADATA, detail);
    Status::with_metadata(code, error.message.clone(), metadata)
}

/// Maps a status from the leader or the transport to the transaction's outcome.
fn from_status(status: &Status, leader: &LeaderInfo) -> TxnError {
    let detail = status
        .metadata()
        .get_bin(ERROR_DETAIL_METADATA)
        .and_then(|value| value.to_bytes().ok())
        .and_then(|bytes| ErrorDetail::decode(bytes).ok());
    if let Some(detail) = detail {
        return TxnError::from_detail(detail);
    }
    let LeaderInfo { name, address, .. } = leader;
    let code = status.code();
    let why = status.message();
    if never_sent(status) || is_closed(status) {
        let text = format!(
            "the leader {name} at {address} cannot be reached: {why}; nothing was sent to it, \
             send the transaction again"
        );
        return TxnError::not_committed(reason::UNREACHABLE, text).with_leader(Some(leader));
    }
    let text = format!(
        "the leader {name} at {address} was lost before it answered ({code}: {why}); the \
         transaction may be committed: read to find out"
    );
    TxnError::unknown(reason::LEADER_LOST, text).with_leader(Some(leader))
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

/// Waits for `answer` from `leader`, unless a later term gets a leader first.
///
/// # Errors
/// The error of `answer`, or *unknown* if the leader was superseded.
pub(crate) async fn unless_superseded<T>(
    leadership: watch::Receiver<Leadership>,
    leader: &LeaderInfo,
    answer: impl Future<Output = Result<T, TxnError>>,
) -> Result<T, TxnError> {
    let superseded = async {
        superseded(leadership, leader.term).await;
        tokio::time::sleep(GRACE).await;
    };
    tokio::select! {
        biased;
        answer = answer => answer,
        () = superseded => Err(TxnError::unknown(
            reason::LEADER_LOST,
            format!(
                "{} at {} was asked as the leader of term {}, has not answered, and another node \
                 leads now; the transaction may be committed: read to find out",
                leader.name, leader.address, leader.term
            ),
        )),
    }
}

#[cfg(test)]
mod tests {

    use tokio::io::AsyncReadExt;
    use tokio::net::TcpListener;

    use super::*;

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
