//! Bad instructions, bad streams and troubled sources of a seeding.

use std::sync::Arc;

use calamus_disk::ids::{DatabaseId, LogId, RaftId};
use calamus_disk::{LosingDisk, RealDisk};
use calamus_engine::replica::Engine;
use calamus_engine::replica::seed::SeedChunk;
use calamus_kernel::simulated;
use calamus_proto::raft::v1 as wire;
use futures::{Stream, StreamExt};
use tonic::{Code, Status};

use super::cluster::{TIMEOUT, TestCluster, TestNode};
use super::engines::{self, commit, commit_value};
use super::scripted::ScriptedPeer;
use super::support;
use crate::cluster::seeding::filling::{Filling, SeedMonitor};
use crate::cluster::seeding::pace::Pace;
use crate::cluster::seeding::{SeedingError, from_wire, resume_to_wire, source};
use crate::cluster::trimming;
use crate::options::NodeConfig;
use crate::raft::peers;
use crate::types;

/// The messages that `engine` sends for a seed.
fn messages_of(
    engine: &Engine,
    resume: Option<wire::SeedResume>,
) -> impl Stream<Item = Result<wire::SeedChunk, Status>> + use<> {
    let request = wire::SeedRequest {
        resume,
        ..wire::SeedRequest::default()
    };
    let pace = Arc::new(Pace::new(0));
    source::stream_now(engine.clone(), pace, u64::MAX, request, |_| {})
}

fn monitor(at_least: LogId) -> SeedMonitor<'static> {
    SeedMonitor {
        at_least,
        stall_limit: TIMEOUT,
        progress: &|_, _| {},
    }
}

/// Continues `filling` with the stream of `source`.
async fn feed(
    filling: &mut Filling,
    source: &Engine,
    at_least: LogId,
) -> Result<bool, SeedingError> {
    let resume = filling.resume().await?;
    let resume = resume.map(|resume| resume_to_wire(source, &resume));
    let chunks = messages_of(source, resume).map(|message| from_wire(message?));
    let interrupted = std::future::pending();
    filling.feed(chunks, &monitor(at_least), interrupted).await
}

/// Completes `filling` from `source`, and compares their states.
async fn assert_completes(mut filling: Filling, source: &Engine) {
    let applied = source.applied();
    let at_least = applied.log_id.expect("a log");
    let fed = feed(&mut filling, source, at_least).await;
    assert!(fed.expect("a sound stream"));
    let verified = filling.verify(&monitor(at_least)).await;
    verified.expect("sound data");
    let seeded = filling.finish().expect("it is verified");
    assert_eq!(seeded.verified.applied(), applied);
}

#[simulated]
async fn a_seed_that_ends_too_early_is_continued() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let source = engines::engine(root.path(), "source");
    let target = engines::engine(root.path(), "target");
    commit(&source, 0);
    let mut filling = Filling::begin(&target).await.expect("it is free");

    let needed = LogId::new(1, 1);
    let result = feed(&mut filling, &source, needed).await;
    let Err(SeedingError::TooOld { got, wanted }) = result else {
        panic!("{result:?}");
    };
    assert_eq!((got, wanted), (Some(LogId::new(1, 0)), needed));

    commit(&source, 1);
    assert_completes(filling, &source).await;
}

#[simulated]
async fn data_that_was_dropped_or_is_not_verified_is_never_installed() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let source = engines::engine(root.path(), "source");
    let target = engines::engine(root.path(), "target");
    commit(&source, 0);
    let at_least = LogId::new(1, 0);
    let reason = |result: Result<(), SeedingError>| match result {
        Err(SeedingError::Unusable(why)) => why,
        other => panic!("{other:?}"),
    };

    let mut unverified = Filling::begin(&target).await.expect("it is free");
    let fed = feed(&mut unverified, &source, at_least).await;
    assert!(fed.expect("a sound stream"));
    assert_eq!(reason(unverified.finish().map(drop)), "it is not verified");

    let mut dropped = Filling::begin(&target).await.expect("it is free again");
    let garbage = futures::stream::iter([Ok(SeedChunk::Manifest("garbage".into()))]);
    let monitor = monitor(at_least);
    let fed = dropped
        .feed(garbage, &monitor, std::future::pending())
        .await;
    assert!(fed.is_err() && dropped.is_gone());
    let fed = feed(&mut dropped, &source, at_least).await;
    assert_eq!(reason(fed.map(drop)), "the received data was dropped");
    let verified = dropped.verify(&monitor).await;
    assert_eq!(reason(verified), "the received data was dropped");
    assert_eq!(target.applied().log_id, None);

    let filling = Filling::begin(&target).await.expect("it is free again");
    assert_completes(filling, &source).await;
}

