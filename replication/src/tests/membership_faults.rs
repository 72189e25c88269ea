//! Changes of the membership that are refused or interrupted. The error must say whether anything
//! has changed.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, Instant};

use calamus_disk::ids::{LogId, RaftId};
use calamus_engine::journal::{Frame, FrameKind, Payload};
use calamus_harness::ports::free_address;
use calamus_kernel::simulated;
use calamus_proto::raft::v1 as wire;
use calamus_proto::v1::{AddRequest, Aim, Member, ObserveRequest, RemoveRequest, ReplaceRequest};
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;

use super::cluster::{TIMEOUT, TestCluster, TestNode, retry};
use super::restarts::without_timers;
use super::rounds::leader_of_scripted;
use super::scripted::ScriptedPeer;
use super::support::CLUSTER;
use crate::cluster::membership::unstarted_name;
use crate::error::NodeError;
use crate::node::Node;
use crate::options::NodeConfig;
use crate::raft::peers;
use crate::types::{self, Membership, NodeInfo, RaftVote};

/// Asserts the kind of an error, and a part of its message.
macro_rules! assert_error {
    ($result:expr, $kind:ident, $part:expr) => {{
        let result = $result;
        let is_right = matches!(&result, Err(NodeError::$kind(why)) if why.contains($part));
        assert!(is_right, "{result:?}");
    }};
}

/// An observer that does not run.
fn absent(name: &str, raft_id: u64) -> AddRequest {
    AddRequest {
        name: name.to_owned(),
        raft_id,
        address: free_address().expect("a free port"),
        aim: Aim::Observer.into(),
        ..AddRequest::default()
    }
}

fn add(leader: &TestNode, request: AddRequest) -> Result<(), NodeError> {
    leader.on(leader.node().add(request)).map(drop)
}

fn replace(leader: &TestNode, old: &str, new: AddRequest) -> Result<(), NodeError> {
    let request = ReplaceRequest {
        old: old.to_owned(),
        new: Some(new),
        old_may_be_alive: false,
    };
    leader.on(leader.node().replace(request)).map(drop)
}

fn last_entry(node: &TestNode) -> LogId {
    node.engine().log_state().last.expect("a log")
}

/// The names of the voters and of the other members, in the newest membership.
fn roles(node: &TestNode) -> (Vec<String>, Vec<String>) {
    let newest = node.on(node.node().core().effective_membership());
    let members = types::members::members(newest.expect("it runs").membership());
    let names = |voter: bool| {
        let members = members.iter().filter(|member| member.voter == voter);
        members.map(|member| member.name.clone()).collect()
    };
    (names(true), names(false))
}

#[simulated]
fn requests_that_contradict_the_membership_change_nothing() {
    let mut cluster = TestCluster::start(3);
    cluster.nodes[2].kill();
    let leader = &cluster.nodes[0];
    add(leader, absent("observer", 7)).expect("it leads");
    let before = last_entry(leader);

    let unknown_aim = AddRequest {
        aim: 9,
        ..absent("new", 8)
    };
    assert_error!(add(leader, unknown_aim), Invalid, "no aim number 9");
    assert_error!(
        add(leader, absent("new", 7)),
        Refused,
        "is observer already"
    );
    for (old, new, part) in [
        ("n3", absent("n3", 8), "start it with --join"),
        ("observer", absent("new", 8), "observer does not vote"),
        ("n3", absent("new", 7), "is observer at"),
        ("n3", absent("observer", 7), "is observer at"),
        ("n3", absent("observer", 8), "choose another name"),
    ] {
        assert_error!(replace(leader, old, new), Refused, part);
    }
    assert_eq!(last_entry(leader), before);

    let rejoin = AddRequest {
        replace: true,
        ..absent("n3", 9)
    };
    add(leader, rejoin).expect("the old n3 is down");
    let before = last_entry(leader);
    let second = replace(leader, "n3", absent("new", 8));
    assert_error!(second, Busy, "n3 is being replaced already");
    assert_eq!(last_entry(leader), before);

    cluster.nodes[2].restart();
    retry("the abandoned rejoin is removed", || {
        (cluster.leader().node().members().len() == 4).then_some(())
    });
    cluster.close();
}

