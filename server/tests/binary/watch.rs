//! Watches of a real node, by the command line and by gRPC.

use std::collections::HashSet;
use std::path::Path;

use calamus_client::{Op, Position, Txn, WatchEvent, WatchFrom, WatchOptions};
use calamus_proto::MAX_MESSAGE_BYTES;
use calamus_proto::v1::watch_batches_response::Content;
use calamus_proto::v1::watch_client::WatchClient;
use calamus_proto::v1::watch_request::Start;
use calamus_proto::v1::watch_response::Event;
use calamus_proto::v1::{
    WatchBatchesRequest, WatchNow, WatchOldest, WatchPosition, WatchRequest, WatchResponse,
    watch_change::Kind, watch_end,
};
use rustix::process::Signal;
use serde_json::Value;
use tonic::{Code, Streaming};

use crate::common::{BackupBed, LIMIT, Node, Process, client, run, run_ok, stderr, wait_for};

fn put(node: &Node, tree: &str, key: &str, value: &str) {
    run_ok(&["put", tree, key, value, "--endpoints", &node.address]);
}

/// Runs `calamus watch --json` and parses its output.
fn watched(node: &Node, arguments: &[&str]) -> Vec<Value> {
    let output = run(&[
        &["watch"],
        arguments,
        &["--json", "--endpoints", &node.address],
    ]
    .concat());
    assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
    let text = String::from_utf8(output.stdout).expect("JSON is UTF-8");
    text.lines()
        .map(|line| serde_json::from_str(line).expect("one document a line"))
        .collect()
}

fn values(lines: &[Value]) -> Vec<&str> {
    let changes = lines
        .iter()
        .flat_map(|line| line["changes"].as_array().expect("a list"));
    changes
        .filter_map(|change| change["value"].as_str())
        .collect()
}

async fn open(
    node: &Node,
    request: WatchRequest,
) -> Result<Streaming<WatchResponse>, tonic::Status> {
    let client = WatchClient::connect(format!("http://{}", node.address))
        .await
        .expect("the node accepts connections");
    Ok(client
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .watch(request)
        .await?
        .into_inner())
}

async fn next(stream: &mut Streaming<WatchResponse>) -> Event {
    let message = tokio::time::timeout(LIMIT, stream.message())
        .await
        .expect("a message arrives in time");
    message
        .expect("no error")
        .expect("no end")
        .event
        .expect("not empty")
}

#[test]
fn a_watch_resumes_from_its_position_file_after_the_node_is_killed() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("n1");
    let position = temp.path().join("position");
    let position = position.to_str().unwrap();
    let node = Node::bootstrap(&dir);
    for number in 1..=5 {
        put(&node, "t", &format!("k{number}"), &format!("v{number}"));
        put(&node, "other", "k", "not watched");
    }
    let first = watched(
        &node,
        &["t", "--from-oldest", "--position", position, "--count", "3"],
    );
    assert_eq!(values(&first), ["v1", "v2", "v3"]);
    assert_eq!(
        first[0]["changes"][0]["op"], "create_tree",
        "the first put creates the tree: {first:?}"
    );
    // Dropping the node kills it.
    drop(node);
    let node = Node::start(&dir, &[]);
    assert_eq!(
        values(&watched(
            &node,
            &["t", "--position", position, "--count", "2"]
        )),
        ["v4", "v5"]
    );
    let after = first[2]["txn_id"].to_string();
    assert_eq!(
        values(&watched(
            &node,
            &["t", "--from-txn", &after, "--prefix", "k5", "--count", "1"]
        )),
        ["v5"]
    );
    let output = run(&[
        "watch",
        "--all",
        "--from-oldest",
        "--count",
        "2",
        "--endpoints",
        &node.address,
    ]);
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(
        text.contains("\tt\tcreate tree\n") && text.contains("\tt\tput\tk1\tv1\n"),
        "{text}"
    );
    assert!(text.contains("\tother\tput\tk\tnot watched\n"), "{text}");
    std::fs::write(position, "no position").unwrap();
    let output = run(&[
        "watch",
        "t",
        "--position",
        position,
        "--endpoints",
        &node.address,
    ]);
    assert!(
        output.status.code() == Some(1) && stderr(&output).contains("DATABASE/TIMELINE/TXN"),
        "{output:?}"
    );
}

