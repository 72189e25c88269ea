//! Cuts the power before the disk operations of a node and its continuous backup. Both share one
//! disk, so they crash at the same instant. For each crash image:
//!
//! - The backups verify, and restore to a state that the node had. That state is not older than the
//!   last reported save and not newer than the last applied frame.
//! - The node recovers all applied frames, and therefore all archived frames. It retains only
//!   pinned frames, so the test would detect both a backup ahead of its node (`NotInJournal`) and a
//!   pin released too early (`JournalPurged`).
//! - The continuous backup resumes without a full backup, unless the chain is long, and then
//!   restores to the new state.

use std::collections::{BTreeMap, HashSet};
use std::io::IoSlice;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use calamus_disk::error::StorageError;
use calamus_disk::ids::{DatabaseId, LogIndex};
use calamus_disk::{Disk, DiskFile, DiskInFront, FileClass, FileInFront, OpenMode, SimDisk};
use parking_lot::Mutex;

use super::crash_test::choices;
use super::rig_test::{
    BackupWorkload, Moment, TestClock, engine_options, from_environment, ignore_progress, node,
    open_backups, restore_options, trees_of,
};
use super::{Backups, Followed, Position};
use crate::engine::rig_test::{catch_up, check, identity};
use crate::engine::{Engine, EngineOptions};
use crate::journal::JournalOptions;

const EVERY: Duration = Duration::from_secs(8);
const NO_WAIT: Duration = Duration::ZERO;
/// Enough workload steps for several increments of several parts each.
const STEPS: usize = 100;

/// Uses small segments, so that each checkpoint purges the unpinned frames.
fn options() -> EngineOptions {
    let journal = JournalOptions {
        segment_bytes: 128 << 10,
        ..engine_options().journal
    };
    EngineOptions {
        journal,
        ..engine_options()
    }
}

/// The expectations for a crash at this instant.
#[derive(Clone, Default)]
struct Promise {
    /// The last frame reported as archived.
    archived: Option<u64>,
    /// The last frame applied before the follower's latest step.
    applied: Option<u64>,
    moments: Vec<Arc<Moment>>,
}

impl Promise {
    /// Catches up with the workload. Each state is copied only once.
    fn update(&mut self, workload: &BackupWorkload) {
        self.applied = workload
            .engine
            .applied()
            .log_id
            .map(|log_id| log_id.index.0);
        self.moments.extend(
            workload.moments[self.moments.len()..]
                .iter()
                .cloned()
                .map(Arc::new),
        );
    }
}

#[derive(Clone, Copy, Default)]
struct Count {
    boundaries: u64,
    tried: u64,
    distinct: u64,
}

/// Selects the crash points and counts the results.
#[derive(Default)]
struct CrashPoints {
    /// One in this many boundaries between operations is checked; 0 checks none.
    one_in: u64,
    /// Whether the continuous backup has started. Earlier operations are ignored.
    follows: bool,
    boundaries: u64,
    promise: Promise,
    /// The previous operation. The next crash images are counted under its name.
    step: String,
    steps: BTreeMap<String, Count>,
    tried: HashSet<(u128, Option<u64>)>,
    images: HashSet<u128>,
}

/// Checks crash images before operations that change the disk.
struct CrashChecker {
    sim: SimDisk,
    points: Mutex<CrashPoints>,
    time: TestClock,
}

impl CrashChecker {
    fn before(&self, operation: &str, path: &Path) {
        let (step, number, promise) = {
            let mut points = self.points.lock();
            if !points.follows {
                return;
            }
            points.boundaries += 1;
            let next = format!("{} {operation}", role_of(path));
            let step = std::mem::replace(&mut points.step, next);
            points.steps.entry(step.clone()).or_default().boundaries += 1;
            if points.one_in == 0 || !points.boundaries.is_multiple_of(points.one_in) {
                return;
            }
            (step, points.boundaries, points.promise.clone())
        };
        for choice in choices(number) {
            let image = self.sim.crash(choice);
            let hash = image.image_hash();
            {
                let mut points = self.points.lock();
                if !points.tried.insert((hash, promise.archived)) {
                    continue;
                }
                let distinct = u64::from(points.images.insert(hash));
                let count = points.steps.entry(step.clone()).or_default();
                count.tried += 1;
                count.distinct += distinct;
            }
            let what = format!(
                "after {step}, before operation {number} ({operation} of {}), {choice:?}",
                path.display()
            );
            check_image(&image, &promise, &self.time, &what);
        }
    }
}

/// The role of a file, for the report.
fn role_of(path: &Path) -> String {
    let name = path
        .file_name()
        .and_then(|name| name.to_str())
        .unwrap_or_default();
    if !path.starts_with("/backups") {
        return format!("node: {:?}", FileClass::of(path)).to_lowercase();
    }
    let object = name.trim_end_matches(".partial");
    let object = if object.starts_with("part-") {
        "part"
    } else {
        object
    };
    match object {
        "part" | "manifest" | "progress" => format!("backup: {object}"),
        _ => "backup: folder".to_owned(),
    }
}

struct CheckedDisk(Arc<CrashChecker>);

