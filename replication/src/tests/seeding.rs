//! The behaviour of a node during and after seeding.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use calamus_disk::LosingDisk;
use calamus_disk::ids::{LogId, LogIndex};
use calamus_engine::replica::Engine;
use calamus_engine::replica::seed::{SeedChunk, SeedError};
use calamus_kernel::simulated;
use openraft::storage::RaftStateMachine;
use tokio::sync::watch;

use super::cluster::{TestCluster, retry};
use super::engines::{append, commit, engine};
use super::replication::{purge_past, write_range};
use super::support;
use crate::options::NodeConfig;
use crate::raft::log_store::SwitchGate;
use crate::raft::state_machine::{Seeded, StateMachine, Ticket, meta_of};
use crate::raft::stop_reason::StopReason;
use crate::raft::view::RaftRole;
use crate::types::to_log_id;

/// Seeds `target` from `source`, which finishes a checkpoint while its pages are copied.
fn seed_over_a_checkpoint(source: &Engine, target: &Engine) -> Seeded {
    let mut stream = source.seed_source(u64::MAX).expect("a source");
    let mut receiver = target.seed_receiver().expect("a receiver");
    receiver
        .feed(
            stream
                .next(64 << 10)
                .expect("readable")
                .expect("a manifest"),
        )
        .expect("right");
    commit(source, 1000);
    source.checkpoint().expect("works");
    while let Some(chunk) = stream.next(64 << 10).expect("readable") {
        receiver.feed(chunk).expect("right");
    }
    let verified = receiver.verify().expect("right");
    let meta = meta_of(&verified.applied()).expect("no membership");
    Seeded {
        verified,
        meta,
        bytes: 0,
    }
}

/// Where a stream of `engine` ends.
fn end_of_stream(engine: &Engine) -> Option<LogId> {
    let mut stream = engine
        .seed_source(u64::MAX)
        .expect("a source")
        .frames_beside();
    let chunks = std::iter::from_fn(|| stream.next(64 << 10).expect("readable"));
    chunks.last().and_then(|chunk| match chunk {
        SeedChunk::Done { last, .. } => last,
        other => panic!("{other:?} at the end"),
    })
}

/// Installs a seed that ends after its checkpoint, and checks the snapshot that the node then
/// offers. `held` is whether the journal already holds the seed's last entry.
async fn offers_what_it_installed(held: bool) {
    let root = tempfile::tempdir().expect("a temporary directory");
    let source = engine(root.path(), "source");
    let target = engine(root.path(), "target");
    (0..5).for_each(|number| commit(&source, number));
    source.checkpoint().expect("works");
    let seeded = seed_over_a_checkpoint(&source, &target);
    let end = to_log_id(&seeded.meta.last_log_id.expect("not empty"));
    if held {
        append(
            &target,
            source
                .read_frames(LogIndex(0), end.index.next(), usize::MAX)
                .expect("kept"),
        );
    }
    let applied = watch::Sender::new(None);
    let mut machine = StateMachine::new(
        target.clone(),
        applied,
        SwitchGate::default(),
        StopReason::default(),
    );
    let meta = seeded.meta.clone();
    machine
        .install_snapshot(&meta, Ticket::Seeded(Box::new(seeded)))
        .await
        .expect("installed");
    assert_eq!(target.applied().log_id, Some(end));
    let checkpointed = target.checkpointed().log_id;
    assert!(
        checkpointed.is_none_or(|checkpointed| checkpointed.index < end.index),
        "{checkpointed:?} reaches {end}"
    );
    // openraft has purged up to `end`.
    let current = machine
        .get_current_snapshot()
        .await
        .expect("readable")
        .expect("there");
    assert_eq!(current.meta, meta, "less is offered than was purged");
    assert!(
        end_of_stream(&target) >= Some(end),
        "a seeding would end too early"
    );
    // A later checkpoint supersedes the installed snapshot.
    commit(&target, 2000);
    target.checkpoint().expect("works");
    let current = machine
        .get_current_snapshot()
        .await
        .expect("readable")
        .expect("there");
    assert_eq!(
        current.meta,
        meta_of(&target.checkpointed()).expect("no membership")
    );
}

