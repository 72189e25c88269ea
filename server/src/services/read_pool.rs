//! Runs large reads on tokio's blocking threads, a limited number at a time.
//!
//! Large transactions share those threads. The limit ensures that a transaction always finds a
//! thread, however many reads are waiting and however slow the disk is.

use calamus_replication::error::{TxnError, reason};
use tokio::sync::Semaphore;

/// Enough to saturate a disk.
const MAX_CONCURRENT_READS: usize = 64;

static PERMITS: Semaphore = Semaphore::const_new(MAX_CONCURRENT_READS);

/// Waits for a permit and runs `read` on a blocking thread. Fails only if `read` panics.
pub async fn run<T: Send + 'static>(
    read: impl FnOnce() -> T + Send + 'static,
) -> Result<T, TxnError> {
    let permit = PERMITS
        .acquire()
        .await
        .expect("the semaphore is never closed");
    let read = move || {
        // Hold the permit until the read ends, even if the caller is cancelled: the thread stays
        // busy.
        let _permit = permit;
        read()
    };
    let panicked = |_| {
        TxnError::not_committed(
            reason::STORAGE,
            "the read failed inside the node; see its log",
        )
    };
    tokio::task::spawn_blocking(read).await.map_err(panicked)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn reads_leave_threads_for_others() {
        let (go, wait) = mpsc::channel::<()>();
        let wait = Arc::new(std::sync::Mutex::new(wait));
        let reads: Vec<_> = (0..600)
            .map(|_| {
                let wait = wait.clone();
                tokio::spawn(run(move || drop(wait.lock().map(|wait| wait.recv()))))
            })
            .collect();
        while PERMITS.available_permits() > 0 {
            tokio::task::yield_now().await;
        }
        // A runtime has 512 of these threads.
        tokio::task::spawn_blocking(|| ()).await.unwrap();
        drop(go);
        for read in reads {
            read.await.unwrap().unwrap();
        }
    }
}
