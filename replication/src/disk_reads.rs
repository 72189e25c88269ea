//! Moves reads that wait for the disk to blocking threads. The runtime's threads run the consensus
//! of all databases, so they only read [from memory](calamus_engine::misses).

use std::panic::resume_unwind;

use calamus_engine::misses::from_memory;

/// Runs `work` on a blocking thread, and passes its panic on.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => result,
        Err(error) if error.is_panic() => resume_unwind(error.into_panic()),
        // The runtime is shutting down, and drops this task next.
        Err(_) => std::future::pending().await,
    }
}

/// Runs `read` on this thread. After a miss, it runs again on a blocking thread, with a clone of
/// `source`.
pub async fn read<S, T>(source: &S, read: impl Fn(&S) -> T + Send + 'static) -> T
where
    S: Clone + Send + 'static,
    T: Send + 'static,
{
    if let Some(result) = from_memory(|| read(source)) {
        return result;
    }
    let source = source.clone();
    Box::pin(blocking(move || read(&source))).await
}
