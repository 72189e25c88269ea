//! The calls of a node that fail, or that give up waiting.

use std::sync::mpsc;
use std::time::{Duration, Instant};

use calamus_disk::ids::Term;
use calamus_kernel::simulated;
use calamus_proto::v1::{Consistency, SeenTxn};
use futures::FutureExt;
use tempfile::TempDir;

use super::cluster::{TIMEOUT, TestCluster, TestNode, retry};
use crate::consensus::ReadIndexError;
use crate::error::{NodeError, Outcome, reason};
use crate::options::NodeConfig;
use crate::test_log::Warnings;

/// A node with an empty log and no peers.
fn lone() -> (TempDir, TestNode) {
    let root = tempfile::tempdir().unwrap();
    let node = TestNode::create(root.path(), "n1", 101, &NodeConfig::default());
    (root, node)
}

#[simulated]
fn a_linearizable_read_refuses_a_transaction_that_the_database_never_had() {
    let cluster = TestCluster::start(1);
    let written = cluster.write("k", b"v");
    let node = cluster.leader();
    let read = |txn_id, timeline| {
        let seen = SeenTxn { txn_id, timeline };
        let reading = node.node().read_at_least(Consistency::Linearizable, seen);
        node.on(reading).err().map(|error| error.reason)
    };
    let (txn_id, timeline) = (written.txn_id, written.timeline);
    assert_eq!(read(txn_id, timeline), None);
    assert_eq!(read(txn_id + 100, timeline), Some(reason::NO_SUCH_TXN));
    assert_eq!(read(txn_id, !timeline), Some(reason::OTHER_TIMELINE));
    cluster.close();
}

/// Another leader may have written between the two terms.
#[simulated]
fn a_leader_confirms_only_the_term_that_it_leads() {
    let cluster = TestCluster::start(1);
    let node = cluster.leader();
    let term = node.leading().unwrap();
    let confirm = |term| node.on(node.node().core().leader_read_index(Some(term)));
    let refusal = ReadIndexError::NotLeading { leader: None };
    assert_eq!(confirm(Term(term.0 - 1)), Err(refusal));
    confirm(term).unwrap();
    cluster.close();
}

#[simulated]
fn a_wrong_list_of_lost_nodes_is_refused() {
    let (_root, node) = lone();
    let accept = |names: &[String]| node.node().accept_loss(names);
    let own = accept(&["n2".to_owned(), "n1".to_owned()]).unwrap_err();
    assert!(matches!(own, NodeError::Refused(_)), "{own}");
    assert!(own.to_string().contains("n1 runs"), "{own}");

    let many: Vec<String> = (0..65).map(|number| format!("m{number}")).collect();
    for names in [&many[..], &["x".repeat(256)]] {
        let error = accept(names).unwrap_err();
        assert!(matches!(error, NodeError::Invalid(_)), "{error}");
        assert!(error.to_string().contains("at most 64 names"), "{error}");
    }
    accept(&many[..64]).unwrap();
    accept(&["x".repeat(255)]).unwrap();
}

#[simulated]
fn a_freeze_returns_with_a_warning_if_a_write_gets_no_outcome() {
    let mut config = NodeConfig::default();
    config.merger.default_timeout = Duration::from_millis(100);
    let cluster = TestCluster::start_with(1, &config);
    cluster.write("before", b"v");
    let node = cluster.leader();
    node.disk.hang_syncs(true);
    let error = node.put("k", b"v").unwrap_err();
    assert_eq!(error.outcome, Outcome::Unknown);

    let warnings = Warnings::collect();
    node.on(node.node().freeze(true));
    warnings.assert_once("have no outcome yet");
    assert_eq!(node.put("late", b"v").unwrap_err().reason, reason::FROZEN);

    node.disk.hang_syncs(false);
    retry("the write in flight commits", || node.get("k"));
    node.on(node.node().freeze(false));
    cluster.write("after", b"v");
    cluster.close();
}

#[simulated]
fn the_wait_for_a_leader_ends_with_the_tasks_of_its_node() {
    let (_root, mut node) = lone();
    let handle = node.node().clone();
    node.kill();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let error = runtime.block_on(handle.wait_ready(TIMEOUT)).unwrap_err();
    assert!(matches!(error, NodeError::Stopped(_)), "{error}");
}

#[simulated]
fn a_shutdown_does_not_wait_for_a_core_that_hangs() {
    let (_root, node) = lone();
    let (has_begun, begun) = mpsc::channel();
    let (_release, released) = mpsc::channel::<()>();
    let hang = move || has_begun.send(()).map(|()| released.recv());
    let core = node.node().core().clone();
    drop(node.spawn(async move {
        let hanging = core.read_state(|_| tokio::task::block_in_place(hang));
        hanging.await
    }));
    begun.recv().unwrap();

    let warnings = Warnings::collect();
    let core = node.node().core();
    let began = Instant::now();
    node.on(core.shutdown("a test"));
    assert_eq!(began.elapsed().as_secs(), 5);
    warnings.assert_once("the consensus cannot shut down");
    assert!(core.stopped().now_or_never().is_some());
}

#[simulated]
fn a_shutdown_logs_that_the_core_has_panicked() {
    let (_root, node) = lone();
    let core = node.node().core();
    let read = core.read_state::<()>(|_| panic!("a planted fault"));
    node.on(read).unwrap_err();

    let warnings = Warnings::collect();
    node.on(core.shutdown("a test"));
    warnings.assert_once("the consensus has failed");
}
