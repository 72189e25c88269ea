//! The memory budget holds while clients list, stall and send much, and other clients go on.
//!
//! The allocator keeps free memory for ten seconds. So the resident memory after a burst is about
//! its peak.

use std::io::{Read, Write};
use std::process::Stdio;

use calamus_client::{Op, Txn};
use calamus_harness::Wait;
use calamus_proto::etcd::etcdserverpb::kv_client::KvClient;
use calamus_proto::etcd::etcdserverpb::range_request::{SortOrder, SortTarget};
use calamus_proto::etcd::etcdserverpb::watch_client::WatchClient;
use calamus_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use calamus_proto::etcd::etcdserverpb::{
    Compare, DeleteRangeRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest,
    WatchCreateRequest, WatchRequest, WatchResponse, request_op,
};
use calamus_proto::v1::kv_client::KvClient as OwnClient;
use calamus_proto::v1::watch_request::Start;
use calamus_proto::v1::{
    self, ScanRequest, StreamCall, TxnStreamRequest, stream_answer, stream_call,
};
use futures::future::join_all;
use http_body_util::Full;
use prost::Message;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status, Streaming};

use crate::common::{BackupBed, Node, calamus, text};
use crate::etcd::{next, put_request};

/// It leaves 37 MiB for requests, 12 for small answers and 43 for large ones.
const BUDGET_MIB: usize = 192;
const MIB: usize = 1 << 20;
const KEYS: usize = 12;
const VALUE_BYTES: usize = MIB / 2;
const ALL_RESERVED: &str = "calamus_memory_reserved_bytes";

struct Bed {
    node: Node,
    home: BackupBed,
}

impl Bed {
    fn start() -> Bed {
        let home = BackupBed::new("");
        let node = home.bootstrap("n1", &["--etcd", &format!("--memory-mib={BUDGET_MIB}")]);
        Bed { node, home }
    }

    /// A connection of its own.
    fn connect(&self) -> Channel {
        self.connect_with_window(8 << 20)
    }

    /// A connection on which what the test does not read stays in the node.
    fn connect_narrowly(&self) -> Channel {
        self.connect_with_window(256 << 10)
    }

    fn connect_with_window(&self, bytes: u32) -> Channel {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.node.address)).unwrap();
        endpoint
            .initial_stream_window_size(bytes)
            .initial_connection_window_size(bytes)
            .connect_lazy()
    }

    fn etcd(&self) -> KvClient<Channel> {
        KvClient::new(self.connect()).max_decoding_message_size(usize::MAX)
    }

    fn own(&self) -> OwnClient<Channel> {
        OwnClient::new(self.connect()).max_decoding_message_size(usize::MAX)
    }

    /// Writes 6 MiB to etcd's keys, each key in a revision of its own.
    async fn fill(&self) {
        let mut client = self.etcd();
        for number in 0..KEYS {
            client
                .put(put_request(&format!("k{number:02}"), value(number)))
                .await
                .unwrap();
        }
    }

    fn http(&self, first_line: &str, body: &str) -> String {
        let mut socket = std::net::TcpStream::connect(&self.node.address).unwrap();
        write!(
            socket,
            "{first_line} HTTP/1.0\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        )
        .unwrap();
        let mut response = String::new();
        socket.read_to_string(&mut response).unwrap();
        response
    }

    /// The sum of the series that begin with `name`.
    fn metric(&self, name: &str) -> usize {
        let page = self.http("GET /metrics", "");
        let series = page.lines().filter(|line| line.starts_with(name));
        let values: Vec<f64> = series
            .map(|line| line.rsplit(' ').next().unwrap().parse().unwrap())
            .collect();
        assert!(!values.is_empty(), "there is no {name}");
        values.iter().sum::<f64>() as usize
    }

    async fn until(&self, name: &str, holds: impl Fn(usize) -> bool) {
        let wait = Wait::until(format!("{name} has the expected value"));
        while !holds(self.metric(name)) {
            wait.pause().await.unwrap();
        }
    }

    #[track_caller]
    fn assert_within_budget(&self) {
        let resident_mib = self.metric("calamus_anonymous_memory_bytes") / MIB;
        assert!(
            resident_mib <= BUDGET_MIB,
            "the node has {resident_mib} MiB"
        );
    }
}

fn value(number: usize) -> Vec<u8> {
    vec![number as u8; VALUE_BYTES]
}

