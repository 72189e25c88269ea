//! Replicas of a named database, and the stand-by, which covers none.

use std::path::Path;
use std::time::Duration;

use calamus_harness::compare::clean_and_equal;
use calamus_harness::process::clean_command;
use calamus_harness::{Node, lazy_channel_with, serve};
use calamus_proto::v1::change_role_request::Change;
use calamus_proto::v1::kv_client::KvClient;
use calamus_proto::v1::operation::Kind;
use calamus_proto::v1::replicas_client::ReplicasClient;
use calamus_proto::v1::sites_client::SitesClient;
use calamus_proto::v1::{ChangeRoleRequest, GatherRequest, GetRequest, Operation, Put, TxnRequest};
use calamus_relay::{Replica, ReplicaError, ReplicaOptions};
use calamus_tests::cluster::Cluster;
use calamus_tests::wait::{LIMIT, until};
use rustix::process::Signal;
use tonic::transport::Channel;

use super::{BINARY, start};
use crate::databases::backups::{configure, is_refused};

/// Starts a replica of `shop`, and waits until it has `value`.
async fn start_replica(
    cluster: &Cluster,
    replica: &mut Node,
    flags: &str,
    value: &str,
) -> KvClient<Channel> {
    let mut command = serve::command(clean_command(BINARY), serve::SERVE, replica.directory());
    command.args(flags.split_whitespace());
    command.arg("--config").arg(configure(cluster.home(), ""));
    replica.start(command).unwrap();

    let credentials = cluster.credentials().for_database("shop");
    let channel = lazy_channel_with(credentials.dialer(), replica.address(), LIMIT).unwrap();
    let mut client = KvClient::new(channel);
    let get = GetRequest {
        tree: "t".to_owned(),
        key: "k".into(),
        ..GetRequest::default()
    };
    let answer = until("the replica serves", LIMIT, async || {
        replica.check_running().unwrap();
        client.get(get.clone()).await.ok()
    })
    .await;
    assert_eq!(answer.into_inner().entry.unwrap().value, value);
    client
}

fn write_of(value: &'static str) -> TxnRequest {
    let put = Put {
        tree: "t".to_owned(),
        key: "k".into(),
        value: value.into(),
        tree_must_exist: false,
    };
    TxnRequest {
        operations: vec![Operation {
            kind: Some(Kind::Put(put)),
        }],
        ..TxnRequest::default()
    }
}

async fn embed(cluster: &Cluster, database: Option<&str>) -> Result<Replica, ReplicaError> {
    let mut options = ReplicaOptions::new("inside", cluster.addresses());
    options.database = database.map(str::to_owned);
    Replica::open(cluster.home().join("inside"), options).await
}

async fn an_embedded_replica_follows_until_it_is_revoked(cluster: &Cluster) {
    let replica = embed(cluster, Some("shop")).await.unwrap();
    let snapshot = replica.snapshot_within(Duration::ZERO).await.unwrap();
    let value = snapshot
        .tree("t")
        .unwrap()
        .get("k")
        .unwrap()
        .unwrap()
        .value
        .to_vec();
    assert_eq!(value.unwrap(), b"first");
    drop(snapshot);

    assert!(cluster.run("replica revoke inside").await.status.success());
    until(
        "a revocation in default ends its stream",
        LIMIT,
        async || replica.status().state.contains("revoked").then_some(()),
    )
    .await;
    replica.close().await.unwrap();
    assert!(matches!(
        embed(cluster, Some("default")).await,
        Err(ReplicaError::Invalid(_))
    ));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_replica_follows_one_database_and_passes_its_writes_on() {
    let mut cluster = start(&[]).await;
    let shop = cluster.create("shop").await;
    let client = cluster.client_of("shop").await;
    client.put("t", "k", "first").await.unwrap();
    an_embedded_replica_follows_until_it_is_revoked(&cluster).await;

    let mut replica = Node::new(cluster.home(), "r1").unwrap();
    let serve = format!("serve --dir {}", replica.directory().display());
    let first =
        serve::first_start_of_replica("r1", replica.address(), cluster.address(0)).join(" ");
    let first = format!("{first} --replica-database");
    is_refused(
        &cluster,
        &format!("{serve} {first} shop --standby"),
        "covers all databases",
    )
    .await;
    is_refused(
        &cluster,
        &format!("{serve} {first} shoe"),
        "there is no database",
    )
    .await;

    let mut through_replica =
        start_replica(&cluster, &mut replica, &format!("{first} shop"), "first").await;
    through_replica.txn(write_of("second")).await.unwrap();
    KvClient::new(replica.channel())
        .txn(write_of("lost"))
        .await
        .unwrap_err();
    assert_eq!(client.get("t", "k").await.unwrap().unwrap().value, "second");
    let in_default = cluster.client().await.get("t", "k").await.unwrap_err();
    assert!(in_default.to_string().contains("no_such_tree"));

    replica.terminate(Signal::TERM, LIMIT).await.unwrap();
    is_refused(
        &cluster,
        &format!("{serve} --replica-database other"),
        "\"shop\"",
    )
    .await;
    client.put("t", "k", "third").await.unwrap();
    start_replica(&cluster, &mut replica, "", "third").await;
    cluster
        .json(&format!(
            "backup full --node {} --target cold --database shop",
            replica.address()
        ))
        .await;
    assert!(
        cluster
            .home()
            .join(format!("cold/databases/shop.{}", shop.id))
            .is_dir()
    );
    replica.terminate(Signal::TERM, LIMIT).await.unwrap();

    let standby = cluster.add_standby("b1", 0).await.unwrap();
    let switch = format!(
        "standby switch --fewer-voters --to {}",
        cluster.address(standby)
    );
    let mut sites = SitesClient::new(cluster.nodes()[0].channel());
    for (nodes, why) in [(vec![], "has no node"), (vec!["b1".to_owned()], "no voter")] {
        let mut request = GatherRequest::default();
        request.nodes = nodes;
        let refusal = sites.gather(request).await.unwrap_err();
        assert!(refusal.message().contains(why), "{refusal}");
    }
    cluster
        .client()
        .await
        .drop_database("shop", None)
        .await
        .unwrap();
    is_refused(&cluster, &switch, "would stay behind").await;
    let mut stand_by = ChangeRoleRequest::default();
    stand_by.change = Some(Change::StandBy(true));
    let mut holder = ReplicasClient::new(cluster.nodes()[1].channel());
    let refusal = holder.change_role(stand_by).await.unwrap_err();
    assert!(
        refusal.message().contains("a copy of \"shop\""),
        "{refusal}"
    );

    cluster
        .client()
        .await
        .undrop_database("shop", None)
        .await
        .unwrap();
    cluster.converged(&shop).await;
    cluster.settle().await.unwrap();
    cluster.shut_down().await.unwrap();
    let mut copies = vec![replica.directory().to_owned()];
    copies.extend((0..3).map(|node| cluster.folder(node, &shop)));
    clean_and_equal(Path::new(BINARY), &copies).unwrap();
    clean_and_equal(Path::new(BINARY), &cluster.directories()).unwrap();

    // A restore replaces only the default database of a node.
    let home = cluster.home().display();
    let dir = cluster.directory(0).display();
    cluster
        .json(&format!(
            "restore --from {home}/cold --database shop --to {dir} --replace"
        ))
        .await;
    clean_and_equal(Path::new(BINARY), &copies[..2]).unwrap();
    cluster.abandon();
}
