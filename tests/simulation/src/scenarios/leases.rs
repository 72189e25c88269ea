//! When a lease ends, for the cluster and for its client.

use std::time::{Duration, Instant};

use calamus_client::{Change, Op, Txn, WatchFrom};
use calamus_kernel::simulated;
use futures::future::join_all;
use tokio::time::{sleep, timeout};

use super::{LIMIT, TREE, close, kill, leader, restart, start, until};
use crate::cluster::cluster;
use crate::load;
use crate::run::catch_up;

async fn replace_leader() {
    let former = leader().await;
    kill(former);
    leader().await;
    restart(former).await;
    catch_up().await;
}

#[simulated]
#[ignore = "long"]
async fn a_renewed_lease_survives_its_leaders_and_an_abandoned_one_ends_whole() {
    start("").await;
    let client = load::connect().await;
    let ttl = Duration::from_secs(6);
    let kept = client.lease(ttl).await.unwrap();
    client
        .txn(Txn::new().put_leased("kept", "k", "v", &kept))
        .await
        .unwrap();
    replace_leader().await;
    replace_leader().await;

    let granted = Instant::now();
    let abandoned = client.lease(ttl).await.unwrap();
    let puts = Txn::new()
        .put_leased("t", "a", "v", &abandoned)
        .put_leased("u", "b", "v", &abandoned);
    let id = abandoned.id();
    client
        .txn(
            puts.put_leased("u", "rewritten", "v", &abandoned)
                .idempotent(),
        )
        .await
        .unwrap();
    let written = client.tree("u").put("rewritten", "w").await.unwrap();
    let keys = client.describe_lease(id).await.unwrap().unwrap().keys;
    assert_eq!(
        keys,
        [("t".to_owned(), "a".into()), ("u".to_owned(), "b".into())]
    );
    drop(abandoned);
    let end = client
        .watch_all(WatchFrom::After(written.position().unwrap()))
        .next()
        .await
        .unwrap();
    assert!(
        granted.elapsed() >= ttl,
        "it ended after {:?}",
        granted.elapsed()
    );
    let mut deleted: Vec<_> = end.changes().collect();
    deleted.sort_by_key(|(tree, _)| *tree);
    assert_eq!(
        deleted,
        [
            ("t", Change::Delete { key: "a".into() }),
            ("u", Change::Delete { key: "b".into() })
        ]
    );
    assert_eq!(client.describe_lease(id).await, Ok(None));
    let late = client
        .txn(Txn::new().then(Op::put_leased("t", "a", "v", id)))
        .await
        .unwrap_err();
    assert_eq!(late.failure().reason, "no_such_lease");

    // The last leader has led for longer than the time to live, so only renewals explain this.
    assert!(client.tree("kept").get("k").await.unwrap().is_some() && !kept.remaining().is_zero());
    client.revoke_lease(kept.id()).await.unwrap();
    assert_eq!(kept.lost().await.reason, "no_such_lease");
    close().await;
}

#[simulated]
#[ignore = "long"]
async fn a_lease_that_cannot_be_renewed_is_lost_within_its_time() {
    start("").await;
    let client = load::connect().await;
    let ttl = Duration::from_secs(2);
    assert_eq!(
        client
            .lease(Duration::from_millis(999))
            .await
            .unwrap_err()
            .failure()
            .reason,
        "bad_operation"
    );
    let lease = client.lease(ttl).await.unwrap();
    cluster().members().into_iter().for_each(kill);
    assert!(lease.remaining() < ttl);
    assert_eq!(lease.lost().await.reason, "lease_not_renewed");
    // The cluster gives the lease its full time again, but the client has given it up.
    join_all(cluster().members().into_iter().map(restart)).await;
    until("the lease's end", async || {
        (client.describe_lease(lease.id()).await == Ok(None)).then_some(())
    })
    .await;
    assert!(lease.remaining().is_zero());
    close().await;
}

#[simulated]
#[ignore = "long"]
async fn a_lease_that_another_client_keeps_outlives_a_younger_one() {
    start("").await;
    let client = load::connect().await;
    let ttl = Duration::from_secs(3);
    let put_with_a_lease = async |key: &str| {
        let lease = client.lease(ttl).await.unwrap();
        let put = Txn::new().put_leased(TREE, key, "v", &lease);
        client.txn(put).await.unwrap();
        lease.id()
    };
    let id = put_with_a_lease("kept").await;
    let kept = load::connect().await.keep_lease(id).await.unwrap();
    sleep(ttl / 2).await;
    put_with_a_lease("younger").await;

    let tree = client.tree(TREE);
    until("the end of a key", async || {
        tree.get("younger").await.unwrap().is_none().then_some(())
    })
    .await;
    assert!(tree.get("kept").await.unwrap().is_some());
    kept.revoke().await.unwrap();
    close().await;
}

#[simulated]
#[ignore = "long"]
async fn a_lock_and_a_leadership_pass_on_when_the_lease_of_a_dead_holder_ends() {
    const TTL: Duration = Duration::from_secs(3);
    start("").await;
    let began = Instant::now();
    // The end of its runtime stops the renewals, and releases nothing.
    let hold_and_die = || {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder.enable_all().build().unwrap().block_on(async {
            let tree = load::connect().await.tree(TREE);
            let lock = tree.lock("l", TTL).await.unwrap();
            let leadership = tree.election("e").campaign("first", TTL).await.unwrap();
            std::mem::forget((lock, leadership));
        });
    };
    tokio::task::spawn_blocking(hold_and_die).await.unwrap();

    let tree = load::connect().await.tree(TREE);
    let successors = [false, true].map(async |is_election| {
        let lock = if is_election {
            let leadership = tree.election("e").campaign("second", TTL).await;
            leadership.unwrap().into_lock()
        } else {
            tree.lock("l", TTL).await.unwrap()
        };
        let waited = began.elapsed();
        assert!((TTL..2 * TTL).contains(&waited), "after {waited:?}");
        lock.release().await.unwrap();
    });
    timeout(LIMIT, join_all(successors)).await.unwrap();
    close().await;
}