impl DiskInFront for CheckedDisk {
    fn behind(&self) -> &dyn Disk {
        &self.0.sim
    }
    fn open(&self, path: &Path, mode: OpenMode) -> Result<Arc<dyn DiskFile>, StorageError> {
        if mode == OpenMode::CreateNew {
            self.0.before("create", path);
        }
        Ok(Arc::new(CheckedFile {
            inner: self.0.sim.open(path, mode)?,
            checker: self.0.clone(),
        }))
    }
    fn create_dir_all(&self, path: &Path) -> Result<(), StorageError> {
        self.0.before("create directory", path);
        self.0.sim.create_dir_all(path)
    }
    fn rename(&self, from: &Path, to: &Path) -> Result<(), StorageError> {
        self.0.before("rename", from);
        self.0.sim.rename(from, to)
    }
    fn remove_file(&self, path: &Path) -> Result<(), StorageError> {
        self.0.before("remove", path);
        self.0.sim.remove_file(path)
    }
    fn remove_dir_all(&self, path: &Path) -> Result<(), StorageError> {
        self.0.before("remove directory", path);
        self.0.sim.remove_dir_all(path)
    }
    fn sync_dir(&self, path: &Path) -> Result<(), StorageError> {
        self.0.before("sync directory", path);
        self.0.sim.sync_dir(path)
    }
}

struct CheckedFile {
    inner: Arc<dyn DiskFile>,
    checker: Arc<CrashChecker>,
}

