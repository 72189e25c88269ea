//! The memory of a watcher's turn: the frames that it takes, and the messages that it makes of
//! them.

use std::sync::Arc;

use calamus_engine::replica::feed::FeedPosition;

use crate::shared::SharedFrame;

/// A frame is held as it is read, as messages, and encoded.
const FRAME_COPIES: usize = 3;
/// What a change takes beyond its bytes, decoded and as a message.
const CHANGE_BYTES: usize = 256;
/// The journal reads of lagging watchers that run at once. They are reserved only afterwards, so
/// they must be few.
pub const READS_AT_ONCE: usize = 2;

/// The memory of a turn with these frames, for a watcher at `cursor`.
pub fn memory_of(frames: &[Arc<SharedFrame>], cursor: &FeedPosition) -> usize {
    let mut cursor = cursor.clone();
    let mut bytes = 0;
    for frame in frames {
        let changes = cursor.take(&frame.changes).map_or(0, <[_]>::len);
        bytes += FRAME_COPIES * frame.bytes() + CHANGE_BYTES * changes;
    }
    bytes
}
