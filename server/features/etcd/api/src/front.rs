//! What all services share: snapshots, calls of the layer, and their retries.
//!
//! etcd's clients do not send a write again. So a node holds it over a failover, and sends it to
//! the new leader if it is certain that the old one has not committed it. A client sees an error
//! only if that is unknown, or after [`PATIENCE`].

use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use calamus_engine::ReadTxn;
use calamus_engine::misses::from_memory;
use calamus_proto::etcd::etcdserverpb::{Member, ResponseHeader};
use calamus_proto::v1::{Consistency, Privilege, SeenTxn};
use calamus_replication::error::{Outcome, TxnError, reason};
use calamus_replication::layer::LayerError;
use calamus_replication::{Leadership, Node};
use tokio::sync::{Semaphore, oneshot, watch};
use tokio::time::{Instant, sleep, timeout_at};
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};

use crate::error::{Refusal, status_of};
use crate::figures::Proposals;
use crate::host::{Host, Permit};
use crate::layer::{Command, EtcdLayer, Reply, Request};
use crate::quorum::{Contact, Quorum};
use crate::quota::Meter;
use crate::services::{Lists, MemberCheck};
use crate::store::{Budget, State, View};
use crate::watch::{Hub, Replay};

const READ_PATIENCE: Duration = Duration::from_secs(5);
/// How long a write is tried again.
const PATIENCE: Duration = Duration::from_secs(7);
const PAUSE: Duration = Duration::from_millis(20);
/// In a long outage, a request pauses for this fraction of the time that it has waited, or until
/// the leader changes.
const PAUSE_DIVISOR: u32 = 4;
const LONGEST_PAUSE: Duration = Duration::from_millis(200);
/// A token is judged when its stream opens, which is at most this long before its first watcher is
/// created.
const TOKEN_CHECK_AGE: Duration = Duration::from_secs(1);
/// The reads that may run on threads of their own at once.
const LONG_READS: usize = 16;

/// The settings of a node's etcd API.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Options {
    /// The largest request, in bytes. A change holds two values, so it must stay below 4 MiB.
    pub max_request_bytes: usize,
    /// The most entries in each list of a transaction.
    pub max_txn_ops: usize,
    /// `MemberAdd` refuses a learner while the cluster has this many.
    pub max_learners: usize,
    /// Which changes of the members are refused for the sake of the quorum.
    pub member_check: MemberCheck,
    /// This node raises the alarm NOSPACE when the data would take more than this in etcd.
    pub quota_bytes: Option<u64>,
    /// How often an idle watcher that has asked for it is told the revision.
    pub progress_interval: Duration,
    /// The node's least election timeout. After about ten without a quorum, clients that require a
    /// leader are told so.
    pub election_timeout: Duration,
    /// `http` or `https`, for the members' URLs.
    pub scheme: &'static str,
    /// This node's URLs for etcd's clients, separated by commas, if they are not the node's own
    /// address.
    pub url: Option<String>,
    /// Whether this is a named database, to which the members' own addresses do not lead. The host
    /// then calls [`Etcd::publish_url`], and `url` is ignored.
    pub is_named: bool,
    /// Where a snapshot is built. It needs twice the size of the keys and values.
    pub scratch: PathBuf,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            max_request_bytes: 1536 << 10,
            max_txn_ops: 128,
            max_learners: 1,
            quota_bytes: None,
            member_check: MemberCheck::default(),
            progress_interval: Duration::from_secs(5),
            election_timeout: Duration::from_secs(1),
            scheme: "http",
            url: None,
            is_named: false,
            scratch: std::env::temp_dir(),
        }
    }
}

/// The etcd API of one node. Clones share it.
#[derive(Clone)]
pub struct Etcd(Arc<Shared>);

struct Shared {
    node: Node,
    host: Arc<dyn Host>,
    options: Options,
    ids: ResponseHeader,
    leadership: watch::Receiver<Leadership>,
    hub: Hub,
    replay: Replay,
    lists: Lists,
    meter: Meter,
    proposals: Proposals,
    /// The newest transaction that this node has acknowledged. etcd's members have applied what
    /// they acknowledge, so local reads wait for it.
    acknowledged: AtomicU64,
    long_reads: Arc<Semaphore>,
    quorum: Quorum,
    /// When the first linearizable read of this process ended.
    caught_up_at: OnceLock<Instant>,
}

