//! What a member records about the stand-by nodes that it feeds, and the nodes that it fences.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use boot_time::Instant;
use calamus_disk::SimDisk;
use calamus_disk::ids::{ClusterId, DatabaseId, RaftId, Term};
use calamus_engine::EngineOptions;
use calamus_engine::replica::{Engine, LogIndex, NodeIdentity, Vote};
use calamus_proto::TERMS_PER_ERA;
use calamus_proto::relay::v1::{FenceResponse, History, Wish as FeedRequest};
use calamus_proto::v1::Standby;
use calamus_replication::{Node, NodeConfig};
use futures::FutureExt;
use tokio::sync::mpsc;

use super::member::{publish, record_as_standby, send_beacons, update_registry};
use super::promotion_fence::note_answer;
use crate::feed::{ChildSlot, Confirm, Feeder};
use crate::registry::{self, Records};

const NAME: &str = "s1";
const ADDRESS: &str = "s1:1";
/// The raft ids of a node, of that node in another role, and of a new node.
const OLD: u64 = 0xA_0000_0001;
const OLD_IN_NEW_ROLE: u64 = 0xA_0000_0002;
const NEW: u64 = 0xB_0000_0001;

pub(super) async fn unjoined_node() -> Node {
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
    Node::start(engine, NodeConfig::default()).await.unwrap()
}

pub(super) async fn lone_member() -> Node {
    let node = unjoined_node().await;
    node.bootstrap().await.unwrap();
    node.wait_ready(Duration::from_secs(60)).await.unwrap();
    node
}

/// A new feeder, whose only child is the stand-by at `address`.
async fn feed_standby(node: &Node, address: &str, raft_id: u64) -> (Arc<Feeder>, ChildSlot) {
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
        raft_id,
        ..FeedRequest::default()
    };
    let (outlet, _) = mpsc::channel(1);
    let slot = feeder.admit(request, outlet).unwrap();
    (feeder, slot)
}

/// Records a node as a promotion does.
async fn record_unfenced(node: &Node, raft_id: u64) -> Standby {
    let mut standby = registry::new_standby(node.engine(), NAME, ADDRESS, raft_id);
    standby.must_be_fenced = true;
    let record = (registry::standby_key(NAME), Some(standby.clone()));
    let records = Records::read(node.engine()).unwrap();
    assert!(records.change(node, vec![record]).await.unwrap());
    standby
}

fn answer_of(raft_id: u64) -> FenceResponse {
    FenceResponse {
        name: NAME.to_owned(),
        raft_id,
        news: None,
    }
}

fn unfenced(node: &Node) -> Vec<Standby> {
    let mut standbys = registry::standbys(node.engine()).unwrap();
    standbys.retain(|standby| standby.must_be_fenced);
    standbys
}

/// Its write could erase a duty to fence that it has not applied yet.
#[tokio::test]
async fn a_member_that_replays_an_earlier_era_records_no_stand_by() {
    let node = lone_member().await;
    let engine = node.engine();
    let (feeder, _slot) = feed_standby(&node, ADDRESS, OLD).await;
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
    let mut standby = record_unfenced(&node, OLD).await;
    let (old_parent, _old_slot) = feed_standby(&node, ADDRESS, OLD).await;
    update_registry(&node, &old_parent).await.unwrap();

    standby.address = "s1:2".to_owned();
    let (new_parent, _new_slot) = feed_standby(&node, &standby.address, OLD).await;
    update_registry(&node, &new_parent).await.unwrap();
    update_registry(&node, &old_parent).await.unwrap();
    assert_eq!(registry::standbys(engine).unwrap(), [standby.clone()]);

    // The stand-by answers the fence, and the old stream still lingers.
    note_answer(&node, &standby, &answer_of(OLD)).await;
    standby.must_be_fenced = false;
    update_registry(&node, &old_parent).await.unwrap();
    assert_eq!(registry::standbys(engine).unwrap(), [standby]);
    node.shutdown(false).await.unwrap();
}

#[tokio::test]
async fn a_new_node_with_the_old_name_ends_no_duty_wherever_it_is() {
    let node = lone_member().await;
    for address in [ADDRESS, "s1:2"] {
        let duty = record_unfenced(&node, OLD).await;
        let (parent, _slot) = feed_standby(&node, address, NEW).await;
        update_registry(&node, &parent).await.unwrap();
        note_answer(&node, &duty, &answer_of(NEW)).await;
        let rebuilt = registry::new_standby(node.engine(), NAME, address, NEW);
        let listed = || registry::standbys(node.engine()).unwrap();
        assert_eq!(listed(), [rebuilt.clone(), duty.clone()]);

        note_answer(&node, &duty, &answer_of(OLD_IN_NEW_ROLE)).await;
        assert_eq!(listed(), [rebuilt]);
    }
    node.shutdown(false).await.unwrap();
}

#[tokio::test]
async fn a_duty_from_an_older_release_stays_with_its_address() {
    let node = lone_member().await;
    let duty = record_unfenced(&node, 0).await;
    let (parent, _slot) = feed_standby(&node, "s1:2", NEW).await;
    update_registry(&node, &parent).await.unwrap();
    let rebuilt = unfenced(&node).remove(0);
    note_answer(&node, &rebuilt, &answer_of(NEW)).await;
    assert_eq!(unfenced(&node), std::slice::from_ref(&duty));

    let of_other_name = FenceResponse {
        name: "s2".to_owned(),
        ..answer_of(NEW)
    };
    note_answer(&node, &duty, &of_other_name).await;
    assert_eq!(unfenced(&node), std::slice::from_ref(&duty));

    note_answer(&node, &duty, &FenceResponse::default()).await;
    assert_eq!(unfenced(&node), []);
    node.shutdown(false).await.unwrap();
}

