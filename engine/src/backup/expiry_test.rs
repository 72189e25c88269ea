//! The boundaries of each limit of a retention.

use std::time::Duration;

use calamus_disk::BLOCK_BYTES;

use super::rig_test::TestClock;
use super::sketch_test::{SECOND, WatchedStore, chains, date, full, increment};
use super::{BackupId, Backups, Budget, Keep, Manifest};

const YEAR_MICROS: i64 = 365 * 86_400 * SECOND as i64;
const NOW_SECONDS: u64 = 10_000;

fn open(manifests: &[Manifest]) -> Backups {
    let time = TestClock::default();
    time.pass(Duration::from_secs(NOW_SECONDS));
    WatchedStore::with(manifests).open(&time)
}

fn by_age(age_micros: u64) -> Keep {
    Keep {
        age: Some(Duration::from_micros(age_micros)),
        ..Keep::default()
    }
}

fn by_count(count: usize) -> Keep {
    Keep {
        chains: Some(count),
        ..Keep::default()
    }
}

fn age_of(manifest: &Manifest) -> u64 {
    date(NOW_SECONDS) - manifest.as_of_micros
}

/// The backups that an expiry would remove, oldest first.
fn due(backups: &Backups, keep: Keep, period_seconds: u64) -> Vec<BackupId> {
    let period = Duration::from_secs(period_seconds);
    let mut removed = backups
        .expire_by_period(keep, period, true)
        .unwrap()
        .removed;
    removed.sort();
    removed
}

fn ids(manifests: &[Manifest]) -> Vec<BackupId> {
    manifests.iter().map(Manifest::backup_id).collect()
}

#[test]
fn a_chain_stays_until_a_right_date_shows_that_the_next_one_is_old_enough() {
    let right = chains(&[&[10], &[20], &[30], &[40]]);
    for case in 0..27 {
        let signs = [0, case % 3 - 1, case / 3 % 3 - 1, case / 9 - 1];
        let mut stored = right.clone();
        for (manifest, sign) in stored.iter_mut().zip(signs) {
            manifest.as_of_micros = manifest
                .as_of_micros
                .saturating_add_signed(sign * YEAR_MICROS);
        }
        let backups = open(&stored);
        for limit in right[1..]
            .iter()
            .flat_map(|one| [age_of(one) - 1, age_of(one)])
        {
            let is_proven_old =
                |number: &usize| signs[*number] == 0 && age_of(&right[*number]) > limit;
            let oldest_kept = (0..right.len()).rfind(is_proven_old).unwrap_or(0);
            let found = due(&backups, by_age(limit), 0);
            assert_eq!(found, ids(&right[..oldest_kept]), "{signs:?}, {limit}");
        }
    }
}

#[test]
fn a_chain_is_as_old_as_its_first_backup_with_a_right_date() {
    for error in [0, -YEAR_MICROS, YEAR_MICROS] {
        let mut second = full(20);
        second.as_of_micros = second.as_of_micros.saturating_add_signed(error);
        let next = increment(&second, 30);
        let last = increment(&next, 40);
        let age = age_of(if error == 0 { &second } else { &next });
        let backups = open(&[full(10), second, next, last]);
        assert_eq!(due(&backups, by_age(age), 0), []);
        assert_eq!(due(&backups, by_age(age - 1), 0), ids(&[full(10)]));
    }
}

#[test]
fn a_chain_goes_if_it_exceeds_either_limit() {
    let manifests = chains(&[&[10], &[20], &[30], &[40]]);
    let backups = open(&manifests);
    for count in 1..=5 {
        for (too_old, oldest_kept) in manifests.iter().enumerate() {
            let keep = Keep {
                chains: Some(count),
                ..by_age(age_of(oldest_kept) - 1)
            };
            let expected = too_old.max(manifests.len().saturating_sub(count));
            assert_eq!(due(&backups, keep, 0), ids(&manifests[..expected]));
        }
    }
}

#[test]
fn a_period_ends_at_most_a_tenth_or_a_minute_early() {
    for (period, shortest) in [(100, 90), (3600, 3540)] {
        let within = open(&chains(&[&[10], &[10 + shortest - 1]]));
        assert_eq!(due(&within, by_count(1), period), []);
        let beyond = open(&chains(&[&[10], &[10 + shortest]]));
        assert_eq!(due(&beyond, by_count(1), period), ids(&[full(10)]));
    }
}

#[test]
fn a_damaged_backup_goes_only_when_an_intact_one_in_its_place_would() {
    let manifests = chains(&[&[10], &[20], &[30], &[40], &[50]]);
    let backups = open(&manifests);
    for number in [0, 2, 4] {
        let name = manifests[number].backup_id().manifest_name();
        backups.mark_damaged(&name).unwrap();
    }
    let age = age_of(&manifests[1]);
    assert_eq!(due(&backups, Keep::default(), 0), []);
    assert_eq!(due(&backups, by_age(age), 0), []);
    assert_eq!(due(&backups, by_age(age - 1), 0), ids(&manifests[..1]));
    assert_eq!(due(&backups, by_count(3), 0), []);
    assert_eq!(due(&backups, by_count(2), 0), ids(&manifests[..1]));
    assert_eq!(due(&backups, by_count(1), 0), ids(&manifests[..3]));
    assert_eq!(
        backups.list().unwrap().problems.len(),
        3,
        "these were dry runs"
    );
}

#[test]
fn the_backups_of_a_second_writer_never_expire() {
    let mut manifests = chains(&[&[10, 20], &[50]]);
    let rival = increment(&manifests[0], 30);
    manifests.extend([increment(&rival, 40), rival]);
    assert_eq!(due(&open(&manifests), by_count(1), 0), ids(&manifests[..2]));
}

#[test]
fn an_interrupted_backup_stays_only_while_it_is_newer_than_every_complete_one() {
    let backups = open(&chains(&[&[10, 30]]));
    let interrupted = ids(&chains(&[&[5], &[20], &[40]]));
    for id in &interrupted {
        backups.store.put(&id.progress_name(), b"").unwrap();
    }
    assert_eq!(due(&backups, Keep::default(), 0), interrupted[..2]);
    assert_eq!(backups.list().unwrap().leftovers.len(), 3);
    backups
        .store
        .put(&interrupted[2].expired_name(), b"")
        .unwrap();
    assert_eq!(due(&backups, Keep::default(), 0), interrupted);
}

#[test]
fn a_budget_removes_no_more_than_it_must_and_nothing_from_before_its_time() {
    let manifests = chains(&[&[10, 20, 30], &[200, 210], &[400, 410]]);
    let backups = open(&manifests);
    let id = |number: usize| manifests[number].backup_id();
    // Each backup takes one block, and each chain opens a period.
    let due_with = |bytes, since_micros| {
        let keep = Keep {
            budget: Some(Budget::new(bytes, since_micros)),
            ..Keep::default()
        };
        due(&backups, keep, 100)
    };
    assert_eq!(due_with(4 * BLOCK_BYTES, 0), []);
    assert_eq!(due_with(4 * BLOCK_BYTES - 1, 0), [1, 2].map(id));
    assert_eq!(due_with(2 * BLOCK_BYTES, 0), [1, 2].map(id));
    assert_eq!(due_with(0, 0), [1, 2, 4].map(id));
    assert_eq!(due_with(0, id(2).micros()), [2, 4].map(id));
    assert_eq!(due_with(0, id(2).micros() + 1), [4].map(id));
}
