//! What a listing makes of each state of a store.

use calamus_disk::SimDisk;

use super::crash_test::as_disk;
use super::manifest::BackupResume;
use super::rig_test::{TestClock, ignore_progress, new_engine};
use super::sketch_test::{WatchedStore, chains, commit_txn, full, increment};
use super::{BackupError, BackupId, BackupStore, Catalog, Manifest, PartInfo, WhyFull, chunk};

fn list(manifests: &[Manifest]) -> Catalog {
    let backups = WatchedStore::with(manifests).open(&TestClock::default());
    backups.list().unwrap()
}

fn txn_ranges(manifests: &[Manifest]) -> Vec<(u64, u64)> {
    let ranges = list(manifests).restorable();
    ranges
        .iter()
        .map(|one| (one.first_txn, one.last_txn))
        .collect()
}

#[test]
fn every_set_of_objects_has_the_state_that_the_table_gives() {
    for bits in 0..1 << 8 {
        let [
            has_manifest,
            sealed,
            expired,
            progress,
            damaged,
            listed,
            next,
            beyond,
        ] = std::array::from_fn(|bit| (bits >> bit) & 1 == 1);
        let parent = full(10);
        let manifest = Manifest {
            sealed,
            stored_bytes: 3,
            parts: vec![PartInfo { bytes: 3, hash: 0 }],
            ..increment(&parent, 20)
        };
        let id = manifest.backup_id();
        let store = WatchedStore::with(&[parent]);
        let objects = [
            (has_manifest, id.manifest_name(), manifest.encode()),
            (expired, id.expired_name(), Vec::new()),
            (progress, id.progress_name(), Vec::new()),
            (damaged, id.damaged_name(), Vec::new()),
            (listed, id.part_name(1), vec![0; 3]),
            (next, id.part_name(2), chunk::part_header(&id, 2).to_vec()),
            (beyond, id.part_name(3), chunk::part_header(&id, 3).to_vec()),
        ];
        let mut exists = false;
        for (is_there, name, bytes) in objects {
            if is_there {
                store.put(&name, &bytes).unwrap();
                exists = true;
            }
        }

        let is_leftover = expired || (progress && !has_manifest);
        let has_surplus = damaged || beyond || (next && sealed);
        let is_backup = !is_leftover && has_manifest && listed && !has_surplus;
        let is_problem = exists && !is_leftover && !is_backup;
        let catalog = store.open(&TestClock::default()).list().unwrap();
        let found = (
            catalog.leftovers.first().map(|leftover| leftover.expired),
            catalog.newest() == Some(&manifest),
            catalog.problem_of_newest().is_some(),
        );
        let expected = (is_leftover.then_some(expired), is_backup, is_problem);
        assert_eq!(found, expected, "{bits:08b}");
    }
}

#[test]
fn an_increment_continues_a_chain_only_if_all_of_its_links_fit() {
    type Change = fn(&mut Manifest);
    // The second column says whether the change shows a second writer.
    let changes: [(Change, bool); 7] = [
        (|next| next.parent.as_mut().unwrap().manifest ^= 1, false),
        (|next| next.parent.as_mut().unwrap().id = full(5).id, false),
        (|next| next.start.chain ^= 1, false),
        (|next| next.start.digest ^= 1, false),
        (|next| next.database_id ^= 1, true),
        (|next| next.cluster_id ^= 1, true),
        (|next| next.timeline += 1, true),
    ];
    for (number, (change, is_conflict)) in changes.into_iter().enumerate() {
        let mut manifests = chains(&[&[10, 20]]);
        change(&mut manifests[1]);
        let catalog = list(&manifests);
        assert_eq!(catalog.newest(), Some(&manifests[0]), "change {number}");
        let problem = catalog.problem_of_newest().unwrap();
        assert_eq!(problem.is_second_history(), is_conflict, "change {number}");
    }
}

#[test]
fn ranges_join_only_where_no_transaction_lies_between_them() {
    assert_eq!(txn_ranges(&chains(&[&[10, 20], &[20, 30]])), [(10, 30)]);
    assert_eq!(
        txn_ranges(&chains(&[&[10, 20], &[21, 30]])),
        [(10, 20), (21, 30)]
    );

    // A lagging node takes a later backup of an earlier state.
    let mut manifests = chains(&[&[10, 20]]);
    manifests.push(Manifest {
        id: full(25).id,
        ..full(15)
    });
    assert_eq!(txn_ranges(&manifests), [(10, 20)]);

    // An idle database is backed up again.
    let idle = Manifest {
        start: full(10).start,
        end: full(10).end,
        ..full(50)
    };
    let ranges = list(&[full(10), idle.clone()]).restorable();
    let times: Vec<_> = ranges
        .iter()
        .map(|one| (one.from_micros, one.until_micros))
        .collect();
    assert_eq!(times, [(idle.end.wall_time_micros, idle.as_of_micros)]);
}

