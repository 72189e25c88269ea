//! The client against scripted nodes that hang, and against elections that they do not learn of.

use std::net::TcpListener;
use std::time::Duration;

use calamus_harness::Wait;
use calamus_kernel::simulated;
use calamus_proto::TERMS_PER_ERA;
use futures::future::join_all;
use tokio::time::Instant;

use crate::scripted_test::{Answer, Fake, cluster, lead, refuse};
use crate::{Backoff, Client, Options, Txn, TxnError};

const MINUTE: Duration = Duration::from_secs(60);
/// Long enough for the client to ask the nodes many times.
const SLOW: Duration = Duration::from_secs(2);

/// No call in these tests ends by a timeout.
async fn connect(fakes: &[Fake]) -> Client {
    connect_with(fakes, Backoff::default()).await
}

async fn connect_with(fakes: &[Fake], backoff: Backoff) -> Client {
    let options = Options {
        deadline: 10 * MINUTE,
        attempt_timeout: 10 * MINUTE,
        backoff,
        ..Options::default()
    };
    Client::connect(fakes.iter().map(|fake| fake.address.clone()), options)
        .await
        .unwrap()
}

fn put() -> Txn {
    Txn::new().put("t", "k", "v")
}

/// The second node is elected, and the first does not learn of it.
fn elect_without_the_first(fakes: &[Fake]) {
    lead(&fakes[1..], 0, 2, "cluster-1");
}

fn statuses(fake: &Fake) -> usize {
    fake.script.lock().unwrap().statuses
}

fn delay_statuses(fake: &Fake, delay: Duration) {
    fake.script.lock().unwrap().status_delay = delay;
}

async fn until(what: &str, holds: impl Fn() -> bool) {
    let wait = Wait::until(what);
    while !holds() {
        wait.pause().await.unwrap();
    }
}

#[simulated]
async fn a_write_is_not_sent_to_a_leader_that_has_never_answered() {
    let mut fakes = cluster(3);
    fakes[0].end();
    let _accepts_and_is_silent = TcpListener::bind(&fakes[0].address).unwrap();
    let done = connect(&fakes[1..]).await.txn(put()).await.unwrap();
    assert_eq!(done.unknown_attempts, 0);
    assert_eq!(fakes[1].txns() + fakes[2].txns(), 1);
}

#[simulated]
async fn a_new_client_notices_an_election_while_it_waits_for_the_members() {
    for given in [0..3, 1..2] {
        let fakes = cluster(3);
        for fake in &fakes {
            let mut script = fake.script.lock().unwrap();
            script.members_delay = MINUTE;
            script.holds_statuses = true;
        }
        delay_statuses(&fakes[0], MINUTE);
        let election = async {
            tokio::time::sleep(Duration::from_millis(270)).await;
            elect_without_the_first(&fakes);
        };
        let (client, ()) = tokio::join!(connect(&fakes[given]), election);
        assert_eq!(client.discovery().elections.term(), 2);
        assert_eq!(client.txn(put()).await.unwrap().attempts, 1);
        assert_eq!(fakes[1].txns(), 1);
    }
}

#[simulated]
async fn a_write_at_a_replaced_leader_is_unknown_at_once_and_is_not_repeated() {
    let fakes = cluster(3);
    let client = connect(&fakes).await;
    fakes[0].answer([Answer::Hang]);
    elect_without_the_first(&fakes);
    let error = client.txn(put()).await.unwrap_err();
    assert!(
        matches!(&error, TxnError::Unknown(failure) if failure.reason == "leader_lost"),
        "{error}"
    );
    assert_eq!(
        [fakes[0].txns(), fakes[1].txns(), fakes[2].txns()],
        [1, 0, 0]
    );
}

#[simulated]
async fn an_election_is_noticed_after_a_rival_promotion_has_won_with_a_lower_term() {
    let fakes = cluster(3);
    lead(&fakes, 2, TERMS_PER_ERA + 9, "cluster-1");
    let client = connect(&fakes).await;
    let discovery = client.discovery();
    // Late answers with the loser's term arrive in this time.
    tokio::time::sleep(SLOW).await;

    lead(&fakes, 0, TERMS_PER_ERA + 1, "cluster-1");
    discovery.routing().failed(&fakes[2].address);
    let winner = fakes[0].script.lock().unwrap().status.clone();
    assert_eq!(discovery.learn(&fakes[0].address, winner), Ok(true));

    let term = discovery.elections.term();
    lead(&fakes[1..], 0, TERMS_PER_ERA + 2, "cluster-1");
    let replaced = discovery.gone_on_without(&fakes[0].address, term, Instant::now());
    let in_time = tokio::time::timeout(SLOW, replaced).await;
    in_time.expect("the client notices the election");
}

