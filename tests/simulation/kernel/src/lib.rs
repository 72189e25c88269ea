//! A simulated operating system, on which the unchanged product runs.
//!
//! This crate defines the functions of the C library through which Rust reaches threads, clocks,
//! random numbers and sockets, so the linker takes them instead of the real ones. For a simulated
//! thread they ask the [`Kernel`]. For any other caller they pass the call on.
//!
//! All simulated threads run on one real thread. A thread runs until it waits, or wakes another.
//! The seed then decides which thread is next. If none can run, time jumps to the next event.
//!
//! | file | job |
//! | --- | --- |
//! | `fiber` | the stack and the thread-local variables of a thread |
//! | `fairness` | keeps the locks of `parking_lot` from depending on their addresses |
//! | `scheduler` | which thread runs next; timers and futexes |
//! | `processes` | machines and their clocks; starting, freezing and killing a process |
//! | `network` | packets on their way: delays, losses and cuts |
//! | `sockets` | descriptors and `epoll`, over turmoil's TCP stack |
//! | `calls/` | the functions of the C library |
//! | `trace` | the lines and the hash of a run |
//! | `testing` | runs a test that is marked `#[simulated]` |
//!
//! A thread must not hold a lock that other processes share while it waits, because it may be
//! killed at any wait.

#![expect(unsafe_code, reason = "it stands in for the C library")]

#[cfg(test)]
extern crate self as calamus_kernel;

mod calls;
mod fairness;
mod fiber;
mod network;
#[cfg(test)]
mod network_test;
mod processes;
mod scheduler;
mod sockets;
pub mod testing;
#[cfg(test)]
mod testing_test;
pub mod trace;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ffi::CStr;
use std::mem::ManuallyDrop;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

pub use calamus_kernel_macros::simulated;
use rand::SeedableRng;
use rand::rngs::SmallRng;

pub use self::fiber::as_carrier;
use self::network::Network;
pub use self::network::{Link, MachineId};
use self::processes::{Machine, Process};
pub use self::processes::{ProcessId, ProcessState, Variables, exit};
use self::scheduler::Scheduler;
use self::sockets::Descriptors;

/// The directory of a node, on every machine.
pub const DIRECTORY: &CStr = c"/simulated-node";
/// Paths that begin with this lead to real files, which all machines share.
pub const REAL_FOLDER: &str = "/proc/self/cwd/";
/// The value of `GLIBC_TUNABLES`. Otherwise the C library would map an arena for each simulated thread.
pub const ALLOCATOR_SETTINGS: &str = "glibc.malloc.arena_max=1";

/// Whether this program runs a simulation.
static HAS_BEGUN: AtomicBool = AtomicBool::new(false);
/// The simulated time since the start, in nanoseconds.
static NOW: AtomicU64 = AtomicU64::new(0);
/// The skipped time that the wall clocks and the raw clocks do not show yet, in nanoseconds.
static HIDDEN: AtomicU64 = AtomicU64::new(0);

thread_local! {
    /// Only the carrier has one.
    static KERNEL: RefCell<Option<ManuallyDrop<Kernel>>> = const { RefCell::new(None) };
    /// Of a fiber: the name of its machine.
    static MACHINE_NAME: RefCell<String> = const { RefCell::new(String::new()) };
}

/// All machines, with their processes, and the network between them.
pub struct Kernel {
    /// Decides the order of threads and the delays of packets.
    random: SmallRng,
    /// What processes get when they ask for random bytes.
    entropy: SmallRng,
    machines: Vec<Machine>,
    processes: Vec<Process>,
    scheduler: Scheduler,
    network: Network,
    descriptors: Descriptors,
    /// The thread behind each `pthread_t`.
    handles: BTreeMap<libc::pthread_t, scheduler::ThreadId>,
}

/// The simulated time since the start.
pub fn now() -> Duration {
    Duration::from_nanos(NOW.load(Ordering::Relaxed))
}

/// The same by the wall clocks and the raw clocks.
fn shown_now() -> Duration {
    now() - Duration::from_nanos(HIDDEN.load(Ordering::Relaxed))
}

/// Lets the wall clocks and the raw clocks follow the leap of [`Kernel::skip_when_idle`].
pub fn show_skipped_time() {
    HIDDEN.store(0, Ordering::Relaxed);
}

/// The name of the calling thread's machine; empty outside a simulated thread.
pub fn machine_name() -> String {
    MACHINE_NAME.with_borrow(String::clone)
}

/// Runs `work` on the kernel. No other thread runs meanwhile, and no time passes.
///
/// # Panics
/// Outside a simulation, or inside another call.
pub fn call<R>(work: impl FnOnce(&mut Kernel) -> R) -> R {
    as_carrier(|| KERNEL.with_borrow_mut(|kernel| work(kernel.as_mut().expect("a kernel runs"))))
}

/// Simulates machines with these names, and starts `main` as a process on the first of them.
/// Returns only when nothing can ever happen again, so `main` usually ends the program.
///
/// A program may call it once, and its other threads must do nothing meanwhile. A run repeats only
/// if the calling thread has not yet created a hash map.
pub fn run(seed: u64, names: &[String], main: impl FnOnce() + 'static) {
    HAS_BEGUN.store(true, Ordering::Relaxed);
    let mut random = SmallRng::seed_from_u64(seed);
    let mut kernel = Kernel {
        entropy: SmallRng::from_rng(&mut random),
        random,
        machines: names.iter().map(|name| Machine::new(name)).collect(),
        processes: Vec::new(),
        scheduler: Scheduler::default(),
        network: Network::new(names.len()),
        descriptors: Descriptors::default(),
        handles: BTreeMap::new(),
    };
    kernel.start_process(MachineId(0), Variables::new(), main);
    KERNEL.set(Some(ManuallyDrop::new(kernel)));

    while let Some(mut fiber) = call(Kernel::next_turn) {
        let has_ended = fiber.resume();
        call(|kernel| kernel.end_turn(fiber, has_ended));
    }
}