fn all_keys() -> RangeRequest {
    RangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        ..RangeRequest::default()
    }
}

/// Repeats a call that has waited too long for its memory, as clients do. That happens on a busy
/// machine.
async fn patiently<T>(call: impl AsyncFn() -> Result<tonic::Response<T>, Status>) -> T {
    for _ in 0..10 {
        match call().await {
            Err(status) if status.message().contains("try again") => {}
            answer => return answer.unwrap().into_inner(),
        }
    }
    panic!("the call never gets its memory");
}

async fn list(bed: &Bed, request: RangeRequest) -> RangeResponse {
    patiently(async || bed.etcd().range(request.clone()).await).await
}

#[tokio::test]
#[ignore = "long"]
async fn many_lists_at_once_take_turns_and_one_above_the_budget_is_told_what_to_do() {
    let bed = Bed::start();
    bed.fill().await;
    let sorted = RangeRequest {
        sort_order: SortOrder::Descend.into(),
        sort_target: SortTarget::Value.into(),
        ..all_keys()
    };
    let requests = [all_keys(), sorted].into_iter().cycle().take(40);
    let counts = join_all(requests.map(async |request| list(&bed, request).await.kvs.len())).await;
    assert_eq!(counts, [KEYS; 40]);
    assert!(bed.metric("calamus_memory_waits_total") > 0);
    bed.assert_within_budget();

    let range = RequestOp {
        request: Some(request_op::Request::RequestRange(all_keys())),
    };
    let refusal = bed
        .etcd()
        .txn(TxnRequest {
            success: vec![range; 5],
            ..TxnRequest::default()
        })
        .await
        .unwrap_err();
    assert_eq!(refusal.code(), Code::ResourceExhausted);
    assert!(
        refusal.message().contains("in pages") && refusal.message().contains("--memory-mib"),
        "{refusal}"
    );

    // JSON takes three times as much, so the same list fits once, but not twice.
    let range = r#"{"key": "aw==", "range_end": "bA=="}"#;
    assert!(
        bed.http("POST /v3/kv/range", range)
            .contains(r#""count":"12""#)
    );
    let twice =
        format!(r#"{{"success": [{{"request_range": {range}}}, {{"request_range": {range}}}]}}"#);
    assert!(bed.http("POST /v3/kv/txn", &twice).contains("--memory-mib"));

    let delete = DeleteRangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        prev_kv: true,
    };
    assert_eq!(
        bed.etcd()
            .delete_range(delete)
            .await
            .unwrap()
            .get_ref()
            .prev_kvs
            .len(),
        KEYS
    );
    bed.until(ALL_RESERVED, |bytes| bytes == 0).await;
}

#[tokio::test]
#[ignore = "long"]
async fn a_write_whose_response_exceeds_the_budget_tells_whether_it_has_committed() {
    let bed = Bed::start();
    let mut kv = bed.etcd();
    // 25 MiB, up to revision 51.
    for number in 0..50 {
        kv.put(put_request(&format!("k{number}"), value(0)))
            .await
            .unwrap();
    }
    let delete = DeleteRangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        prev_kv: true,
    };
    let refusal = kv.delete_range(delete).await.unwrap_err();
    assert_eq!(refusal.code(), Code::ResourceExhausted, "{refusal}");

    let operation = |request| RequestOp {
        request: Some(request),
    };
    let range = operation(request_op::Request::RequestRange(all_keys()));
    let put = operation(request_op::Request::RequestPut(put_request("z", value(0))));
    let if_missing = |key: &'static str| TxnRequest {
        compare: vec![Compare {
            key: key.into(),
            ..Compare::default()
        }],
        success: vec![range.clone(), put.clone()],
        failure: vec![range.clone()],
    };
    let refusal = kv.txn(if_missing("k0")).await.unwrap_err();
    assert_eq!(refusal.code(), Code::ResourceExhausted, "{refusal}");
    let unread = kv.txn(if_missing("z")).await.unwrap_err();
    for part in ["committed at revision 52", "are at revision 51"] {
        assert!(unread.message().contains(part), "{unread}");
    }
}

