//! `Backup.Stream` on a real node: the pages must match the data file, and the frames must match
//! the journal.

use std::collections::BTreeMap;

use bytes::Bytes;
use calamus_engine::replica::{CHAIN_START, Frame, FrameHeader, FrameKind};
use calamus_engine::tree::page::PAGE_BYTES;
use calamus_proto::MAX_MESSAGE_BYTES;
use calamus_proto::v1::backup_client::BackupClient;
use calamus_proto::v1::backup_stream_chunk::Chunk;
use calamus_proto::v1::{BackupStreamEnd, BackupStreamRequest};
use rustix::process::Signal;
use tonic::transport::Channel;
use tonic::{Code, Streaming};

use crate::common::{LIMIT, Node};

async fn client(node: &Node) -> BackupClient<Channel> {
    let client = BackupClient::connect(format!("http://{}", node.address))
        .await
        .expect("the node accepts connections");
    client.max_decoding_message_size(MAX_MESSAGE_BYTES)
}

/// Parses and verifies a received frame.
fn frame(bytes: &Bytes) -> Frame {
    let header = FrameHeader::parse(bytes).expect("a frame's header");
    let rest = bytes.slice(bytes.len() - header.payload_bytes()..);
    header.with_payload(rest).expect("a frame's payload")
}

/// The contents of a stream.
#[derive(Default)]
struct Received {
    pages: BTreeMap<u64, Bytes>,
    frames: Vec<Frame>,
    first_index: u64,
    end: Option<BackupStreamEnd>,
}

async fn all<S>(mut stream: Streaming<S>, chunk_of: impl Fn(S) -> Option<Chunk>) -> Received {
    let mut got = Received::default();
    while let Some(message) = stream.message().await.expect("the stream does not fail") {
        match chunk_of(message).expect("a chunk has a kind") {
            Chunk::Begin(begin) => got.first_index = begin.first_index,
            Chunk::Pages(pages) => {
                assert!(got.frames.is_empty(), "pages come first");
                for (number, page) in (pages.first..).zip(pages.bytes.chunks(PAGE_BYTES)) {
                    assert_eq!(
                        got.pages.insert(number, Bytes::copy_from_slice(page)),
                        None,
                        "page {number} twice"
                    );
                }
            }
            Chunk::PagesDone(done) => assert_eq!(done.pages, got.pages.len() as u64),
            Chunk::Frames(frames) => {
                assert_eq!(
                    frames.first_index,
                    got.first_index + got.frames.len() as u64,
                    "no frame is missing"
                );
                got.frames.extend(frames.frames.iter().map(frame));
            }
            Chunk::End(end) => got.end = Some(end),
        }
    }
    got
}

fn is_a_chain(frames: &[Frame]) -> bool {
    frames.windows(2).all(|two| two[1].follows(two[0].chain()))
}

#[tokio::test]
#[ignore = "long"]
async fn streamed_pages_and_frames_match_the_files() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("n1");
    let mut node = Node::bootstrap(&dir);
    for number in 0..30 {
        node.put(&format!("k{number}"), &"v".repeat(5_000));
    }
    let request = BackupStreamRequest {
        from_index: Some(0),
        ..BackupStreamRequest::default()
    };
    let stream = client(&node)
        .await
        .stream(request)
        .await
        .unwrap()
        .into_inner();
    let whole = all(stream, |message| message.chunk).await;
    assert!(
        whole.frames.len() > 30
            && whole.frames[0].follows(CHAIN_START)
            && is_a_chain(&whole.frames)
    );
    let last = whole.frames.last().unwrap();
    let end = whole.end.unwrap();
    assert_eq!(end.last.map(|at| at.index), Some(last.log_id().index.0));
    assert_eq!(end.chain, format!("{:016x}", last.chain()));
    // A clean shutdown checkpoints all writes to the data file. Later frames change no page.
    node.process.stop(Signal::TERM);
    let mut node = Node::start(&dir, &[]);
    let stream = client(&node)
        .await
        .stream(BackupStreamRequest::default())
        .await
        .unwrap()
        .into_inner();
    let got = all(stream, |message| message.chunk).await;
    assert_eq!(node.process.end(Signal::KILL).code(), None);
    let data = std::fs::read(dir.join("g1").join("data")).unwrap();
    let in_file: BTreeMap<u64, Bytes> = (0..)
        .zip(data.chunks(PAGE_BYTES))
        .filter(|(_, page)| page.iter().any(|byte| *byte != 0))
        .map(|(number, page)| (number, Bytes::copy_from_slice(page)))
        .collect();
    assert!(
        got.pages == in_file,
        "{} pages came, {} are there",
        got.pages.len(),
        in_file.len()
    );
    assert!(
        is_a_chain(&got.frames)
            && got
                .frames
                .iter()
                .all(|frame| frame.kind() != FrameKind::Record)
    );
    assert!(
        got.first_index > last.log_id().index.0,
        "the frames of the checkpoint are not needed"
    );
}

#[tokio::test]
async fn follow_streams_new_frames_and_requires_a_start_index() {
    let temp = tempfile::tempdir().unwrap();
    let node = Node::bootstrap(&temp.path().join("n1"));
    let mut client = client(&node).await;
    let follow = BackupStreamRequest {
        from_index: Some(0),
        follow: true,
        bytes_per_second: 0,
    };
    let mut stream = client.stream(follow).await.unwrap().into_inner();
    node.put("a", "a value that can be found");
    let limit = tokio::time::Instant::now() + LIMIT;
    let mut found = false;
    while !found {
        let message = tokio::time::timeout_at(limit, stream.message())
            .await
            .expect("a message arrives in time");
        if let Some(Chunk::Frames(frames)) = message.unwrap().expect("the stream stays open").chunk
        {
            let has = |bytes: &Bytes| bytes.windows(11).any(|window| window == b"a value tha");
            found = frames.frames.iter().any(has);
        }
    }
    drop(stream);
    let refused = client
        .stream(BackupStreamRequest {
            follow: true,
            ..BackupStreamRequest::default()
        })
        .await;
    let refused = refused.expect_err("pages cannot be followed");
    assert!(
        refused.code() == Code::InvalidArgument && refused.message().contains("from_index"),
        "{refused:?}"
    );
}
