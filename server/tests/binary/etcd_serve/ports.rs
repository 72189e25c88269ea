//! The ways to a member: automatic TLS, Unix sockets, compressed calls and browsers.

use std::io::Write;

use bytes::Bytes;
use calamus_proto::etcd::etcdserverpb::cluster_client::ClusterClient;
use calamus_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use calamus_proto::etcd::etcdserverpb::{
    MemberAddRequest, WatchCreateRequest, WatchRequest, WatchResponse,
};
use calamus_tls::{Dialer, Files, Role, Tls};
use flate2::write::GzEncoder;
use http_body_util::{BodyExt, Full};
use hyper::{Request, Response};
use prost::Message;
use rustix::process::Signal;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};
use tonic::body::Body;
use tonic::client::GrpcService;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use super::{Bed, Identity, members_when, ready, voters};
use crate::common::{Node, channel, free_address, run_ok};
use crate::etcd::put_request;

/// Sends one request of HTTP/1.1 without a body, and returns the whole response.
async fn ask(mut stream: impl calamus_tls::Transport, line: &str, headers: &str) -> String {
    let request = format!("{line} HTTP/1.1\r\n{headers}\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

async fn call_compressed(
    identity: &Identity,
    method: &str,
    message: impl Message,
) -> Response<Body> {
    call_with(identity.channel(), method, gzip(message)).await
}

fn gzip(message: impl Message) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(&message.encode_to_vec()).unwrap();
    encoder.finish().unwrap()
}

/// Sends `content` as one compressed message.
async fn call_with(mut channel: Channel, method: &str, content: Vec<u8>) -> Response<Body> {
    let framed = [&[1][..], &(content.len() as u32).to_be_bytes(), &content].concat();
    let request = Request::post(format!("/etcdserverpb.{method}"))
        .header("content-type", "application/grpc")
        .header("grpc-encoding", "gzip")
        .body(Body::new(Full::new(Bytes::from(framed))))
        .unwrap();
    std::future::poll_fn(|cx| channel.poll_ready(cx))
        .await
        .unwrap();
    channel.call(request).await.unwrap()
}

#[tokio::test]
#[ignore = "long"]
async fn members_make_their_own_certificates_and_a_client_can_pin_one() {
    let bed = Bed::new();
    let (a, b) = (Identity::new("a"), Identity::new("b"));
    let spawn = |identity: &Identity| {
        let flags = [
            "--auto-tls",
            "--peer-auto-tls",
            &format!(
                "--initial-cluster=a=https://{},b=https://{}",
                a.peer, b.peer
            ),
            &format!("--listen-peer-urls=https://{}", identity.peer),
            &format!("--initial-advertise-peer-urls=https://{}", identity.peer),
            &format!("--listen-client-urls=https://{}", identity.client),
        ];
        bed.spawn(identity, &flags)
    };
    let mut members = [spawn(&a), spawn(&b)];
    members.iter_mut().for_each(ready);

    let pinning = |name: &str| {
        let files = Files::trusting(bed.path(name).join("fixtures/client/cert.pem"));
        Dialer::new(Tls::load(files, Role::Client).unwrap())
    };
    let endpoint = Endpoint::from_shared(format!("http://{}", a.client)).unwrap();
    voters(pinning("a").connect_lazy(endpoint.clone()), 2).await;
    assert!(pinning("b").connect(endpoint).await.is_err());
    members[0].wait_for_log("rejected connection on client endpoint");
}

#[tokio::test]
#[ignore = "long"]
async fn a_cluster_grows_over_unix_sockets_and_restarts_on_their_stale_files() {
    let bed = Bed::new();
    // The path of a socket must be short.
    let sockets = tempfile::tempdir_in("/tmp").unwrap();
    let path = |name: &str| sockets.path().join(name);
    let start = |name: &'static str, number: u8, flags: &[&str]| {
        let mut command = bed.command(&Identity::new(name), flags);
        command.current_dir(&sockets).args([
            format!("--listen-peer-urls=unix://localhost:{number}"),
            format!("--initial-advertise-peer-urls=unix://localhost:{number}"),
            format!("--listen-client-urls=unix://{}", path(name).display()),
            format!("--advertise-client-urls=unix://{name}"),
            format!("--listen-metrics-urls=unix:{name}.metrics"),
        ]);
        let mut process = bed.run(command);
        ready(&mut process);
        process
    };
    start("a", 1, &[]).end(Signal::KILL);
    assert!(path("a").exists());
    let _first = start("a", 1, &[]);

    let endpoint = Endpoint::from_shared(format!("unix://{}", path("a").display()));
    let channel = endpoint.unwrap().connect_lazy();
    let adding = |url: &str| MemberAddRequest {
        peer_ur_ls: vec![url.to_owned()],
        is_learner: true,
    };
    let mut cluster = ClusterClient::new(channel.clone());
    cluster
        .member_add(adding("http://localhost:2"))
        .await
        .unwrap_err();
    cluster
        .member_add(adding("unix://localhost:2"))
        .await
        .unwrap();
    let listed = "--initial-cluster=a=unix://localhost:1,b=unix://localhost:2";
    let mut second = start("b", 2, &[listed, "--initial-cluster-state=existing"]);
    members_when(channel, |members| {
        let mut published = members
            .iter()
            .filter(|one| one.client_ur_ls == ["unix://b"]);
        published.any(|one| one.peer_ur_ls == ["unix://localhost:2"])
    })
    .await;

    let metrics = UnixStream::connect(path("b.metrics")).await.unwrap();
    assert!(
        ask(metrics, "GET /metrics", "host: b")
            .await
            .contains("200 OK")
    );
    second.stop(Signal::TERM);
    assert!(!path("b").exists() && !path("localhost:2").exists());
}

