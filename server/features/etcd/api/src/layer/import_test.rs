//! No revision gets a second meaning after an import or a restore.

use std::ops::ControlFlow;

use calamus_proto::etcd::etcdserverpb::LeaseGrantRequest;
use calamus_proto::etcd::importpb::import_step::Step;
use calamus_proto::etcd::importpb::{Finish, ImportStep, Version, Versions};
use calamus_proto::etcd::mvccpb::KeyValue;

use super::jump::jump;
use super::stepped_test::Stepped;
use super::{Command, Revoke};
use crate::error::Refusal;
use crate::rig::{delete_prefix, import, put};
use crate::span::Span;
use crate::store::{Budget, Change, MARKS, Position, State};

/// Each jump goes further than this.
const FAR: i64 = 1_000_000_000;
/// The changes of the import: a revision, a number within it, a key, and whether it is deleted.
const IMPORTED: [(i64, u32, &str, bool); 5] = [
    (2, 0, "a", false),
    (3, 0, "b", false),
    (3, 1, "c", false),
    (5, 0, "b", true),
    (5, 1, "a", false),
];

fn step(id: u64, step: Step) -> Command {
    let step = Some(step);
    Command::Import(ImportStep { id, step })
}

fn begin(id: u64) -> Command {
    step(id, Step::Begin(Default::default()))
}

/// The step with the first `count` changes.
fn versions(count: usize) -> Command {
    let mut versions = Vec::new();
    for (mod_revision, sub, key, deleted) in &IMPORTED[..count] {
        let pair = KeyValue {
            key: (*key).into(),
            mod_revision: *mod_revision,
            version: 1,
            ..KeyValue::default()
        };
        versions.push(Version {
            sub: *sub,
            deleted: *deleted,
            kv: Some(pair),
        });
    }
    import(Step::Versions(Versions { versions }))
}

fn finish(revision: i64, compacted: i64, keep_revision: bool) -> Command {
    import(Step::Finish(Finish {
        revision,
        compacted,
        keep_revision,
    }))
}

/// The keys at a revision, joined.
fn keys_at(leader: &Stepped, revision: i64) -> String {
    let mut keys = Vec::new();
    let collect = |key: bytes::Bytes, _| {
        keys.extend(key);
        Ok(ControlFlow::Continue(()))
    };
    let snapshot = leader.snapshot();
    let budget = Budget::unlimited();
    let view = snapshot.view(&budget);
    view.scan(&Span::ALL, revision, collect).unwrap();
    String::from_utf8(keys).unwrap()
}

fn lets_watcher_continue(leader: &Stepped, revision: i64) -> bool {
    let snapshot = leader.snapshot();
    let budget = Budget::unlimited();
    let from = Position::start_of(revision);
    let view = snapshot.view(&budget);
    view.has_changes_from(&snapshot.state, from).unwrap()
}

#[tokio::test]
async fn steps_that_are_sent_again_change_nothing() {
    let mut leader = Stepped::start(None).await;
    leader.call(begin(1)).await;
    for count in 1..=IMPORTED.len() {
        leader.call(versions(count)).await;
        leader.change_leader();
        leader.call(versions(count)).await;
    }
    leader.call(begin(1)).await;
    let other = step(2, Step::Finish(Finish::default()));
    let refusals = [
        (other, Refusal::OTHER_IMPORT),
        (put(&["x"], 1), Refusal::IMPORTING),
        (Command::Compact(3), Refusal::IMPORTING),
    ];
    for (command, expected) in refusals {
        assert_eq!(leader.try_call(command).await.err(), Some(expected));
    }
    assert_eq!(leader.call(finish(6, 0, true)).await.revision, 6);
    let keys = [1, 2, 3, 4, 5, 6].map(|revision| keys_at(&leader, revision));
    assert_eq!(keys, ["", "a", "abc", "abc", "ac", "ac"]);

    leader.call(put(&["x"], 1)).await;
    for command in [begin(1), finish(6, 0, false)] {
        assert_eq!(leader.call(command).await.revision, 7);
    }
    let late = leader.try_call(versions(5)).await;
    assert_eq!(late.err(), Some(Refusal::OTHER_IMPORT));
    let mut previous = Vec::new();
    let collect = |change: Change| {
        previous.push(change.previous.map(|record| record.at.revision));
        Ok(ControlFlow::Continue(()))
    };
    let snapshot = leader.snapshot();
    let budget = Budget::unlimited();
    let view = snapshot.view(&budget);
    view.changes(Position::default(), |_| true, collect)
        .unwrap();
    assert_eq!(previous, [None, None, None, Some(3), Some(2), None]);
    drop(snapshot);
    leader.stop().await;
}

#[tokio::test]
async fn an_import_does_not_replace_a_key_or_a_lease() {
    let leader = Stepped::start(None).await;
    let grant = Command::Grant(LeaseGrantRequest { id: 7, ttl: 600 });
    let revoke = Command::Revoke(Revoke { id: 7, keys: None });
    for (add, remove) in [(grant, revoke), (put(&["a"], 1), delete_prefix("a"))] {
        leader.call(add).await;
        assert_eq!(leader.try_call(begin(1)).await.err(), Some(Refusal::IN_USE));
        leader.call(remove).await;
    }
    leader.call(begin(1)).await;
    leader.stop().await;
}

