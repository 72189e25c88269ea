//! A stand-by copy never claims to be more current than it is.

use tokio::time::advance;

use super::*;
use crate::catalog::{Holder, Stage, State};
use crate::copies::state::{Job, Measure, NodeKind};

const SECOND: Duration = Duration::from_secs(1);

fn status(timeline: u64, applied_txn: u64) -> ReplicaStatus {
    let mut status = ReplicaStatus::default();
    status.timeline = timeline;
    status.applied_txn = applied_txn;
    status
}

fn report(timeline: u64, applied_txn: u64) -> CopyReport {
    CopyReport {
        status: Some(status(timeline, applied_txn)),
        ..CopyReport::default()
    }
}

/// A closed copy that has the transaction 5 of the timeline 1.
fn standby_copy() -> CopyState {
    let mut state = CopyState::new(NodeKind::StandBy);
    state.start_task();
    state.begin_job(Job::Measure);
    state.set_measure(Measure {
        has_log: true,
        stands_by: true,
        status: Some(status(1, 5)),
    });
    state
}

/// The holders are called `0`, `1`, ...
fn held_by(count: u64) -> Entry {
    let holder = |number: u64| Holder {
        node: number.to_string(),
        raft_id: 1,
        ..Holder::default()
    };
    Entry {
        state: State::Ready.into(),
        holders: (0..count).map(holder).collect(),
        ..Entry::default()
    }
}

fn age_seconds(state: &CopyState) -> Option<u64> {
    let age_micros = state.non_member_status().unwrap().age_micros;
    age_micros.map(|micros| micros / 1_000_000)
}

fn is_current(state: &CopyState) -> bool {
    state.non_member_status().unwrap().is_current
}

#[tokio::test(start_paused = true)]
async fn a_copy_is_as_old_as_the_oldest_comparison_of_a_majority() {
    for (holders, majority) in [(1, 1), (2, 2), (3, 2), (4, 3), (5, 3)] {
        let entry = held_by(holders);
        let mut state = standby_copy();
        for compared in 1..=holders {
            // A holder that reports twice counts once.
            for _ in 0..2 {
                state.compare(&entry, &(compared - 1).to_string(), &report(1, 5));
            }
            advance(SECOND).await;
            let expected = (compared >= majority).then_some(majority);
            assert_eq!(age_seconds(&state), expected, "{compared} of {holders}");
        }
        assert!(is_current(&state));
        advance(LAG_LIMIT - SECOND * majority as u32).await;
        assert!(!is_current(&state));
    }
}

#[tokio::test(start_paused = true)]
async fn a_holder_that_is_ahead_forked_failed_or_gone_shows_nothing() {
    let failed = CopyReport {
        problem: "it is damaged".to_owned(),
        ..report(1, 5)
    };
    for (second, is_behind) in [
        (report(1, 6), true),
        (report(2, 5), true),
        (report(2, 4), true),
        (failed, false),
        (CopyReport::default(), false),
    ] {
        let mut state = standby_copy();
        state.compare(&held_by(3), "0", &report(1, 4));
        state.compare(&held_by(3), "1", &second);
        assert_eq!(age_seconds(&state), None, "{second:?}");
        assert_eq!(state.lag.is_behind(), is_behind, "{second:?}");
    }

    let mut entry = held_by(4);
    let mut state = standby_copy();
    state.compare(&entry, "0", &report(1, 5));
    entry.holders[0].set_stage(Stage::Removed);
    state.compare(&entry, "1", &report(1, 5));
    assert_eq!(age_seconds(&state), None);
}

#[tokio::test(start_paused = true)]
async fn a_copy_that_is_behind_is_current_again_only_once_it_has_followed() {
    let entry = held_by(3);
    let mut state = standby_copy();
    state.compare(&entry, "0", &report(1, 6));
    state.compare(&entry, "1", &report(1, 5));
    state.compare(&entry, "2", &report(1, 5));
    assert!(!is_current(&state));
    assert_eq!(state.non_member_status().unwrap().newest_txn, 6);

    advance(10 * SECOND).await;
    state.lag.note_current(3 * SECOND);
    assert!(is_current(&state));
    assert_eq!(age_seconds(&state), Some(3));
}