#[test]
fn only_the_chains_after_the_last_conflict_are_restorable() {
    let mut manifests = chains(&[&[10, 20], &[30, 40], &[50]]);
    manifests.push(increment(&manifests[0], 25));
    assert_eq!(txn_ranges(&manifests), [(30, 40), (50, 50)]);
    manifests.push(increment(&manifests[2], 45));
    assert_eq!(txn_ranges(&manifests), [(50, 50)]);
}

#[test]
fn a_fingerprint_changes_with_each_name_size_and_key() {
    let manifest = full(10);
    let [first, second] = [1, 2].map(|number| manifest.backup_id().part_name(number));
    let store = WatchedStore::with(&[manifest]);
    let backups = store.open(&TestClock::default());
    let mut known = None;
    let mut has_changed = || {
        let listed = backups.list_if_changed(known).unwrap();
        known = listed
            .as_ref()
            .map(|(_, fingerprint)| *fingerprint)
            .or(known);
        listed.is_some()
    };
    assert!(has_changed());
    store.put("calamus-location", b"renewed").unwrap();
    assert!(!has_changed());
    store.put(&first, b"ab").unwrap();
    assert!(has_changed());
    store.put(&first, b"a").unwrap();
    assert!(has_changed());
    store.delete(&first).unwrap();
    store.put(&second, b"a").unwrap();
    assert!(has_changed());
    for keys in [["old", "new"], ["new", "old"]] {
        *store.keys.lock() = keys.map(str::to_owned).into();
        assert!(has_changed());
    }
    assert!(!has_changed());
}

#[test]
fn a_former_key_is_found_in_the_parts_or_the_manifest_of_any_backup_of_a_chain() {
    let manifests = chains(&[&[10, 20, 30]]);
    let store = WatchedStore::with(&manifests);
    *store.keys.lock() = vec!["new".to_owned(), "old".to_owned()];
    let backups = store.open(&TestClock::default());
    let chain = backups.list().unwrap().chains.remove(0);
    assert_eq!(backups.former_key_of(&chain).unwrap(), None);
    for id in manifests.iter().map(Manifest::backup_id) {
        for name in [id.part_name(1), id.manifest_name()] {
            *store.with_old_key.lock() = Some(name);
            assert_eq!(backups.former_key_of(&chain).unwrap().unwrap(), "old");
        }
    }
}

#[test]
fn a_writer_continues_no_backup_of_another_database_cluster_or_timeline() {
    let time = TestClock::default();
    let engine = new_engine(&as_disk(&SimDisk::new(1)), 9);
    commit_txn(&engine, &time, 1);
    let interrupted = WatchedStore::with(&[]);
    let mut stop = |_| std::ops::ControlFlow::Break(());
    interrupted
        .open(&time)
        .full(&engine, &mut stop)
        .unwrap_err();
    let id = interrupted
        .open(&time)
        .list()
        .unwrap()
        .leftovers
        .remove(0)
        .id;

    for [database, cluster, timeline] in [[0, 0, 0], [1, 0, 0], [0, 1, 0], [0, 0, 1_u8]] {
        let is_own = database + cluster + timeline == 0;
        let store = interrupted.copy();
        let mut point = BackupResume::read(&*store, &id).unwrap().unwrap();
        point.database_id ^= u128::from(database);
        point.cluster_id ^= u128::from(cluster);
        point.timeline += u64::from(timeline);
        point.put(&*store, &id).unwrap();
        let backups = store.open(&time);
        let report = backups.full(&engine, &mut ignore_progress).unwrap();
        assert_eq!(report.resumed, is_own);

        let mut manifest = report.backup.unwrap();
        manifest.database_id = point.database_id;
        manifest.cluster_id = point.cluster_id;
        manifest.timeline = point.timeline;
        let name = manifest.backup_id().manifest_name();
        store.put(&name, &manifest.encode()).unwrap();
        let is_refused = matches!(
            backups.list_for(&engine),
            Err(BackupError::OtherDatabase { .. }
                | BackupError::OtherCluster { .. }
                | BackupError::OtherTimeline)
        );
        assert_eq!(is_refused, !is_own);
    }
}

/// The damaged increment may come back, and would then be a second history.
#[test]
fn a_chain_whose_last_increment_is_damaged_is_not_continued() {
    let time = TestClock::default();
    let engine = new_engine(&as_disk(&SimDisk::new(1)), 9);
    let backups = WatchedStore::with(&[]).open(&time);
    let extend = || {
        commit_txn(&engine, &time, 1);
        let catalog = backups.list_for(&engine).unwrap();
        backups
            .extend(&engine, &catalog, &mut ignore_progress)
            .unwrap()
    };
    extend();
    // Its id comes from a clock that is ahead.
    time.set_wrong_by(3600);
    let damaged: BackupId = extend().backup.unwrap().backup_id();
    time.set_wrong_by(0);
    backups.mark_damaged(&damaged.part_name(1)).unwrap();

    assert_eq!(extend().full_because, Some(WhyFull::First));
    assert_eq!(backups.list().unwrap().problem_of_newest(), None);
    assert_eq!(extend().full_because, None);
}
