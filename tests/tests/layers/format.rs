//! The first index raises an older format. Indexes and the format survive seeding, restores and
//! salvages, and `calamus check` proves them.
//! `tests/upgrade` tests what an older program does.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use calamus_client::{Client, IndexDefinition, IndexQuery};
use calamus_engine::Database;
use calamus_tests::acknowledged::Ledger;
use calamus_tests::cluster::{Cluster, Setup};
use calamus_tests::wait::LIMIT;
use rustix::process::Signal;
use serde_json::{Value, json};
use xxhash_rust::xxh3::xxh3_64;

use crate::layers::format_engine::{damage_leaf, stored_format};

const BINARY: &str = env!("CARGO_BIN_EXE_calamus-fault");
const INDEX: &str = r#"the index "by_colour" of the tree "birds""#;

/// Runs a command in the cluster's folder, and returns its output.
#[track_caller]
fn run(cluster: &Cluster, line: &str, exit_code: i32) -> String {
    let mut command = Command::new(BINARY);
    command.args(line.split(' ')).current_dir(cluster.home());
    let output = command.output().unwrap();
    assert_eq!(output.status.code(), Some(exit_code), "{line}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn by_colour() -> IndexDefinition {
    IndexDefinition::new().field("colour")
}

async fn put_grey(client: &Client, bird: &str) {
    client
        .tree("birds")
        .put(bird, r#"{"colour":"grey"}"#)
        .await
        .unwrap();
}

/// Starts a cluster with an index, which holds the heron.
async fn indexed_cluster(setup: Setup) -> Cluster {
    let cluster = Cluster::start(setup).await;
    let client = cluster.client().await;
    put_grey(&client, "heron").await;
    let index = client.tree("birds").index("by_colour");
    index.create_with_upgrade(by_colour()).await.unwrap();
    cluster
}

/// Ends a test: a new node gets the index of `n1` by seeding, and keeps it as the leader.
async fn assert_index_lives_on(mut cluster: Cluster) {
    cluster.restart(0);
    cluster.ready(0).await;
    for node in [1, 2] {
        cluster.wipe(node);
        cluster.rejoin(node, 0);
    }
    cluster.voters().await;
    cluster.lead(2).await;

    let client = cluster.client().await;
    let index = client.tree("birds").index("by_colour");
    index.wait_until_ready(LIMIT).await.unwrap();
    put_grey(&client, "crane").await;
    let found = index.query(IndexQuery::new().equal("grey")).await.unwrap();
    let keys: Vec<_> = found.into_iter().map(|entry| entry.key).collect();
    assert_eq!(keys, ["crane", "heron"]);

    cluster.lead(1).await;
    cluster.equal_states().await;
    cluster.terminate(2, Signal::USR1).await;
    assert_eq!(stored_format(cluster.directory(2)), 5);
    assert!(run(&cluster, "check n3", 0).contains(&format!("verified: {INDEX}")));
    cluster.restart(2);
    cluster.close(&Ledger::default()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn the_first_index_needs_consent_and_every_member_also_with_tls_and_users() {
    let setup = Setup::new(BINARY).environment("CALAMUS_MUTANTS", "release_0_1_2");
    let mut cluster = Cluster::start_with(setup, |cluster| cluster.secure().unwrap()).await;
    let birds = cluster.client().await.tree("birds");
    let index = birds.index("by_colour");
    let error = index.create(by_colour()).await.unwrap_err().to_string();
    assert!(error.contains("no way back"), "{error}");

    let learner = cluster.grow_learner(0).unwrap();
    cluster.ready(learner).await;
    let voter = cluster.follower().await;
    for node in [voter, learner] {
        cluster.terminate(node, Signal::USR1).await;
        assert_eq!(stored_format(cluster.directory(node)), 3);
        let error = index.create_with_upgrade(by_colour()).await.unwrap_err();
        let expected = format!("the member {} does not answer", cluster.name(node));
        assert!(error.to_string().contains(&expected), "{error}");
        cluster.restart(node);
        cluster.ready(node).await;
    }
    assert_eq!(birds.list_indexes().await.unwrap(), []);
    index.create_with_upgrade(by_colour()).await.unwrap();

    // The format stays without any index, so later ones need neither consent nor all members.
    assert!(index.drop().await.unwrap());
    cluster.equal_states().await;
    cluster.terminate(learner, Signal::USR1).await;
    assert_eq!(stored_format(cluster.directory(learner)), 4);
    index.create(by_colour()).await.unwrap();
    cluster.restart(learner);
    cluster.close(&Ledger::default()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_restore_and_new_members_keep_the_index() {
    let folder = tempfile::tempdir().unwrap();
    let backups = format!("file://{}/backups", folder.path().display());
    let config = folder.path().join("config.toml");
    std::fs::write(&config, format!("backup.targets.cold.url = {backups:?}")).unwrap();
    let mut cluster = indexed_cluster(Setup::new(BINARY).flag("--config", config.display())).await;
    cluster.equal_states().await;
    let address = cluster.address(0).to_owned();
    run(
        &cluster,
        &format!("backup full --target cold --node {address}"),
        0,
    );
    cluster.kill_all().await;
    cluster.wipe(0);
    run(
        &cluster,
        &format!("restore --from {backups} --to n1 --listen {address}"),
        0,
    );
    assert_index_lives_on(cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn an_index_is_built_again_after_a_salvage_has_lost_the_list_of_indexed_trees() {
    let mut cluster = indexed_cluster(Setup::new(BINARY)).await;
    cluster.equal_states().await;
    cluster.shut_down().await.unwrap();
    let embedded = Database::open(cluster.directory(2)).unwrap();
    let refusal = embedded.transact(|txn| txn.delete("birds", "heron"));
    assert!(refusal.unwrap_err().to_string().contains("has an index"));
    drop(embedded);

    std::fs::rename(cluster.directory(0), cluster.home().join("damaged")).unwrap();
    damage_leaf(&cluster.home().join("damaged"), "birds");
    let report = run(&cluster, "salvage damaged n1", 4);
    assert!(report.contains("LOST $indexed"), "{report}");
    assert!(report.contains("a node builds it again"), "{report}");
    let no_cluster = "0".repeat(32);
    run(
        &cluster,
        &format!("cluster recover --dir n1 --i-accept-loss {no_cluster}"),
        0,
    );
    let listen = format!("--listen={}", cluster.address(0));
    cluster.node_mut(0).flags.push(listen);
    assert_index_lives_on(cluster).await;
}

/// The hash of each file below a folder.
fn hashes(folder: &Path) -> BTreeMap<PathBuf, u64> {
    let mut found = BTreeMap::new();
    for entry in folder.read_dir().unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(hashes(&path));
        } else {
            let hash = xxh3_64(&std::fs::read(&path).unwrap());
            found.insert(path, hash);
        }
    }
    found
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn check_finds_a_skipped_hook_in_a_killed_node_and_changes_nothing() {
    let setup = Setup::new(BINARY)
        .steady()
        .environment("CALAMUS_MUTANTS", "index_hook_skipped");
    let mut cluster = indexed_cluster(setup).await;
    let client = cluster.client().await;
    client.tree("birds").delete("heron").await.unwrap();
    // This frame records that the delete is committed.
    put_grey(&client, "crane").await;
    cluster.settle().await.unwrap();
    cluster.kill_all().await;

    let before = hashes(cluster.directory(0));
    let text = run(&cluster, "check n1", 4);
    let fault = "surplus entries: 1; drop the index, and create it again";
    assert!(text.contains(&format!("FAULT {INDEX}: {fault}")), "{text}");
    assert!(text.contains("not disk damage"), "{text}");
    let report: Value = serde_json::from_str(&run(&cluster, "check n1 --json", 4)).unwrap();
    assert_eq!(report["clean"], false);
    assert_eq!(report["findings"], json!([]));
    assert_eq!(
        report["verified"],
        json!([{ "what": INDEX, "faults": [fault] }])
    );
    assert_eq!(hashes(cluster.directory(0)), before);
    cluster.abandon();
}
