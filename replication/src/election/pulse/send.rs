//! Sends a leader's pulses, from a thread of their own.
//!
//! The thread lives for one term and one set of voters. It never waits for an answer before the
//! next pulse, so a long link and a deaf leader keep their rhythm. It measures the time without an
//! answer by counting pulses, so its own pauses do not count.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use calamus_disk::ids::RaftId;
use calamus_proto::raft::v1 as wire;
use futures::future::{join, join_all};
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, MissedTickBehavior, sleep, timeout};
use tonic::{Code, Status};

use crate::raft::core::Core;
use crate::raft::peers::Peers;
use crate::raft::quorum::of_quorum;
use crate::raft::view::RaftRole;
use crate::types::{self, RaftVote};

/// The longest pause before a broken stream is opened again, in intervals.
const LONGEST_PAUSE_INTERVALS: u32 = 5;
/// How long a peer that knows no pulses is left alone. By then it may have been upgraded.
const OLDER_PEER_PAUSE: Duration = Duration::from_secs(10);
/// An estimate of a round trip rises by at most this fraction for each answer.
const RISE_DIVISOR: u32 = 16;

/// The term and the voters for which a thread sends.
#[derive(Clone, PartialEq, Eq)]
struct Leading {
    vote: RaftVote,
    voter_sets: Vec<BTreeSet<u64>>,
}

impl Leading {
    /// Returns `None` unless this node leads other voters.
    fn of(core: &Core) -> Option<Self> {
        let RaftRole::Elected { term } = core.role() else {
            return None;
        };
        let this = core.peers.this().0;
        let membership = core.membership();
        if membership.voter_ids().all(|voter| voter == this) {
            return None;
        }
        Some(Self {
            vote: RaftVote::new_committed(term.0, this),
            voter_sets: membership.membership().get_joint_config().clone(),
        })
    }
}

/// Keeps a thread sending pulses whenever this node leads. Runs until the core stops.
pub(crate) async fn send_while_leading(core: Core) {
    let mut seen = core.watch();
    loop {
        let leading = Leading::of(&core);
        let _thread = leading.clone().map(|leading| start_thread(&core, leading));
        while Leading::of(&core) == leading {
            if !core.runs_after(core.changed(&mut seen)).await {
                return;
            }
        }
    }
}

/// Starts a thread that runs until the returned value is dropped.
fn start_thread(core: &Core, leading: Leading) -> oneshot::Sender<Infallible> {
    let (keep, dropped) = oneshot::channel();
    core.peers.learn(core.membership().membership());
    let sender = Sender::new(core, leading);
    let warn = |error: std::io::Error| {
        tracing::warn!(%error, "this leader sends no pulses, so its loss would be noticed later");
    };
    let run = move || {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        match builder.enable_all().build() {
            Ok(runtime) => runtime.block_on(sender.run(dropped)),
            Err(error) => warn(error),
        }
    };
    let thread = std::thread::Builder::new().name("pulse".to_owned());
    if let Err(error) = thread.spawn(run) {
        warn(error);
    }
    keep
}

/// What the leader knows about the answers of one voter.
#[derive(Default)]
struct Voter {
    /// The pulses since its last answer. `None` before the first answer.
    unanswered: Option<u32>,
    round_trip: Option<Duration>,
    knows_no_pulses: bool,
}

impl Voter {
    /// The estimate falls at once and rises slowly, so that a pause of the voter hardly changes it.
    fn answered(&mut self, took: Duration) {
        let highest = self.round_trip.map(|known| known + known / RISE_DIVISOR);
        self.round_trip = Some(took.min(highest.unwrap_or(took)));
        self.unanswered = Some(0);
        self.knows_no_pulses = false;
    }
}

fn micros(time: Duration) -> u32 {
    u32::try_from(time.as_micros()).unwrap_or(u32::MAX)
}

/// The state of the thread. It holds no engine, so it delays no shutdown.
struct Sender {
    peers: Arc<Peers>,
    leading: Leading,
    interval: Duration,
    connect_limit: Duration,
    answer_limit: Duration,
    /// The origin of the times in the pulses.
    began: Instant,
    voters: BTreeMap<u64, Mutex<Voter>>,
    /// The newest pulse, without its envelope.
    pulse: watch::Sender<wire::PulseRequest>,
}

impl Sender {
    fn new(core: &Core, leading: Leading) -> Self {
        let this = core.peers.this().0;
        let all = leading.voter_sets.iter().flatten().copied();
        let others = all.filter(|id| *id != this);
        Self {
            peers: Arc::clone(&core.peers),
            interval: super::interval(&core.config),
            connect_limit: core.config.connect_limit,
            answer_limit: core.config.answer_limit,
            began: Instant::now(),
            voters: others.map(|id| (id, Mutex::default())).collect(),
            pulse: watch::Sender::new(wire::PulseRequest::default()),
            leading,
        }
    }

