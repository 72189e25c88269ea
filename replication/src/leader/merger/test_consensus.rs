//! A scripted in-process consensus for the merger's tests, over two real engines.
//!
//! Entries stay in a log until [`TestConsensus::apply`] applies them to both the node under test
//! and a follower. The follower decodes every frame, so each test also compares the pages of a
//! leader and a follower.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;

use calamus_disk::ids::{ClusterId, LogId, RaftId, Term};
use calamus_disk::{Disk, RealDisk};
use calamus_engine::Batch;
use calamus_engine::engine::{Engine, EngineOptions};
use calamus_engine::journal::{Frame, FrameKind, JournalMode, Payload};
use calamus_engine::replica::{Applied, NodeIdentity};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, oneshot, watch};

use crate::consensus::{Consensus, LeaderInfo, Leadership, Proposed, QuorumSpace, ReadIndexError};
use crate::test_requests::within;

/// The scripted result of a proposal.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Fate {
    /// Appended. The outcome is reported when it is applied.
    Accept,
    /// Refused at once.
    Refuse,
    /// Refused, but reported only by [`TestConsensus::tell_refusals`].
    RefuseLate,
    /// Appended, but reported as unknown at once.
    UnknownInLog,
    /// Not appended, and reported as unknown at once.
    UnknownLost,
}

struct LogEntry {
    payload: Payload,
    outcome: Option<oneshot::Sender<Proposed>>,
}

struct ScriptState {
    term: Term,
    log: VecDeque<LogEntry>,
    script: VecDeque<Fate>,
    unreport: Vec<oneshot::Sender<Proposed>>,
    proposals: usize,
    voids: usize,
    next_index: u64,
}

pub(crate) struct TestConsensus {
    pub(crate) engine: Engine,
    pub(crate) follower: Engine,
    state: Mutex<ScriptState>,
    leadership: watch::Sender<Leadership>,
    applied: watch::Sender<Option<LogId>>,
    /// Each quorum round consumes one permit. There are plenty unless a test holds rounds back.
    rounds: Arc<Semaphore>,
    rounds_begun: watch::Sender<usize>,
    proposed: watch::Sender<usize>,
    /// The space level of the quorum.
    pub(crate) space: Mutex<QuorumSpace>,
    directory: tempfile::TempDir,
}

const PLENTY: usize = 1 << 40;

fn options(segment_bytes: u64) -> EngineOptions {
    let mut options = EngineOptions::default();
    options.journal.segment_bytes = segment_bytes;
    options.journal.mode = JournalMode::Inline;
    options.background = false;
    options
}

fn open(disk: Arc<dyn Disk>, directory: &Path, raft_id: u64, segment_bytes: u64) -> Engine {
    let identity = NodeIdentity {
        cluster_id: ClusterId(1),
        raft_id: RaftId(raft_id),
        name: format!("n{raft_id}"),
        listen: "127.0.0.1:0".to_owned(),
        advertise: "127.0.0.1:0".to_owned(),
    };
    Engine::create(
        disk,
        &directory.join(format!("n{raft_id}")),
        &identity,
        calamus_engine::txn::format::mark_as_newest(5),
        options(segment_bytes),
    )
    .unwrap()
}

impl TestConsensus {
    /// Leads term 1, on an empty database.
    pub(crate) fn new() -> Arc<Self> {
        Self::with_segments(1 << 20)
    }

    /// Like [`Self::new`], with the given journal segment size.
    pub(crate) fn with_segments(segment_bytes: u64) -> Arc<Self> {
        Self::on_disk(Arc::new(RealDisk::new()), segment_bytes)
    }

    /// Like [`Self::with_segments`], with the node under test on `disk`.
    pub(crate) fn on_disk(disk: Arc<dyn Disk>, segment_bytes: u64) -> Arc<Self> {
        let directory = tempfile::tempdir().unwrap();
        let engine = open(disk, directory.path(), 1, segment_bytes);
        let follower = open(
            Arc::new(RealDisk::new()),
            directory.path(),
            2,
            segment_bytes,
        );
        Arc::new(Self {
            engine,
            follower,
            state: Mutex::new(ScriptState {
                term: Term(1),
                log: VecDeque::new(),
                script: VecDeque::new(),
                unreport: Vec::new(),
                proposals: 0,
                voids: 0,
                next_index: 0,
            }),
            leadership: watch::Sender::new(Leadership::Leading { term: Term(1) }),
            applied: watch::Sender::new(None),
            rounds: Arc::new(Semaphore::new(PLENTY)),
            rounds_begun: watch::Sender::new(0),
            proposed: watch::Sender::new(0),
            space: Mutex::default(),
            directory,
        })
    }

