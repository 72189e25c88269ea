//! What the answers on an `Ask` stream prove.

use std::sync::mpsc;
use std::time::Duration;

use calamus_disk::ids::RaftId;
use calamus_kernel::simulated;
use calamus_proto::raft::v1 as wire;
use calamus_proto::raft::v1::append_response::Result as Appended;
use calamus_proto::raft::v1::raft_client::RaftClient;
use futures::{FutureExt, poll};
use tokio::runtime::Runtime;
use tokio::time::timeout;

use super::cluster::{TIMEOUT, TestNode, retry};
use super::rounds::leader_of_scripted;
use super::scripted::ScriptedPeer;
use super::support::CLUSTER;
use crate::options::NodeConfig;
use crate::raft::questions::Questions;
use crate::types;

/// A question without an answer in this time is taken to wait.
const A_WHILE: Duration = Duration::from_millis(300);

/// The shortcuts last for the whole test.
fn rare_heartbeats() -> NodeConfig {
    let election_timeout = Duration::from_secs(100)..Duration::from_secs(200);
    NodeConfig {
        heartbeat_interval: Duration::from_secs(19),
        election_timeout,
        ..NodeConfig::default()
    }
}

fn setting() -> (tempfile::TempDir, Runtime) {
    (
        tempfile::tempdir().expect("a temporary directory"),
        Runtime::new().expect("threads"),
    )
}

fn questions_to(address: &str, runtime: &Runtime) -> Questions {
    Questions::new(
        runtime
            .block_on(RaftClient::connect(format!("http://{address}")))
            .expect("it listens"),
    )
}

fn from(id: u64) -> Option<wire::Envelope> {
    Some(types::envelope(CLUSTER, RaftId(id), RaftId(101)))
}

fn vote(term: u64, node_id: u64) -> wire::Vote {
    wire::Vote {
        term,
        node_id,
        committed: true,
    }
}

async fn accepts(questions: &Questions, term: u64, leader: u64) -> bool {
    let answer = questions.probe(from(leader), vote(term, leader)).await;
    matches!(
        answer.expect("an answer").result,
        Some(Appended::Matching(_))
    )
}

/// The core has answered the first stream a moment ago, so only the engine's vote can refuse its
/// last probe.
#[simulated]
fn a_probe_is_refused_as_soon_as_the_node_knows_a_later_vote() {
    let (root, runtime) = setting();
    let node = TestNode::create(root.path(), "n1", 101, &rare_heartbeats());
    let [old, new] = [(); 2].map(|()| questions_to(&node.identity.listen, &runtime));
    runtime.block_on(async {
        assert!(accepts(&old, 1, 77).await && accepts(&old, 1, 77).await);
        assert!(accepts(&new, 2, 78).await);
        assert!(!accepts(&old, 1, 77).await);
    });
}

#[simulated]
fn a_node_whose_core_hangs_accepts_probes_only_for_a_heartbeat_interval() {
    for (config, accepts_for_long) in [(rare_heartbeats(), true), (NodeConfig::default(), false)] {
        let (root, runtime) = setting();
        let node = TestNode::create(root.path(), "n1", 101, &config);
        let questions = questions_to(&node.identity.listen, &runtime);
        assert!(runtime.block_on(accepts(&questions, 1, 77)));
        let (has_begun, begun) = mpsc::channel();
        let (_release, released) = mpsc::channel::<()>();
        let core = node.node().core().clone();
        let hang = move || has_begun.send(()).map(|()| released.recv());
        drop(node.spawn(async move {
            core.raft
                .with_raft_state(|_| tokio::task::block_in_place(hang))
                .await
        }));
        begun.recv().expect("the core runs");
        let probe =
            |limit| runtime.block_on(async { timeout(limit, accepts(&questions, 1, 77)).await });
        if accepts_for_long {
            assert_eq!(probe(TIMEOUT), Ok(true));
        } else {
            retry("a probe waits for the core", || probe(A_WHILE).err());
        }
    }
}

#[simulated]
fn a_followers_vote_confirms_its_read_only_if_it_is_the_leaders() {
    let (root, runtime) = setting();
    let (node, peers) = leader_of_scripted(root.path(), rare_heartbeats(), &runtime);
    let term = node.leading().expect("it leads").0;
    let questions = questions_to(&node.identity.listen, &runtime);
    node.on(node.node().core().leader_read_index(None))
        .expect("the peers answer");
    peers.iter().for_each(ScriptedPeer::hold);
    runtime.block_on(async {
        let mut other = Box::pin(questions.read_index(from(102), Some(vote(term + 1, 103))));
        for _ in 0..20 {
            assert!(
                poll!(&mut other).is_pending(),
                "no voter has accepted a probe"
            );
            questions
                .read_index(from(102), Some(vote(term, 101)))
                .await
                .expect("it and the leader are a quorum");
        }
        peers[1].let_heartbeats();
        other.await.expect("a round confirms the leader");
    });
}

/// Otherwise the follower would be healthy, although no write can commit.
#[simulated]
fn a_leader_that_reaches_no_follower_stops_giving_them_read_indexes() {
    let (root, runtime) = setting();
    let (node, peers) = leader_of_scripted(root.path(), NodeConfig::default(), &runtime);
    let term = node.leading().expect("it leads").0;
    let questions = questions_to(&node.identity.listen, &runtime);
    peers.iter().for_each(ScriptedPeer::hold);
    let ask = || async {
        timeout(
            A_WHILE,
            questions.read_index(from(102), Some(vote(term, 101))),
        )
        .await
    };
    retry("a question waits for a round", || {
        runtime.block_on(ask()).err()
    });
}

#[simulated]
fn an_answer_to_a_cancelled_question_is_not_taken_for_the_next() {
    let (root, runtime) = setting();
    let node = TestNode::create(root.path(), "n1", 101, &NodeConfig::default());
    let [questions, other] = [(); 2].map(|()| questions_to(&node.identity.listen, &runtime));
    runtime.block_on(async {
        assert!(accepts(&questions, 1, 77).await);
        // It is sent on the open stream.
        accepts(&questions, 2, 78).now_or_never();
        assert!(accepts(&other, 3, 79).await);
        assert!(!accepts(&questions, 2, 78).await);
    });
}

#[simulated]
fn a_question_survives_the_restart_of_its_peer() {
    let (root, runtime) = setting();
    let mut node = TestNode::create(root.path(), "n1", 101, &NodeConfig::default());
    let mut client = runtime
        .block_on(RaftClient::connect(format!(
            "http://{}",
            node.identity.listen
        )))
        .expect("it listens");
    let questions = Questions::new(client.clone());
    assert!(runtime.block_on(accepts(&questions, 2, 77)));
    node.kill();
    node.restart();
    let heartbeat = wire::AppendRequest {
        envelope: from(77),
        vote: Some(vote(2, 77)),
        ..Default::default()
    };
    retry("the channel has reconnected", || {
        runtime.block_on(client.heartbeat(heartbeat.clone())).ok()
    });
    assert!(runtime.block_on(accepts(&questions, 2, 77)));
}

/// A scripted peer has no `Ask`.
#[simulated]
fn an_older_peer_gets_single_calls() {
    let runtime = Runtime::new().expect("threads");
    let questions = questions_to(&runtime.block_on(ScriptedPeer::start()).address, &runtime);
    runtime.block_on(async {
        assert!(accepts(&questions, 1, 77).await && accepts(&questions, 1, 77).await);
        let refusal = questions
            .read_index(from(77), None)
            .await
            .expect_err("it never leads");
        assert_eq!(refusal.code(), tonic::Code::FailedPrecondition);
    });
}
