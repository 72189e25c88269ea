//! A job that needs many syncs does not look like one sync that hangs.

use std::path::Path;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use calamus_disk::error::StorageError;
use calamus_disk::{Disk, DiskFile, DiskInFront, FileInFront, OpenMode, RealDisk};
use parking_lot::Mutex;

use crate::journal::journal_test::{EMPTY, done, frames_after, small};
use crate::journal::{Journal, JournalMode, JournalOptions};

/// A sync for which a job has waited.
#[derive(Debug)]
struct Seen {
    /// What the journal reported when the sync began.
    stalled_for: Duration,
    began: Instant,
    ended: Instant,
}

/// Records the syncs of a journal.
#[derive(Default)]
struct Observer {
    journal: OnceLock<Weak<Journal>>,
    syncs: Mutex<Vec<Seen>>,
}

impl Observer {
    fn observe(&self, sync: impl FnOnce() -> Result<(), StorageError>) -> Result<(), StorageError> {
        let journal = self.journal.get().and_then(Weak::upgrade);
        let stalled_for = journal.and_then(|journal| journal.stalled_for());
        let began = Instant::now();
        sync()?;
        if let Some(stalled_for) = stalled_for {
            let ended = Instant::now();
            self.syncs.lock().push(Seen {
                stalled_for,
                began,
                ended,
            });
        }
        Ok(())
    }
}

struct ObservedDisk(RealDisk, Arc<Observer>);

impl DiskInFront for ObservedDisk {
    fn behind(&self) -> &dyn Disk {
        &self.0
    }

    fn open(&self, path: &Path, mode: OpenMode) -> Result<Arc<dyn DiskFile>, StorageError> {
        let file = self.behind().open(path, mode)?;
        Ok(Arc::new(ObservedFile(file, self.1.clone())))
    }

    fn sync_dir(&self, path: &Path) -> Result<(), StorageError> {
        self.1.observe(|| self.behind().sync_dir(path))
    }
}

struct ObservedFile(Arc<dyn DiskFile>, Arc<Observer>);

impl FileInFront for ObservedFile {
    fn behind(&self) -> &dyn DiskFile {
        &*self.0
    }

    fn sync_data(&self) -> Result<(), StorageError> {
        self.1.observe(|| self.behind().sync_data())
    }
}

#[test]
fn each_sync_of_a_long_job_ends_the_stall() {
    let folder = tempfile::tempdir().expect("a folder");
    let observer = Arc::new(Observer::default());
    let disk = Arc::new(ObservedDisk(RealDisk::new(), observer.clone()));
    let options = JournalOptions {
        segment_bytes: 4 << 20,
        ..small(JournalMode::Inline)
    };
    let journal = Journal::create(disk, folder.path(), EMPTY, options).expect("create");
    let journal = Arc::new(journal);
    observer.journal.get_or_init(|| Arc::downgrade(&journal));

    // The writer has to make several spares while this one job waits.
    let frames = frames_after(EMPTY, 1, &[500_000; 20]);
    let (callback, outcome) = done();
    journal.append(frames, callback).expect("append");
    outcome.recv().expect("the callback runs").expect("durable");
    assert!(journal.stats().segments >= 3);
    assert_eq!(journal.stalled_for(), None);

    assert_each_counts_alone(&observer, 25);

    // One sync for the truncation, and one for each segment that it empties.
    let segments = journal.stats().segments;
    let (callback, outcome) = done();
    journal.cut_after(None, callback).expect("cut");
    outcome.recv().expect("the callback runs").expect("durable");
    let emptied = segments - journal.stats().segments;
    assert!(emptied >= 2);
    assert_each_counts_alone(&observer, 1 + emptied);
}

/// Takes the recorded syncs, of which there must be `least` or more.
fn assert_each_counts_alone(observer: &Observer, least: usize) {
    let syncs = std::mem::take(&mut *observer.syncs.lock());
    assert!(syncs.len() >= least, "only {} syncs", syncs.len());
    for (before, sync) in syncs.iter().zip(&syncs[1..]) {
        let since_the_last = sync.began - before.ended;
        assert!(
            sync.stalled_for <= since_the_last,
            "{sync:?} after {before:?}"
        );
    }
}
