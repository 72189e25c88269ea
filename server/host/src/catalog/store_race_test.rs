//! Two changes that were decided on the same catalog, for every pair of changes.

use calamus_engine::{Batch, Database};

use super::*;
use crate::catalog::{Founding, Rewind, State};

type Amend = fn(&mut Entry);

fn entry(id: &str, name: &str, state: State) -> Entry {
    Entry {
        id: id.to_owned(),
        name: name.to_owned(),
        state: state.into(),
        ..Entry::default()
    }
}

fn add_holder(entry: &mut Entry) {
    entry.holders.push(Holder {
        node: "n2".to_owned(),
        ..Holder::default()
    });
}

/// Two ready databases, two dropped ones of one name, a deleted one, and a rewind.
fn first_entries() -> Vec<Entry> {
    let mut entries = vec![entry("gone", "gone", State::Deleting)];
    for side in ["a", "b"] {
        entries.push(entry(&format!("ready-{side}"), side, State::Ready));
        entries.push(entry(&format!("dropped-{side}"), "shop", State::Dropped));
    }
    entries.push(Entry {
        rewind: Some(Rewind::default()),
        ..entry("rewind", "rewound", State::Creating)
    });
    entries
}

fn all_changes() -> Vec<Change> {
    let amendments: [Amend; 7] = [
        |entry| entry.name = "shop".to_owned(),
        |entry| entry.etcd.get_or_insert_default().ports = vec![7],
        |entry| entry.etcd.get_or_insert_default().server_names = vec!["host".to_owned()],
        |entry| entry.etcd.get_or_insert_default().certificates = vec!["user".to_owned()],
        |entry| entry.founding = Some(Founding::default()),
        |entry| entry.is_suspended = true,
        add_holder,
    ];
    let mut stored = vec![
        entry("rewind", "rewound", State::Ready),
        entry("dropped-a", "shop", State::Deleting),
        entry("gone", "renamed", State::Deleting),
    ];
    for side in ["a", "b"] {
        let ready = entry(&format!("ready-{side}"), side, State::Ready);
        let new = entry(&format!("new-{side}"), &side.repeat(2), State::Creating);
        for before in [ready, new] {
            for amend in amendments {
                let mut after = before.clone();
                amend(&mut after);
                stored.push(after);
            }
        }
        stored.push(entry(&format!("dropped-{side}"), "shop", State::Ready));
    }

    let mut changes: Vec<_> = stored.into_iter().map(Box::new).map(Change::Put).collect();
    changes.push(Change::Remove("gone".to_owned()));
    changes.push(Change::Drain {
        node: "n2".to_owned(),
        until_micros: 9,
    });
    changes.push(Change::StandBy {
        node: "n2".to_owned(),
        until_micros: 9,
    });
    changes
}

fn request_for(catalog: &Catalog, change: Change) -> TxnRequest {
    transaction(catalog, change).unwrap().unwrap()
}

fn guards_hold(database: &Database, request: &TxnRequest) -> bool {
    let state = database.read();
    request.guards.iter().all(|one| {
        let stored = state.get(TREE, &one.key).unwrap();
        let version = stored.map_or(0, |entry| entry.version.0);
        *one == guard(str::from_utf8(&one.key).unwrap(), version)
    })
}

fn commit(database: &Database, requests: &[TxnRequest]) {
    let work = |batch: &mut Batch| {
        for operation in requests.iter().flat_map(|request| &request.operations) {
            match operation.kind.as_ref().unwrap() {
                Kind::Put(put) => _ = batch.put(TREE, &put.key, &put.value)?,
                Kind::Delete(delete) => _ = batch.delete(TREE, &delete.key)?,
                other => panic!("{other:?}"),
            }
        }
        batch.create_tree(TREE)
    };
    database.write(work).unwrap();
}

/// Replaces the catalog by one with [`first_entries`].
fn reset(database: &Database) -> Catalog {
    let clear = |batch: &mut Batch| {
        batch.drop_tree(TREE)?;
        batch.create_tree(TREE)
    };
    database.write(clear).unwrap();
    let add = |entry| request_for(&Catalog::default(), Change::Put(Box::new(entry)));
    let requests: Vec<_> = first_entries().into_iter().map(add).collect();
    commit(database, &requests);
    read(&database.read()).unwrap()
}

/// Whether `change`, which was decided on `before`, would break a rule of the catalog `after`.
fn conflicts(change: &Change, before: &Catalog, after: &Catalog) -> bool {
    match change {
        Change::Put(entry) => {
            let overwrites = before.get(&entry.id) != after.get(&entry.id);
            let mut others = after.entries().filter(|other| other.id != entry.id);
            let own = entry.claims();
            let shares_claim = others.any(|other| other.claims().iter().any(|it| own.contains(it)));
            let fills_draining_node = entry.holder("n2").is_some() && after.is_draining("n2", 0);
            overwrites || shares_claim || fills_draining_node
        }
        Change::Remove(id) => before.get(id) != after.get(id),
        Change::Nothing | Change::Drain { .. } | Change::StandBy { .. } => false,
    }
}

#[test]
fn the_guards_refuse_the_second_of_two_changes_that_together_break_a_rule() {
    let temp = tempfile::tempdir().unwrap();
    let database = Database::open(temp.path()).unwrap();
    let mut commuting = 0;
    for first in all_changes() {
        let before = reset(&database);
        let described = format!("{first:?}");
        let request = request_for(&before, first);
        assert!(guards_hold(&database, &request), "{described}");
        commit(&database, &[request]);

        // A node that keeps the unchanged entries reads the same as one that has just started.
        let after = read_if_changed(&database.read(), &before).unwrap().unwrap();
        let fresh = read(&database.read()).unwrap();
        assert!(after.entries().eq(fresh.entries()), "{described}");

        for (second, same) in all_changes().into_iter().zip(all_changes()) {
            if guards_hold(&database, &request_for(&before, same)) {
                let is_conflict = conflicts(&second, &before, &after);
                assert!(!is_conflict, "{described}\nand then {second:?}");
                commuting += 1;
            }
        }
    }
    assert!(commuting > 0);
}

#[test]
fn the_store_refuses_a_claim_that_is_taken_or_reserved() {
    let catalog = Catalog::from_iter(first_entries());
    for name in ["a", "rewound"] {
        for id in ["new", "ready-b", "dropped-a"] {
            let change = Change::Put(Box::new(entry(id, name, State::Ready)));
            assert!(transaction(&catalog, change).is_err(), "{id}, {name}");
        }
    }
}

#[test]
fn a_full_disk_admits_each_change_that_adds_no_holder() {
    let catalog = Catalog::from_iter(first_entries());
    for change in all_changes() {
        let adds_holder = matches!(&change, Change::Put(entry) if !entry.holders.is_empty());
        let request = request_for(&catalog, change);
        let is_marked = request.operations.contains(&delete(FREES_SPACE_KEY));
        assert_eq!(is_marked, !adds_holder, "{request:?}");
    }
}
