//! Remote write and remote read, with messages that these tests build. `tests/prometheus/run` uses a
//! real Prometheus.

use std::future::poll_fn;

use bytes::Bytes;
use calamus_harness::{lazy_channel, lazy_channel_with};
use calamus_tests::acknowledged::Ledger;
use calamus_tests::cluster::{Cluster, Setup};
use calamus_tests::wait::{LIMIT, until};
use http_body_util::{BodyExt, Full};
use prost::Message;
use rand::distr::{Alphanumeric, SampleString};
use rand::prelude::*;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{Method, Request};
use tonic::transport::Channel;

use crate::layers::series_commands::{BINARY, Terminal};

const STALE: u64 = 0x7ff0_0000_0000_0002;
const WRITE: &str = "/prometheus/m/write";
const READ: &str = "/prometheus/m/read";

/// Each request and answer is a list in its first field.
#[derive(Message)]
struct List<T: Message + Default + std::fmt::Debug> {
    #[prost(message, repeated, tag = "1")]
    items: Vec<T>,
}

#[derive(Clone, PartialEq, Message)]
struct Series {
    #[prost(message, repeated, tag = "1")]
    labels: Vec<Label>,
    #[prost(message, repeated, tag = "2")]
    samples: Vec<Sample>,
    #[prost(message, repeated, tag = "3")]
    exemplars: Vec<()>,
    #[prost(message, repeated, tag = "4")]
    histograms: Vec<()>,
}

#[derive(Clone, PartialEq, Message)]
struct Label {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
struct Sample {
    #[prost(fixed64, tag = "1")]
    bits: u64,
    #[prost(int64, tag = "2")]
    time_ms: i64,
}

#[derive(Clone, Message)]
struct Query {
    #[prost(int64, tag = "1")]
    first_ms: i64,
    #[prost(int64, tag = "2")]
    last_ms: i64,
    #[prost(message, repeated, tag = "3")]
    matchers: Vec<Matcher>,
}

#[derive(Clone, Message)]
struct Matcher {
    #[prost(int32, tag = "1")]
    operator: i32,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(string, tag = "3")]
    value: String,
}

impl Series {
    fn new(name: &str, samples: impl IntoIterator<Item = (i64, u64)>) -> Series {
        let samples = samples
            .into_iter()
            .map(|(time_ms, bits)| Sample { bits, time_ms });
        Series {
            samples: samples.collect(),
            ..Series::default()
        }
        .label("__name__", name)
    }

    fn label(mut self, name: &str, value: impl Into<Vec<u8>>) -> Series {
        self.labels.push(Label {
            name: name.to_owned(),
            value: value.into(),
        });
        self
    }
}

impl Query {
    fn of_names(operator: &str, value: &str) -> Query {
        let number = ["=", "!=", "=~", "!~"]
            .iter()
            .position(|known| *known == operator);
        let matcher = Matcher {
            operator: number.unwrap() as i32,
            name: "__name__".to_owned(),
            value: value.to_owned(),
        };
        Query {
            first_ms: i64::MIN,
            last_ms: i64::MAX,
            matchers: vec![matcher],
        }
    }

    fn all() -> Query {
        Query::of_names("!=", "")
    }
}

fn compress(bytes: &[u8]) -> Vec<u8> {
    snap::raw::Encoder::new().compress_vec(bytes).unwrap()
}

fn body_of<T: Message + Default + Clone + std::fmt::Debug>(items: &[T]) -> Vec<u8> {
    compress(
        &List {
            items: items.to_vec(),
        }
        .encode_to_vec(),
    )
}

struct Answer {
    status: u16,
    body: Bytes,
}

impl Answer {
    #[track_caller]
    fn is(&self, status: u16, expected: &str) {
        let text = String::from_utf8_lossy(&self.body);
        assert_eq!(self.status, status, "{text}");
        assert!(text.contains(expected), "{expected} is not in {text}");
    }
}

#[derive(Clone)]
struct Sender {
    channel: Channel,
    headers: Vec<(&'static str, String)>,
}

impl Sender {
    fn new(channel: Channel) -> Sender {
        let sender = Sender {
            channel,
            headers: Vec::new(),
        };
        sender
            .with("content-type", "application/x-protobuf")
            .with("content-encoding", "snappy")
    }