#[tokio::test]
async fn a_late_answer_or_an_outdated_change_undoes_nothing() {
    let node = lone_member().await;
    let duty = record_unfenced(&node, OLD).await;
    let outdated = Records::read(node.engine()).unwrap();
    let (parent, _slot) = feed_standby(&node, "s1:2", OLD).await;
    update_registry(&node, &parent).await.unwrap();
    note_answer(&node, &duty, &answer_of(OLD)).await;
    let moved = registry::new_standby(node.engine(), NAME, "s1:2", OLD);
    assert_eq!(registry::standbys(node.engine()).unwrap(), [moved]);

    registry::forget_standby(&node, NAME).await.unwrap();
    note_answer(&node, &duty, &answer_of(OLD)).await;
    let change = (registry::standby_key(NAME), Some(duty));
    assert!(!outdated.change(&node, vec![change]).await.unwrap());
    assert_eq!(registry::standbys(node.engine()).unwrap(), []);
    node.shutdown(false).await.unwrap();
}

#[tokio::test]
async fn a_mark_has_the_last_commit_and_the_moment_at_which_its_round_began() {
    let node = lone_member().await;
    let (feeder, _slot) = feed_standby(&node, ADDRESS, OLD).await;
    registry::choose(&node, "r1").await.unwrap();
    let committed = node.engine().applied();

    let mut outlook = feeder.outlook.subscribe();
    let mut beacons = send_beacons(&node, &feeder).boxed_local();
    // The first poll begins the round.
    assert!((&mut beacons).now_or_never().is_none());
    let after_beginning = Instant::now();
    let proven = outlook.wait_for(|outlook| outlook.fresh.is_some());
    // This order sees the first mark before the next round can replace it.
    let (mark, current_at) = tokio::select! {
        biased;
        proven = proven => proven.unwrap().fresh.unwrap(),
        never = beacons => never,
    };
    assert!(current_at <= after_beginning);
    assert!(mark.index >= committed.log_id.unwrap().index.0);
    assert!(mark.txn_id >= committed.txn_id.0);
    let chain = node.engine().chain_at(LogIndex(mark.index));
    assert_eq!(chain, Some(mark.chain));
    node.shutdown(false).await.unwrap();
}

#[tokio::test]
async fn replicas_hear_of_a_stand_by_only_once_it_is_fenced() {
    let node = lone_member().await;
    let duty = record_unfenced(&node, OLD).await;
    let (feeder, _slot) = feed_standby(&node, ADDRESS, OLD).await;
    update_registry(&node, &feeder).await.unwrap();
    publish(&node, &feeder, None).await;
    assert!(feeder.outlook.borrow().roots.standby_addresses.is_empty());

    note_answer(&node, &duty, &answer_of(OLD)).await;
    publish(&node, &feeder, None).await;
    assert_eq!(feeder.outlook.borrow().roots.standby_addresses, [ADDRESS]);
    node.shutdown(false).await.unwrap();
}

#[tokio::test]
async fn a_voter_with_the_name_of_an_old_member_ends_no_duty() {
    let node = lone_member().await;
    let confirm: Confirm = Box::new(|| async { None }.boxed());
    let feeder = Feeder::new(node.engine().clone(), node.applied(), confirm);
    let name = node.engine().identity().name;
    for must_be_fenced in [false, true] {
        let mut standby = registry::new_standby(node.engine(), &name, ADDRESS, OLD);
        standby.must_be_fenced = must_be_fenced;
        let record = (registry::standby_key(&name), Some(standby));
        let records = Records::read(node.engine()).unwrap();
        assert!(records.change(&node, vec![record]).await.unwrap());

        update_registry(&node, &feeder).await.unwrap();
        let listed = registry::standbys(node.engine()).unwrap();
        assert_eq!(listed.len(), usize::from(must_be_fenced));
    }
    record_as_standby(&node).await.unwrap();
    assert_eq!(unfenced(&node).len(), 1);
    node.shutdown(false).await.unwrap();
}

#[tokio::test]
async fn no_change_overwrites_a_duty_that_it_has_not_read() {
    let node = lone_member().await;
    let without_record = Records::read(node.engine()).unwrap();
    record_unfenced(&node, NEW).await;
    let with_other_record = Records::read(node.engine()).unwrap();
    let duty = record_unfenced(&node, OLD).await;
    let fenced = registry::new_standby(node.engine(), NAME, ADDRESS, NEW);
    for outdated in [without_record, with_other_record] {
        for record in [None, Some(fenced.clone())] {
            let unrelated = (registry::standby_key("s2"), Some(fenced.clone()));
            let changes = vec![unrelated, (registry::standby_key(NAME), record)];
            assert!(!outdated.change(&node, changes).await.unwrap());
            let listed = registry::standbys(node.engine()).unwrap();
            assert_eq!(listed, std::slice::from_ref(&duty));
        }
    }
    node.shutdown(false).await.unwrap();
}