#[simulated]
async fn a_seeded_node_offers_at_least_what_it_has_purged() {
    offers_what_it_installed(false).await;
}

#[simulated]
async fn a_node_that_held_the_end_of_its_seed_offers_it_too() {
    offers_what_it_installed(true).await;
}

#[simulated]
async fn a_seed_whose_end_is_only_queued_is_installed_after_the_sync() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let source = engine(root.path(), "source");
    let disk = LosingDisk::new();
    let identity = support::identity(1, "target", "nowhere:1");
    let target = support::create(Arc::new(disk.clone()), &root.path().join("t"), &identity);
    (0..5).for_each(|number| commit(&source, number));
    source.checkpoint().expect("works");
    let seeded = seed_over_a_checkpoint(&source, &target);
    let meta = seeded.meta.clone();
    let end = to_log_id(&meta.last_log_id.expect("not empty"));
    let frames = source.read_frames(LogIndex(0), end.index.next(), usize::MAX);
    disk.hang_syncs(true);
    let queued = target.append(frames.expect("kept"), Box::new(drop));
    queued.expect("the journal takes frames");

    let mut machine = StateMachine::new(
        target.clone(),
        watch::Sender::new(None),
        SwitchGate::default(),
        StopReason::default(),
    );
    let mut installing = Box::pin(machine.install_snapshot(&meta, Ticket::Seeded(seeded.into())));
    let early = tokio::time::timeout(Duration::from_secs(1), &mut installing).await;
    // Release the syncs before asserting, or a failing test would hang.
    disk.hang_syncs(false);
    assert!(early.is_err(), "an acknowledgement before the sync");
    installing.await.expect("installed");
    assert_eq!(target.log_state().durable, Some(end));
}

/// Kills `node`, purges the log past its end, and seeds it during writes and checkpoints. Returns
/// whether the seed ended after its checkpoint.
fn seed_under_load(cluster: &mut TestCluster, node: usize) -> bool {
    let engine = cluster.nodes[node].engine();
    let last = engine.log_state().last.expect("a log").index.0;
    let generation = engine.status().generation;
    cluster.nodes[node].kill();
    purge_past(cluster, last);
    cluster.nodes[node].restart();
    let mut number = 0;
    retry("the node is seeded", || {
        cluster.write(
            &format!("load{}", number % 7),
            format!("{number}").as_bytes(),
        );
        cluster.leader().engine().checkpoint().expect("works");
        number += 1;
        (cluster.nodes[node].engine().status().generation > generation).then_some(())
    });
    let checkpointed = cluster.nodes[node].engine().checkpointed().log_id;
    let declared = retry("it is installed", || {
        cluster.nodes[node].node().core().declared_snapshot()
    });
    checkpointed.is_none_or(|checkpointed| checkpointed.index < declared.index)
}

#[simulated]
#[ignore = "long"]
fn a_seeded_node_that_leads_seeds_the_next() {
    // Without a limit, the pages are copied in no simulated time, and no checkpoint comes between.
    let config = NodeConfig {
        seed_bytes_per_second: 32 << 20,
        ..NodeConfig::default()
    };
    let mut cluster = TestCluster::start_with(5, &config);
    // Write more than the stream can buffer, so that copying the pages takes a while.
    for number in 0..320 {
        cluster.write(&format!("large{number}"), &[b'x'; 64 << 10]);
    }
    let leader = cluster.leader_index();
    let seeded = (leader + 1) % 5;
    let lagging = (leader + 2) % 5;
    cluster.nodes[lagging].kill();
    let above = seed_under_load(&mut cluster, seeded);
    assert!(above, "no checkpoint finished while pages were copied");
    let name = cluster.nodes[seeded].identity.name.clone();
    retry("the seeded node leads", || {
        let leader = cluster.leader();
        drop(leader.on(crate::election::transfer::to_named(
            leader.node().core(),
            &name,
        )));
        cluster.nodes[seeded].leading()
    });
    cluster.nodes[lagging].restart();
    let end = cluster.nodes[seeded].engine().applied().log_id;
    retry("the lagging one catches up", || {
        (cluster.nodes[lagging].engine().applied().log_id >= end).then_some(())
    });
    cluster.close();
}