    async fn run(&self, dropped: oneshot::Receiver<Infallible>) {
        self.pulse.send_replace(self.next_pulse());
        let streams = self.voters.keys().map(|id| self.keep_stream(RaftId(*id)));
        tokio::select! {
            _ = join(self.beat(), join_all(streams)) => {}
            _ = dropped => {}
        }
    }

    async fn beat(&self) {
        let mut tick = tokio::time::interval_at(self.began + self.interval, self.interval);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tick.tick().await;
            self.pulse.send_replace(self.next_pulse());
        }
    }

    fn next_pulse(&self) -> wire::PulseRequest {
        let mut round_trip = None;
        for voter in self.voters.values() {
            let mut voter = voter.lock();
            voter.unanswered = voter.unanswered.map(|count| count.saturating_add(1));
            round_trip = round_trip.max(voter.round_trip);
        }
        let unanswered = of_quorum(&self.leading.voter_sets, |id| self.unanswered(id));
        let unanswered_for = unanswered.map(|count| self.interval.saturating_mul(count));

        let mut pulse = wire::PulseRequest::default();
        pulse.vote = Some(types::vote_to_wire(&self.leading.vote));
        pulse.unanswered_micros = unanswered_for.map(micros);
        pulse.round_trip_micros = micros(round_trip.unwrap_or_default());
        pulse
    }

    /// The pulses that voter `id` has left unanswered. This node and older releases leave none.
    fn unanswered(&self, id: u64) -> Option<u32> {
        let Some(voter) = self.voters.get(&id) else {
            return Some(0);
        };
        let voter = voter.lock();
        if voter.knows_no_pulses {
            return Some(0);
        }
        voter.unanswered
    }

    /// Keeps a stream to `to` open for ever.
    async fn keep_stream(&self, to: RaftId) {
        let voter = &self.voters[&to.0];
        let mut failures = 0_u32;
        loop {
            let Err(status) = self.stream(to, &mut failures).await;
            tracing::debug!(peer = %to, %status, "the stream of pulses has ended");
            if status.code() == Code::Unimplemented {
                voter.lock().knows_no_pulses = true;
                sleep(OLDER_PEER_PAUSE).await;
                continue;
            }
            sleep(self.interval * failures.min(LONGEST_PAUSE_INTERVALS)).await;
            failures = failures.saturating_add(1);
        }
    }

    /// Sends pulses on a new connection until it fails. Each answer resets `failures`.
    async fn stream(&self, to: RaftId, failures: &mut u32) -> Result<Infallible, Status> {
        let address = self.peers.way_to(to);
        let address = address.ok_or_else(|| Status::unavailable("no address is known"))?;
        let client = self.peers.client_at(&address, self.connect_limit);
        let mut client = client.map_err(Status::unavailable)?;

        let limit = self.answer_limit + self.interval;
        let no_answer = |_| Status::deadline_exceeded("the peer does not answer");
        let opening = timeout(limit, client.pulse(self.pulses_for(to)));
        let mut answers = opening.await.map_err(no_answer)??.into_inner();
        loop {
            let answer = timeout(limit, answers.message())
                .await
                .map_err(no_answer)??;
            let answer = answer.ok_or_else(|| Status::unavailable("the peer has stopped"))?;
            let sent = Duration::from_micros(answer.sent_micros);
            let took = self.began.elapsed().saturating_sub(sent);
            self.voters[&to.0].lock().answered(took);
            *failures = 0;
        }
    }

    /// The current pulse, and then each new one. A stream that lags skips pulses.
    fn pulses_for(&self, to: RaftId) -> impl futures::Stream<Item = wire::PulseRequest> + use<> {
        let envelope = self.peers.envelope(to);
        let began = self.began;
        let mut newest = self.pulse.subscribe();
        newest.mark_changed();
        futures::stream::unfold(newest, move |mut newest| {
            let envelope = envelope.clone();
            async move {
                newest.changed().await.ok()?;
                let mut pulse = newest.borrow_and_update().clone();
                pulse.envelope = envelope;
                pulse.sent_micros = u64::try_from(began.elapsed().as_micros()).ok()?;
                Some((pulse, newest))
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_of_a_voter_hardly_changes_its_round_trip() {
        let millis = Duration::from_millis;
        let mut voter = Voter::default();
        let estimates = [160, 2000, 150].map(|took| {
            voter.answered(millis(took));
            voter.round_trip
        });
        assert_eq!(estimates, [160, 170, 150].map(|ms| Some(millis(ms))));
    }
}
