//! Signals that end a process unless it takes them, and that must not end a node or a cluster.
//!
//! SIGHUP comes when a terminal is closed, and by the habit of `reload`; SIGUSR2 by the habit of other servers to open their
//! logs again. SIGXFSZ comes with a write above the limit of file sizes (`ulimit -f`): the write fails, too, and is handled as
//! a failure of the disk.

use futures::future::select_all;
use rustix::process::Signal as Number;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::failure::Failure;

/// Takes a signal from now on.
pub fn take(kind: SignalKind) -> Result<Signal, Failure> {
    signal(kind)
        .map_err(|error| Failure::new("cannot take signals", error, "check the limits of this user (`ulimit -a`)"))
}

/// Signals without an effect.
pub struct Harmless {
    signals: [(&'static str, Signal); 2],
}

impl Harmless {
    /// Takes them from now on.
    pub fn new() -> Result<Harmless, Failure> {
        // Once taken it ends nothing, whether or not it is waited for.
        drop(take(SignalKind::from_raw(Number::XFSZ.as_raw()))?);
        Ok(Harmless {
            signals: [("SIGHUP", take(SignalKind::hangup())?), ("SIGUSR2", take(SignalKind::user_defined2())?)],
        })
    }

    /// Waits for the next one; its name.
    pub async fn next(&mut self) -> &'static str {
        let each = self.signals.iter_mut().map(|(name, signal)| {
            Box::pin(async {
                signal.recv().await;
                *name
            })
        });
        select_all(each).await.0
    }
}
