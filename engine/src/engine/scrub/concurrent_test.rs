//! Concurrent checkpoints and writers must cause no false alarms.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use calamus_disk::error::StorageError;
use calamus_disk::{Disk, DiskFile, DiskInFront, FileInFront, OpenMode, RealDisk, SimDisk};
use parking_lot::Mutex;

use super::scrub_test::{directory, put};
use crate::engine::rig_test::{check, commit, contents, create, options};
use crate::engine::{Engine, EngineOptions, checkpoint::Speed};
use crate::journal::JournalOptions;

type Hook = Arc<Mutex<Option<Box<dyn FnMut() + Send>>>>;

/// A disk that calls a hook before and after each uncached read.
struct Hooked {
    inner: SimDisk,
    hook: Hook,
}

struct HookedFile {
    inner: Arc<dyn DiskFile>,
    hook: Hook,
}

fn call_hook(hook: &Hook) {
    // Remove the hook while it runs, because it may read too.
    let taken = hook.lock().take();
    if let Some(mut taken) = taken {
        taken();
        hook.lock().get_or_insert(taken);
    }
}

impl HookedFile {
    fn call_hook(&self) {
        if self.inner.path().ends_with("data") {
            call_hook(&self.hook);
        }
    }
}

impl FileInFront for HookedFile {
    fn behind(&self) -> &dyn DiskFile {
        &*self.inner
    }
    fn read_past_cache(&self, buffer: &mut [u8], offset: u64) -> Result<usize, StorageError> {
        self.call_hook();
        let got = self.inner.read_past_cache(buffer, offset);
        self.call_hook();
        got
    }
}

impl DiskInFront for Hooked {
    fn behind(&self) -> &dyn Disk {
        &self.inner
    }
    fn open(&self, path: &Path, mode: OpenMode) -> Result<Arc<dyn DiskFile>, StorageError> {
        Ok(Arc::new(HookedFile {
            inner: self.inner.open(path, mode)?,
            hook: self.hook.clone(),
        }))
    }
}

/// Runs checkpoints, writes and file truncations immediately before and after each of the scrub's
/// reads.
#[test]
#[ignore = "long"]
fn a_checkpoint_around_any_read_causes_no_false_alarm() {
    let hook = Hook::default();
    let disk: Arc<dyn Disk> = Arc::new(Hooked {
        inner: SimDisk::new(1),
        hook: hook.clone(),
    });
    let engine = create(&disk, directory(), 1);
    put(&engine, 0, 2_000);
    engine.checkpoint().unwrap();
    let worker = engine.clone();
    let mut round = 0_u8;
    let work = move || {
        // The digest check at the end of a pass blocks checkpoints.
        if worker.core.maintenance.is_locked() {
            return;
        }
        round = round.wrapping_add(1);
        // Like a background checkpoint, this one does not wait for the scrub.
        worker.core.checkpoint_at(Speed::Full).unwrap();
        if round.is_multiple_of(3) {
            let from = u16::from(round) * 7;
            let to = u16::from(round) * 7 + 300;
            commit(&worker, |batch| {
                let bound = |key: u16| std::ops::Bound::Included(key.to_be_bytes());
                let from = bound(from);
                let to = bound(to);
                batch
                    .delete_range(
                        "t",
                        from.as_ref().map(|key| &key[..]),
                        to.as_ref().map(|key| &key[..]),
                    )
                    .unwrap();
            });
        } else {
            put(&worker, round, 1_000 + 17 * u16::from(round));
        }
    };
    for pass in 0..12 {
        put(&engine, pass, 1_500);
        *hook.lock() = Some(Box::new(work.clone()));
        let report = engine.scrub_now().unwrap();
        *hook.lock() = None;
        assert_eq!(engine.damaged(), [], "pass {pass}: {report:?}");
    }
    engine.checkpoint().unwrap();
    assert!(engine.scrub_now().unwrap().proven);
    check(&engine);
}

/// The scrub is in the middle of a piece, and holds an old reader.
#[test]
fn the_scrub_does_not_lower_the_target_of_an_explicit_checkpoint() {
    let hook = Hook::default();
    let disk: Arc<dyn Disk> = Arc::new(Hooked {
        inner: SimDisk::new(1),
        hook: hook.clone(),
    });
    let engine = create(&disk, directory(), 1);
    put(&engine, 0, 100);
    engine.checkpoint().unwrap();
    let (reading, is_reading) = mpsc::channel();
    let (resume, may_resume) = mpsc::channel::<()>();
    *hook.lock() = Some(Box::new(move || {
        if reading.send(()).is_ok() {
            // Only the first read blocks; the receiver is gone for later ones.
            let _ = may_resume.recv();
        }
    }));
    std::thread::scope(|scope| {
        scope.spawn(|| engine.scrub_now().unwrap());
        is_reading.recv().expect("it reads");
        drop(is_reading);
        put(&engine, 1, 100);
        let (done, is_done) = mpsc::channel();
        let asked = engine.clone();
        scope.spawn(move || done.send(asked.checkpoint().unwrap()));
        // The checkpoint should wait for the piece. Give a faulty one time to return early.
        let early = is_done.recv_timeout(Duration::from_millis(50));
        drop(resume);
        let report = early.or_else(|_| is_done.recv()).expect("it returns");
        assert_eq!(report.at, engine.applied().log_id);
    });
}

/// Runs writers, checkpoints and passes on separate threads, with mapped files.
#[test]
fn concurrent_writers_and_checkpoints_cause_no_false_alarm() {
    let home = tempfile::tempdir().expect("a temporary directory");
    let disk: Arc<dyn Disk> = Arc::new(RealDisk::new());
    let paced = EngineOptions {
        background: true,
        checkpoint_journal_bytes: 1 << 20,
        scrub_pass: std::time::Duration::from_millis(100),
        scrub_bytes_per_second: 1 << 40,
        journal: JournalOptions {
            segment_bytes: 4 << 20,
            ..options().journal
        },
        ..options()
    };
    let identity = crate::engine::rig_test::identity(1);
    let engine = Engine::create(
        disk,
        home.path(),
        &identity,
        calamus_disk::ids::DatabaseId(9),
        paced,
    )
    .unwrap();
    put(&engine, 0, 3_000);
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for round in 0..25_u8 {
                put(&engine, round, 1_000 + 50 * u16::from(round));
            }
            stop.store(true, Ordering::Release);
        });
        while !stop.load(Ordering::Acquire) {
            engine.scrub_now().unwrap();
        }
    });
    assert_eq!(engine.damaged(), []);
    engine.checkpoint().unwrap();
    assert!(engine.scrub_now().unwrap().proven);
    assert_eq!(contents(&engine, "t").len(), 3_000);
    // Background passes resume after the manual ones.
    let passes = engine.scrub_status().passes;
    assert!(engine.scrub_status().expected_pass.is_some());
    crate::engine::scrub::wait_for_pass(&engine, passes);
}
