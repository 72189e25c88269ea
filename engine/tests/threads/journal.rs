//! The journal's writer task, its spare task and their pool, beside the threads that append, sync,
//! truncate, follow and close. Half of the workloads write through a queue, as with io_uring.
//!
//! - Every accepted job gets its callback once, in order, without any later call or timeout.
//! - A frame is durable before its callback, and before `sync_journal` returns.
//! - A tail gets each committed frame, and ends when it or the engine is closed.
//! - All threads end with the engine.

use std::time::Duration;

use bytes::Bytes;
use calamus_disk::{CrashChoice, SimDisk};
use calamus_engine::replica::{
    Done, Engine, Frame, FrameKind, JournalDriver, JournalMode, JournalTail, LogEnd, LogId,
    LogIndex, Payload,
};
use rand::RngExt;
use rand::rngs::StdRng;
use shuttle::sync::mpsc;
use shuttle::thread;

use crate::clock;
use crate::disk::{self, Event, Queue, SwitchingDisk};
use crate::search::{explore, maybe_yield, pick, switch};

const FRAMES: u64 = 8;
const SYNCS: usize = 3;
const IDLE_TAILS: usize = 4;
/// About the steps that a tail takes before it waits.
const STEPS_BEFORE_WAIT: usize = 4;
/// Three frames of the larger size fill a segment.
const PAYLOAD_BYTES: [usize; 4] = [10, 10, 10, 45_000];
/// Longer than the journal's idle time, and than the pauses of its spare task.
const TICK: Duration = Duration::from_millis(60);

#[test]
fn every_waiter_is_woken_once_its_frame_is_durable() {
    explore(20, Workload::random, run_to_the_end);
}

#[test]
fn every_waiter_gets_an_answer_when_the_journal_closes_or_fails() {
    explore(10, Workload::random, run_interrupted);
}

#[derive(Clone, Copy)]
enum Append {
    /// It continues at once.
    Ahead,
    /// It waits for all callbacks, so no later job makes up for a lost wake-up.
    AndWait,
    /// It first appends another frame in this place, and truncates it.
    AfterTruncation,
}

struct Workload {
    image: SimDisk,
    frames: Vec<(Frame, Append)>,
    has_queue: bool,
    ticks: usize,
    /// Whether an interruption is a failed sync. Otherwise it is a close.
    fails: bool,
    turns_before_interruption: usize,
}

impl Workload {
    fn random(random: &mut StdRng) -> Self {
        use Append::*;
        let (image, engine) = disk::create();
        let mut end = engine.applied().log_end();
        let mut frames = Vec::new();
        for _ in 0..FRAMES {
            let frame = frame_after(end, pick(random, &PAYLOAD_BYTES));
            end = LogEnd::after(&frame);
            let how = pick(random, &[Ahead, Ahead, AndWait, AndWait, AfterTruncation]);
            frames.push((frame, how));
        }
        Self {
            image,
            frames,
            has_queue: random.random_bool(0.5),
            ticks: pick(random, &[0, 3]),
            fails: random.random_bool(0.5),
            turns_before_interruption: random.random_range(0..8),
        }
    }

    /// Opens the engine, and calls `test` while its driver and the clock run.
    fn with_engine(&self, test: impl FnOnce(&Engine, &SimDisk)) {
        let (events, incoming) = mpsc::channel();
        let mut disk = SwitchingDisk::of(&self.image);
        disk.queue = self.has_queue.then(|| Queue::new(events.clone()));
        let sim = disk.sim.clone();
        let mut options = disk::options();
        options.journal.mode = JournalMode::Threaded;
        // A tail must then read from the segments.
        options.journal.cache_bytes = 0;
        let engine = disk.open_engine(options);

        thread::scope(|scope| {
            if let Some(driver) = engine.drive_journal() {
                scope.spawn(move || drive(&driver, &incoming));
            }
            scope.spawn(|| {
                for _ in 0..self.ticks {
                    thread::yield_now();
                    clock::advance(TICK);
                }
            });
            test(&engine, &sim);
            // Without a driver, the event has no receiver.
            let _ = events.send(Event::Stop);
        });
    }
}

/// The engine does not look into the payload of a membership.
fn frame_after(end: LogEnd, payload_bytes: usize) -> Frame {
    let log_id = LogId::new(1, end.next_index().0);
    let payload = Payload::new(Bytes::from(vec![7; payload_bytes]));
    Frame::encode(FrameKind::Membership, log_id, None, end.chain, payload)
}

fn drive(driver: &JournalDriver, events: &mpsc::Receiver<Event>) {
    while let Ok(Event::WriteEnded) = events.recv() {
        driver.advance();
    }
}

fn run_to_the_end(workload: &Workload) {
    workload.with_engine(|engine, sim| {
        thread::scope(|scope| {
            let appender = scope.spawn(|| Appender::new(engine).run(workload));
            let follower = scope.spawn(|| follow(engine.tail(LogIndex(0)), workload));
            scope.spawn(|| assert!(sync_repeatedly(engine), "a sync has failed"));

            assert_eq!(appender.join().unwrap(), FRAMES);
            assert_durable(sim, workload, FRAMES);
            assert_eq!(follower.join().unwrap(), FRAMES);
        });
        assert!(engine.failure().is_none());
        (0..IDLE_TAILS).for_each(|_| close_an_idle_tail(engine));
    });
}

