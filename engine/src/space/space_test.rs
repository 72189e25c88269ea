use std::path::Path;
use std::sync::Arc;

use calamus_disk::{Disk, SimDisk};

use crate::space::{DiskFull, Footprint, Reserve, Space, SpaceLevel, SpaceOptions};

const OPTIONS: SpaceOptions = SpaceOptions {
    reserve_bytes: 1000,
    low_bytes: 100,
    high_bytes: 500,
};

fn level(free: u64, held: u64, needed: u64) -> SpaceLevel {
    let space = Space {
        free_bytes: Some(free),
        reserve_bytes: held,
        needed_bytes: needed,
        ..Space::default()
    };
    space.with_level(&OPTIONS, 300).level
}

#[test]
fn levels_follow_the_available_space() {
    assert_eq!(level(500, 1000, 0), SpaceLevel::Normal);
    assert_eq!(level(500, 1000, 1), SpaceLevel::NoGrowth);
    assert_eq!(
        level(1500, 0, 0),
        SpaceLevel::Normal,
        "free bytes count like the reserve"
    );
    assert_eq!(level(99, 1000, 0), SpaceLevel::DeletesOnly);
    assert_eq!(level(0, 300, 0), SpaceLevel::DeletesOnly);
    assert_eq!(level(0, 299, 0), SpaceLevel::Full);
    assert_eq!(level(0, 1000, 2000), SpaceLevel::Full);
    let unknown = Space {
        free_bytes: None,
        needed_bytes: 1 << 40,
        ..Space::default()
    };
    assert_eq!(unknown.with_level(&OPTIONS, 300).level, SpaceLevel::Normal);
    let none = Space {
        free_bytes: Some(300),
        ..Space::default()
    };
    assert_eq!(
        none.with_level(&SpaceOptions::default(), 300).level,
        SpaceLevel::Normal
    );
}

#[test]
fn each_level_admits_the_right_footprints() {
    let admitted = |level: SpaceLevel| {
        [
            Footprint::Nothing,
            Footprint::Deletes,
            Footprint::Keeps,
            Footprint::Grows,
        ]
        .map(|done| level.admits(done))
    };
    assert_eq!(admitted(SpaceLevel::Normal), [true, true, true, true]);
    assert_eq!(admitted(SpaceLevel::NoGrowth), [true, true, true, false]);
    assert_eq!(
        admitted(SpaceLevel::DeletesOnly),
        [true, true, false, false]
    );
    assert_eq!(admitted(SpaceLevel::Full), [true, false, false, false]);
    assert!(SpaceLevel::ALL.is_sorted());
}

#[test]
fn the_error_gives_cause_and_remedy() {
    let full = DiskFull {
        directory: "/db".into(),
        level: SpaceLevel::DeletesOnly,
        free_bytes: Some(7),
        reserve_bytes: 8,
        needed_bytes: 9,
    };
    assert_eq!(
        full.to_string(),
        "the disk of /db is short of space (deletes only): 7 bytes are free, 8 in the reserve, \
         and 9 may be needed for accepted writes. Nothing was changed. Free space on that file \
         system, or delete data; deletes and drops are still accepted"
    );
}

fn open(disk: &SimDisk, wanted: u64) -> Reserve {
    Reserve::open(Arc::new(disk.clone()), Path::new("/"), wanted).expect("opens")
}

#[test]
fn the_reserve_grows_shrinks_and_survives_a_restart() {
    let disk = SimDisk::new(1);
    let free = |disk: &SimDisk| disk.free_bytes(Path::new("/")).expect("known");
    disk.set_space_limit(Some(100_000));
    let reserve = open(&disk, 60_000);
    assert_eq!(
        (reserve.held(), reserve.give(1)),
        (0, 0),
        "opening allocates nothing"
    );
    reserve.fill(20_000);
    reserve.fill(u64::MAX);
    assert_eq!((reserve.held(), free(&disk)), (60_000, 40_000));
    assert_eq!(
        (reserve.give(50_000), reserve.give(50_000), reserve.give(1)),
        (50_000, 10_000, 0)
    );
    assert_eq!((reserve.held(), free(&disk)), (0, 100_000));
    // A failed attempt to grow uses no space.
    disk.set_space_limit(Some(30_000));
    reserve.fill(u64::MAX);
    assert_eq!((reserve.held(), free(&disk)), (0, 30_000));
    reserve.fill(25_000);
    drop(reserve);
    let reserve = open(&disk.kill(), 10_000);
    assert_eq!(
        reserve.held(),
        10_000,
        "reopening shrinks it to the configured size"
    );
    let left = disk.kill();
    assert_eq!(open(&left, 0).held(), 0);
    assert!(!left.exists(Path::new("/reserve")).expect("known"));
}
