//! Polling with a timeout.

use std::io;
use std::time::{Duration, Instant};

/// The default timeout. A healthy cluster needs less for any step, even on a slow machine under
/// load.
pub const LIMIT: Duration = Duration::from_secs(60);

/// The interval and the timeout of a polling loop: `while !done() { wait.pause().await?; }`.
pub struct Wait {
    condition: String,
    began: Instant,
    limit: Duration,
    interval: Duration,
}

impl Wait {
    /// Starts a wait that polls every 10 ms for at most [`LIMIT`]. `condition` appears in the
    /// timeout error.
    pub fn until(condition: impl Into<String>) -> Wait {
        Wait {
            condition: condition.into(),
            began: Instant::now(),
            limit: LIMIT,
            interval: Duration::from_millis(10),
        }
    }

    /// Sets the timeout.
    pub fn at_most(self, limit: Duration) -> Wait {
        Wait { limit, ..self }
    }

    /// Sets the polling interval.
    pub fn every_ms(self, millis: u64) -> Wait {
        Wait {
            interval: Duration::from_millis(millis),
            ..self
        }
    }

    /// Sleeps for one interval.
    ///
    /// # Errors
    /// [`io::ErrorKind::TimedOut`] once the timeout has expired.
    pub async fn pause(&self) -> io::Result<()> {
        if self.began.elapsed() >= self.limit {
            let message = format!(
                "timed out after {} s waiting until {}",
                self.limit.as_secs(),
                self.condition
            );
            return Err(io::Error::new(io::ErrorKind::TimedOut, message));
        }
        tokio::time::sleep(self.interval).await;
        Ok(())
    }
}
