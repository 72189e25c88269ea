//! A feed at the boundaries of its steps, its reads, its batches and the pages of a value.

use bytes::Bytes;
use calamus_disk::ids::{LogId, Term, TxnId};

use super::{ChangeKind, FrameChanges};
use crate::backup::Promotion;
use crate::engine::Engine;
use crate::engine::rig_test::{append, frame_of};
use crate::engine::sim_rig_test::{
    SimNode, add_blanks, commit_staged, follow, put, small_options, stage, stage_put,
};
use crate::journal::{Frame, FrameKind};
use crate::tree::page::{PAGE_BYTES, PAGE_HEADER_BYTES};

/// The frames in one step of the survey.
const STEP_FRAMES: u64 = 2048;

/// The txn id, the key and the value of each put after txn `after`.
fn puts_after(engine: &Engine, after: u64) -> Vec<(u64, u8, Bytes)> {
    let mut position = engine.feed_after(TxnId(after)).unwrap();
    let mut puts = Vec::new();
    for frame in engine.committed_frames(&position, usize::MAX).unwrap() {
        let changes = FrameChanges::decode(frame).unwrap();
        for change in position.take(&changes).unwrap() {
            if let ChangeKind::Put { key, value } = &change.kind {
                assert_eq!(value.len(), value.to_bytes().len());
                puts.push((change.txn.0, key[0], value.to_bytes()));
            }
        }
    }
    puts
}

/// Asserts that a reader gets the rest of the txns up to `last`, each of which puts its own id.
fn assert_resumes_anywhere(engine: &Engine, last: u8) {
    for after in (0..=last).rev() {
        let puts = puts_after(engine, u64::from(after));
        let found: Vec<_> = puts.iter().map(|(txn, key, _)| (*txn, *key)).collect();
        let expected: Vec<_> = (after + 1..=last).map(|id| (u64::from(id), id)).collect();
        assert_eq!(found, expected, "after txn {after}");
    }
}

#[test]
fn a_step_of_the_survey_may_end_at_any_frame_among_void_records_and_batches() {
    let node = SimNode::create(small_options());
    let engine = &node.engine;
    put(engine, 1, 10);
    // This record has the txn id 3 and builds on a txn 2, but not on the one that commits.
    stage_put(engine, 100, 10);
    let void = stage_put(engine, 101, 10);
    engine.drop_staged();
    put(engine, 2, 10);
    commit_staged(engine, &void);
    put(engine, 3, 10);
    commit_staged(engine, &void);

    let mut batch = engine.begin_batch().unwrap();
    for key in 4..=5 {
        batch.begin_txn();
        batch.put("t", &[key], b"").unwrap();
        batch.commit_txn();
    }
    commit_staged(engine, &batch.seal(2_000).unwrap().unwrap());
    assert_eq!(engine.status().void_records, 2);

    add_blanks(engine, STEP_FRAMES - 6);
    for _ in 0..6 {
        add_blanks(engine, 1);
        engine.checkpoint().unwrap();
        assert_resumes_anywhere(&node.after_power_cut().engine, 5);
    }
}

/// A tail reads 1 MiB at a time, and the survey 4 MiB.
#[test]
fn a_feed_of_several_reads_has_each_committed_txn_once_and_no_other() {
    let mut options = small_options();
    options.journal.segment_bytes = 2 << 20;
    let node = SimNode::create(options);
    let engine = &node.engine;
    for key in 1..=4 {
        put(engine, key, 1_100_000);
    }
    // One read would have room for this frame and for the uncommitted one after it.
    put(engine, 5, 10);
    engine.checkpoint().unwrap();
    append(engine, vec![frame_of(engine, &stage_put(engine, 6, 10))]);

    assert_resumes_anywhere(engine, 5);
    assert_resumes_anywhere(&node.after_power_cut().engine, 5);
}

#[test]
fn a_value_is_whole_wherever_it_ends_in_its_last_page() {
    let node = SimNode::create(small_options());
    let capacity = PAGE_BYTES - PAGE_HEADER_BYTES;
    let mut values = Vec::new();
    for pages in 1..=3 {
        for length in pages * capacity - 1..=pages * capacity + 1 {
            let value: Vec<u8> = (0..length).map(|at| ((at + length) % 251) as u8).collect();
            let staged = stage(&node.engine, |batch| {
                batch.put("t", &[0], &value).unwrap();
            });
            commit_staged(&node.engine, &staged);
            values.push(value);
        }
    }
    let puts = puts_after(&node.engine, 0);
    assert!(puts.iter().map(|(.., value)| &value[..]).eq(&values));
}

#[test]
fn a_promotion_refuses_exactly_the_readers_whose_last_txn_it_has_skipped() {
    let node = SimNode::create(small_options());
    let engine = &node.engine;
    let first = put(engine, 1, 10);
    let promotion = Promotion::of(engine, Term(2), 5_000);
    let record = engine.promotion_record(promotion, 77, 5_000, |_| Ok(()));
    let log_id = LogId::new(2, 1);
    let frame = Frame::encode(
        FrameKind::Record,
        log_id,
        None,
        first.chain(),
        record.unwrap(),
    );
    let changes = FrameChanges::decode(frame.clone()).unwrap();
    let last = changes.header().unwrap().last_txn.0;
    assert!(last > 3);

    let cases = [(1, true), (2, false), (last - 1, false), (last, true)];
    let positions = cases.map(|(after, _)| engine.feed_after(TxnId(after)).unwrap());
    follow(engine, &[frame]);
    for (mut position, (after, passes)) in positions.into_iter().zip(cases) {
        assert_eq!(position.take(&changes).is_ok(), passes, "after txn {after}");
    }
}
