//! What the planner must never do by itself, for each state of an entry.

use calamus_host::catalog::{Catalog, Change, Entry, EntryRules, Holder, Stage, State};
use calamus_proto::v1::{Aim, Member};

use crate::deadlines::CREATION_MICROS;
use crate::nodes::Nodes;
use crate::planner::next_change;
use crate::test_cluster::{TestCluster, names};

const DEADLINE: u64 = 1000;
const YEARS_AHEAD: u64 = 1 << 50;
const STATES: [State; 6] = [
    State::Creating,
    State::Ready,
    State::Dropping,
    State::Dropped,
    State::Deleting,
    State::Failed,
];

/// A settled database whose holders have confirmed its drop.
fn entry(state: State, nodes: &str) -> Entry {
    let holder = |node| Holder {
        node,
        raft_id: 1,
        confirmed_drops: 1,
        ..Holder::default()
    };
    Entry {
        state: state.into(),
        holders: names(nodes).into_iter().map(holder).collect(),
        wanted_copies: nodes.len() as u32,
        is_settled: true,
        drops: 1,
        delete_at_micros: DEADLINE,
        ..Entry::default()
    }
}

/// The entry after the planner's next change; `None` if that removes it.
fn planned(entry: &Entry, nodes: &Nodes, now: u64, timer_has_ended: bool) -> Option<Entry> {
    let catalog = Catalog::from_iter([entry.clone()]);
    match next_change(&catalog, nodes, now, |_| timer_has_ended) {
        Change::Nothing => Some(entry.clone()),
        Change::Put(changed) => Some(*changed),
        Change::Remove(_) => None,
        other => panic!("{other:?}"),
    }
}

#[test]
fn the_wall_clock_alone_ends_only_a_failed_creation() {
    let nodes = TestCluster::of("abc").nodes();
    for state in STATES {
        for now in [0, DEADLINE - 1, DEADLINE, CREATION_MICROS, YEARS_AHEAD] {
            for timer_has_ended in [false, true] {
                let expected = match state {
                    State::Creating if timer_has_ended && now == YEARS_AHEAD => State::Failed,
                    State::Dropping if timer_has_ended => State::Dropped,
                    State::Dropped if timer_has_ended => State::Deleting,
                    State::Failed if now >= DEADLINE => State::Deleting,
                    same => same,
                };
                let after = planned(&entry(state, "abc"), &nodes, now, timer_has_ended).unwrap();
                assert_eq!(
                    after.state(),
                    expected,
                    "{state:?}, {now}, {timer_has_ended}"
                );
            }
        }
    }
}

#[test]
fn a_node_that_is_only_down_or_draining_does_not_count_as_stopped_for_a_drop() {
    let mut dropping = entry(State::Dropping, "abc");
    dropping.holders[1].confirmed_drops = 0;
    dropping.holders[2].confirmed_drops = 0;
    for (members, down, draining, expected) in [
        ("abc", "bc", "", State::Dropping),
        ("abc", "", "bc", State::Dropping),
        ("ab", "", "", State::Dropped),
    ] {
        let mut cluster = TestCluster::of(members);
        cluster.down = down;
        cluster.draining = draining;
        let after = planned(&dropping, &cluster.nodes(), 0, true).unwrap();
        assert_eq!(after.state(), expected, "{members}, {down}, {draining}");
    }
}

#[test]
fn only_a_deletion_removes_an_entry_without_holders() {
    let nodes = TestCluster::of("abc").nodes();
    for state in STATES {
        let mut orphan = entry(state, "abc");
        orphan.orphan();
        let after = planned(&orphan, &nodes, 0, false);
        assert_eq!(after, (state != State::Deleting).then_some(orphan));
    }
}

#[test]
fn nothing_changes_while_the_membership_is_unknown() {
    let nodes = TestCluster::of("").nodes();
    for state in STATES {
        let before = entry(state, "abc");
        assert_eq!(planned(&before, &nodes, YEARS_AHEAD, true), Some(before));
    }
}

#[test]
fn a_holder_is_forgotten_only_if_its_copy_shall_go_and_its_node_has_left() {
    for state in STATES {
        for stage in [Stage::Wanted, Stage::Leaving, Stage::Removed] {
            for (members, is_under_repair) in [("ab", false), ("ab", true), ("abc", true)] {
                let mut cluster = TestCluster::of(members);
                cluster.down = "c";
                cluster.draining = "c";
                let mut before = entry(state, "abc");
                before.holders[2].set_stage(stage);
                before.repaired_drop = u64::from(is_under_repair);
                let shall_go = match state {
                    State::Deleting => true,
                    State::Ready => stage == Stage::Removed,
                    State::Dropped => stage == Stage::Removed && is_under_repair,
                    _ => false,
                };
                let after = planned(&before, &cluster.nodes(), 0, false).unwrap();
                let is_forgotten = after.holder("c").is_none();
                assert_eq!(is_forgotten, shall_go && members == "ab", "{before:?}");
                assert_eq!(after.holders[..2], before.holders[..2]);
            }
        }
    }
}

#[test]
fn only_a_group_that_runs_gets_other_holders_and_is_then_unsettled() {
    // A copy leaves a draining node, a missing one is added, and one moves to another zone.
    let reasons: [fn(&mut TestCluster, &mut Entry); 3] = [
        |cluster, _| cluster.draining = "a",
        |_, entry| entry.wanted_copies = 4,
        |cluster, _| cluster.zones = &["ab", "c", "d"],
    ];
    for (number, give_reason) in reasons.into_iter().enumerate() {
        for state in STATES {
            for is_under_repair in [false, true] {
                let mut cluster = TestCluster::of("abcd");
                let mut before = entry(state, "abc");
                before.repaired_drop = u64::from(is_under_repair);
                give_reason(&mut cluster, &mut before);
                let after = planned(&before, &cluster.nodes(), 9, false).unwrap();
                let is_repaired = state == State::Dropped && is_under_repair && number < 2;
                if state != State::Ready && !is_repaired {
                    assert_eq!(after, before);
                    continue;
                }
                assert_eq!(after.holder("d").unwrap().raft_id, 0);
                assert_eq!((after.is_settled, after.moved_micros), (false, 9));
                assert!(names("abc").iter().all(|node| after.runs_on(node)));
            }
        }
    }
}

#[test]
fn without_a_successor_a_copy_leaves_only_if_another_wanted_one_stays() {
    for (draining, stage_of_b, leaves) in [
        ("a", Stage::Wanted, true),
        ("ab", Stage::Wanted, false),
        ("a", Stage::Leaving, false),
        ("a", Stage::Removed, false),
    ] {
        let mut cluster = TestCluster::of("ab");
        cluster.draining = draining;
        let mut before = entry(State::Ready, "ab");
        before.holders[1].set_stage(stage_of_b);
        let after = planned(&before, &cluster.nodes(), 0, false).unwrap();
        assert_eq!(after != before, leaves, "{draining}, {stage_of_b:?}");
    }
}

#[test]
fn an_observer_gets_no_copy_and_a_node_gets_no_second_one() {
    let member = |name: &str, aim: Aim| Member {
        name: name.to_owned(),
        voter: aim == Aim::Voter,
        aim: aim.into(),
        ..Member::default()
    };
    let members = [member("b", Aim::Voter), member("c", Aim::Observer)];
    let nodes = Nodes::new(&Catalog::default(), &members, |_| true, 0);
    let mut before = entry(State::Ready, "ab");
    before.holders[1].set_stage(Stage::Removed);
    assert_eq!(planned(&before, &nodes, 0, false), Some(before));
}
