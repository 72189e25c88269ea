//! Asks the nodes for their term while calls wait. There are two kinds of question:
//!
//! - Every node gets a *held* question, which it answers when it knows of an election. Polling would
//!   add most load when the nodes are slowest. An older node answers at once, so `pace.rs` limits
//!   these questions.
//! - A node that a call waits for also gets a *direct* question, which shows whether it is alive.
//!
//! All calls of a client share the questions. A task keeps time for as long as any of them waits,
//! so an unpolled call does not delay the others. Each runtime has its own such task, because a
//! runtime may pause or end. A node has at most one open question of each kind, so a slow node
//! delays no question to another.
//!
//! Each question is a task, and outlives the call that began it. A stalled node closes a connection
//! on which many calls were cancelled, and that would end the client's real calls too.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use calamus_proto::AFTER_TERM_WAIT;
use calamus_proto::v1::NodeStatus;
use tokio::runtime;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::discovery::pace::Pace;
use crate::discovery::{Discovery, PROBE_TIMEOUT, Wanted};

/// The pause after a held question has failed. A node that is down has no news.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_millis(500);
/// Every question ends within this time, unless its runtime has ended or is paused.
const ABANDONED_AFTER: Duration = Duration::from_millis(2500);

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
struct Timekeeper(JoinHandle<!>);

impl Drop for Timekeeper {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// The questions to one node.
#[derive(Debug, Default)]
pub(super) struct AskedNode {
    direct: OpenQuestion,
    held: OpenQuestion,
    /// The term of the last leader that it has named. The client may not have believed it.
    led_term: u64,
    /// Whether its last held question has failed.
    has_failed: bool,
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

/// When a question was asked, and its task.
#[derive(Debug, Default)]
struct OpenQuestion(Option<(Instant, JoinHandle<()>)>);

impl OpenQuestion {
    /// When the open question was asked. One whose runtime has ended or is paused does not count.
    fn since(&self) -> Option<Instant> {
        let (asked_at, task) = self.0.as_ref()?;
        let is_abandoned = task.is_finished() || asked_at.elapsed() > ABANDONED_AFTER;
        if is_abandoned {
            return None;
        }
        Some(*asked_at)
    }

    /// Ends the question of `asked_at`, unless another has replaced it.
    fn end(&mut self, asked_at: Instant) {
        self.0.take_if(|(open_at, _)| *open_at == asked_at);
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

    /// Whether a node that has answered its last question would now report an election.
    pub(super) fn is_any_held(&self) -> bool {
        let nodes = self.nodes.lock().expect("no panic while held");
        let holds = |node: &AskedNode| node.held.since().is_some() && !node.has_failed;
        nodes.values().any(holds)
    }

    pub(super) fn note_election(&self) {
        self.pace().restore_budget();
    }
}

impl Discovery {
    /// Asks all nodes for their term, round after round, until it is dropped.
    pub async fn keep_asking(self: &Arc<Self>) -> ! {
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

    async fn keep_time(self: Arc<Self>) -> ! {
        loop {
            let wait = self.questions.pace().wait(Instant::now());
            if !wait.is_zero() {
                sleep(wait).await;
            }
            // Created before the check, so that it cannot miss a reply.
            let ended = self.questions.ended.notified();
            self.ask_all_if_due();
            if self.nodes_without_held_question().is_empty() {
                let _ = timeout(AFTER_TERM_WAIT, ended).await;
            }
        }
    }

    fn nodes_without_held_question(&self) -> Vec<String> {
        let mut addresses = self.routing().addresses_to_ask();
        let leader = self.routing().topology.leader.clone();
        let is_led_elsewhere = leader.is_some_and(|leader| !addresses.contains(&leader));
        // A single node has no successor.
        if addresses.len() < 2 && !is_led_elsewhere {
            return Vec::new();
        }
        let has_none = |node: &mut AskedNode| node.held.since().is_none();
        addresses.retain(|address| self.questions.with_node(address, has_none));
        addresses
    }

    /// Begins a round of held questions, unless the last one is too recent.
    pub fn ask_all_if_due(self: &Arc<Self>) {
        let addresses = self.nodes_without_held_question();
        if addresses.is_empty() {
            return;
        }
        let asked_at = Instant::now();
        if !self.questions.pace().take_round(asked_at) {
            return;
        }
        for address in addresses {
            let question = self.clone().held_question(address.clone(), asked_at);
            self.questions.with_node(&address, |node| {
                node.held = OpenQuestion(Some((asked_at, tokio::spawn(question))));
            });
        }
    }

    async fn held_question(self: Arc<Self>, address: String, asked_at: Instant) {
        let led_term = self.questions.with_node(&address, |node| node.led_term);
        let wanted = Wanted::AfterTerm(self.elections.term().max(led_term));
        let limit = AFTER_TERM_WAIT + PROBE_TIMEOUT;
        let answer = self.request_status(&address, wanted, limit).await;
        let status = answer.ok().and_then(|answer| answer.node);
        let leader = status.as_ref().map(|status| status.leader_address.clone());
        let leader = leader.unwrap_or_default();
        let term = self.learn_term(&address, status);
        if let Some(term) = term
            && !leader.is_empty()
        {
            self.note_named_leader(&address, &leader, term);
        }

        self.questions
            .with_node(&address, |node| node.has_failed = term.is_none());
        if term.is_none() {
            sleep(PAUSE_AFTER_FAILURE).await;
        }
        self.questions.with_node(&address, |node| {
            node.held.end(asked_at);
            if term.is_some() {
                node.last_reply = Some(Reply { asked_at, term });
            }
        });
        self.questions.ended.notify_waiters();
    }

    /// Records that the node at `address` has named `leader` for `term`.
    fn note_named_leader(self: &Arc<Self>, address: &str, leader: &str, term: u64) {
        self.questions
            .with_node(address, |node| node.led_term = term);
        // If that leader has failed lately, the client believes only its own word.
        if term > self.elections.term() {
            self.ask(leader);
        }
    }

    /// As [`Self::ask`], unless the node has answered a question of the last `time`, or is alone.
    pub(super) fn ask_unless_asked_within(self: &Arc<Self>, address: &str, time: Duration) {
        let last_reply = self.questions.with_node(address, |node| node.last_reply);
        if last_reply.is_some_and(|reply| reply.asked_at.elapsed() < time) {
            return;
        }
        if self.routing().has_other_than(address) {
            self.ask(address);
        }
    }

    /// Asks a node a direct question, unless it has one open. Returns when the question that is now
    /// open was asked.
    pub(super) fn ask(self: &Arc<Self>, address: &str) -> Instant {
        self.questions.with_node(address, |node| {
            if let Some(asked_at) = node.direct.since() {
                return asked_at;
            }
            let asked_at = Instant::now();
            let question = self.clone().direct_question(address.to_owned(), asked_at);
            node.direct = OpenQuestion(Some((asked_at, tokio::spawn(question))));
            asked_at
        })
    }

    async fn direct_question(self: Arc<Self>, address: String, asked_at: Instant) {
        let (address, answer) = self.probe(address).await;
        let term = self.learn_term(&address, answer.ok());
        self.questions.with_node(&address, |node| {
            node.direct.end(asked_at);
            node.last_reply = Some(Reply { asked_at, term });
        });
        self.questions.ended.notify_waiters();
    }

    /// Records a node's status, and returns its term if it is of this cluster.
    fn learn_term(&self, address: &str, status: Option<NodeStatus>) -> Option<u64> {
        let status = status?;
        let term = status.term;
        self.learn(address, status).ok()?;
        Some(term)
    }
}