    fn to(cluster: &Cluster, node: usize) -> Sender {
        Sender::new(cluster.nodes()[node].channel())
    }

    fn with(&self, header: &'static str, value: &str) -> Sender {
        let mut sender = self.clone();
        sender.headers.push((header, value.to_owned()));
        sender
    }

    async fn send(&self, method: Method, path: &str, body: Vec<u8>) -> Answer {
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("content-length", body.len());
        let mut request = request
            .body(Body::new(Full::new(Bytes::from(body))))
            .unwrap();
        for (name, value) in &self.headers {
            request.headers_mut().insert(*name, value.parse().unwrap());
        }
        let mut channel = self.channel.clone();
        poll_fn(|context| channel.poll_ready(context))
            .await
            .unwrap();
        let response = channel.call(request).await.unwrap();
        Answer {
            status: response.status().as_u16(),
            body: response.into_body().collect().await.unwrap().to_bytes(),
        }
    }

    async fn get(&self, path: &str) -> Answer {
        self.send(Method::GET, path, Vec::new()).await
    }

    async fn post(&self, path: &str, body: Vec<u8>) -> Answer {
        self.send(Method::POST, path, body).await
    }

    /// Repeats the write after 503, as Prometheus does.
    async fn write(&self, series: &[Series]) -> Answer {
        let attempt = async || {
            let answer = self.post(WRITE, body_of(series)).await;
            (answer.status != 503).then_some(answer)
        };
        until("a final answer", LIMIT, attempt).await
    }

