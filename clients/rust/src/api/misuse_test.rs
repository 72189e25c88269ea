//! A program that misuses the client never hears of a success that did not happen.

use std::pin::pin;
use std::sync::OnceLock;
use std::time::Duration;

use calamus_fuzz::Fuzz;
use calamus_kernel::simulated;
use futures::FutureExt;
use tokio::time::{sleep, timeout};

use crate::model::process::IS_CHILD;
use crate::scripted_test::{Answer, Fake, cluster};
use crate::{Client, Endpoint, Options, Position, Transaction, Txn, TxnError};

async fn start() -> (Fake, Client) {
    let node = cluster(1).remove(0);
    let client = Client::connect([&node.address], Options::default()).await;
    (node, client.unwrap())
}

async fn debit(txn: Transaction) -> Result<(), TxnError> {
    txn.add("bank", "payer", -10);
    Ok(())
}

#[simulated]
async fn a_task_that_the_closure_does_not_await_fails_the_run() {
    let (node, client) = start().await;
    let run = client.run(|txn| {
        let own = txn.clone();
        tokio::spawn(async move { own.get_int("bank", "payee").await });
        debit(txn)
    });
    let TxnError::NotCommitted(failure) = run.await.unwrap_err() else {
        panic!("nothing was sent");
    };
    assert_eq!(failure.reason, "unawaited_work");
    assert_eq!(node.txns(), 0);
}

/// Leaves a task that holds the transaction for a second, and then perhaps uses it.
async fn leave_slow_task(txn: Transaction, is_used: bool) -> Result<(), TxnError> {
    let own = txn.clone();
    tokio::spawn(async move {
        sleep(Duration::from_secs(1)).await;
        if is_used {
            own.get("bank", "payee").await.unwrap_err();
        }
    });
    debit(txn).await
}

#[simulated]
async fn a_slow_task_fails_every_run() {
    let (node, client) = start().await;
    for _ in 0..5 {
        let run = client.run(|txn| leave_slow_task(txn, true));
        assert_eq!(run.await.unwrap_err().failure().reason, "unawaited_work");
    }
    assert_eq!(node.txns(), 0);
}

#[simulated]
async fn needless_waits_end_only_for_their_place_and_until_a_late_use() {
    let (_node, client) = start().await;
    let run = |is_used| client.run(move |txn| leave_slow_task(txn, is_used));
    for _ in 0..3 {
        run(false).await.unwrap();
    }
    let elsewhere = client.run(|txn| leave_slow_task(txn, true));
    elsewhere.await.unwrap_err();

    run(true).await.expect("the allowance is spent");
    sleep(Duration::from_secs(2)).await;
    run(true).await.unwrap_err();
}

#[simulated]
async fn a_cancelled_wait_is_not_repeated_until_a_late_use() {
    let (_node, client) = start().await;
    let run = || {
        let keep = client.run(|txn| async { Ok::<_, TxnError>(txn) });
        timeout(Duration::from_millis(50), keep)
    };
    assert!(run().await.is_err());
    let kept = run().await.unwrap().unwrap();
    kept.get("bank", "payee").await.unwrap_err();
    assert!(run().await.is_err());
}

#[simulated]
async fn a_use_during_the_commit_is_no_success() {
    let (node, client) = start().await;
    let kept = OnceLock::new();
    let mut run = pin!(client.run(|txn| debit(kept.get_or_init(|| txn).clone())));
    while node.txns() == 0 {
        assert!(run.as_mut().now_or_never().is_none());
        sleep(Duration::from_millis(10)).await;
    }
    kept.get().unwrap().get("bank", "payee").await.unwrap_err();
    let TxnError::Unknown(failure) = run.await.unwrap_err() else {
        panic!("the debit has committed");
    };
    assert_eq!(failure.reason, "unawaited_work");
}

#[simulated]
async fn an_awaited_task_and_an_unused_clone_let_the_run_commit() {
    let (node, client) = start().await;
    let run = client.run(|txn| async move {
        tokio::spawn(debit(txn.clone())).await.unwrap()?;
        Ok::<_, TxnError>(txn)
    });
    let kept = run.await.unwrap();
    assert_eq!(node.txns(), 1);
    let late = kept.get("bank", "payer").await.unwrap_err();
    assert_eq!(late.failure().reason, "transaction_ended");
}

#[simulated]
async fn a_forked_child_runs_in_a_session_of_its_own() {
    let (node, client) = start().await;
    client.run(debit).await.unwrap();
    client.run(debit).await.unwrap();
    IS_CHILD.set(true);
    client.run(debit).await.unwrap();

    let script = node.script.lock().unwrap();
    let sequences = script.txns.iter().map(|txn| txn.session.unwrap().sequence);
    assert_eq!(Vec::from_iter(sequences), [1, 2, 1]);
}

#[simulated]
async fn a_forked_child_cannot_use_the_session_of_its_parent() {
    let (node, client) = start().await;
    let session = client.session().await.unwrap();
    IS_CHILD.set(true);
    let refused = session.txn(Txn::new().add("t", "n", 1)).await.unwrap_err();
    assert_eq!(refused.failure().reason, "forked");
    assert_eq!(node.txns(), 0);
}

#[simulated]
async fn a_broken_scan_never_reaches_its_end() {
    let (node, client) = start().await;
    node.answer([Answer::BreakAfter(1)]);
    let mut entries = client.tree("t").scan(..).await.unwrap();
    while let Ok(entry) = entries.next_entry().await {
        assert!(entry.is_some());
    }
    assert!(entries.next_entry().await.is_err());
}

#[simulated]
async fn a_tiny_time_to_live_does_not_become_the_default() {
    let (_node, client) = start().await;
    let session = client.session_with(Duration::from_micros(60)).await;
    assert_eq!(session.unwrap().ttl(), Duration::from_millis(1));
}

#[test]
fn fuzz_endpoints() {
    let sample = "\"127.0.0.1:7001, [fe80::1%2]:7002;http://db-1.example:7003/\n";
    Fuzz::new([sample])
        .words(["@", "::", "://"])
        .run_on_text(|text| {
            for endpoint in Endpoint::list(text).ok()? {
                let joined = format!("{}:{}", endpoint.host(), endpoint.port());
                assert_eq!(joined.parse(), Ok(endpoint));
            }
            Some(())
        });
}

#[test]
fn fuzz_watch_position() {
    let samples = [format!("{}/1/7\n", "0a".repeat(16)), "/0/3".to_owned()];
    Fuzz::new(samples).run_on_text(|text| {
        let position: Position = text.parse().ok()?;
        assert_eq!(position.to_string().parse(), Ok(position));
        Some(())
    });
}
