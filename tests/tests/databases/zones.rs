//! Six nodes in three zones.

use calamus_tests::cluster::{Cluster, Setup};
use calamus_tests::wait::{LIMIT, until};
use serde_json::Value;

use super::{BINARY, get, put};

const DATABASES: usize = 30;
/// Neighbours share a zone, so the choice by name and load alone would crowd every database.
const ZONES: [&str; 6] = ["a", "a", "b", "b", "c", "c"];

async fn wait_for_verdict(cluster: &Cluster, survives: bool) {
    let what = format!("survives_zone_loss is {survives}");
    until(&what, LIMIT, async || {
        let output = cluster.run("cluster status --json").await;
        let status: Value = serde_json::from_slice(&output.stdout).ok()?;
        (status["health"]["survives_zone_loss"] == survives).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn thirty_databases_stay_writable_through_the_loss_of_each_zone() {
    let setup = Setup::new(BINARY).flag("--database-idle-s", 3);
    let mut cluster = Cluster::start_with(setup, |cluster| {
        while cluster.len() < ZONES.len() {
            cluster.add_node().unwrap();
        }
        for (node, zone) in ZONES.into_iter().enumerate() {
            let flags = &mut cluster.node_mut(node).flags;
            flags.extend(["--zone".to_owned(), zone.to_owned()]);
        }
    })
    .await;
    let names: Vec<String> = (0..DATABASES).map(|number| format!("db{number}")).collect();
    for name in &names {
        cluster.create(name).await;
    }

    for (zone, nodes) in [("a", [0, 1]), ("b", [2, 3]), ("c", [4, 5])] {
        wait_for_verdict(&cluster, true).await;
        for node in nodes {
            cluster.kill(node);
        }
        put(&cluster.client().await, zone).await;
        for name in &names {
            put(&cluster.client_of(name).await, zone).await;
        }
        wait_for_verdict(&cluster, false).await;
        for node in nodes {
            cluster.restart(node);
        }
    }
    wait_for_verdict(&cluster, true).await;
    for name in &names {
        assert_eq!(get(&cluster.client_of(name).await).await, "c");
    }
    cluster.close_with_databases().await;
}