    /// Restarts the node under test on `disk`, after a checkpoint and with an empty page cache.
    pub(crate) fn restart(self: Arc<Self>, disk: Arc<dyn Disk>, cache_bytes: usize) -> Arc<Self> {
        self.restart_with(disk, |options| options.page_cache_bytes = Some(cache_bytes))
    }

    /// Like [`Self::restart`], with the options that `change` sets.
    pub(crate) fn restart_with(
        self: Arc<Self>,
        disk: Arc<dyn Disk>,
        change: impl FnOnce(&mut EngineOptions),
    ) -> Arc<Self> {
        let mut this = Arc::into_inner(self).expect("no merger runs");
        this.engine.checkpoint().unwrap();
        drop(this.engine);
        let mut options = options(1 << 20);
        change(&mut options);
        (this.engine, _) = Engine::open(disk, &this.directory.path().join("n1"), options).unwrap();
        Arc::new(this)
    }

    /// Sets the results of the next proposals. Later proposals are accepted.
    pub(crate) fn script(&self, fates: &[Fate]) {
        self.state.lock().script.extend(fates);
    }

    /// Commits and applies up to `count` entries of the log. Returns how many there were.
    pub(crate) fn apply(&self, count: usize) -> usize {
        let mut state = self.state.lock();
        let mut done = 0;
        while done < count
            && let Some(entry) = state.log.pop_front()
        {
            self.commit(&mut state, entry);
            done += 1;
        }
        done
    }

    fn commit(&self, state: &mut ScriptState, entry: LogEntry) {
        let log_id = LogId {
            term: state.term,
            index: calamus_disk::ids::LogIndex(state.next_index),
        };
        state.next_index += 1;
        let frame = Frame::encode(
            FrameKind::Record,
            log_id,
            None,
            self.engine.last_chain(),
            entry.payload,
        );
        let mut what = Vec::new();
        for engine in [&self.engine, &self.follower] {
            engine
                .append(vec![frame.clone()], Box::new(|synced| synced.unwrap()))
                .unwrap();
            what.push(matches!(engine.apply(&frame).unwrap(), Applied::Void));
        }
        assert_eq!(what[0], what[1], "void on one node and not on the other");
        assert_eq!(self.engine.applied().digest, self.follower.applied().digest);
        state.voids += usize::from(what[0]);
        self.applied.send_replace(Some(log_id));
        if let Some(outcome) = entry.outcome {
            let _ = outcome.send(Proposed::Applied {
                log_id,
                void: what[0],
            });
        }
    }

    /// Keeps applying the log until the future completes.
    pub(crate) async fn pump<F: Future>(&self, future: F) -> F::Output {
        let mut proposed = self.proposed.subscribe();
        tokio::pin!(future);
        loop {
            self.apply(usize::MAX);
            let wait = async {
                tokio::select! {
                    output = &mut future => Some(output),
                    _ = proposed.changed() => None,
                }
            };
            if let Some(output) = within(wait).await {
                return output;
            }
        }
    }

    /// Reports the delayed refusals.
    pub(crate) fn tell_refusals(&self) {
        for sender in self.state.lock().unreport.drain(..) {
            let _ = sender.send(Proposed::Refused {
                why: "scripted, late".to_owned(),
            });
        }
    }

    /// Accepts every later proposal, and reports the delayed refusals, for which the merger would
    /// wait forever.
    pub(crate) fn end_script(&self) {
        self.state.lock().script.clear();
        self.tell_refusals();
    }

    /// Makes another node the leader. The first `kept` entries survive, and the new leader writes
    /// `writes`. Proposers learn their outcomes only if `report` is set.
    pub(crate) fn depose(&self, kept: usize, report: bool, writes: impl FnOnce(&mut Batch)) {
        let mut state = self.state.lock();
        let leader = LeaderInfo {
            raft_id: RaftId(2),
            name: "n2".to_owned(),
            address: "127.0.0.1:2".to_owned(),
            term: state.term.next(),
        };
        self.leadership.send_replace(Leadership::Following {
            term: leader.term,
            leader: Some(leader.clone()),
        });
        let mut log = std::mem::take(&mut state.log);
        for mut entry in log.drain(..kept.min(log.len())) {
            if !report {
                entry.outcome = None;
            }
            self.commit(&mut state, entry);
        }
        drop(log);
        state.term = leader.term;
        let mut batch = self.follower.begin_batch().unwrap();
        batch.begin_txn();
        writes(&mut batch);
        batch.commit_txn();
        if let Some(staged) = batch.seal(0).unwrap() {
            self.commit(
                &mut state,
                LogEntry {
                    payload: staged.payload,
                    outcome: None,
                },
            );
        }
    }

