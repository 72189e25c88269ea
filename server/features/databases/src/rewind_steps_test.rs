//! Each step of a rewind, for each state in which it can find the old database.

use std::time::Duration;

use calamus_host::catalog::{Catalog, Change, Entry, EntryRules, Predecessor, Rewind, State};
use calamus_proto::v1::{DropDatabaseRequest, RewindDatabaseRequest};

use crate::rewinds::{next_change, sources};
use crate::rules::drop_database;
use crate::rules::rewind::{rewind, source_of};
use crate::test_cluster::TestCluster;

const NOW: u64 = 1000;

fn old_one(state: State) -> Entry {
    Entry {
        id: "old".to_owned(),
        name: "shop".to_owned(),
        state: state.into(),
        ..Entry::default()
    }
}

fn new_one(is_settled: bool, is_switching: bool) -> Entry {
    Entry {
        id: "new".to_owned(),
        is_settled,
        rewind: Some(Rewind {
            replaces: "old".to_owned(),
            is_undo: false,
            is_switching,
            keep_seconds: 7,
        }),
        ..old_one(State::Creating)
    }
}

/// The database `pN`, which had the name until the time `100 * N`.
fn predecessor(number: u64) -> Predecessor {
    Predecessor {
        id: format!("p{number}"),
        folder: format!("shop.p{number}"),
        until_micros: 100 * number,
    }
}

/// The entry that the next step stores.
fn step(entries: &[&Entry]) -> Option<Entry> {
    let catalog = entries.iter().copied().cloned().collect();
    match next_change(&catalog, NOW, Some(Duration::from_micros(30))) {
        Change::Nothing => None,
        Change::Put(entry) => Some(*entry),
        other => panic!("{other:?}"),
    }
}

fn give_settings(entry: &mut Entry) {
    entry.quota.get_or_insert_default().max_bytes = 9;
    entry.etcd.get_or_insert_default().ports = vec![7];
    entry.is_suspended = true;
    entry.client_authorities = vec!["ca".into()];
}

#[track_caller]
fn assert_has_settings(entry: &Entry) {
    let mut expected = entry.clone();
    give_settings(&mut expected);
    assert_eq!(*entry, expected);
}

#[test]
fn the_old_database_is_touched_only_by_a_complete_rewind_and_replaced_only_once_it_has_stopped() {
    let renamed = Entry {
        name: "other".to_owned(),
        ..old_one(State::Ready)
    };
    let fails = Some(("new", State::Failed));
    let serves = Some(("new", State::Ready));
    let switches = Some(("new", State::Creating));
    let drops = Some(("old", State::Dropping));
    // The columns are a rewind that restores, one that is complete, and one that switches.
    let table = [
        (Some(old_one(State::Ready)), [None, switches, drops]),
        (Some(renamed), [fails, fails, fails]),
        (Some(old_one(State::Dropping)), [fails, fails, None]),
        (Some(old_one(State::Dropped)), [fails, fails, serves]),
        (Some(old_one(State::Deleting)), [fails, fails, serves]),
        (None, [fails, fails, serves]),
    ];
    let rewinds = [
        new_one(false, false),
        new_one(true, false),
        new_one(true, true),
    ];
    for (old, row) in table {
        for (new, expected) in rewinds.iter().zip(row) {
            let mut entries = vec![new];
            entries.extend(&old);
            let stored = step(&entries);
            let found = stored.as_ref().map(|entry| (&*entry.id, entry.state()));
            assert_eq!(found, expected, "{entries:?}");
        }
    }
}

#[test]
fn a_rewind_that_has_failed_or_was_cancelled_takes_no_further_step() {
    let old = old_one(State::Ready);
    let mut cancel = DropDatabaseRequest::default();
    cancel.database.push_str("new");
    let catalog = Catalog::from_iter([old.clone(), new_one(true, false)]);
    let cancelled = drop_database(&catalog, &cancel, NOW, None).unwrap();
    let mut failed = new_one(true, true);
    failed.fail(String::new(), NOW);
    assert_eq!(step(&[&old, &cancelled]), None);
    assert_eq!(step(&[&old, &failed]), None);
}

#[test]
fn the_old_database_is_kept_for_the_time_that_the_rewind_has_asked_for() {
    let dropping = step(&[&old_one(State::Ready), &new_one(true, true)]).unwrap();
    assert_eq!(dropping.delete_at_micros, NOW + 7_000_000);
    assert_eq!(dropping.delete_at_counted_micros, Some(7_000_030));
}

