//! Certificates that belong to one database: those of its own authority, and those that name it. All
//! databases here have a user of the same name, as kubeadm's control planes do.

use std::path::{Path, PathBuf};

use calamus_client::Credentials;
use calamus_harness::{LIMIT, lazy_channel_with};
use calamus_proto::etcd::etcdserverpb::kv_client::KvClient;
use calamus_proto::etcd::etcdserverpb::watch_client::WatchClient;
use calamus_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use calamus_proto::etcd::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use calamus_tls::pki::{Authority, in_days};
use futures::StreamExt;
use prost::Message;
use prost_types::FileDescriptorSet;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

use super::walk::{all_paths, error_of};
use super::{Secure, reason};
use crate::common::{free_address, run_ok, text};
use crate::etcd::put_request;

pub(super) const USER: &str = "kube-apiserver-etcd-client";

/// The authority of a control plane.
pub(super) struct Tenant {
    authority: Authority,
    pub ca_file: PathBuf,
    /// The directory of its client, which trusts the cluster's nodes.
    pub client: PathBuf,
}

impl Tenant {
    pub fn new(secure: &Secure, name: &str) -> Tenant {
        let dir = secure.cluster.home().join(format!("authority-{name}"));
        let authority = Authority::create(&dir, in_days(9)).unwrap();
        let client = authority.issue_user(USER, in_days(1)).unwrap();
        trust_nodes(secure, &client);
        Tenant {
            authority,
            ca_file: dir.join("ca.crt"),
            client,
        }
    }

    /// The flags of `database create` for this tenant.
    pub fn flags(&self) -> String {
        format!("--client-ca {} --admin {USER}", text(&self.ca_file))
    }

    pub fn credentials(&self) -> Credentials {
        Credentials::from_dir(&self.client).unwrap()
    }
}

fn trust_nodes(secure: &Secure, client: &Path) {
    std::fs::copy(secure.cluster.certs().join("ca.crt"), client.join("ca.crt")).unwrap();
}

fn at(address: &str, credentials: &Credentials) -> Channel {
    lazy_channel_with(credentials.dialer(), address, LIMIT).unwrap()
}

fn port_of(address: &str) -> &str {
    address.rsplit_once(':').unwrap().1
}

pub(super) async fn put(channel: Channel) -> Result<(), Status> {
    let request = put_request("/registry/secrets/db", "hunter2");
    KvClient::new(channel).put(request).await.map(drop)
}

/// Opens a watch on a quiet key.
pub(super) async fn watch(channel: Channel) -> Result<Streaming<WatchResponse>, Status> {
    let create = WatchCreateRequest {
        key: "quiet".into(),
        ..WatchCreateRequest::default()
    };
    let request = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    };
    let requests = futures::stream::iter([request]).chain(futures::stream::pending());
    let mut responses = WatchClient::new(channel)
        .watch(requests)
        .await?
        .into_inner();
    let first = responses.message().await?.expect("it is created");
    assert!(first.created && !first.canceled, "{first:?}");
    Ok(responses)
}

pub(super) async fn assert_ends(mut watch: Streaming<WatchResponse>) {
    let next = tokio::time::timeout(LIMIT, watch.message()).await;
    assert!(next.expect("the watch must end").is_err());
}

/// Calamus' calls and etcd's, except for the health checks, which need no identity.
pub(super) fn paths_of_both_apis() -> Vec<String> {
    let mut paths = all_paths();
    let of_etcd = FileDescriptorSet::decode(calamus_proto::etcd::FILE_DESCRIPTOR_SET).unwrap();
    for file in of_etcd.file {
        for service in &file.service {
            let prefix = format!("/{}.{}/", file.package(), service.name());
            paths.extend(service.method.iter().map(|one| prefix.clone() + one.name()));
        }
    }
    paths.retain(|path| !path.contains(".Health/"));
    paths
}

