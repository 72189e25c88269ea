//! Quorum rounds, against peers whose probes the test answers one by one.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use calamus_disk::ids::RaftId;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::rounds::{Deposed, Probe, Rounds};
use crate::types::RaftVote;

const THIS: u64 = 1;
const THREE: &[&[u64]] = &[&[1, 2, 3]];
const ANSWER_LIMIT: Duration = Duration::from_secs(10);
const HOUR: Duration = Duration::from_secs(3_600);

struct OpenProbe {
    peer: u64,
    vote: RaftVote,
    answer: oneshot::Sender<Option<bool>>,
}

#[derive(Default)]
struct OpenProbes(Mutex<Vec<OpenProbe>>);

impl Probe for OpenProbes {
    async fn accepts_leader(&self, id: RaftId, vote: RaftVote) -> Option<bool> {
        let (answer, answered) = oneshot::channel();
        let peer = id.0;
        self.0.lock().push(OpenProbe { peer, vote, answer });
        answered.await.ok()?
    }
}

struct Rig {
    probes: Arc<OpenProbes>,
    rounds: Arc<Rounds<OpenProbes>>,
}

fn vote(term: u64) -> RaftVote {
    RaftVote::new_committed(term, THIS)
}

/// The clock is paused, so every task does all that it can, including its retries.
async fn settle() {
    sleep(Duration::from_millis(100)).await;
}

impl Rig {
    fn new() -> Self {
        let probes = Arc::<OpenProbes>::default();
        let rounds = Arc::new(Rounds::new(THIS, probes.clone(), ANSWER_LIMIT));
        Self { probes, rounds }
    }

    async fn begin(&self, term: u64, sets: &[&[u64]]) -> JoinHandle<Result<(), Deposed>> {
        let to_set = |set: &&[u64]| set.iter().copied().collect();
        let sets: Vec<BTreeSet<u64>> = sets.iter().map(to_set).collect();
        let rounds = self.rounds.clone();
        let deadline = Instant::now() + HOUR;
        let round = tokio::spawn(async move { rounds.confirm(vote(term), &sets, deadline).await });
        settle().await;
        round
    }

    /// Answers the open probe of `peer`, and returns the vote that it has named.
    async fn answer(&self, peer: u64, answer: Option<bool>) -> RaftVote {
        let probe = {
            let mut open = self.probes.0.lock();
            let is_open = |probe: &OpenProbe| probe.peer == peer && !probe.answer.is_closed();
            let place = open.iter().position(is_open).expect("the peer is asked");
            open.remove(place)
        };
        probe.answer.send(answer).unwrap();
        settle().await;
        probe.vote
    }
}

#[tokio::test(start_paused = true)]
async fn a_round_needs_a_majority_of_each_set_of_voters() {
    let memberships: [&[&[u64]]; 8] = [
        &[&[1, 2]],
        THREE,
        &[&[1, 2, 3, 4]],
        &[&[1, 2, 3, 4, 5]],
        &[&[2, 3, 4]],
        &[&[1], &[1, 2]],
        &[&[1, 2, 3], &[1, 4, 5]],
        &[&[1, 2, 3], &[3, 4, 5]],
    ];
    for sets in memberships {
        for bits in 0..16 {
            let accepts = |id: u64| id == THIS || bits & (1 << (id - 2)) != 0;
            let rig = Rig::new();
            let round = rig.begin(1, sets).await;
            for peer in 2..=5 {
                if sets.concat().contains(&peer) {
                    rig.answer(peer, accepts(peer).then_some(true)).await;
                }
            }
            let has_majority =
                |set: &&[u64]| 2 * set.iter().filter(|id| accepts(**id)).count() > set.len();
            let is_confirmed = sets.iter().all(has_majority);
            assert_eq!(round.is_finished(), is_confirmed, "{sets:?}, {bits:04b}");
            assert_eq!(rig.rounds.confirmed_within(HOUR), is_confirmed);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_probe_counts_only_for_the_rounds_that_began_before_it() {
    let rig = Rig::new();
    let first = rig.begin(1, THREE).await;
    let second = rig.begin(1, THREE).await;
    let third = rig.begin(1, THREE).await;

    rig.answer(2, Some(true)).await;
    rig.answer(3, Some(true)).await;
    assert_eq!(first.await.unwrap(), Ok(()));
    assert!(!second.is_finished() && !third.is_finished());

    let fourth = rig.begin(1, THREE).await;
    rig.answer(2, Some(true)).await;
    assert!(second.is_finished() && third.is_finished());
    assert!(!fourth.is_finished());
    rig.answer(2, Some(true)).await;
    assert!(fourth.is_finished());
}

#[tokio::test(start_paused = true)]
async fn a_probe_counts_only_for_the_vote_that_it_names() {
    let rig = Rig::new();
    let of_old_term = rig.begin(1, THREE).await;
    let of_new_term = rig.begin(3, THREE).await;
    assert_eq!(rig.answer(2, None).await, vote(1));
    assert_eq!(rig.answer(2, Some(true)).await, vote(3));
    assert!(of_new_term.is_finished());
    assert!(!of_old_term.is_finished(), "term 2 may have had a leader");
}

#[tokio::test(start_paused = true)]
async fn a_refusal_ends_every_round_of_its_vote_and_no_other() {
    let rig = Rig::new();
    let refused = rig.begin(1, THREE).await;
    rig.answer(2, Some(false)).await;
    assert!(refused.is_finished());
    assert_eq!(refused.await.unwrap(), Err(Deposed));
    assert!(!rig.rounds.confirmed_within(HOUR));

    rig.answer(3, Some(true)).await;
    let again = rig.begin(1, THREE).await;
    assert!(again.is_finished());
    assert_eq!(again.await.unwrap(), Err(Deposed));

    let of_new_term = rig.begin(3, THREE).await;
    assert_eq!(rig.answer(3, Some(true)).await, vote(1));
    assert!(!of_new_term.is_finished());
    rig.answer(3, Some(true)).await;
    assert_eq!(of_new_term.await.unwrap(), Ok(()));
}

#[tokio::test(start_paused = true)]
async fn a_probe_that_times_out_confirms_nothing_and_is_repeated() {
    let rig = Rig::new();
    let round = rig.begin(1, THREE).await;
    sleep(ANSWER_LIMIT * 3).await;
    assert!(!round.is_finished());
    rig.answer(3, Some(true)).await;
    assert_eq!(round.await.unwrap(), Ok(()));

    sleep(ANSWER_LIMIT).await;
    assert!(!rig.rounds.confirmed_within(ANSWER_LIMIT));
}
