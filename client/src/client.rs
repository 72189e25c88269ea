//! The handle that an application holds: transactions and reads.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use calamus_proto::MAX_MESSAGE_BYTES;
use calamus_proto::v1 as proto;
use calamus_proto::v1::{Entry, GetRequest, GetResponse, ListTreesRequest, ListTreesResponse, TxnRequest, TxnResponse};
use prost::Message;
use tonic::Code;

use crate::calls::{IfUnknown, Tries};
use crate::admin::Cluster;
use crate::discovery::{ConnectError, Discovery};
use crate::connections::Node;
use crate::outcome::{Committed, Failure, ReadError, TxnError};
use crate::raw::ReadAs;
use crate::retry::Backoff;
use crate::topology::Topology;
use crate::txn::Txn;
use crate::waiting::{Waiting, Waits};

/// Which node a read is asked of first. Reads are linearizable on every node, so this is about load and distance only.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReadFrom {
    /// The leader: one hop less.
    #[default]
    Leader,
    /// All nodes in turn.
    Spread,
    /// The addresses that the client was started with, in that order: the first that works.
    Endpoints,
}

/// How a client behaves.
#[derive(Clone, Debug)]
pub struct Options {
    /// How long a call may take, with all its attempts.
    pub deadline: Duration,
    /// How long the first attempt may take, if another one may follow it; after each that took too long the next may take
    /// twice as long, up to what is left of the deadline: work that needs longer is not begun again for ever. Also the
    /// longest gap within a scan.
    pub attempt_timeout: Duration,
    /// How long connecting may take.
    pub connect_timeout: Duration,
    /// The waits between attempts.
    pub backoff: Backoff,
    /// Which node reads go to.
    pub read_from: ReadFrom,
    /// Where to keep the last known topology; `None`: nowhere.
    pub topology_file: Option<PathBuf>,
    /// Connections to each node; more than one helps only at tens of thousands of calls a second.
    pub connections_per_node: usize,
}

impl Default for Options {
    /// 15 s a call, 3 s an attempt, 2 s to connect; reads from the leader.
    fn default() -> Self {
        Options {
            deadline: Duration::from_secs(15),
            attempt_timeout: Duration::from_secs(3),
            connect_timeout: Duration::from_secs(2),
            backoff: Backoff::default(),
            read_from: ReadFrom::Leader,
            topology_file: None,
            connections_per_node: 1,
        }
    }
}

/// The longest time that is reckoned with. Programs give `Duration::MAX` for "no limit", and no clock reaches there.
pub(crate) const LONGEST: Duration = Duration::from_secs(100 * 365 * 24 * 60 * 60);

impl Options {
    fn that_can_be_added(mut self) -> Options {
        for time in [&mut self.deadline, &mut self.attempt_timeout, &mut self.connect_timeout] {
            *time = (*time).min(LONGEST);
        }
        self
    }
}

/// A client of one cluster. Cheap to clone; clones share connections and what is known of the cluster.
#[derive(Clone, Debug)]
pub struct Client {
    discovery: Arc<Discovery>,
    options: Arc<Options>,
}

/// What is too large for a message is not sent.
pub(crate) fn check_size(bytes: usize) -> Result<(), TxnError> {
    if bytes <= MAX_MESSAGE_BYTES {
        return Ok(());
    }
    let message = format!("the transaction takes {bytes} bytes, the limit is {MAX_MESSAGE_BYTES}; split it");
    Err(TxnError::NotCommitted(Failure::new("txn_too_large", message, Code::InvalidArgument)))
}

/// A request that is sent with so much time for its answer.
pub(crate) fn with_timeout(request: &TxnRequest, budget: Duration) -> TxnRequest {
    // The node gives up a little before this client does, so that its answer says what it knows.
    let wait = budget.saturating_sub((budget / 10).min(Duration::from_millis(100)));
    TxnRequest { timeout_ms: u32::try_from(wait.as_millis()).unwrap_or(u32::MAX).max(1), ..request.clone() }
}

/// The answer of a node, if it says that it is committed.
pub(crate) fn committed(response: TxnResponse, tries: Tries) -> Result<Committed, TxnError> {
    let TxnResponse { guards_held, txn_id, timeline, results, outcome, results_dropped } = response;
    if outcome != i32::from(proto::Outcome::Committed) {
        return Err(unknown("bad_answer", "the node answered, and did not say that it is committed", tries));
    }
    let (attempts, unknown_attempts) = (tries.attempts, tries.unknown);
    Ok(Committed { txn_id, timeline, guards_held, results, results_dropped, attempts, unknown_attempts })
}

fn unknown(reason: &str, message: &str, tries: Tries) -> TxnError {
    let failure = Failure::new(reason, message, Code::Unknown);
    TxnError::Unknown(Failure { attempts: tries.attempts, ..failure })
}

impl Client {
    /// Finds the cluster from these addresses: any one that answers is enough. Each text may hold several; see [`Endpoint`]
    /// for what is taken. While calls wait for the cluster, the log says why, as a warning of `tracing`.
    ///
    /// The client belongs to the cluster that answers first, or to that of the topology file, and sends nothing to another
    /// one.
    ///
    /// [`Endpoint`]: crate::Endpoint
    ///
    /// # Errors
    /// If an address is malformed, none is known, or none answers within the deadline; or if the topology file is of another
    /// cluster than the nodes that answer.
    ///
    /// # Panics
    /// Outside of a tokio runtime; if [`Options::connections_per_node`] is 0.
    pub async fn connect<E: Into<String>>(
        endpoints: impl IntoIterator<Item = E>,
        options: Options,
    ) -> Result<Client, ConnectError> {
        Client::start(endpoints, options, Waits::logged()).await
    }

