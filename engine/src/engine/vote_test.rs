//! The vote and the ceiling of the log are durable, and outlast everything but their erasure.

use std::path::{Path, PathBuf};
use std::sync::mpsc;

use calamus_disk::ids::{LogId, LogIndex, RaftId, Term};
use calamus_disk::{CrashChoice, Fault, SimDisk, Trouble};

use super::rig_test::frame_of;
use super::sim_rig_test::{SimNode, put, seed, small_options, stage_put};
use super::{StoredVote, Vote};
use crate::journal::{Done, UncertainEnd};

const SEGMENT: &str = "/db/g1/journal/00000000000000000001.seg";

fn vote(term: u64) -> Vote {
    Vote {
        term: Term(term),
        node: Some(RaftId(2)),
        committed: true,
    }
}

/// Calls `write`, and starts a node from what is durable at the moment of its callback.
fn start_at_callback(node: &SimNode, write: impl FnOnce(Done)) -> SimNode {
    let (sender, images) = mpsc::channel();
    let sim = node.sim.clone();
    write(Box::new(move |outcome| {
        outcome.unwrap();
        sender.send(sim.crash(CrashChoice::LoseAll)).unwrap();
    }));
    SimNode::open(images.recv().unwrap(), small_options()).unwrap()
}

fn stored(node: &SimNode) -> (Option<Vote>, Option<LogId>) {
    (node.engine.vote(), node.engine.log_ceiling())
}

/// The disk of a node that has voted in term 3, and whose acknowledged frame 1 has rotted.
fn image_with_a_lost_frame() -> SimDisk {
    let node = SimNode::create(small_options());
    node.engine.save_vote(vote(3), Box::new(drop)).unwrap();
    put(&node.engine, 0, 100);
    put(&node.engine, 1, 100);
    assert_eq!(stored(&node.after_power_cut()), (Some(vote(3)), None));

    let position = node.engine.core.store().journal.position(LogIndex(1));
    let offset = position.unwrap().0 % small_options().journal.segment_bytes;
    let image = node.image();
    image.flip_bit(Path::new(SEGMENT), offset + 100, 0);
    image
}

#[test]
fn a_vote_is_durable_at_its_callback_and_so_are_the_frames_before_it() {
    let node = SimNode::create(small_options());
    let engine = &node.engine;
    for term in 1..=3 {
        let frame = frame_of(engine, &stage_put(engine, 0, 100));
        engine.append_lazily(vec![frame.clone()]).unwrap();
        let started = start_at_callback(&node, |done| engine.save_vote(vote(term), done).unwrap());
        assert_eq!(started.engine.vote(), Some(vote(term)));
        assert_eq!(started.engine.log_state().last, Some(frame.log_id()));
    }
}

/// A node that has got a new raft id erases its vote, so it must never return as its old self.
#[test]
fn a_new_raft_id_is_durable_and_outlasts_checkpoints() {
    let node = SimNode::create(small_options());
    node.engine.set_raft_id(RaftId(8)).unwrap();
    assert_eq!(node.after_power_cut().engine.identity().raft_id, RaftId(8));

    put(&node.engine, 0, 100);
    node.engine.checkpoint().unwrap();
    assert_eq!(node.after_power_cut().engine.identity().raft_id, RaftId(8));
}

#[test]
fn a_vote_that_cannot_be_synced_is_not_acknowledged() {
    let node = SimNode::create(small_options());
    node.sim.plan(Trouble::new(Fault::FailSync).of("vote"));
    let (sender, outcomes) = mpsc::channel();
    let done = Box::new(move |outcome| sender.send(outcome).unwrap());
    node.engine.save_vote(vote(1), done).unwrap();
    assert!(outcomes.recv().unwrap().is_err());
    assert!(node.engine.failure().is_some());
}

/// A start erases the signs of the loss, so it must record the ceiling first.
#[test]
fn no_power_cut_or_failure_during_a_start_forgets_a_lost_frame() {
    let lost = Some(LogId::new(3, 1));
    let damaged = image_with_a_lost_frame();
    let assert_remembered = |image: SimDisk, context: &str| {
        let node = SimNode::open(image, small_options()).unwrap();
        assert_eq!(node.engine.log_state().last, Some(LogId::new(1, 0)));
        assert!(node.engine.log_ceiling() >= lost, "{context}");
    };

    for step in 0.. {
        let sim = damaged.kill();
        sim.crash_after(step);
        let started = SimNode::open(sim.clone(), small_options());
        for choice in [CrashChoice::LoseAll, CrashChoice::KeepAll] {
            assert_remembered(sim.crash(choice), &format!("step {step}, {choice:?}"));
        }
        if let Ok(node) = started {
            assert_eq!(node.engine.log_ceiling(), lost);
            break;
        }
    }

    for calls in 0.. {
        let sim = damaged.kill();
        sim.plan(Trouble::new(Fault::FailWrite).of("vote").after(calls));
        let started = SimNode::open(sim.clone(), small_options());
        assert_remembered(sim.crash(CrashChoice::LoseAll), &format!("write {calls}"));
        if started.is_ok() {
            break;
        }
    }
}

#[test]
fn only_its_erasure_removes_the_ceiling() {
    let lost = Some(LogId::new(3, 1));
    let node = SimNode::open(image_with_a_lost_frame(), small_options()).unwrap();
    assert_eq!(stored(&node), (Some(vote(3)), lost));

    let node = start_at_callback(&node, |done| node.engine.save_vote(vote(4), done).unwrap());
    assert_eq!(stored(&node), (Some(vote(4)), lost));

    let source = SimNode::create(small_options());
    put(&source.engine, 0, 100);
    source.engine.checkpoint().unwrap();
    seed(&source.engine, &node.engine);
    assert_eq!(stored(&node), (Some(vote(4)), lost));
    assert_eq!(stored(&node.after_power_cut()), (Some(vote(4)), lost));

    let node = start_at_callback(&node, |done| node.engine.erase_log_ceiling(done).unwrap());
    assert_eq!(stored(&node), (Some(vote(4)), None));

    let node = SimNode::open(image_with_a_lost_frame(), small_options()).unwrap();
    let node = start_at_callback(&node, |done| node.engine.erase_vote(done).unwrap());
    assert_eq!(stored(&node), (None, None));
}

#[test]
fn a_second_loss_never_lowers_the_ceiling() {
    let id = |term, index| Some(LogId::new(term, index));
    // The term of the vote, the ceiling, the last index that may be lost, and the new ceiling.
    let cases = [
        (None, None, Some(5), None),
        (Some(3), None, Some(5), id(3, 5)),
        (Some(3), None, None, id(3, u64::MAX)),
        (Some(3), id(3, 5), Some(4), id(3, 5)),
        (Some(3), id(3, 5), Some(6), id(3, 6)),
        (Some(3), id(3, u64::MAX), Some(6), id(3, u64::MAX)),
        (Some(4), id(3, 9), Some(6), id(4, 6)),
    ];
    for (term, ceiling, last_index, expected) in cases {
        let before = StoredVote {
            vote: term.map(vote),
            ceiling,
        };
        let end = UncertainEnd {
            file: PathBuf::new(),
            offset: 0,
            last_index: last_index.map(LogIndex),
            what: String::new(),
        };
        let after = before.covering(&end);
        assert_eq!((after.vote, after.ceiling), (before.vote, expected));
    }
}
