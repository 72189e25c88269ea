//! Groups that go through a write queue: who finishes them, and what a failure leaves.

use std::io::IoSlice;
use std::os::fd::BorrowedFd;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::Receiver;
use std::time::Duration;

use calamus_disk::error::StorageError;
use calamus_disk::ids::LogIndex;
use calamus_disk::{
    CrashChoice, Disk, DiskFile, DiskInFront, LockMode, RealDisk, SimDisk, WriteQueue,
};
use parking_lot::Mutex;

use crate::journal::format::{FIRST_SEGMENT, segment_path};
use crate::journal::journal_test::{EMPTY, done, end_of, frames_after, small};
use crate::journal::{Done, Journal, JournalMode};

/// A queue for any disk. A write happens at its start, and its sync when it is finished.
#[derive(Default)]
pub(super) struct TestQueue {
    running: Mutex<Option<Running>>,
    started: AtomicUsize,
}

struct Running {
    file: Arc<dyn DiskFile>,
    is_whole: Result<bool, StorageError>,
    has_ended: bool,
}

impl TestQueue {
    /// Every so many writes, only the first parts reach the file.
    const SHORT_EVERY: usize = 4;

    /// Marks the write in progress as complete, and calls `Journal::advance` to process the result.
    /// Returns `false` if no write is in progress.
    pub fn end_write(self: &Arc<Self>, journal: &Journal) -> bool {
        match &mut *self.running.lock() {
            Some(running) => running.has_ended = true,
            None => return false,
        }
        journal.advance(&(self.clone() as _));
        true
    }
}

impl WriteQueue for TestQueue {
    fn start(&self, file: &Arc<dyn DiskFile>, parts: &[IoSlice<'_>], offset: u64) -> bool {
        let nth = self.started.fetch_add(1, Ordering::Relaxed) + 1;
        let is_whole = !nth.is_multiple_of(Self::SHORT_EVERY);
        let parts = if is_whole { parts } else { &parts[..2] };
        let earlier = self.running.lock().replace(Running {
            file: file.clone(),
            is_whole: file.write_at(parts, offset).map(|()| is_whole),
            has_ended: false,
        });
        assert!(earlier.is_none(), "two writes at a time");
        true
    }

    fn has_ended(&self) -> bool {
        self.running.lock().as_ref().unwrap().has_ended
    }

    fn finish(&self) -> Result<bool, StorageError> {
        let running = self.running.lock().take().unwrap();
        if !running.is_whole? {
            return Ok(false);
        }
        running.file.sync_data().map(|()| true)
    }

    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        None
    }
}

type Outcome = Receiver<Result<(), StorageError>>;

fn append(journal: &Journal, queue: Arc<dyn WriteQueue>, bytes: usize) -> Outcome {
    let (done, outcome) = done();
    let frames = frames_after(end_of(journal), 1, &[bytes]);
    journal.queue_append(frames, done).unwrap();
    journal.advance(&queue);
    outcome
}

/// A journal without threads, with one durable frame and a second whose write is running.
fn with_a_running_write(sim: &SimDisk) -> (Journal, Arc<TestQueue>, Outcome) {
    let options = small(JournalMode::Inline);
    let journal = Journal::create(Arc::new(sim.clone()), Path::new("/j"), EMPTY, options).unwrap();
    let queue = Arc::new(TestQueue::default());
    // The first group reads its disk block, so it is not queued.
    append(&journal, queue.clone(), 10)
        .try_recv()
        .unwrap()
        .unwrap();
    let outcome = append(&journal, queue.clone(), 20);
    assert!(outcome.try_recv().is_err());
    assert!(journal.durable() < journal.last());
    (journal, queue, outcome)
}

fn frames_after_power_cut(sim: &SimDisk) -> u64 {
    let disk = Arc::new(sim.crash(CrashChoice::LoseAll));
    let (_, scan) = Journal::open(disk, Path::new("/j"), small(JournalMode::Inline)).unwrap();
    scan.frames
}

#[test]
fn frames_that_arrive_during_a_write_form_the_next_group() {
    let sim = SimDisk::new(1);
    let (journal, queue, first) = with_a_running_write(&sim);
    let later = [30, 40].map(|bytes| append(&journal, queue.clone(), bytes));
    assert!(first.try_recv().is_err());

    queue.end_write(&journal);
    first.try_recv().unwrap().unwrap();
    assert!(later[0].try_recv().is_err());
    queue.end_write(&journal);
    later[1].try_recv().unwrap().unwrap();
    assert_eq!(journal.stats().groups, 3);
    assert_eq!(frames_after_power_cut(&sim), 4);
}

