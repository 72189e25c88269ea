//! A restore selects exactly the points that the catalog reports as restorable.

use calamus_disk::SimDisk;
use calamus_disk::ids::TxnId;

use super::plan::{select, txn_at};
use crate::backup::crash_test::as_disk;
use crate::backup::progress::Meter;
use crate::backup::rig_test::{TestClock, ignore_progress, new_engine};
use crate::backup::sketch_test::{WatchedStore, chains, commit_txn, increment};
use crate::backup::{Backups, Catalog, Clock};

fn txn_at_time(backups: &Backups, catalog: &Catalog, micros: u64) -> Option<TxnId> {
    let mut on_progress = ignore_progress;
    let mut meter = Meter::new(&*backups.clock, None, &mut on_progress);
    let found = txn_at(&*backups.store, catalog, None, micros, &mut meter);
    found.ok().map(|(txn_id, _)| txn_id)
}

#[test]
fn after_every_set_of_losses_each_txn_is_reached_or_refused() {
    let ends: [&[u64]; 3] = [&[2, 4, 6], &[6, 8], &[10, 12]];
    let manifests = chains(&ends);
    for lost in 0..1 << manifests.len() {
        let backups = WatchedStore::with(&manifests).open(&TestClock::default());
        let mut is_lost = (0..manifests.len()).map(|number| (lost >> number) & 1 == 1);
        for (manifest, is_lost) in manifests.iter().zip(is_lost.clone()) {
            if is_lost {
                let name = manifest.backup_id().manifest_name();
                backups.mark_damaged(&name).unwrap();
            }
        }
        // The ends of the backups of each chain, up to its first loss.
        let intact = ends.map(|chain| {
            let losses: Vec<bool> = is_lost.by_ref().take(chain.len()).collect();
            &chain[..losses.iter().take_while(|is_lost| !**is_lost).count()]
        });

        let catalog = backups.list().unwrap();
        let ranges = catalog.restorable();
        for txn_id in 1..=13 {
            let case = format!("txn {txn_id}, lost {lost:07b}");
            let holds = |chain: &&[u64]| {
                chain.first().is_some_and(|first| *first <= txn_id) && chain.last() >= Some(&txn_id)
            };
            let is_held = intact.iter().any(holds);
            let is_reported = ranges
                .iter()
                .any(|one| (one.first_txn..=one.last_txn).contains(&txn_id));
            assert_eq!(is_reported, is_held, "{case}");
            let selected = select(&catalog, None, Some(TxnId(txn_id)));
            assert_eq!(selected.is_ok(), is_held, "{case}");
            if let Ok(chain) = selected {
                let ends: Vec<u64> = chain.iter().map(|one| one.manifest.end.txn_id).collect();
                assert!(holds(&&ends[..]), "{case}");
            }
        }

        let newest = select(&catalog, None, None).ok();
        let newest_txn = newest.map(|chain| chain[chain.len() - 1].manifest.end.txn_id);
        let is_whole = intact[2] == ends[2];
        assert_eq!(newest_txn, is_whole.then_some(12), "lost {lost:07b}");
        assert_eq!(
            catalog.problem_of_newest().is_none(),
            is_whole,
            "lost {lost:07b}"
        );
    }
}

#[test]
fn a_restore_chooses_between_two_histories_only_if_the_caller_names_one() {
    let mut manifests = chains(&[&[2, 6], &[10]]);
    manifests.push(increment(&manifests[0], 7));
    let backups = WatchedStore::with(&manifests).open(&TestClock::default());
    let catalog = backups.list().unwrap();
    assert!(select(&catalog, None, Some(TxnId(4))).is_err());
    assert!(select(&catalog, None, Some(TxnId(10))).is_ok());

    let named = manifests[1].backup_id();
    assert!(select(&catalog, Some(&named), Some(TxnId(4))).is_ok());
    assert!(select(&catalog, Some(&named), Some(TxnId(10))).is_err());
}

#[test]
fn a_moment_next_to_any_commit_or_backup_gives_the_state_then_or_is_outside_the_ranges() {
    let time = TestClock::default();
    let engine = new_engine(&as_disk(&SimDisk::new(1)), 9);
    let mut backups = WatchedStore::with(&[]).open(&time);
    let mut commits = Vec::new();
    let mut moments = Vec::new();
    for step in ["full", "increment", "increment", "full", "gap", "increment"] {
        for _ in 0..2 {
            commits.push(commit_txn(&engine, &time, 1));
        }
        backups.options.increment_bytes = if step == "gap" { 0 } else { u64::MAX };
        let back_up = if step == "full" {
            Backups::full_after
        } else {
            Backups::extend
        };
        let catalog = backups.list_for(&engine).unwrap();
        back_up(&backups, &engine, &catalog, &mut ignore_progress).unwrap();
        moments.push(time.wall_micros());
    }
    let catalog = backups.list().unwrap();
    let ranges = catalog.restorable();
    let times: Vec<_> = ranges
        .iter()
        .map(|one| one.from_micros..=one.until_micros)
        .collect();
    assert_eq!(
        times,
        [commits[1].0..=moments[3], commits[9].0..=moments[5]]
    );

    moments.extend(commits.iter().map(|(micros, _)| *micros));
    for micros in moments.iter().flat_map(|micros| micros - 1..=micros + 1) {
        let is_restorable = times.iter().any(|range| range.contains(&micros));
        let then = commits.iter().rfind(|(at, _)| *at <= micros);
        let expected = if is_restorable {
            then.map(|(_, txn_id)| *txn_id)
        } else {
            None
        };
        assert_eq!(
            txn_at_time(&backups, &catalog, micros),
            expected,
            "{micros}"
        );
    }
}
