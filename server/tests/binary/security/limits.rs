//! A client at its limits is refused and told why, and other clients go on.

use bytes::Bytes;
use calamus_client::Txn;
use calamus_harness::{LIMIT, Wait};
use calamus_proto::MAX_MESSAGE_BYTES;
use calamus_proto::v1::kv_client::KvClient;
use calamus_proto::v1::{GetRequest, StreamCall, TxnStreamRequest, stream_answer, stream_call};
use futures::{StreamExt, stream};
use http_body::Frame;
use http_body_util::StreamBody;
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::transport::Channel;

use super::{Secure, reason, role};

fn get(key: &'static str) -> GetRequest {
    GetRequest {
        tree: "t".into(),
        key: key.into(),
        ..GetRequest::default()
    }
}

/// Starts a call with this start of its body. With `stalls`, the body never ends.
async fn begin(
    mut channel: Channel,
    path: &str,
    bytes: Vec<u8>,
    stalls: bool,
) -> tonic::transport::channel::ResponseFuture {
    let body = stream::iter([Ok::<_, !>(Frame::data(Bytes::from(bytes)))])
        .chain(stream::pending().take(stalls.into()));
    let request = http::Request::post(path).header("content-type", "application/grpc");
    std::future::poll_fn(|cx| channel.poll_ready(cx))
        .await
        .unwrap();
    channel.call(request.body(Body::new(StreamBody::new(body))).unwrap())
}

/// Waits until a get is refused with these words, or with `None` until one succeeds.
async fn until(channel: &Channel, words: Option<&str>) {
    let wait = Wait::until(format!("a get gives {words:?}"));
    loop {
        match (KvClient::new(channel.clone()).get(get("k")).await, words) {
            (Ok(_), None) => return,
            (Err(status), Some(words)) if status.message().contains(words) => {
                return assert_eq!(reason(&status), "client_limit");
            }
            _ => wait.pause().await.unwrap(),
        }
    }
}

#[tokio::test]
#[ignore = "long"]
async fn calls_streams_and_bytes_are_limited_for_each_user() {
    let mut secure = Secure::start(
        1,
        &[
            "--client-calls",
            "32",
            "--client-streams",
            "4",
            "--client-mib",
            "2",
        ],
    )
    .await;
    let credentials = secure.add(role("greedy", Some("t"), &[])).await;
    let greedy = secure.channel(0, &credentials);
    let others_go_on = async || {
        assert_eq!(
            secure.admin.tree("t").put("k", "v").await.unwrap().attempts,
            1
        )
    };

    let stall = || begin(greedy.clone(), "/calamus.v1.Kv/Txn", vec![0], true);
    let mut stalled = futures::future::join_all(std::iter::repeat_with(stall).take(40)).await;
    // A get that overtook them would take one of the places, and then leave it free.
    tokio::time::timeout(LIMIT, futures::future::select_all(stalled.iter_mut()))
        .await
        .map(drop)
        .expect("a call beyond the limit is refused");
    until(&greedy, Some("32 calls in flight")).await;
    others_go_on().await;
    drop((stalled, greedy));
    let greedy = secure.channel(0, &credentials);
    until(&greedy, None).await;

    let open = async || {
        KvClient::new(greedy.clone())
            .txn_stream(stream::pending::<TxnStreamRequest>())
            .await
    };
    let _open = futures::future::try_join_all([open(), open(), open(), open()])
        .await
        .unwrap();
    assert!(
        open()
            .await
            .unwrap_err()
            .message()
            .contains("4 open streams")
    );

    let large = Txn::new()
        .put("t", "large", vec![7; 3 << 20])
        .request()
        .clone();
    let refused = KvClient::new(greedy.clone()).txn(large).await.unwrap_err();
    assert!(
        reason(&refused) == "client_limit" && refused.message().contains("2 MiB of unanswered"),
        "{refused:?}"
    );
    // A stream gives its bytes back as it answers.
    let streaming = secure.admin.streaming();
    for _ in 0..8 {
        assert_eq!(
            streaming
                .tree("t")
                .put("large", vec![7; 1 << 20])
                .await
                .unwrap()
                .attempts,
            1
        );
    }

    // A stream refuses the call, and stays open.
    let large = Some(stream_call::Request::Txn(
        Txn::new()
            .put("t", "larger", vec![7; 3 << 20])
            .request()
            .clone(),
    ));
    let small = Some(stream_call::Request::Get(get("k")));
    let (sender, calls) = futures::channel::mpsc::unbounded();
    let mut answers = KvClient::new(secure.cluster.nodes()[0].channel())
        .txn_stream(calls)
        .await
        .unwrap()
        .into_inner();
    for (request, is_refused) in [(large, true), (small, false)] {
        sender
            .unbounded_send(TxnStreamRequest {
                calls: vec![StreamCall { number: 1, request }],
            })
            .unwrap();
        let answer = answers
            .message()
            .await
            .unwrap()
            .unwrap()
            .answers
            .remove(0)
            .result;
        assert_eq!(
            matches!(answer, Some(stream_answer::Result::Error(_))),
            is_refused,
            "{answer:?}"
        );
    }
    secure.end().await;
}

