//! Tries every state of a copy with every kind of entry.

use std::collections::BTreeSet;
use std::time::Duration;

use calamus_proto::v1::ReplicaStatus;
use tokio::time::Instant;

use super::*;
use crate::catalog::{CopyReport, Founding, Takeover};
use crate::copies::state::{Measure, NodeKind, Purpose};

const THIS: &str = "n1";

fn held_here(raft_id: u64) -> Entry {
    let holder = Holder {
        node: THIS.into(),
        raft_id,
        ..Holder::default()
    };
    Entry {
        state: State::Ready.into(),
        founding: Some(Founding::default()),
        holders: vec![holder],
        ..Entry::default()
    }
}

fn order_for(heir: &str) -> Takeover {
    Takeover {
        heir: heir.into(),
        ordered_at_micros: 1,
    }
}

fn status_on(timeline: u64) -> ReplicaStatus {
    let mut status = ReplicaStatus::default();
    status.timeline = timeline;
    status
}

/// The report of a closed holder that has more than this copy.
fn ahead() -> CopyReport {
    let mut status = status_on(1);
    status.applied_txn = 5;
    CopyReport {
        status: Some(status),
        ..CopyReport::default()
    }
}

fn with_log() -> Measurement {
    Measurement::Taken(Box::new(Measure {
        has_log: true,
        stands_by: true,
        status: Some(status_on(1)),
    }))
}

fn without_log() -> Measurement {
    Measurement::Taken(Box::default())
}

fn needed_copy(node: NodeKind) -> CopyState {
    let mut state = CopyState::new(node);
    state.demand.hold(Purpose::Call);
    state.files = Files::Present;
    state.measurement = with_log();
    state
}

fn all_entries() -> Vec<Entry> {
    let mut ready = vec![Entry {
        holders: Vec::new(),
        ..held_here(0)
    }];
    for heir in [THIS, "n2"] {
        let mut orphan = held_here(0);
        orphan.orphan();
        orphan.takeover = Some(order_for(heir));
        ready.push(orphan);
    }
    for stage in [Stage::Wanted, Stage::Leaving, Stage::Removed] {
        for (raft_id, confirmed_drops) in [(0, 0), (0, 1), (7, 0), (7, 1)] {
            let mut entry = held_here(raft_id);
            entry.holders[0].set_stage(stage);
            entry.holders[0].confirmed_drops = confirmed_drops;
            ready.push(entry);
        }
    }

    let mut entries = vec![Entry::default()];
    for state in [
        State::Creating,
        State::Ready,
        State::Dropping,
        State::Dropped,
        State::Deleting,
        State::Failed,
    ] {
        for entry in &ready {
            entries.extend([false, true].map(|was_taken_over| Entry {
                state: state.into(),
                drops: 1,
                was_taken_over: was_taken_over || entry.was_taken_over,
                ..entry.clone()
            }));
        }
    }
    let under_repair = entries.clone().into_iter().map(|entry| Entry {
        repaired_drop: 1,
        delete_at_micros: 1,
        ..entry
    });
    entries.extend(under_repair.filter(Entry::is_under_repair));
    entries
}

fn all_states() -> Vec<CopyState> {
    let measurements: [fn() -> Measurement; 4] = [
        || Measurement::Outdated,
        || Measurement::KeptWithoutEntry,
        without_log,
        with_log,
    ];
    let reasons: [fn(&mut CopyState); 5] = [
        |_| {},
        |state| {
            state.demand.hold(Purpose::Call);
        },
        |state| state.compare(&held_here(7), THIS, &ahead()),
        |state| state.users = CachedUsers::Requested,
        |state| state.spare = SpareTimer::Expired(Instant::now()),
    ];
    let all_files = [
        Files::Unknown,
        Files::Present,
        Files::Unlisted,
        Files::Damaged(String::new()),
    ];
    let mut states = Vec::new();
    for node in [NodeKind::Member, NodeKind::StandBy] {
        for files in &all_files {
            for measurement in measurements {
                for give_reason in reasons {
                    states.extend([false, true].map(|has_role| {
                        let mut state = CopyState::new(node);
                        state.files = files.clone();
                        state.has_role = has_role;
                        state.measurement = measurement();
                        give_reason(&mut state);
                        state
                    }));
                }
            }
        }
    }
    states
}

