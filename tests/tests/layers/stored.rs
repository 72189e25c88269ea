//! A stored directory with all layers, which every later version must open and continue.
//! `server/tests/fixtures/layers.sh /PATH/TO/calamus` has made it, and lists each command.

use std::process::Command;
use std::time::Duration;

use calamus_client::{Client, IndexQuery, Lifetime, Selection};
use calamus_harness::serve::SERVE;
use calamus_harness::{Cluster, LIMIT, Plan};

const ARCHIVE: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../server/tests/fixtures/layers.tar.gz"
);
/// 2024-02-01, 06:00 UTC.
const HOUR_START_MS: i64 = 1_706_767_200_000;

async fn assert_indexes(client: &Client) {
    let birds = client.tree("birds");
    let index = birds.index("by_colour");
    let notes = birds.text_index("notes");
    // A later version may build them again.
    index.wait_until_ready(LIMIT).await.unwrap();
    notes.wait_until_ready(LIMIT).await.unwrap();

    let crane = r#"{"colour":"grey","grams":900,"note":"has waded"}"#;
    birds.put("crane", crane).await.unwrap();
    let grey = index.query(IndexQuery::new().equal("grey")).await.unwrap();
    let keys: Vec<_> = grey.into_iter().map(|entry| entry.key).collect();
    assert_eq!(keys, ["heron", "crane", "robin"]);
    assert_eq!(notes.search("wade").await.unwrap().total, 3);
    assert_eq!(notes.search("dances").await.unwrap().total, 0);
    let listed = birds.list_text_indexes().await.unwrap();
    assert_eq!(listed[0].analysis, 1);
    assert!(listed[0].status.warnings[0].contains("text rebuild"));
}

async fn assert_samples(client: &Client) {
    let time_of = |minute: u8| HOUR_START_MS + i64::from(minute) * 60_000;
    let folded = (10..59).map(|minute| (time_of(minute), f64::from(minute) + 0.5));
    let expected: Vec<_> = folded.chain([(time_of(59), -1.5)]).collect();
    let weather = client.series("weather");
    let series = weather.query(Selection::named("temp")).await.unwrap();
    assert_eq!(series[0].samples, expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn all_layers_continue_from_stored_files() {
    let mut plan = Plan::new(env!("CARGO_BIN_EXE_calamus-fault"), SERVE);
    plan.nodes = 1;
    let mut cluster = Cluster::new(plan).unwrap();
    let unpacked = Command::new("tar")
        .args(["-xzf", ARCHIVE])
        .current_dir(cluster.home())
        .status();
    assert!(unpacked.unwrap().success());
    let node = cluster.node_mut(0);
    node.flags = vec![
        "--directory-was-moved".to_owned(),
        format!("--listen={}", node.address()),
    ];
    cluster.restart(0).unwrap();
    cluster.ready(0).await.unwrap();

    let client = cluster.client(Default::default()).await.unwrap();
    assert_indexes(&client).await;
    assert_samples(&client).await;
    assert_eq!(client.counters("seen").add("heron", 1).await.unwrap(), 3);
    let Lifetime::Remaining(left) = client.tree("rings").lifetime("7f3a").await.unwrap() else {
        panic!("the key has lost its lifetime");
    };
    assert!(left > Duration::from_secs(23 * 3600), "{left:?}");
    cluster.end().await.unwrap();
}
