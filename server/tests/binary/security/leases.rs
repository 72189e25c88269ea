//! A lease is its owner's, and a previous value is shown only to those who may read its key.

use std::time::Duration;

use calamus_client::{KeyRange, Op, Previous, Txn, WatchFrom};

use super::{Secure, role};

#[tokio::test]
#[ignore = "long"]
async fn only_its_owner_uses_a_lease() {
    let mut secure = Secure::start(1, &[]).await;
    let ann = secure
        .client(secure.add(role("ann", Some("t"), &[])).await)
        .await;
    let ben = secure
        .client(secure.add(role("ben", Some("t"), &[])).await)
        .await;
    let lease = ann.lease(Duration::from_secs(600)).await.unwrap();
    let put = |tree| Op::put_leased(tree, "k", "v", lease.id());
    ann.txn(Txn::new().then(put("t"))).await.unwrap();
    for refused in [
        ben.txn(Txn::new().then(put("t")))
            .await
            .unwrap_err()
            .failure(),
        ben.txn(Txn::new().or_else(put("t")))
            .await
            .unwrap_err()
            .failure(),
        ben.revoke_lease(lease.id()).await.unwrap_err().failure(),
        &ben.describe_lease(lease.id()).await.unwrap_err().0,
    ] {
        assert!(
            refused.reason == "permission_denied"
                && refused.message.contains("another user's lease"),
            "{refused}"
        );
    }
    assert_eq!(
        ann.txn(Txn::new().then(put("u")))
            .await
            .unwrap_err()
            .failure()
            .reason,
        "permission_denied"
    );
    assert_eq!(
        ann.describe_lease(lease.id())
            .await
            .unwrap()
            .unwrap()
            .keys
            .len(),
        1
    );

    // A session repeats its answer, although the lease has ended since.
    let session = ann.session().await.unwrap();
    let pending = session.begin(Txn::new().then(put("t"))).await.unwrap();
    let saved = session.state();
    let done = pending.run().await.unwrap();
    lease.revoke().await.unwrap();
    assert_eq!(
        ann.resume(&saved).unwrap().unanswered()[0]
            .run()
            .await
            .unwrap()
            .txn_id,
        done.txn_id
    );
    assert_eq!(
        ann.txn(Txn::new().then(put("t")))
            .await
            .unwrap_err()
            .failure()
            .reason,
        "no_such_lease"
    );
    secure.end().await;
}

#[tokio::test]
async fn a_watcher_gets_the_previous_values_of_its_own_keys_only() {
    let mut secure = Secure::start(1, &[]).await;
    let mut narrow = role("ann", Some("t"), &[]);
    narrow.grants[0].range = Some(calamus_client::range::prefix("ann/"));
    let ann = secure.client(secure.add(narrow).await).await;
    let keep = Txn::new().then(Op::keep_previous("t", true));
    assert_eq!(
        ann.txn(keep.clone()).await.unwrap_err().failure().reason,
        "permission_denied"
    );
    let changes = keep
        .put("t", "k", "w")
        .put("t", "ann/1", "v")
        .put("t", "k", "x");
    secure.admin.txn(changes).await.unwrap();
    let seen = ann.tree("t").watch(
        KeyRange::prefix("ann/"),
        WatchFrom::After(calamus_client::Position::after_txn(0)),
    );
    let mut seen = seen.with_previous();
    let txn = loop {
        let txn = seen.next().await.unwrap();
        if txn
            .changes()
            .all(|(_, change)| change != calamus_client::Change::TreeCreated)
        {
            break txn;
        }
    };
    assert_eq!(txn.changes.len(), 2, "{txn:?}");
    assert_eq!(
        txn.changes_with_previous()
            .map(|(.., previous)| previous)
            .collect::<Vec<_>>(),
        [Previous::Missing]
    );
    secure.end().await;
}