#[simulated]
async fn a_call_that_nobody_polls_and_a_paused_runtime_hold_up_no_other() {
    let fakes = cluster(3);
    let client = connect(&fakes).await;
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let paused = builder.enable_all().build().unwrap();
    let mut on_paused = Box::pin(client.discovery().keep_asking());
    {
        let _inside = paused.enter();
        assert!(futures::FutureExt::now_or_never(&mut on_paused).is_none());
    }

    let mut neglected = Box::pin(client.discovery().keep_asking());
    assert!(futures::poll!(&mut neglected).is_pending());
    let asked_before = statuses(&fakes[1]);
    until("the nodes are asked again and again", || {
        statuses(&fakes[1]) > asked_before + 3
    })
    .await;
    paused.shutdown_background();
}

#[simulated]
async fn an_idempotent_write_moves_to_the_new_leader() {
    let fakes = cluster(3);
    let client = connect(&fakes).await;
    fakes[0].answer([Answer::Hang]);
    elect_without_the_first(&fakes);
    assert_eq!(
        client
            .txn(put().idempotent())
            .await
            .unwrap()
            .unknown_attempts,
        1
    );
    assert_eq!(
        [fakes[0].txns(), fakes[1].txns(), fakes[2].txns()],
        [1, 1, 0]
    );
}

#[simulated]
async fn a_slow_node_that_follows_the_new_leader_is_waited_for() {
    let fakes = cluster(3);
    let client = connect(&fakes).await;
    fakes[0].answer([Answer::Late(SLOW)]);
    lead(&fakes, 1, 2, "cluster-1");
    assert_eq!(client.txn(put()).await.unwrap().attempts, 1);
}

#[simulated]
async fn a_far_node_that_follows_the_new_leader_is_waited_for() {
    let fakes = cluster(3);
    // Its status takes longer than a near node may take.
    delay_statuses(&fakes[0], 3 * super::STATUS_LIMIT);
    let client = connect(&fakes[..1]).await;
    let knows_all = || client.topology().nodes.len() == 3;
    until("the client knows all nodes", knows_all).await;
    fakes[0].answer([Answer::Late(SLOW)]);
    lead(&fakes, 1, 2, "cluster-1");
    assert_eq!(client.txn(put()).await.unwrap().attempts, 1);
}

#[simulated]
async fn without_an_election_even_a_silent_leader_is_waited_for() {
    let fakes = cluster(3);
    let client = connect(&fakes).await;
    fakes[0].answer([Answer::Late(SLOW)]);
    let fall_silent = async {
        until("the write arrives", || fakes[0].txns() == 1).await;
        delay_statuses(&fakes[0], MINUTE);
    };
    let (done, ()) = tokio::join!(client.txn(put()), fall_silent);
    assert_eq!(done.unwrap().attempts, 1);
}

#[simulated]
async fn streamed_writes_leave_a_frozen_leader_although_a_third_node_hangs_too() {
    let fakes = cluster(3);
    fakes[0].script.lock().unwrap().streamed = Some(Vec::new());
    let client = connect(&fakes).await.streaming();
    fakes[0].answer([Answer::Hang]);
    let writes = join_all((0..5).map(|_| client.txn(put().idempotent())));
    let fail_over = async {
        until("a write arrives", || fakes[0].txns() == 1).await;
        delay_statuses(&fakes[0], MINUTE);
        delay_statuses(&fakes[2], MINUTE);
        elect_without_the_first(&fakes);
    };
    let (writes, ()) = tokio::join!(writes, fail_over);
    for done in writes {
        assert_eq!(done.unwrap().unknown_attempts, 1);
    }
    assert_eq!(fakes[1].txns(), 5);
}

#[simulated]
async fn an_election_ends_the_pause_between_attempts() {
    let fakes = cluster(3);
    let backoff = Backoff {
        first: 4 * MINUTE,
        most: 4 * MINUTE,
    };
    let client = connect_with(&fakes, backoff).await;
    fakes[0].answer([refuse(false, "no_leader", "", true)]);
    let elect = async {
        until("the write arrives", || fakes[0].txns() == 1).await;
        elect_without_the_first(&fakes);
    };
    let write = tokio::time::timeout(MINUTE, client.txn(put()));
    let (done, ()) = tokio::join!(write, elect);
    assert_eq!(done.expect("the pause ends").unwrap().attempts, 2);
    assert_eq!(fakes[1].txns(), 1);
}

