//! Where a seed stream may end and resume, and what the switch keeps of the receiver's own log.

use std::collections::BTreeSet;

use calamus_disk::CrashChoice;
use calamus_disk::ids::{Generation, LogId, PageNumber};

use super::seed_test::feed;
use super::{SeedChunk, SeedError, SeedResume, SeedSource};
use crate::engine::rig_test::{append, catch_up, check, contents};
use crate::engine::sim_rig_test::{
    SimNode, all_frames, delete, follow, put, seed, set_members, small_options,
};
use crate::journal::Frame;
use crate::store::AppliedState;
use crate::tree::page::PAGE_BYTES;

/// The rest of a stream, with one page per chunk.
fn chunks_of(mut source: SeedSource) -> Vec<SeedChunk> {
    std::iter::from_fn(|| source.next(PAGE_BYTES).unwrap()).collect()
}

fn frames_in(chunks: &[SeedChunk]) -> Vec<Frame> {
    let mut all = Vec::new();
    for chunk in chunks {
        if let SeedChunk::Frames(frames) = chunk {
            all.extend_from_slice(frames);
        }
    }
    all
}

/// A log of seven frames, and the state after each.
fn history() -> (Vec<Frame>, Vec<AppliedState>) {
    let leader = SimNode::create(small_options());
    let mut states = Vec::new();
    for key in 0..7 {
        match key {
            1 => set_members(&leader.engine, "first"),
            3 => set_members(&leader.engine, "second"),
            _ => put(&leader.engine, key, 5_000),
        };
        states.push(leader.engine.applied());
    }
    (all_frames(&leader.engine), states)
}

/// A node with a checkpoint at frame 2. Frame 4 is its last that is both applied and durable. The
/// later ones are either only applied, or only durable.
fn source_of(frames: &[Frame], applies_all: bool) -> SimNode {
    let node = SimNode::create(small_options());
    follow(&node.engine, &frames[..3]);
    node.engine.checkpoint().unwrap();
    follow(&node.engine, &frames[3..5]);
    if applies_all {
        node.engine.append_lazily(frames[5..].to_vec()).unwrap();
        for frame in &frames[5..] {
            node.engine.apply(frame).unwrap();
        }
    } else {
        append(&node.engine, frames[5..].to_vec());
    }
    node
}

#[test]
fn a_stream_carries_only_frames_that_are_applied_and_durable() {
    let (frames, states) = history();
    for applies_all in [false, true] {
        let source = source_of(&frames, applies_all);
        let begin = || source.engine.seed_source(u64::MAX).unwrap();
        let streams = [
            (begin(), 2),
            (begin().until_applied(), 4),
            (begin().frames_beside(), 4),
        ];
        for (stream, last) in streams {
            let chunks = chunks_of(stream);
            assert!(frames_in(&chunks) == frames[3..last + 1]);
            let target = SimNode::create(small_options());
            feed(&target.engine, chunks).unwrap();
            assert_eq!(target.engine.applied(), states[last]);
            assert_eq!(target.after_power_cut().engine.applied(), states[last]);
        }
    }
}

fn resume_at(states: &[AppliedState], checkpoint: usize, last: usize, target: usize) -> SeedResume {
    SeedResume {
        checkpoint: states[checkpoint].clone(),
        page_count: 2,
        next_page: PageNumber(2),
        pages_sent: 2,
        target: states[target].log_id,
        last: states[last].log_id,
        chain: states[last].chain,
    }
}

#[test]
fn a_source_resumes_exactly_the_streams_that_it_can_complete() {
    let (frames, states) = history();
    let mut positions = Vec::new();
    for checkpoint in 1..=3 {
        for last in checkpoint..frames.len() {
            positions.extend((checkpoint..frames.len()).map(|target| (checkpoint, last, target)));
        }
    }

    for (applies_all, lacks_a_page) in [(false, false), (false, true), (true, false), (true, true)]
    {
        let source = source_of(&frames, applies_all);
        for &(checkpoint, last, target) in &positions {
            let mut resume = resume_at(&states, checkpoint, last, target);
            resume.next_page.0 -= u32::from(lacks_a_page);
            let has_old_pages = lacks_a_page && checkpoint > 2;
            let can_complete = last.max(target) <= 4 && !has_old_pages;

            let context = format!("{resume:?}");
            match source.engine.resume_seed_source(resume, u64::MAX) {
                Ok(stream) => {
                    assert!(can_complete, "{context}");
                    let sent = frames_in(&chunks_of(stream));
                    let end = last + sent.len();
                    assert!(sent == frames[last + 1..end + 1], "{context}");
                    assert!((target.max(2)..=4).contains(&end), "{context}");
                }
                Err(SeedError::CannotResume(_)) => assert!(!can_complete, "{context}"),
                Err(other) => panic!("{other}"),
            }
        }
    }
}

#[test]
fn a_source_does_not_resume_a_stream_of_another_term() {
    let (frames, states) = history();
    let source = source_of(&frames, false);
    let good = resume_at(&states, 0, 2, 3);
    // An earlier term passes every comparison by order.
    let other_target = SeedResume {
        target: Some(LogId::new(0, 3)),
        ..good.clone()
    };
    let other_last = SeedResume {
        checkpoint: AppliedState::default(),
        last: Some(LogId::new(0, 2)),
        ..good
    };
    for resume in [other_target, other_last] {
        let refused = source.engine.resume_seed_source(resume, u64::MAX).err();
        assert!(matches!(refused, Some(SeedError::CannotResume(_))));
    }
}

