//! Decides which thread runs next, and moves time.

use std::collections::BTreeMap;
use std::ffi::c_int;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rand::RngExt;

use super::fiber::{self, Fiber};
use super::network::Flow;
use super::{HIDDEN, Kernel, MACHINE_NAME, NOW, ProcessId, ProcessState, call, fairness, now};
use crate::trace;

/// The most time that one turn of a thread takes. Even a thread that never waits moves time on.
const LONGEST_TURN: Duration = Duration::from_micros(20);
/// On a busy machine, one in this many threads that wake up has to wait for a processor.
const LATE_ONE_IN: u32 = 16;
/// If nothing is due for this long, no packet is on its way, and no healthy disk is working.
const SHORTEST_IDLE_TIME: Duration = Duration::from_millis(5);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ThreadId(usize);

/// What a thread waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Signal {
    /// Only its deadline.
    None,
    /// A wake of the futex at this address.
    Futex(usize),
    /// An event of the `epoll` instance with this number.
    Epoll(usize),
    /// Bytes for the socket of a pair that has this descriptor, or the close of the other socket.
    Paired(c_int),
    /// The end of a thread.
    End(ThreadId),
}

pub enum Event {
    Deadline(ThreadId),
    GetsProcessor(ThreadId),
    Packet(Flow),
    /// The stack answers the packets that it has received.
    Acknowledge,
}

/// The time of an event, and a number that keeps simultaneous events in order.
type EventKey = (Duration, u64);

struct Thread {
    process: ProcessId,
    /// `None` during its turn, and after its end.
    fiber: Option<Fiber>,
    waits_for: Option<Signal>,
    deadline: Option<EventKey>,
    has_timed_out: bool,
    has_ended: bool,
}

#[derive(Default)]
pub struct Scheduler {
    threads: Vec<Thread>,
    current: ThreadId,
    runnable: Vec<ThreadId>,
    /// In the order of their arrival. Empty lists stay, because most signals come again.
    waiters: BTreeMap<Signal, Vec<ThreadId>>,
    events: BTreeMap<EventKey, Event>,
    events_so_far: u64,
    /// The time that passes at once, as soon as all machines are idle.
    time_to_skip: Duration,
}

/// Makes the calling thread wait for `signal`, at most until `deadline`. Returns whether the signal
/// came.
pub fn wait(signal: Signal, deadline: Option<Duration>) -> bool {
    call(|kernel| kernel.begin_wait(signal, deadline));
    fiber::suspend();
    call(|kernel| !kernel.thread(kernel.scheduler.current).has_timed_out)
}

/// Lets the seed decide whether the calling thread continues, or another one runs first.
pub fn offer_turn() {
    call(|kernel| kernel.scheduler.runnable.push(kernel.scheduler.current));
    fiber::suspend();
}

impl Kernel {
    fn thread(&mut self, id: ThreadId) -> &mut Thread {
        &mut self.scheduler.threads[id.0]
    }

    /// The process of the calling thread.
    pub fn current_process(&self) -> ProcessId {
        self.scheduler.threads[self.scheduler.current.0].process
    }

    /// Lets `time` pass at the next moment at which all machines are idle. The timers that were due
    /// meanwhile fire late. Only the monotonic clocks leap, until [`show_skipped_time`](crate::show_skipped_time).
    pub fn skip_when_idle(&mut self, time: Duration) {
        self.scheduler.time_to_skip = time;
    }

    pub(super) fn has_ended(&self, id: ThreadId) -> bool {
        self.scheduler.threads[id.0].has_ended
    }

    /// Starts a thread, and returns its handle.
    pub(super) fn spawn(
        &mut self,
        process: ProcessId,
        work: impl FnOnce() + 'static,
    ) -> libc::pthread_t {
        let name = self.machine_of(process).name.clone();
        let fiber = Fiber::new(move || {
            fairness::disarm_timers();
            MACHINE_NAME.set(name);
            work();
        });
        let id = ThreadId(self.scheduler.threads.len());
        let handle = fiber.handle;
        self.handles.insert(handle, id);
        self.scheduler.threads.push(Thread {
            process,
            fiber: Some(fiber),
            waits_for: None,
            deadline: None,
            has_timed_out: false,
            has_ended: false,
        });
        self.make_runnable(id);
        handle
    }

    pub(super) fn schedule(&mut self, at: Duration, event: Event) -> EventKey {
        self.scheduler.events_so_far += 1;
        let key = (at, self.scheduler.events_so_far);
        self.scheduler.events.insert(key, event);
        key
    }

