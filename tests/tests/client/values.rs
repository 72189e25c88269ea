//! Multi-value trees, and counts.

use std::num::NonZeroU32;

use bytes::Bytes;
use calamus_client::{Change, Compare, Guard, KeyRange, Op, OpResult, Txn, ValuePages, WatchFrom};
use calamus_tests::acknowledged::Ledger;

fn all_of(operations: impl IntoIterator<Item = Op>) -> Txn {
    operations.into_iter().fold(Txn::new(), Txn::then)
}

fn joined(values: &[Bytes]) -> String {
    String::from_utf8(values.concat()).unwrap()
}

/// Each page as `key=values`, with `|` between pages.
async fn listed(mut pages: ValuePages) -> String {
    let mut texts = Vec::new();
    while let Some(page) = pages.next_page().await.unwrap() {
        let keys = page
            .iter()
            .map(|one| format!("{}={}", one.key.escape_ascii(), joined(&one.values)));
        texts.push(keys.collect::<Vec<_>>().join(" "));
    }
    texts.join("|")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn values_are_added_guarded_read_watched_and_removed() {
    let cluster = super::start().await;
    let client = cluster.client().await;
    let tree = client.tree("m");
    let two = NonZeroU32::new(2);
    let pairs = [
        ("a", "3"),
        ("a", "1"),
        ("a", "2"),
        ("a", "4"),
        ("a", "1"),
        ("b", "9"),
        ("c", "2"),
    ];
    let added = client
        .txn(all_of(
            pairs.map(|(key, value)| Op::add_value("m", key, value)),
        ))
        .await
        .unwrap();
    assert_eq!(
        [added.result(3), added.result(4)],
        [1, 0].map(|count| Some(OpResult::ValuesChanged { count }))
    );

    for (guard, holds) in [
        (Guard::has_value("m", "a", "2"), true),
        (Guard::has_value("m", "b", "2"), false),
        (Guard::lacks_value("m", "a", "2"), false),
        (Guard::lacks_value("absent", "a", "2"), true),
        (Guard::exists("m", "b"), true),
        (Guard::exists("m", "aa"), false),
        (Guard::version("m", "a", Compare::Equal, added.txn_id), true),
    ] {
        assert_eq!(
            client
                .txn(Txn::new().when(guard.clone()))
                .await
                .unwrap()
                .guards_held,
            holds,
            "{guard:?}"
        );
    }
    for (op, expected) in [
        (Op::get_values("m", "a", .., two, false), ("12", true, 4)),
        (
            Op::get_values("m", "a", "3".., two, false),
            ("34", false, 4),
        ),
        (Op::get_values("m", "a", .."4", two, true), ("32", true, 4)),
        (
            Op::get_values("m", "a", "5"..="7", None, true),
            ("", false, 4),
        ),
        (Op::get_values("m", "z", .., None, false), ("", false, 0)),
    ] {
        let result = client.txn(all_of([op.clone()])).await.unwrap().result(0);
        let Some(OpResult::Values { found, more }) = result else {
            panic!("{result:?}")
        };
        assert_eq!(
            (joined(&found.values).as_str(), more, found.count),
            expected,
            "{op:?}"
        );
    }
    let three = NonZeroU32::new(3).unwrap();
    assert_eq!(listed(tree.list_values(..)).await, "a=1234 b=9 c=2");
    assert_eq!(
        listed(tree.list_values(..).page_size(three)).await,
        "a=123|a=4 b=9 c=2"
    );
    assert_eq!(
        listed(tree.list_values(..).values("2".."4").page_size(three)).await,
        "a=23 b=|c=2"
    );
    assert_eq!(
        listed(
            tree.list_values("b"..)
                .keys_only()
                .page_size(NonZeroU32::MIN)
        )
        .await,
        "b=|c="
    );

    client.tree("plain").put("k", "v").await.unwrap();
    for (op, reason) in [
        (Op::add_value("m", "a", ""), "bad_operation"),
        (Op::add_value("m", "a", [0; 2049]), "value_too_large"),
        (Op::add_value("$m", "a", "1"), "system_tree"),
        (Op::add_value("plain", "k", "1"), "tree_kind"),
        (Op::get_values("plain", "k", .., None, false), "tree_kind"),
        (
            Op::get_values("m", "a", .., NonZeroU32::new(1001), false),
            "bad_operation",
        ),
        (Op::put("m", "a", "1"), "tree_kind"),
        (Op::remove_value("absent", "a", "1"), "no_such_tree"),
    ] {
        assert_eq!(
            client
                .txn(all_of([op.clone()]))
                .await
                .unwrap_err()
                .failure()
                .reason,
            reason,
            "{op:?}"
        );
    }
    assert_eq!(
        client
            .tree("plain")
            .list_values(..)
            .next_page()
            .await
            .unwrap_err()
            .0
            .reason,
        "tree_kind"
    );

    let mut watch = tree.watch(.., WatchFrom::Now);
    let removals = [
        Op::remove_values("m", "a", "2".."4"),
        Op::remove_value("m", "b", "9"),
        Op::delete("m", "c"),
    ];
    let removed = client.txn(all_of(removals)).await.unwrap();
    assert_eq!(
        removed.result(0),
        Some(OpResult::ValuesChanged { count: 2 })
    );
    assert_eq!(listed(tree.list_values(..)).await, "a=14");
    let expected = [
        Change::ValuesRemoved {
            key: "a".into(),
            values: ("2".."4").into(),
        },
        Change::ValueRemoved {
            key: "b".into(),
            value: "9".into(),
        },
        Change::Delete { key: "c".into() },
    ];
    assert_eq!(
        watch
            .next()
            .await
            .unwrap()
            .changes()
            .map(|(_, change)| change)
            .collect::<Vec<_>>(),
        expected
    );
    cluster.close(&Ledger::default()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_range_is_counted() {
    let cluster = super::start().await;
    let client = cluster.client().await;
    let done = client
        .txn(all_of(
            (0..5000).map(|n| Op::put("t", format!("{n:04}"), [7; 50])),
        ))
        .await
        .unwrap();
    let tree = client.tree("t").local(done.position());
    assert_eq!(tree.count(..).await, Ok(5000));
    assert_eq!(tree.count("0007".."4321").await, Ok(4314));
    assert_eq!(tree.count(KeyRange::prefix("12")).await, Ok(100));
    assert_eq!(tree.count(.."").await, Ok(0));
    assert_eq!(
        client.tree("absent").count(..).await.unwrap_err().0.reason,
        "no_such_tree"
    );
    cluster.close(&Ledger::default()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_key_with_very_many_values_is_deleted_in_parts() {
    let cluster = super::start().await;
    let client = cluster.client().await;
    let tree = client.tree("m");
    for first in (0..120_000_u32).step_by(20_000) {
        client
            .txn(all_of(
                (first..first + 20_000).map(|n| Op::add_value("m", "b", n.to_be_bytes())),
            ))
            .await
            .unwrap();
    }
    client
        .txn(all_of(["a", "c"].map(|key| Op::add_value("m", key, "v"))))
        .await
        .unwrap();
    let counts = async || {
        let page = tree
            .list_values(..)
            .keys_only()
            .next_page()
            .await
            .unwrap()
            .unwrap();
        page.iter().map(|key| key.count).collect::<Vec<_>>()
    };
    let mut delete = tree.delete_range(.."c");
    for left in [&[120_000, 1][..], &[20_000, 1]] {
        assert!(delete.next_part().await.unwrap());
        assert_eq!(counts().await, left);
    }
    // Another client finishes it, with no state from the first.
    assert_eq!(
        cluster
            .client()
            .await
            .tree("m")
            .delete_range(.."c")
            .finish()
            .await,
        Ok(1)
    );
    assert_eq!(counts().await, [1]);
    cluster.close(&Ledger::default()).await;
}
