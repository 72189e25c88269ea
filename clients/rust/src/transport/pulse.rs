//! Whether a connection has answered lately.
//!
//! The kernel of a frozen node still accepts connections and bytes, so sending proves nothing.
//! Before a write that cannot be repeated, the connection must have answered lately, or answers a
//! status call first. If it does not, the write was not sent, and may go to another node.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;

/// How long an answer counts as a sign of life. With a shorter time, a program that writes a few
/// times a second would pay a second round trip for each write.
const ALIVE_FOR: Duration = Duration::from_secs(1);

/// When a connection last answered.
#[derive(Debug)]
pub(crate) struct Pulse {
    opened_at: Instant,
    /// The end of the last answer's validity, in milliseconds after `opened_at`.
    alive_until_ms: AtomicU64,
    /// Concurrent writes share one status call.
    pub(super) asking: Mutex<()>,
}

impl Default for Pulse {
    fn default() -> Pulse {
        Pulse {
            opened_at: Instant::now(),
            alive_until_ms: AtomicU64::new(0),
            asking: Mutex::default(),
        }
    }
}

impl Pulse {
    pub fn note_answer(&self) {
        let until = self.opened_at.elapsed() + ALIVE_FOR;
        self.alive_until_ms
            .store(until.as_millis() as u64, Ordering::Relaxed);
    }

    pub fn is_recent(&self) -> bool {
        self.opened_at.elapsed()
            < Duration::from_millis(self.alive_until_ms.load(Ordering::Relaxed))
    }
}
