//! Readers, writers and expiries, observed or ended at each of their calls to the store.

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use calamus_disk::ids::TxnId;
use calamus_disk::{LockMode, SimDisk};
use parking_lot::Mutex;

use super::crash_test::as_disk;
use super::rig_test::{TestClock, ignore_progress, new_engine, node, restore_options};
use super::sketch_test::{Call, WatchedStore, chains, commit_txn};
use super::{BackupId, BackupStore, Budget, Keep, RestoreOptions, RestorePoint};
use crate::engine::Engine;

const KEEP_ONE: Keep = Keep {
    budget: None,
    chains: Some(1),
    age: None,
};
const NO_BUDGET: Keep = Keep {
    budget: Some(Budget {
        bytes: 0,
        since_micros: 0,
    }),
    chains: None,
    age: None,
};

/// Chains without a gap between them. Each but the newest has one increment with two commits.
struct Rig {
    time: TestClock,
    engine: Engine,
    store: Arc<WatchedStore>,
    fulls: Vec<BackupId>,
    /// The date and the id of a commit in each chain.
    commits: Vec<(u64, TxnId)>,
}

impl Rig {
    fn with_chains(count: usize) -> Rig {
        let time = TestClock::default();
        let engine = new_engine(&as_disk(&SimDisk::new(1)), 9);
        let store = WatchedStore::with(&[]);
        let mut fulls = Vec::new();
        let mut commits = Vec::new();
        for _ in 0..count {
            commit_txn(&engine, &time, 1);
            let report = store.open(&time).full(&engine, &mut ignore_progress);
            fulls.push(report.unwrap().backup.unwrap().backup_id());
            commits.push(commit_txn(&engine, &time, 1));
        }
        Rig {
            time,
            engine,
            store,
            fulls,
            commits,
        }
    }
}

#[test]
fn every_reader_holds_the_lock_of_its_chain_or_an_older_one_at_each_read_of_a_part() {
    let rig = Rig::with_chains(3);
    let reads = Arc::new(Mutex::new(Vec::new()));
    let noted = reads.clone();
    rig.store.watch(move |store, call, name| {
        if call == Call::Read && name.contains("/part-") {
            let id = BackupId::of_object(name).unwrap();
            let is_safe = store
                .locked(LockMode::Shared)
                .iter()
                .any(|full| *full <= id);
            noted.lock().push(is_safe);
        }
        Ok(())
    });
    let assert_safe = |reader: &str| {
        let reads = std::mem::take(&mut *reads.lock());
        assert!(!reads.is_empty() && !reads.contains(&false), "{reader}");
        assert_eq!(rig.store.locked(LockMode::Shared), [], "{reader}");
    };
    let backups = rig.store.open(&rig.time);
    let catalog = backups.list().unwrap();
    let disk = || as_disk(&SimDisk::new(2));
    let path = Path::new("/new");

    let mut cases = vec![(RestorePoint::End, None)];
    for (chain, (micros, txn_id)) in catalog.chains.iter().zip(&rig.commits[..2]) {
        let last = chain.newest().manifest.backup_id();
        cases.push((RestorePoint::Txn(*txn_id), None));
        cases.push((RestorePoint::Time(*micros), None));
        cases.push((RestorePoint::Time(*micros), Some(last)));
    }
    for (point, upto) in cases {
        let reader = format!("{point:?} up to {upto:?}");
        let options = RestoreOptions {
            point,
            upto,
            ..restore_options()
        };
        let restored = backups.restore(&disk(), path, node(), &options, &mut ignore_progress);
        restored.unwrap();
        assert_safe(&reader);
    }

    backups.verify(&mut ignore_progress).unwrap();
    assert_safe("verify");
    backups.verify_newest(&mut ignore_progress).unwrap();
    assert_safe("verify_newest");
    let options = restore_options();
    backups
        .verify_deep(&disk(), path, &options, &mut ignore_progress)
        .unwrap();
    assert_safe("verify_deep");
    let cluster = rig.engine.identity().cluster_id;
    let mut discard = |_| ControlFlow::Continue(());
    backups
        .seed(rig.engine.database_id(), cluster, None, &mut discard)
        .unwrap();
    assert_safe("seed");
}

