//! The files of one named database hang, on nodes that are otherwise healthy.

use std::time::Duration;

use calamus_client::{Client, Credentials, Options, Txn};
use calamus_disk::Disk;
use calamus_disk::sim::{Call, Stall};
use calamus_engine::small_file;
use calamus_host::catalog::Claim;
use calamus_kernel::simulated;
use calamus_proto::etcd::etcdserverpb::watch_client::WatchClient;
use calamus_proto::v1::kv_client::KvClient;
use calamus_proto::v1::{
    CreateDatabaseRequest, DatabaseState, StreamCall, TxnStreamRequest, TxnStreamResponse,
    stream_answer, stream_call,
};
use futures::channel::mpsc;
use serde_json::Value;
use tonic::Streaming;

use super::sites::{add_standbys, start_members_with};
use super::{LIMIT, TREE, channel_to, restart, start_with, until};
use crate::cluster::named::{catalog, folder_of};
use crate::cluster::{Member, cluster};
use crate::databases::callers::Caller;
use crate::plan::Plan;

const HUNG: &str = "0123456789abcdef0123456789abcdef";
const SOUND: &str = "f123456789abcdef0123456789abcdef";

/// Returns a client of `default`.
async fn start(planted: &str) -> Client {
    let plan = Plan {
        has_databases: true,
        ..Plan::calm()
    };
    start_with(plan, planted).await;
    connect("default").await
}

async fn connect(database: &str) -> Client {
    let credentials = Credentials::default().for_database(database);
    let options = Options {
        deadline: LIMIT,
        ..Options::default()
    };
    let client = Client::connect_as(cluster().addresses(), options, credentials).await;
    client.unwrap()
}

async fn create(admin: &Client, name: &str, id: &str, nodes: &[&Member]) {
    let mut request = CreateDatabaseRequest::default();
    request.name = name.to_owned();
    request.id = id.to_owned();
    request.nodes = nodes.iter().map(|node| node.name.clone()).collect();
    admin.create_database(request).await.unwrap();
}

fn put() -> Txn {
    Txn::new().put(TREE, "key", "value").idempotent()
}

fn stall(nodes: &[&Member], calls: &[Call], part: &str) -> Vec<Stall> {
    let mut stalls = Vec::new();
    for node in nodes {
        let disk = node.state().disk.clone();
        stalls.extend(calls.iter().map(|call| disk.stall(*call, part)));
    }
    stalls
}

/// The database stays open until the stream is dropped.
async fn keep_open(node: &Member, name: &str) -> Streaming<TxnStreamResponse> {
    let origin = format!("http://{}/databases/{name}", node.address());
    let mut kv = KvClient::with_origin(channel_to(node), origin.parse().unwrap());
    let answers = kv.txn_stream(futures::stream::pending()).await;
    answers.unwrap().into_inner()
}

fn scrubbed_micros(node: &Member, id: &str) -> Option<u64> {
    let disk = node.state().disk.clone();
    let note: Value = small_file::read_json(&disk, &folder_of(id), "note").ok()??;
    note["scrubbed_micros"].as_u64()
}

fn has_file(node: &Member, folder: &str, name: &str) -> bool {
    let disk = node.state().disk.clone();
    disk.exists(&folder_of(folder).join(name)).unwrap()
}

#[simulated]
#[ignore = "long"]
async fn a_database_with_a_hung_majority_is_dropped_and_can_come_back() {
    let admin = start("").await;
    let nodes = cluster().members();
    create(&admin, "shop", HUNG, &nodes).await;
    connect("shop").await.txn(put()).await.unwrap();
    let writes = [Call::Write, Call::Change, Call::Sync, Call::SyncDirectory];
    let stalls = stall(&nodes[..2], &writes, HUNG);

    let dropped = admin.drop_database(HUNG, None).await.unwrap();
    assert_eq!(dropped.state(), DatabaseState::Dropped);
    nodes[1].cut_power(Duration::ZERO);
    restart(nodes[1]).await;
    let beside = format!("{HUNG}.dropped");
    assert!(has_file(nodes[1], &beside, "dropped-1"));
    create(&admin, "shop", SOUND, &nodes).await;

    drop(stalls);
    admin.undrop_database(HUNG, Some("old")).await.unwrap();
    let old = connect("old").await;
    assert!(old.tree(TREE).get("key").await.unwrap().is_some());
    old.txn(put()).await.unwrap();

    admin
        .drop_database(HUNG, Some(Duration::ZERO))
        .await
        .unwrap();
    until("it is deleted", async || {
        catalog().get(HUNG).is_none().then_some(())
    })
    .await;
    assert!(!has_file(nodes[1], &beside, "dropped-1"));
}

