//! Reads that copy much: on threads for such work, and a few at a time.
//!
//! Large transactions run on threads of the same kind, of which a runtime has a limited number. However many scans and gets of
//! long values there are, and however slow the disk is, a transaction finds a thread.

use tokio::sync::Semaphore;
use tokio::task::JoinError;

/// Reads that run at the same time. A disk is busy with fewer.
const AT_A_TIME: usize = 64;

static ROOM: Semaphore = Semaphore::const_new(AT_A_TIME);

/// Runs a read on a thread for such work, when there is room. The error is that of a read that panicked.
pub async fn run<T: Send + 'static>(read: impl FnOnce() -> T + Send + 'static) -> Result<T, JoinError> {
    let room = ROOM.acquire().await.expect("it is never closed");
    let read = move || {
        // The thread is busy until the end, whether anyone still waits for it or not.
        let _room = room;
        read()
    };
    tokio::task::spawn_blocking(read).await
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
        while ROOM.available_permits() > 0 {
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
