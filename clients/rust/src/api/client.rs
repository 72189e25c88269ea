//! The client handle: connecting, and running a transaction.

use std::sync::Arc;
use std::time::Duration;

use calamus_proto::MAX_MESSAGE_BYTES;
use calamus_proto::v1 as proto;
use calamus_proto::v1::{TxnRequest, TxnResponse};
use prost::Message;
use tonic::Code;

use crate::api::run::SharedSession;
use crate::api::txn::Txn;
use crate::discovery::Discovery;
use crate::discovery::connect_error::ConnectError;
use crate::discovery::topology::Topology;
use crate::discovery::waiting::{Diagnostics, Waiting};
use crate::model::committed::Committed;
use crate::model::options::{MAX_TIMEOUT, Options};
use crate::model::outcome::{Failure, TxnError};
use crate::retries::Retrier;
use crate::retries::call::{IfUnknown, Tries, txn_error};
use crate::transport::connections::Connection;
use crate::transport::credentials::Credentials;
use crate::transport::txn_stream::OpenStream;

/// A client of one cluster. Clones are cheap, and share connections and routing state.
#[derive(Clone, Debug)]
pub struct Client {
    pub(crate) retrier: Arc<Retrier>,
    pub(crate) open_stream: OpenStream,
    pub(crate) shared_session: Arc<SharedSession>,
}

/// Rejects a transaction that does not fit into one message.
pub(crate) fn check_size(bytes: usize) -> Result<(), TxnError> {
    if bytes <= MAX_MESSAGE_BYTES {
        return Ok(());
    }
    let message =
        format!("the transaction takes {bytes} bytes, the limit is {MAX_MESSAGE_BYTES}; split it");
    Err(TxnError::NotCommitted(Failure::new(
        "txn_too_large",
        message,
        Code::InvalidArgument,
    )))
}

/// Copies a request for an attempt that may take `budget`.
pub(crate) fn with_timeout(request: &TxnRequest, budget: Duration) -> TxnRequest {
    // The node times out slightly before the client, so that the client receives the node's more
    // precise error.
    let margin = (budget / 10).min(Duration::from_millis(100));
    let wait = budget.saturating_sub(margin);
    TxnRequest {
        timeout_ms: u32::try_from(wait.as_millis()).unwrap_or(u32::MAX).max(1),
        ..request.clone()
    }
}

/// Converts a response. The outcome is unknown unless the response confirms the commit.
pub(crate) fn committed(
    client: &Client,
    response: TxnResponse,
    tries: Tries,
) -> Result<Committed, TxnError> {
    let TxnResponse {
        guards_held,
        txn_id,
        timeline,
        results,
        outcome,
        results_dropped,
    } = response;
    if outcome != i32::from(proto::Outcome::Committed) {
        return Err(unknown(
            "bad_answer",
            "the node's response does not confirm the commit",
            tries,
        ));
    }
    client.discovery().pool.note_own_txn(txn_id);
    Ok(Committed {
        txn_id,
        timeline,
        guards_held,
        results,
        results_dropped,
        attempts: tries.attempts,
        unknown_attempts: tries.unknown,
    })
}

fn unknown(reason: &str, message: &str, tries: Tries) -> TxnError {
    let failure = Failure::new(reason, message, Code::Unknown);
    TxnError::Unknown(Failure {
        attempts: tries.attempts,
        ..failure
    })
}

impl Client {
    /// Connects to a cluster. One reachable address is enough, and each string may list several
    /// [`crate::Endpoint`]s. When calls have to wait for the cluster, the client logs the reason as
    /// a `tracing` warning.
    ///
    /// The client binds to the cluster of its topology file. Without a file, it binds to the
    /// cluster that most of the addresses belong to; the earliest address breaks a tie.
    ///
    /// # Errors
    /// If an address is malformed, no address is known, no node responds within the deadline, or
    /// the topology file belongs to another cluster.
    ///
    /// # Panics
    /// Outside a tokio runtime, or if [`Options::connections_per_node`] is 0.
    pub async fn connect<E: Into<String>>(
        endpoints: impl IntoIterator<Item = E>,
        options: Options,
    ) -> Result<Client, ConnectError> {
        Client::connect_as(endpoints, options, Credentials::default()).await
    }

    /// Like [`Client::connect`], with TLS and a certificate or password, or to a named database.
    ///
    /// # Errors
    /// As [`Client::connect`], and at once if the credentials are refused or their database does
    /// not exist: see [`ConnectError::is_refusal`] and [`ConnectError::is_no_such_database`].
    ///
    /// # Panics
    /// As [`Client::connect`].
    pub async fn connect_as<E: Into<String>>(
        endpoints: impl IntoIterator<Item = E>,
        options: Options,
        credentials: Credentials,
    ) -> Result<Client, ConnectError> {
        Client::connect_as_and_report(endpoints, options, credentials, Waiting::log).await
    }