impl FileInFront for CheckedFile {
    fn behind(&self) -> &dyn DiskFile {
        &*self.inner
    }
    fn write_at(&self, parts: &[IoSlice<'_>], offset: u64) -> Result<(), StorageError> {
        self.checker.before("write", self.path());
        self.inner.write_at(parts, offset)
    }
    fn sync_data(&self) -> Result<(), StorageError> {
        self.checker.before("sync", self.path());
        self.inner.sync_data()
    }
    fn set_len(&self, length: u64) -> Result<(), StorageError> {
        self.checker.before("length", self.path());
        self.inner.set_len(length)
    }
    fn punch(&self, offset: u64, length: u64) -> Result<(), StorageError> {
        self.checker.before("punch", self.path());
        self.inner.punch(offset, length)
    }
}

/// Restores the newest state to a new disk, and returns its position and trees.
fn restored(backups: &Backups) -> (Position, super::rig_test::Trees) {
    let fresh: Arc<dyn Disk> = Arc::new(SimDisk::new(3));
    let report = backups
        .restore(
            &fresh,
            Path::new("/r"),
            node(),
            &restore_options(),
            &mut ignore_progress,
        )
        .expect("restored");
    let (engine, _) = Engine::open(fresh, Path::new("/r"), engine_options()).expect("opens");
    check(&engine);
    (report.restored, trees_of(&engine))
}

/// Checks that a crash image keeps the promise, and that the node and the backup can continue.
fn check_image(image: &SimDisk, promise: &Promise, time: &TestClock, what: &str) {
    let disk: Arc<dyn Disk> = Arc::new(image.clone());
    let time = TestClock(Arc::new(Mutex::new(*time.0.lock())));
    let backups = open_backups(&disk, "/backups", &time);

    let report = backups.verify(&mut ignore_progress).expect("readable");
    assert!(report.is_sound(), "{what}: {report:?}");
    let (end, trees) = restored(&backups);
    let model = promise
        .moments
        .iter()
        .rev()
        .find(|moment| moment.txn_id.0 == end.txn_id);
    let model = model.unwrap_or_else(|| panic!("{what}: the node was never at txn {}", end.txn_id));
    assert!(
        model.digest.0 == end.digest && model.trees == trees,
        "{what}: not the state of txn {}",
        end.txn_id
    );
    let archived = promise.archived;
    assert!(
        end.index >= archived,
        "{what}: archived {archived:?}, but restored {:?}",
        end.index
    );
    assert!(
        end.index <= promise.applied,
        "{what}: restored {:?}, but applied {:?}",
        end.index,
        promise.applied
    );

    let (engine, _) = Engine::open(disk.clone(), Path::new("/db"), options()).expect("opens");
    catch_up(&engine);
    check(&engine);
    let applied = engine.applied().log_id.map(|log_id| log_id.index.0);
    assert!(
        applied >= promise.applied,
        "{what}: the node lost frames: {applied:?} of {:?}",
        promise.applied
    );

    let mut workload = BackupWorkload::new(engine, 77);
    workload.change(2, &time);
    follow_to_the_end(&mut workload, &backups, &time, what);
    let report = backups.verify(&mut ignore_progress).expect("readable");
    assert!(report.is_sound(), "{what}, resumed: {report:?}");
    assert!(
        restored(&backups).1 == workload.now().trees,
        "{what}, resumed: wrong final state"
    );
    workload.engine.close();
}

/// Archives all frames of a recovered node. Takes a full backup when the chain is long.
fn follow_to_the_end(
    workload: &mut BackupWorkload,
    backups: &Backups,
    time: &TestClock,
    what: &str,
) {
    loop {
        let mut follower = match backups.follow(&workload.engine, EVERY).unwrap() {
            Ok(follower) => follower,
            Err(super::WhyFull::ChainIsLong { .. }) => {
                backups
                    .full(&workload.engine, &mut ignore_progress)
                    .unwrap();
                continue;
            }
            Err(why) => panic!("{what}: the backup cannot resume: {why}"),
        };
        loop {
            match follower.step(NO_WAIT).unwrap() {
                Followed::FullDue(_) => break,
                _ if follower.next_index() == workload.engine.stable_end() => {
                    return follower.end().unwrap();
                }
                _ => time.pass(EVERY / 3),
            }
        }
        backups
            .full(&workload.engine, &mut ignore_progress)
            .unwrap();
    }
}

/// Runs a deterministic workload with a continuous backup. It covers starting, growing and sealing
/// increments, full backups of long chains, checkpoints and purges.
fn run_workload(checker: &Arc<CrashChecker>) {
    let disk: Arc<dyn Disk> = Arc::new(CheckedDisk(checker.clone()));
    let time = &checker.time;
    let engine = Engine::create(
        disk.clone(),
        Path::new("/db"),
        &identity(1),
        DatabaseId(9),
        options(),
    )
    .unwrap();
    let mut workload = BackupWorkload::new(engine, 23);
    let backups = open_backups(&disk, "/backups", time);
    workload.change(120, time);
    let backup = backups
        .full(&workload.engine, &mut ignore_progress)
        .unwrap()
        .backup
        .unwrap();
    checker.points.lock().promise.archived = backup.end.index;
    checker.points.lock().promise.update(&workload);
    let set_archived =
        |next: LogIndex| checker.points.lock().promise.archived = next.0.checked_sub(1);
    let mut follower = backups
        .follow(&workload.engine, EVERY)
        .unwrap()
        .expect("an increment can follow");
    {
        let mut points = checker.points.lock();
        (points.follows, points.step) = (true, "start".to_owned());
    }
    for step in 0..STEPS {
        workload.step(time);
        checker.points.lock().promise.update(&workload);
        while follower.next_index() < workload.engine.stable_end() {
            match follower.step(NO_WAIT).unwrap() {
                Followed::Saved(end) => checker.points.lock().promise.archived = end.index,
                Followed::Nothing => {}
                Followed::FullDue(_) => {
                    let backup = backups
                        .full(&workload.engine, &mut ignore_progress)
                        .unwrap()
                        .backup
                        .unwrap();
                    checker.points.lock().promise.archived = backup.end.index;
                    follower = backups
                        .follow(&workload.engine, EVERY)
                        .unwrap()
                        .expect("an increment can follow");
                }
                Followed::Closed => unreachable!("the engine is open"),
            }
        }
        if step % 17 == 16 {
            // End the increment. The next frame starts a new one.
            follower.end().unwrap();
            set_archived(follower.next_index());
        }
    }
    workload.engine.close();
    loop {
        match follower.step(NO_WAIT).unwrap() {
            Followed::Closed => break,
            Followed::Nothing | Followed::Saved(_) => {}
            Followed::FullDue(_) => panic!("nothing was added"),
        }
    }
    set_archived(follower.next_index());
    // Also crash after the last operation.
    checker.before("end", Path::new("/"));
}

fn checker(one_in: u64) -> Arc<CrashChecker> {
    let points = Mutex::new(CrashPoints {
        one_in,
        ..CrashPoints::default()
    });
    Arc::new(CrashChecker {
        sim: SimDisk::new(1),
        points,
        time: TestClock::default(),
    })
}

/// `CALAMUS_CRASH_MOMENTS` sets the approximate number of crash points, and `CALAMUS_CRASH_SEEDS`
/// the random images for each.
#[test]
#[ignore = "long"]
fn a_continuous_backup_survives_power_cuts() {
    let dry = checker(0);
    run_workload(&dry);
    let count = dry.points.lock().boundaries;
    let most = from_environment("CALAMUS_CRASH_MOMENTS", 30);
    let tried = checker(count.div_ceil(most).max(1));
    run_workload(&tried);
    let points = tried.points.lock();
    assert_eq!(points.boundaries, count, "the workload is deterministic");
    println!("| step | moments | disks tried | distinct |\n| --- | ---: | ---: | ---: |");
    let mut all = Count::default();
    for (
        step,
        Count {
            boundaries,
            tried,
            distinct,
        },
    ) in &points.steps
    {
        println!("| {step} | {boundaries} | {tried} | {distinct} |");
        all.boundaries += boundaries;
        all.tried += tried;
        all.distinct += distinct;
    }
    println!(
        "| all | {} | {} | {} |",
        all.boundaries, all.tried, all.distinct
    );
    for step in [
        "part write",
        "part sync",
        "part rename",
        "manifest write",
        "manifest rename",
        "progress remove",
    ] {
        assert!(
            points.steps.contains_key(&format!("backup: {step}")),
            "{step} is not covered by the workload"
        );
    }
    assert!(all.tried >= most.min(count) / 2, "{} disks", all.tried);
}
