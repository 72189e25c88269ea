//! Recovery arrives at the whole state of a node that never stopped: every field, and every byte of
//! the data file.

use std::collections::BTreeSet;
use std::path::Path;

use calamus_disk::ids::PageNumber;
use calamus_disk::{CrashChoice, Disk, Fault, OpenMode, SimDisk, Trouble};

use crate::engine::rig_test::{append, catch_up, check, contents, frame_of};
use crate::engine::sim_rig_test::{
    SimNode, add_blanks, all_frames, commit_staged, delete, put, set_members, small_options, stage,
    stage_put,
};
use crate::engine::{Engine, EngineOptions};
use crate::store::offset_of;
use crate::tree::btree::{self, ValueLocation};
use crate::tree::page::PAGE_BYTES;

const DATA: &str = "/db/g1/data";

/// A node with a finished checkpoint, which has a membership and values of two pages.
fn checkpointed_node(options: EngineOptions) -> SimNode {
    let node = SimNode::create(options);
    set_members(&node.engine, "first");
    for key in 0..5 {
        put(&node.engine, key, 12_000);
    }
    node.engine.checkpoint().unwrap();
    node
}

/// Frees pages within the file and at its end.
fn shrink(engine: &Engine) {
    delete(engine, 1);
    set_members(engine, "second");
    delete(engine, 4);
    put(engine, 9, 100);
    add_blanks(engine, 1);
}

/// Allocates pages beyond the end of the file, and frees some of them again.
fn grow(engine: &Engine) {
    put(engine, 5, 12_000);
    put(engine, 6, 12_000);
    set_members(engine, "second");
    delete(engine, 5);
    set_members(engine, "third");
}

/// Asserts that `node` becomes equal to `reference`, whose checkpoint covers its whole log.
fn assert_becomes(node: &SimNode, reference: &SimNode, context: &str) {
    let expected = reference.engine.applied();
    catch_up(&node.engine);
    assert_eq!(node.engine.applied(), expected, "{context}");
    let superblock = node.engine.read().view().superblock;
    assert_eq!(superblock, reference.engine.read().view().superblock);
    check(&node.engine);

    node.engine.checkpoint().unwrap();
    assert_eq!(node.engine.checkpointed(), expected, "{context}");
    assert!(node.durable_data() == reference.durable_data(), "{context}");
}

/// Returns the length of the data file before and after the checkpoint, in bytes.
fn cut_the_power_at_each_step(change: fn(&Engine)) -> (usize, usize) {
    let options = small_options();
    let reference = checkpointed_node(options);
    let old_bytes = reference.durable_data().len();
    change(&reference.engine);
    let before = reference.image();
    reference.engine.checkpoint().unwrap();

    let mut seen = BTreeSet::new();
    for step in 0.. {
        let node = SimNode::open(before.kill(), options).unwrap();
        catch_up(&node.engine);
        node.sim.crash_after(step);
        let has_finished = node.engine.checkpoint().is_ok();

        let choices = [
            CrashChoice::LoseAll,
            CrashChoice::KeepAll,
            CrashChoice::Seeded(step),
        ];
        for choice in choices {
            let image = node.sim.crash(choice);
            if seen.insert(image.image_hash()) {
                let recovered = SimNode::open(image, options).unwrap();
                assert_becomes(&recovered, &reference, &format!("step {step}, {choice:?}"));
            }
        }
        if has_finished {
            let recovered = node.after_power_cut();
            assert_eq!(recovered.engine.checkpointed(), reference.engine.applied());
            break;
        }
    }
    assert!(seen.len() > 10, "only {} images", seen.len());
    (old_bytes, reference.durable_data().len())
}

#[test]
fn a_power_cut_at_any_step_of_a_checkpoint_that_shrinks_the_file_changes_no_field_and_no_byte() {
    let (old_bytes, new_bytes) = cut_the_power_at_each_step(shrink);
    assert!(new_bytes < old_bytes);
}

#[test]
fn a_power_cut_at_any_step_of_a_checkpoint_that_grows_the_file_changes_no_field_and_no_byte() {
    let (old_bytes, new_bytes) = cut_the_power_at_each_step(grow);
    assert!(new_bytes > old_bytes);
}

/// After a failed sync, the next process reads bytes that will never reach the disk.
#[test]
fn a_failed_write_or_sync_of_a_checkpoint_is_made_good_by_the_next_process() {
    let mut options = small_options();
    options.page_cache_bytes = Some(8 << 20);
    let reference = checkpointed_node(options);
    grow(&reference.engine);
    let before = reference.image();
    reference.engine.checkpoint().unwrap();

    for fault in [Fault::FailWrite, Fault::FailSync] {
        for calls in 0.. {
            let node = SimNode::open(before.kill(), options).unwrap();
            catch_up(&node.engine);
            node.sim.plan(Trouble::new(fault).after(calls));
            let outcome = node.engine.checkpoint();
            if node.sim.faults_happened() == 0 {
                assert!(calls > 2, "{fault:?}");
                break;
            }
            let context = format!("{fault:?} after {calls} calls");
            assert!(outcome.is_err(), "{context}");
            assert!(node.engine.checkpoint().is_err(), "{context}");

            let restarted = SimNode::open(node.sim.kill(), options).unwrap();
            assert_becomes(&restarted, &reference, &context);
        }
    }
}

