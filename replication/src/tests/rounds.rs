//! Which responses count for a quorum round.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use calamus_kernel::simulated;
use futures::{FutureExt, poll};
use openraft::ChangeMembers;
use tokio::runtime::Runtime;

use super::cluster::{TestNode, retry};
use super::scripted::{Arrived, ScriptedPeer};
use crate::options::NodeConfig;
use crate::test_requests::{put, txn};
use crate::types::{Membership, NodeInfo};

use super::cluster::TIMEOUT;

/// A leader with two scripted peers, which live as long as `runtime`.
pub(super) fn leader_of_scripted(
    root: &std::path::Path,
    config: NodeConfig,
    runtime: &Runtime,
) -> (TestNode, [ScriptedPeer; 2]) {
    // No election starts and no lease expires while the script runs.
    let election_timeout = Duration::from_secs(60)..Duration::from_secs(120);
    let config = NodeConfig {
        election_timeout,
        ..config
    };
    leader_with_own_timeouts(root, &config, runtime)
}

/// Like [`leader_of_scripted`], with the election timeout of `config`.
pub(super) fn leader_with_own_timeouts(
    root: &std::path::Path,
    config: &NodeConfig,
    runtime: &Runtime,
) -> (TestNode, [ScriptedPeer; 2]) {
    let node = TestNode::create(root, "n1", 101, config);
    let peers =
        runtime.block_on(async { [ScriptedPeer::start().await, ScriptedPeer::start().await] });
    let addresses = [
        &node.identity.advertise,
        &peers[0].address,
        &peers[1].address,
    ];
    let nodes: BTreeMap<u64, NodeInfo> = (101..)
        .zip(addresses)
        .map(|(id, address)| {
            (
                id,
                NodeInfo {
                    name: format!("n{}", id - 100),
                    address: address.clone(),
                    ..NodeInfo::default()
                },
            )
        })
        .collect();
    let voters: BTreeSet<u64> = nodes.keys().copied().collect();
    let membership = Membership::new(vec![voters], nodes).expect("all are nodes");
    node.on(node.node().core().initialize(&membership))
        .expect("an empty log");
    retry("it leads", || node.leading());
    (node, peers)
}

#[simulated]
fn a_response_to_an_earlier_request_does_not_confirm_a_read() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let runtime = Runtime::new().expect("threads");
    // The held streams must not time out.
    let config = NodeConfig {
        answer_limit: std::time::Duration::from_secs(120),
        ..NodeConfig::default()
    };
    let (node, [first, second]) = leader_of_scripted(root.path(), config, &runtime);
    let core = node.node().core();
    let catch_up = || {
        let last = node.engine().log_state().last;
        let has = |id| core.progress(id).matched == last.map(|last| last.index);
        retry("both peers have caught up", || {
            (has(102) && has(103)).then_some(())
        });
        last
    };
    catch_up();
    // Holding one of openraft's probes would stall replication. After this write, both streams are
    // past probing.
    node.put("warm", b"up").expect("it leads");
    let before = catch_up();
    first.hold();
    second.hold();
    let client = node.node().clone();
    drop(node.spawn(async move { client.txn(txn(vec![put("t", "k", "v")])).await }));
    let last = retry("it is in the log", || {
        node.engine()
            .log_state()
            .last
            .filter(|last| Some(*last) != before)
    });
    let append = Arrived {
        last: Some(last),
        frames: 1,
    };
    retry("both have it", || {
        (first.arrived(append) && second.arrived(append)).then_some(())
    });

    // The read reaches the core before any response does.
    let mut read = Box::pin(core.leader_read_index(None));
    node.on(async {
        assert!(poll!(&mut read).is_pending());
        core.raft
            .with_raft_state(|_| ())
            .await
            .expect("the core runs");
        // This poll starts the quorum round.
        assert!(poll!(&mut read).is_pending());
    });
    // The first peer's old response commits the entry. The second peer receives a commit note, and
    // only then does its old response arrive.
    first.let_appends_to(append);
    retry("it is committed", || node.get("k"));
    let commit = Arrived {
        last: Some(last),
        frames: 0,
    };
    retry("the second peer receives the commit", || {
        second.arrived(commit).then_some(())
    });
    second.let_appends_to(append);
    retry("the old response has arrived", || {
        (core.progress(103).matched == Some(last.index)).then_some(())
    });
    assert!(
        node.on(async { (&mut read).now_or_never() }).is_none(),
        "no probe has been answered since the read began"
    );
    // A response to a later probe confirms the read.
    second.let_heartbeats();
    assert_eq!(node.on(read), Ok(before.expect("the warm-up write")));
}

/// With the fault, the leader returns a read index although no peer responds.
#[simulated]
fn an_injected_read_index_without_a_quorum_is_found() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let fail_points = calamus_engine::replica::FailPoints::new("read_index_without_quorum");
    let config = NodeConfig {
        fail_points,
        ..NodeConfig::default()
    };
    let runtime = Runtime::new().expect("threads");
    let (node, [first, second]) = leader_of_scripted(root.path(), config, &runtime);
    first.hold();
    second.hold();
    let core = node.node().core();
    let read = node.on(async { tokio::time::timeout(TIMEOUT, core.leader_read_index(None)).await });
    assert!(
        matches!(read, Ok(Ok(_))),
        "the injected fault has no effect, so the test above proves nothing: {read:?}"
    );
}

/// The first removal is one entry, and needs the voter that stays. The second one passes through a
/// joint membership, and needs one of the voters that leave.
#[simulated]
fn a_round_needs_a_quorum_of_each_set_of_voters_in_an_uncommitted_membership() {
    for removed in [BTreeSet::from([103]), BTreeSet::from([102, 103])] {
        let root = tempfile::tempdir().expect("a temporary directory");
        let runtime = Runtime::new().expect("threads");
        let (node, peers) = leader_of_scripted(root.path(), NodeConfig::default(), &runtime);
        node.put("warm", b"up").expect("it leads");
        peers[..removed.len()].iter().for_each(ScriptedPeer::hold);

        let core = node.node().core();
        let before = core.membership();
        let raft = core.raft.clone();
        let removal = ChangeMembers::RemoveVoters(removed);
        drop(node.spawn(async move { raft.change_membership(removal, false).await }));
        retry("the change is in the log", || {
            (core.membership() != before).then_some(())
        });

        let read = |limit| {
            node.on(async { tokio::time::timeout(limit, core.leader_read_index(None)).await })
        };
        assert!(read(Duration::from_secs(1)).is_err());
        peers[0].let_heartbeats();
        assert!(matches!(read(TIMEOUT), Ok(Ok(_))));
    }
}
