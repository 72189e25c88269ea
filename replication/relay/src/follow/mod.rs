//! The child's side. One task receives and applies the frames, and a [`Follower`] shows its state.
//!
//! | file | job |
//! | --- | --- |
//! | `driver` | the task: connects the overlay to the network |
//! | `stream` | what the task does with the parent's messages |
//! | `catch_up` | what it does when no parent can continue its log |
//! | `seeding` | copies the database from a node, or from backups |
//! | `intake` | checks, stores and applies frames, with or without a delay |
//! | `freshness` | proves the age of the data |

mod catch_up;
#[cfg(test)]
mod catch_up_test;
mod driver;
mod freshness;
#[cfg(test)]
mod freshness_test;
mod intake;
#[cfg(test)]
mod intake_test;
#[cfg(test)]
mod rig_test;
mod seeding;
mod stream;
#[cfg(test)]
mod trouble_test;

use std::sync::Arc;
use std::time::Duration;

use boot_time::Instant;
use calamus_engine::StorageError;
use calamus_engine::backup::Backups;
use calamus_engine::replica::{Engine, LogId, Term};
use calamus_proto::v1::replica_status::Kind;
use calamus_proto::v1::{
    Member, NodeStatus, Position, ReplicaStatus, Role as WireRole, hold_request,
};
use calamus_replication::Leadership;
use calamus_replication::cluster::membership;
use calamus_replication::error::{TxnError, reason};
use calamus_replication::layer::PublicTrees;
use calamus_replication::node::Upstream;
use calamus_tls::Dialer;
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use self::freshness::{Questions, agrees};
use crate::disk_work::blocking;
use crate::feed::Feeder;
use crate::history::{self, Fork};
use crate::role::{Directory, Memory, Role};
use crate::tree::{Address, Gossip, Standing};

/// A replica lags if its data may be older than this.
const LAG_LIMIT: Duration = Duration::from_secs(10);
const FINISH_PAUSE: Duration = Duration::from_millis(5);
const WAITING_COMMANDS: usize = 64;

/// How a replica runs, besides what its directory remembers.
pub struct Settings {
    pub dialer: Dialer,
    /// How many replicas that feed others it takes. With 0 it feeds none, and has no neighbours.
    pub feeds: usize,
    /// Whether it follows only its sources.
    pub has_fixed_parent: bool,
    /// Backups of the cluster, which spare it a seeding.
    pub backups: Option<Arc<Backups>>,
    pub public_trees: PublicTrees,
}

/// What others ask of the task.
pub(crate) enum Command {
    Gossip(Standing, Gossip),
    Hold(hold_request::Action, oneshot::Sender<Result<(), String>>),
    Fence(Fork, Vec<String>, oneshot::Sender<()>),
    /// Names the members of a promotion that has won against the one that this replica has followed.
    Outdone(Vec<String>),
}

/// What the task shows.
#[derive(Clone, Default)]
pub struct Progress {
    /// For people.
    pub state: String,
    /// The journal has every commit before this moment.
    fresh_at: Option<Instant>,
    newest_txn: u64,
    pub neighbours: usize,
    pub parent_changes: u64,
    pub seedings: u64,
    pub is_seeding: bool,
    pub received_bytes: u64,
    has_lost_txns: bool,
    /// It cannot follow, and its database may be the last copy of some transactions.
    pub keeps_database: bool,
}

/// A running replica.
pub struct Follower {
    engine: Arc<Engine>,
    directory: Directory,
    settings: Settings,
    pub(crate) feeder: Arc<Feeder>,
    pub(crate) commands: mpsc::Sender<Command>,
    /// Only the task changes these four.
    memory: watch::Sender<Memory>,
    progress: Mutex<Progress>,
    applied: watch::Sender<Option<LogId>>,
    leadership: watch::Sender<Leadership>,
    questions: Arc<Questions>,
    task: Mutex<Option<JoinHandle<()>>>,
}

impl Follower {
    /// Starts to follow, until [`Upstream::stop`] is called.
    pub fn start(
        engine: Engine,
        directory: Directory,
        memory: Memory,
        settings: Settings,
    ) -> Arc<Follower> {
        engine.set_standalone();
        let applied = watch::Sender::new(engine.applied().log_id);
        let questions = Arc::<Questions>::default();
        let of_children = questions.clone();
        let confirm = Box::new(move || of_children.clone().confirm().boxed());
        let (commands, inbox) = mpsc::channel(WAITING_COMMANDS);
        let term = engine.log_state().last.unwrap_or_default().term;
        let progress = Progress {
            state: "starting".to_owned(),
            has_lost_txns: directory.has_lost_txns(),
            ..Progress::default()
        };
        let follower = Arc::new(Follower {
            feeder: Feeder::new(engine.clone(), applied.subscribe(), confirm),
            engine: Arc::new(engine),
            directory,
            settings,
            commands,
            memory: watch::Sender::new(memory),
            progress: Mutex::new(progress),
            applied,
            leadership: watch::Sender::new(Leadership::Following { term, leader: None }),
            questions,
            task: Mutex::default(),
        });
        *follower.task.lock() = Some(tokio::spawn(driver::run(follower.clone(), inbox)));
        follower
    }

