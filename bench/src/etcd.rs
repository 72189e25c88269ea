//! An etcd cluster, accessed through a generated gRPC client with as many connections as Calamus
//! uses.
//!
//! etcd runs with its defaults: a quorum syncs each commit before the response, and reads are
//! linearizable. Two settings differ, both in etcd's favour. The 2 GiB quota is raised so that long
//! runs fit, and only errors are logged.
//!
//! Calamus takes etcd's flags too, so the members of a secure cluster may run either program.

use std::path::Path;
use std::sync::{Arc, RwLock};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use bytes::Bytes;
use calamus_client::Credentials;
use calamus_harness::Node;
use calamus_harness::ports::free_address;
use calamus_proto::etcd::etcdserverpb::cluster_client::ClusterClient;
use calamus_proto::etcd::etcdserverpb::kv_client::KvClient;
use calamus_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use calamus_proto::etcd::etcdserverpb::request_op::Request as Op;
use calamus_proto::etcd::etcdserverpb::watch_client::WatchClient;
use calamus_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use calamus_proto::etcd::etcdserverpb::{
    MemberAddRequest, MemberListRequest, MemberRemoveRequest, PutRequest, RangeRequest, RequestOp,
    StatusRequest, StatusResponse, TxnRequest, WatchCreateRequest, WatchRequest, WatchResponse,
};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;

use crate::calamus::{self, Connections, LEADER_CONNECTIONS, NODE_CONNECTIONS, connect_as};
use crate::watchers::{Inbox, Watchable};
use crate::workload::Target;

const CHANGE_TIMEOUT: Duration = Duration::from_secs(30);
const QUOTA_BYTES: u64 = 64 << 30;
/// Larger than any response in these benchmarks.
const MAX_RESPONSE_BYTES: usize = 16 << 20;

/// The running cluster.
pub struct Etcd {
    pub cluster: calamus_harness::etcd::Etcd,
    /// Whether the members run Calamus.
    pub is_calamus: bool,
    connections: RwLock<Arc<Connections>>,
}

/// A member that was added.
pub struct Added {
    pub node: Node,
    id: u64,
}

impl Etcd {
    /// Starts `count` members and waits for a leader. `snapshot_count` overrides the number of
    /// entries between snapshots.
    pub async fn start(
        dir: &Path,
        count: usize,
        snapshot_count: Option<u64>,
    ) -> anyhow::Result<Etcd> {
        let mut flags = vec![quota_flag()];
        flags.extend(snapshot_count.map(|count| format!("--snapshot-count={count}")));
        let cluster = calamus_harness::etcd::Etcd::start(Some(dir), count, flags).await?;
        Etcd::connect(cluster, false).await
    }

    /// Starts `count` members of Calamus, or of etcd if there is no binary. Both get the same flags
    /// for TLS with client certificates, also between the members.
    pub async fn start_secure(
        binary: Option<&Path>,
        dir: &Path,
        count: usize,
    ) -> anyhow::Result<Etcd> {
        let (program, flags) = match binary {
            Some(binary) => {
                calamus::print_settings(&[], &calamus::inherited_variables());
                // Under this name, Calamus takes etcd's flags. It has no quota by default.
                let link = dir.join("etcd");
                if !link.exists() {
                    std::os::unix::fs::symlink(binary.canonicalize()?, &link)?;
                }
                (link, Vec::new())
            }
            None => ("etcd".into(), vec![quota_flag()]),
        };
        let cluster = calamus_harness::etcd::Etcd::start_secure(&program, Some(dir), count, flags);
        Etcd::connect(cluster.await?, binary.is_some()).await
    }

    async fn connect(
        cluster: calamus_harness::etcd::Etcd,
        is_calamus: bool,
    ) -> anyhow::Result<Etcd> {
        if !is_calamus {
            cluster.require_peer_release().await?;
        }
        let etcd = Etcd {
            cluster,
            is_calamus,
            connections: RwLock::default(),
        };
        etcd.refresh().await?;
        Ok(etcd)
    }

    /// Adds and starts a member. Also returns the time of the successful request.
    pub async fn add(&self) -> anyhow::Result<(Added, Instant)> {
        self.add_as(false).await
    }

    /// Adds and starts a member that does not count for the quorum.
    pub async fn add_learner(&self) -> anyhow::Result<Added> {
        // A member may have restarted since the last use of the connections.
        self.refresh().await?;
        Ok(self.add_as(true).await?.0)
    }

    async fn add_as(&self, is_learner: bool) -> anyhow::Result<(Added, Instant)> {
        let peer = self.cluster.url(&free_address()?);
        let request = MemberAddRequest {
            peer_ur_ls: vec![peer.clone()],
            is_learner,
        };
        let (added, began) = self
            .change(async |mut cluster| cluster.member_add(request.clone()).await)
            .await?;
        let id = added.member.context("the response has no member")?.id;
        Ok((
            Added {
                node: self.cluster.start_extra(&peer)?,
                id,
            },
            began,
        ))
    }