#[simulated]
async fn a_source_does_not_resume_the_seed_of_another_database() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let source = engines::engine(root.path(), "source");
    let target = engines::engine(root.path(), "target");
    commit(&source, 0);
    let mut filling = Filling::begin(&target).await.expect("it is free");
    let fed = feed(&mut filling, &source, LogId::new(1, 1)).await;
    fed.expect_err("it ends too early");
    let resume = filling.resume().await.expect("the disk works");
    let resume = resume_to_wire(&target, &resume.expect("it has a manifest"));

    let other_id = DatabaseId(support::DATABASE.0 ^ 1);
    let other = Engine::create(
        Arc::new(RealDisk::new()),
        &root.path().join("other"),
        &source.identity(),
        other_id,
        support::options(),
    );
    let other = other.expect("a new directory");
    let messages: Vec<_> = messages_of(&other, Some(resume)).collect().await;
    let [Err(refusal)] = &messages[..] else {
        panic!("{messages:?}");
    };
    assert_eq!(refusal.code(), Code::InvalidArgument);
    for id in [support::DATABASE, other_id] {
        assert!(refusal.message().contains(&id.to_string()), "{refusal}");
    }
}

#[simulated]
async fn a_source_without_space_for_a_checkpoint_sends_its_frames() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let disk = LosingDisk::new();
    let identity = support::identity(1, "source", "nowhere:1");
    let source = support::create(Arc::new(disk.clone()), &root.path().join("s"), &identity);
    let target = engines::engine(root.path(), "target");
    // This is more than the reserve can hold.
    (0..56).for_each(|number| commit_value(&source, number, &[7; 100_000]));
    assert!(source.status().checkpoint_lag_bytes > 4 << 20);
    let before = source.checkpointed();
    disk.set_space_limit(Some(0));

    let filling = Filling::begin(&target).await.expect("it is free");
    assert_completes(filling, &source).await;
    assert_eq!(source.checkpointed(), before, "so this proves nothing");
}

/// Instructs `node` to seed itself up to the state of `leader`, from the nodes at `sources`.
fn instruct(leader: &TestNode, node: &TestNode, sources: &[(RaftId, &str)]) -> Result<(), Status> {
    let source = |(raft_id, address): &(RaftId, &str)| wire::SeedSource {
        raft_id: raft_id.0,
        name: format!("n{}", raft_id.0),
        address: (*address).to_owned(),
    };
    let at_least = leader.engine().applied().log_id;
    let request = wire::InstallSnapshotRequest {
        envelope: leader.node().core().peers.envelope(node.identity.raft_id),
        vote: Some(types::vote_to_wire(&leader.node().core().vote())),
        at_least: at_least.map(types::plain_log_id_to_wire),
        sources: sources.iter().map(source).collect(),
    };
    leader.on(async {
        let mut client = peers::client_at(&node.identity.advertise, TIMEOUT).expect("an address");
        let mut answers = client.install_snapshot(request).await?.into_inner();
        while answers.message().await?.is_some() {}
        Ok(())
    })
}

#[simulated]
fn a_node_is_seeded_after_bad_instructions_and_broken_streams() {
    let cluster = TestCluster::start(1);
    cluster.write("key", b"value");
    let leader = cluster.leader();
    let node = TestNode::create(cluster.root.path(), "n9", 109, &NodeConfig::default());

    let refusal = instruct(leader, &node, &[]).expect_err("there is no source");
    assert_eq!(refusal.code(), Code::InvalidArgument);
    assert_eq!(refusal.message(), "the instruction has no sources");

    let scripted = leader.on(ScriptedPeer::start());
    let broken = (RaftId(102), scripted.address.as_str());
    let mut truncated: Vec<_> = leader.on(async {
        let messages = messages_of(leader.engine(), None);
        messages
            .map(|message| message.expect("sound"))
            .collect()
            .await
    });
    truncated.pop();
    for (stream, part) in [
        (vec![wire::SeedChunk::default()], "the chunk has no kind"),
        (truncated, "the stream ended before it was done"),
    ] {
        scripted.supplies.lock().seed = Some(stream);
        let failure = instruct(leader, &node, &[broken]).expect_err(part);
        assert_eq!(failure.code(), Code::Unavailable);
        assert!(failure.message().contains(part), "{failure}");
        assert_eq!(node.engine().applied().log_id, None);
    }

    let begun = node.node().seeding().begun();
    let sound = (leader.identity.raft_id, leader.identity.advertise.as_str());
    instruct(leader, &node, &[broken, sound]).expect("one source is sound");
    assert_eq!(node.engine().applied(), leader.engine().applied());
    let begun_since = node.node().seeding().begun() - begun;
    assert_eq!(begun_since, 0, "pages were sent twice");
    cluster.close();
}

/// A checkpoint and the stop wake the task at once, and it sees either of them first.
#[simulated]
fn trimming_ends_with_the_consensus_although_a_checkpoint_is_new() {
    let cluster = TestCluster::start(1);
    cluster.write("key", b"value");
    let node = cluster.leader();
    let core = node.node().core();
    node.on(core.shutdown("the test ends it"));
    node.engine().checkpoint().expect("the disk works");
    for _ in 0..20 {
        let trimming = trimming::run(node.engine().clone(), core.clone());
        let ended = node.on(async { tokio::time::timeout(TIMEOUT, trimming).await });
        assert!(ended.is_ok(), "the task outlives the consensus");
    }
    cluster.close();
}
