//! The client crate against real nodes: its examples, its API, and its compatibility with version
//! 0.1.0.

mod api;
#[allow(dead_code, reason = "the test calls `run`, not `main`")]
#[path = "../../../clients/rust/examples"]
mod examples {
    pub mod basics;
    pub mod mirror;
}
mod leases;
mod previous;
mod released;
mod released_paths;
mod values;

use std::collections::BTreeSet;

use calamus_tests::acknowledged::Ledger;
use calamus_tests::cluster::{Cluster, Setup};

async fn start() -> Cluster {
    Cluster::start(Setup::new(env!("CARGO_BIN_EXE_calamus-fault")).steady()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn the_examples_run() {
    let cluster = start().await;
    examples::basics::run(cluster.address(0)).await.unwrap();
    examples::mirror::run(cluster.address(2)).await.unwrap();
    cluster.close(&Ledger::default()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_program_for_the_released_api_runs() {
    let cluster = start().await;
    released::run(cluster.address(0)).await.unwrap();
    cluster.close(&Ledger::default()).await;
}

/// Every RPC, field and enum value of a protocol, qualified by its package and its enclosing
/// blocks.
fn declarations(proto: &str) -> BTreeSet<String> {
    let words = proto
        .lines()
        .flat_map(|line| line.split("//").next().unwrap().split_whitespace());
    let code = words.collect::<Vec<_>>().join(" ");
    let mut scope = Vec::new();
    let mut found = BTreeSet::new();
    for statement in code.split_inclusive(['{', '}', ';']).map(str::trim) {
        if statement.starts_with("package ") {
            scope = vec![statement];
        } else if statement.ends_with('{') {
            scope.push(statement);
        } else if statement == "}" {
            scope.pop();
        } else {
            found.insert(format!("{} {statement}", scope.join(" ")));
        }
    }
    found
}

#[test]
fn every_released_rpc_and_field_is_unchanged() {
    let released = declarations(include_str!("released_protocol.txt"));
    let current = declarations(concat!(
        include_str!("../../../proto/calamus/v1/kv.proto"),
        include_str!("../../../proto/calamus/v1/watch.proto"),
        include_str!("../../../proto/calamus/v1/cluster.proto"),
        include_str!("../../../proto/calamus/v1/backup.proto"),
        include_str!("../../../proto/calamus/raft/v1/raft.proto"),
    ));
    assert!(
        released.contains("package calamus.v1; message Guard { oneof condition { bool exists = 3;")
    );
    let lost: Vec<_> = released.difference(&current).collect();
    assert!(lost.is_empty(), "changed or removed: {lost:#?}");
}