    /// Removes an added member and stops its process.
    pub async fn remove_node(&self, mut added: Added) -> anyhow::Result<()> {
        self.change(async |mut cluster| {
            cluster
                .member_remove(MemberRemoveRequest { id: added.id })
                .await
        })
        .await?;
        Ok(added.node.wipe()?)
    }

    /// Removes the follower with this number and id, and starts an empty member at its addresses.
    pub async fn replace(&mut self, member: usize, id: u64) -> anyhow::Result<()> {
        self.refresh().await?;
        let mut cluster = ClusterClient::new(self.connections().leader[0].clone());
        let list = cluster
            .member_list(MemberListRequest::default())
            .await?
            .into_inner();
        let old = list.members.into_iter().find(|listed| listed.id == id);
        let request = MemberAddRequest {
            peer_ur_ls: old.context("the member is not listed")?.peer_ur_ls,
            is_learner: false,
        };
        self.change(async |mut cluster| cluster.member_remove(MemberRemoveRequest { id }).await)
            .await?;
        self.cluster.members[member].wipe()?;
        self.change(async |mut cluster| cluster.member_add(request.clone()).await)
            .await?;
        self.cluster.members[member].flags = vec!["--initial-cluster-state=existing".to_owned()];
        Ok(self.cluster.restart(member)?)
    }

    /// Retries a membership change, which etcd rejects until all members have been connected for a
    /// few seconds. Returns the response and the time of the successful request.
    async fn change<T>(
        &self,
        ask: impl AsyncFn(ClusterClient<Channel>) -> Result<tonic::Response<T>, tonic::Status>,
    ) -> anyhow::Result<(T, Instant)> {
        let cluster = ClusterClient::new(self.connections().leader[0].clone());
        let trying = Instant::now();
        loop {
            let began = Instant::now();
            match ask(cluster.clone()).await {
                Ok(response) => return Ok((response.into_inner(), began)),
                Err(status) if trying.elapsed() > CHANGE_TIMEOUT => return Err(status.into()),
                Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
            }
        }
    }

    /// The index of the last entry that the leader has applied.
    pub async fn leader_applied(&self) -> anyhow::Result<u64> {
        Ok(status(&self.connections().leader[0])
            .await?
            .raft_applied_index)
    }

    /// The leader's term.
    pub async fn leader_term(&self) -> anyhow::Result<u64> {
        Ok(status(&self.connections().leader[0]).await?.raft_term)
    }

    /// Finds the leader and connects.
    pub async fn refresh(&self) -> anyhow::Result<()> {
        let connections = connect_to(&self.cluster.credentials(), &self.cluster.members).await?;
        *self.connections.write().expect("the lock is not poisoned") = Arc::new(connections);
        Ok(())
    }

    fn leader_kv(&self, client: usize) -> KvClient<Channel> {
        let connections = self.connections();
        KvClient::new(connections.leader[client % connections.leader.len()].clone())
    }

    fn connections(&self) -> Arc<Connections> {
        self.connections
            .read()
            .expect("the lock is not poisoned")
            .clone()
    }
}

impl Added {
    /// The member's applied index.
    pub async fn applied(&self) -> anyhow::Result<u64> {
        Ok(status(&self.node.channel()).await?.raft_applied_index)
    }

    /// Reads a key from the member's local state and returns the value's length.
    pub async fn get_local(&self, key: Bytes) -> anyhow::Result<Option<usize>> {
        get(
            self.node.channel(),
            RangeRequest {
                key,
                serializable: true,
                ..RangeRequest::default()
            },
        )
        .await
    }
}

fn quota_flag() -> String {
    format!("--quota-backend-bytes={QUOTA_BYTES}")
}

/// Finds the leader among members that speak etcd's API, and connects.
pub async fn connect_to(
    credentials: &Credentials,
    members: &[Node],
) -> anyhow::Result<Connections> {
    let mut all = Vec::new();
    let mut leader = None;
    for member in members {
        let channels = connect_as(credentials, member.address(), NODE_CONNECTIONS).await?;
        let status = status(&channels[0]).await?;
        if status.leader != 0
            && status
                .header
                .is_some_and(|header| header.member_id == status.leader)
        {
            leader = Some(member.address());
        }
        all.extend(channels);
    }
    let leader = connect_as(
        credentials,
        leader.context("the cluster has no leader")?,
        LEADER_CONNECTIONS,
    )
    .await?;
    Ok(Connections { leader, all })
}

pub async fn status(channel: &Channel) -> anyhow::Result<StatusResponse> {
    Ok(MaintenanceClient::new(channel.clone())
        .status(StatusRequest {})
        .await?
        .into_inner())
}

