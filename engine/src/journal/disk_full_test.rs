//! The journal never underestimates the space that it needs.

use std::path::Path;
use std::sync::Arc;

use calamus_disk::SimDisk;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use crate::journal::format::MIN_SEGMENT_BYTES;
use crate::journal::journal_test::{EMPTY, done, end_of, frames_after, small};
use crate::journal::{Journal, JournalMode};

#[test]
fn new_segments_never_exceed_the_estimate() {
    let mut exact = 0;
    for seed in 0..40 {
        let mut random = StdRng::seed_from_u64(seed);
        let disk = Arc::new(SimDisk::new(seed));
        let journal = Journal::create(disk, Path::new("/j"), EMPTY, small(JournalMode::Inline)).expect("create");
        let largest = if seed % 2 == 0 { 60_000 } else { 5_000 };
        let mut appended = 0;
        for _ in 0..20 {
            let lengths: Vec<usize> = (0..random.random_range(1..8)).map(|_| random.random_range(0..largest)).collect();
            let frames = frames_after(end_of(&journal), 1, &lengths);
            let bytes: u64 = frames.iter().map(|frame| frame.frame_bytes() as u64).sum();
            let (needed, before) = (journal.space_needed(bytes), journal.stats());
            let (callback, outcome) = done();
            journal.append(frames, callback).expect("append");
            outcome.recv().expect("the callback runs").expect("durable");
            let begun = journal.stats().segments - before.segments;
            let made = begun.saturating_sub(before.spares) as u64 * MIN_SEGMENT_BYTES;
            assert!(made <= needed, "seed {seed}: {lengths:?} took {made} bytes and {needed} were estimated");
            exact += u32::from(made == needed);
            appended += bytes;
            let estimate = journal.bytes_after(None);
            assert!(estimate >= appended, "seed {seed}: {appended} bytes, and {estimate} were estimated");
            assert_eq!(journal.bytes_after(journal.last()), 0);
        }
    }
    assert!(exact > 100, "the estimate was exact in only {exact} of 800 cases");
}
