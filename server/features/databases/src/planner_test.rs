use calamus_host::catalog::{EntryRules, Stage, State};

use crate::deadlines::CREATION_MICROS;
use crate::planner::{BALANCING_MOVES, RECENT_MICROS};
use crate::test_cluster::TestCluster;

fn with_databases(members: &'static str, count: usize) -> TestCluster {
    let mut cluster = TestCluster::of(members);
    for _ in 0..count {
        cluster.add("");
    }
    cluster
}

#[test]
fn new_nodes_take_their_share_a_few_moves_at_a_time() {
    let mut cluster = with_databases("abc", 19);
    let pinned = cluster.add("abc");
    assert_eq!(cluster.plan(), 0);

    cluster.members = "abcde";
    assert_eq!(cluster.plan(), BALANCING_MOVES);
    cluster.now += RECENT_MICROS;
    assert_eq!(cluster.plan(), BALANCING_MOVES, "stuck moves block nothing");
    cluster.settle();
    cluster.plan_and_settle();
    assert_eq!(cluster.copies(), [12; 5]);
    assert_eq!(cluster.wanted(&pinned), "abc");
}

#[test]
fn a_node_that_is_down_neither_loses_nor_gets_a_copy() {
    let mut cluster = with_databases("abc", 4);
    cluster.members = "abcd";
    for down in ["a", "d"] {
        cluster.down = down;
        assert_eq!(cluster.plan(), 0);
    }
    cluster.down = "";
    assert_eq!(cluster.plan_and_settle(), 3);
}

#[test]
fn copies_leave_draining_and_former_members_and_grow_back() {
    let mut cluster = TestCluster::of("abcd");
    let id = cluster.add("abc");
    cluster.draining = "a";
    cluster.plan_and_settle();
    assert_eq!(cluster.wanted(&id), "bcd");

    cluster.members = "cd";
    assert_eq!(cluster.plan(), 1);
    assert_eq!(cluster.wanted(&id), "cd");
    let mut holders = cluster.entry(&id).holders.iter_mut();
    let former = holders.find(|holder| holder.node == "b").unwrap();
    assert_eq!(former.stage(), Stage::Leaving);
    former.set_stage(Stage::Removed);
    cluster.plan();
    assert_eq!(cluster.entry(&id).holders.len(), 2);

    cluster.members = "cdef";
    cluster.plan_and_settle();
    assert_eq!(cluster.wanted(&id), "cde");
}

#[test]
fn the_last_copy_waits_for_a_successor_which_may_be_a_learner() {
    let mut cluster = TestCluster::of("ab");
    cluster.learners = "b";
    let id = cluster.add("");
    assert_eq!(cluster.plan(), 0);
    cluster.draining = "a";
    cluster.down = "b";
    assert_eq!(cluster.plan(), 0);
    cluster.down = "";
    cluster.plan();
    assert_eq!(cluster.wanted(&id), "b");
}

#[test]
fn a_creation_fails_when_it_is_late_or_loses_a_node() {
    let mut cluster = TestCluster::of("abc");
    let plain = cluster.create(|_| ()).unwrap();
    let restore = cluster.create(|_| ()).unwrap();
    cluster.entry(&restore).source = Some(Default::default());
    cluster.now = CREATION_MICROS;
    assert_eq!(cluster.plan(), 0);
    cluster.now += 1;
    assert_eq!(cluster.plan(), 1);
    assert_eq!(cluster.entry(&plain).state(), State::Failed);
    cluster.members = "ab";
    cluster.plan();
    assert!(cluster.entry(&restore).failure.contains("c has left"));
}

#[test]
fn a_drop_ends_without_former_members_and_not_before_its_time() {
    let mut cluster = TestCluster::of("abcd");
    let id = cluster.add("abc");
    let entry = cluster.entry(&id);
    entry.set_state(State::Dropping);
    entry.drops = 1;
    entry.delete_at_micros = 10;
    let holders = entry.holders.clone();
    assert_eq!(cluster.plan(), 0);

    cluster.members = "ad";
    cluster.plan();
    assert_eq!(cluster.entry(&id).state(), State::Dropped);
    assert_eq!(cluster.entry(&id).holders, holders);
    cluster.now = 10;
    cluster.plan();
    assert_eq!(cluster.entry(&id).state(), State::Deleting);
    assert_eq!(cluster.wanted(&id), "a");
    cluster.entry(&id).holders.clear();
    cluster.plan();
    assert!(cluster.entries.is_empty());
}

#[test]
fn an_orphan_gets_no_empty_copy() {
    let mut cluster = with_databases("abc", 1);
    cluster.entries.values_mut().for_each(EntryRules::orphan);
    assert_eq!(cluster.plan(), 0);
}

/// The most copies of any database in one zone.
fn most_in_a_zone(cluster: &TestCluster) -> usize {
    let mut most = 0;
    for id in cluster.entries.keys() {
        for zone in cluster.zones {
            let copies = cluster
                .wanted(id)
                .matches(|node| zone.contains(node))
                .count();
            most = most.max(copies);
        }
    }
    most
}

#[test]
fn new_databases_begin_in_three_zones_even_if_that_loads_one_node_more() {
    let mut cluster = TestCluster::of("abcde");
    cluster.zones = &["ab", "cd", "e"];
    for _ in 0..10 {
        cluster.add("");
    }
    assert_eq!(most_in_a_zone(&cluster), 1);
    assert_eq!(cluster.copies(), [5, 5, 5, 5, 10]);
    assert_eq!(cluster.plan(), 0);
}

#[test]
fn existing_databases_spread_once_the_nodes_have_zones() {
    let mut cluster = with_databases("abcdef", 30);
    cluster.zones = &["ab", "cd", "ef"];
    assert!(most_in_a_zone(&cluster) > 1);
    cluster.plan_and_settle();
    assert_eq!(most_in_a_zone(&cluster), 1);
    assert_eq!(cluster.copies(), [15; 6]);

    cluster.draining = "a";
    cluster.plan_and_settle();
    assert_eq!(cluster.copies(), [0, 30, 15, 15, 15, 15]);
}