/// Commits between two runs are delivered, even if the first run printed nothing.
#[test]
fn a_watch_saves_its_position_before_its_first_change() {
    let temp = tempfile::tempdir().unwrap();
    let node = Node::bootstrap(&temp.path().join("n1"));
    put(&node, "t", "k0", "before");
    let position = temp.path().join("position");
    let arguments = [
        "watch",
        "t",
        "--position",
        position.to_str().unwrap(),
        "--endpoints",
        &node.address,
    ];
    let saved = || {
        std::fs::read_to_string(&position)
            .ok()?
            .trim()
            .parse::<Position>()
            .ok()
    };
    let mut first = Process::start(&arguments, &temp.path().join("log"));
    let begun = wait_for("the position where it begins", saved).txn_id;
    // A write to another tree advances the position through a heartbeat.
    put(&node, "other", "k", "not watched");
    wait_for("the position passes the unwatched write", || {
        saved().filter(|position| position.txn_id > begun)
    });
    first.end(Signal::KILL);
    put(&node, "t", "k1", "unwatched");
    let more = [&arguments[1..], &["--json", "--count", "1"]].concat();
    let output = run(&[&["watch"], &more[..]].concat());
    assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
    let line: Value = serde_json::from_slice(&output.stdout).expect("one line");
    assert_eq!(values(&[line]), ["unwatched"]);
}

#[tokio::test]
async fn an_idle_stream_reports_progress_and_delivers_each_transaction_once() {
    let temp = tempfile::tempdir().unwrap();
    let node = Node::bootstrap(&temp.path().join("n1"));
    put(&node, "t", "before", "1");
    let now = WatchRequest {
        tree: "t".into(),
        start: Some(Start::Now(WatchNow {})),
        heartbeat_ms: 50,
        ..Default::default()
    };
    let mut stream = open(&node, now).await.unwrap();
    let Event::Begin(begin) = next(&mut stream).await else {
        panic!("the first event must be Begin")
    };
    let begun = begin.position.unwrap();
    assert_eq!(
        (begin.node.as_str(), begun.txn_id, begun.timeline),
        ("n1", begin.applied_txn, 1)
    );
    for _ in 0..3 {
        let Event::Progress(progress) = next(&mut stream).await else {
            panic!("nothing was written")
        };
        let point = progress.read_point.unwrap();
        assert_eq!(
            (progress.txn_id, point.txn_id, point.node.as_str()),
            (begun.txn_id, begun.txn_id, "n1")
        );
        assert!(
            point.age_micros < 60_000_000,
            "a leader alone knows that it is up to date: {point:?}"
        );
    }
    put(&node, "other", "k", "2");
    put(&node, "t", "large", &"x".repeat(100_000));
    let mut reached = begun.txn_id;
    let txn = loop {
        match next(&mut stream).await {
            Event::Progress(progress) => reached = progress.txn_id,
            Event::Transaction(txn) => break txn,
            other => panic!("{other:?}"),
        }
    };
    assert!(
        txn.follows == reached && txn.txn_id > begun.txn_id + 1 && !txn.more,
        "{reached}: {txn:?}"
    );
    assert!(
        matches!(&txn.changes[0].kind, Some(Kind::Put(put)) if put.key == "large" && put.value.len() == 100_000)
    );
    let Event::Progress(progress) = next(&mut stream).await else {
        panic!("nothing more was written")
    };
    assert_eq!(progress.txn_id, txn.txn_id);
}

pub async fn foreign_timelines_and_invalid_requests_are_rejected_with_a_reason(node: &Node) {
    let after = |database_id: &str, timeline| WatchRequest {
        start: Some(Start::After(WatchPosition {
            database_id: database_id.to_owned(),
            timeline,
            txn_id: 0,
        })),
        ..WatchRequest::default()
    };
    for (database, timeline) in [("", 77), ("00000000000000000000000000000001", 1)] {
        let mut stream = open(node, after(database, timeline)).await.unwrap();
        let Event::End(end) = next(&mut stream).await else {
            panic!("it is of another timeline")
        };
        let Some(watch_end::Why::OtherTimeline(other)) = end.why else {
            panic!("{end:?}")
        };
        assert_eq!((other.timeline, other.forked_at_txn), (1, None));
        assert!(
            stream.message().await.unwrap().is_none(),
            "End must be the last event"
        );
    }
    let system = WatchRequest {
        tree: "$sessions".to_owned(),
        ..after("", 0)
    };
    assert_eq!(
        open(node, system.clone()).await.unwrap_err().code(),
        Code::PermissionDenied
    );
    assert!(
        open(
            node,
            WatchRequest {
                include_system: true,
                ..system
            }
        )
        .await
        .is_ok()
    );
    let nowhere = open(node, WatchRequest::default()).await.unwrap_err();
    assert!(
        nowhere.code() == Code::InvalidArgument && nowhere.message().contains("oldest"),
        "{nowhere:?}"
    );
}

