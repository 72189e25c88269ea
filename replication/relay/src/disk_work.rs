//! Work on the engine that may wait for the disk.

use calamus_engine::StorageError;
use calamus_engine::replica::{Engine, Frame, LogIndex};

/// The size of one read, and so of one message, unless a single frame is larger.
pub(crate) const READ_BYTES: usize = 256 << 10;
/// The journal's cache holds at least this much of its end.
const CACHED_BYTES: u64 = 1 << 20;

/// Runs `work` on a blocking thread, and passes its panic on.
pub(crate) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => result,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The runtime is shutting down, and drops this task next.
        Err(_) => std::future::pending().await,
    }
}

/// Reads the first of the frames in `from..until`. The result is empty if `from` is purged.
pub(crate) async fn read_frames(
    engine: &Engine,
    from: u64,
    until: u64,
) -> Result<Vec<Frame>, StorageError> {
    let from = LogIndex(from);
    let until = LogIndex(until);
    let mut frames = if engine.journal_bytes_from(from) < CACHED_BYTES {
        engine.read_frames(from, until, READ_BYTES)?
    } else {
        let engine = engine.clone();
        blocking(move || engine.read_frames(from, until, READ_BYTES)).await?
    };
    if frames
        .first()
        .is_some_and(|first| first.log_id().index != from)
    {
        frames.clear();
    }
    Ok(frames)
}
