//! Signal handling.
//!
//! | signal | effect on a node |
//! | --- | --- |
//! | SIGTERM, SIGINT | transfer leadership, write a checkpoint, exit with code 0 |
//! | SIGUSR1 | the same without the transfer, which would only add writes when the whole cluster shuts down |
//! | a second shutdown signal | exit immediately, as on power loss |
//! | SIGHUP | reload the configuration file (`crate::serve::reload`) |
//! | SIGUSR2 | ignored; other servers use it to reopen their logs |
//! | SIGXFSZ | ignored; the write that exceeds `ulimit -f` also fails, and is handled as a disk failure |

use std::sync::Arc;

use rustix::process::Signal as Number;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::Notify;

use crate::failure::Failure;

/// Installs a handler for a signal.
pub fn take(kind: SignalKind) -> Result<Signal, Failure> {
    signal(kind).map_err(|error| Failure::resource_limit("cannot install signal handlers", error))
}

/// The signals that would terminate the process by default, and must not.
pub struct Harmless {
    hangup: Signal,
    user2: Signal,
}

impl Harmless {
    /// Installs the handlers.
    pub fn new() -> Result<Harmless, Failure> {
        // The handler stays installed after its stream is dropped.
        drop(take(SignalKind::from_raw(Number::XFSZ.as_raw()))?);
        Ok(Harmless {
            hangup: take(SignalKind::hangup())?,
            user2: take(SignalKind::user_defined2())?,
        })
    }

    /// Waits for the next ignored signal and returns its name.
    pub async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.hangup.recv() => "SIGHUP",
            _ = self.user2.recv() => "SIGUSR2",
        }
    }
}

/// The signals that shut a node down.
pub struct ShutdownSignals {
    terminate: Signal,
    interrupt: Signal,
    no_hand_over: Signal,
    stop: Arc<Notify>,
    harmless: Harmless,
    /// Notified for each SIGHUP.
    pub reload: Arc<Notify>,
    /// Whether a shutdown signal has arrived.
    pub received: bool,
}

impl ShutdownSignals {
    /// Installs the handlers, including those for the ignored signals. A notification of `stop`
    /// counts as SIGUSR1.
    pub fn new(stop: Arc<Notify>) -> Result<ShutdownSignals, Failure> {
        let terminate = take(SignalKind::terminate())?;
        let interrupt = take(SignalKind::interrupt())?;
        let no_hand_over = take(SignalKind::user_defined1())?;
        Ok(ShutdownSignals {
            terminate,
            interrupt,
            no_hand_over,
            stop,
            harmless: Harmless::new()?,
            reload: Arc::default(),
            received: false,
        })
    }

    /// Waits for the next shutdown signal. Returns whether the node should transfer leadership.
    pub async fn next(&mut self) -> bool {
        let hand_over = loop {
            tokio::select! {
                _ = self.terminate.recv() => break true,
                _ = self.interrupt.recv() => break true,
                _ = self.no_hand_over.recv() => break false,
                () = self.stop.notified() => break false,
                signal = self.harmless.next() => match signal {
                    "SIGHUP" => self.reload.notify_one(),
                    _ => tracing::info!(
                        signal,
                        "this signal has no effect: SIGHUP reloads, and SIGTERM stops the node"
                    ),
                },
            }
        };
        self.received = true;
        hand_over
    }
}
