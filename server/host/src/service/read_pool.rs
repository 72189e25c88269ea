//! Runs large reads on tokio's blocking threads, a limited number at a time.
//!
//! Large transactions share those threads. The limit ensures that a transaction always finds a
//! thread, however many reads are waiting and however slow the disk is.

use std::sync::Arc;

use calamus_replication::error::{TxnError, reason};
use tokio::sync::Semaphore;

/// Enough to saturate a disk.
const MAX_CONCURRENT_READS: usize = 64;

/// The permits of one process, which all its databases share.
#[derive(Clone)]
pub struct ReadPool {
    permits: Arc<Semaphore>,
}

impl Default for ReadPool {
    fn default() -> ReadPool {
        ReadPool {
            permits: Arc::new(Semaphore::new(MAX_CONCURRENT_READS)),
        }
    }
}

impl ReadPool {
    /// Waits for a permit and runs `read` on a blocking thread. Fails only if `read` panics.
    pub async fn run<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, TxnError> {
        let permit = self
            .permits
            .clone()
            .acquire_owned()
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
}

#[cfg(test)]
mod tests {

    use std::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn reads_leave_threads_for_others() {
        let pool = ReadPool::default();
        let (go, wait) = mpsc::channel::<()>();
        let wait = Arc::new(std::sync::Mutex::new(wait));
        let reads: Vec<_> = (0..600)
            .map(|_| {
                let wait = wait.clone();
                let pool = pool.clone();
                tokio::spawn(async move {
                    pool.run(move || drop(wait.lock().map(|wait| wait.recv())))
                        .await
                })
            })
            .collect();
        while pool.permits.available_permits() > 0 {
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