#[test]
fn a_receiver_refuses_an_end_before_the_newest_page() {
    let (frames, states) = history();
    let source = source_of(&frames, false);
    let mut chunks = chunks_of(source.engine.seed_source(u64::MAX).unwrap());
    let Some(SeedChunk::Pages { target, .. }) = chunks.get_mut(1) else {
        panic!("pages follow the manifest");
    };
    // The first page claims to be newer than the later ones, as one from another source may.
    *target = states[3].log_id;

    let node = SimNode::create(small_options());
    let error = feed(&node.engine, chunks).unwrap_err();
    assert!(error.to_string().contains("it ends at"), "{error}");
}

#[test]
fn a_page_with_a_valid_checksum_and_old_content_is_refused() {
    let source = SimNode::create(small_options());
    let [old, new] = [100, 200].map(|length| {
        put(&source.engine, 0, length);
        source.engine.checkpoint().unwrap();
        chunks_of(source.engine.seed_source(u64::MAX).unwrap())
    });

    let node = SimNode::create(small_options());
    let mut replaced = 0;
    for (place, pair) in old.iter().zip(&new).enumerate() {
        if let (SeedChunk::Pages { bytes: old, .. }, SeedChunk::Pages { bytes, .. }) = pair
            && old != bytes
        {
            let mut chunks = new.clone();
            chunks[place] = pair.0.clone();
            assert!(feed(&node.engine, chunks).is_err(), "chunk {place}");
            replaced += 1;
        }
    }
    assert!(replaced >= 2);
}

#[test]
fn a_file_that_shrinks_and_grows_at_any_point_of_the_stream_is_copied() {
    for point in 0..8 {
        let source = SimNode::create(small_options());
        let engine = &source.engine;
        for key in 0..4 {
            put(engine, key, 20_000);
        }
        engine.checkpoint().unwrap();

        let mut stream = engine.seed_source(u64::MAX).unwrap();
        let chunk_bytes = (1 + point % 3) * PAGE_BYTES;
        let mut chunks = Vec::new();
        while let Some(chunk) = stream.next(chunk_bytes).unwrap() {
            if chunks.len() == point {
                delete(engine, 3);
                delete(engine, 2);
                set_members(engine, "later");
                engine.checkpoint().unwrap();
            }
            if chunks.len() == point + 2 {
                put(engine, 4, 50_000);
                engine.checkpoint().unwrap();
            }
            chunks.push(chunk);
        }

        let target = SimNode::create(small_options());
        feed(&target.engine, chunks).unwrap();
        let next = target.engine.applied().log_end().next_index();
        follow(&target.engine, &all_frames(engine)[next.0 as usize..]);
        assert_eq!(target.engine.applied(), engine.applied());
        target.engine.checkpoint().unwrap();
        assert!(target.durable_data() == source.durable_data(), "{point}");
    }
}

#[test]
fn the_switch_drops_the_frames_and_the_cached_pages_of_another_history() {
    let (frames, states) = history();
    let source = SimNode::create(small_options());
    follow(&source.engine, &frames[..3]);
    source.engine.checkpoint().unwrap();

    let mut options = small_options();
    options.page_cache_bytes = Some(8 << 20);
    let node = SimNode::create(options);
    follow(&node.engine, &frames[..1]);
    node.engine.checkpoint().unwrap();
    let old_contents = contents(&node.engine, "t");
    let old_reader = node.engine.read();

    // These frames have the log ids of the source's.
    let deposed = SimNode::create(small_options());
    follow(&deposed.engine, &frames[..1]);
    let foreign = (10..14).map(|key| put(&deposed.engine, key, 10)).collect();
    append(&node.engine, foreign);

    seed(&source.engine, &node.engine);
    assert_eq!(node.engine.log_state().last, states[2].log_id);
    assert!(contents(&node.engine, "t") == contents(&source.engine, "t"));
    assert!(old_reader.get("t", &[2]).unwrap().is_none());
    let old_value = old_reader.get("t", &[0]).unwrap().unwrap().value;
    assert!(old_value.to_vec().unwrap() == old_contents[&vec![0]]);
}

#[test]
fn a_power_cut_at_any_step_of_a_seeding_keeps_every_acknowledged_frame() {
    let (frames, states) = history();
    let source = source_of(&frames, false);
    let chunks = chunks_of(source.engine.seed_source(u64::MAX).unwrap().until_applied());

    let mut options = small_options();
    options.applies_at_open = false;
    let before = SimNode::create(options);
    before.engine.set_addresses("own", "own").unwrap();
    append(&before.engine, frames.clone());

    let mut seen = BTreeSet::new();
    for step in 0.. {
        let node = before.after_power_cut();
        node.sim.crash_after(step);
        let has_switched = feed(&node.engine, chunks.clone()).is_ok();
        for choice in [CrashChoice::LoseAll, CrashChoice::Seeded(step)] {
            let image = node.sim.crash(choice);
            if !seen.insert(image.image_hash()) && !has_switched {
                continue;
            }
            let engine = SimNode::open(image, options).unwrap().engine;
            if has_switched || engine.status().generation != Generation(1) {
                assert_eq!(engine.applied(), states[4], "step {step}, {choice:?}");
            }
            assert_eq!(engine.identity(), before.engine.identity());
            catch_up(&engine);
            assert_eq!(engine.applied(), states[6], "step {step}, {choice:?}");
            check(&engine);
        }
        if has_switched {
            break;
        }
    }
}