    /// As [`Client::connect`], and tells `waiting` why calls wait, in place of the log: after about 2 s of waiting, and when the
    /// reason changes. It is called from within calls of the client, and must not block.
    ///
    /// # Errors
    /// As [`Client::connect`].
    ///
    /// # Panics
    /// As [`Client::connect`].
    pub async fn connect_and_tell<E: Into<String>>(
        endpoints: impl IntoIterator<Item = E>,
        options: Options,
        waiting: impl Fn(&Waiting) + Send + Sync + 'static,
    ) -> Result<Client, ConnectError> {
        Client::start(endpoints, options, Waits::new(waiting)).await
    }

    async fn start<E: Into<String>>(
        endpoints: impl IntoIterator<Item = E>,
        options: Options,
        waits: Waits,
    ) -> Result<Client, ConnectError> {
        let options = options.that_can_be_added();
        let seeds = endpoints.into_iter().map(Into::into).collect();
        let discovery = Discovery::start(seeds, &options, waits).await?;
        Ok(Client { discovery, options: Arc::new(options) })
    }

    /// What is known of the cluster now.
    pub fn topology(&self) -> Topology {
        self.discovery.topology()
    }

    /// The known addresses at which another cluster answers, in words; `None` if there is none. Nothing is sent to them.
    ///
    /// Without a topology file, a client belongs to the cluster that most of its addresses answer for, or else the first.
    #[must_use]
    pub fn other_clusters(&self) -> Option<String> {
        self.discovery().known().strangers()
    }

    /// Status of the cluster, and changes to it.
    pub fn cluster(&self) -> Cluster {
        Cluster::new(self.clone())
    }

    pub(crate) fn options(&self) -> &Options {
        &self.options
    }

    pub(crate) fn discovery(&self) -> &Arc<Discovery> {
        &self.discovery
    }

    /// Runs a transaction.
    ///
    /// # Errors
    /// [`TxnError::NotCommitted`] if it changed nothing and never will; [`TxnError::Unknown`] if that is not known. The
    /// latter also if guards did not hold at an attempt after one that ended unknown: that one may have run, and its own
    /// writes may be why they do not.
    pub async fn txn(&self, txn: Txn) -> Result<Committed, TxnError> {
        let deadline = txn.own_deadline().unwrap_or(self.options.deadline);
        let if_unknown = if txn.may_run_twice() { IfUnknown::Repeat } else { IfUnknown::Stop };
        let request = txn.request;
        check_size(request.encoded_len())?;
        let call = |node: Node, budget: Duration| {
            let request = with_timeout(&request, budget);
            async move { node.kv().txn(node.ours(request)).await.map(tonic::Response::into_inner) }
        };
        let (response, tries) = self.change(ReadFrom::Leader, if_unknown, deadline, call).await?;
        let done = committed(response, tries)?;
        if !done.guards_held && tries.unknown > 0 {
            return Err(unknown(
                "guards_after_unknown",
                "the guards do not hold now, and that may be the work of an earlier attempt whose outcome is unknown; \
                 read what it would have written",
                tries,
            ));
        }
        Ok(done)
    }

    /// Writes one value; the tree is made if it is not there. Not repeated after an unknown outcome: see [`Txn::idempotent`].
    ///
    /// # Errors
    /// As [`Client::txn`].
    pub async fn put(
        &self,
        tree: impl Into<String>,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<Committed, TxnError> {
        self.txn(Txn::new().put(tree, key, value)).await
    }

    /// Deletes one key.
    ///
    /// # Errors
    /// As [`Client::txn`].
    pub async fn delete(&self, tree: impl Into<String>, key: impl Into<Bytes>) -> Result<Committed, TxnError> {
        self.txn(Txn::new().delete(tree, key)).await
    }

    /// Reads one key, linearizably; `None` if it is not there.
    ///
    /// # Errors
    /// If no node could answer within the deadline, or the request is refused.
    pub async fn get(&self, tree: impl Into<String>, key: impl Into<Bytes>) -> Result<Option<Entry>, ReadError> {
        Ok(self.get_with(tree, key, ReadAs::default()).await?.entry)
    }

    /// Reads one key in the way that `read` says ([`ReadAs`], or just a [`proto::Consistency`]); the answer says where the
    /// read stood.
    ///
    /// # Errors
    /// As [`Client::get`].
    pub async fn get_with(
        &self,
        tree: impl Into<String>,
        key: impl Into<Bytes>,
        read: impl Into<ReadAs>,
    ) -> Result<GetResponse, ReadError> {
        let ReadAs { consistency, at_least } = read.into();
        let (tree, key, consistency) = (tree.into(), key.into(), consistency.into());
        let request = GetRequest { tree, key, consistency, at_least: Some(at_least) };
        let call = |node: Node, _| {
            let request = request.clone();
            async move {
                let got = node.kv().get(node.ours(request)).await?.into_inner();
                Ok((node.address, got))
            }
        };
        Ok(self.read_recent(call, |(address, got)| (address, got.read_point.as_ref())).await?.1)
    }

    /// Lists the trees; the system's (`$...`) only on request.
    ///
    /// # Errors
    /// As [`Client::get`].
    pub async fn trees(&self, read: impl Into<ReadAs>, include_system: bool) -> Result<ListTreesResponse, ReadError> {
        let ReadAs { consistency, at_least } = read.into();
        let request = ListTreesRequest { consistency: consistency.into(), include_system, at_least: Some(at_least) };
        let call = |node: Node, _| async move {
            node.kv().list_trees(node.ours(request)).await.map(tonic::Response::into_inner)
        };
        self.read(call).await
    }
}
