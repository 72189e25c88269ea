//! The exact frame at which each limit stops a purge. Each frame here has a segment of its own.

use calamus_disk::ids::{LogId, LogIndex};

use super::rig_test::{append, catch_up};
use super::sim_rig_test::{SimNode, all_frames, follow, put, seed, small_options};

const FRAMES: u8 = 5;

fn filled_node(retention_bytes: u64) -> SimNode {
    let mut options = small_options();
    options.retention_bytes = retention_bytes;
    let node = SimNode::create(options);
    for key in 0..FRAMES {
        put(&node.engine, key, 32_000);
    }
    let segments = node.engine.core.store().journal.stats().segments;
    assert_eq!(segments, usize::from(FRAMES));
    node
}

#[test]
fn a_purge_stops_at_the_lowest_of_the_checkpoint_the_pins_and_the_consensus() {
    let leader = filled_node(0);
    let frames = all_frames(&leader.engine);
    for checkpoint in [1, 3] {
        for pinned in [0, 1, 2, 9] {
            for allowed in [None, Some(0), Some(1), Some(4)] {
                let context = format!("checkpoint {checkpoint}, pin {pinned}, {allowed:?}");
                let node = SimNode::create(small_options());
                let engine = &node.engine;
                let (older, newer) = frames.split_at(checkpoint as usize + 1);
                follow(engine, older);
                let _reader = engine.read();
                follow(engine, newer);

                let pin = |index| engine.pin("test", LogIndex(index), u64::MAX).unwrap();
                let _pins = [pin(pinned + 1), pin(pinned), pin(pinned + 2)];
                if let Some(allowed) = allowed {
                    engine.purge(LogId::new(1, allowed)).unwrap();
                    // A lower request takes nothing back.
                    engine.purge(LogId::new(1, 0)).unwrap();
                }
                engine.checkpoint().unwrap();

                let needed = checkpoint.min(pinned);
                let limit = engine.purge_limit().map_or(0, |last| last.index.0 + 1);
                assert_eq!(limit, needed, "{context}");
                let first = needed.min(allowed.map_or(0, |allowed| allowed + 1));
                assert_eq!(engine.oldest_frame(), LogIndex(first), "{context}");

                let started = node.after_power_cut();
                catch_up(&started.engine);
                assert_eq!(started.engine.applied(), leader.engine.applied());
            }
        }
    }
}

#[test]
fn a_purge_follows_the_finished_checkpoint_and_not_the_target() {
    let frames = all_frames(&filled_node(0).engine);
    let node = SimNode::create(small_options());
    follow(&node.engine, &frames[..2]);
    node.engine.checkpoint().unwrap();
    follow(&node.engine, &frames[2..]);
    node.interrupt_checkpoint();
    assert_eq!(node.engine.purge_limit(), Some(frames[0].log_id()));
}

#[test]
fn the_retention_keeps_each_frame_that_starts_within_it() {
    let store = filled_node(0).engine.core.store();
    let distance = store.journal.distance(LogIndex(2), LogIndex(4)).unwrap();
    for (retention_bytes, last_purgeable) in [(distance, 1), (distance - 1, 2)] {
        let node = filled_node(retention_bytes);
        node.engine.checkpoint().unwrap();
        let expected = LogId::new(1, last_purgeable);
        assert_eq!(node.engine.purge_limit(), Some(expected));
    }
}

#[test]
fn a_pin_holds_up_to_its_limit_and_only_its_own_drop_ends_it() {
    let node = filled_node(0);
    let engine = &node.engine;
    engine.checkpoint().unwrap();
    let pin = |index, max_bytes| engine.pin("test", LogIndex(index), max_bytes);

    let first = pin(2, u64::MAX).unwrap();
    let held_bytes = engine.pins()[0].held_bytes;
    let within = pin(2, held_bytes).unwrap();
    drop(first);
    let later = pin(3, u64::MAX).unwrap();
    let over = pin(2, held_bytes - 1).unwrap();

    engine.set_standalone();
    engine.checkpoint().unwrap();
    assert_eq!(engine.oldest_frame(), LogIndex(2));
    assert!(within.check().is_ok() && later.check().is_ok());
    assert!(over.check().is_err());
    assert!(pin(1, u64::MAX).is_err() && pin(2, u64::MAX).is_ok());
}

#[test]
fn a_seeding_keeps_exactly_the_pins_whose_frames_the_new_journal_has() {
    let source = filled_node(0);
    source.engine.checkpoint().unwrap();
    let node = SimNode::create(small_options());
    append(&node.engine, all_frames(&source.engine));
    let pin = |index| node.engine.pin("test", LogIndex(index), u64::MAX).unwrap();
    let missing = pin(u64::from(FRAMES) - 1);
    let next = pin(u64::from(FRAMES));

    seed(&source.engine, &node.engine);
    assert!(missing.check().is_err() && next.check().is_ok());
    assert_eq!(node.engine.pins().len(), 1);
}
