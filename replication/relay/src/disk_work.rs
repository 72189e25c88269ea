//! Work on the engine that may wait for the disk.

use calamus_engine::StorageError;
use calamus_engine::replica::{Engine, Frame, LogIndex};
use calamus_replication::disk_reads;
pub(crate) use calamus_replication::disk_reads::blocking;

/// The size of one read, and so of one message, unless a single frame is larger.
pub(crate) const READ_BYTES: usize = 256 << 10;

/// Reads the first of the frames in `from..until`. It fails if `from` is purged.
pub(crate) async fn read_frames(
    engine: &Engine,
    from: u64,
    until: u64,
) -> Result<Vec<Frame>, StorageError> {
    let from = LogIndex(from);
    let until = LogIndex(until);
    let read = move |engine: &Engine| engine.read_frames(from, until, READ_BYTES);
    disk_reads::read(engine, read).await
}
