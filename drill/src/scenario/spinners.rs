//! Threads that keep all processors of the machine busy.

use std::io;
use std::num::NonZero;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};

/// Each thread adds one to the load average, which is to be above 20.
const MIN_THREADS: usize = 24;
/// A large machine needs more threads before the nodes must wait for a processor.
const THREADS_PER_CORE: usize = 4;

/// The threads spin until this is dropped.
pub(super) struct Spinners {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Spinners {
    pub(super) fn start() -> io::Result<Spinners> {
        let cores = thread::available_parallelism().map_or(1, NonZero::get);
        let mut spinners = Spinners {
            stop: Arc::default(),
            threads: Vec::new(),
        };
        for _ in 0..MIN_THREADS.max(THREADS_PER_CORE * cores) {
            let stop = Arc::clone(&spinners.stop);
            let spin = move || {
                while !stop.load(Ordering::Relaxed) {
                    std::hint::spin_loop();
                }
            };
            let thread = thread::Builder::new().name("spinner".into()).spawn(spin)?;
            spinners.threads.push(thread);
        }
        Ok(spinners)
    }
}

impl Drop for Spinners {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            thread.join().expect("a spinner does not panic");
        }
    }
}