const STALL: Duration = Duration::from_millis(500);

/// A cluster of three in which one node needs seeding, with `trouble` injected into its new
/// generation. Returns that node too.
fn seeded_with(trouble: impl FnOnce(&LosingDisk, &Path)) -> (TestCluster, usize) {
    let mut cluster = TestCluster::start_with(
        3,
        &NodeConfig {
            seed_stall_limit: STALL,
            ..NodeConfig::default()
        },
    );
    write_range(&cluster, 0..10);
    cluster.assert_equal();
    let lagging = (cluster.leader_index() + 1) % 3;
    let last = cluster.nodes[lagging]
        .engine()
        .log_state()
        .last
        .expect("a log")
        .index
        .0;
    cluster.nodes[lagging].kill();
    purge_past(&cluster, last);
    let disk = LosingDisk::new();
    trouble(&disk, &cluster.nodes[lagging].directory.join("g2"));
    cluster.nodes[lagging].restart_on(disk);
    (cluster, lagging)
}

#[simulated]
#[ignore = "long"]
fn a_leader_waits_for_a_verification_that_takes_long() {
    let (cluster, lagging) = seeded_with(|disk, home| disk.delay_reads(home, STALL / 20));
    let started = Instant::now();
    let node = &cluster.nodes[lagging];
    retry("the node is seeded", || {
        (node.engine().status().generation.0 == 2).then_some(())
    });
    assert!(
        started.elapsed() > STALL * 3,
        "it took {:?}, so this proves nothing",
        started.elapsed()
    );
    assert_eq!(
        node.node().seeding().begun(),
        1,
        "the seeding was restarted"
    );
    cluster.write("after", b"x");
    cluster.close();
}

#[simulated]
fn a_voter_that_verifies_its_seeding_votes() {
    let (mut cluster, lagging) = seeded_with(|disk, home| disk.hang_reads(Some(home)));
    retry("it verifies", || {
        (cluster.nodes[lagging].disk.reads_hanging() > 0).then_some(())
    });
    let lost = cluster.leader_index();
    cluster.nodes[lost].kill();
    let third = 3 - lost - lagging;
    retry(
        "the third node is elected, with the vote of the one that verifies",
        || {
            matches!(
                cluster.nodes[third].node().core().role(),
                RaftRole::Elected { .. }
            )
            .then_some(())
        },
    );
    assert!(
        cluster.nodes[lagging].disk.reads_hanging() > 0,
        "the verification has already ended"
    );
    // The instructing leader is gone, but the receiver stays busy until the verification ends.
    let another = cluster.nodes[lagging].engine().seed_receiver();
    assert!(
        matches!(another, Err(SeedError::Busy)),
        "a second seeding could begin concurrently"
    );
    cluster.nodes[lagging].disk.hang_reads(None);
    cluster.nodes[lost].restart();
    write_range(&cluster, 3000..3005);
    cluster.close();
}

/// A crowded disk, or the limit, has overridden the hold once. It must not come back into force.
#[simulated]
fn a_seeding_whose_log_is_gone_prevents_no_further_purge() {
    let cluster = TestCluster::start(1);
    purge_past(&cluster, 1);
    let leader = cluster.leader();
    let _hold = leader.node().core().seed_holds.hold(LogId::new(1, 1));
    let last = leader.engine().log_state().last.expect("a log");
    purge_past(&cluster, last.index.0);
    cluster.close();
}