/// A consistent view of this node's trees. Drop it as soon as possible.
#[derive(Clone)]
pub(crate) struct Snapshot {
    pub txn: ReadTxn,
    pub state: State,
}

impl Snapshot {
    pub fn new(txn: ReadTxn) -> Result<Snapshot, LayerError> {
        Ok(Snapshot {
            state: State::read(&txn)?,
            txn,
        })
    }

    pub fn view<'a>(&'a self, budget: &'a Budget) -> View<'a, ReadTxn> {
        let newest = self.state.revision + i64::from(!self.state.deferred.is_empty());
        View::new(&self.txn, newest, &[], budget)
    }

    /// Whether an import or a restore has put another history into the log, and has not yet
    /// compacted it.
    pub fn is_being_replaced(&self) -> bool {
        self.state.importing.is_some() || self.must_jump()
    }

    pub fn must_jump(&self) -> bool {
        self.state.must_jump(self.txn.view().superblock.timeline.0)
    }
}

impl Etcd {
    /// The node must have been started with an [`EtcdLayer`]. The caller runs [`Self::run`] beside
    /// the services.
    pub fn new(node: &Node, host: Arc<dyn Host>, options: Options) -> Etcd {
        let identity = node.engine().identity();
        let ids = ResponseHeader {
            cluster_id: identity.cluster_id.0 as u64,
            member_id: identity.raft_id.0,
            ..Default::default()
        };
        Etcd(Arc::new(Shared {
            node: node.clone(),
            host,
            quorum: Quorum::new(node.clone(), options.election_timeout),
            caught_up_at: OnceLock::new(),
            options,
            ids,
            leadership: node.leadership(),
            hub: Hub::default(),
            replay: Replay::default(),
            lists: Lists::default(),
            meter: Meter::default(),
            proposals: Proposals::default(),
            acknowledged: AtomicU64::new(0),
            long_reads: Arc::new(Semaphore::new(LONG_READS)),
        }))
    }

    /// The background task: feeds the watchers, notices a lost quorum, keeps the quota, and tells
    /// the cluster this node's URL.
    pub async fn run(&self) -> ! {
        let publish = async {
            if !self.options().is_named {
                self.publish_url(&self.options().url).await;
            }
        };
        tokio::join!(
            self.hub().run(self),
            self.replay().run(self),
            self.0.quorum.run(),
            self.keep_quota(),
            publish
        )
        .0
    }

    pub(crate) fn node(&self) -> &Node {
        &self.0.node
    }

    pub(crate) fn host(&self) -> &dyn Host {
        &*self.0.host
    }

    pub(crate) fn options(&self) -> &Options {
        &self.0.options
    }

    pub(crate) fn hub(&self) -> &Hub {
        &self.0.hub
    }

    pub(crate) fn replay(&self) -> &Replay {
        &self.0.replay
    }

    pub(crate) fn lists(&self) -> &Lists {
        &self.0.lists
    }

    pub(crate) fn meter(&self) -> &Meter {
        &self.0.meter
    }

    pub(crate) fn proposals(&self) -> &Proposals {
        &self.0.proposals
    }

    /// The number of watchers that this node serves.
    #[must_use]
    pub fn watchers(&self) -> usize {
        self.hub().count()
    }

    pub(crate) fn header(&self, revision: i64) -> Option<ResponseHeader> {
        let raft_term = match &*self.0.leadership.borrow() {
            Leadership::Leading { term } | Leadership::Following { term, .. } => term.0,
            Leadership::Stopped { .. } => 0,
        };
        Some(ResponseHeader {
            revision,
            raft_term,
            ..self.0.ids
        })
    }

    /// A header with the revision that this node has applied.
    ///
    /// # Errors
    /// Fails if the trees cannot be read.
    pub fn local_header(&self) -> Result<Option<ResponseHeader>, Status> {
        Ok(self.header(self.applied()?.state.revision))
    }

    /// What this node has applied, whatever its age and state.
    pub(crate) fn applied(&self) -> Result<Snapshot, Status> {
        Snapshot::new(self.node().engine().read()).map_err(status_of)
    }

    /// Like [`Self::applied`], but this thread does not wait for the disk.
    pub(crate) async fn load_applied(&self) -> Result<Snapshot, Status> {
        self.load_state(self.node().engine().read()).await
    }

