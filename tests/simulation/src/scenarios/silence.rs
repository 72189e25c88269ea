//! A stream between nodes outlasts a short silence of the other end, and ends after a long one.

use std::time::Duration;

use calamus_client::{Client, Options};
use calamus_host::peer::Peers;
use calamus_kernel::simulated;
use calamus_proto::DATABASE_PATH_PREFIX;
use calamus_proto::v1::backup_client::BackupClient;
use calamus_proto::v1::watch_client::WatchClient;
use calamus_proto::v1::watch_request::Start;
use calamus_proto::v1::{
    BackupStreamRequest, CreateDatabaseRequest, WatchNow, WatchRequest, WatchResponse,
};
use tokio::time::timeout;
use tonic::Streaming;
use tonic::transport::Channel;

use super::{LIMIT, TREE, channel_to, close, leader, peers_of, restart, start, start_with, until};
use crate::cluster::Member;
use crate::plan::Plan;

/// Whether the stream ends within `limit`.
async fn ends_within<T>(limit: Duration, stream: &mut Streaming<T>) -> bool {
    let receive = async { while let Ok(Some(_)) = stream.message().await {} };
    timeout(limit, receive).await.is_ok()
}

/// A rewind waits in this way for the last backup of its database, and so does a command.
#[simulated]
#[ignore = "long"]
async fn a_call_outlasts_a_freeze_of_its_node_but_not_a_power_cut() {
    start("").await;
    let node = leader().await;
    let channel = Peers::default().channel(&node.address(), LIMIT).await;
    let applied = node.view().status.applied;
    let request = BackupStreamRequest {
        from_index: applied.map(|applied| applied.index),
        follow: true,
        bytes_per_second: 0,
    };
    let stream = BackupClient::new(channel.unwrap()).stream(request).await;
    let mut chunks = stream.unwrap().into_inner();

    node.set_frozen(true);
    assert!(!ends_within(Duration::from_secs(25), &mut chunks).await);
    node.set_frozen(false);
    // Once all is acknowledged, no retransmission can reveal the power cut.
    assert!(!ends_within(Duration::from_secs(5), &mut chunks).await);

    node.cut_power(Duration::ZERO);
    node.state().down_until = Duration::MAX;
    assert!(ends_within(LIMIT, &mut chunks).await);
    restart(node).await;
    close().await;
}

async fn watch(node: &Member, channel: &Channel, database: &str) -> Streaming<WatchResponse> {
    let origin = format!("http://{}{DATABASE_PATH_PREFIX}{database}", node.address());
    let mut client = WatchClient::with_origin(channel.clone(), origin.parse().unwrap());
    let request = WatchRequest {
        tree: TREE.to_owned(),
        start: Some(Start::Now(WatchNow {})),
        ..WatchRequest::default()
    };
    let begin = async || client.watch(request.clone()).await.ok();
    until("the watch begins", begin).await.into_inner()
}

#[simulated]
#[ignore = "long"]
async fn all_forwarded_streams_of_a_client_end_when_their_holder_freezes() {
    // A node keeps fewer connections for one client.
    const DATABASES: usize = 10;
    let plan = Plan {
        has_databases: true,
        ..Plan::calm()
    };
    start_with(plan, "").await;
    let forwarder = leader().await;
    let holder = peers_of(forwarder)[0];
    let operator = Client::connect([forwarder.address()], Options::default()).await;
    let operator = operator.unwrap();

    let channel = channel_to(forwarder);
    let mut watches = Vec::new();
    for number in 0..DATABASES {
        let name = format!("shop{number}");
        let mut request = CreateDatabaseRequest::default();
        request.name.clone_from(&name);
        request.nodes = vec![holder.name.clone()];
        operator.create_database(request).await.unwrap();
        watches.push(watch(forwarder, &channel, &name).await);
    }
    assert!(!ends_within(Duration::from_secs(1), &mut watches[0]).await);

    holder.set_frozen(true);
    for watch in &mut watches {
        assert!(ends_within(Duration::from_secs(10), watch).await);
    }
}
