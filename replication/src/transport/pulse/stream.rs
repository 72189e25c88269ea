//! The stream of pulses to one node, and the count of its answers.

use std::sync::Arc;
use std::time::Duration;

use calamus_proto::raft::v1 as wire;
use futures::StreamExt;
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};

use super::lead::Lead;
use super::origin::Origin;
use crate::transport::client_on;

/// The longest pause before a broken stream is opened again, in intervals.
const LONGEST_PAUSE_INTERVALS: u32 = 5;
/// How long a peer that knows no pulses is left alone. By then it may have been upgraded.
const OLDER_PEER_PAUSE: Duration = Duration::from_secs(10);
/// An estimate of a round trip rises by at most this fraction for each answer.
const RISE_DIVISOR: u32 = 16;

/// What the sender knows about the answers of one node.
#[derive(Default)]
pub(super) struct Voter {
    /// The pulses since its last answer. `None` before the first answer.
    unanswered: Option<u32>,
    pub round_trip: Option<Duration>,
    knows_no_pulses: bool,
}

impl Voter {
    pub(super) fn count_pulse(&mut self) {
        self.unanswered = self.unanswered.map(|count| count.saturating_add(1));
    }

    /// The pulses that it has left unanswered. An older release leaves none.
    pub(super) fn unanswered(&self) -> Option<u32> {
        if self.knows_no_pulses {
            return Some(0);
        }
        self.unanswered
    }

    /// The estimate falls at once and rises slowly, so that a pause of the voter hardly changes it.
    fn answered(&mut self, took: Duration) {
        let highest = self.round_trip.map(|known| known + known / RISE_DIVISOR);
        self.round_trip = Some(took.min(highest.unwrap_or(took)));
        self.unanswered = Some(0);
        self.knows_no_pulses = false;
    }
}

/// A node as a voter in a database that this node leads.
#[derive(Clone)]
pub(super) struct VoterRole {
    pub lead: Arc<Lead>,
    pub raft_id: u64,
}

pub(super) struct PulseStream {
    origin: Arc<Origin>,
    /// The origin of the times in the pulses.
    began: Instant,
    /// The database that knows the node's address.
    pub role: Mutex<VoterRole>,
    pub voter: Mutex<Voter>,
    /// The newest pulse.
    pub pulse: watch::Sender<wire::PulseRequest>,
}

impl PulseStream {
    pub(super) fn new(origin: Arc<Origin>, role: VoterRole) -> Self {
        Self {
            origin,
            began: Instant::now(),
            role: Mutex::new(role),
            voter: Mutex::default(),
            pulse: watch::Sender::new(wire::PulseRequest::default()),
        }
    }

    /// Keeps the stream to the node `peer` open for ever.
    pub(super) async fn keep_open(self: Arc<Self>, peer: String) {
        let mut failures = 0_u32;
        loop {
            let Err(status) = self.send(&mut failures).await;
            tracing::debug!(peer, %status, "the stream of pulses has ended");
            let vote = self.pulse.borrow().vote;
            let needs_vote = status.code() == Code::FailedPrecondition && vote.is_none();
            if needs_vote || status.code() == Code::Unimplemented {
                self.voter.lock().knows_no_pulses = true;
                // An older release takes pulses as soon as this node leads the default database.
                let mut newest = self.pulse.subscribe();
                let other_vote = newest.wait_for(|pulse| pulse.vote != vote);
                let _ = timeout(OLDER_PEER_PAUSE, other_vote).await;
                continue;
            }
            sleep(self.origin.times.interval * failures.min(LONGEST_PAUSE_INTERVALS)).await;
            failures = failures.saturating_add(1);
        }
    }

    /// Sends pulses on a new connection until it fails. Each answer resets `failures`.
    async fn send(&self, failures: &mut u32) -> Result<!, Status> {
        let VoterRole { lead, raft_id } = self.role.lock().clone();
        let address = (lead.way_to)(raft_id);
        let address = address.ok_or_else(|| Status::unavailable("no address is known"))?;
        let channel = self.origin.connector.connect(&address);
        let mut client = client_on(channel.map_err(Status::unavailable)?);

        let limit = self.origin.times.answer_limit + self.origin.times.interval;
        let no_answer = |_| Status::deadline_exceeded("the peer does not answer");
        // hyper keeps sending a request stream after the call is dropped. End the stream when this
        // function returns, or its connection would leak.
        let (_is_wanted, given_up) = oneshot::channel::<()>();
        let pulses = self.pulses().take_until(given_up);
        let opening = timeout(limit, client.pulse(pulses));
        let mut answers = opening.await.map_err(no_answer)??.into_inner();
        loop {
            let answer = timeout(limit, answers.message())
                .await
                .map_err(no_answer)??;
            let answer = answer.ok_or_else(|| Status::unavailable("the peer has stopped"))?;
            let sent = Duration::from_micros(answer.sent_micros);
            let took = self.began.elapsed().saturating_sub(sent);
            self.voter.lock().answered(took);
            *failures = 0;
        }
    }

    /// The current pulse, and then each new one. A stream that lags skips pulses.
    fn pulses(&self) -> impl futures::Stream<Item = wire::PulseRequest> + use<> {
        let began = self.began;
        let mut newest = self.pulse.subscribe();
        newest.mark_changed();
        futures::stream::unfold(newest, move |mut newest| async move {
            newest.changed().await.ok()?;
            let mut pulse = newest.borrow_and_update().clone();
            pulse.sent_micros = u64::try_from(began.elapsed().as_micros()).ok()?;
            Some((pulse, newest))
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