#[test]
fn a_sync_a_truncation_and_closing_do_not_need_the_driver() {
    let sync: fn(&Journal) = |journal| journal.sync().unwrap();
    let cut: fn(&Journal) = |journal| {
        journal
            .cut_after(journal.durable(), Box::new(drop))
            .unwrap()
    };
    for (step, frames) in [(sync, 2), (cut, 1), (Journal::close, 2)] {
        let sim = SimDisk::new(1);
        let (journal, _, outcome) = with_a_running_write(&sim);
        step(&journal);
        outcome.try_recv().unwrap().unwrap();
        assert_eq!(frames_after_power_cut(&sim), frames);
    }
}

#[test]
fn the_queue_is_drained_after_a_callback_of_the_driver_has_closed_the_journal() {
    // The writer task may take the group before the driver finishes it. Then the test begins again.
    let is_proven = (0..10).any(|_| {
        let sim = SimDisk::new(1);
        let options = small(JournalMode::Threaded);
        let journal =
            Journal::create(Arc::new(sim.clone()), Path::new("/j"), EMPTY, options).unwrap();
        let queue = Arc::new(TestQueue::default());
        append(&journal, queue.clone(), 10).recv().unwrap().unwrap();
        while journal.stats().attests == 0 || !journal.shared().state.lock().is_idle() {
            std::thread::yield_now();
        }

        let (report, reported) = std::sync::mpsc::channel();
        let (last_done, last) = done();
        let closing = journal.clone();
        let close: Done = Box::new(move |_| {
            let frames = frames_after(end_of(&closing), 1, &[30]);
            closing.queue_append(frames, last_done).unwrap();
            closing.close();
            report.send(std::thread::current().id()).unwrap();
        });
        let frames = frames_after(end_of(&journal), 1, &[20]);
        journal.queue_append(frames, close).unwrap();
        journal.advance(&(queue.clone() as _));
        queue.end_write(&journal);

        last.recv_timeout(Duration::from_secs(60)).unwrap().unwrap();
        assert_eq!(frames_after_power_cut(&sim), 3);
        reported.recv().unwrap() == std::thread::current().id()
    });
    assert!(is_proven, "the driver never ran the callback");
}

#[test]
fn a_failed_write_stops_the_journal_and_fails_all_callbacks() {
    let sim = SimDisk::new(1);
    let (journal, queue, first) = with_a_running_write(&sim);
    let second = append(&journal, queue.clone(), 30);
    sim.fail_next_sync();
    queue.end_write(&journal);
    assert!(first.try_recv().unwrap().is_err() && second.try_recv().unwrap().is_err());
    assert!(journal.poisoned().is_some());
}

/// Uses io_uring where the kernel allows it.
#[test]
fn an_appender_and_another_thread_share_real_files() {
    let home = tempfile::tempdir().unwrap();
    let disk = Arc::new(RealDisk::new());
    let queue = disk
        .write_queue()
        .unwrap_or_else(|| Arc::new(TestQueue::default()));
    let options = small(JournalMode::Threaded);
    let journal = Journal::create(disk.clone(), home.path(), EMPTY, options).unwrap();
    let lengths: Vec<usize> = (0..400).map(|nth| nth * 37 % 5_000).collect();

    for some in lengths.chunks(4) {
        let outcomes: Vec<Outcome> = std::thread::scope(|scope| {
            scope.spawn(|| journal.sync().unwrap());
            some.iter()
                .map(|bytes| append(&journal, queue.clone(), *bytes))
                .collect()
        });
        journal.sync().unwrap();
        for outcome in outcomes {
            outcome.try_recv().unwrap().unwrap();
        }
    }
    drop(journal);

    let (journal, _) = Journal::open(disk, home.path(), options).unwrap();
    let found = journal
        .read(LogIndex(0), LogIndex(400), usize::MAX)
        .unwrap();
    assert!(found == frames_after(EMPTY, 1, &lengths));
}

type Lock = Box<dyn Send + Sync>;

/// Releases a lock once it has been in the way.
struct ReleasingDisk(RealDisk, Mutex<Option<Lock>>);

impl DiskInFront for ReleasingDisk {
    fn behind(&self) -> &dyn Disk {
        &self.0
    }

    fn lock_file(&self, path: &Path, mode: LockMode) -> Result<Option<Lock>, StorageError> {
        let lock = self.behind().lock_file(path, mode)?;
        if lock.is_none() {
            *self.1.lock() = None;
        }
        Ok(lock)
    }
}

#[test]
fn opening_waits_for_the_lock_of_an_earlier_write() {
    let home = tempfile::tempdir().unwrap();
    let real = RealDisk::new();
    let options = small(JournalMode::Inline);
    drop(Journal::create(Arc::new(real), home.path(), EMPTY, options).unwrap());
    let held = real.lock_file(&segment_path(home.path(), FIRST_SEGMENT), LockMode::Shared);

    let disk = Arc::new(ReleasingDisk(real, held.unwrap().into()));
    assert!(disk.1.lock().is_some());
    Journal::open(disk.clone(), home.path(), options).unwrap();
    assert!(disk.1.lock().is_none());
}