#[tokio::test]
async fn an_import_compacts_all_revisions_that_the_cluster_has_used_and_the_next_one() {
    // The revision that the cluster has reached, the last step, and the oldest and the newest
    // revision after it. `None` is a jump.
    let cases = [
        (1, finish(6, 3, true), Some((3, 6))),
        (1, finish(4, 9, true), Some((5, 5))),
        (1, finish(6, 3, false), None),
        (3, finish(9, 0, true), Some((5, 9))),
        (3, finish(9, 7, true), Some((7, 9))),
        (3, finish(5, 0, true), Some((5, 5))),
        (5, finish(6, 0, true), None),
        (1 << 60, finish(6, 0, true), None),
    ];
    for (used, last_step, expected) in cases {
        println!("revision {used}, then {expected:?}");
        let mut leader = Stepped::start(None).await;
        if used > 1 {
            leader.call(put(&["d"], 1)).await;
            leader.call(delete_prefix("d")).await;
        }
        if used > 3 {
            leader
                .store(State {
                    revision: used,
                    ..leader.state()
                })
                .await;
        }
        // An import that is given up does not make the next one forget those revisions.
        leader.call(begin(2)).await;
        for command in [begin(1), versions(5), last_step] {
            leader.call(command).await;
        }

        let state = leader.state();
        if let Some(expected) = expected {
            assert_eq!((state.oldest(), state.revision), expected);
        } else {
            assert!(state.revision > used + FAR);
            assert_eq!(state.oldest(), state.revision);
        }
        for revision in [2, 3, 4, 5, state.oldest() - 1, state.oldest()] {
            let continues = lets_watcher_continue(&leader, revision);
            assert_eq!(continues, revision >= state.oldest(), "{revision}");
        }
        let marks = leader.snapshot().txn.tree_info(MARKS).unwrap().unwrap();
        assert_eq!(marks.entries, 1, "only the imported delete has a mark");
        let next = leader.call(put(&["x"], 1)).await.revision;
        assert_eq!(next, state.revision + 1);
        leader.stop().await;
    }
}

#[tokio::test]
async fn a_restored_import_jumps_at_its_end_even_if_it_should_keep_its_revision() {
    let mut leader = Stepped::start(None).await;
    leader.call(begin(1)).await;
    leader.restore(leader.state()).await;
    assert_eq!(leader.call(versions(5)).await.revision, 5);
    let revision = leader.call(finish(6, 0, true)).await.revision;
    assert!(revision > FAR);
    assert!(!leader.snapshot().must_jump());
    leader.stop().await;
}

#[tokio::test]
async fn a_restore_passes_the_revisions_after_an_import_that_was_ahead_of_the_clock() {
    const AHEAD: i64 = 1 << 60;
    let leader = Stepped::start(None).await;
    for command in [begin(1), finish(AHEAD, 0, true)] {
        leader.call(command).await;
    }
    let mut backup = leader.state();
    let distance = backup.ahead_of_clock;
    assert!((AHEAD / 2..AHEAD).contains(&distance));
    // A second import into the same cluster keeps the distance, even if a backup interrupts it.
    leader.call(begin(2)).await;
    assert_eq!(leader.state().ahead_of_clock, distance);

    assert!(jump(&mut backup, u64::MAX / 4));
    assert!(backup.revision > AHEAD);
    leader.stop().await;
}

#[tokio::test]
async fn a_restore_completes_a_deferred_delete_and_then_jumps_once() {
    let mut leader = Stepped::start(None).await;
    let keys: Vec<String> = (0..40).map(|number| format!("k{number}")).collect();
    leader.call(put(&keys, 1)).await;
    leader.call(put(&["a"], 1)).await;
    assert!(leader.call(delete_prefix("k")).await.is_deferred);
    leader.restore(leader.state()).await;
    for _ in 0..20 {
        if !leader.snapshot().is_being_replaced() {
            break;
        }
        assert!(leader.has_work() && leader.state().revision <= 4);
        let early = leader.try_call(put(&["x"], 1)).await;
        assert_eq!(early.err(), Some(Refusal::DELETING));
        assert!(leader.tick().await);
    }

    let state = leader.state();
    assert!(state.revision > FAR && state.deferred.is_empty());
    assert_eq!(state.oldest(), state.revision);
    assert_eq!(keys_at(&leader, state.revision), "a");
    for revision in [3, 4, 5, state.revision - 1] {
        assert!(!lets_watcher_continue(&leader, revision));
    }
    leader.change_leader();
    leader.tick().await;
    let next = leader.call(put(&["x"], 1)).await.revision;
    assert_eq!(next, state.revision + 1);
    leader.stop().await;
}

#[test]
fn a_backup_without_a_state_jumps_on_any_timeline_but_the_first() {
    let must_jump = [1, 2].map(|timeline| State::default().must_jump(timeline));
    assert_eq!(must_jump, [false, true]);
}

/// Backups outlive versions, so each version must read the clock in the same way.
#[test]
fn a_jump_lands_exactly_on_the_clock_unless_the_revision_is_there_already() {
    const MICROS_OF_2026: u64 = 1_767_225_600_000_000;
    const REVISION_OF_2026: i64 = 17_672_256_000_000;
    let jumped = |revision, wall_micros| {
        let mut state = State {
            revision,
            ..State::default()
        };
        jump(&mut state, wall_micros);
        state.revision
    };
    let second = 1_000_000;
    assert_eq!(
        jumped(7, MICROS_OF_2026 - second),
        REVISION_OF_2026 - 10_000
    );
    assert_eq!(
        jumped(7, MICROS_OF_2026 + second),
        REVISION_OF_2026 + 100_000
    );
    assert_eq!(
        jumped(REVISION_OF_2026 - 1, MICROS_OF_2026),
        REVISION_OF_2026
    );
    assert!(jumped(REVISION_OF_2026, MICROS_OF_2026) >= REVISION_OF_2026 + FAR);
}
