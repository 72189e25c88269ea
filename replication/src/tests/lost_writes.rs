//! A follower stops, and says why, if its leader lacks entries that it has applied.

use calamus_disk::ids::{LogId, RaftId};
use calamus_kernel::simulated;
use calamus_proto::raft::v1 as wire;
use calamus_proto::raft::v1::raft_client::RaftClient;
use tonic::{Code, Status};

use super::cluster::{TestNode, retry};
use super::engines::blank_frames;
use super::support::CLUSTER;
use crate::options::NodeConfig;
use crate::types;

/// Sends blank entries of these terms from the start of the log, as the leader of `term`, and
/// commits them.
pub(super) fn append(node: &TestNode, term: u64, terms: &[u64]) -> Result<(), Status> {
    let frames = blank_frames(terms);
    let leader = 200 + term;
    let request = wire::AppendRequest {
        envelope: Some(types::envelope(
            CLUSTER,
            RaftId(leader),
            node.identity.raft_id,
        )),
        vote: Some(wire::Vote {
            term,
            node_id: leader,
            committed: true,
        }),
        previous: None,
        previous_chain: None,
        frames: frames.iter().map(types::frame_to_wire).collect(),
        committed: frames
            .last()
            .map(|last| types::plain_log_id_to_wire(last.log_id())),
    };
    node.on(async {
        let mut client = RaftClient::connect(format!("http://{}", node.identity.listen))
            .await
            .expect("it listens");
        let mut answers = client
            .append(tokio_stream::iter([request]))
            .await?
            .into_inner();
        answers.message().await.map(drop)
    })
}

#[simulated]
fn only_a_current_leader_that_lacks_applied_entries_stops_the_node() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let node = TestNode::create(root.path(), "n1", 101, &NodeConfig::default());
    append(&node, 3, &[1, 1, 3]).expect("accepted");
    let applied = || *node.node().core().applied.borrow();
    retry("the entries are applied", || {
        (applied() == Some(LogId::new(3, 2))).then_some(())
    });

    append(&node, 2, &[1, 2]).expect("a deposed leader only learns of the higher vote");
    append(&node, 4, &[1, 1, 3, 4]).expect("a new leader with the same entries is accepted");
    assert!(!node.node().status().state.starts_with("stopped"));

    let refusal = append(&node, 5, &[1, 5]).expect_err("its disk has lost two entries");
    assert_eq!(refusal.code(), Code::DataLoss, "{refusal}");
    let state = node.node().status().state;
    assert!(
        state.starts_with("stopped: the cluster has lost acknowledged writes"),
        "{state}"
    );
    assert_eq!(
        node.engine().log_id(LogId::new(3, 2).index),
        Some(LogId::new(3, 2)),
        "it keeps its entries"
    );
}

#[simulated]
fn a_difference_in_any_applied_entry_stops_the_node() {
    let leaders: [(u64, &[u64]); 4] = [(5, &[5]), (5, &[1, 3, 5]), (5, &[1, 2, 2]), (3, &[1, 1])];
    for (term, terms) in leaders {
        let root = tempfile::tempdir().expect("a temporary directory");
        let node = TestNode::create(root.path(), "n1", 101, &NodeConfig::default());
        append(&node, 3, &[1, 3, 3]).expect("accepted");
        retry("the entries are applied", || {
            let applied = *node.node().core().applied.borrow();
            (applied == Some(LogId::new(3, 2))).then_some(())
        });
        let refusal = append(&node, term, terms).expect_err("an entry differs");
        assert_eq!(refusal.code(), Code::DataLoss, "{terms:?}: {refusal}");
        assert!(node.node().status().state.starts_with("stopped"));
    }
}
