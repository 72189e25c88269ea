//! The client's own types, where they translate to and from the protocol.

use std::num::NonZeroU32;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::ops::RangeBounds;

use calamus_client::{Change, FailureKind, Guard, KeyRange, Op, OpResult, Scan, Txn, WatchFrom};
use calamus_engine::MAX_KEY_BYTES;
use calamus_tests::acknowledged::Ledger;
use futures::TryStreamExt;

async fn keys(scan: Scan) -> Vec<Vec<u8>> {
    scan.await
        .unwrap()
        .map_ok(|entry| entry.key.to_vec())
        .try_collect()
        .await
        .unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn ranges_select_the_same_keys_as_in_rust() {
    let cluster = super::start().await;
    let tree = cluster.client().await.tree("t");
    let long = [b'a'; MAX_KEY_BYTES];
    let last = [0xff; MAX_KEY_BYTES];
    let stored = [&b"\0"[..], b"a", b"a\0", &long[1..], &long, &last].map(<[u8]>::to_vec);
    for key in &stored {
        tree.put(key, "v").await.unwrap();
    }
    let bounds = stored
        .iter()
        .cloned()
        .chain([Vec::new()])
        .flat_map(|key| [Included(key.clone()), Excluded(key)]);
    let bounds: Vec<_> = bounds.chain([Unbounded]).collect();
    for (i, start) in bounds.iter().enumerate() {
        for (j, end) in bounds.iter().enumerate() {
            let range = (start.clone(), end.clone());
            let converted = KeyRange::from(range.clone());
            assert!(
                stored
                    .iter()
                    .all(|key| converted.contains(key) == range.contains(key)),
                "bounds {i} and {j}"
            );
            let expected = stored.iter().filter(|key| range.contains(*key));
            assert!(
                keys(tree.scan(converted)).await.iter().eq(expected),
                "bounds {i} and {j}"
            );
        }
    }
    assert!(keys(tree.scan(..).limit(0)).await.is_empty());
    assert_eq!(keys(tree.scan(..="a").reverse().limit(1)).await, [b"a"]);
    assert_eq!(tree.delete_range(.."").finish().await, Ok(0));
    assert_eq!(
        tree.delete_range(&stored[1]..&stored[3]).finish().await,
        Ok(2)
    );
    cluster.close(&Ledger::default()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn operations_have_results_and_changes() {
    let cluster = super::start().await;
    let client = cluster.client().await;
    let mut watch = client.watch_all(WatchFrom::Now).keys_only();
    let borrowed = String::from("k");
    let txn = Txn::new()
        .then(Op::create_tree("t"))
        .then(Op::put_existing_tree("t", borrowed.as_str(), "v"))
        .then(Op::put_next("t", "n", "v"))
        .then(Op::scan("t", .., NonZeroU32::new(1), false))
        .then(Op::delete("t", &borrowed))
        .then(Op::rename_tree("t", "u"));
    let done = client.txn(txn).await.unwrap();
    let numbered = done.numbered(2).unwrap().0.clone();
    assert_eq!(done.result(0), Some(OpResult::Tree { changed: true }));
    assert_eq!(
        done.result(1),
        Some(OpResult::Put {
            previous_version: None
        })
    );
    assert_eq!(
        done.result(2),
        Some(OpResult::PutNext {
            key: numbered.clone(),
            number: 1
        })
    );
    assert!(
        matches!(done.result(3), Some(OpResult::Scan { entries, more: true }) if entries[0].key == "k")
    );
    assert_eq!(
        done.result(4),
        Some(OpResult::Delete {
            previous_version: Some(done.position().unwrap().txn_id)
        })
    );
    let changes: Vec<_> = watch
        .next()
        .await
        .unwrap()
        .changes()
        .map(|(_, change)| change)
        .collect();
    let put = |key| Change::Put {
        key,
        value: "".into(),
    };
    let delete = Change::Delete { key: "k".into() };
    let rename = Change::TreeRenamed {
        new_name: "u".into(),
    };
    assert_eq!(
        changes,
        [
            Change::TreeCreated,
            put("k".into()),
            put(numbered),
            delete,
            rename
        ]
    );

    let guarded = Txn::new()
        .when(Guard::exists("u", "k"))
        .then(Op::drop_tree("u"))
        .or_else(Op::get("u", "k"));
    let done = client.txn(guarded).await.unwrap();
    assert_eq!(
        (done.guards_held, done.position(), done.result(0)),
        (false, None, Some(OpResult::Get(None)))
    );
    assert!(
        matches!(&client.list_trees().await.unwrap()[..], [tree] if tree.name == "u" && tree.entries == 1)
    );
    assert_eq!(
        client
            .tree("u")
            .put("", "v")
            .await
            .unwrap_err()
            .failure()
            .kind(),
        FailureKind::InvalidRequest
    );
    cluster.close(&Ledger::default()).await;
}
