//! Seeding a replica from backups, then resuming from a node.

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use calamus_disk::ids::{ClusterId, DatabaseId, LogIndex};
use calamus_disk::{Disk, SimDisk};

use super::error::RestoreError;
use super::rig_test::{
    BackupWorkload, TestClock, engine_options, ignore_progress, new_engine, open_backups, trees_of,
};
use crate::backup::Backups;
use crate::engine::{Engine, Pin};
use crate::replica::seed::{SeedChunk, SeedReceiver};

const DATABASE: u128 = 7;

/// A node with a chain of backups and some later commits.
struct SeedRig {
    workload: BackupWorkload,
    time: TestClock,
    backups: Backups,
    /// Pins the whole journal.
    pin: Option<Pin>,
}

impl SeedRig {
    fn new(seed: u64) -> Self {
        let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(seed));
        let engine = new_engine(&disk, DATABASE);
        let time = TestClock::default();
        let pin = engine.pin("test", LogIndex(0), u64::MAX).ok();
        let backups = open_backups(&disk, "/backups", &time);
        let mut rig = Self {
            workload: BackupWorkload::new(engine, seed),
            time,
            backups,
            pin,
        };
        rig.workload.change(40, &rig.time);
        rig.full();
        for _ in 0..seed % 3 {
            rig.workload.change(3, &rig.time);
            rig.backups
                .incremental(&rig.workload.engine, &mut ignore_progress)
                .unwrap();
        }
        rig.workload.change(5, &rig.time);
        rig
    }

    /// Takes a full backup with concurrent writes and checkpoints.
    fn full(&mut self) {
        let engine = self.workload.engine.clone();
        let workload = &mut self.workload;
        let time = &self.time;
        let mut calls = 0;
        let mut on_progress = |_| {
            calls += 1;
            if calls % 4 == 0 {
                workload.step(time);
            }
            ControlFlow::Continue(())
        };
        self.backups.full(&engine, &mut on_progress).unwrap();
    }

    fn cluster(&self) -> ClusterId {
        self.workload.engine.identity().cluster_id
    }

    /// Feeds at most `chunks` chunks from the backups. Returns whether the chain has ended.
    fn feed(&self, receiver: &mut SeedReceiver, chunks: usize) -> bool {
        let received = receiver.resume();
        let mut count = 0;
        let mut on_chunk = |chunk: SeedChunk| {
            assert!(
                !matches!(chunk, SeedChunk::Done { .. }),
                "only a node ends the stream"
            );
            if count == chunks {
                return ControlFlow::Break(());
            }
            count += 1;
            receiver.feed(chunk).expect("a good chain");
            ControlFlow::Continue(())
        };
        let seeded = self.backups.seed(
            DatabaseId(DATABASE),
            self.cluster(),
            received.as_ref(),
            &mut on_chunk,
        );
        seeded.expect("a good chain");
        count < chunks
    }

    /// Finishes the seed from the node, and asserts that both have the same state.
    fn finish_from_node(&self, target: &Engine, mut receiver: SeedReceiver) {
        let resume = receiver.resume().unwrap();
        let mut source = self
            .workload
            .engine
            .resume_seed_source(resume, u64::MAX)
            .unwrap()
            .frames_beside();
        while let Some(chunk) = source.next(32 << 10).expect("readable") {
            receiver.feed(chunk).expect("a good stream");
        }
        receiver.finish().unwrap();
        assert_eq!(target.applied(), self.workload.engine.applied());
        assert_eq!(trees_of(target), self.workload.now().trees);
        let report =
            crate::offline::verify::check_pages(&target.read(), &mut |_| {}).expect("readable");
        assert!(
            report.is_clean() && report.digest == target.applied().digest,
            "{report:?}"
        );
    }
}

fn replica(raft_id: u64) -> Engine {
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(raft_id));
    let identity = crate::engine::rig_test::identity(raft_id);
    Engine::create(
        disk,
        Path::new("/db"),
        &identity,
        DatabaseId(DATABASE),
        engine_options(),
    )
    .unwrap()
}

