//! What a drop and an undrop make of the deadlines and the counters of an entry.

use super::*;
use crate::test_cluster::TestCluster;

const SECOND_MICROS: u64 = 1_000_000;

fn ready() -> Entry {
    let mut cluster = TestCluster::of("abc");
    let id = cluster.add("abc");
    cluster.entry(&id).clone()
}

/// Drops `entry` at the wall time `now` and the counted time `stamp`. All times are in seconds.
fn dropped(entry: &Entry, keep: Option<u64>, now: u64, stamp: Option<u64>) -> Entry {
    let mut request = DropDatabaseRequest::default();
    request.database.clone_from(&entry.id);
    request.keep_seconds = keep;
    let catalog = Catalog::from_iter([entry.clone()]);
    let stamp = stamp.map(Duration::from_secs);
    drop_database(&catalog, &request, now * SECOND_MICROS, stamp).unwrap()
}

fn undropped(entry: &Entry) -> Result<Entry, TxnError> {
    let mut request = UndropDatabaseRequest::default();
    request.database.clone_from(&entry.id);
    let catalog = Catalog::from_iter([entry.clone()]);
    undrop(&catalog, &TestCluster::of("abc").nodes(), &request)
}

/// `entry` with this date and this counted deadline, in seconds.
fn with_deadlines(entry: &Entry, (date, count): (u64, Option<u64>)) -> Entry {
    Entry {
        delete_at_micros: date * SECOND_MICROS,
        delete_at_counted_micros: count.map(|count| count * SECOND_MICROS),
        ..entry.clone()
    }
}

#[test]
fn a_drop_keeps_the_database_for_its_whole_time_by_both_clocks() {
    let before = Entry {
        drops: 4,
        ..ready()
    };
    let dropping = Entry {
        state: State::Dropping.into(),
        drops: 5,
        ..before.clone()
    };
    for (keep, stamp, deadlines) in [
        (Some(1), Some(70), (1001, Some(71))),
        (Some(1), None, (1001, None)),
        (None, Some(70), (87_400, Some(86_470))),
        (Some(0), Some(70), (AT_ONCE, None)),
    ] {
        let expected = with_deadlines(&dropping, deadlines);
        assert_eq!(dropped(&before, keep, 1000, stamp), expected, "{keep:?}");
    }
}

#[test]
fn a_further_drop_only_shortens_the_time_and_trusts_the_count_before_the_date() {
    let counted = (1_000_000, Some(500_000));
    let dated = (1_000_000, None);
    let cases = [
        // The wall clock was set back, or ahead.
        (counted, Some(10), 5, Some(499_990), counted),
        (counted, Some(10), 2_000_000, Some(7), (2_000_010, Some(17))),
        // One of the two drops has no count.
        (counted, Some(10), 999_990, None, counted),
        (counted, Some(10), 999_989, None, (999_999, None)),
        (dated, Some(10), 999_990, Some(7), dated),
        (dated, Some(10), 999_989, Some(7), (999_999, Some(17))),
        // A repeated request without a time does not apply the default.
        (counted, None, 5, Some(7), counted),
        (counted, Some(0), 5, Some(7), (AT_ONCE, None)),
        ((AT_ONCE, None), Some(10), 5, Some(7), (AT_ONCE, None)),
    ];
    for state in [State::Dropping, State::Dropped] {
        let mut entry = dropped(&ready(), None, 0, None);
        entry.set_state(state);
        for (before, keep, now, stamp, after) in cases {
            let again = dropped(&with_deadlines(&entry, before), keep, now, stamp);
            let expected = with_deadlines(&entry, after);
            assert_eq!(again, expected, "{before:?}, {keep:?}, {now}, {stamp:?}");
        }
    }
}

#[test]
fn an_undrop_forgets_both_deadlines_and_nothing_else() {
    let mut before = ready();
    before.incarnation = 3;
    before.quota.get_or_insert_default().max_bytes = 9;
    for (state, keep) in [
        (State::Dropping, 0),
        (State::Dropping, 1),
        (State::Dropped, 1),
    ] {
        let mut entry = dropped(&before, Some(keep), 1000, Some(70));
        entry.set_state(state);
        entry.holders[0].confirmed_drops = 1;
        let mut expected = before.clone();
        expected.drops = 1;
        expected.holders[0].confirmed_drops = 1;
        assert_eq!(undropped(&entry).unwrap(), expected, "{state:?}, {keep}");
    }
}

#[test]
fn an_undrop_needs_a_copy_with_files_in_the_group_or_a_pending_takeover() {
    let mut entry = dropped(&ready(), None, 0, None);
    entry.set_state(State::Dropped);
    entry.holders.truncate(1);
    for (node, raft_id, stage, returns) in [
        ("a", 1, Stage::Wanted, true),
        ("a", 1, Stage::Leaving, true),
        ("a", 1, Stage::Removed, false),
        ("a", 0, Stage::Wanted, false),
        ("z", 1, Stage::Wanted, false),
    ] {
        entry.holders[0] = new_holder(node);
        entry.holders[0].raft_id = raft_id;
        entry.holders[0].set_stage(stage);
        assert_eq!(undropped(&entry).is_ok(), returns, "{:?}", entry.holders);
    }
    entry.orphan();
    assert!(undropped(&entry).unwrap().takeover.is_some());
}

#[test]
fn a_name_means_its_present_owner_whatever_the_order_of_the_ids() {
    for (owner_id, other_id) in [("1", "2"), ("2", "1")] {
        let owner = Entry {
            id: owner_id.to_owned(),
            ..ready()
        };
        for state in [State::Dropped, State::Deleting, State::Creating] {
            let mut other = Entry {
                id: other_id.to_owned(),
                state: state.into(),
                ..ready()
            };
            if state == State::Creating {
                other.rewind.get_or_insert_default();
            }
            let catalog = Catalog::from_iter([owner.clone(), other]);
            assert_eq!(find(&catalog, &owner.name).unwrap().id, owner_id);
            assert_eq!(find(&catalog, other_id).unwrap().id, other_id);
        }
    }
}