/// A stalled watcher neither pins the journal nor blocks writers. When it resumes, it learns that
/// its position was purged.
#[tokio::test]
#[ignore = "long"]
async fn a_stalled_watcher_pins_nothing_and_learns_of_the_purge() {
    let bed = BackupBed::new("");
    let node = bed.bootstrap("n1", &["--checkpoint-mib=1", "--retention-mib=1"]);
    put(&node, "t", "first", "1");
    let oldest = WatchRequest {
        start: Some(Start::Oldest(WatchOldest {})),
        ..WatchRequest::default()
    };
    let mut stream = open(&node, oldest.clone()).await.unwrap();
    let Event::Begin(_) = next(&mut stream).await else {
        panic!("the first event must be Begin")
    };
    let file = bed.dir("large.jsonl");
    write_large_values(&file);
    let load = || {
        run_ok(&[
            "load",
            file.to_str().unwrap(),
            "--tree",
            "t",
            "--key",
            "id",
            "--endpoints",
            &node.address,
        ])
    };
    // No buffer holds two loads, so the watcher stalls before this position.
    load();
    load();
    let now = WatchRequest {
        start: Some(Start::Now(WatchNow {})),
        ..WatchRequest::default()
    };
    let Event::Begin(marker) = next(&mut open(&node, now).await.unwrap()).await else {
        panic!("no Begin")
    };
    let beyond_the_watcher = marker.position.unwrap();
    let limit = std::time::Instant::now() + LIMIT;
    loop {
        load();
        let request = WatchRequest {
            start: Some(Start::After(beyond_the_watcher.clone())),
            ..WatchRequest::default()
        };
        if let Event::End(_) = next(&mut open(&node, request).await.unwrap()).await {
            break;
        }
        assert!(
            std::time::Instant::now() < limit,
            "the journal is never recycled"
        );
    }
    let mut received = 0;
    let mut reached = 0;
    let mut oldest = loop {
        match next(&mut stream).await {
            Event::Transaction(txn) => {
                assert!(
                    txn.follows == reached || reached == 0,
                    "txn {} does not match position {reached}",
                    txn.follows
                );
                (received, reached) = (received + 1, txn.txn_id);
            }
            Event::Progress(progress) => reached = progress.txn_id,
            Event::End(end) => {
                let Some(watch_end::Why::NotHeld(not_held)) = end.why else {
                    panic!("{end:?}")
                };
                assert!(not_held.members.is_empty(), "this node is alone");
                break not_held.oldest.unwrap();
            }
            other => panic!("{other:?}"),
        }
    };
    assert!(
        received > 0 && reached < oldest.txn_id,
        "{received} received, up to txn {reached}; {oldest:?}"
    );
    // A watch from the reported oldest position succeeds, unless a further purge has passed it.
    loop {
        let request = WatchRequest {
            start: Some(Start::After(oldest.clone())),
            ..WatchRequest::default()
        };
        let mut stream = open(&node, request).await.unwrap();
        let mut event = next(&mut stream).await;
        if let Event::Begin(begin) = &event {
            assert_eq!(begin.position.as_ref(), Some(&oldest));
            event = next(&mut stream).await;
            if matches!(event, Event::Transaction(_) | Event::Progress(_)) {
                break;
            }
        }
        let Event::End(end) = event else {
            panic!("{event:?}")
        };
        let Some(watch_end::Why::NotHeld(not_held)) = end.why else {
            panic!("{end:?}")
        };
        let later = not_held.oldest.unwrap();
        assert!(
            later.txn_id > oldest.txn_id,
            "the oldest position must be retained"
        );
        oldest = later;
    }
}

/// Writes 16 MB of 200 KB documents. The journal is recycled in whole segments, of up to four times
/// that size.
fn write_large_values(file: &Path) {
    let line = |id: u32| format!("{{\"id\":\"{id}\",\"text\":\"{}\"}}\n", "x".repeat(200_000));
    std::fs::write(file, (0..80).map(line).collect::<String>()).unwrap();
}

/// A shutdown closes open streams with `Unavailable`.
#[tokio::test]
async fn a_clean_shutdown_closes_watches() {
    let temp = tempfile::tempdir().unwrap();
    let mut node = Node::bootstrap(&temp.path().join("n1"));
    let request = WatchRequest {
        start: Some(Start::Now(WatchNow {})),
        heartbeat_ms: 60_000,
        ..WatchRequest::default()
    };
    let mut stream = open(&node, request).await.unwrap();
    let Event::Begin(_) = next(&mut stream).await else {
        panic!("the first event must be Begin")
    };
    let status = node.process.end(rustix::process::Signal::TERM);
    assert_eq!(status.code(), Some(0));
    let ended = tokio::time::timeout(LIMIT, stream.message())
        .await
        .expect("it ends");
    assert_eq!(
        ended.expect_err("an error, not an end").code(),
        Code::Unavailable
    );
}

