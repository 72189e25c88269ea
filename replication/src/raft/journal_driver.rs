//! Lets the runtime's own thread write the journal, where the kernel allows it.
//!
//! The runtime then hears of a finished write together with its sockets. Otherwise the journal's
//! thread writes, which costs three more system calls for each write group.

use calamus_engine::replica::Engine;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::core::Core;

/// Runs until the core stops. Whenever it ends, the journal's thread takes over.
pub(crate) async fn run(engine: Engine, core: Core) {
    let Some(driver) = engine.drive_journal() else {
        return;
    };
    #[expect(unsafe_code, reason = "tokio has no safe way to poll a descriptor")]
    // SAFETY: the driver owns its descriptor, and never replaces it.
    let registered = unsafe { AsyncFd::register_with_interest(driver, Interest::READABLE) };
    let Ok(driver) = registered else {
        return;
    };
    let drive = async {
        while let Ok(mut ready) = driver.readable().await {
            ready.clear_ready();
            driver.get_ref().advance();
        }
    };
    core.runs_after(drive).await;
}
