//! etcd's TLS flags: who gets in at each port, and as whom. `tests/fixtures/certificates/create.sh`
//! made the files.

use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::Output;
use std::sync::Arc;

use calamus_harness::lazy_channel_with;
use calamus_proto::etcd::etcdserverpb::auth_client::AuthClient;
use calamus_proto::etcd::etcdserverpb::cluster_client::ClusterClient;
use calamus_proto::etcd::etcdserverpb::kv_client::KvClient;
use calamus_proto::etcd::etcdserverpb::{self as pb, Member};
use calamus_tls::rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned, crypto};
use calamus_tls::{Dialer, Duty, Files, Protocols, Role, Rules, Tls, Version, files};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::common::{
    LIMIT, Node, free_address, open_databases, run, run_ok, stderr, stdout, text, wait_for,
};
use crate::etcd::put_request;

/// The flags of kubeadm's manifest. A value that names a file of the fixtures stands for its path.
pub const CLIENT_FLAGS: &str =
    "--cert-file=server.crt --key-file=shared.key --trusted-ca-file=ca.crt --client-cert-auth=true";
pub const PEER_FLAGS: &str = "--peer-cert-file=peer.crt --peer-key-file=shared.key \
                              --peer-trusted-ca-file=ca.crt --peer-client-cert-auth=true";

fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/fixtures/certificates")
        .join(name)
}

/// Splits flags, and gives the fixtures their paths.
pub fn flags(line: &str) -> Vec<String> {
    let with_path = |flag: &str| match flag.split_once('=') {
        Some((name, value)) if fixture(value).is_file() => {
            format!("{name}={}", fixture(value).display())
        }
        _ => flag.to_owned(),
    };
    line.split_whitespace().map(with_path).collect()
}

pub fn words(flags: &[String]) -> Vec<&str> {
    flags.iter().map(String::as_str).collect()
}

/// Trusts the usual authority, and presents the certificate `holder` unless that is empty.
fn files_of(holder: &str) -> Files {
    let key = if holder == "p521" {
        "p521.key"
    } else {
        "shared.key"
    };
    let trusting = Files::trusting(fixture("ca.crt"));
    if holder.is_empty() {
        trusting
    } else {
        trusting.presenting(fixture(&format!("{holder}.crt")), fixture(key))
    }
}

pub(super) fn channel(address: &str, holder: &str) -> Channel {
    lazy_channel_with(
        &Dialer::new(Tls::load(files_of(holder), Role::Client).unwrap()),
        address,
        LIMIT,
    )
    .unwrap()
}

fn plain(address: &str) -> Channel {
    lazy_channel_with(&Dialer::default(), address, LIMIT).unwrap()
}

async fn put(channel: Channel) -> Result<(), Status> {
    KvClient::new(channel)
        .put(put_request("k", "secret"))
        .await
        .map(drop)
}

async fn members(channel: Channel) -> Result<Vec<Member>, Status> {
    let listed = ClusterClient::new(channel)
        .member_list(pb::MemberListRequest { linearizable: true })
        .await?;
    Ok(listed.into_inner().members)
}

/// Switches etcd's users on, with `root` as the only one.
async fn enable_auth(channel: Channel) {
    let mut auth = AuthClient::new(channel);
    let root = || "root".to_owned();
    auth.user_add(pb::AuthUserAddRequest {
        name: root(),
        password: root(),
        ..Default::default()
    })
    .await
    .unwrap();
    auth.user_grant_role(pb::AuthUserGrantRoleRequest {
        user: root(),
        role: root(),
    })
    .await
    .unwrap();
    auth.auth_enable(pb::AuthEnableRequest {}).await.unwrap();
}

/// A node with a port for etcd's clients.
struct Server {
    node: Node,
    clients: String,
    _temp: tempfile::TempDir,
}

impl Server {
    fn start(line: &str) -> Server {
        Server::start_as("n1", &format!("--bootstrap {line}"))
    }

    fn start_as(name: &str, line: &str) -> Server {
        let temp = tempfile::tempdir().unwrap();
        let clients = free_address();
        let line = format!(
            "--name={name} --listen={} --etcd-listen={clients} {line}",
            free_address()
        );
        Server {
            node: Node::start(&temp.path().join(name), &words(&flags(&line))),
            clients,
            _temp: temp,
        }
    }

