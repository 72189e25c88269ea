//! Sends a node's pulses, from a thread of their own.
//!
//! The thread never waits for an answer before the next pulse, so a long link and a deaf node keep
//! their rhythm. It measures the time without an answer by counting pulses, so its own pauses do not
//! count. A change of leads restarts no stream. The thread ends when no node needs pulses.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use calamus_proto::raft::v1 as wire;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior};

use super::lead::{Lead, LeadList};
use super::origin::Origin;
use super::stream::{PulseStream, VoterRole};
use crate::transport::AbortOnDrop;
use crate::types;
use crate::types::quorum::of_quorum;

/// A node gets pulses for this many of the longest gaps after the last lead in which it votes. The
/// copies of an idle database close one after another, and must not suspect their leader meanwhile.
const LINGER_GAPS: u32 = 2;

/// Starts a thread that runs until no node needs pulses, or `leads` has no sender.
pub(super) fn start_thread(origin: Arc<Origin>, leads: watch::Receiver<LeadList>) {
    let sender = Sender {
        origin,
        targets: BTreeMap::new(),
    };
    let warn = |error: std::io::Error| {
        tracing::warn!(%error, "this leader sends no pulses, so its loss would be noticed later");
    };
    let run = move || {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        match builder.enable_all().build() {
            Ok(runtime) => runtime.block_on(sender.run(leads)),
            Err(error) => warn(error),
        }
    };
    let thread = std::thread::Builder::new().name("pulse".to_owned());
    if let Err(error) = thread.spawn(run) {
        warn(error);
    }
}

/// A node that gets pulses.
struct PulseTarget {
    stream: Arc<PulseStream>,
    epoch: u64,
    /// Since when it votes in no database that this node leads.
    needless_since: Option<Instant>,
    _task: AbortOnDrop,
}

impl PulseTarget {
    fn start(origin: &Arc<Origin>, name: &str, role: VoterRole) -> Self {
        let stream = Arc::new(PulseStream::new(Arc::clone(origin), role));
        let task = tokio::spawn(Arc::clone(&stream).keep_open(name.to_owned()));
        Self {
            stream,
            epoch: rand::random(),
            needless_since: None,
            _task: AbortOnDrop(task),
        }
    }

    fn unanswered(&self) -> Option<u32> {
        self.stream.voter.lock().unanswered()
    }
}

/// The state of the thread.
struct Sender {
    origin: Arc<Origin>,
    targets: BTreeMap<String, PulseTarget>,
}

impl Sender {
    async fn run(mut self, mut leads: watch::Receiver<LeadList>) {
        let mut tick = tokio::time::interval(self.origin.times.interval);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = tick.tick() => self.beat(),
                changed = leads.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    let roles = roles_by_name(&leads.borrow_and_update());
                    self.update_targets(roles);
                }
            }
            if self.targets.is_empty() {
                let _no_new_lead = self.origin.thread_change.lock();
                if leads.borrow().is_empty() {
                    drop(leads);
                    return;
                }
            }
        }
    }

    fn update_targets(&mut self, roles: BTreeMap<String, VoterRole>) {
        for target in self.targets.values_mut() {
            target.needless_since.get_or_insert_with(Instant::now);
        }
        for (name, role) in roles {
            let start = |name: &String| PulseTarget::start(&self.origin, name, role.clone());
            let target = self.targets.entry(name).or_insert_with_key(start);
            target.needless_since = None;
            *target.stream.role.lock() = role;
        }
        // A new stream and a new vote do not wait for the next beat.
        for target in self.targets.values() {
            let pulse = self.pulse_for(target);
            target.stream.pulse.send_if_modified(|newest| {
                let is_news = newest.epoch != pulse.epoch || newest.vote != pulse.vote;
                *newest = pulse;
                is_news
            });
        }
    }

    fn beat(&mut self) {
        let linger = self.origin.times.longest_gap * LINGER_GAPS;
        let is_recent = |since: Instant| since.elapsed() < linger;
        self.targets
            .retain(|_, target| target.needless_since.is_none_or(is_recent));
        for target in self.targets.values() {
            target.stream.voter.lock().count_pulse();
        }
        for target in self.targets.values() {
            target.stream.pulse.send_replace(self.pulse_for(target));
        }
    }

    fn pulse_for(&self, receiver: &PulseTarget) -> wire::PulseRequest {
        let mut pulse = wire::PulseRequest::default();
        pulse.node.clone_from(&self.origin.name);
        pulse.epoch = receiver.epoch;
        let mut round_trip = None;
        for (name, target) in &self.targets {
            round_trip = round_trip.max(target.stream.voter.lock().round_trip);
            if let Some(count) = target.unanswered() {
                let mut report = wire::Unanswered::default();
                report.node.clone_from(name);
                report.micros = self.micros_of_pulses(count);
                pulse.unanswered.push(report);
            }
        }
        pulse.round_trip_micros = micros(round_trip.unwrap_or_default());

        let mut envelope = self.origin.connector.envelope.clone();
        let role = receiver.stream.role.lock();
        if let Some(vote) = &role.lead.default_vote
            && receiver.needless_since.is_none()
        {
            envelope.to = role.raft_id;
            pulse.vote = Some(types::vote_to_wire(vote));
            let unanswered = self.unanswered_by_quorum(&role.lead);
            pulse.unanswered_micros = unanswered.map(|count| self.micros_of_pulses(count));
        }
        pulse.envelope = Some(envelope);
        pulse
    }

    /// The pulses that no quorum of `lead` has answered. This node leaves none unanswered.
    fn unanswered_by_quorum(&self, lead: &Lead) -> Option<u32> {
        of_quorum(&lead.voter_sets, |id| match lead.others.get(&id) {
            Some(name) => self.targets.get(name)?.unanswered(),
            None => Some(0),
        })
    }

    fn micros_of_pulses(&self, count: u32) -> u32 {
        micros(self.origin.times.interval.saturating_mul(count))
    }
}

/// One role of each node that needs pulses: the one in the default database, if it has that.
fn roles_by_name(leads: &LeadList) -> BTreeMap<String, VoterRole> {
    let mut roles = BTreeMap::new();
    for lead in leads.values() {
        for (&raft_id, name) in &lead.others {
            if lead.default_vote.is_some() || !roles.contains_key(name) {
                let lead = Arc::clone(lead);
                roles.insert(name.clone(), VoterRole { lead, raft_id });
            }
        }
    }
    roles
}

fn micros(time: Duration) -> u32 {
    u32::try_from(time.as_micros()).unwrap_or(u32::MAX)
}
