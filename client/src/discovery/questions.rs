//! Asks the nodes for their term while calls wait.
//!
//! All calls of a client share the questions. A task keeps time for as long as any of them waits,
//! so an unpolled call does not delay the others. Each runtime has its own such task, because a
//! runtime may pause or end. A node has at most one open question, so a slow node delays no
//! question to another.
//!
//! Each question is a task, and outlives the call that began it. A stalled node closes a connection
//! on which many calls were cancelled, and that would end the client's real calls too.

use std::collections::{BTreeMap, HashMap};
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use tokio::runtime;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::discovery::pace::Pace;
use crate::discovery::{Discovery, PROBE_TIMEOUT};

/// The questions of a client, and their answers.
#[derive(Debug, Default)]
pub(crate) struct Questions {
    /// The waiting calls of each runtime hold its timekeeper.
    timekeepers: Mutex<HashMap<runtime::Id, Weak<Timekeeper>>>,
    pace: Mutex<Pace>,
    nodes: Mutex<BTreeMap<String, AskedNode>>,
    /// Notified whenever a question ends.
    pub(super) ended: Notify,
}

/// The task that begins the rounds of questions. Dropping this ends it.
#[derive(Debug)]
struct Timekeeper(JoinHandle<Infallible>);

impl Drop for Timekeeper {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// The questions to one node.
#[derive(Debug, Default)]
pub(super) struct AskedNode {
    /// When the open question was asked, and its task.
    open: Option<(Instant, JoinHandle<()>)>,
    pub last_reply: Option<Reply>,
    /// The fastest status call so far. It measures the link, and not a stall of the node.
    pub round_trip: Option<Duration>,
}

/// How a question ended.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reply {
    pub asked_at: Instant,
    /// `None` if the question failed.
    pub term: Option<u64>,
}

impl AskedNode {
    /// When the open question was asked. One whose runtime has ended or is paused does not count.
    pub fn open_since(&self) -> Option<Instant> {
        let (asked_at, task) = self.open.as_ref()?;
        let is_abandoned = task.is_finished() || asked_at.elapsed() > 2 * PROBE_TIMEOUT;
        if is_abandoned {
            return None;
        }
        Some(*asked_at)
    }
}

impl Questions {
    fn pace(&self) -> MutexGuard<'_, Pace> {
        self.pace.lock().expect("no panic while held")
    }

    pub(super) fn with_node<T>(&self, address: &str, act: impl FnOnce(&mut AskedNode) -> T) -> T {
        let mut nodes = self.nodes.lock().expect("no panic while held");
        act(nodes.entry(address.to_owned()).or_default())
    }

    pub(super) fn note_round_trip(&self, address: &str, took: Duration) {
        self.with_node(address, |node| {
            let fastest = node.round_trip.map_or(took, |before| before.min(took));
            node.round_trip = Some(fastest);
        });
    }

    pub(super) fn note_election(&self) {
        self.pace().restore_budget();
    }
}

impl Discovery {
    /// Asks all nodes for their term, round after round, until it is dropped.
    pub async fn keep_asking(self: &Arc<Self>) -> Infallible {
        let _timekeeper = self.timekeeper();
        std::future::pending().await
    }

    /// The timekeeper of the calling runtime. It starts with the first waiting call.
    fn timekeeper(self: &Arc<Self>) -> Arc<Timekeeper> {
        let runtime = runtime::Handle::current().id();
        let timekeepers = self.questions.timekeepers.lock();
        let mut timekeepers = timekeepers.expect("no panic while held");
        if let Some(timekeeper) = timekeepers.get(&runtime).and_then(Weak::upgrade) {
            return timekeeper;
        }

        let timekeeper = Arc::new(Timekeeper(tokio::spawn(self.clone().keep_time())));
        timekeepers.retain(|_, earlier| earlier.strong_count() > 0);
        timekeepers.insert(runtime, Arc::downgrade(&timekeeper));
        timekeeper
    }

    async fn keep_time(self: Arc<Self>) -> Infallible {
        loop {
            self.ask_all_if_due();
            let wait = self.questions.pace().wait(Instant::now());
            sleep(wait).await;
        }
    }

    /// Begins a round of questions, unless the last one is too recent.
    pub fn ask_all_if_due(self: &Arc<Self>) {
        if !self.questions.pace().take_round(Instant::now()) {
            return;
        }
        let addresses = self.routing().addresses(false);
        // A single node has no successor.
        if addresses.len() < 2 {
            return;
        }
        for address in addresses {
            self.ask(&address);
        }
    }

    /// Asks a node for its term, unless it has an open question. Returns when the question that is
    /// now open was asked.
    pub(super) fn ask(self: &Arc<Self>, address: &str) -> Instant {
        self.questions.with_node(address, |node| {
            if let Some(asked_at) = node.open_since() {
                return asked_at;
            }
            let asked_at = Instant::now();
            let question = self.clone().question(address.to_owned(), asked_at);
            node.open = Some((asked_at, tokio::spawn(question)));
            asked_at
        })
    }

    async fn question(self: Arc<Self>, address: String, asked_at: Instant) {
        let (address, answer) = self.probe(address).await;
        let term = answer.ok().and_then(|status| {
            let term = status.term;
            self.learn(&address, status).ok().map(|_| term)
        });
        self.questions.with_node(&address, |node| {
            node.open.take_if(|(open_at, _)| *open_at == asked_at);
            node.last_reply = Some(Reply { asked_at, term });
        });
        self.questions.ended.notify_waiters();
    }
}
