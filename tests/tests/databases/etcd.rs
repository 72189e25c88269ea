//! etcd's API for named databases, chosen by port, server name and certificate.

use calamus_client::Credentials;
use calamus_harness::lazy_channel_with;
use calamus_proto::etcd::etcdserverpb::cluster_client::ClusterClient;
use calamus_proto::etcd::etcdserverpb::kv_client::KvClient;
use calamus_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use calamus_proto::etcd::etcdserverpb::{
    LeaseGrantRequest, MemberListRequest, PutRequest, RangeRequest,
};
use calamus_tests::cluster::{Cluster, Setup};
use calamus_tests::wait::{LIMIT, until};
use calamus_tls::pki::in_days;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::{BINARY, start};
use crate::databases::backups::configure;

/// Gives each node two addresses for named databases, which require a client certificate.
fn add_addresses(cluster: &mut Cluster) {
    let hosts = ["127.0.0.1", "localhost"].map(str::to_owned);
    let files = cluster
        .authority()
        .unwrap()
        .issue_node("front", &hosts, in_days(365))
        .unwrap();
    let config = configure(cluster.home(), "");
    for node in 0..cluster.len() {
        cluster.node_mut(node).flags.extend([
            "--etcd-databases-listen=127.0.0.1:0,127.0.0.1:0".to_owned(),
            format!("--cert-file={}/tls.crt", files.display()),
            format!("--key-file={}/tls.key", files.display()),
            format!("--trusted-ca-file={}/ca.crt", files.display()),
            format!("--config={}", config.display()),
        ]);
    }
}

/// The two ports of a node, from its log.
async fn ports_of(cluster: &Cluster, node: usize) -> Vec<u16> {
    let rest = until("the log names the ports", LIMIT, async || {
        let log = std::fs::read_to_string(cluster.nodes()[node].log()).unwrap();
        let (_, rest) = log.split_once("databases_at=")?;
        Some(rest.split_once('\n')?.0.to_owned())
    })
    .await;
    let addresses = rest.split_whitespace().next().unwrap().split(',');
    addresses
        .map(|address| address.rsplit_once(':').unwrap().1.parse().unwrap())
        .collect()
}

fn connect(caller: &Credentials, host: &str, port: u16) -> Channel {
    lazy_channel_with(caller.dialer(), &format!("{host}:{port}"), LIMIT).unwrap()
}

/// Returns the new revision.
async fn put(channel: &Channel, value: &'static str, lease: i64) -> Result<i64, Status> {
    let request = PutRequest {
        key: "k".into(),
        value: value.into(),
        lease,
        ..PutRequest::default()
    };
    let answer = KvClient::new(channel.clone()).put(request).await?;
    Ok(answer.into_inner().header.unwrap().revision)
}

async fn get(channel: &Channel) -> Result<Vec<u8>, Status> {
    let request = RangeRequest {
        key: "k".into(),
        ..RangeRequest::default()
    };
    let answer = KvClient::new(channel.clone()).range(request).await?;
    Ok(answer.into_inner().kvs[0].value.to_vec())
}