    fn begin_wait(&mut self, signal: Signal, deadline: Option<Duration>) {
        let id = self.scheduler.current;
        let deadline = deadline.map(|at| self.schedule(at, Event::Deadline(id)));
        self.scheduler.waiters.entry(signal).or_default().push(id);
        let thread = self.thread(id);
        thread.waits_for = Some(signal);
        thread.deadline = deadline;
        thread.has_timed_out = false;
    }

    /// Wakes up to `most` threads that wait for `signal`. Returns their number.
    pub(super) fn signal(&mut self, signal: Signal, most: usize) -> usize {
        let mut woken = 0;
        while woken < most
            && let Some(waiters) = self.scheduler.waiters.get(&signal)
            && let Some(first) = waiters.first()
        {
            self.end_wait(*first);
            woken += 1;
        }
        woken
    }

    fn end_wait(&mut self, id: ThreadId) {
        let signal = self.thread(id).waits_for.take().expect("the thread waits");
        if let Some(deadline) = self.thread(id).deadline.take() {
            self.scheduler.events.remove(&deadline);
        }
        let waiters = self.scheduler.waiters.get_mut(&signal);
        let waiters = waiters.expect("the thread is among the waiters");
        waiters.retain(|waiter| *waiter != id);
        self.make_runnable(id);
    }

    pub(super) fn make_runnable(&mut self, id: ThreadId) {
        let process = self.thread(id).process;
        let longest_delay = self.machine_of(process).longest_delay;
        if !longest_delay.is_zero() && self.random.random_ratio(1, LATE_ONE_IN) {
            let delay = self.random.random_range(Duration::ZERO..longest_delay);
            self.schedule(now() + delay, Event::GetsProcessor(id));
            return;
        }
        self.scheduler.runnable.push(id);
    }

    /// Handles events until a thread can run, and returns its fiber. `None` if no thread ever will.
    pub(super) fn next_turn(&mut self) -> Option<Fiber> {
        loop {
            self.handle_due_events();
            if self.scheduler.runnable.is_empty() || self.network.is_overdue() {
                self.send_packets();
            }
            if let Some(id) = self.choose_thread() {
                self.scheduler.current = id;
                trace::mix(&[NOW.load(Ordering::Relaxed), id.0 as u64]);
                return self.thread(id).fiber.take();
            }
            if self.network.may_send() {
                continue;
            }
            let ((next, _), _) = self.scheduler.events.first_key_value()?;
            let next = *next;
            if next >= now() + SHORTEST_IDLE_TIME {
                skip(std::mem::take(&mut self.scheduler.time_to_skip));
            }
            advance_to(next);
        }
    }

    pub(super) fn end_turn(&mut self, fiber: Fiber, has_ended: bool) {
        let id = self.scheduler.current;
        if has_ended {
            self.thread(id).has_ended = true;
            self.signal(Signal::End(id), usize::MAX);
        } else {
            self.thread(id).fiber = Some(fiber);
        }
        let nanos = self.random.random_range(1..LONGEST_TURN.subsec_nanos());
        advance_to(now() + Duration::from_nanos(nanos.into()));
    }

    fn handle_due_events(&mut self) {
        while let Some(first) = self.scheduler.events.first_entry()
            && first.key().0 <= now()
        {
            match first.remove() {
                Event::Deadline(id) => {
                    self.thread(id).has_timed_out = true;
                    self.end_wait(id);
                }
                Event::GetsProcessor(id) => self.scheduler.runnable.push(id),
                Event::Packet(flow) => self.deliver_packets(flow),
                Event::Acknowledge => self.network.acknowledge(),
            }
        }
    }

    fn choose_thread(&mut self) -> Option<ThreadId> {
        while !self.scheduler.runnable.is_empty() {
            let place = self.random.random_range(0..self.scheduler.runnable.len());
            let id = self.scheduler.runnable.swap_remove(place);
            let process = self.thread(id).process;
            let process = self.process(process);
            match process.state {
                ProcessState::Running => return Some(id),
                ProcessState::Frozen => process.held_back.push(id),
                ProcessState::Ended | ProcessState::Replaced(_) => {}
            }
        }
        None
    }
}

fn skip(time: Duration) {
    let nanos = u64::try_from(time.as_nanos()).expect("it is less than centuries");
    NOW.fetch_add(nanos, Ordering::Relaxed);
    HIDDEN.fetch_add(nanos, Ordering::Relaxed);
}

fn advance_to(time: Duration) {
    let nanos = u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
    NOW.fetch_max(nanos, Ordering::Relaxed);
}