#[tokio::test]
async fn compressed_calls_and_streams_are_served_within_the_limits_of_plain_ones() {
    let bed = Bed::new();
    let identity = Identity::new("a");
    let _member = bed.start(&identity, &["--max-request-bytes=200000"]);

    call_compressed(
        &identity,
        "KV/Put",
        put_request("fits", "v".repeat(150_000)),
    )
    .await;
    assert!(identity.has("fits").await);
    let refusal = call_compressed(&identity, "KV/Put", put_request("k", "v".repeat(250_000))).await;
    let status = Status::from_header_map(refusal.headers()).unwrap();
    assert!(status.message().contains("too large"), "{status}");

    let create = WatchCreateRequest {
        key: "k".into(),
        ..WatchCreateRequest::default()
    };
    let request = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    };
    let mut stream = call_compressed(&identity, "Watch/Watch", request).await;
    let first = stream.frame().await.unwrap().unwrap().into_data().unwrap();
    assert!(WatchResponse::decode(&first[5..]).unwrap().created);
}

#[tokio::test]
#[ignore = "long"]
async fn a_replica_passes_a_compressed_write_on_and_refuses_a_damaged_one_for_good() {
    let bed = Bed::new();
    let identity = Identity::new("a");
    let _member = bed.start(&identity, &[]);
    let flags = [
        "--name=r",
        "--listen=127.0.0.1:0",
        "--etcd",
        "--replica-of",
        &identity.peer,
    ];
    let replica = Node::start(&bed.path("r"), &flags);

    call_with(
        channel(&replica.address),
        "KV/Put",
        gzip(put_request("k", "v")),
    )
    .await;
    assert!(identity.has("k").await);
    let refusal = call_with(channel(&replica.address), "KV/Put", b"plain".to_vec()).await;
    let status = Status::from_header_map(refusal.headers()).unwrap();
    assert_eq!(status.code(), Code::InvalidArgument, "{status}");
}

#[tokio::test]
async fn the_lists_of_peer_urls_hosts_and_sites_hold() {
    let bed = Bed::new();
    let identity = Identity::new("a");
    let further = free_address();
    let peers = format!(
        "--listen-peer-urls=http://{further},{}",
        identity.peer_url()
    );
    let _member = bed.start(
        &identity,
        &[&peers, "--host-whitelist=db,::1", "--cors=https://app"],
    );
    run_ok(&["cluster", "status", "--endpoints", &further]);

    for (request, host, status) in [
        ("GET /metrics", "host: db", 200),
        ("GET /metrics", "host: other", 421),
        ("GET /livez", "host: other", 421),
    ] {
        let stream = TcpStream::connect(&identity.client).await.unwrap();
        let response = ask(stream, request, host).await;
        assert!(
            response.starts_with(&format!("HTTP/1.1 {status}")),
            "{response}"
        );
    }

    let allowed = "access-control-allow-origin: https://app";
    for (method, headers, status, expected) in [
        ("POST", "host: db:1", 200, "members"),
        ("POST", "host: [::1]:1", 200, "members"),
        ("POST", "host: other", 421, "--host-whitelist"),
        ("OPTIONS", "host: db\r\norigin: https://app", 200, allowed),
        ("POST", "host: db\r\norigin: https://app", 200, allowed),
        (
            "POST",
            "host: db\r\norigin: https://app.other",
            403,
            "web page",
        ),
        ("GET", "host: db\r\nupgrade: WebSocket", 501, "or use gRPC"),
    ] {
        let stream = TcpStream::connect(&identity.client).await.unwrap();
        let response = ask(
            stream,
            &format!("{method} /v3/cluster/member/list"),
            headers,
        )
        .await;
        let has_status = response.starts_with(&format!("HTTP/1.1 {status}"));
        assert!(
            has_status && response.contains(expected),
            "{headers}: {response}"
        );
    }
}