#[test]
fn each_step_takes_the_latest_settings_of_the_old_database() {
    let mut cluster = TestCluster::of("abc");
    let id = cluster.add("");
    give_settings(cluster.entry(&id));
    let mut request = RewindDatabaseRequest::default();
    request.database.clone_from(&id);
    request.id = "f".repeat(32);
    request.to_txn = Some(1);
    let begun = rewind(&cluster.catalog(), &cluster.nodes(), &request, NOW).unwrap();
    assert_has_settings(&begun);
    assert_eq!(begun.source.unwrap().to_txn, Some(1));
    assert_eq!(begun.rewind.unwrap().keep_seconds, 24 * 3600);

    for (state, is_switching) in [(State::Ready, false), (State::Dropped, true)] {
        let mut old = old_one(state);
        give_settings(&mut old);
        assert_has_settings(&step(&[&old, &new_one(true, is_switching)]).unwrap());
    }
}

#[test]
fn a_rewind_takes_no_name_or_route_from_a_third_database() {
    let mut old = old_one(State::Dropped);
    give_settings(&mut old);
    let new = new_one(true, true);
    let mut third = Entry {
        id: "third".to_owned(),
        name: "third".to_owned(),
        state: State::Ready.into(),
        ..old.clone()
    };
    let without_route = step(&[&old, &new, &third]).unwrap();
    assert_eq!(without_route.state(), State::Ready);
    assert_eq!(without_route.etcd, None);

    third.name.clone_from(&old.name);
    assert_eq!(step(&[&old, &new, &third]).unwrap().state(), State::Failed);
}

#[test]
fn the_latest_sixteen_predecessors_stay_in_their_order() {
    for (count, first_kept) in [(0, 1), (2, 1), (15, 1), (16, 2)] {
        let mut old = old_one(State::Dropped);
        old.predecessors = (1..=count).map(predecessor).collect();
        let mut expected: Vec<_> = (first_kept..=count).map(predecessor).collect();
        expected.push(Predecessor {
            id: "old".to_owned(),
            folder: "shop.old".to_owned(),
            until_micros: NOW,
        });
        let ready = step(&[&old, &new_one(true, true)]).unwrap();
        assert_eq!(ready.predecessors, expected);
        assert_eq!(ready.rewind, None);
    }
}

#[test]
fn after_several_rewinds_each_moment_comes_from_the_database_that_had_the_name_then() {
    let mut old = old_one(State::Ready);
    old.predecessors = (1..=3).map(predecessor).collect();
    let catalog = Catalog::from_iter([old]);
    for (moment, id) in [
        (0, "p1"),
        (99, "p1"),
        (100, "p2"),
        (199, "p2"),
        (200, "p3"),
        (299, "p3"),
        (300, "old"),
        (NOW, "old"),
    ] {
        for (to_time_micros, micros_ago) in [(Some(moment), None), (None, Some(NOW - moment))] {
            let mut request = RewindDatabaseRequest::default();
            request.database.push_str("shop");
            request.to_time_micros = to_time_micros;
            request.micros_ago = micros_ago;
            let (_, source) = source_of(&catalog, &request, NOW).unwrap();
            assert_eq!(source.database, format!("shop.{id}"), "{request:?}");
            assert_eq!(source.to_time_micros, Some(moment));
        }
    }
}

#[test]
fn an_undo_returns_to_the_latest_predecessor_and_only_while_that_is_kept_under_its_name() {
    let kept = |id: &str| Entry {
        id: id.to_owned(),
        delete_at_micros: 1,
        ..old_one(State::Dropped)
    };
    let folder_after = |change: fn(&mut Entry)| {
        let mut old = old_one(State::Ready);
        old.predecessors = vec![predecessor(1), predecessor(2)];
        let mut latest = kept("p2");
        change(&mut latest);
        let catalog = Catalog::from_iter([old, kept("p1"), latest]);
        let mut request = RewindDatabaseRequest::default();
        request.database.push_str("shop");
        request.undo = true;
        let (_, source) = source_of(&catalog, &request, NOW).ok()?;
        Some(source.database)
    };
    assert_eq!(folder_after(|_| ()).unwrap(), "shop.p2");
    assert_eq!(folder_after(|latest| latest.name.push('2')), None);
    assert_eq!(folder_after(|latest| latest.delete_at_micros = 0), None);
    assert_eq!(folder_after(EntryRules::orphan), None);
}

#[test]
fn only_a_rewind_that_still_restores_needs_its_source_to_run() {
    let needs_source = |mut new: Entry| {
        new.source.get_or_insert_default().database = "shop.p1".to_owned();
        sources(&Catalog::from_iter([new])) == ["shop.p1"]
    };
    assert!(needs_source(new_one(false, false)));
    assert!(!needs_source(new_one(true, false)));
    assert!(!needs_source(old_one(State::Creating)));
}