async fn client_urls(channel: &Channel) -> Vec<String> {
    let mut client = ClusterClient::new(channel.clone());
    let list = client
        .member_list(MemberListRequest::default())
        .await
        .unwrap();
    let members = list.into_inner().members.into_iter();
    members.flat_map(|member| member.client_ur_ls).collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn each_route_leads_to_its_own_keys_revisions_and_leases() {
    let mut cluster = Cluster::start_with(Setup::new(BINARY), add_addresses).await;
    let [guest, plane] = ["guest", "plane"].map(|name| cluster.certify_user(name).unwrap());
    // The second of these nodes has no copy.
    let near = ports_of(&cluster, 0).await;
    let far = ports_of(&cluster, 2).await;
    let by_port = format!("--etcd-port {},{}", near[0], far[0]);
    let ways = [
        ("ported", by_port.as_str(), &guest, "127.0.0.1", 0),
        (
            "named",
            "--etcd-server-name localhost",
            &guest,
            "localhost",
            1,
        ),
        (
            "certified",
            "--etcd-certificate plane",
            &plane,
            "127.0.0.1",
            1,
        ),
    ];
    for (name, route, caller, host, port) in ways {
        cluster
            .json(&format!("database create {name} --nodes n1,n2 {route}"))
            .await;
        cluster.settled(name).await;
        let through_other = connect(caller, host, far[port]);
        assert_eq!(put(&through_other, name, 0).await.unwrap(), 2, "{name}");
    }
    let direct = ways.map(|(_, _, caller, host, port)| connect(caller, host, near[port]));
    for (channel, (name, ..)) in direct.iter().zip(ways) {
        assert_eq!(get(channel).await.unwrap(), name.as_bytes());
    }
    let [ported, named, _] = &direct;

    let without_route = put(&connect(&guest, "127.0.0.1", near[1]), "lost", 0).await;
    assert_eq!(without_route.unwrap_err().code(), Code::NotFound);
    let two_routes = put(&connect(&plane, "127.0.0.1", near[0]), "lost", 0).await;
    assert_eq!(two_routes.unwrap_err().code(), Code::PermissionDenied);
    put(&cluster.nodes()[0].channel(), "lost", 0)
        .await
        .unwrap_err();

    let own_url = [format!("https://127.0.0.1:{}", near[0])];
    until("the routed port is the only URL", LIMIT, async || {
        (client_urls(ported).await == own_url).then_some(())
    })
    .await;
    assert!(client_urls(named).await.is_empty());

    cluster
        .json(&format!(
            "backup full --node {} --target cold --database ported",
            cluster.address(0)
        ))
        .await;
    let grant = LeaseGrantRequest { ttl: 600, id: 0 };
    let lease = LeaseClient::new(ported.clone())
        .lease_grant(grant)
        .await
        .unwrap()
        .into_inner()
        .id;
    let seen = put(ported, "later", lease).await.unwrap();
    assert_eq!(
        put(named, "lost", lease).await.unwrap_err().code(),
        Code::NotFound
    );

    cluster
        .json("restore --as past --target cold --database ported")
        .await;
    cluster
        .client()
        .await
        .drop_database("ported", None)
        .await
        .unwrap();
    cluster.json(&format!("database set past {by_port}")).await;
    cluster.equal_states().await;
    let restored = until("the route has moved", LIMIT, async || {
        get(ported).await.ok()
    })
    .await;
    assert_eq!(restored, b"ported");
    assert!(
        put(ported, "again", 0).await.unwrap() > seen + 1_000_000,
        "the revision jumps"
    );
    cluster.close_with_databases().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_database_closes_only_after_its_last_lease_has_ended() {
    let cluster = start(&[("--etcd-listen", "127.0.0.1:0"), ("--database-idle-s", "1")]).await;
    cluster.create("plane").await;
    let channel = cluster.channel_to(0, "plane");
    let mut leases = LeaseClient::new(channel.clone());
    let request = RangeRequest {
        key: "k".into(),
        ..RangeRequest::default()
    };
    let read = async || {
        let mut client = KvClient::new(channel.clone());
        client.range(request.clone()).await.ok()
    };

    // A stream keeps the database open until the lease does.
    let stream = until("the database is open", LIMIT, async || {
        let mut client = LeaseClient::new(cluster.channel_to(0, "plane"));
        let (sender, renewals) = futures::channel::mpsc::unbounded();
        let answers = client.lease_keep_alive(renewals).await.ok()?;
        Some((sender, answers))
    })
    .await;
    until("the database has a leader", LIMIT, &read).await;
    let granted = leases
        .lease_grant(LeaseGrantRequest { ttl: 8, id: 0 })
        .await
        .unwrap();
    put(&channel, "brief", granted.get_ref().id).await.unwrap();
    drop(stream);

    cluster.all_closed().await;
    let found = until("the database is open again", LIMIT, read).await;
    assert_eq!(found.get_ref().count, 0);
    cluster.close_with_databases().await;
}