    async fn load_state(&self, txn: ReadTxn) -> Result<Snapshot, Status> {
        if let Some(state) = from_memory(|| State::read(&txn)) {
            let state = state.map_err(status_of)?;
            return Ok(Snapshot { txn, state });
        }
        let loaded = self.node().read_from_disk(|| Snapshot::new(txn)).await;
        loaded.map_err(status_of)
    }

    /// Opens a snapshot for a client. A serializable one needs no quorum.
    pub(crate) async fn snapshot(&self, is_serializable: bool) -> Result<Snapshot, Status> {
        let consistency = if is_serializable {
            Consistency::Local
        } else {
            Consistency::Linearizable
        };
        let mut wait = self.proposals().begin_read(!is_serializable);
        // As soon as etcd gives up, so that a client with a deadline still has time for another
        // node.
        let limit = wait.began + READ_PATIENCE + 2 * self.options().election_timeout;
        let mut retries = Retries {
            deadline: Some(limit),
            leadership: None,
        };
        loop {
            let seen = if is_serializable {
                SeenTxn {
                    txn_id: self.0.acknowledged.load(Ordering::Acquire),
                    timeline: 0,
                }
            } else {
                SeenTxn::default()
            };
            let opened = timeout_at(limit, self.node().read_at_least(consistency, seen)).await;
            if !matches!(opened, Ok(Ok(_))) {
                wait.note_failure();
            }
            let txn = match opened.map_err(|_| Refusal::TIMEOUT)? {
                Ok((txn, _)) => txn,
                Err(error) => {
                    pause_or_fail(self.node(), error, &mut retries).await?;
                    continue;
                }
            };
            if !is_serializable {
                self.note_caught_up();
            }

            let snapshot = self.load_state(txn).await?;
            snapshot.state.check_usable()?;
            if !snapshot.must_jump() {
                return Ok(snapshot);
            }
            drop(snapshot);
            if self.node().is_replica() {
                // The leader makes the jump on its own.
                pause_or_fail(self.node(), self.node().refer_to_members(), &mut retries).await?;
                continue;
            }
            let jumped = Box::pin(self.send(&Command::Continue(()).into())).await?;
            // A leader of an older version stays at revision 1 if the backup had no state.
            if jumped.revision == 1 {
                return self.applied();
            }
        }
    }

    /// Runs `read` here if it is short and needs no disk, and otherwise again on a thread of its own.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        snapshot: Snapshot,
        read: impl Fn(&View<'_, ReadTxn>, &State) -> Result<T, LayerError> + Send + 'static,
    ) -> Result<T, Status> {
        let short = from_memory(|| read(&snapshot.view(&Budget::new(true, 0)), &snapshot.state));
        match short {
            None | Some(Err(LayerError::TakesLong)) => {
                self.on_thread(move || {
                    read(&snapshot.view(&Budget::unlimited()), &snapshot.state).map_err(status_of)
                })
                .await
            }
            Some(done) => done.map_err(status_of),
        }
    }