    pub fn progress(&self) -> Progress {
        self.progress.lock().clone()
    }

    pub fn is_delayed(&self) -> bool {
        self.memory.borrow().delay_seconds > 0
    }

    pub fn is_standby(&self) -> bool {
        self.memory.borrow().is_standby
    }

    pub(crate) fn catalog_id(&self) -> Option<String> {
        self.memory.borrow().catalog_id.clone()
    }

    /// The addresses of the members and the stand-by nodes, as last heard.
    pub(crate) fn known_roots(&self) -> Vec<String> {
        self.memory.borrow().roots.clone()
    }

    /// Whether it has neighbours.
    pub(crate) fn gossips(&self) -> bool {
        self.feeds() > 0 && !self.is_standby() && !self.settings.has_fixed_parent
    }

    pub(crate) fn feeds(&self) -> usize {
        if self.is_delayed() || self.is_superseded() {
            return 0;
        }
        self.settings.feeds
    }

    /// Whether it has applied entries that a forced promotion has lost.
    fn is_superseded(&self) -> bool {
        let applied = *self.applied.borrow();
        let fork = self.memory.borrow().fork;
        history::era(applied) < fork.era && history::entries(applied) > fork.shared_entries
    }

    pub(crate) fn has_been_current(&self) -> bool {
        self.memory.borrow().was_current
    }

    /// Returns once it has held a recent state, in this start or an earlier one.
    pub async fn was_current(&self) {
        let _ = self
            .memory
            .subscribe()
            .wait_for(|memory| memory.was_current)
            .await;
    }

    /// The address of the member at the top of its tree. Waits until that has a leader.
    pub async fn root(&self) -> Option<Address> {
        let mut outlook = self.feeder.outlook.subscribe();
        let rooted = outlook
            .wait_for(|outlook| outlook.standing.is_rooted)
            .await
            .ok()?;
        rooted.standing.path.first().cloned()
    }

    /// The journal has every commit that is older than this, though perhaps not applied.
    fn age_of_journal(&self) -> Option<Duration> {
        self.progress.lock().fresh_at.map(|at| at.elapsed())
    }

    pub fn status(&self) -> ReplicaStatus {
        let progress = self.progress();
        let path = self.feeder.standing().path;
        let age = self.age_of_journal();
        let mut status = status_of(&self.engine);
        if self.is_standby() {
            status.set_kind(Kind::Standby);
        } else if self.is_delayed() {
            status.set_kind(Kind::Delayed);
        } else if status.address.is_empty() {
            status.set_kind(Kind::Embedded);
        }
        status.parent = path
            .iter()
            .nth_back(1)
            .map(ToString::to_string)
            .unwrap_or_default();
        status.depth = path.len().saturating_sub(1) as u32;
        status.state = progress.state;
        if self.memory.borrow().paused_at.is_some() {
            status.state = format!("paused; {}", status.state);
        }
        status.is_current = age.is_some_and(|age| age < LAG_LIMIT);
        status.age_micros = age.map(|age| age.as_micros() as u64);
        status.newest_txn = status.applied_txn.max(progress.newest_txn);
        status.seedings = progress.seedings;
        status.delay_seconds = self.memory.borrow().delay_seconds;
        status.has_lost_txns = progress.has_lost_txns;
        status
    }

    /// Pauses, advances or resumes a delayed replica.
    ///
    /// # Errors
    /// Why it cannot do that.
    pub async fn hold(&self, action: hold_request::Action) -> Result<(), String> {
        if !self.is_delayed() {
            return Err(
                "this replica has no delay; name one that was started with --delay".to_owned(),
            );
        }
        let (reply, answer) = oneshot::channel();
        let _ = self.commands.send(Command::Hold(action, reply)).await;
        answer
            .await
            .unwrap_or_else(|_| Err("this replica has stopped".to_owned()))
    }

    /// Changes what the directory remembers, durably.
    async fn remember(&self, change: impl FnOnce(&mut Memory)) -> Result<(), StorageError> {
        let mut memory = self.memory.borrow().clone();
        change(&mut memory);
        if memory == *self.memory.borrow() {
            return Ok(());
        }
        self.memory.borrow().check_change(&memory);
        let directory = self.directory.clone();
        let engine = self.engine.clone();
        let role = Role::Replica(memory.clone());
        blocking(move || {
            // The file must not speak of entries that a power cut would take.
            engine.sync_journal()?;
            engine.keep_free(ROLE_FILE_BYTES);
            directory.set_role(&role)
        })
        .await?;
        self.memory.send_replace(memory);
        Ok(())
    }

    fn show(&self, state: impl Into<String>) {
        let mut progress = self.progress.lock();
        progress.state = state.into();
        progress.is_seeding = false;
    }

