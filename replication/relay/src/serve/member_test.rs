//! What a member records about the stand-by nodes that it feeds.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use calamus_disk::SimDisk;
use calamus_disk::ids::{ClusterId, DatabaseId, RaftId, Term};
use calamus_engine::EngineOptions;
use calamus_engine::replica::{Engine, NodeIdentity, Vote};
use calamus_proto::TERMS_PER_ERA;
use calamus_proto::relay::v1::{History, Wish as FeedRequest};
use calamus_replication::{Node, NodeConfig};
use futures::FutureExt;
use tokio::sync::mpsc;

use super::member::{publish, update_registry};
use crate::feed::{ChildSlot, Confirm, Feeder};
use crate::registry;

const NAME: &str = "s1";
const ADDRESS: &str = "s1:1";

async fn lone_member() -> Node {
    let identity = NodeIdentity {
        cluster_id: ClusterId(1),
        raft_id: RaftId(1),
        name: "n1".to_owned(),
        listen: "127.0.0.1:1".to_owned(),
        advertise: "127.0.0.1:1".to_owned(),
    };
    let mut options = EngineOptions::default();
    options.journal.segment_bytes = 1 << 20;
    options.space.reserve_bytes = 0;
    let disk = Arc::new(SimDisk::new(1));
    let path = Path::new("/node");
    let engine = Engine::create(disk, path, &identity, DatabaseId(1), options).unwrap();
    let node = Node::start(engine, NodeConfig::default()).await.unwrap();
    node.bootstrap().await.unwrap();
    node.wait_ready(Duration::from_secs(60)).await.unwrap();
    node
}

/// A new feeder, whose only child is the stand-by at `address`.
async fn feed_standby(node: &Node, address: &str) -> (Arc<Feeder>, ChildSlot) {
    let engine = node.engine();
    let confirm: Confirm = Box::new(|| async { None }.boxed());
    let feeder = Feeder::new(engine.clone(), node.applied(), confirm);
    publish(node, &feeder, None).await;
    let history = History {
        cluster_id: engine.identity().cluster_id.to_string(),
        database_id: engine.database_id().to_string(),
        ..History::default()
    };
    let request = FeedRequest {
        history: Some(history),
        name: NAME.to_owned(),
        address: address.to_owned(),
        is_standby: true,
        ..FeedRequest::default()
    };
    let (outlet, _) = mpsc::channel(1);
    let slot = feeder.admit(request, outlet).unwrap();
    (feeder, slot)
}

/// Its write could erase a duty to fence that it has not applied yet.
#[tokio::test]
async fn a_member_that_replays_an_earlier_era_records_no_stand_by() {
    let node = lone_member().await;
    let engine = node.engine();
    let (feeder, _slot) = feed_standby(&node, ADDRESS).await;
    let own_vote = engine.vote().unwrap();
    let later_vote = Vote {
        term: Term(TERMS_PER_ERA),
        ..own_vote
    };

    engine.save_vote(later_vote, Box::new(drop)).unwrap();
    update_registry(&node, &feeder).await.unwrap();
    assert!(registry::standbys(engine).unwrap().is_empty());

    engine.save_vote(own_vote, Box::new(drop)).unwrap();
    update_registry(&node, &feeder).await.unwrap();
    assert_eq!(registry::standbys(engine).unwrap().len(), 1);
    node.shutdown(false).await.unwrap();
}

/// Two feeders on one node share only the registry, as two members do.
#[tokio::test]
async fn a_stream_that_lingers_on_another_member_does_not_undo_a_move() {
    let node = lone_member().await;
    let engine = node.engine();
    let mut standby = registry::new_standby(engine, NAME, ADDRESS);
    standby.must_be_fenced = true;
    registry::record_standby(&node, &standby).await.unwrap();
    let (old_parent, _old_slot) = feed_standby(&node, ADDRESS).await;
    update_registry(&node, &old_parent).await.unwrap();

    standby.address = "s1:2".to_owned();
    let (new_parent, _new_slot) = feed_standby(&node, &standby.address).await;
    update_registry(&node, &new_parent).await.unwrap();
    update_registry(&node, &old_parent).await.unwrap();
    assert_eq!(registry::standbys(engine).unwrap(), [standby.clone()]);

    // The stand-by answers the fence, and the old stream still lingers.
    standby.must_be_fenced = false;
    registry::record_standby(&node, &standby).await.unwrap();
    update_registry(&node, &old_parent).await.unwrap();
    assert_eq!(registry::standbys(engine).unwrap(), [standby]);
    node.shutdown(false).await.unwrap();
}