    pub(crate) async fn on_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        let turn = self.0.long_reads.clone().acquire_owned().await;
        let log_span = tracing::Span::current();
        let (sender, result) = oneshot::channel();
        let read = move || {
            let done = log_span.in_scope(work);
            drop(turn);
            drop(sender.send(done));
        };
        self.host().run_long_read(Box::new(read)).await;
        let failed = |_| Status::internal("the read failed inside the node; see its log");
        result.await.map_err(failed)?
    }

    /// Runs a command that the caller is allowed to by the leader's policy, and waits until its
    /// revision is visible.
    pub(crate) async fn call(
        &self,
        permit: &Permit,
        request: impl Into<Request>,
    ) -> Result<Reply, Status> {
        let mut request = request.into();
        let reply = loop {
            let command = request.command.as_ref().expect("it has one");
            self.load_joined_leases(permit, command).await;
            let checked = permit.check(|rights| self.allows(rights, command));
            let checked = match checked {
                // The right may be newer than this node's copy.
                Err(_) if self.may_lack_rights() => {
                    Box::pin(self.catch_up()).await?;
                    permit.check(|rights| self.allows(rights, command))
                }
                checked => checked,
            };
            request.policy = checked?;
            self.check_quota(command).await?;
            let mut turn = None;
            if !matches!(command, Command::Renew(_)) {
                turn = self.node().turn_to_forward().await;
            }
            let proposal = self.proposals().begin(&request);
            let sent = self.send(&request).await;
            drop(turn);
            match proposal.end(sent) {
                Err(status) if Refusal::OLD_POLICY.is(&status) => {
                    Box::pin(self.snapshot(false)).await?;
                }
                reply => break reply?,
            }
        };
        if reply.is_deferred {
            Box::pin(self.complete_deferred(reply.revision)).await?;
        }
        Ok(reply)
    }

    /// Carries out the parts of a deferred delete until `revision` is visible.
    async fn complete_deferred(&self, revision: i64) -> Result<(), Status> {
        let go_on = Request::from(Command::Continue(()));
        loop {
            // The revision is decided, so no error may say that nothing was changed.
            let reply = self.send(&go_on).await.map_err(|_| Refusal::TIMEOUT)?;
            if reply.revision >= revision {
                return Ok(());
            }
        }
    }

    /// Sends a request to the layer, again while that is safe.
    pub(crate) async fn send(&self, request: &Request) -> Result<Reply, Status> {
        let mut retries = Retries::default();
        let mut progress = None;
        loop {
            let error = match self.node().call::<EtcdLayer>(request).await {
                Ok(called) => {
                    self.0
                        .acknowledged
                        .fetch_max(called.txn_id, Ordering::Release);
                    return Ok(called.response);
                }
                Err(error) => error,
            };
            if error.reason == reason::QUOTA_EXCEEDED {
                Box::pin(self.report_shortage(request)).await;
            }
            if Refusal::within(&error) == Some(Refusal::DELETING) {
                // While the leader makes progress, only the client's own deadline applies.
                let applied = Some(self.node().engine().applied().txn_id);
                if progress != applied {
                    progress = applied;
                    retries.deadline = None;
                }
                let timeout = TxnError::not_committed(reason::TIMEOUT, error.message);
                pause_or_fail(self.node(), timeout, &mut retries).await?;
                continue;
            }
            let may_repeat = error.outcome == Outcome::Unknown
                && request.command.as_ref().is_some_and(Command::is_idempotent);
            let error = TxnError {
                retryable: error.retryable || may_repeat,
                ..error
            };
            pause_or_fail(self.node(), error, &mut retries).await?;
        }
    }

    /// Waits until this node has applied all earlier commits, also through a failover.
    pub(crate) async fn catch_up(&self) -> Result<(), Status> {
        through_failover(self.node(), || self.node().read(Consistency::Linearizable)).await?;
        self.note_caught_up();
        Ok(())
    }

    fn note_caught_up(&self) {
        self.0.caught_up_at.get_or_init(|| {
            self.host().note_caught_up();
            Instant::now()
        });
    }

    fn may_lack_rights(&self) -> bool {
        !self.node().leads() || self.0.caught_up_at.get().is_none()
    }

    /// Checks a right that does not concern keys, by the newest policy.
    pub(crate) async fn require(
        &self,
        permit: &Permit,
        privilege: Privilege,
    ) -> Result<(), Status> {
        self.catch_up().await?;
        permit.check(|rights| rights.has(privilege)).map(drop)
    }

    /// Returns `refusal` if a new watcher is to be cancelled with it, which its client takes as
    /// final.
    ///
    /// # Errors
    /// Fails if this node may only lack the newest users and rights. That ends the stream, and the
    /// client opens another.
    pub(crate) fn refusal_of_watcher(&self, refusal: Status) -> Result<Status, Status> {
        if refusal.code() == Code::Unavailable {
            return Err(refusal);
        }
        let needed = if Refusal::INVALID_TOKEN.is(&refusal) {
            TOKEN_CHECK_AGE
        } else {
            Duration::ZERO
        };
        let has_caught_up = self
            .0
            .caught_up_at
            .get()
            .is_some_and(|at| at.elapsed() >= needed);
        if has_caught_up && self.0.quorum.contact() < Contact::Adrift {
            return Ok(refusal);
        }
        let why = refusal.message();
        Err(Status::unavailable(format!(
            "this member may not know the newest users and rights ({why}); try again"
        )))
    }

    /// Returns whether the call has the metadata `hasleader`. Such a call waits for the end of an
    /// election.
    ///
    /// # Errors
    /// Fails for such a call if this node finds no leader, or its consensus has stopped.
    pub async fn check_leader(&self, metadata: &MetadataMap) -> Result<bool, Status> {
        let requires_leader = metadata
            .get("hasleader")
            .is_some_and(|value| value == "true");
        if !requires_leader {
            return Ok(false);
        }
        tokio::select! {
            biased;
            () = self.stopped() => Err(Refusal::STOPPED.into()),
            has_leader = self.0.quorum.has_leader() => {
                if has_leader {
                    Ok(true)
                } else {
                    Err(Refusal::NO_LEADER.into())
                }
            }
        }
    }

    /// Resolves when a stream must end: when the consensus stops, or without a leader if it
    /// `requires_leader`.
    pub(crate) async fn stream_end(&self, requires_leader: bool) -> Status {
        tokio::select! {
            biased;
            () = self.stopped() => Refusal::STOPPED.into(),
            () = self.0.quorum.lost(), if requires_leader => Refusal::NO_LEADER.into(),
        }
    }

    /// Resolves when this node seems to be cut off, to an error after which etcd's Go client tries
    /// its next endpoint. See [`crate::Wording::can_be_dismissed`].
    pub async fn dismissal(&self) -> Status {
        self.0.quorum.dismisses().await;
        Status::unavailable("this member reaches no leader; try another member")
    }

    async fn stopped(&self) {
        let mut leadership = self.0.leadership.clone();
        let _ = leadership
            .wait_for(|now| matches!(now, Leadership::Stopped { .. }))
            .await;
    }

    /// Tells the cluster this node's URLs for clients, separated by commas. It tries until that
    /// succeeds.
    pub async fn publish_url(&self, url: &Option<String>) {
        let id = self.0.ids.member_id;
        let publish = async || {
            let is_published = self.snapshot(false).await?.state.urls.get(&id) == url.as_ref();
            if !is_published && !self.node().is_replica() {
                let member = Member {
                    id,
                    client_ur_ls: url.iter().cloned().collect(),
                    ..Member::default()
                };
                self.send(&Command::Publish(member).into()).await?;
            }
            Ok::<(), Status>(())
        };
        while let Err(status) = publish().await {
            tracing::debug!(
                error = status.message(),
                "the URL for etcd's clients is not published yet"
            );
            sleep(10 * PAUSE).await;
        }
    }
}