/// An interrupted seed reaches the same state whether it resumes from the backups or from the node.
#[test]
#[ignore = "long"]
fn a_replica_seeded_from_backups_resumes_from_a_node() {
    for seed in 0..4 {
        let rig = SeedRig::new(seed);
        let mut whole = false;
        for cut in (1..).step_by(3) {
            let target = replica(2);
            let mut receiver = target.seed_receiver().unwrap();
            whole = rig.feed(&mut receiver, cut);
            if !whole && cut % 2 == 0 {
                // Interrupt it again, then read to the end.
                rig.feed(&mut receiver, 2);
                assert!(
                    rig.feed(&mut receiver, usize::MAX),
                    "seed {seed}, cut {cut}"
                );
                let resume = receiver.resume().unwrap();
                let chain_end = rig.backups.list().unwrap().chains[0]
                    .newest()
                    .manifest
                    .end
                    .log_id();
                assert_eq!(
                    (resume.next_page.0, resume.last),
                    (resume.page_count, chain_end),
                    "seed {seed}, cut {cut}"
                );
                // Nothing is left to send.
                assert!(rig.feed(&mut receiver, 1));
            }
            rig.finish_from_node(&target, receiver);
            if whole {
                break;
            }
        }
        assert!(whole);
    }
}

/// The first pages come from a node. The rest come from a backup of the same checkpoint, in which
/// fewer pages are free.
#[test]
#[ignore = "long"]
fn an_interrupted_seed_resumes_from_backups() {
    let mut both = 0;
    for seed in 0..20_u64 {
        let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(seed));
        let engine = new_engine(&disk, DATABASE);
        let time = TestClock::default();
        let pin = engine.pin("test", LogIndex(0), u64::MAX).ok();
        let backups = open_backups(&disk, "/backups", &time);
        let mut rig = SeedRig {
            workload: BackupWorkload::new(engine, seed),
            time,
            backups,
            pin,
        };
        rig.workload.change(40, &rig.time);
        rig.workload.engine.checkpoint().unwrap();
        let target = replica(2);
        let mut receiver = target.seed_receiver().unwrap();
        let mut source = rig
            .workload
            .engine
            .seed_source(u64::MAX)
            .unwrap()
            .frames_beside();
        let engine = rig.workload.engine.clone();
        rig.backups.full(&engine, &mut ignore_progress).unwrap();
        rig.workload.change(30, &rig.time);
        rig.workload.engine.checkpoint().unwrap();
        for _ in 0..4 + seed % 20 {
            let Some(chunk) = source.next(16 << 10).expect("readable") else {
                break;
            };
            if matches!(chunk, SeedChunk::Done { .. }) {
                break;
            }
            receiver.feed(chunk).expect("a good stream");
        }
        let received = receiver.resume();
        let has_pages = received
            .as_ref()
            .is_some_and(|received| received.next_page.0 < received.page_count);
        both += u32::from(has_pages);
        let mut on_chunk = |chunk| {
            receiver
                .feed(chunk)
                .unwrap_or_else(|error| panic!("seed {seed}: {error}"));
            ControlFlow::Continue(())
        };
        let seeded = rig.backups.seed(
            DatabaseId(DATABASE),
            rig.cluster(),
            received.as_ref(),
            &mut on_chunk,
        );
        seeded.expect("a good chain");
        rig.finish_from_node(&target, receiver);
    }
    assert!(both > 5, "only {both} cases used pages from both sources");
}

#[test]
fn unusable_backups_are_rejected() {
    let mut rig = SeedRig::new(1);
    let target = replica(2);
    let mut receiver = target.seed_receiver().unwrap();
    let mut never = |chunk: SeedChunk| panic!("{chunk:?} was sent");
    let database = DatabaseId(DATABASE);
    let cluster = rig.cluster();
    let foreign = rig
        .backups
        .seed(database, ClusterId(cluster.0 + 1), None, &mut never);
    assert!(
        matches!(foreign, Err(RestoreError::Foreign { .. })),
        "{foreign:?}"
    );
    let foreign = rig.backups.seed(DatabaseId(8), cluster, None, &mut never);
    assert!(
        matches!(foreign, Err(RestoreError::Foreign { .. })),
        "{foreign:?}"
    );
    // The received data belongs to an older chain.
    rig.feed(&mut receiver, 3);
    rig.workload.change(9, &rig.time);
    rig.full();
    let older = rig
        .backups
        .seed(database, cluster, receiver.resume().as_ref(), &mut never);
    assert!(
        older
            .expect_err("another chain")
            .to_string()
            .contains("newest chain")
    );
    // The backups are too old: the node has purged the frames after them.
    drop(receiver);
    let mut receiver = target.seed_receiver().unwrap();
    assert!(rig.feed(&mut receiver, usize::MAX));
    rig.pin = None;
    rig.workload.change(40, &rig.time);
    rig.workload.engine.checkpoint().unwrap();
    let rejected = rig
        .workload
        .engine
        .resume_seed_source(receiver.resume().unwrap(), u64::MAX)
        .err();
    let rejected = rejected.expect("the journal is purged").to_string();
    assert!(
        rejected.contains("the journal begins with frame"),
        "{rejected}"
    );
}