/// Makes every call on a connection of its own, because the node closes one with a bad certificate.
async fn assert_all_refused(what: &str, connect: impl Fn() -> Channel) {
    for path in paths_of_both_apis() {
        let error = error_of(connect(), None, &path, &[]).await;
        let error = error.unwrap_or_else(|| panic!("{what}: {path} has passed"));
        let is_refused = matches!(error.code(), Code::Unauthenticated | Code::PermissionDenied)
            && error.message().contains("certificate");
        let needs_id = path.contains(".Raft/") && reason(&error) == "invalid";
        let is_not_served = error.message().starts_with("this port serves only");
        assert!(
            is_refused || needs_id || is_not_served,
            "{what}: {path}: {error:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn every_call_refuses_the_certificates_of_another_database_at_every_port() {
    let addresses: [String; 4] = std::array::from_fn(|_| free_address());
    let [of_default, of_red, of_blue, of_green] = &addresses;
    let for_default = format!("--etcd-listen={of_default}");
    let for_named = format!("--etcd-databases-listen={of_red},{of_blue},{of_green}");
    let mut secure = Secure::start(1, &["--etcd", &for_default, &for_named]).await;
    let [red, blue] = ["red", "blue"].map(|name| Tenant::new(&secure, name));
    let create = |name: &str, address: &str, flags: &str| {
        let port = port_of(address);
        secure.says(
            "admin",
            &format!("database create {name} --etcd-port {port} {flags}"),
        )
    };
    let said = create("red", of_red, &red.flags());
    assert!(
        said.contains(&format!("etcd endpoints: https://{of_red}\n")),
        "{said}"
    );
    create("blue", of_blue, &blue.flags());
    let said = create("green", of_green, &format!("--admin {USER}"));
    assert!(said.contains("valid in `green` too"), "{said}");
    secure.says("admin", &format!("user add {USER} --role admin"));

    let certs = secure.cluster.certs();
    let everywhere = secure.cluster.certify_user(USER).unwrap();
    let said = run_ok(&["pki", "user", text(&certs), USER, "--database", "red"]);
    assert!(said.contains("of the database \"red\""), "{said}");
    run_ok(&["pki", "renew", text(&certs), &format!("{USER}@red")]);
    let named_red = Credentials::from_dir(certs.join(format!("{USER}@red"))).unwrap();
    let posing = red
        .authority
        .issue_node("n1", &["127.0.0.1".to_owned()], in_days(1));
    let posing = posing.unwrap();
    trust_nodes(&secure, &posing);
    let posing = Credentials::from_dir(posing).unwrap();

    put(at(of_red, &red.credentials())).await.unwrap();
    put(at(of_red, &named_red)).await.unwrap();
    put(at(of_blue, &blue.credentials())).await.unwrap();
    put(at(of_green, &everywhere)).await.unwrap();
    put(at(of_default, &everywhere)).await.unwrap();
    secure.says(text(&red.client), "put t k v --database red");
    // The mark of a node means nothing in a tenant's certificate.
    secure.refuses(
        text(&red.client.with_file_name("n1")),
        "put t k v --database red",
        "not a user",
    );

    let own = &secure.cluster.addresses()[0];
    let others = [
        ("default", of_default),
        ("blue", of_blue),
        ("green", of_green),
    ];
    for (who, credentials) in [
        ("red's", red.credentials()),
        ("named", named_red),
        ("posing", posing),
    ] {
        for (database, address) in others {
            let what = format!("{who} in {database}");
            assert_all_refused(&what, || at(address, &credentials)).await;
            let choosing = credentials.clone().for_database(database);
            assert_all_refused(&what, || at(own, &choosing)).await;
        }
    }

    // The same name is no operator once `default` has no such user.
    secure.says("admin", &format!("user remove {USER}"));
    let authority = secure.cluster.authority().unwrap();
    let replica = authority.issue_replica("r1", &[], in_days(1)).unwrap();
    let replica = Credentials::from_dir(replica).unwrap();
    for (who, credentials) in [
        ("a replica's", replica),
        ("the cluster's", everywhere),
        ("none", secure.anonymous()),
    ] {
        assert_all_refused(who, || at(of_red, &credentials)).await;
        let choosing = credentials.clone().for_database("red");
        assert_all_refused(who, || at(own, &choosing)).await;
    }
    secure.end().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn only_a_tenant_changes_its_authorities_and_each_node_follows() {
    let mut secure = Secure::start(2, &["--etcd"]).await;
    let [old, new] = ["old", "new"].map(|name| Tenant::new(&secure, name));
    secure.says(
        "admin",
        &format!("database create red --nodes n2 {}", old.flags()),
    );
    // The first node has no copy, so it forwards.
    let channel =
        |node, tenant: &Tenant| secure.channel(node, &tenant.credentials().for_database("red"));
    let mut old_watches = Vec::new();
    for node in 0..2 {
        put(channel(node, &old)).await.unwrap();
        put(channel(node, &new)).await.unwrap_err();
        old_watches.push(watch(channel(node, &old)).await.unwrap());
    }

    let trust = |file: &Path| format!("database trust red --client-ca {}", text(file));
    secure.refuses("admin", &trust(&new.ca_file), "an authority of its own");
    let of_cluster = secure.cluster.certs().join("ca.crt");
    secure.refuses(
        text(&old.client),
        &trust(&of_cluster),
        "valid in every database",
    );
    secure.refuses(
        text(&old.client),
        &trust(&old.client.join("tls.key")),
        "tls.key",
    );

    let both = secure.cluster.home().join("both.pem");
    let contents = [&old, &new].map(|one| std::fs::read_to_string(&one.ca_file).unwrap());
    std::fs::write(
        &both,
        format!("\u{feff}{}", contents.concat().replace('\n', "\r\n")),
    )
    .unwrap();
    let kept = channel(0, &old);
    put(kept.clone()).await.unwrap();
    secure.says(text(&old.client), &trust(&both));
    put(kept).await.unwrap();
    put(channel(0, &new)).await.unwrap();

    // The number of authorities stays the same.
    let next = Tenant::new(&secure, "next");
    let contents = [&new, &next].map(|one| std::fs::read_to_string(&one.ca_file).unwrap());
    std::fs::write(&both, contents.concat()).unwrap();
    secure.says(text(&new.client), &trust(&both));
    for (node, old_watch) in old_watches.into_iter().enumerate() {
        assert_ends(old_watch).await;
        put(channel(node, &old)).await.unwrap_err();
        put(channel(node, &new)).await.unwrap();
    }

    let said = secure.says("admin", &format!("database create blue {}", new.flags()));
    assert!(
        said.contains("another database trusts the authority"),
        "{said}"
    );
    // After a slow creation, the command takes its warning from such a look-up.
    let red = secure.admin.database_info("red").await.unwrap();
    let authorities = red.client_authorities.iter();
    let others: Vec<_> = authorities.map(|one| one.other_databases).collect();
    assert_eq!(others, [1, 0]);

    let without_admin = format!("database create green --client-ca {}", text(&old.ca_file));
    secure.refuses("admin", &without_admin, "--admin");
    secure.end().await;
}
