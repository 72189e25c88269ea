//! A program written against `calamus-client` and `calamus-proto` of version 0.1.0 (commit
//! c825240). It must compile and run without edits.

#![allow(deprecated)]

use std::error::Error;

use bytes::Bytes;
use calamus_client::proto::{self, operation_result, watch_change};
#[allow(unused_imports, reason = "pins every released name")]
use calamus_client::{
    Backoff, Client, Cluster, Committed, Compare, ConnectError, Consistency, Entry, Failure,
    KnownNode, Options, Outcome, Pending, Position, PositionError, Range, ReadAs, ReadError,
    ReadFrom, ReadPoint, ResumeError, ScanOptions, ScanStream, SeenTxn, Session, SessionState,
    Topology, TopologyError, TreeInfo, Txn, TxnError, Watch, WatchError, WatchEvent, WatchFrom,
    WatchOptions, WatchedTxn, range,
};
use calamus_proto::raft::v1 as raft;
use futures::TryStreamExt;
use futures::stream::Empty;
use tonic::{Code, Request, Response, Status, Streaming};

/// A generic caller depends on the exact bounds of the arguments.
async fn put(client: &Client, key: impl Into<Bytes>) -> Result<Committed, TxnError> {
    client.put("t", key, "1").await
}

pub async fn run(address: &str) -> Result<(), Box<dyn Error>> {
    let client = Client::connect(
        [address],
        Options {
            read_from: ReadFrom::Spread,
            ..Options::default()
        },
    )
    .await?;
    let first = put(&client, "a").await?;
    let entry: Option<proto::Entry> = client.get("t", "a").await?;
    assert_eq!(
        entry,
        Some(Entry {
            key: "a".into(),
            value: "1".into(),
            version: first.txn_id
        })
    );
    assert_eq!(
        client
            .get_with("t", "a", ReadAs::local().at_least(first.seen()))
            .await?
            .entry,
        entry
    );
    let ReadError(Failure { code, reason, .. }) = client.get("missing", "a").await.unwrap_err();
    assert_eq!((code, reason.as_str()), (Code::NotFound, "no_such_tree"));

    let txn = Txn::new()
        .guard_exists("t", "a")
        .guard_missing("t", "b")
        .guard_value("t", "a", "1")
        .guard_version("t", "a", Compare::Equal, first.txn_id)
        .put_existing_tree("t", "b", "2")
        .add("t", "n", 5)
        .put_next("t", "q", "3")
        .scan("t", range::between("a", "c"), 0, false)
        .delete_range("t", range::prefix("q"))
        .create_tree("u")
        .rename_tree("u", "v")
        .drop_tree("v")
        .otherwise(|t| t.get("t", "a"));
    let done = client.txn(Txn::from_request(txn.request().clone())).await?;
    assert!(matches!(
        done.results[0].kind,
        Some(operation_result::Kind::Put(_))
    ));
    assert_eq!(
        (
            done.added(1),
            done.numbered(2).unwrap().1,
            done.entries(3).unwrap().len()
        ),
        (Some(5), 1, 2)
    );
    assert_eq!(client.txn(txn).await?.entry(0), entry.as_ref());
    client.delete("t", "n").await?;

    let options = ScanOptions {
        range: range::all(),
        limit: 0,
        reverse: true,
        keys_only: true,
        read: ReadAs::default(),
    };
    let scan: ScanStream = client.scan("t", options).await?;
    assert!(SeenTxn::from(scan.read_point()).txn_id > done.txn_id);
    assert_eq!(
        scan.map_ok(|entry: Entry| entry.key)
            .try_collect::<Vec<_>>()
            .await?,
        ["b", "a"]
    );
    assert_eq!(
        client
            .trees(Consistency::Linearizable, false)
            .await?
            .trees
            .len(),
        1
    );

    let from = WatchFrom::After(Position::after_txn(first.txn_id));
    let watched = client
        .watch(
            "t",
            WatchOptions {
                from,
                ..WatchOptions::default()
            },
        )
        .next()
        .await?;
    assert!(
        matches!(&watched.changes[0].1.kind, Some(watch_change::Kind::Put(put)) if put.key == "b")
    );

    let session = client.session().await?;
    let pending = session
        .begin(Txn::new().put("t", "c", "4").delete("t", "b"))
        .await?;
    let resumed = client.resume(&session.state())?.unanswered().remove(0);
    assert_eq!(resumed.request(), pending.request());
    assert_eq!(
        Some(pending.run().await?.txn_id),
        resumed.resolve().await?.map(|done| done.txn_id)
    );
    assert!(session.close().await?);

    administer(&client.cluster(), address).await
}

async fn administer(cluster: &Cluster, address: &str) -> Result<(), Box<dyn Error>> {
    assert_eq!(cluster.status(true).await?.members.len(), 3);
    assert!(cluster.status_of(address).await?.node.is_some());
    cluster.freeze(address, false).await?;
    cluster.seed_from(address, "any").await?;
    // Each invalid change reaches its handler, which rejects it.
    for error in [
        cluster.add(proto::AddRequest::default()).await.unwrap_err(),
        cluster
            .replace(proto::ReplaceRequest::default())
            .await
            .unwrap_err(),
        cluster.promote("absent").await.unwrap_err(),
        cluster.observe("absent", "").await.unwrap_err(),
        cluster.remove("absent", "").await.unwrap_err(),
        cluster.transfer("absent").await.unwrap_err(),
    ] {
        assert!(
            error.outcome() == Outcome::NotCommitted && error.failure().code != Code::Unimplemented,
            "{error}"
        );
    }
    let mut backup =
        proto::backup_client::BackupClient::connect(format!("http://{address}")).await?;
    assert!(
        backup
            .status(proto::BackupStatusRequest {})
            .await?
            .into_inner()
            .running
            .is_none()
    );
    Ok(())
}

/// Implements only the released methods of the `Raft` service.
#[allow(dead_code, reason = "it only has to compile")]
struct Peer;

macro_rules! raft_service {
    ($($method:ident($request:ty) -> $response:ty;)*) => {
        #[tonic::async_trait]
        impl raft::raft_server::Raft for Peer {
            type AppendStream = Empty<Result<raft::AppendResponse, Status>>;
            type InstallSnapshotStream = Empty<Result<raft::InstallSnapshotResponse, Status>>;
            type SeedStream = Empty<Result<raft::SeedChunk, Status>>;
            $(async fn $method(&self, _: Request<$request>) -> Result<Response<$response>, Status> {
                Err(Status::unimplemented(""))
            })*
        }
    };
}

raft_service! {
    append(Streaming<raft::AppendRequest>) -> Self::AppendStream;
    heartbeat(raft::AppendRequest) -> raft::AppendResponse;
    vote(raft::VoteRequest) -> raft::VoteResponse;
    pre_vote(raft::VoteRequest) -> raft::VoteResponse;
    transfer_leader(raft::TransferLeaderRequest) -> raft::TransferLeaderResponse;
    leader_lost(raft::LeaderLostRequest) -> raft::LeaderLostResponse;
    introduce(raft::IntroduceRequest) -> raft::IntroduceResponse;
    read_index(raft::ReadIndexRequest) -> raft::ReadIndexResponse;
    forward(raft::ForwardRequest) -> proto::TxnResponse;
    install_snapshot(raft::InstallSnapshotRequest) -> Self::InstallSnapshotStream;
    seed(raft::SeedRequest) -> Self::SeedStream;
    fetch_page(raft::FetchPageRequest) -> raft::FetchPageResponse;
    fetch_frame(raft::FetchFrameRequest) -> raft::FetchFrameResponse;
}