    /// Runs a command at the node's own port.
    fn command(&self, line: &str) -> Output {
        run(&words(&flags(&format!(
            "{line} --endpoints={}",
            self.node.address
        ))))
    }

    fn command_as(&self, holder: &str, authority: &str, line: &str) -> Output {
        self.command(&format!(
            "{line} --tls-ca={authority}.crt --tls-cert={holder}.crt --tls-key=shared.key"
        ))
    }

    fn logs(&self, words: &str) {
        self.node.process.wait_for_log(words);
    }
}

#[track_caller]
fn assert_refused(output: &Output, words: &str) {
    assert!(
        !output.status.success() && stderr(output).contains(words),
        "{words}: {output:?}"
    );
}

#[tokio::test]
#[ignore = "long"]
async fn three_nodes_run_on_the_files_of_kubeadm_and_no_client_becomes_a_node() {
    let line = format!("{CLIENT_FLAGS} {PEER_FLAGS} --election-timeout-ms=1500");
    let first = Server::start(&line);
    let joining = format!("{line} --join={}", first.node.address);
    let others = [
        Server::start_as("n2", &joining),
        Server::start_as("n3", &joining),
    ];
    for server in others.iter().chain([&first]) {
        put(channel(&server.clients, "api")).await.unwrap();
    }
    let wait = calamus_harness::Wait::until("the URL is published");
    let listed = loop {
        let listed = members(channel(&first.clients, "api")).await.unwrap();
        let is_published = |one: &Member| one.name == "n1" && one.client_ur_ls != one.peer_ur_ls;
        if listed.iter().any(is_published) {
            break listed;
        }
        wait.pause().await.unwrap();
    };
    let own = listed.iter().find(|member| member.name == "n1").unwrap();
    assert_eq!(listed.len(), 3);
    assert_eq!(own.peer_ur_ls, [format!("https://{}", first.node.address)]);
    assert_eq!(own.client_ur_ls, [format!("https://{}", first.clients)]);

    // etcd tells a caller without a certificate nothing, not even the members.
    for address in [&first.clients, &first.node.address] {
        members(channel(address, "")).await.unwrap_err();
        members(plain(address)).await.unwrap_err();
    }
    first.logs("has presented no certificate");
    assert_refused(
        &first.command_as("far-peer", "ca", "cluster status"),
        "comes from 127.0.0.1",
    );

    enable_auth(channel(&first.clients, "api")).await;
    put(channel(&first.clients, "root")).await.unwrap();
    for holder in ["api", "peer", "server"] {
        assert_eq!(
            put(channel(&first.clients, holder))
                .await
                .unwrap_err()
                .code(),
            Code::PermissionDenied,
            "{holder}"
        );
    }
    for holder in ["api", "version-1"] {
        assert_refused(
            &first.command_as(holder, "ca", "get $etcd k"),
            "who is not a user",
        );
    }
    for holder in ["peer", "root"] {
        assert_eq!(
            stdout(&first.command_as(holder, "ca", "get $etcd k")).trim(),
            "secret",
            "{holder}"
        );
    }
}

#[tokio::test]
async fn the_certificates_that_etcd_takes_are_taken_and_each_refusal_is_logged() {
    let temp = tempfile::tempdir().unwrap();
    let list = temp.path().join("list");
    std::fs::copy(fixture("empty.crl"), &list).unwrap();
    let files = "--cert-file=p521.crt --key-file=p521.key --trusted-ca-file=bundle.crt";
    let server = Server::start(&format!("{files} --client-crl-file={}", list.display()));
    for holder in ["version-1", "ca-true", "p521", "below-p521", "chained"] {
        put(channel(&server.clients, holder)).await.expect(holder);
    }
    for (holder, why) in [
        ("forged-version-1", "is signed by"),
        ("forged-ca-true", "is signed by"),
        ("below-version-1", "depends on that of"),
        ("other-peer", "is signed by"),
    ] {
        put(channel(&server.clients, holder))
            .await
            .expect_err(holder);
        server.logs(&format!(
            "the certificate of the user \\\"{holder}\\\" {why}"
        ));
    }

    let open = channel(&server.clients, "revoked");
    put(open.clone()).await.unwrap();
    std::fs::copy(fixture("revoked.crl"), &list).unwrap();
    server.logs("ending a connection");
    // The node logs before it cuts.
    let wait = calamus_harness::Wait::until("the connection is cut");
    while put(open.clone()).await.is_ok() {
        wait.pause().await.unwrap();
    }
    put(open).await.unwrap_err();
    server.logs("is on the revocation list");
    put(channel(&server.clients, "api")).await.unwrap();
}