/// Repeats an attempt on `node` for up to 7 s, while it fails for a passing reason and has changed
/// nothing.
///
/// # Errors
/// Fails with the last error, in etcd's words.
pub async fn through_failover<T, F>(node: &Node, attempt: impl Fn() -> F) -> Result<T, Status>
where
    F: Future<Output = Result<T, TxnError>>,
{
    let mut retries = Retries::default();
    loop {
        match attempt().await {
            Ok(value) => return Ok(value),
            Err(error) => pause_or_fail(node, error, &mut retries).await?,
        }
    }
}

/// What a request keeps between its attempts.
#[derive(Default)]
struct Retries {
    deadline: Option<Instant>,
    /// Watched from the first failure on, so that a change during an attempt ends the next pause.
    leadership: Option<tokio::sync::watch::Receiver<Leadership>>,
}

/// Waits a moment if the request may be tried again. The first failure sets the deadline.
async fn pause_or_fail(node: &Node, error: TxnError, retries: &mut Retries) -> Result<(), Status> {
    let now = Instant::now();
    let deadline = *retries.deadline.get_or_insert(now + PATIENCE);
    let is_late = now >= deadline;
    // If it is the leader that stops, another one follows.
    let has_stopped = matches!(*node.leadership().borrow(), Leadership::Stopped { .. });
    // Repeating what exceeds the rate would add to the load that the quota limits.
    let is_for_client = matches!(error.reason, reason::STORAGE | reason::RATE_EXCEEDED);
    if !error.retryable || is_late || has_stopped || is_for_client {
        return Err(status_of(error));
    }
    let Some(leadership) = &mut retries.leadership else {
        retries.leadership = Some(node.leadership());
        sleep(PAUSE).await;
        return Ok(());
    };
    let waited = PATIENCE.saturating_sub(deadline - now);
    let pause = (waited / PAUSE_DIVISOR).clamp(PAUSE, LONGEST_PAUSE);
    tokio::select! {
        () = sleep(pause) => {}
        Ok(()) = leadership.changed() => {}
    }
    Ok(())
}
