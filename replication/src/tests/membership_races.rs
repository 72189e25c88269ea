//! Changes of the membership that race with each other, or with a learner that lags.

use std::time::Duration;

use calamus_disk::ids::LogId;
use calamus_kernel::simulated;
use calamus_proto::v1::{self as proto, AddRequest, PromoteRequest, ReplaceRequest};
use tokio::runtime::Runtime;

use super::cluster::{TestCluster, TestNode, retry};
use super::scripted::ScriptedPeer;
use crate::cluster::membership::{PROMOTION_TICK, unstarted_name};
use crate::options::NodeConfig;

fn learner(name: &str, raft_id: u64, address: &str) -> AddRequest {
    AddRequest {
        name: name.to_owned(),
        raft_id,
        address: address.to_owned(),
        aim: proto::Aim::Learner.into(),
        ..AddRequest::default()
    }
}

#[simulated]
fn of_two_nodes_that_join_under_one_name_at_once_only_one_is_added() {
    let runtime = Runtime::new().unwrap();
    let peer = runtime.block_on(ScriptedPeer::start());
    let cluster = TestCluster::start(1);
    let leader = &cluster.nodes[0];
    let add = |raft_id| leader.node().add(learner("twin", raft_id, &peer.address));
    let (first, second) = leader.on(futures::future::join(add(201), add(202)));
    assert_ne!(first.is_ok(), second.is_ok(), "{first:?}, {second:?}");
    assert_eq!(leader.node().members().len(), 2);
    cluster.close();
}

/// Two directories with one raft id could vote twice in a term.
#[simulated]
fn of_two_nodes_that_claim_one_raft_id_at_once_only_one_gets_it() {
    let runtime = Runtime::new().unwrap();
    let peer = runtime.block_on(ScriptedPeer::start());
    let cluster = TestCluster::start(1);
    let leader = &cluster.nodes[0];
    let unstarted = learner(&unstarted_name(201), 201, &peer.address);
    leader.on(leader.node().add(unstarted)).unwrap();
    let claim = |name| {
        leader.node().replace(ReplaceRequest {
            old: unstarted_name(201),
            new: Some(learner(name, 201, &peer.address)),
            ..ReplaceRequest::default()
        })
    };
    let (first, second) = leader.on(futures::future::join(claim("a"), claim("b")));
    assert_ne!(first.is_ok(), second.is_ok(), "{first:?}, {second:?}");
    cluster.close();
}

#[simulated]
fn a_learner_that_answers_is_promoted_only_once_it_has_caught_up() {
    const LAG_ENTRIES: u64 = 4;
    let runtime = Runtime::new().unwrap();
    let peer = runtime.block_on(ScriptedPeer::start());
    let config = NodeConfig {
        promotion_lag_entries: LAG_ENTRIES,
        answer_limit: Duration::from_secs(120),
        ..NodeConfig::default()
    };
    let root = tempfile::tempdir().unwrap();
    let leader = TestNode::create(root.path(), "n1", 101, &config);
    leader.on(leader.node().bootstrap()).unwrap();
    retry("it leads", || leader.leading());
    let core = leader.node().core();
    let request = learner("n2", 102, &peer.address);
    leader.on(leader.node().add(request)).unwrap();
    retry("the learner has caught up", || {
        let last = leader.engine().log_state().last?;
        (core.progress(102).matched == Some(last.index)).then_some(())
    });

    peer.hold();
    peer.let_heartbeats();
    for _ in 0..LAG_ENTRIES {
        leader.put("k", b"v").unwrap();
    }
    // The new aim is one entry too many.
    let name = "n2".to_owned();
    leader
        .on(leader.node().promote(PromoteRequest { name }))
        .unwrap();
    std::thread::sleep(PROMOTION_TICK * 10);
    let votes = || core.membership().voter_ids().any(|id| id == 102);
    assert!(!votes());

    peer.let_appends();
    retry("it is promoted", || votes().then_some(()));
}

#[simulated]
fn a_member_believes_only_a_notice_of_removal_that_is_later_than_its_membership() {
    let cluster = TestCluster::start(2);
    let core = cluster.nodes[1].node().core();
    let own = core.membership().log_id().unwrap();
    let own = crate::types::to_log_id(&own);
    let (term, index) = (own.term.0, own.index.0);
    for (as_of, is_believed) in [
        (LogId::new(term - 1, index + 1), false),
        (LogId::new(term, index - 1), false),
        (own, false),
        (LogId::new(term, index + 1), true),
    ] {
        assert_eq!(core.believes_removal(as_of), is_believed, "{as_of}");
    }
    cluster.close();
}