#[tokio::test]
async fn with_two_authorities_neither_port_takes_the_other_ones_certificates() {
    let peers = "--peer-cert-file=other-peer.crt --peer-key-file=shared.key \
         --peer-trusted-ca-file=peers-ca.crt --peer-client-cert-file=other-caller.crt \
         --peer-client-key-file=shared.key --peer-cert-allowed-cn=other-peer,other-caller \
         --election-timeout-ms=1500";
    let first = Server::start(&format!("{CLIENT_FLAGS} {peers}"));
    let second = Server::start_as(
        "n2",
        &format!("{CLIENT_FLAGS} {peers} --join={}", first.node.address),
    );
    put(channel(&second.clients, "api")).await.unwrap();
    put(channel(&first.clients, "other-peer"))
        .await
        .unwrap_err();
    assert_refused(
        &first.command_as("peer", "peers-ca", "cluster status"),
        "not a trusted authority",
    );
    assert!(
        first
            .command_as("other-peer", "peers-ca", "put t k v")
            .status
            .success()
    );
}

#[tokio::test]
async fn lists_of_names_keep_other_certificates_of_the_authority_out() {
    let lists = "--peer-cert-allowed-cn=peer --client-cert-allowed-hostname=127.0.0.9";
    let server = Server::start(&format!("{CLIENT_FLAGS} {PEER_FLAGS} {lists}"));
    put(channel(&server.clients, "far-peer")).await.unwrap();
    put(channel(&server.clients, "server")).await.unwrap_err();
    server.logs("none of the allowed hosts");
    assert_refused(
        &server.command_as("server", "ca", "cluster status"),
        "none of the allowed common names",
    );
    assert!(
        server
            .command_as("peer", "ca", "put t k v")
            .status
            .success()
    );
}

#[tokio::test]
async fn with_tls_for_clients_only_the_own_port_hides_their_keys() {
    let server =
        Server::start("--cert-file=server.crt --key-file=shared.key --tls-min-version=TLS1.3");
    put(channel(&server.clients, "")).await.unwrap();
    let listed = members(channel(&server.clients, "")).await.unwrap();
    assert_eq!(
        listed[0].peer_ur_ls,
        [format!("http://{}", server.node.address)]
    );
    put(plain(&server.clients)).await.unwrap_err();
    assert_eq!(
        put(plain(&server.node.address)).await.unwrap_err().code(),
        Code::PermissionDenied
    );
    for line in [
        "get $etcd k",
        "scan $etcd",
        "watch $etcd",
        "watch --all --system",
    ] {
        assert_refused(
            &server.command(line),
            "only at the addresses of --etcd-listen",
        );
    }
    for line in ["put t k v", "get t k", "cluster status"] {
        assert!(server.command(line).status.success(), "{line}");
    }

    let mut rules = Rules::default();
    rules.protocols = Protocols::new(Version::Tls12, Version::Tls12, &[]).unwrap();
    let old = Dialer::new(Tls::load_for(files_of(""), Duty::Client, rules).unwrap());
    put(lazy_channel_with(&old, &server.clients, LIMIT).unwrap())
        .await
        .unwrap_err();
    server.logs("shares no version");

    // Without --client-cert-auth, a certificate names no user.
    enable_auth(channel(&server.clients, "")).await;
    assert!(
        put(channel(&server.clients, "root"))
            .await
            .unwrap_err()
            .message()
            .contains("user name is empty")
    );
}