#[simulated]
#[ignore = "long"]
async fn slow_calls_share_their_questions_and_ask_less_and_less() {
    let fakes = cluster(3);
    let client = connect(&fakes).await.without_streams();
    fakes[0].answer(vec![Answer::Late(2 * SLOW); 50]);
    let before = statuses(&fakes[1]);
    let begun = Instant::now();
    for done in join_all((0..50).map(|_| client.txn(put()))).await {
        assert_eq!(done.unwrap().attempts, 1);
    }

    // The quick rounds, four slow ones a second, and the probes of diagnoses and refreshes.
    let allowed = 50 + 6 * begun.elapsed().as_secs() as usize;
    let asked = statuses(&fakes[1]) - before;
    assert!((1..=allowed).contains(&asked), "{asked} of {allowed}");
}

fn cluster_that_holds_questions() -> Vec<Fake> {
    let fakes = cluster(3);
    for fake in &fakes {
        fake.script.lock().unwrap().holds_statuses = true;
    }
    fakes
}

#[simulated]
async fn a_node_that_holds_questions_is_not_polled() {
    let fakes = cluster_that_holds_questions();
    let client = connect(&fakes).await;
    fakes[0].answer([Answer::Late(SLOW)]);
    let before = statuses(&fakes[1]);
    let begun = Instant::now();
    assert_eq!(client.txn(put()).await.unwrap().attempts, 1);

    // About one question a second, and the probes of diagnoses and refreshes.
    let allowed = 4 + 2 * begun.elapsed().as_secs() as usize;
    let asked = statuses(&fakes[1]) - before;
    assert!((1..=allowed).contains(&asked), "{asked} of {allowed}");
}

#[simulated]
async fn a_held_question_moves_a_write_from_a_leader_that_freezes_later() {
    let fakes = cluster_that_holds_questions();
    let client = connect(&fakes).await;
    fakes[0].answer([Answer::Hang]);
    let before = statuses(&fakes[0]);
    let fail_over = async {
        until("the leader is asked", || statuses(&fakes[0]) > before + 1).await;
        delay_statuses(&fakes[0], MINUTE);
        elect_without_the_first(&fakes);
    };
    let (done, ()) = tokio::join!(client.txn(put().idempotent()), fail_over);
    assert_eq!(done.unwrap().unknown_attempts, 1);
    assert_eq!(fakes[1].txns(), 1);
}

/// Otherwise the client would be lost if the only member that it knows failed next.
#[simulated]
#[ignore = "long"]
async fn a_retry_learns_the_members_that_have_joined() {
    let fakes = cluster(3);
    lead(&fakes[..1], 0, 1, "cluster-1");
    // The pause leaves a busy machine time for the probes.
    let backoff = Backoff {
        first: SLOW,
        most: SLOW,
    };
    let client = connect_with(&fakes[..1], backoff).await;
    tokio::time::sleep(SLOW).await;
    lead(&fakes, 0, 1, "cluster-1");
    fakes[0].answer([refuse(false, "no_leader", "", true)]);
    client.txn(put()).await.unwrap();

    // An idle client would ask after a minute.
    let knows_all = until("it knows all", || client.topology().nodes.len() == 3);
    tokio::time::timeout(MINUTE / 2, knows_all).await.unwrap();
}

#[simulated]
async fn a_leader_that_no_longer_runs_the_database_is_left_for_a_promoted_standby() {
    let old = cluster(1);
    let promoted = cluster(1);
    lead(&promoted, 0, TERMS_PER_ERA + 1, "cluster-1");
    let client = connect(&old).await;
    client.txn(put()).await.unwrap();
    until("it knows the member", || client.topology().nodes.len() == 1).await;

    old[0].answer(vec![refuse(false, "recovering", "", true); 10_000]);
    old[0].script.lock().unwrap().scripts_statuses = true;
    client.discovery().routing().standbys = vec![promoted[0].address.clone()];
    let written = tokio::time::timeout(MINUTE / 2, client.txn(put())).await;
    written.unwrap().unwrap();
    assert_eq!(promoted[0].txns(), 1);
}

#[test]
fn patience_follows_the_last_attempt_within_its_bounds() {
    let patience = super::Patience::default();
    let limit_after = |took_ms| {
        patience.note_success(Duration::from_millis(took_ms));
        patience.limit().as_millis()
    };
    assert_eq!([1, 100, 5000, 40].map(limit_after), [150, 300, 350, 150]);
}
