//! An index shows its whole tree, so every way to it needs the right to read all of that.

use calamus_client::{IndexDefinition, IndexQuery, Op, Txn};
use calamus_proto::v1::Range;

use super::{Secure, role};

#[tokio::test]
#[ignore = "long"]
async fn an_index_needs_its_whole_tree() {
    let mut secure = Secure::start(3, &[]).await;
    let ann = secure
        .client(secure.add(role("ann", Some("docs"), &[])).await)
        .await;
    let mut partial = role("ben", Some("docs"), &[]);
    partial.grants[0].range = Some(Range {
        prefix: "ben/".into(),
        ..Range::default()
    });
    let ben = secure.client(secure.add(partial).await).await;
    let unique = || IndexDefinition::new().field("a").unique();

    secure
        .admin
        .tree("other")
        .index("i")
        .create_with_upgrade(unique())
        .await
        .unwrap();
    ann.tree("docs")
        .index("i")
        .create_with_upgrade(unique())
        .await
        .unwrap();
    ann.tree("docs").put("secret", r#"{"a": 1}"#).await.unwrap();
    assert_eq!(ann.list_indexes().await.unwrap().len(), 1);
    assert_eq!(
        ann.tree("docs")
            .index("i")
            .query(IndexQuery::new())
            .await
            .unwrap()
            .len(),
        1
    );

    let index = ben.tree("docs").index("i");
    let in_txn = Txn::new().or_else(Op::query_index("docs", "i", IndexQuery::new()));
    let in_run = ben.run(|txn| async move { txn.query("docs", "i", IndexQuery::new()).await });
    for refused in [
        index.create(unique()).await.unwrap_err().failure(),
        index.drop().await.unwrap_err().failure(),
        &index.status().await.unwrap_err().0,
        &index.query(IndexQuery::new()).await.unwrap_err().0,
        ben.txn(in_txn).await.unwrap_err().failure(),
        in_run.await.unwrap_err().failure(),
    ] {
        assert_eq!(refused.reason, "permission_denied", "{refused}");
    }
    assert!(ben.list_indexes().await.unwrap().is_empty());
    let duplicate = ben
        .tree("docs")
        .put("ben/1", r#"{"a": 1}"#)
        .await
        .unwrap_err();
    assert_eq!(duplicate.failure().reason, "duplicate");
    assert!(!duplicate.to_string().contains("secret"));
    secure.end().await;
}
