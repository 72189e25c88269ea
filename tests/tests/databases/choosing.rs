//! The ways by which a plain gRPC client chooses its database.

use calamus_proto::CLUSTER_METADATA;
use calamus_proto::etcd::etcdserverpb::{self as etcd, PutRequest};
use calamus_proto::v1::StatusRequest;
use calamus_proto::v1::cluster_client::ClusterClient;
use calamus_tests::cluster::{Cluster, Setup};
use tonic::{Code, Request};

use super::BINARY;

fn for_cluster<T>(id: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request
        .metadata_mut()
        .insert(CLUSTER_METADATA, id.parse().unwrap());
    request
}

#[tokio::test]
#[ignore = "long"]
async fn a_call_reaches_the_database_that_it_names_or_none() {
    let setup = Setup::new(BINARY).flag("--etcd-listen", "127.0.0.1:0");
    let cluster = Cluster::start(setup.steady()).await;
    let shop = cluster.create("shop").await;
    let unbound = cluster.nodes()[0].channel();
    let reached = async |channel, prefix: &str, id: &str| {
        let origin = format!("http://node{prefix}").parse().unwrap();
        let mut client = ClusterClient::with_origin(channel, origin);
        match client
            .status(for_cluster(id, StatusRequest::default()))
            .await
        {
            Ok(status) => Ok(status.into_inner().node.unwrap().cluster_id),
            Err(refusal) => Err(refusal.code()),
        }
    };
    let in_shop = Ok(shop.cluster_id.clone());
    let default = reached(unbound.clone(), "", "").await.unwrap();
    for (prefix, id, expected) in [
        ("/databases/shop", "", in_shop.clone()),
        ("", &shop.cluster_id, in_shop),
        ("/databases/default", "", Ok(default.clone())),
        ("/databases/shoe", "", Err(Code::NotFound)),
        ("/databases/", "", Err(Code::NotFound)),
        ("/databases/shop", &default, Err(Code::FailedPrecondition)),
    ] {
        assert_eq!(
            reached(unbound.clone(), prefix, id).await,
            expected,
            "{prefix} {id}"
        );
    }
    let contradiction = reached(cluster.channel_to(0, "shop"), "/databases/default", "").await;
    assert_eq!(contradiction, Err(Code::InvalidArgument));

    cluster
        .client()
        .await
        .drop_database("shop", None)
        .await
        .unwrap();
    let put = PutRequest {
        key: "k".into(),
        ..PutRequest::default()
    };
    let mut client = etcd::kv_client::KvClient::new(unbound);
    let refusal = client
        .put(for_cluster(&shop.cluster_id, put.clone()))
        .await
        .unwrap_err();
    assert!(refusal.message().contains(&shop.cluster_id), "{refusal}");
    let first = client.put(put).await.unwrap().into_inner();
    assert_eq!(
        first.header.unwrap().revision,
        2,
        "default has got no earlier write"
    );
    cluster.close_with_databases().await;
}
