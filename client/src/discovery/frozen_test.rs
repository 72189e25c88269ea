//! The client against scripted nodes that hang, and against elections that they do not learn of.

use std::net::TcpListener;
use std::time::Duration;

use crate::scripted_test::{Answer, Fake, cluster, lead};
use crate::{Client, Options, Txn, TxnError};

/// No call in these tests ends by a timeout.
async fn connect(fakes: &[Fake]) -> Client {
    let minute = Duration::from_secs(60);
    let options = Options {
        deadline: minute,
        attempt_timeout: minute,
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

#[tokio::test]
async fn a_write_is_not_sent_to_a_leader_that_has_never_answered() {
    let mut fakes = cluster(3);
    fakes[0].end();
    let _accepts_and_is_silent = TcpListener::bind(&fakes[0].address).unwrap();
    let done = connect(&fakes[1..]).await.txn(put()).await.unwrap();
    assert_eq!(done.unknown_attempts, 0);
    assert_eq!(fakes[1].txns() + fakes[2].txns(), 1);
}

#[tokio::test]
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

#[tokio::test]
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

#[tokio::test]
async fn a_slow_node_that_follows_the_new_leader_is_waited_for() {
    let fakes = cluster(3);
    let client = connect(&fakes).await;
    fakes[0].answer([Answer::Late(2 * super::LOOK_AFTER)]);
    lead(&fakes, 1, 2, "cluster-1");
    assert_eq!(client.txn(put()).await.unwrap().attempts, 1);
}
