//! Previous values in watches.

use std::time::Duration;

use calamus_client::{Change, Client, Op, Previous, Txn, Watch, WatchFrom, WatchOptions};
use calamus_tests::acknowledged::Ledger;

async fn run(client: &Client, operations: impl IntoIterator<Item = Op>) -> u64 {
    client
        .txn(operations.into_iter().fold(Txn::new(), Txn::then))
        .await
        .unwrap()
        .txn_id
}

/// The previous values of the puts and deletes, up to the transaction `last`.
async fn previous_until(mut watch: Watch, last: u64) -> Vec<Previous> {
    let mut all = Vec::new();
    loop {
        let txn = watch.next().await.unwrap();
        assert_eq!(txn.changes().len(), txn.changes().count());
        for (tree, change, previous) in txn.changes_with_previous() {
            assert_ne!(tree, "$previous");
            if !tree.starts_with('$')
                && matches!(change, Change::Put { .. } | Change::Delete { .. })
            {
                all.push(previous);
            }
        }
        if txn.txn_id == last {
            return all;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn previous_values_are_exact_in_a_replay_on_another_node() {
    let mut cluster = super::start().await;
    let client = cluster.client().await;
    let live = client.tree("t").watch(.., WatchFrom::Now).with_previous();
    let lease = client.lease(Duration::from_secs(600)).await.unwrap();
    let first = run(&client, [Op::put("t", "a", "1")]).await;
    let second = run(
        &client,
        [
            Op::keep_previous("t", true),
            Op::put("t", "a", "2"),
            Op::put("t", "a", "3"),
        ],
    )
    .await;
    let undone = Txn::new()
        .then(Op::keep_previous("t", false))
        .then(Op::delete("absent", "k"));
    assert_eq!(
        client.txn(undone).await.unwrap_err().failure().reason,
        "no_such_tree"
    );
    let mixed = [
        Op::delete("t", "none"),
        Op::put("other", "a", "x"),
        Op::add("t", "n", 5),
        Op::add("t", "n", 1),
    ];
    let third = run(&client, mixed).await;
    let leased = run(
        &client,
        [
            Op::delete("t", "a"),
            Op::put_leased("t", "l", vec![7; 100_000], lease.id()),
        ],
    )
    .await;
    lease.revoke().await.unwrap();
    let system = client
        .trees(calamus_client::ReadAs::default(), true)
        .await
        .unwrap()
        .trees;
    assert_eq!(
        system
            .iter()
            .find(|tree| tree.name == "$previous")
            .unwrap()
            .entries,
        1,
        "only the setting stays"
    );
    let last = run(
        &client,
        [Op::keep_previous("t", false), Op::put("t", "n", "x")],
    )
    .await;

    let was = |value: &[u8], version| Previous::Value {
        value: value.to_vec().into(),
        version,
    };
    let mut expected = vec![
        Previous::Unknown,
        was(b"1", first),
        was(b"2", second),
        Previous::Missing,
        was(&5_i64.to_le_bytes(), third),
        was(b"3", second),
        Previous::Missing,
        was(&vec![7; 100_000], leased),
        Previous::Unknown,
    ];
    assert_eq!(previous_until(live, last).await, expected);

    let leader = cluster.leader().await;
    cluster.kill(leader);
    let replay = |keys| client.tree("t").watch(keys, WatchFrom::Oldest);
    assert_eq!(
        previous_until(replay("a"..="z").with_previous(), last).await,
        expected
    );
    assert_eq!(
        previous_until(replay("a"..="z"), last).await,
        vec![Previous::Unknown; 9]
    );
    let narrow = previous_until(replay("n"..="n").keys_only().with_previous(), last).await;
    assert_eq!(
        narrow,
        [Previous::Missing, was(b"", third), Previous::Unknown]
    );
    let everything = WatchOptions {
        from: WatchFrom::Oldest,
        include_system: true,
        ..WatchOptions::default()
    };
    expected.insert(3, Previous::Unknown);
    assert_eq!(
        previous_until(client.watch("", everything).with_previous(), last).await,
        expected
    );
    cluster.restart(leader);
    cluster.close(&Ledger::default()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_lease_ends_although_its_previous_values_exceed_a_transaction() {
    let cluster = super::start().await;
    let client = cluster.client().await;
    let lease = client.lease(Duration::from_secs(600)).await.unwrap();
    for key in ["a", "b", "c"] {
        run(
            &client,
            [
                Op::keep_previous("t", true),
                Op::put_leased("t", key, vec![7; 6 << 20], lease.id()),
            ],
        )
        .await;
    }
    let mut watch = client.tree("t").watch(.., WatchFrom::Now).with_previous();
    lease.revoke().await.unwrap();
    let mut lengths = Vec::new();
    while lengths.len() < 3 {
        lengths.extend(watch.next().await.unwrap().changes_with_previous().map(
            |(.., previous)| match previous {
                Previous::Value { value, .. } => value.len(),
                _ => 0,
            },
        ));
    }
    assert_eq!(lengths, [6 << 20; 3]);
    cluster.close(&Ledger::default()).await;
}
