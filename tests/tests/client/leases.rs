//! Locks and elections. The simulation's scenarios test when their leases end.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use calamus_client::{Client, Op, Tree, Txn};
use calamus_tests::acknowledged::Ledger;
use calamus_tests::cluster::Cluster;
use calamus_tests::wait::until;

const LIMIT: Duration = Duration::from_secs(60);
/// No lease with this time to live expires during a test.
const LONG: Duration = Duration::from_secs(600);

async fn replace_leader(cluster: &mut Cluster) {
    let leader = cluster.leader().await;
    cluster.kill(leader);
    cluster.leader_other_than(leader).await;
    cluster.restart(leader);
    cluster.ready(leader).await;
}

async fn until_keys(tree: &Tree, count: u64) {
    until("the number of keys", LIMIT, async || {
        (tree.count(..).await == Ok(count)).then_some(())
    })
    .await;
}

/// Takes the lock again and again, and notes each fencing number while it holds it.
async fn contend(
    client: Client,
    held: Arc<AtomicBool>,
    fences: Arc<Mutex<Vec<u64>>>,
    stop: Arc<AtomicBool>,
) {
    while !stop.load(Ordering::SeqCst) {
        let lock = client.tree("locks").lock("l", LONG).await.unwrap();
        assert!(!held.swap(true, Ordering::SeqCst), "two holders");
        fences.lock().unwrap().push(lock.fence());
        let write = Txn::new()
            .when(lock.guard())
            .then(Op::put("t", "k", lock.key()))
            .idempotent();
        assert!(client.txn(write).await.unwrap().guards_held);
        held.store(false, Ordering::SeqCst);
        lock.release().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_lock_excludes_and_its_fences_rise_through_leader_kills() {
    let mut cluster = super::start().await;
    let held = Arc::default();
    let fences = Arc::<Mutex<Vec<u64>>>::default();
    let stop = Arc::<AtomicBool>::default();
    let mut contenders = Vec::new();
    for _ in 0..4 {
        contenders.push(tokio::spawn(contend(
            cluster.client().await,
            Arc::clone(&held),
            fences.clone(),
            stop.clone(),
        )));
    }
    for round in 0..3 {
        if round > 0 {
            replace_leader(&mut cluster).await;
        }
        let goal = fences.lock().unwrap().len() + 20;
        until("more holders", LIMIT, async || {
            (fences.lock().unwrap().len() >= goal).then_some(())
        })
        .await;
    }
    stop.store(true, Ordering::SeqCst);
    futures::future::try_join_all(contenders).await.unwrap();
    let fences = fences.lock().unwrap().clone();
    assert!(fences.is_sorted_by(|a, b| a < b), "{fences:?}");
    cluster.close(&Ledger::default()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_lock_is_fair_and_fences_off_its_former_holder() {
    let cluster = super::start().await;
    let client = cluster.client().await;
    let locks = client.tree("locks");
    let nested = locks.lock("l/inner", LONG).await.unwrap();
    let first = locks
        .lock_unless("l", LONG, async {})
        .await
        .unwrap()
        .expect("another name does not count");
    nested.release().await.unwrap();
    assert!(
        locks
            .lock_unless("l", LONG, async {})
            .await
            .unwrap()
            .is_none()
    );
    assert_eq!(locks.count(..).await, Ok(1), "it has left the queue");
    let mut waiting = Vec::new();
    for keys in 2..=4 {
        let tree = locks.clone();
        waiting.push(tokio::spawn(
            async move { tree.lock("l", LONG).await.unwrap() },
        ));
        until_keys(&locks, keys).await;
    }
    // The one in the middle leaves, which wakes the last. That one must wait on.
    waiting.remove(1).abort();
    until_keys(&locks, 3).await;

    let write = |lock: &calamus_client::Lock| {
        Txn::new()
            .when(lock.guard())
            .then(Op::put("t", "k", lock.key()))
    };
    assert!(client.txn(write(&first)).await.unwrap().guards_held);
    client.revoke_lease(first.lease().id()).await.unwrap();
    let second = waiting.remove(0).await.unwrap();
    assert!(!client.txn(write(&first)).await.unwrap().guards_held);
    assert!(client.txn(write(&second)).await.unwrap().guards_held);
    assert_eq!(first.lost().await.reason, "lock_lost");
    assert!(second.fence() > first.fence() && !waiting[0].is_finished());
    drop(second);
    waiting.remove(0).await.unwrap().release().await.unwrap();
    cluster.close(&Ledger::default()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_election_shows_each_leader_and_its_value() {
    let cluster = super::start().await;
    let client = cluster.client().await;
    let election = client.tree("locks").election("e");
    let mut observer = election.observe();
    let mut next = async || {
        observer
            .next()
            .await
            .unwrap()
            .map(|leader| (leader.fence, leader.value))
    };
    assert_eq!(next().await, None);
    let first = election.campaign("one", LONG).await.unwrap();
    let fence = first.lock().fence();
    assert_eq!(next().await, Some((fence, "one".into())));
    let rival = election.clone();
    let second = tokio::spawn(async move { rival.campaign("two", LONG).await.unwrap() });
    until_keys(&client.tree("locks"), 4).await;
    first.proclaim("uno").await.unwrap();
    assert_eq!(next().await, Some((fence, "uno".into())));

    client
        .revoke_lease(first.lock().lease().id())
        .await
        .unwrap();
    let second = second.await.unwrap();
    assert_eq!(next().await, Some((second.lock().fence(), "two".into())));
    assert_eq!(
        first.proclaim("late").await.unwrap_err().failure().reason,
        "lock_lost"
    );
    assert_eq!(
        election.leader().await.unwrap().unwrap().key,
        second.lock().key()
    );
    second.resign().await.unwrap();
    assert_eq!(next().await, None);
    cluster.close(&Ledger::default()).await;
}
