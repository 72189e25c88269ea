//! What one connection bears, and what a command says if it gets none.

use calamus_harness::{LIMIT, Wait};
use calamus_proto::v1::StatusRequest;
use calamus_proto::v1::cluster_client::ClusterClient;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use super::{form, plan};
use crate::common::{Node, channel, free_address, run, stderr};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const DATA: u8 = 0x0;
const HEADERS: u8 = 0x1;
const RST_STREAM: u8 = 0x3;
const SETTINGS: u8 = 0x4;
const GOAWAY: u8 = 0x7;
const END_STREAM: u8 = 0x1;
const END_HEADERS: u8 = 0x4;
const CANCEL: [u8; 4] = [0, 0, 0, 8];

/// Calls of both APIs that succeed with an empty message.
const PATHS: [&str; 2] = [
    "/etcdserverpb.Maintenance/Status",
    "/calamus.v1.Cluster/Status",
];

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [
        &(payload.len() as u32).to_be_bytes()[1..],
        &[kind, flags],
        &stream.to_be_bytes(),
        payload,
    ]
    .concat()
}

fn call(stream: u32, path: &str, authority: &str) -> Vec<u8> {
    let fields = [
        (":method", "POST"),
        (":scheme", "http"),
        (":path", path),
        (":authority", authority),
        ("content-type", "application/grpc"),
    ];
    let mut block = Vec::new();
    for (name, value) in fields {
        block.extend(
            [
                &[0, name.len() as u8],
                name.as_bytes(),
                &[value.len() as u8],
                value.as_bytes(),
            ]
            .concat(),
        );
    }
    [
        frame(HEADERS, END_HEADERS, stream, &block),
        frame(DATA, END_STREAM, stream, &[0; 5]),
    ]
    .concat()
}

async fn connect(address: &str) -> BufReader<TcpStream> {
    let mut socket = TcpStream::connect(address).await.unwrap();
    socket
        .write_all(&[PREFACE, &frame(SETTINGS, 0, 0, &[])].concat())
        .await
        .unwrap();
    BufReader::new(socket)
}

/// Reads until `stream` has a message. Panics if it or the connection ends first.
async fn expect_answer(socket: &mut BufReader<TcpStream>, stream: u32) {
    loop {
        let mut head = [0; 9];
        tokio::time::timeout(LIMIT, socket.read_exact(&mut head))
            .await
            .unwrap()
            .unwrap();
        let [high, middle, low, kind, flags, id @ ..] = head;
        let mut payload = vec![0; u32::from_be_bytes([0, high, middle, low]) as usize];
        socket.read_exact(&mut payload).await.unwrap();
        assert_ne!(kind, GOAWAY, "{}", payload.escape_ascii());
        if u32::from_be_bytes(id) == stream {
            assert!(
                kind != RST_STREAM && flags & END_STREAM == 0,
                "the call has failed"
            );
            if kind == DATA {
                return;
            }
        }
    }
}

#[tokio::test]
#[ignore = "long"]
async fn calls_that_are_cancelled_or_reset_end_no_connection() {
    let cluster = form(plan(1, &[])).await;
    for path in PATHS {
        let mut socket = connect(cluster.nodes()[0].address()).await;
        let mut streams = (1..).step_by(2);
        let mut bytes = Vec::new();
        for stream in streams.by_ref().take(1500) {
            bytes.extend(call(stream, "/calamus.v1.Kv/Get", "a:1"));
            bytes.extend(frame(RST_STREAM, 0, stream, &CANCEL));
        }
        // The server resets a call without a path.
        for stream in streams.by_ref().take(1500) {
            bytes.extend(call(stream, "", "a:1"));
        }
        let last = streams.next().unwrap();
        bytes.extend(call(last, path, "a:1"));
        socket.write_all(&bytes).await.unwrap();
        expect_answer(&mut socket, last).await;
    }
}

pub async fn each_call_may_have_any_authority(node: &Node) {
    for path in PATHS {
        let mut socket = connect(&node.address).await;
        let authorities = [
            "a:1",
            "#initially=[http://a:1;http://b:2]",
            "a:1,b:2",
            "",
            "a%2Cb",
            "a:1",
        ];
        for (stream, authority) in (1..).step_by(2).zip(authorities) {
            socket
                .write_all(&call(stream, path, authority))
                .await
                .unwrap();
            expect_answer(&mut socket, stream).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn at_the_limit_of_connections_commands_advise_to_close_some() {
    let temp = tempfile::tempdir().unwrap();
    let listen = free_address();
    let flags = [
        "--bootstrap",
        "--name",
        "n1",
        "--listen",
        &listen,
        "--client-connections",
        "2",
    ];
    let node = Node::start(&temp.path().join("n1"), &flags);
    let mut held = Vec::new();
    // At its start the node calls its own address, which takes a place for a moment.
    let wait = Wait::until("two connections are admitted");
    while held.len() < 2 {
        let mut client = ClusterClient::new(channel(&node.address));
        if client.status(StatusRequest::default()).await.is_ok() {
            held.push(client);
        } else {
            drop(client);
            wait.pause().await.unwrap();
        }
    }
    for command in [
        &["put", "t", "k", "v", "--timeout", "2"][..],
        &["cluster", "status"],
    ] {
        let said = stderr(&run(&[command, &["--endpoints", &node.address]].concat()));
        assert!(
            said.contains("raise the node's --client-connections"),
            "{said}"
        );
    }
}