#[test]
fn a_start_applies_exactly_the_frames_that_a_header_calls_committed() {
    let node = checkpointed_node(small_options());
    let engine = &node.engine;
    let checkpoint = engine.applied();
    grow(engine);
    let committed = engine.applied();
    for key in 20..23 {
        append(engine, vec![frame_of(engine, &stage_put(engine, key, 10))]);
    }

    // With this limit, the start runs a checkpoint after each record.
    for version_bytes_limit in [usize::MAX / 4, PAGE_BYTES] {
        let mut options = small_options();
        options.version_bytes_limit = version_bytes_limit;
        let started = SimNode::open(node.image(), options).unwrap();
        assert_eq!(started.engine.applied(), committed);
        assert_eq!(started.engine.log_state(), engine.log_state());
        assert_eq!(started.after_power_cut().engine.applied(), committed);
        check(&started.engine);
    }

    let mut options = small_options();
    options.applies_at_open = false;
    let lagging = SimNode::open(node.image(), options).unwrap();
    assert_eq!(lagging.engine.applied(), checkpoint);
}

#[test]
fn a_start_applies_the_committed_frames_after_an_interrupted_checkpoint() {
    let node = checkpointed_node(small_options());
    shrink(&node.engine);
    let reader = node.engine.read();
    grow(&node.engine);
    let committed = node.engine.applied();
    add_blanks(&node.engine, 1);
    node.interrupt_checkpoint();
    drop(reader);

    let started = node.after_power_cut();
    assert_eq!(started.engine.applied(), committed);
    assert!(contents(&started.engine, "t") == contents(&node.engine, "t"));
    check(&started.engine);
}

#[test]
fn a_checkpoint_first_makes_its_frames_durable() {
    let leader = SimNode::create(small_options());
    put(&leader.engine, 0, 100);
    put(&leader.engine, 1, 100);
    let frames = all_frames(&leader.engine);

    for durable in 0..frames.len() {
        let node = SimNode::create(small_options());
        append(&node.engine, frames[..durable].to_vec());
        let queued = frames[durable..].to_vec();
        node.engine.append_lazily(queued).unwrap();
        for frame in &frames {
            node.engine.apply(frame).unwrap();
        }
        assert_eq!(node.engine.stable_end().0, durable as u64);

        node.interrupt_checkpoint();
        let started = node.after_power_cut();
        assert_eq!(started.engine.applied(), leader.engine.applied());
    }
}

#[test]
fn a_short_data_file_is_refused_and_no_other_generation_is_removed() {
    let node = checkpointed_node(small_options());
    let other = Path::new("/db/g2");
    for missing_bytes in [1, PAGE_BYTES as u64] {
        let image = node.image();
        image.create_dir_all(other).unwrap();
        let file = image.open(Path::new(DATA), OpenMode::Write).unwrap();
        file.set_len(file.len().unwrap() - missing_bytes).unwrap();

        let error = SimNode::open(image.clone(), small_options()).err().unwrap();
        assert!(error.to_string().contains("cut short"), "{error}");
        assert!(image.exists(other).unwrap());
    }
}

/// Changes a few bytes of a leaf that no other change touches, after a checkpoint. Returns the leaf.
fn change_a_lone_leaf(engine: &Engine) -> PageNumber {
    let write = |key: &[u8]| {
        let staged = stage(engine, |batch| {
            batch.create_tree("lone").unwrap();
            batch.put("lone", key, b"value").unwrap();
        });
        commit_staged(engine, &staged);
    };
    write(b"a");
    engine.checkpoint().unwrap();
    write(b"b");

    let snapshot = engine.read();
    let tree = snapshot.tree("lone").unwrap().unwrap();
    match btree::locate(&snapshot, &tree, b"a").unwrap() {
        Some((_, ValueLocation::Inline { page, .. })) => page,
        other => panic!("{other:?}"),
    }
}

fn assert_rot_is_refused(image: SimDisk, leaf: PageNumber, options: EngineOptions) {
    image.flip_bit(Path::new(DATA), offset_of(leaf) + 3_000, 0);
    let error = SimNode::open(image, options).err().expect("refused");
    assert!(error.to_string().contains("after replay"), "{error}");
}

#[test]
fn blind_replay_refuses_a_page_that_has_rotted_beside_its_diff() {
    let node = SimNode::create(small_options());
    let leaf = change_a_lone_leaf(&node.engine);
    node.interrupt_checkpoint();
    assert_rot_is_refused(node.image(), leaf, small_options());
}

/// Blind replay buffers 32 MiB of pages, and reads 4 MiB of frames at a time.
#[test]
#[ignore = "long"]
fn blind_replay_of_more_pages_than_it_buffers_gives_the_same_file() {
    const VALUE_BYTES: usize = 1 << 20;
    let mut options = small_options();
    options.journal.segment_bytes = 8 << 20;
    let node = checkpointed_node(options);
    let leaf = change_a_lone_leaf(&node.engine);
    for key in 10..41 {
        put(&node.engine, key, VALUE_BYTES);
    }
    // These freed pages are in the buffer when it is flushed, because no long value fits them.
    delete(&node.engine, 2);
    for key in 41..44 {
        put(&node.engine, key, VALUE_BYTES);
    }
    // These changes meet pages that were flushed.
    delete(&node.engine, 12);
    put(&node.engine, 13, VALUE_BYTES);
    set_members(&node.engine, "second");

    let reference = node.after_power_cut();
    catch_up(&reference.engine);
    reference.engine.checkpoint().unwrap();
    node.interrupt_checkpoint();

    assert_becomes(&node.after_power_cut(), &reference, "after a flush");
    assert_rot_is_refused(node.image(), leaf, options);
}