async fn get(channel: Channel, request: RangeRequest) -> anyhow::Result<Option<usize>> {
    let mut kv = KvClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES);
    let response = kv.range(request).await?.into_inner();
    Ok(response.kvs.first().map(|found| found.value.len()))
}

pub fn put(key: Bytes, value: Bytes) -> PutRequest {
    PutRequest {
        key,
        value,
        ..PutRequest::default()
    }
}

/// A transaction of puts, without compares.
pub fn all_of(puts: impl IntoIterator<Item = PutRequest>) -> TxnRequest {
    let success = puts
        .into_iter()
        .map(|put| RequestOp {
            request: Some(Op::RequestPut(put)),
        })
        .collect();
    TxnRequest {
        success,
        ..TxnRequest::default()
    }
}

impl Target for Etcd {
    async fn put(&self, client: usize, key: Bytes, value: Bytes) -> anyhow::Result<()> {
        self.leader_kv(client).put(put(key, value)).await?;
        Ok(())
    }

    async fn put_many(&self, client: usize, puts: Vec<(Bytes, Bytes)>) -> anyhow::Result<()> {
        let puts = all_of(puts.into_iter().map(|(key, value)| put(key, value)));
        let response = self.leader_kv(client).txn(puts).await?;
        ensure!(response.get_ref().succeeded, "etcd did not run the puts");
        Ok(())
    }

    async fn get(&self, client: usize, key: Bytes) -> anyhow::Result<Option<usize>> {
        let connections = self.connections();
        let channel = connections.all[client % connections.all.len()].clone();
        get(
            channel,
            RangeRequest {
                key,
                ..RangeRequest::default()
            },
        )
        .await
    }
}

impl Watchable for Etcd {
    async fn watch(
        &self,
        count: usize,
        inbox: &Inbox,
    ) -> anyhow::Result<JoinSet<anyhow::Result<Inbox>>> {
        watch_all(
            &self.cluster.credentials(),
            &self.cluster.members,
            count,
            inbox,
            false,
        )
        .await
    }
}

/// [`Watchable::watch`] for members that speak etcd's API.
pub async fn watch_all(
    credentials: &Credentials,
    members: &[Node],
    count: usize,
    inbox: &Inbox,
    with_previous: bool,
) -> anyhow::Result<JoinSet<anyhow::Result<Inbox>>> {
    let mut watchers = JoinSet::new();
    for member in members.iter().cycle().take(count) {
        let channel = connect_as(credentials, member.address(), 1)
            .await?
            .remove(0);
        // A watch starts at the member's own state. A linearizable read brings that up to date.
        get(
            channel.clone(),
            RangeRequest {
                key: "any".into(),
                ..RangeRequest::default()
            },
        )
        .await?;
        let create = WatchCreateRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            prev_kv: with_previous,
            ..WatchCreateRequest::default()
        };
        let mut watch = Watch::open(channel, vec![create]).await?;
        ensure!(watch.next().await?.created, "the watch was not created");
        let mut inbox = inbox.clone();
        watchers.spawn(async move {
            while !inbox.complete {
                let events = watch.next().await?.events;
                events
                    .iter()
                    .flat_map(|event| &event.kv)
                    .for_each(|entry| inbox.receive(&entry.value));
            }
            Ok(inbox)
        });
    }
    Ok(watchers)
}

/// A stream with watchers. Dropping it ends them.
pub struct Watch {
    /// Open requests keep the stream alive in etcd, where it would slow later rounds.
    _requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
}

impl Watch {
    /// Asks for at least one watcher. The responses begin with the confirmation of the first.
    pub async fn open(
        channel: Channel,
        watchers: Vec<WatchCreateRequest>,
    ) -> anyhow::Result<Watch> {
        let (requests, outgoing) = mpsc::channel(watchers.len());
        for watcher in watchers {
            let request_union = Some(RequestUnion::CreateRequest(watcher));
            requests.send(WatchRequest { request_union }).await?;
        }
        let mut client = WatchClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES);
        let responses = client.watch(ReceiverStream::new(outgoing)).await?;
        Ok(Watch {
            _requests: requests,
            responses: responses.into_inner(),
        })
    }

    /// Fails if the server ends the stream or one of its watchers.
    pub async fn next(&mut self) -> anyhow::Result<WatchResponse> {
        let response = self.responses.message().await?;
        let response = response.context("the server ended the watch")?;
        ensure!(
            !response.canceled,
            "the server ended a watcher: {}",
            response.cancel_reason
        );
        Ok(response)
    }
}

/// Classifies a file as write-ahead log, or as snapshots and store.
pub fn file_kind(path: &Path) -> String {
    match path.components().nth(1) {
        Some(part) => part.as_os_str().to_string_lossy().into_owned(),
        None => path.to_string_lossy().into_owned(),
    }
}