/// What each job relies on.
fn is_allowed(job: Job, state: &CopyState, entry: &Entry) -> bool {
    let is_on_member = state.node == NodeKind::Member;
    let holder = entry.holder(THIS).filter(|_| is_on_member);
    let is_listed = holder.is_some_and(|own| own.raft_id != 0);
    let is_removed = holder.is_some_and(|own| own.stage() == Stage::Removed);
    let is_known = state.files != Files::Unknown;
    let is_live = entry.has_live_group();
    let is_ready = entry.state() == State::Ready;
    let is_dropped = matches!(entry.state(), State::Dropping | State::Dropped);
    let is_gone = matches!(entry.state(), State::Deleting | State::Unspecified);
    let has_changed_sites = state.has_role || entry.was_taken_over;
    let may_have_log = state.measure().is_none_or(|measure| measure.has_log);
    match job {
        Job::Inspect => !is_known,
        Job::Run | Job::ReadRoster => {
            is_on_member && entry.runs_on(THIS) && state.files == Files::Present
        }
        Job::Prepare => {
            let displaces_log = is_ready && !is_listed && has_changed_sites && may_have_log;
            holder.is_some() && is_live && !is_removed && is_known && !displaces_log
        }
        Job::ConfirmDrop => holder.is_some() && is_dropped,
        Job::Delete => holder.is_some() && (is_gone || (is_removed && (!is_dropped || is_live))),
        Job::Measure => !is_listed && is_known,
        Job::Follow => !is_listed && is_ready && is_known && entry.takeover.is_none(),
        Job::TakeOver => is_on_member && is_ready && entry.takeover == Some(order_for(THIS)),
        Job::Forget => holder.is_none() && is_gone && is_known && state.has_role,
    }
}

#[test]
fn each_job_begins_only_with_what_it_relies_on() {
    let entries = all_entries();
    let mut seen = BTreeSet::new();
    for (number, state) in all_states().iter().enumerate() {
        for entry in &entries {
            let Some(job) = state.next_job(entry, THIS) else {
                continue;
            };
            assert!(
                is_allowed(job, state, entry),
                "{job:?} in state {number}, for {entry:?}"
            );
            seen.insert(job as u8);
        }
    }
    assert_eq!(seen.len(), Job::Forget as usize + 1);
}

#[test]
fn a_drop_is_confirmed_before_any_other_job_of_a_holder() {
    let mut entry = held_here(7);
    entry.set_state(State::Dropping);
    entry.drops = 1;
    for state in all_states() {
        if state.node == NodeKind::Member {
            assert_eq!(state.next_job(&entry, THIS), Some(Job::ConfirmDrop));
        }
    }
}

#[test]
fn a_standby_runs_no_copy_whatever_its_catalog_says() {
    let mut entry = held_here(7);
    let on_member = needed_copy(NodeKind::Member);
    assert_eq!(on_member.next_job(&entry, THIS), Some(Job::Run));
    let mut state = needed_copy(NodeKind::StandBy);
    assert_eq!(state.next_job(&entry, THIS), Some(Job::Follow));
    entry.set_state(State::Deleting);
    assert_eq!(
        state.next_job(&entry, THIS),
        None,
        "a former member's files stay"
    );
    state.has_role = true;
    assert_eq!(state.next_job(&entry, THIS), Some(Job::Forget));
}

#[test]
fn a_copy_on_another_timeline_than_its_holders_is_not_saved_yet() {
    let entry = held_here(7);
    let mut state = needed_copy(NodeKind::StandBy);
    assert!(!state.has_missed_promotion(&entry, "s1"));
    for (reported, has_missed) in [(1, false), (77, true)] {
        let report = CopyReport {
            status: Some(status_on(reported)),
            ..CopyReport::default()
        };
        state.compare(&entry, THIS, &report);
        assert_eq!(state.has_missed_promotion(&entry, "s1"), has_missed);
    }
}