    fn show_seeding(&self, from: &str) {
        let mut progress = self.progress.lock();
        progress.state = format!("seeding from {from}");
        progress.is_seeding = true;
    }

    fn behind(&self, what: &str) -> TxnError {
        let state = &self.progress.lock().state;
        let text = format!("this replica {what} (its state: {state}); read from a member");
        TxnError::not_committed(reason::BEHIND, text)
    }

    async fn catch_up_with_now(&self) -> Option<()> {
        if self.is_delayed() || !self.feeder.outlook.borrow().standing.is_rooted {
            return None;
        }
        let mark = self.questions.clone().confirm().await?;
        let mut applied = self.applied.subscribe();
        applied
            .wait_for(|applied| history::entries(*applied) > mark.index)
            .await
            .ok()?;
        agrees(&self.engine, &mark).then_some(())
    }

    /// Stops it, and waits until its work on the disk has ended and all other handles are dropped.
    /// The directory may then change its role.
    pub async fn finish(self: Arc<Self>) {
        self.stop().await;
        let engine = Arc::downgrade(&self.engine);
        drop(self);
        while engine.strong_count() > 0 {
            tokio::time::sleep(FINISH_PAUSE).await;
        }
    }

    /// Ends the task without waiting for it.
    pub(crate) fn abort(&self) -> Option<JoinHandle<()>> {
        let task = self.task.lock().take()?;
        task.abort();
        Some(task)
    }
}

/// The space that the file `role` may take from the engine's reserve.
const ROLE_FILE_BYTES: u64 = 64 << 10;

/// The part of a status that members and replicas share.
pub fn status_of(engine: &Engine) -> ReplicaStatus {
    let identity = engine.identity();
    let applied = engine.applied();
    let mut status = ReplicaStatus::default();
    status.raft_id = identity.raft_id.0;
    status.name = identity.name;
    status.address = identity.advertise;
    status.applied_txn = applied.txn_id.0;
    status.applied_at_micros = applied.wall_time_micros;
    status.newest_txn = applied.txn_id.0;
    status.last_log = engine.log_state().last.map(|last| Position {
        term: last.term.0,
        index: last.index.0,
    });
    status.timeline = engine.timeline().0;
    status.version = env!("CARGO_PKG_VERSION").to_owned();
    status
}

impl Upstream for Follower {
    fn applied(&self) -> watch::Receiver<Option<LogId>> {
        self.applied.subscribe()
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.subscribe()
    }

    /// A delayed replica names none, so that a client that wants the past never gets the present.
    fn members(&self) -> Vec<Member> {
        if self.is_delayed() {
            return Vec::new();
        }
        let heard = self.feeder.outlook.borrow().roots.members.clone();
        if !heard.is_empty() {
            return heard;
        }
        let Some((_, encoded)) = self.engine.applied().membership else {
            return Vec::new();
        };
        membership::codec::decode(&encoded)
            .map(|stored| membership::members(&stored))
            .unwrap_or_default()
    }

    fn age(&self) -> Option<Duration> {
        if self.is_delayed() {
            return None;
        }
        self.age_of_journal()
    }

    fn barrier(&self, limit: Duration) -> BoxFuture<'_, Result<(), TxnError>> {
        Box::pin(async move {
            match timeout(limit, self.catch_up_with_now()).await {
                Ok(Some(())) => Ok(()),
                _ if self.is_delayed() => Err(TxnError::invalid(
                    reason::BEHIND,
                    "this replica lags on purpose, and serves only local reads; add --local",
                )),
                _ => Err(self.behind("cannot prove that its data is recent enough")),
            }
        })
    }

    fn check_readable(&self) -> Result<(), TxnError> {
        let memory = self.memory.borrow();
        let is_on_its_way = memory
            .paused_at
            .is_some_and(|entries| history::entries(*self.applied.borrow()) < entries);
        let has_data = memory.was_current;
        drop(memory);
        if !has_data || is_on_its_way {
            return Err(self.behind("has not caught up yet"));
        }
        if self.is_superseded() && !self.is_delayed() {
            return Err(self.behind("holds transactions that a forced promotion has lost"));
        }
        Ok(())
    }

    fn describe(&self, status: &mut NodeStatus) {
        let own = self.status();
        status.set_role(WireRole::Outside);
        status.state = format!("replica: {}", own.state);
        status.committed = status.last_log;
        status.working = Some(own.is_current);
        status.seedings_begun = own.seedings;
        let Term(term_of_log) = self.engine.log_state().last.unwrap_or_default().term;
        status.term = term_of_log;
        if let Some(leader) = self.leadership.borrow().leader()
            && !self.is_delayed()
        {
            status.term = leader.term.0;
            status.leader = leader.name.clone();
            status.leader_address = leader.address.clone();
        }
    }

    fn stop(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            if let Some(task) = self.abort() {
                let _ = task.await;
            }
            let why = "shut down".to_owned();
            self.leadership.send_replace(Leadership::Stopped { why });
        })
    }
}