#[tokio::test]
async fn with_tls_for_peers_only_clients_need_none() {
    let server = Server::start(PEER_FLAGS);
    put(plain(&server.clients)).await.unwrap();
    put(channel(&server.clients, "api")).await.unwrap_err();
    server.logs("this port has no certificate");
    assert_refused(&server.command("cluster status"), "requires TLS");
    enable_auth(plain(&server.clients)).await;
    assert!(
        put(plain(&server.clients))
            .await
            .unwrap_err()
            .message()
            .contains("user name is empty")
    );
}

/// Sends a GET, and returns what arrives until the connection ends.
fn get(mut connection: impl Read + Write, path: &str) -> String {
    let mut answer = Vec::new();
    let _ = write!(
        connection,
        "GET {path} HTTP/1.1\r\nhost: 127.0.0.1\r\nconnection: close\r\n\r\n"
    );
    let _ = connection.read_to_end(&mut answer);
    String::from_utf8_lossy(&answer).into_owned()
}

/// As [`get`] with TLS. Like curl, it would prefer HTTP/2.
fn get_with_tls(address: &str, path: &str) -> String {
    let authority = files::read(&fixture("ca.crt")).unwrap();
    let mut roots = RootCertStore::empty();
    roots
        .add(
            files::certificates(&fixture("ca.crt"), &authority)
                .unwrap()
                .remove(0)
                .0,
        )
        .unwrap();
    #[expect(deprecated, reason = "`ring` has no post-quantum key exchange")]
    let provider = crypto::ring::default_provider();
    let builder = ClientConfig::builder_with_provider(Arc::new(provider));
    let mut config = builder
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    let connection =
        ClientConnection::new(Arc::new(config), "127.0.0.1".try_into().unwrap()).unwrap();
    let mut stream = StreamOwned::new(connection, std::net::TcpStream::connect(address).unwrap());
    let answer = get(&mut stream, path);
    assert_eq!(stream.conn.alpn_protocol(), Some(&b"http/1.1"[..]));
    answer
}

#[tokio::test]
async fn each_address_of_a_list_has_its_own_scheme() {
    let temp = tempfile::tempdir().unwrap();
    let [own, secure, open, both, probes, metrics] = std::array::from_fn(|_| free_address());
    let line = format!(
        "--name=n1 --bootstrap --listen={own} --cert-file=server.crt --key-file=shared.key \
         --etcd-listen=https://{secure},http://{open},http://{both},https://{both} \
         --etcd-advertise={secure},{open} --metrics-listen=http://{probes},https://{metrics}"
    );
    let _node = Node::start(&temp.path().join("n1"), &words(&flags(&line)));
    for working in [
        channel(&secure, ""),
        plain(&open),
        channel(&both, ""),
        plain(&both),
    ] {
        put(working).await.unwrap();
    }
    put(plain(&secure)).await.unwrap_err();
    let wait = calamus_harness::Wait::until("the URLs are published");
    let expected = [format!("https://{secure}"), format!("http://{open}")];
    while members(plain(&open)).await.unwrap()[0].client_ur_ls != expected {
        wait.pause().await.unwrap();
    }
    let connect = |address: &str| std::net::TcpStream::connect(address).unwrap();
    assert!(get(connect(&probes), "/livez").starts_with("HTTP/1.1 200"));
    assert!(get(connect(&secure), "/version").starts_with("HTTP/1.1 403"));
    assert!(!get(connect(&metrics), "/livez").contains("HTTP/1.1 200"));
    wait_for("metrics with TLS", || {
        get_with_tls(&metrics, "/metrics")
            .contains("calamus_")
            .then_some(())
    });
}

