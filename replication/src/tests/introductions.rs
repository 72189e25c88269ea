//! Faults during the check for a rolled-back directory.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use calamus_disk::error::StorageError;
use calamus_disk::ids::{LogId, RaftId};
use calamus_disk::{Disk, DiskInFront, RealDisk};
use calamus_engine::replica::Engine;
use calamus_kernel::simulated;
use calamus_proto::raft::v1 as wire;
use calamus_proto::raft::v1::raft_client::RaftClient;
use tokio::runtime::Runtime;

use super::cluster::{TIMEOUT, retry};
use super::rounds::leader_of_scripted;
use super::scripted::Introductions;
use super::{engines, support};
use crate::cluster::REFUSAL_FILE;
use crate::consensus::StopCause;
use crate::groups::ConsensusGroups;
use crate::options::Reach;
use crate::test_log::Warnings;
use crate::{Node, NodeConfig, NodeError, types};

/// A default database without peers, and the settings of a copy beside it.
async fn default_and_group(root: &Path) -> (Node, NodeConfig) {
    let engine = engines::engine(root, "default");
    let default = Node::start(engine, NodeConfig::default()).await;
    let default = default.expect("the node starts");
    let group = ConsensusGroups::of(&default).group("1");
    let config = NodeConfig {
        reach: Reach::default().in_group(group),
        ..NodeConfig::default()
    };
    (default, config)
}

#[simulated]
async fn a_rolled_back_copy_is_refused_although_the_refusal_cannot_be_stored() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let (_default, config) = default_and_group(root.path()).await;
    let copy = Node::start(engines::engine(root.path(), "copy"), config.clone()).await;
    let copy = copy.expect("the copy opens");
    copy.bootstrap().await.expect("an empty log");
    copy.wait_ready(TIMEOUT).await.expect("it leads");
    copy.shutdown(false).await.expect("a last checkpoint");

    let warnings = Warnings::collect();
    // Each of these directories is the copy as it was before its first entry.
    for (name, is_writable) in [("unwritable", false), ("writable", true)] {
        let engine = engines::engine(root.path(), name);
        let directory = root.path().join(name);
        if !is_writable {
            let obstacle = directory.join(format!("{REFUSAL_FILE}.new"));
            std::fs::create_dir(obstacle).expect("created");
        }
        let result = Node::start(engine, config.clone()).await.map(drop);
        assert!(
            matches!(&result, Err(NodeError::RolledBack(why)) if why.contains("lacks the entry")),
            "{name}: {result:?}"
        );
        assert_eq!(directory.join(REFUSAL_FILE).exists(), is_writable);
    }
    warnings.assert_once("cannot write the file `rolled-back`");
}

#[simulated]
async fn a_copy_does_not_open_if_the_default_database_stops_before_it_is_cleared() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let (default, config) = default_and_group(root.path()).await;
    default.core().peers.clearance.withhold();
    let mut opening = Box::pin(Node::start(engines::engine(root.path(), "copy"), config));
    let early = tokio::time::timeout(TIMEOUT, &mut opening).await;
    assert!(early.is_err(), "the copy has not waited");

    default.core().shutdown("its check has failed").await;
    let result = opening.await.map(drop);
    assert!(
        matches!(&result, Err(NodeError::Stopped(why)) if why.contains("check for a rollback")),
        "{result:?}"
    );
    // Nothing is known against the copy itself.
    assert!(!root.path().join("copy").join(REFUSAL_FILE).exists());
}

/// Panics when it is asked for the stored refusal.
struct PanickingDisk(RealDisk);

impl DiskInFront for PanickingDisk {
    fn behind(&self) -> &dyn Disk {
        &self.0
    }

    fn exists(&self, path: &Path) -> Result<bool, StorageError> {
        assert!(!path.ends_with(REFUSAL_FILE), "a planted bug");
        self.0.exists(path)
    }
}

#[tokio::test]
async fn a_check_that_panics_has_not_passed() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let disk = Arc::new(PanickingDisk(RealDisk::new()));
    let identity = support::identity(1, "n1", "nowhere:1");
    let engine = support::create(disk, &root.path().join("n1"), &identity);
    let result = Node::start(engine, NodeConfig::default()).await.map(drop);
    assert!(
        matches!(&result, Err(NodeError::Stopped(why)) if why.contains("a planted bug")),
        "{result:?}"
    );
}

/// The other member and the node itself are a majority, and know of nothing.
#[simulated]
fn a_node_waits_for_the_one_member_that_knows_of_its_rollback_and_remembers_the_answer() {
    for (failures, delay_millis) in [(0, 1_800), (2, 500)] {
        let root = tempfile::tempdir().expect("a temporary directory");
        let runtime = Runtime::new().expect("threads");
        let (mut node, peers) = leader_of_scripted(root.path(), NodeConfig::default(), &runtime);
        node.kill();
        *peers[1].introductions.lock() = Introductions {
            failures,
            delay: Duration::from_millis(delay_millis),
            contradiction: "it has promised more".to_owned(),
        };
        node.restart();
        let cause = retry("the node stops", || {
            let core = node.node().core();
            assert!(core.peers.clearance.check().is_err());
            core.stop_cause()
        });
        assert_eq!(cause, StopCause::RolledBack);

        node.kill();
        *peers[1].introductions.lock() = Introductions::default();
        let disk = Arc::new(RealDisk::new());
        let (engine, _) = Engine::open(disk, &node.directory, support::options()).expect("opens");
        let result = runtime.block_on(Node::start(engine, NodeConfig::default()));
        let result = result.map(drop);
        assert!(
            matches!(result, Err(NodeError::RolledBack(_))),
            "{result:?}"
        );
    }
}

#[simulated]
fn a_leader_holds_a_follower_to_exactly_the_entries_that_it_has_acknowledged() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let runtime = Runtime::new().expect("threads");
    let (node, peers) = leader_of_scripted(root.path(), NodeConfig::default(), &runtime);
    let core = node.node().core();
    node.put("k", b"acknowledged").expect("it leads");
    let last = node.engine().log_state().last.expect("an entry");
    retry("the follower has caught up", || {
        (core.progress(102).matched == Some(last.index)).then_some(())
    });
    peers[0].hold();
    node.put("k", b"only sent").expect("a quorum is left");

    let is_refused = |index| {
        let request = wire::IntroduceRequest {
            envelope: Some(types::envelope(support::CLUSTER, RaftId(102), RaftId(101))),
            vote: Some(types::vote_to_wire(&core.vote())),
            last_log: Some(types::plain_log_id_to_wire(LogId::new(last.term.0, index))),
        };
        runtime.block_on(async {
            let address = format!("http://{}", node.identity.listen);
            let mut client = RaftClient::connect(address).await.expect("it listens");
            let answer = client.introduce(request).await.expect("it answers");
            !answer.into_inner().contradiction.is_empty()
        })
    };
    assert!(is_refused(last.index.0 - 1));
    assert!(!is_refused(last.index.0));
}