/// Two directories with one raft id could vote twice in a term.
#[simulated]
fn an_unstarted_member_is_claimed_once_and_under_a_free_name() {
    let cluster = TestCluster::start(1);
    let leader = cluster.leader();
    let unstarted = unstarted_name(7);
    add(leader, absent(&unstarted, 7)).expect("it leads");

    let namesake = replace(leader, &unstarted, absent("n1", 7));
    assert_error!(namesake, Refused, "another member is called n1");
    assert_eq!(roles(leader).1, [unstarted.as_str()]);

    let claim = absent("n2", 7);
    replace(leader, &unstarted, claim.clone()).expect("the first claim");
    for again in [claim, absent("n3", 7)] {
        let result = replace(leader, &unstarted, again);
        assert_error!(result, Refused, "it has started, or was removed");
    }
    assert_eq!(roles(leader).1, ["n2"]);
    cluster.close();
}

#[simulated]
fn a_cluster_does_not_begin_with_two_members_of_one_raft_id() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let node = TestNode::create(root.path(), "n1", 101, &NodeConfig::default());
    let member = |name: &str| Member {
        name: name.to_owned(),
        raft_id: 101,
        address: node.identity.advertise.clone(),
        ..Member::default()
    };
    let result = node.on(node.node().bootstrap_with(&[member("n1"), member("n2")]));
    assert_error!(result, Invalid, "the same raft id");
    assert_eq!(node.engine().log_state().last, None);

    let result = node.on(node.node().bootstrap_with(&[member("n1")]));
    result.expect("the log is still empty");
    retry("it leads", || node.leading());
}

#[simulated]
fn a_stopped_node_refuses_a_change_with_its_reason() {
    let cluster = TestCluster::start(1);
    let node = cluster.leader();
    node.on(node.node().core().shutdown("the disk is gone"));
    assert_error!(add(node, absent("n2", 7)), Stopped, "the disk is gone");
    cluster.close();
}

#[simulated]
fn a_leader_changes_nothing_before_its_first_commit() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let runtime = Runtime::new().expect("threads");
    let (mut node, scripted) = leader_of_scripted(root.path(), without_timers(), &runtime);
    let old_term = last_entry(&node).term;
    node.kill();
    hold_appends(&scripted);
    node.restart();
    let core = node.node().core();
    node.on(core.raft.trigger().elect(false)).expect("it runs");
    let first = retry("it is elected", || {
        Some(last_entry(&node)).filter(|last| last.term > old_term)
    });

    let began = Instant::now();
    let result = add(&node, absent("n4", 104));
    assert!(
        matches!(result, Err(NodeError::NotLeader { leader: None })),
        "{result:?}"
    );
    assert_eq!(began.elapsed().as_secs(), 10);
    assert_eq!(last_entry(&node), first);

    scripted.iter().for_each(ScriptedPeer::let_appends);
    add(&node, absent("n4", 104)).expect("it waits for the first commit");
}

fn hold_appends(scripted: &[ScriptedPeer]) {
    for peer in scripted {
        peer.hold();
        peer.let_heartbeats();
    }
}

/// Begins a change, for which `scripted` acknowledge nothing.
fn begin<T: Send + 'static>(
    leader: &TestNode,
    scripted: &[ScriptedPeer],
    change: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    // The leader needs an answer to a heartbeat, to count a voter as alive.
    std::thread::sleep(Duration::from_secs(1));
    hold_appends(scripted);
    let before = last_entry(leader);
    let changing = leader.spawn(change);
    retry("the first step is in the log", || {
        (last_entry(leader) > before).then_some(())
    });
    changing
}

/// Lets the waiting entry commit, once the leader accepts no further one.
fn commit_during_a_transfer(leader: &TestNode, successor: &ScriptedPeer) {
    let core = leader.node().core();
    let transfer = leader.on(core.raft.trigger().transfer_leader(102));
    transfer.expect("it runs");
    retry("the transfer has begun", || {
        successor.has_seen_transfer().then_some(())
    });
    successor.let_appends();
}

/// Demotes `n2`, with force if it needs that.
async fn demote(leader: Node) -> Result<(), NodeError> {
    let request = ObserveRequest {
        name: "n2".to_owned(),
        force_cluster_id: CLUSTER.to_string(),
    };
    leader.observe(request).await.map(drop)
}