#[test]
fn flags_that_would_protect_nothing_are_refused() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("n1");
    let own = "--cert-file=server.crt --key-file=shared.key";
    for (line, why) in [
        (
            "--etcd-listen=https://127.0.0.1:0".to_owned(),
            "has no certificate",
        ),
        (
            "--metrics-listen=https://127.0.0.1:0".to_owned(),
            "has no certificate",
        ),
        ("--cert-file=server.crt".to_owned(), "come together"),
        ("--trusted-ca-file=ca.crt".to_owned(), "needs --cert-file"),
        (
            "--peer-client-cert-auth".to_owned(),
            "needs --peer-cert-file",
        ),
        (format!("{own} --etcd"), "which is not set"),
        (
            format!("{own} --client-cert-auth"),
            "needs --trusted-ca-file",
        ),
        (
            format!("{own} --client-crl-file=empty.crl"),
            "needs --trusted-ca-file",
        ),
        (
            format!("{CLIENT_FLAGS} --client-crl-file=ca.crt"),
            "no complete revocation list",
        ),
        (format!("{PEER_FLAGS} --tls-ca=ca.crt"), "omit one of them"),
        ("--cipher-suites=AES".to_owned(), "no cipher suite"),
    ] {
        let line = format!(
            "serve --dir={} --name=n1 --listen=127.0.0.1:0 --bootstrap {line}",
            dir.display()
        );
        assert_refused(&run(&words(&flags(&line))), why);
        assert!(!dir.exists(), "{line}");
    }
}

#[test]
fn pki_issues_from_authorities_with_keys_in_pkcs_1_and_sec1() {
    for name in ["ca", "peers-ca"] {
        let temp = tempfile::tempdir().unwrap();
        for ending in ["crt", "key"] {
            std::fs::copy(
                fixture(&format!("{name}.{ending}")),
                temp.path().join(format!("ca.{ending}")),
            )
            .unwrap();
        }
        run_ok(&[
            "pki",
            "node",
            text(temp.path()),
            "n1",
            "--host",
            "127.0.0.1",
        ]);
        // A node checks its own chain.
        Tls::load(Files::in_dir(temp.path().join("n1")), Role::Node).expect(name);
    }
}

#[tokio::test]
async fn a_certificate_without_a_name_must_sign_in_and_an_unknown_name_has_no_rights() {
    let server = Server::start(CLIENT_FLAGS);
    let nameless = channel(&server.clients, "nameless");
    enable_auth(nameless.clone()).await;
    let refusal = put(nameless.clone()).await.unwrap_err();
    assert_eq!(refusal.message(), "etcdserver: user name is empty");
    let mut kv = KvClient::new(nameless.clone());
    let mut txn = pb::TxnRequest::default();
    kv.txn(txn.clone()).await.expect("it names no key");
    txn.compare.push(pb::Compare {
        key: "k".into(),
        ..Default::default()
    });
    let refusal = kv.txn(txn).await.unwrap_err();
    assert_eq!(refusal.message(), "etcdserver: user name is empty");
    members(nameless.clone()).await.unwrap_err();
    let mut auth = AuthClient::new(nameless);
    let status = auth.auth_status(pb::AuthStatusRequest {}).await;
    assert!(status.expect("it needs no user").into_inner().enabled);

    let unknown = channel(&server.clients, "api");
    members(unknown.clone()).await.unwrap();
    let refusal = put(unknown.clone()).await.unwrap_err();
    assert_eq!(refusal.code(), Code::PermissionDenied);
    let mut auth = AuthClient::new(unknown.clone());
    auth.auth_status(pb::AuthStatusRequest {}).await.unwrap();
    let mut kv = KvClient::new(unknown);
    let compaction = pb::CompactionRequest {
        revision: 1,
        physical: false,
    };
    let refusal = kv.compact(compaction).await.unwrap_err();
    assert_eq!(refusal.message(), "etcdserver: user name not found");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn an_anonymous_client_does_not_open_a_database_that_has_users() {
    let tenants = free_address();
    let server = Server::start(&format!(
        "--cert-file=server.crt --key-file=shared.key --database-idle-s=1 \
         --etcd-databases-listen=https://{tenants}"
    ));
    let (_, port) = tenants.rsplit_once(':').unwrap();
    let own = &server.node.address;
    run_ok(&[
        "database",
        "create",
        "shop",
        "--etcd-port",
        port,
        "--endpoints",
        own,
    ]);
    put(channel(&tenants, "")).await.unwrap();
    enable_auth(channel(&tenants, "")).await;
    let is_closed = || open_databases(&server.node).is_empty();
    wait_for("the database closes", || is_closed().then_some(()));

    let refusal = put(channel(&tenants, "")).await.unwrap_err();
    assert_eq!(refusal.message(), "etcdserver: user name is empty");
    assert!(is_closed());
}