    async fn read(&self, query: Query) -> Vec<Series> {
        let answer = self.post(READ, body_of(&[query])).await;
        answer.is(200, "");
        let encoded = snap::raw::Decoder::new()
            .decompress_vec(&answer.body)
            .unwrap();
        let mut results = List::<List<Series>>::decode(&encoded[..]).unwrap().items;
        assert_eq!(results.len(), 1);
        results.remove(0).items
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn followers_and_replicas_write_and_read_exact_samples_through_a_failover() {
    let mut cluster = Cluster::start(Setup::new(BINARY).losing()).await;
    let leader = cluster.leader().await;
    let other = cluster.others(leader)[0];
    let replica = cluster.add_replica("r1", other).await.unwrap();
    let [follower, replica] = [other, replica].map(|node| Sender::to(&cluster, node));
    assert_eq!(replica.read(Query::all()).await, []);

    let all = [
        Series::new("a", [(-1, (-0.0_f64).to_bits()), (0, 0), (1, STALE)]).label("city", "Tromsø"),
        // More than a page.
        Series::new("ab", (0..60_000).map(|time| (time, time as u64))),
        Series::new("b", [(5, f64::NAN.to_bits())]),
    ];
    replica.write(&all[1..]).await.is(200, "");
    replica
        .write(&[Series::new("a", [(i64::MAX, 0)])])
        .await
        .is(400, "refused: 1");
    cluster.kill(leader);
    follower.write(&all[..1]).await.is(200, "");
    cluster.restart(leader);

    let serves_again = async || {
        let answer = replica.post(READ, body_of(&[Query::all()])).await;
        (answer.status != 503).then_some(())
    };
    until("the replica has found the new leader", LIMIT, serves_again).await;
    assert!(replica.read(Query::all()).await == all);
    assert_eq!(follower.read(Query::of_names("=~", "a|c")).await, all[..1]);
    assert_eq!(follower.read(Query::of_names("!~", "a.*")).await, all[2..]);
    let span = Query {
        first_ms: 7,
        last_ms: 8,
        ..Query::of_names("=", "ab")
    };
    assert_eq!(
        follower.read(span).await,
        [Series::new("ab", [(7, 7), (8, 8)])]
    );
    cluster.close(&Ledger::default()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn invalid_series_are_counted_and_the_others_are_stored() {
    let cluster = Cluster::start(Setup::new(BINARY).steady()).await;
    let sender = Sender::to(&cluster, 0);
    let one = |name: &str| Series::new(name, [(1, 1)]);
    // More than one append.
    let valid: Vec<_> = (0..2_001)
        .map(|number| one(&format!("s{number:04}")))
        .collect();
    let others = [
        one("twice").label("a", "1").label("b", "1").label("a", "2"),
        one("unnamed").label("", "1"),
        one("binary").label("a", [0xff]),
        one("long").label("a", "x".repeat(20_000)),
        (0..64).fold(one("wide"), |series, number| {
            series.label(&format!("l{number}"), "1")
        }),
        one(""),
        Series {
            exemplars: vec![(); 2],
            histograms: vec![(); 3],
            ..Series::new("native", [])
        },
    ];
    let answer = sender.write(&[&others[..], &valid].concat()).await;
    answer.is(400, "stored: 2001, refused: 6");
    answer.is(400, "the label \"a\" appears twice");
    assert!(sender.read(Query::all()).await == valid);
    let one_metadata = compress(b"\x1a\x00");
    sender.post(WRITE, one_metadata).await.is(200, "");

    let metrics = sender.get("/metrics").await;
    for line in [
        "calamus_prometheus_samples_total{outcome=\"stored\"} 2001\n",
        "calamus_prometheus_samples_total{outcome=\"refused\"} 6\n",
        "calamus_prometheus_ignored_total{kind=\"exemplars\"} 2\n",
        "calamus_prometheus_ignored_total{kind=\"histograms\"} 3\n",
        "calamus_prometheus_ignored_total{kind=\"metadata\"} 1\n",
        "calamus_calls_total{method=\"Prometheus.Write\",result=\"ok\"} 1\n",
        "calamus_calls_total{method=\"Prometheus.Read\",result=\"ok\"} 1\n",
    ] {
        metrics.is(200, line);
    }
    cluster.close(&Ledger::default()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_wrong_request_gets_a_final_status_and_changes_nothing() {
    let cluster = Cluster::start(Setup::new(BINARY).steady().flag("--memory-mib", 64)).await;
    let sender = Sender::to(&cluster, 0);
    let valid = [Series::new("a", [(1, 1)])];
    let version_2 = "application/x-protobuf;proto=io.prometheus.write.v2.Request";
    for (header, value, status, expected) in [
        ("origin", "null", 403, "browser"),
        ("content-type", "text/plain", 415, "Content-Type"),
        ("content-type", version_2, 415, "version 1.0"),
        ("content-encoding", "zstd", 415, "Content-Encoding"),
    ] {
        sender
            .with(header, value)
            .write(&valid)
            .await
            .is(status, expected);
    }
    let cut_off = [
        &List {
            items: valid.to_vec(),
        }
        .encode_to_vec()[..],
        b"\x0a\x05",
    ]
    .concat();
    let too_many = Series::new("a", vec![(0, 0); 100_001]);
    for (path, body, status, expected) in [
        (WRITE, Vec::new(), 400, "malformed"),
        (WRITE, b"up 1".to_vec(), 400, "malformed"),
        (WRITE, compress(&cut_off), 400, "cut off"),
        (
            WRITE,
            b"\xff\xff\xff\xff\x0f".to_vec(),
            413,
            "announces 4294967295",
        ),
        (WRITE, b"\x80\x80\x80\x08".to_vec(), 413, "--memory-mib"),
        (WRITE, body_of(&[too_many]), 413, "max_samples_per_send"),
        ("/prometheus//write", body_of(&valid), 400, "collection"),
        (
            "/prometheus/%24m/write",
            body_of(&valid),
            403,
            "begin with $",
        ),
        ("/prometheus/%ff/write", body_of(&valid), 400, "UTF-8"),
        (READ, vec![0; 70_000], 413, "limit"),
        (READ, body_of(&vec![Query::all(); 17]), 400, "queries"),
        (
            READ,
            body_of(&[Query::of_names("=~", "(")]),
            400,
            "matchers[0]",
        ),
        (READ, compress(b"\x10\x01"), 400, "only SAMPLES"),
    ] {
        sender.post(path, body).await.is(status, expected);
    }
    sender.get(WRITE).await.is(405, "only POST");
    assert_eq!(
        cluster
            .client()
            .await
            .list_series_collections()
            .await
            .unwrap(),
        []
    );

    let large = |number: u8| valid[0].clone().label("text", format!("{number:16000}"));
    sender
        .write(&Vec::from_iter((0..60).map(large)))
        .await
        .is(200, "");
    sender
        .post(READ, body_of(&vec![Query::all(); 16]))
        .await
        .is(400, "--memory-mib");
    assert_eq!(sender.read(Query::all()).await.len(), 60);
    cluster.close(&Ledger::default()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_certificate_or_a_token_has_only_the_rights_of_its_user() {
    let mut cluster = Cluster::start_with(Setup::new(BINARY).steady(), |cluster| {
        cluster.secure().unwrap();
        let file = format!("--audit={}", cluster.home().join("audit").display());
        cluster
            .node_mut(0)
            .flags
            .extend([file, "--audit-writes".to_owned()]);
    })
    .await;
    let terminal = Terminal(&cluster);
    let address = cluster.address(0);
    let connect = |credentials: calamus_client::Credentials| {
        Sender::new(lazy_channel_with(credentials.dialer(), address, LIMIT).unwrap())
    };
    std::fs::write(cluster.home().join("password"), "a long enough password").unwrap();
    let [writer, reader] = ["write", "read"].map(|right| {
        terminal.run(&format!(
            "role grant {right} --{right} --tree m --certs certs/admin"
        ));
        let password = "--new-password-file password";
        terminal.run(&format!(
            "user add {right} --role {right} {password} --certs certs/admin"
        ));
        connect(cluster.certify_user(right).unwrap())
    });
    let nameless = connect(calamus_client::Credentials::from_dir(cluster.certs()).unwrap());
    let plain = Sender::new(lazy_channel(address, LIMIT).unwrap());

    let allowed = [Series::new("allowed", [(1, 1)])];
    let denied = [Series::new("denied", [(1, 1)])];
    writer.write(&allowed).await.is(200, "");
    writer
        .post("/prometheus/other/write", body_of(&denied))
        .await
        .is(403, "may not");
    writer
        .post(READ, body_of(&[Query::all()]))
        .await
        .is(403, "may not");
    reader.write(&denied).await.is(403, "may not");
    for stranger in [
        &plain,
        &nameless,
        &nameless.with("authorization", "Bearer x"),
    ] {
        stranger.write(&denied).await.is(401, "");
        stranger
            .post(READ, body_of(&[Query::all()]))
            .await
            .is(401, "");
    }
    assert_eq!(reader.read(Query::all()).await, allowed);

    let token = terminal.run("auth token --certs certs --user write --password-file password");
    let bearer = nameless.with(
        "authorization",
        &format!("Bearer {}", token.lines().next().unwrap()),
    );
    bearer.write(&allowed).await.is(200, "");
    bearer
        .post(READ, body_of(&[Query::all()]))
        .await
        .is(403, "may not");

    let replica = cluster.add_replica("r1", 0).await.unwrap();
    let credentials = cluster.certify_user("write").unwrap();
    let channel = lazy_channel_with(credentials.dialer(), cluster.address(replica), LIMIT).unwrap();
    Sender::new(channel)
        .write(&allowed)
        .await
        .is(400, "name a member");

    for words in [
        ["Prometheus.Write", "append_samples"],
        ["Prometheus.Read", "permission_denied"],
    ] {
        let is_recorded = async || {
            let log = std::fs::read_to_string(cluster.home().join("audit")).ok()?;
            log.lines()
                .find(|line| words.iter().all(|word| line.contains(word)))
                .map(drop)
        };
        until("a line in the audit log", LIMIT, is_recorded).await;
    }
    cluster.close(&Ledger::default()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_write_is_not_kept_out_by_its_own_memory_or_its_own_parts() {
    let cluster = Cluster::start(Setup::new(BINARY).steady().flag("--memory-mib", 64)).await;
    let sender = Sender::to(&cluster, 0);
    // These 1.6 MB do not compress. They fit the lane of requests, but not one client's share of it.
    let mut random = StdRng::seed_from_u64(1);
    let noisy =
        |_| Series::new("a", [(1, 1)]).label("id", Alphanumeric.sample_string(&mut random, 16_000));
    let large = Vec::from_iter((0..100).map(noisy));
    sender.write(&large).await.is(200, "");

    let terminal = Terminal(&cluster);
    terminal.run("database create slow --max-writes 1");
    let three_appends = body_of(&vec![Series::new("a", [(1, 1)]); 4_001]);
    let path = format!("/databases/slow{WRITE}");
    let is_stored =
        async || (sender.post(&path, three_appends.clone()).await.status == 200).then_some(());
    until("the write is stored", LIMIT, is_stored).await;
    cluster.close(&Ledger::default()).await;
}