/// Larger answers wait for their memory instead: see `memory.rs`.
#[tokio::test]
#[ignore = "long"]
async fn a_user_who_leaves_many_small_answers_unread_is_refused() {
    let mut secure = Secure::start(1, &["--client-mib", "1"]).await;
    let credentials = secure.add(role("greedy", Some("t"), &[])).await;
    let greedy = secure.channel(0, &credentials);
    let others_go_on = async || {
        assert_eq!(
            secure.admin.tree("t").put("k", "v").await.unwrap().attempts,
            1
        )
    };

    // The unread answers have a connection of their own. The node may close it once they are too
    // many.
    secure
        .admin
        .tree("t")
        .put("medium", vec![7; 64 << 10])
        .await
        .unwrap();
    let deaf = secure.channel(0, &credentials);
    let message = get("medium").encode_to_vec();
    let mut unread = Vec::new();
    let frame = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
    let mut kv = KvClient::new(greedy.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES);
    let refused = loop {
        unread.push(
            begin(deaf.clone(), "/calamus.v1.Kv/Get", frame.clone(), false)
                .await
                .await,
        );
        assert!(unread.len() < 1024, "unread answers are not limited");
        if let Err(status) = kv.get(get("k")).await {
            break status;
        }
    };
    assert!(refused.message().contains("not read 4 MiB"), "{refused:?}");
    others_go_on().await;
    drop((unread, deaf));
    until(&greedy, None).await;
    secure.end().await;
}

#[tokio::test]
#[ignore = "long"]
async fn connections_are_limited_by_address_and_a_stalled_handshake_is_closed() {
    let mut secure =
        Secure::start(1, &["--client-connections", "12", "--handshake-ms", "3000"]).await;
    let address = secure.cluster.addresses().remove(0);
    let mut stalled = Vec::new();
    for start in [&b""[..], b"\x16\x03", b"PRI * HT"] {
        stalled.push(TcpStream::connect(&address).await.unwrap());
        stalled.last_mut().unwrap().write_all(start).await.unwrap();
    }
    for mut socket in stalled {
        let closed = tokio::time::timeout(LIMIT, socket.read_to_end(&mut Vec::new()))
            .await
            .map(drop);
        closed.expect("the node closes the connection");
    }
    let credentials = secure.cluster.credentials();
    let mut open = Vec::new();
    let refused = loop {
        open.push(secure.channel(0, &credentials));
        if let Err(status) = KvClient::new(open.last().unwrap().clone())
            .get(get("k"))
            .await
        {
            break status;
        }
        assert!(open.len() <= 12);
    };
    assert!(
        reason(&refused) == "client_limit" && refused.message().contains("12 connections"),
        "{refused:?}"
    );
    assert_eq!(
        secure.admin.tree("t").put("k", "v").await.unwrap().attempts,
        1,
        "open connections go on"
    );
    open.truncate(1);
    until(&secure.channel(0, &credentials), None).await;
    secure.end().await;
}
