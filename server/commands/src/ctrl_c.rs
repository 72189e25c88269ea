//! Ctrl-C in a process that outlives it, as the shell does.
//!
//! The runtime hands a signal to its listeners some time after it has arrived. By then the shell may
//! run its next command, which the user did not mean. So the runtime only wakes the listener, and a
//! flag decides, which the signal's handler sets at once.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};

use calamus_host::failure::Failure;
use calamus_host::process::signals;
use signal_hook::consts::SIGINT;
use tokio::signal::unix::SignalKind;

static IS_PRESSED: LazyLock<Arc<AtomicBool>> = LazyLock::new(|| {
    let flag = Arc::default();
    signal_hook::flag::register(SIGINT, Arc::clone(&flag)).expect("SIGINT can have a handler");
    flag
});

/// From now on, Ctrl-C does not end this process.
pub(crate) fn catch() {
    LazyLock::force(&IS_PRESSED);
}

/// Forgets each Ctrl-C that has arrived so far.
pub(crate) fn forget() {
    IS_PRESSED.store(false, Ordering::SeqCst);
}

/// Waits until the user has pressed Ctrl-C, which from now on does not end this process.
///
/// # Errors
/// If the runtime cannot listen for signals.
pub async fn pressed() -> Result<(), Failure> {
    // Handlers run in the order of their installation, so the flag is set before the wake-up.
    catch();
    let mut wake_ups = signals::take(SignalKind::interrupt())?;
    while !IS_PRESSED.load(Ordering::SeqCst) {
        wake_ups.recv().await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::poll;
    use signal_hook::low_level::raise;

    use super::*;

    #[tokio::test]
    async fn a_signal_that_the_runtime_delivers_late_does_not_end_the_next_command() {
        catch();
        let mut deliveries = signals::take(SignalKind::interrupt()).unwrap();
        // This runtime has one thread, so it delivers nothing until the test waits.
        raise(SIGINT).unwrap();
        assert!(poll!(pin!(pressed())).is_ready());

        forget();
        let mut of_next_command = pin!(pressed());
        assert!(poll!(&mut of_next_command).is_pending());
        deliveries.recv().await;
        assert!(poll!(&mut of_next_command).is_pending());

        raise(SIGINT).unwrap();
        of_next_command.await.unwrap();
    }
}
