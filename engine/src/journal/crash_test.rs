//! Cuts the power after every single disk operation of a scenario.

use calamus_disk::{CrashChoice, SimDisk};

use crate::journal::rig_test::{JournalRig, Op};

/// Covers groups of one and several frames; starting, truncating, purging and recycling segments;
/// truncation inside a group, at its start, at a segment's start and of everything; attests; and
/// jobs queued together.
fn scenario() -> Vec<Op> {
    let append = |length: usize, count: usize| Op::Append(vec![length; count]);
    vec![
        append(0, 1),
        Op::Append(vec![10, 4000, 500, 1]),
        Op::Attest,
        Op::Cut(2),
        append(9000, 5),
        append(9000, 3),
        Op::Attest,
        append(100, 2),
        Op::Cut(6),
        append(300, 3),
        Op::Cut(0),
        Op::Together(vec![
            append(700, 2),
            append(9000, 1),
            Op::Cut(2),
            append(50, 4),
            append(60, 1),
        ]),
        Op::Together(vec![
            append(20_000, 4),
            Op::Cut(1),
            Op::Cut(2),
            append(30_000, 1),
        ]),
        append(30_000, 2),
        Op::Purge(3),
        append(30_000, 1),
        Op::Reopen,
        append(30_000, 2),
        Op::Purge(2),
        append(100, 3),
        append(30_000, 2),
        Op::Cut(3),
        Op::Cut(1),
        append(5000, 3),
        Op::Attest,
        Op::Reopen,
        append(60_000, 1),
        Op::Cut(1),
        append(60_000, 1),
        Op::Cut(100),
        append(33, 2),
    ]
}

fn choices() -> impl Iterator<Item = CrashChoice> {
    [CrashChoice::LoseAll, CrashChoice::KeepAll]
        .into_iter()
        .chain((0..6).map(CrashChoice::Seeded))
}

/// The number of disk operations without a crash.
fn operations() -> u64 {
    let mut rig = JournalRig::create(SimDisk::new(1));
    assert!(rig.run(&scenario()), "undisturbed");
    rig.disk.operation_count()
}

#[test]
fn acknowledged_frames_survive_and_truncated_frames_stay_gone() {
    cut_the_power_everywhere(JournalRig::create);
}

#[test]
fn the_same_holds_with_a_write_queue() {
    cut_the_power_everywhere(|disk| {
        let mut rig = JournalRig::create(disk);
        rig.queue = Some(Default::default());
        rig
    });
}

fn cut_the_power_everywhere(create: fn(SimDisk) -> JournalRig) {
    let mut undisturbed = create(SimDisk::new(1));
    assert!(undisturbed.run(&scenario()));
    let operations = undisturbed.disk.operation_count();
    assert!(operations > 100, "only {operations} operations");
    for boundary in 0..=operations {
        let disk = SimDisk::new(boundary);
        disk.crash_after(boundary);
        let mut rig = create(disk);
        let survived = rig.run(&scenario());
        assert!(!survived || boundary == operations, "boundary {boundary}");
        for choice in choices() {
            let context =
                format!("power cut after operation {boundary} of {operations}, {choice:?}");
            let _context = OnPanic(&context);
            let Some(mut after) = rig.crash(choice) else {
                continue;
            };
            // The journal stays usable, in a new term and through another crash.
            let more = [
                Op::Append(vec![77, 8000]),
                Op::Cut(1),
                Op::Append(vec![9, 9, 9]),
                Op::Reopen,
            ];
            assert!(after.run(&more));
            let mut again = after.crash(CrashChoice::LoseAll).expect("a journal exists");
            assert!(again.run(&[Op::Append(vec![1])]));
        }
    }
}

/// A frame is durably truncated and overwritten by another of the same index and length, but only
/// the new group block reaches the disk. The old frame then looks valid and continues the log, yet
/// must be rejected.
#[test]
fn a_truncated_frame_does_not_reappear_under_a_new_block() {
    let append = |length| Op::Append(vec![length]);
    // The first frame ends at byte 384 of a sector, so a truncation block and a group block fill
    // that sector.
    let scenario = [
        append(240),
        append(100),
        Op::Cut(1),
        append(100),
        Op::Cut(1),
        append(100),
    ];
    let mut rig = JournalRig::create(SimDisk::new(1));
    assert!(rig.run(&scenario));
    let operations = rig.disk.operation_count();
    for seed in 0..300 {
        let disk = SimDisk::new(1);
        disk.crash_after(operations - 1);
        let mut rig = JournalRig::create(disk);
        assert!(!rig.run(&scenario), "the last sync is not done");
        let context = format!("seed {seed}");
        let _context = OnPanic(&context);
        rig.crash(CrashChoice::Seeded(seed))
            .expect("a journal exists");
    }
}

/// Frames that opening reports as durable after a kill must survive a later power cut.
#[test]
fn kills_and_then_a_power_cut() {
    let operations = operations();
    for boundary in 0..=operations {
        for failed_syncs in [false, true] {
            let disk = SimDisk::new(boundary);
            disk.crash_after(boundary);
            let mut rig = JournalRig::create(disk);
            rig.run(&scenario());
            for choice in [CrashChoice::LoseAll, CrashChoice::Seeded(boundary)] {
                let context = format!(
                    "killed after operation {boundary} of {operations}, syncs failed: \
                     {failed_syncs}, {choice:?}"
                );
                let _context = OnPanic(&context);
                let Some(mut opened) = rig.kill(failed_syncs) else {
                    continue;
                };
                let mut after = opened.crash(choice).expect("a journal exists");
                assert!(after.run(&[Op::Append(vec![77, 8000]), Op::Cut(1), Op::Append(vec![9])]));
                drop(opened);
            }
        }
    }
}

#[test]
fn power_cuts_while_opening() {
    let operations = operations();
    for boundary in (0..operations).step_by(3) {
        let disk = SimDisk::new(boundary);
        disk.crash_after(boundary);
        let mut rig = JournalRig::create(disk);
        rig.run(&scenario());
        for choice in [CrashChoice::KeepAll, CrashChoice::Seeded(boundary)] {
            let context =
                format!("power cut after operation {boundary} of {operations}, {choice:?}");
            let _context = OnPanic(&context);
            rig.crash_while_opening(choice);
        }
    }
}

/// Prints its context if a check fails.
struct OnPanic<'a>(&'a str);

impl Drop for OnPanic<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.0);
        }
    }
}