/// No frame follows, so only the close can wake the tail.
fn close_an_idle_tail(engine: &Engine) {
    let mut tail = engine.tail(LogIndex(FRAMES));
    let closer = tail.closer();
    thread::scope(|scope| {
        scope.spawn(move || assert!(tail.next().unwrap().is_none()));
        // Without these steps, a random schedule would close the tail long before it waits.
        (0..STEPS_BEFORE_WAIT).for_each(|_| switch());
        closer.close();
    });
}

fn run_interrupted(workload: &Workload) {
    workload.with_engine(|engine, sim| {
        thread::scope(|scope| {
            let appender = scope.spawn(|| Appender::new(engine).run(workload));
            scope.spawn(|| follow(engine.tail(LogIndex(0)), workload));
            scope.spawn(|| sync_repeatedly(engine));
            for _ in 0..workload.turns_before_interruption {
                thread::yield_now();
            }
            if workload.fails {
                sim.fail_next_sync();
            } else {
                engine.close();
            }

            let acknowledged = appender.join().unwrap();
            assert_durable(sim, workload, acknowledged);
            engine.close();
        });
    });
}

/// Asserts that the first `count` frames survive a power cut.
fn assert_durable(sim: &SimDisk, workload: &Workload, count: u64) {
    let after_cut = SwitchingDisk::of(&sim.crash(CrashChoice::LoseAll));
    let engine = after_cut.open_engine(disk::options());
    for (frame, _) in &workload.frames[..count as usize] {
        let chain = engine.chain_at(frame.log_id().index);
        assert_eq!(chain, Some(frame.chain()), "an acknowledged frame is lost");
    }
}

/// Returns how many frames the tail has returned before it ended.
fn follow(mut tail: JournalTail, workload: &Workload) -> u64 {
    for (expected, _) in &workload.frames {
        let Ok(Some(frame)) = tail.next() else {
            break;
        };
        assert_eq!(frame.header(), expected.header());
    }
    tail.position().0
}

/// Returns whether all syncs have succeeded.
fn sync_repeatedly(engine: &Engine) -> bool {
    for _ in 0..SYNCS {
        maybe_yield();
        // An applied frame is queued, and is never truncated.
        let applied = engine.applied().log_id;
        if engine.sync_journal().is_err() {
            return false;
        }
        assert!(engine.log_state().durable >= applied, "a sync ends early");
    }
    true
}

/// The number of a job, and whether it has succeeded.
type Answer = (usize, bool);

struct Appender<'a> {
    engine: &'a Engine,
    sender: mpsc::Sender<Answer>,
    answers: mpsc::Receiver<Answer>,
    /// For each accepted job, the frame that it makes durable, unless that is truncated.
    jobs: Vec<Option<LogId>>,
    answered: usize,
    acknowledged: u64,
}

impl<'a> Appender<'a> {
    fn new(engine: &'a Engine) -> Self {
        let (sender, answers) = mpsc::channel();
        Self {
            engine,
            sender,
            answers,
            jobs: Vec::new(),
            answered: 0,
            acknowledged: 0,
        }
    }

    /// Appends and applies frames until one is refused. Returns how many are acknowledged.
    fn run(mut self, workload: &Workload) -> u64 {
        for (frame, how) in &workload.frames {
            if matches!(how, Append::AfterTruncation) && !self.append_and_truncate() {
                break;
            }
            let append = |engine: &Engine, done| engine.append(vec![frame.clone()], done).is_ok();
            if !self.submit(Some(frame.log_id()), append) {
                break;
            }
            // The quorum need not include this node, so the frame may be committed before its sync.
            self.engine.apply(frame).unwrap();
            if matches!(how, Append::AndWait) {
                self.await_answers();
            }
            maybe_yield();
        }
        self.await_answers();
        self.acknowledged
    }

    fn append_and_truncate(&mut self) -> bool {
        let end = self.engine.applied().log_end();
        let stray = vec![frame_after(end, 20)];
        if !self.submit(None, |engine, done| engine.append(stray, done).is_ok()) {
            return false;
        }
        maybe_yield();
        self.submit(None, |engine, done| {
            engine.cut_after(end.previous, done).is_ok()
        })
    }

    /// Returns whether the engine has accepted the job that `queue` gives it.
    fn submit(&mut self, frame: Option<LogId>, queue: impl FnOnce(&Engine, Done) -> bool) -> bool {
        let number = self.jobs.len();
        let sender = self.sender.clone();
        let done: Done = Box::new(move |outcome| {
            sender.send((number, outcome.is_ok())).unwrap();
        });
        let is_accepted = queue(self.engine, done);
        if is_accepted {
            self.jobs.push(frame);
        }
        is_accepted
    }

    fn await_answers(&mut self) {
        while self.answered < self.jobs.len() {
            let (number, has_succeeded) = self.answers.recv().unwrap();
            assert_eq!(number, self.answered, "callbacks run out of order");
            self.answered += 1;
            if has_succeeded && let Some(frame) = self.jobs[number] {
                let durable = self.engine.log_state().durable;
                assert!(durable >= Some(frame), "a callback runs before its sync");
                self.acknowledged = frame.index.0 + 1;
            }
        }
    }
}