#[tokio::test]
#[ignore = "long"]
async fn lists_that_are_not_read_stop_no_small_call_and_give_way_to_a_client_that_reads() {
    let bed = Bed::start();
    bed.fill().await;
    let message = all_keys().encode_to_vec();
    let frame = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
    let mut unread = Vec::new();
    // Four leave too little of this client's share for a fifth.
    for _ in 0..4 {
        let request = http::Request::post("/etcdserverpb.KV/Range")
            .header("content-type", "application/grpc");
        let request = request
            .body(Body::new(Full::new(bytes::Bytes::from(frame.clone()))))
            .unwrap();
        let mut channel = bed.connect_narrowly();
        std::future::poll_fn(|cx| channel.poll_ready(cx))
            .await
            .unwrap();
        unread.push((channel.call(request).await.unwrap(), channel));
    }
    bed.until(ALL_RESERVED, |bytes| {
        bytes / MIB == 4 * KEYS * VALUE_BYTES / MIB
    })
    .await;

    let small_calls = async {
        bed.until("calamus_memory_waits_total", |waits| waits > 0)
            .await;
        bed.etcd().put(put_request("small", "v")).await.unwrap();
        list(
            &bed,
            RangeRequest {
                key: "k00".into(),
                ..RangeRequest::default()
            },
        )
        .await;
        assert_eq!(
            bed.metric("calamus_memory_waits_total"),
            1,
            "only the list has waited"
        );
    };
    let (listed, ()) = tokio::join!(list(&bed, all_keys()), small_calls);
    assert_eq!(listed.kvs.len(), KEYS);
    bed.until("calamus_memory_stalled_calls_total", |calls| calls > 0)
        .await;
}

async fn watch_all(bed: &Bed, start_revision: i64) -> Streaming<WatchResponse> {
    let RangeRequest { key, range_end, .. } = all_keys();
    let create = WatchCreateRequest {
        key,
        range_end,
        start_revision,
        prev_kv: true,
        ..Default::default()
    };
    let request = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    };
    let mut client = WatchClient::new(bed.connect_narrowly()).max_decoding_message_size(usize::MAX);
    let mut stream = client
        .watch(futures::stream::iter([request]))
        .await
        .unwrap()
        .into_inner();
    assert!(next(&mut stream).await.created);
    stream
}

#[tokio::test]
#[ignore = "long"]
async fn watchers_that_do_not_read_hold_nothing_and_lose_nothing() {
    let bed = Bed::start();
    let mut watchers = join_all((0..30).map(|_| watch_all(&bed, 0))).await;
    bed.fill().await;
    let delete = DeleteRangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        prev_kv: false,
    };
    bed.etcd().delete_range(delete).await.unwrap();
    // These begin with the delete: one revision of 6 MiB, which is one response.
    let mut late = join_all((0..60).map(|_| watch_all(&bed, KEYS as i64 + 2))).await;
    watchers.extend(join_all((0..30).map(|_| watch_all(&bed, 1))).await);
    bed.until(ALL_RESERVED, |bytes| bytes == 0).await;

    let readers = watchers
        .iter_mut()
        .step_by(20)
        .map(|watcher| (watcher, KEYS));
    for (watcher, puts) in readers.chain([(&mut late[0], 0)]) {
        let mut events = Vec::new();
        while events.len() < puts {
            events.extend(next(watcher).await.events);
        }
        let deletes = if events.len() > puts {
            events.split_off(puts)
        } else {
            next(watcher).await.events
        };
        assert!(
            events
                .into_iter()
                .map(|event| event.kv.unwrap().value)
                .eq((0..puts).map(value))
        );
        assert!(
            deletes
                .into_iter()
                .map(|event| event.prev_kv.unwrap().value)
                .eq((0..KEYS).map(value))
        );
    }
    bed.assert_within_budget();
    assert_eq!(bed.metric("calamus_memory_stalled_calls_total"), 0);
}

fn txn_of(operations: impl Iterator<Item = Op>) -> v1::TxnRequest {
    operations.fold(Txn::new(), Txn::then).request().clone()
}