/// The leader of three voters, of which `n2` is scripted and `n3` is dead.
fn leader_with_a_dead_voter(root: &Path, runtime: &Runtime) -> (TestNode, [ScriptedPeer; 1]) {
    let node = TestNode::create(root, "n1", 101, &without_timers());
    let scripted = [runtime.block_on(ScriptedPeer::start())];
    let info = |name: &str, address: &str| NodeInfo {
        name: name.to_owned(),
        address: address.to_owned(),
        ..NodeInfo::default()
    };
    let nodes = BTreeMap::from([
        (101, info("n1", &node.identity.advertise)),
        (102, info("n2", &scripted[0].address)),
        (103, info("n3", &free_address().expect("a free port"))),
    ]);
    let membership = Membership::new(vec![BTreeSet::from([101, 102, 103])], nodes);
    let core = node.node().core();
    let initialized = node.on(core.initialize(&membership.expect("all are nodes")));
    initialized.expect("an empty log");
    retry("it leads", || node.leading());
    (node, scripted)
}

#[simulated]
fn a_change_that_the_next_leader_overwrites_is_unknown() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let runtime = Runtime::new().expect("threads");
    let (node, scripted) = leader_of_scripted(root.path(), without_timers(), &runtime);
    node.put("key", b"value").expect("it leads");
    let previous = last_entry(&node);
    let chain = node.engine().last_chain();
    let demoting = begin(&node, &scripted, demote(node.node().clone()));

    let log_id = LogId::new(5, previous.index.0 + 1);
    let empty = Payload::new(bytes::Bytes::new());
    let blank = Frame::encode(FrameKind::Blank, log_id, None, chain, empty);
    let append = wire::AppendRequest {
        envelope: Some(types::envelope(CLUSTER, RaftId(103), node.identity.raft_id)),
        vote: Some(types::vote_to_wire(&RaftVote::new_committed(5, 103))),
        previous: Some(types::plain_log_id_to_wire(previous)),
        previous_chain: Some(chain),
        frames: vec![types::frame_to_wire(&blank)],
        committed: None,
    };
    node.on(async {
        let mut client = peers::client_at(&node.identity.advertise, TIMEOUT).expect("an address");
        let answers = client.append(tokio_stream::iter([append])).await;
        let answer = answers.expect("it listens").into_inner().message().await;
        answer.expect("it accepts the entry");
    });

    let result = node.on(demoting).expect("no panic");
    assert_error!(&result, Unknown, "leadership was lost");
    assert!(!format!("{result:?}").contains("taken out"), "{result:?}");
    assert_eq!(roles(&node).0, ["n1", "n2", "n3"]);
}

/// openraft refuses the second step with the same error as a first one, which changes nothing.
#[simulated]
fn a_change_whose_second_step_is_refused_is_unknown() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let runtime = Runtime::new().expect("threads");
    let (node, scripted) = leader_with_a_dead_voter(root.path(), &runtime);
    // This removes two voters, so it takes two steps.
    let request = RemoveRequest {
        name: "n2".to_owned(),
        force_cluster_id: CLUSTER.to_string(),
    };
    let leader = node.node().clone();
    let removal = async move { leader.remove(request).await };
    let removing = begin(&node, &scripted, removal);

    commit_during_a_transfer(&node, &scripted[0]);

    let result = node.on(removing).expect("no panic");
    assert_error!(result, Unknown, "the membership changed in part");
    let newest = node.node().core().membership();
    assert_eq!(newest.membership().get_joint_config().len(), 2);
}

#[simulated]
fn a_forced_demotion_removes_the_dead_voters() {
    let mut cluster = TestCluster::start(3);
    cluster.nodes[2].kill();
    let leader = &cluster.nodes[0];
    let result = leader.on(demote(leader.node().clone()));
    result.expect("it is forced");
    let (voters, others) = roles(leader);
    assert_eq!(voters, ["n1"]);
    assert_eq!(others, ["n2"]);
    cluster.write("key", b"value");
    cluster.close();
}

#[simulated]
fn a_forced_demotion_that_fails_after_the_removal_reports_the_removal() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let runtime = Runtime::new().expect("threads");
    let (node, scripted) = leader_with_a_dead_voter(root.path(), &runtime);
    let demoting = begin(&node, &scripted, demote(node.node().clone()));
    commit_during_a_transfer(&node, &scripted[0]);

    let result = node.on(demoting).expect("no panic");
    assert_error!(
        &result,
        Unknown,
        "1 voters that do not answer were taken out"
    );
    assert_error!(&result, Unknown, "n2 still votes");
    assert_eq!(roles(&node).0, ["n1", "n2"]);
}