#[test]
fn an_expiry_holds_the_lock_of_what_it_removes_and_spares_all_from_the_chain_of_a_reader_on() {
    let manifests = chains(&[&[10, 20], &[200, 210], &[400, 410], &[600]]);
    let fulls = [0, 2, 4, 6].map(|number| manifests[number].backup_id());
    let both = Keep {
        chains: Some(3),
        ..NO_BUDGET
    };
    for keep in [KEEP_ONE, NO_BUDGET, both] {
        for read in &fulls {
            let store = WatchedStore::with(&manifests);
            let _reader = store.lock(&read.manifest_name(), LockMode::Shared).unwrap();
            let (fulls, first_needed) = (fulls.clone(), read.clone());
            store.watch(move |store, call, name| {
                let id = BackupId::of_object(name).unwrap();
                let full = fulls.iter().rfind(|full| **full <= id).unwrap();
                if call == Call::Change {
                    assert!(id < first_needed, "{keep:?} changes {name}");
                    assert!(store.locked(LockMode::Exclusive).contains(full));
                }
                Ok(())
            });
            let time = TestClock::default();
            time.pass(std::time::Duration::from_secs(1000));
            let report = store.open(&time).expire(keep, false).unwrap();
            let is_in_the_way = *read != manifests[6].backup_id();
            assert_eq!(report.being_read.as_ref(), is_in_the_way.then_some(read));
        }
    }
}

#[test]
fn a_reader_lists_again_if_an_expiry_has_died_at_any_step_between_its_listing_and_its_lock() {
    let rig = Rig::with_chains(2);
    for changes in 1.. {
        let store = rig.store.copy();
        let dying = store.unwatched();
        dying.die_after(changes);
        let expiry = dying.open(&rig.time);
        let has_finished = Arc::new(Mutex::new(None));
        let outcome = has_finished.clone();
        store.watch(move |_, call, _| {
            if call == Call::Lock {
                let expire = || expiry.expire(KEEP_ONE, false).is_ok();
                outcome.lock().get_or_insert_with(expire);
            }
            Ok(())
        });

        let backups = store.open(&rig.time);
        let report = backups.verify(&mut ignore_progress).unwrap();
        assert!(report.is_sound(), "after {changes} changes: {report:?}");
        let left = backups.list().unwrap();
        assert_eq!(left.problems, [], "after {changes} changes");
        assert_eq!(report.backups, left.manifests().count() as u64);

        backups.expire(KEEP_ONE, false).unwrap();
        for object in store.list("").unwrap() {
            assert!(object.name.starts_with(rig.fulls[1].as_str()), "{object:?}");
        }
        if *has_finished.lock() == Some(true) {
            break;
        }
    }
}

#[test]
fn a_full_backup_that_dies_at_any_step_leaves_no_damage_and_no_gap() {
    let rig = Rig::with_chains(1);
    for changes in 0.. {
        let store = rig.store.copy();
        let dying = store.unwatched();
        dying.die_after(changes);
        let first = dying
            .open(&rig.time)
            .full(&rig.engine, &mut ignore_progress);

        let backups = store.open(&rig.time);
        let assert_whole = || {
            assert!(backups.verify(&mut ignore_progress).unwrap().is_sound());
            let ranges = backups.list().unwrap().restorable();
            assert_eq!(ranges.len(), 1, "after {changes} changes");
            ranges[0].last_txn
        };
        assert_whole();
        let (_, txn_id) = commit_txn(&rig.engine, &rig.time, 1);
        backups.full(&rig.engine, &mut ignore_progress).unwrap();
        assert_eq!(assert_whole(), txn_id.0);
        backups.expire(Keep::default(), false).unwrap();
        assert_eq!(backups.list().unwrap().leftovers, []);
        if first.is_ok() {
            break;
        }
    }
}
