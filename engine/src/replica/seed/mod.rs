//! Seeding: copies a running database as a stream of pages and frames, in bounded memory.
//!
//! ```text
//! manifest, pages..., pages done(target), frames..., done
//! ```
//! On request, frames are also interleaved with the pages ([`SeedSource::frames_beside`]). A full
//! backup stores the same stream.
//!
//! This module is for replication and is not covered by the [stability
//! promise](crate#what-is-stable).
//!
//! # Copying a file that changes
//!
//! - The source pins its journal *before* it reads the last finished checkpoint `c`. Then it copies
//!   the pages up to the file's length at that moment. Each page has some version from `c` on.
//!   Pages beyond that length were allocated after `c`, so the frames hold their full images.
//! - A page that a running checkpoint has torn cannot be told from a rotten one. The source sends
//!   its version from memory instead, and raises the target below to that version's entry.
//! - After the last page, the source reads the newest checkpoint target. No copied page is newer
//!   than that target. It then sends the frames from `c` to the target.
//! - The receiver now has a mixture of page versions between `c` and the target, and every frame in
//!   between. A crash during a checkpoint leaves the same. So the receiver opens the copy as a new
//!   generation with the normal recovery, and verifies every page checksum and the digest.
//! - Only then does one slot write switch to the new generation. A crash leaves either generation
//!   current, and the next start removes the other.
//!
//! The pin has a size limit. If the receiver is too slow, the source fails instead of filling its
//! disk, and the receiver starts again. Interleaved frames let the pin advance.
//!
//! # Resuming from another node
//!
//! - Each chunk of pages carries the checkpoint target read *after* those pages. So the receiver
//!   always knows `c`, an upper bound `target` for its page versions, and its last frame with the
//!   chain value.
//! - Another source can resume under three conditions. Its journal continues from that frame and
//!   chain value, which proves a common history. It has `target` applied and durable, so its frames
//!   reach far enough. If pages are missing, its finished checkpoint is not before `c`, so its
//!   pages are not too old.
//! - The receiver again ends with page versions between `c` and the newest target of any source,
//!   and with all frames up to that target or beyond. Nothing is sent twice.
//! - With interleaved frames, the new source's journal need not reach back to `c`, only to the last
//!   frame received.
//! - A source that cannot resume returns [`SeedError::CannotResume`]. The receiver keeps its data
//!   for another source.
//!
//! If a verified generation has become too old, it can receive more frames
//! ([`VerifiedSeed::reopen`]). Verification may have replayed frames into its data file. That is
//! harmless, because recovery can be repeated.
//!
//! # Receivers never remove each other's files
//!
//! - An engine has one receiver at a time. The receiver holds a permit and passes it to its
//!   [`VerifiedSeed`]. Until that is switched in or dropped, a second receiver gets
//!   [`SeedError::Busy`]. This also holds if the task was cancelled while another thread still uses
//!   the receiver.
//! - A receiver builds in a new directory, numbered above the generation in `node.meta` and all
//!   generations on disk.
//! - A dropped receiver removes its generation, unless `node.meta` may already refer to it.

mod manifest;
mod receiver;
mod source;

#[cfg(test)]
mod bounds_test;
#[cfg(test)]
mod manifest_test;
#[cfg(test)]
mod resume_test;
#[cfg(test)]
mod seed_test;

use bytes::Bytes;

pub use manifest::SeedManifest;
pub(crate) use receiver::append_checked;
pub use receiver::{SeedProgress, SeedReceiver, VerifiedSeed};
pub use source::{SeedResume, SeedSource};

use calamus_disk::error::StorageError;
use calamus_disk::ids::{Digest, LogId, LogIndex, PageNumber, Timeline, TxnId};

use crate::engine::OpenError;
use crate::engine::recovery::replay::advance;
use crate::journal::Frame;
use crate::store::AppliedState;
use crate::store::record::Record;