#[test]
fn a_watch_from_a_future_txn_prints_a_notice_and_waits() {
    let temp = tempfile::tempdir().unwrap();
    let node = Node::bootstrap(&temp.path().join("n1"));
    put(&node, "t", "k", "1");
    let arguments = [
        "watch",
        "t",
        "--from-txn",
        "3",
        "--count",
        "1",
        "--endpoints",
        &node.address,
    ];
    let mut watch = Process::start(&arguments, &temp.path().join("log"));
    watch.wait_for_log("txn 3 is not there yet, the newest is 1");
    for value in ["2", "3", "4"] {
        put(&node, "t", "k", value);
    }
    let shown = watch.line("what comes after it", |line| Some(line.to_owned()));
    assert!(
        shown.starts_with("4\t") && shown.ends_with("\t4"),
        "{shown}"
    );
    assert_eq!(watch.wait().code(), Some(0));
}

#[tokio::test]
async fn a_watch_begins_although_its_caller_blocks_the_runtime() {
    // A new thread has its parent's name until it sets its own. Other tests start threads too.
    let name_of = |thread: &Path| std::fs::read_to_string(thread.join("comm")).unwrap_or_default();
    let names = [
        name_of(Path::new("/proc/thread-self")),
        "calamus-watch\n".to_owned(),
    ];
    let threads = || -> HashSet<_> {
        let all = std::fs::read_dir("/proc/self/task").unwrap();
        let folders = all.flatten().map(|thread| thread.path());
        folders
            .filter(|thread| names.contains(&name_of(thread)))
            .collect()
    };
    let temp = tempfile::tempdir().unwrap();
    let node = Node::bootstrap(&temp.path().join("n1"));
    let client = client(&node.address).await;
    let before = threads();
    let mut watch = client.watch("t", WatchOptions::default());
    let fetching = &threads() - &before;
    wait_for("the thread that fetches the position ends", || {
        threads().is_disjoint(&fetching).then_some(())
    });
    put(&node, "t", "k", "v");
    let event = watch.next_event().await.unwrap();
    assert!(
        matches!(&event, WatchEvent::Began(at) if at.txn_id == 0),
        "{event:?}"
    );
}

#[tokio::test]
async fn batches_deliver_what_single_messages_do() {
    let temp = tempfile::tempdir().unwrap();
    let node = Node::bootstrap(&temp.path().join("n1"));
    let client = client(&node.address).await;
    let mut watches = Vec::new();
    // Txn 20 probably lies within a frame.
    for (tree, keys_only, txn_id) in [
        ("", false, 0),
        ("", false, 20),
        ("", true, 0),
        ("t", false, 0),
    ] {
        let after = Position::after_txn(txn_id);
        let start = Some(Start::After(after.clone().into()));
        let request = WatchRequest {
            tree: tree.into(),
            keys_only,
            start,
            ..WatchRequest::default()
        };
        let options = WatchOptions {
            from: WatchFrom::After(after),
            keys_only,
            ..WatchOptions::default()
        };
        let mut batched = client.watch(tree, options);
        batched.next_event().await.unwrap();
        watches.push((batched, open(&node, request).await.unwrap()));
    }
    let commit = async |ops: Vec<Op>| {
        client
            .txn(ops.into_iter().fold(Txn::new(), Txn::then))
            .await
            .unwrap()
            .txn_id
    };
    let small = |n: u8| {
        vec![
            Op::put("u", [n], "v"),
            Op::delete("u", [n]),
            Op::put("t", [n], vec![n; n.into()]),
        ]
    };
    futures::future::join_all((0..60).map(|n| commit(small(n)))).await;

    let mut raw = WatchClient::connect(format!("http://{}", node.address))
        .await
        .unwrap();
    let watch = Some(WatchRequest {
        start: Some(Start::Oldest(WatchOldest {})),
        ..WatchRequest::default()
    });
    let mut raw = raw
        .watch_batches(WatchBatchesRequest {
            watch,
            previous: false,
        })
        .await
        .unwrap()
        .into_inner();
    raw.message().await.expect("it begins");
    assert!(matches!(
        raw.message().await.unwrap().unwrap().content,
        Some(Content::List(_))
    ));
    drop(raw);

    // Too large for a batch.
    commit(vec![Op::put("u", "large", vec![7; 8 << 20])]).await;
    let last = commit(vec![Op::rename_tree("u", "w"), Op::delete_range("t", ..)]).await;
    for (mut batched, mut singles) in watches {
        while batched.position().unwrap().txn_id < last {
            let Event::Transaction(single) = next(&mut singles).await else {
                continue;
            };
            let txn = batched.next().await.unwrap();
            assert_eq!(
                (txn.txn_id, txn.wall_time_micros),
                (single.txn_id, single.wall_time_micros)
            );
            let expected = single
                .changes
                .iter()
                .map(|change| (&single.trees[change.tree as usize], &change.kind));
            assert!(
                txn.changes
                    .iter()
                    .map(|(tree, change)| (tree, &change.kind))
                    .eq(expected),
                "txn {}",
                txn.txn_id
            );
        }
    }
}
