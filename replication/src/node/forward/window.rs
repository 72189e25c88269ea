//! The limits of a `ForwardStream`, on which both ends agree.

use tonic::Status;
use tonic::metadata::MetadataValue;

/// A larger request takes a single call, and a larger response travels in parts of this size. Above
/// it, a call costs little beside the bytes.
pub(crate) const LARGE_BYTES: usize = 64 << 10;
/// A message takes no further write or answer once it has this size.
pub(crate) const MESSAGE_BYTES: usize = 256 << 10;
/// The most writes in a message. The leader starts them without a pause, on the thread that also
/// sends its heartbeats.
pub(crate) const MESSAGE_WRITES: usize = 256;

/// The most unanswered writes of a stream, and their most bytes. These two are part of the protocol:
/// a leader ends a stream that exceeds them.
pub(crate) const WINDOW_WRITES: usize = 4096;
pub(crate) const WINDOW_BYTES: usize = 8 << 20;

/// In the status that ends a stream: the leader has answered each write that it has started.
const REST_NOT_RUN_METADATA: &str = "calamus-rest-not-run";

/// Counts the unanswered writes of a stream. A write enters the follower's window before the
/// leader's, and leaves it later. So the leader's is never the fuller one.
#[derive(Default)]
pub(crate) struct Window {
    writes: usize,
    bytes: usize,
}

impl Window {
    /// Counts a write of `bytes`, if it fits.
    pub fn try_enter(&mut self, bytes: usize) -> bool {
        if self.writes == WINDOW_WRITES || self.bytes + bytes > WINDOW_BYTES {
            return false;
        }
        self.writes += 1;
        self.bytes += bytes;
        true
    }

    pub fn leave(&mut self, bytes: usize) {
        self.writes -= 1;
        self.bytes -= bytes;
        assert!(
            self.writes > 0 || self.bytes == 0,
            "a write leaves with the bytes with which it has entered"
        );
    }

    pub fn writes(&self) -> usize {
        self.writes
    }
}

/// Adds the promise that no unanswered write of the stream has run, or ever will.
pub(crate) fn with_rest_not_run(mut status: Status) -> Status {
    let mark = MetadataValue::from_static("1");
    status.metadata_mut().insert(REST_NOT_RUN_METADATA, mark);
    status
}

pub(super) fn says_rest_not_run(status: &Status) -> bool {
    status.metadata().contains_key(REST_NOT_RUN_METADATA)
}
