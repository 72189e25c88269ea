//! Reconstructs the states in the older part of the journal by walking backwards.
//!
//! Walking forwards is impossible: whether a record is void depends on the state before it, and the
//! state before the journal's first frame is not stored. Walking backwards starts from a known
//! applied state. The record that produced that state carries its txn id and digest, and that
//! record's base is the previous state. All records in between were void.
//!
//! Two records that produce the same txn id and digest are identical, because the digest covers
//! page 0, which holds the batch's wall time. So if a record was proposed twice, it does not matter
//! which copy is chosen.
//!
//! The walk proceeds in steps, only as far back as a reader needs. It keeps only record headers in
//! memory.

use calamus_disk::error::StorageError;
use calamus_disk::ids::LogIndex;

use crate::journal::FrameKind;
use crate::limits::tuned;
use crate::store::record::{Record, RecordHeader};
use crate::store::{Mark, Store};

/// The number of frames in one step.
const STEP_FRAMES: usize = 2048;
/// How much of the journal is read at a time, in bytes.
const READ_BYTES: usize = 4 << 20;

/// Adds a mark one step before the `oldest` mark, in a journal that starts at `first`. Does nothing
/// if a concurrent purge removes those frames.
pub(super) fn add_earlier_mark(
    store: &Store,
    first: LogIndex,
    oldest: Mark,
) -> Result<(), StorageError> {
    let until = oldest.end.next_index();
    let step_frames = tuned("feed.survey_frames", STEP_FRAMES) as u64;
    let from = first.max(LogIndex(until.0.saturating_sub(step_frames)));
    let end = store.journal.end_before(from);
    let headers = match read_headers(store, from, until) {
        Ok(headers) => headers,
        Err(_) if store.journal.first_kept().next_index() > from => return Ok(()),
        Err(error) => return Err(error),
    };
    // A missing log end means that the frame was purged.
    let Some(end) = end else { return Ok(()) };
    let mut txn_id = oldest.txn_id;
    let mut digest = oldest.digest;
    for header in headers.iter().rev() {
        if (header.last_txn, header.digest) == (txn_id, digest) {
            txn_id = header.builds_on;
            digest = header.base_digest;
        }
    }
    store.marks.add(Mark {
        end,
        txn_id,
        digest,
    });
    Ok(())
}

fn read_headers(
    store: &Store,
    from: LogIndex,
    until: LogIndex,
) -> Result<Vec<RecordHeader>, StorageError> {
    let mut headers = Vec::new();
    let mut next = from;
    while next < until {
        let frames = store.read_frames(next, until, READ_BYTES)?;
        assert!(!frames.is_empty(), "applied frames are never truncated");
        for frame in frames {
            next = frame.log_id().index.next();
            if frame.kind() == FrameKind::Record {
                let header = Record::decode_header(frame.payload().bytes()).map_err(|error| {
                    let what = format!("frame {}: {error}", frame.log_id());
                    StorageError::corrupted(&store.directory, 0, what)
                })?;
                headers.push(header);
            }
        }
    }
    Ok(headers)
}
