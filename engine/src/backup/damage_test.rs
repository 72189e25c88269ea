//! Verification detects any change to a chain, and a restore rejects it.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use calamus_disk::{Disk, SimDisk};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::rig_test::{
    BackupWorkload, MapStore, TestClock, from_environment, ignore_progress, new_engine, node,
    restore_options, small,
};
use super::{Backups, RestoreError, VerifyReport};
use crate::engine::Engine;

type Objects = BTreeMap<String, Bytes>;

/// A full backup and two increments. With `grows`, the last increment is unsealed.
fn chain(database: u128, seed: u64, grows: bool) -> Objects {
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(seed));
    let time = TestClock::default();
    // Give each chain different backup ids.
    time.pass(std::time::Duration::from_secs(
        seed * 3600 + database as u64,
    ));
    let mut workload = BackupWorkload::new(new_engine(&disk, database), seed);
    let store = Arc::new(MapStore::default());
    let backups = Backups::with(store.clone(), Arc::new(time.clone()), small());
    let mut write = |changes: usize| {
        workload.change(changes, &time);
        workload.engine.clone()
    };
    backups.full(&write(25), &mut ignore_progress).unwrap();
    let backup = backups
        .incremental(&write(1), &mut ignore_progress)
        .unwrap();
    assert_eq!(backup.full_because, None);
    if grows {
        let engine = write(1);
        let mut follower = backups
            .follow(&engine, std::time::Duration::ZERO)
            .unwrap()
            .expect("can follow");
        while follower.step(std::time::Duration::ZERO).unwrap() != super::Followed::Nothing {}
    } else {
        backups
            .incremental(&write(1), &mut ignore_progress)
            .unwrap();
    }
    store.0.lock().clone()
}

fn with(objects: Objects) -> Backups {
    Backups::with(
        Arc::new(MapStore(Arc::new(Mutex::new(objects)))),
        Arc::new(TestClock::default()),
        small(),
    )
}

/// Verifies and restores the objects. A failed restore must not leave a database.
fn verify_and_restore(objects: Objects) -> (VerifyReport, Result<(), RestoreError>) {
    let backups = with(objects);
    let report = backups.verify(&mut ignore_progress).expect("readable");
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(1));
    let path = Path::new("/new");
    let restored = backups.restore(
        &disk,
        path,
        node(),
        &restore_options(),
        &mut ignore_progress,
    );
    assert_eq!(
        restored.is_ok(),
        Engine::exists(&*disk, path).unwrap(),
        "{restored:?}"
    );
    (report, restored.map(drop))
}

fn assert_rejected(what: &str, objects: Objects) {
    let (report, restored) = verify_and_restore(objects);
    assert!(!report.is_sound(), "{what}: verification found nothing");
    assert!(
        matches!(restored, Err(RestoreError::Chain(_))),
        "{what}: {restored:?}"
    );
}

fn seed_of(number: u64) -> (u64, StdRng) {
    let seed = from_environment("CALAMUS_SEED", 1) + number;
    (seed, StdRng::seed_from_u64(seed))
}

#[test]
fn every_changed_byte_is_rejected() {
    let chains = [chain(9, 4, false), chain(9, 4, true)];
    for objects in &chains {
        let (report, restored) = verify_and_restore(objects.clone());
        assert!(
            report.is_sound() && restored.is_ok() && report.backups == 3,
            "{report:?} {restored:?}"
        );
    }
    let count = from_environment("CALAMUS_DAMAGES", 150);
    for number in 0..count {
        let (seed, mut random) = seed_of(number);
        let mut objects = chains[random.random_range(0..chains.len())].clone();
        let index = random.random_range(0..objects.len());
        let (name, bytes) = objects.iter_mut().nth(index).unwrap();
        let mut changed = bytes.to_vec();
        let at = random.random_range(0..changed.len());
        changed[at] ^= random.random_range(1..=255_u8);
        *bytes = changed.into();
        let what = format!("byte {at} of {name} (CALAMUS_SEED={seed} CALAMUS_DAMAGES=1)");
        assert_rejected(&what, objects);
    }
    println!("backup: {count} changed bytes were rejected");
}

#[test]
fn every_missing_duplicated_swapped_and_foreign_object_is_rejected() {
    let chains = [chain(9, 4, false), chain(9, 4, true)];
    let foreign = [chain(8, 4, false), chain(9, 5, false)];
    let count = from_environment("CALAMUS_DAMAGES", 150);
    let mut kinds = [0; 6];
    let mut number = 0;
    while kinds.iter().sum::<u64>() < count {
        let (seed, mut random) = seed_of(number);
        number += 1;
        let mut objects = chains[random.random_range(0..chains.len())].clone();
        let before = objects.clone();
        let names: Vec<String> = objects.keys().cloned().collect();
        let any = |random: &mut StdRng| names[random.random_range(0..names.len())].clone();
        let folder = |name: &str| name.split_once('/').expect("a folder").0.to_owned();
        let one = any(&mut random);
        let other = any(&mut random);
        let kind = random.random_range(0..kinds.len());
        let what = match kind {
            0 => {
                objects.remove(&one);
                format!("{one} is missing")
            }
            1 => {
                // A copy under an unused name.
                let parts = names
                    .iter()
                    .filter(|name| name.starts_with(&format!("{}/part-", folder(&other))))
                    .count();
                let double = format!(
                    "{}/part-{:06}",
                    folder(&other),
                    parts + random.random_range(1..3)
                );
                objects.insert(double.clone(), before[&one].clone());
                format!("{one} is copied to {double}")
            }
            2 => {
                let a = objects[&one].clone();
                let b = objects[&other].clone();
                objects.insert(one.clone(), b);
                objects.insert(other.clone(), a);
                format!("{one} and {other} are swapped")
            }
            3 => {
                // A whole backup under another name.
                let copy = format!("{}00000000", &folder(&one)[..24]);
                for (name, bytes) in before
                    .iter()
                    .filter(|(name, _)| folder(name) == folder(&one))
                {
                    objects.insert(name.replace(&folder(&one), &copy), bytes.clone());
                }
                format!("the folder of {one} is copied to {copy}")
            }
            4 => {
                // The corresponding object of another chain.
                let from = &foreign[random.random_range(0..foreign.len())];
                let index = random.random_range(0..from.len().min(names.len()));
                let theirs = from.values().nth(index).unwrap().clone();
                objects.insert(names[index].clone(), theirs);
                format!("{} is another chain's", names[index])
            }
            _ => {
                // A whole chain of another database.
                objects.extend(foreign[0].clone());
                "there is a whole other chain".to_owned()
            }
        };
        if objects == before {
            continue;
        }
        kinds[kind] += 1;
        assert_rejected(
            &format!("{what} (CALAMUS_SEED={seed} CALAMUS_DAMAGES=1)"),
            objects,
        );
    }
    println!(
        "backup: {count} objects missing, duplicated, swapped, copied, foreign, next to a foreign \
         chain: {kinds:?} were rejected"
    );
}
