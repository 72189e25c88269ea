//! Shows which nodes run and hear each other. There is one stream and one detector for each pair of
//! nodes, however many databases they have. `election::pulse` draws the conclusions for a database,
//! and has the argument.
//!
//! A node sends a *pulse* every 50 ms to each node that votes in a database that it leads, and that
//! node answers. A pulse says how long each of them has not answered. It has a thread and a
//! connection of its own, and touches neither a disk nor openraft, so a busy node and slow syncs do
//! not delay it.
//!
//! | file | role |
//! | --- | --- |
//! | `leads` | what this node leads, and so which nodes get its pulses |
//! | `send` | the sender's thread |
//! | `stream` | the stream to one node, and the count of its answers |
//! | `lead`, `origin` | one database that this node leads; this node and the times of its pulses |
//! | `detector` | the receiver's verdict on one node, and its limit, without clocks or tasks |

mod detector;
mod lead;
mod leads;
mod origin;
mod send;
mod stream;

#[cfg(test)]
mod detector_test;

use std::collections::BTreeMap;
use std::time::Duration;

use calamus_proto::raft::v1 as wire;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use self::detector::{Detector, Pulse};
pub(crate) use self::detector::{Verdict, WHOLE_QUORUM};
pub(crate) use self::lead::Lead;
pub(crate) use self::leads::LeadGuard;
use self::leads::Leads;
use self::origin::Origin;
pub(crate) use self::origin::Times;
use super::connections::Connector;
use crate::types::RaftVote;

/// The most nodes that have a detector. The pulses of further nodes are only answered.
const MAX_DETECTORS: usize = 1024;

/// The pulses that one node sends and receives. Nodes go by name, because a node has another raft
/// id in each database. This holds no consensus and no engine, so it delays no shutdown.
pub(crate) struct NodePulses {
    pub times: Times,
    pub leads: Leads,
    detectors: Mutex<BTreeMap<String, Detector>>,
    arrived: Notify,
    verdicts: watch::Sender<BTreeMap<String, Verdict>>,
}

impl NodePulses {
    /// For the node `name`. This starts no thread and opens no connection.
    pub(crate) fn new(name: String, connector: Connector, times: Times) -> Self {
        let origin = Origin {
            name,
            connector,
            times,
            thread_change: Mutex::default(),
        };
        Self {
            times,
            leads: Leads::new(origin),
            detectors: Mutex::default(),
            arrived: Notify::new(),
            verdicts: watch::Sender::new(BTreeMap::new()),
        }
    }

    /// Records a pulse of `node`, whose vote has been checked.
    pub(crate) fn receive(&self, node: &str, vote: Option<RaftVote>, request: wire::PulseRequest) {
        let now = Instant::now();
        let mut detectors = self.detectors.lock();
        if detectors.len() >= MAX_DETECTORS && !detectors.contains_key(node) {
            detectors.retain(|_, detector| detector.verdict(now).is_some());
            return;
        }
        let entry = detectors.entry(node.to_owned());
        let detector = entry.or_insert_with(|| self.new_detector());
        detector.receive(Pulse::from_wire(vote, request), now);
        self.publish(node, detector.verdict(now));
        self.arrived.notify_one();
    }

    /// Measures the silence of each node. Returns the longest time until the next call, or `None`
    /// if that can wait for [`Self::arrival`].
    pub(crate) fn look(&self) -> Option<Duration> {
        let now = Instant::now();
        let mut steps = Vec::new();
        for (node, detector) in self.detectors.lock().iter_mut() {
            if detector.look(now) {
                steps.push(detector.step());
            }
            self.publish(node, detector.verdict(now));
        }
        steps.into_iter().min()
    }

    /// Waits for a pulse.
    pub(crate) async fn arrival(&self) {
        self.arrived.notified().await;
    }

    /// Withdraws all verdicts, because this node takes no more pulses.
    pub(crate) fn forget_all(&self) {
        self.verdicts.send_modify(BTreeMap::clear);
    }

    /// The verdict on each node that has sent pulses lately. Steady pulses wake no subscriber.
    pub(crate) fn verdicts(&self) -> watch::Receiver<BTreeMap<String, Verdict>> {
        self.verdicts.subscribe()
    }

    /// Records that `node` is being replaced as a leader.
    pub(crate) fn give_up(&self, node: &str) {
        if let Some(detector) = self.detectors.lock().get_mut(node) {
            detector.give_up();
        }
    }

    /// The longest round trip of `node` to a voter, as last reported. It is zero without a report.
    pub(crate) fn round_trip(&self, node: &str) -> Duration {
        let detectors = self.detectors.lock();
        detectors
            .get(node)
            .map_or(Duration::ZERO, Detector::round_trip)
    }

    /// The time without a pulse after which `node` counts as silent.
    pub(crate) fn limit(&self, node: &str) -> Duration {
        let now = Instant::now();
        match self.detectors.lock().get(node) {
            Some(detector) => detector.limit(now),
            None => self.new_detector().limit(now),
        }
    }

    fn new_detector(&self) -> Detector {
        Detector::new(self.times.interval, self.times.longest_gap)
    }

    fn publish(&self, node: &str, verdict: Option<Verdict>) {
        self.verdicts.send_if_modified(|published| {
            if published.get(node) == verdict.as_ref() {
                return false;
            }
            match verdict {
                Some(verdict) => published.insert(node.to_owned(), verdict),
                None => published.remove(node),
            };
            true
        });
    }
}