/// Each copy's task hangs in a small file, while its journal works. An open stream passes no switch.
async fn commits_after_its_drop(planted: &str) -> bool {
    const FILE: &str = "served-0.new";
    let admin = start(planted).await;
    let nodes = cluster().members();
    let _stalls = stall(&nodes, &[Call::Sync], FILE);
    create(&admin, "shop", HUNG, &nodes).await;
    let all_hang = || nodes.iter().all(|node| has_file(node, HUNG, FILE));
    until("the tasks hang", async || all_hang().then_some(())).await;

    let origin = format!("http://{}/databases/shop", nodes[0].address());
    let mut kv = KvClient::with_origin(channel_to(nodes[0]), origin.parse().unwrap());
    let (sender, requests) = mpsc::unbounded();
    let mut answers = kv.txn_stream(requests).await.unwrap().into_inner();
    let mut commits = async |number| {
        let request = Some(stream_call::Request::Txn(put().request().clone()));
        let calls = vec![StreamCall { number, request }];
        let _ = sender.unbounded_send(TxnStreamRequest { calls });
        let Ok(Some(message)) = answers.message().await else {
            return false;
        };
        matches!(
            message.answers[0].result,
            Some(stream_answer::Result::Txn(_))
        )
    };
    assert!(commits(1).await);
    admin.drop_database(HUNG, None).await.unwrap();
    commits(2).await
}

#[simulated]
#[ignore = "long"]
async fn a_hung_copy_commits_nothing_after_its_drop() {
    assert!(!commits_after_its_drop("").await);
}

#[simulated]
#[ignore = "long"]
async fn a_hung_copy_that_is_not_halted_commits_after_its_drop() {
    assert!(commits_after_its_drop("copies.hung_not_halted").await);
}

#[simulated]
#[ignore = "long"]
async fn a_hung_scrub_delays_no_other() {
    let admin = start("").await;
    let node = cluster().members()[0];
    create(&admin, "hung", HUNG, &[node]).await;
    create(&admin, "sound", SOUND, &[node]).await;
    // The stream keeps the copy open, so that its scrub is the first to read.
    let _stream = keep_open(node, "hung").await;
    let _stalls = stall(&[node], &[Call::Read], HUNG);

    let created = until("it has a note", async || scrubbed_micros(node, SOUND)).await;
    let is_scrubbed = async || scrubbed_micros(node, SOUND).filter(|micros| *micros > created);
    let scrubbed = until("the sound copy is scrubbed", is_scrubbed).await;
    // It is due after 30 s, and its turn comes 10 s after the other has begun.
    assert!(
        scrubbed - created > 38_000_000,
        "the other scrub has not hung"
    );
}

#[simulated]
#[ignore = "long"]
async fn a_hung_scrub_on_a_stand_by_delays_no_other() {
    let plan = Plan {
        has_databases: true,
        ..Plan::calm()
    };
    let (members, free) = start_members_with(plan, "").await;
    let admin = connect("default").await;
    let (holder, standby) = (&members[0], &free[0]);
    add_standbys(&free[..1], members, 1).await;
    // The older copy is scrubbed first. Both stay open, so that no opening hangs instead.
    create(&admin, "hung", HUNG, &[holder]).await;
    let _hung = keep_open(holder, "hung").await;
    let first = until("it has a note", async || scrubbed_micros(standby, HUNG)).await;
    create(&admin, "sound", SOUND, &[holder]).await;
    let _sound = keep_open(holder, "sound").await;
    let second = until("it has a note", async || scrubbed_micros(standby, SOUND)).await;
    let _stalls = stall(&[standby], &[Call::Read], HUNG);

    let is_scrubbed = async || scrubbed_micros(standby, SOUND).filter(|micros| *micros > second);
    let scrubbed = until("the sound copy is scrubbed", is_scrubbed).await;
    // The hung copy is due after 30 s, and keeps its turn for 10 s.
    assert!(
        scrubbed - first > 40_000_000,
        "the other scrub has not hung"
    );
}

#[simulated]
async fn a_stopping_node_forwards_a_put_of_etcd_but_no_watch() {
    let admin = start("").await;
    let nodes = cluster().members();
    let (stopping, holder) = (nodes[0], nodes[1]);
    create(&admin, "hung", HUNG, &[stopping]).await;
    create(&admin, "sound", SOUND, &[holder]).await;
    let _hung = keep_open(stopping, "hung").await;
    let _sound = keep_open(holder, "sound").await;
    let caller = Caller::new(stopping, &Claim::Name("sound".into()));
    caller.put("before".into()).await.unwrap();
    let origin = format!("http://{}/databases/sound", stopping.address());
    let mut watches = WatchClient::with_origin(channel_to(stopping), origin.parse().unwrap());
    let mut watch = async || watches.watch(futures::stream::empty()).await;
    watch().await.unwrap();

    // The stop waits for the copy that cannot close.
    let _stalls = stall(&[stopping], &[Call::Sync], HUNG);
    stopping.state().down_until = Duration::MAX;
    stopping.state().is_asked_to_stop = true;
    until("a watch is refused", async || watch().await.err()).await;
    let database = caller.put("during".into()).await.unwrap();
    assert_eq!(database.name, "sound");
}