    /// Like [`Client::connect`], but reports why calls wait to a callback instead of the log. The
    /// client invokes `waiting` after about 2 s, and again whenever the reason changes. The
    /// callback must not block.
    ///
    /// # Errors
    /// As [`Client::connect`].
    ///
    /// # Panics
    /// As [`Client::connect`].
    pub async fn connect_and_report<E: Into<String>>(
        endpoints: impl IntoIterator<Item = E>,
        options: Options,
        waiting: impl Fn(&Waiting) + Send + Sync + 'static,
    ) -> Result<Client, ConnectError> {
        Client::connect_as_and_report(endpoints, options, Credentials::default(), waiting).await
    }

    /// Combines [`Client::connect_as`] and [`Client::connect_and_report`].
    ///
    /// # Errors
    /// As [`Client::connect_as`].
    ///
    /// # Panics
    /// As [`Client::connect`].
    pub async fn connect_as_and_report<E: Into<String>>(
        endpoints: impl IntoIterator<Item = E>,
        mut options: Options,
        credentials: Credentials,
        waiting: impl Fn(&Waiting) + Send + Sync + 'static,
    ) -> Result<Client, ConnectError> {
        for limit in [
            &mut options.deadline,
            &mut options.attempt_timeout,
            &mut options.connect_timeout,
        ] {
            *limit = (*limit).min(MAX_TIMEOUT);
        }
        let seeds = endpoints.into_iter().map(Into::into).collect();
        let discovery =
            Discovery::start(seeds, &options, credentials, Diagnostics::new(waiting)).await?;
        Ok(Client {
            retrier: Arc::new(Retrier::new(discovery, options)),
            open_stream: OpenStream::IfBusy,
            shared_session: Arc::default(),
        })
    }

    /// Returns a clone that streams its transactions and gets from the first one on. Calls then wait
    /// up to 2 s for a stream to open. Concurrent calls and long series are streamed anyway.
    #[must_use]
    pub fn streaming(&self) -> Client {
        Client {
            open_stream: OpenStream::Always,
            ..self.clone()
        }
    }

    /// Returns a clone that makes only single calls: for a proxy that limits the size of a request,
    /// or for large values on a slow link, which delay the other answers of a stream.
    #[must_use]
    pub fn without_streams(&self) -> Client {
        Client {
            open_stream: OpenStream::Never,
            ..self.clone()
        }
    }

    /// Returns a clone whose gets, scans, counts and lists may miss the commits of the last
    /// `max_age`, but no transaction that this client or a clone of it has committed. A replica then
    /// answers without asking its cluster. A node that cannot prove such an age refuses, and the
    /// client asks the next.
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// use std::time::Duration;
    ///
    /// use calamus_client::{Client, Options, ReadFrom};
    ///
    /// // Reads prefer the replica on this host. Writes go to the leader.
    /// let options = Options { read_from: ReadFrom::Endpoints, ..Options::default() };
    /// let client = Client::connect(["localhost:7101", "db1:7001"], options).await?;
    /// let settings = client.with_max_age(Duration::from_secs(2)).tree("settings");
    /// settings.put("theme", "dark").await?;
    /// assert!(settings.get("theme").await?.is_some());
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn with_max_age(&self, max_age: Duration) -> Client {
        self.with_max_age_ms(Some(u32::try_from(max_age.as_millis()).unwrap_or(u32::MAX)))
    }

    /// With `None`, the clone's reads are exact again, as those of locks and elections must be.
    pub(crate) fn with_max_age_ms(&self, millis: Option<u32>) -> Client {
        let mut retrier = self.retrier.with_options(self.options().clone());
        retrier.max_age_ms = millis;
        Client {
            retrier: Arc::new(retrier),
            ..self.clone()
        }
    }

    pub(crate) fn discovery(&self) -> &Arc<Discovery> {
        &self.retrier.discovery
    }

    pub(crate) fn options(&self) -> &Options {
        &self.retrier.options
    }

    /// The members and leader that the client currently knows.
    pub fn topology(&self) -> Topology {
        self.discovery().topology()
    }

    /// Describes the known addresses that belong to other clusters, if there are any. The client
    /// does not use them.
    #[must_use]
    pub fn other_clusters(&self) -> Option<String> {
        self.discovery().routing().foreign()
    }

    /// Runs a transaction.
    ///
    /// # Errors
    /// [`TxnError::NotCommitted`] if it changed nothing and never will, otherwise
    /// [`TxnError::Unknown`]. The outcome is also unknown if the guards fail on a retry after an
    /// unknown attempt, because that attempt's own writes may be the cause.
    pub async fn txn(&self, txn: Txn) -> Result<Committed, TxnError> {
        let deadline = txn.deadline.unwrap_or(self.options().deadline);
        let if_unknown = if txn.may_run_twice() {
            IfUnknown::Repeat
        } else {
            IfUnknown::Stop
        };
        let request = txn.request;
        check_size(request.encoded_len())?;

        let call =
            |node: Connection, budget| node.txn(with_timeout(&request, budget), self.open_stream);
        let (response, tries) = self
            .retrier
            .run(if_unknown, deadline, call)
            .await
            .map_err(txn_error)?;

        let done = committed(self, response, tries)?;
        if !done.guards_held && tries.unknown > 0 {
            return Err(unknown(
                "guards_after_unknown",
                "the guards failed, possibly because an earlier attempt with an unknown outcome \
                 committed; read the keys that the transaction writes",
                tries,
            ));
        }
        Ok(done)
    }
}