#[test]
fn only_the_heir_touches_the_copy_of_an_orphan() {
    let mut state = needed_copy(NodeKind::Member);
    let mut entry = held_here(7);
    entry.orphan();
    assert_eq!(state.next_job(&entry, THIS), None);
    entry.takeover = Some(order_for(THIS));
    assert_eq!(state.next_job(&entry, THIS), Some(Job::TakeOver));
    state.measurement = without_log();
    assert_eq!(state.next_job(&entry, THIS), None);
    state.measurement = Measurement::Outdated;
    assert_eq!(state.next_job(&entry, THIS), Some(Job::Measure));
}

#[test]
fn after_a_takeover_no_new_copy_displaces_a_log() {
    let mut state = needed_copy(NodeKind::Member);
    let mut entry = held_here(0);
    assert_eq!(state.next_job(&entry, THIS), Some(Job::Prepare));
    entry.was_taken_over = true;
    assert_eq!(state.next_job(&entry, THIS), Some(Job::Follow));
    state.measurement = without_log();
    assert_eq!(state.next_job(&entry, THIS), Some(Job::Prepare));
}

#[tokio::test(start_paused = true)]
async fn a_spare_copy_is_due_after_ten_minutes_without_a_use() {
    let mut state = CopyState::new(NodeKind::Member);
    let mut is_due_after = Vec::new();
    for (minutes, is_spare) in [(0, true), (9, false), (2, true), (9, true), (2, true)] {
        tokio::time::advance(Duration::from_secs(60 * minutes)).await;
        state.note_spare(is_spare);
        is_due_after.push(state.take_expiry());
    }
    assert_eq!(is_due_after, [false, false, false, false, true]);
}

#[test]
#[should_panic(expected = "ConfirmDrop cannot change Present to Unlisted")]
fn a_job_cannot_make_a_change_that_is_not_its_own() {
    let mut state = needed_copy(NodeKind::Member);
    state.start_task();
    state.begin_job(Job::ConfirmDrop);
    state.set_files(Files::Unlisted);
}

#[test]
fn each_holder_in_the_group_confirms_the_latest_drop_before_it_runs_for_a_repair() {
    let state = needed_copy(NodeKind::Member);
    for stage in [Stage::Wanted, Stage::Leaving] {
        for (raft_id, repaired_drop) in [(0, 0), (7, 0), (7, 2)] {
            let mut entry = held_here(raft_id);
            entry.set_state(State::Dropped);
            entry.holders[0].set_stage(stage);
            entry.holders[0].confirmed_drops = 1;
            entry.drops = 2;
            entry.repaired_drop = repaired_drop;
            entry.delete_at_micros = 1;
            assert_eq!(state.next_job(&entry, THIS), Some(Job::ConfirmDrop));
            entry.holders[0].confirmed_drops = 2;
            let expected = (repaired_drop == 2).then_some(Job::Run);
            assert_eq!(state.next_job(&entry, THIS), expected);
        }
    }
}

#[test]
fn only_the_first_holder_founds_a_group() {
    let state = needed_copy(NodeKind::Member);
    let mut entry = held_here(0);
    entry.set_state(State::Creating);
    entry.founding = None;
    entry.holders.push(Holder {
        node: "n2".into(),
        ..Holder::default()
    });
    assert_eq!(state.next_job(&entry, THIS), Some(Job::Prepare));
    assert_eq!(state.next_job(&entry, "n2"), None);
}

#[test]
fn no_measure_outlasts_a_job_that_may_change_the_files() {
    for job in [Job::Prepare, Job::Run, Job::Delete] {
        let mut state = needed_copy(NodeKind::Member);
        state.start_task();
        state.begin_job(job);
        state.end_job(job);
        assert!(state.measure().is_none(), "{job:?}");
    }
}