/// One message of the stream.
#[derive(Clone, Debug)]
pub enum SeedChunk {
    /// An encoded [`SeedManifest`]. Sent once, as the first chunk.
    Manifest(Bytes),
    /// Consecutive pages of the data file. Zero pages are omitted.
    Pages {
        /// The first page.
        first: PageNumber,
        /// Whole pages.
        bytes: Bytes,
        /// The checkpoint target read after these pages. No page is newer.
        target: Option<LogId>,
    },
    /// The pages are complete; frames up to this target follow.
    PagesDone {
        /// The last entry that must be replayed.
        target: Option<LogId>,
        /// The txn id of the newest checkpoint target. The frames reach at least this far.
        target_txn: TxnId,
        /// How many pages were sent.
        pages_sent: u64,
    },
    /// The next frames in log order. An empty list is a keep-alive.
    Frames(Vec<Frame>),
    /// The end of the stream.
    Done {
        /// The last entry.
        last: Option<LogId>,
        /// The chain value after it.
        chain: u64,
    },
}

impl SeedChunk {
    /// The size of the pages or frames in this chunk.
    #[must_use]
    pub fn carried_bytes(&self) -> u64 {
        match self {
            Self::Pages { bytes, .. } => bytes.len() as u64,
            Self::Frames(frames) => frames.iter().map(|frame| frame.frame_bytes() as u64).sum(),
            Self::Manifest(_) | Self::PagesDone { .. } | Self::Done { .. } => 0,
        }
    }
}

/// Checks that frames form one log, and computes the state after them from their headers, without
/// reading pages.
///
/// Seeding, backups, restores and verification all check their frames with it.
pub(crate) struct StateTracker {
    pub(crate) state: AppliedState,
    pub(crate) timeline: Timeline,
}

impl StateTracker {
    pub(crate) fn next_index(&self) -> LogIndex {
        self.state.log_end().next_index()
    }

    /// Advances over `frame`. Returns its record, if it has one that is not void.
    pub(crate) fn accept(&mut self, frame: &Frame) -> Result<Option<Record>, String> {
        let follows = self.state.log_end().accept(frame);
        if !follows {
            return Err(format!(
                "frame {} does not follow {:?}",
                frame.log_id(),
                self.state.log_id
            ));
        }
        let record = advance(&mut self.state, frame)
            .map_err(|error| format!("frame {}: {error}", frame.log_id()))?;
        if let Some(record) = &record {
            self.timeline = record.header.timeline;
        }
        Ok(record)
    }
}

/// Why seeding failed. The receiver's old state is untouched.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum SeedError {
    /// The disk failed.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The stream is malformed or damaged.
    #[error("bad seed stream: {0}")]
    Stream(String),
    /// The stream belongs to another database.
    #[error(
        "the seed belongs to database {found}, but this node has {expected}; seed it from its own \
         cluster"
    )]
    OtherDatabase {
        /// This node's database id.
        expected: String,
        /// The stream's database id.
        found: String,
    },
    /// The receiver was too slow, and the source released its pin on the journal.
    #[error(
        "the unsent journal grew beyond {hold_bytes} bytes because the receiver was too slow; \
         start again"
    )]
    TooSlow {
        /// The size limit of the pin.
        hold_bytes: u64,
    },
    /// The source was itself seeded and has switched to another generation.
    #[error("the source was itself seeded during the transfer; start again")]
    Switched,
    /// This source cannot resume the interrupted stream.
    #[error("the stream cannot resume from this node: {0}; start again, or use another node")]
    CannotResume(String),
    /// Another receiver still exists.
    #[error("this node is already being seeded; retry when that has finished")]
    Busy,
    /// The new generation failed to open.
    #[error("the seeded state cannot be opened: {0}")]
    Open(Box<OpenError>),
    /// The received state differs from the source's.
    #[error("the seeded state has digest {found} and should have {expected}")]
    Digest {
        /// The source's digest.
        expected: Digest,
        /// The digest of the received pages.
        found: Digest,
    },
}

impl From<OpenError> for SeedError {
    fn from(error: OpenError) -> Self {
        Self::Open(Box::new(error))
    }
}