    /// This node leads again, in a new term.
    pub(crate) fn lead(&self) -> Term {
        let mut state = self.state.lock();
        state.term = state.term.next();
        self.leadership
            .send_replace(Leadership::Leading { term: state.term });
        state.term
    }

    /// This node stays elected, but its leadership is no longer confirmed.
    pub(crate) fn doubt(&self) {
        let term = self.state.lock().term;
        let following = Leadership::Following { term, leader: None };
        self.leadership.send_replace(following);
    }

    /// Ends a doubt, in the same term.
    pub(crate) fn confirm(&self) {
        let term = self.state.lock().term;
        self.leadership.send_replace(Leadership::Leading { term });
    }

    /// Makes this node the leader again, like [`Self::confirm`], but does not notify subscribers.
    pub(crate) fn confirm_unannounced(&self) {
        let term = self.state.lock().term;
        self.leadership.send_if_modified(|leadership| {
            *leadership = Leadership::Leading { term };
            false
        });
    }

    /// Holds back quorum rounds until [`Self::let_rounds`] releases them.
    pub(crate) fn hold_rounds(&self) {
        self.rounds.forget_permits(self.rounds.available_permits());
    }

    /// Lets the given number of current or future rounds succeed.
    pub(crate) fn let_rounds(&self, count: usize) {
        self.rounds.add_permits(count);
    }

    /// Waits for the given total of proposals, whatever their results.
    pub(crate) async fn proposals(&self, count: usize) {
        within(
            self.proposed
                .subscribe()
                .wait_for(|proposals| *proposals >= count),
        )
        .await
        .unwrap();
    }

    pub(crate) fn proposals_so_far(&self) -> usize {
        *self.proposed.borrow()
    }

    /// Waits until the given total of quorum rounds have begun.
    pub(crate) async fn rounds(&self, count: usize) {
        within(
            self.rounds_begun
                .subscribe()
                .wait_for(|rounds| *rounds >= count),
        )
        .await
        .unwrap();
    }

    pub(crate) fn rounds_so_far(&self) -> usize {
        *self.rounds_begun.borrow()
    }

    /// The number of unapplied entries.
    pub(crate) fn in_log(&self) -> usize {
        self.state.lock().log.len()
    }

    pub(crate) fn voids(&self) -> usize {
        self.state.lock().voids
    }
}

impl Consensus for TestConsensus {
    fn propose(&self, term: Term, payload: Payload) -> oneshot::Receiver<Proposed> {
        let mut state = self.state.lock();
        let (sender, receiver) = oneshot::channel();
        state.proposals += 1;
        let leads = *self.leadership.borrow() == Leadership::Leading { term };
        let fate = if leads {
            state.script.pop_front().unwrap_or(Fate::Accept)
        } else {
            Fate::Refuse
        };
        match fate {
            Fate::Accept => state.log.push_back(LogEntry {
                payload,
                outcome: Some(sender),
            }),
            Fate::UnknownInLog => state.log.push_back(LogEntry {
                payload,
                outcome: None,
            }),
            Fate::RefuseLate => state.unreport.push(sender),
            Fate::Refuse => sender
                .send(Proposed::Refused {
                    why: "scripted".to_owned(),
                })
                .unwrap(),
            Fate::UnknownLost => sender
                .send(Proposed::Unknown {
                    why: "scripted".to_owned(),
                })
                .unwrap(),
        }
        self.proposed.send_replace(state.proposals);
        receiver
    }

    fn read_index(
        &self,
        term: Option<Term>,
    ) -> BoxFuture<'static, Result<Option<LogId>, ReadIndexError>> {
        self.rounds_begun.send_modify(|rounds| *rounds += 1);
        let rounds = self.rounds.clone();
        let leadership = self.leadership.clone();
        let applied = self.applied.clone();
        Box::pin(async move {
            rounds.acquire().await.unwrap().forget();
            let now = leadership.borrow().clone();
            if term.is_some() && now.leading() != term {
                return Err(ReadIndexError::NotLeading {
                    leader: now.leader().cloned(),
                });
            }
            Ok(*applied.borrow())
        })
    }

    fn wait_applied(
        &self,
        log_id: Option<LogId>,
    ) -> BoxFuture<'static, Result<(), ReadIndexError>> {
        let mut applied = self.applied.subscribe();
        Box::pin(async move {
            applied
                .wait_for(|applied| *applied >= log_id)
                .await
                .unwrap();
            Ok(())
        })
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.subscribe()
    }

    fn quorum_space(&self) -> QuorumSpace {
        self.space.lock().clone()
    }
}