#[tokio::test]
#[ignore = "long"]
async fn the_calls_of_the_own_api_take_turns_and_return_their_memory() {
    let bed = Bed::start();
    let key = |number: usize| format!("k{number:02}");
    for number in 0..KEYS {
        bed.own()
            .txn(txn_of(
                [Op::put("t", key(number), value(number))].into_iter(),
            ))
            .await
            .unwrap();
    }
    let read_all = txn_of((0..KEYS).map(|number| Op::get("t", key(number))));
    let txns = (0..40).map(async |_| {
        patiently(async || bed.own().txn(read_all.clone()).await)
            .await
            .results
            .len()
    });
    assert_eq!(join_all(txns).await, [KEYS; 40]);
    assert!(bed.metric("calamus_memory_waits_total") > 0);

    let scan = async |_| {
        let request = ScanRequest {
            tree: "t".to_owned(),
            ..ScanRequest::default()
        };
        let mut chunks = bed.own().scan(request).await.unwrap().into_inner();
        let mut entries = 0;
        while let Some(chunk) = chunks.message().await.unwrap() {
            entries += chunk.entries.len();
        }
        entries
    };
    assert_eq!(join_all((0..20).map(scan)).await, [KEYS; 20]);

    let watch = async |_| {
        let request = v1::WatchRequest {
            tree: "t".to_owned(),
            start: Some(Start::Oldest(Default::default())),
            ..Default::default()
        };
        let mut stream = v1::watch_client::WatchClient::new(bed.connect())
            .watch(request)
            .await
            .unwrap()
            .into_inner();
        let mut transactions = 0;
        while transactions < KEYS {
            let event = next(&mut stream).await.event;
            transactions += usize::from(matches!(
                event,
                Some(v1::watch_response::Event::Transaction(_))
            ));
        }
        stream
    };
    let _idle_watches = join_all((0..20).map(watch)).await;
    bed.assert_within_budget();
    bed.until(ALL_RESERVED, |bytes| bytes == 0).await;
}

#[tokio::test]
#[ignore = "long"]
async fn requests_count_by_their_operations_and_those_of_a_stream_wait() {
    let bed = Bed::start();
    // It has 2 MiB on the wire, and would take 50.
    let many = txn_of(std::iter::repeat_n(Op::delete("t", "k"), 200_000));
    let refusal = bed.own().txn(many).await.unwrap_err();
    assert_eq!(refusal.code(), Code::InvalidArgument);
    assert!(
        refusal
            .message()
            .contains("split it, or raise --memory-mib"),
        "{refusal}"
    );

    let put = Some(stream_call::Request::Txn(txn_of(
        [Op::put("t", "k", vec![7; MIB])].into_iter(),
    )));
    let message = TxnStreamRequest {
        calls: vec![StreamCall {
            number: 1,
            request: put,
        }],
    };
    let stream = async |_| {
        let requests = futures::stream::iter([message.clone(), message.clone()]);
        let mut answers = bed.own().txn_stream(requests).await.unwrap().into_inner();
        let mut committed = 0;
        while let Some(message) = answers.message().await.unwrap() {
            let is_committed = |answer: &&v1::StreamAnswer| {
                matches!(answer.result, Some(stream_answer::Result::Txn(_)))
            };
            committed += message.answers.iter().filter(is_committed).count();
        }
        committed
    };
    assert_eq!(join_all((0..6).map(stream)).await, [2; 6]);
    bed.until(ALL_RESERVED, |bytes| bytes == 0).await;
}

#[test]
#[ignore = "long"]
fn the_command_txn_needs_little_memory_for_each_operation() {
    const OPERATIONS: usize = 60_000;
    let bed = Bed::start();
    let peak_bytes = |count: usize| {
        let file = bed.home.dir("txn.json");
        let puts = vec![r#"{"put": {"tree": "t", "key": "k", "value": "v"}}"#; count];
        std::fs::write(&file, format!(r#"{{"operations": [{}]}}"#, puts.join(","))).unwrap();
        let mut command = calamus(&[
            "txn",
            text(&file),
            "--timeout",
            "60",
            "--endpoints",
            &bed.node.address,
        ]);
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        // The answer is larger than the pipe, so the command still runs once its first byte is
        // there.
        let mut answer = child.stdout.take().unwrap();
        answer.read_exact(&mut [0]).unwrap();
        let status = std::fs::read_to_string(format!("/proc/{}/status", child.id())).unwrap();
        std::io::copy(&mut answer, &mut std::io::sink()).unwrap();
        assert!(child.wait().unwrap().success());
        let kib = status
            .lines()
            .find_map(|line| line.strip_prefix("VmHWM:")?.split_whitespace().next())
            .unwrap();
        kib.parse::<usize>().unwrap() << 10
    };
    let few = peak_bytes(2000);
    let many = peak_bytes(OPERATIONS);
    let per_operation = many.saturating_sub(few) / OPERATIONS;
    assert!(
        per_operation < 1500,
        "each operation takes {per_operation} bytes"
    );
}
