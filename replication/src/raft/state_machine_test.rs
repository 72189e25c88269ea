//! The faults after which the state machine stops its node.

use std::io;
use std::sync::Arc;

use calamus_disk::ids::LogId;
use calamus_disk::{LosingDisk, RealDisk};
use calamus_engine::journal::{CHAIN_START, Frame, FrameKind, Payload};
use calamus_engine::replica::{Engine, FailPoints};
use futures::FutureExt;
use openraft::storage::{IOFlushed, RaftLogStorage, RaftStateMachine};
use tokio::sync::watch;

use super::log_store::{LogStore, SwitchGate};
use super::state_machine::{Seeded, StateMachine, Ticket, meta_of};
use super::stop_reason::StopReason;
use crate::test_requests::within;
use crate::tests::support;
use crate::types::{Entry, SnapshotMeta};

/// An empty node, and a source that has applied the entry 0.
struct Rig {
    machine: StateMachine,
    log: LogStore,
    stop: StopReason,
    disk: LosingDisk,
    engine: Engine,
    source: Engine,
    _root: tempfile::TempDir,
}

fn blank(index: u64, chain: u64) -> Frame {
    let payload = Payload::new(bytes::Bytes::new());
    Frame::encode(FrameKind::Blank, LogId::new(1, index), None, chain, payload)
}

fn first_frame() -> Frame {
    blank(0, CHAIN_START)
}

impl Rig {
    fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        let identity = |id, name| support::identity(id, name, "127.0.0.1:0");
        let source = support::create(
            Arc::new(RealDisk::new()),
            &root.path().join("n1"),
            &identity(1, "n1"),
        );
        source.append(vec![first_frame()], Box::new(drop)).unwrap();
        source.sync_journal().unwrap();
        source.apply(&first_frame()).unwrap();
        source.checkpoint().unwrap();

        let disk = LosingDisk::new();
        let engine = support::create(
            Arc::new(disk.clone()),
            &root.path().join("n2"),
            &identity(2, "n2"),
        );
        let gate = SwitchGate::default();
        let stop = StopReason::default();
        let applied = watch::Sender::new(None);
        Self {
            machine: StateMachine::new(engine.clone(), applied, gate.clone(), stop.clone()),
            log: LogStore::new(engine.clone(), gate, FailPoints::default()),
            stop,
            disk,
            engine,
            source,
            _root: root,
        }
    }

    /// Fills a new generation from the source.
    fn seed(&self) -> (SnapshotMeta, Ticket) {
        let mut source = self.source.seed_source(u64::MAX).unwrap();
        let mut receiver = self.engine.seed_receiver().unwrap();
        while let Some(chunk) = source.next(64 << 10).unwrap() {
            receiver.feed(chunk).unwrap();
        }
        let meta = meta_of(&self.source.applied()).unwrap();
        let seeded = Seeded {
            verified: receiver.verify().unwrap(),
            meta: meta.clone(),
            bytes: 0,
        };
        (meta, Ticket::Seeded(Box::new(seeded)))
    }

    #[track_caller]
    fn assert_stopped(&self, result: io::Result<()>, why: &str) {
        let error = result.unwrap_err().to_string();
        assert!(error.contains(why), "{error}");
        assert_eq!(self.stop.get(), Some(error));
        assert_eq!(self.engine.applied().log_id, None);
    }
}

/// Appends the entry that follows the seed, as openraft may do before the switch.
async fn append_after_seed(mut log: LogStore) -> io::Result<()> {
    let entry = Entry::from_frame(blank(1, first_frame().chain())).unwrap();
    log.append([entry], IOFlushed::noop()).await
}

#[tokio::test]
async fn a_committed_entry_that_the_journal_lacks_stops_the_node() {
    let mut rig = Rig::new();
    let entry = Entry::from_frame(first_frame()).unwrap();
    let entries = futures::stream::iter([Ok((entry, None))]);
    let applied = rig.machine.apply(entries).await;
    rig.assert_stopped(applied, "the journal has no entry 0");
}

#[tokio::test]
async fn a_snapshot_without_a_generation_stops_the_node() {
    let mut rig = Rig::new();
    let meta = meta_of(&rig.source.applied()).unwrap();
    let installed = rig.machine.install_snapshot(&meta, Ticket::Declared).await;
    rig.assert_stopped(installed, "nothing to install");
}

#[tokio::test]
async fn a_failed_switch_stops_the_node_and_fails_the_append_that_waits_for_it() {
    let mut rig = Rig::new();
    let (meta, ticket) = rig.seed();
    let mut waiting = Box::pin(append_after_seed(rig.log.clone()));
    assert!(futures::poll!(&mut waiting).is_pending());

    rig.disk.fail_syncs(true);
    let installed = rig.machine.install_snapshot(&meta, ticket).await;
    rig.assert_stopped(installed, "the seeded generation is not usable");
    let error = within(waiting).await.unwrap_err().to_string();
    assert!(error.contains("could not be switched in"), "{error}");
}

#[test]
fn a_switch_whose_thread_gives_no_result_stops_the_node() {
    let mut rig = Rig::new();
    let (meta, ticket) = rig.seed();
    // A runtime that has shut down runs no blocking task.
    let runtime = tokio::runtime::Builder::new_current_thread().build();
    let handle = runtime.unwrap().handle().clone();
    let _entered = handle.enter();

    let installed = rig.machine.install_snapshot(&meta, ticket).now_or_never();
    rig.assert_stopped(installed.unwrap(), "switching generations failed");
    let appended = append_after_seed(rig.log.clone()).now_or_never();
    assert!(appended.expect("it does not wait").is_err());
}

/// openraft would acknowledge the snapshot's entries as durable.
#[tokio::test]
async fn a_snapshot_that_the_journal_holds_is_not_installed_without_a_sync() {
    let mut rig = Rig::new();
    let (meta, ticket) = rig.seed();
    let append = |frame| rig.engine.append(vec![frame], Box::new(drop));
    append(first_frame()).unwrap();
    rig.engine.sync_journal().unwrap();
    rig.disk.fail_syncs(true);
    // The journal fails at this frame, or has just failed in its background work.
    let _ = append(blank(1, first_frame().chain()));

    let installed = rig.machine.install_snapshot(&meta, ticket).await;
    rig.assert_stopped(installed, "cannot sync the journal");
}
