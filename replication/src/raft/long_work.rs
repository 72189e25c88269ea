//! Applying frames that take long.
//!
//! Most frames are applied in microseconds, on the thread that runs the consensus. One that frees a tree, or changes thousands of
//! pages that come from a disk, takes up to seconds, and a node may have a single thread for all its tasks: heartbeats and
//! elections would wait. So such a frame is applied on a thread for such work. That costs more than most frames do, so it is
//! done for long ones only.

use std::panic::resume_unwind;

use calamus_engine::error::StorageError;
use calamus_engine::journal::frame::{Frame, FrameKind};
use calamus_engine::txn::record::Record;
use calamus_engine::{Applied, ApplyError, Engine};

/// What touches more pages than this takes a millisecond or more; a hundred times as much where they come from a disk.
pub(crate) const MANY_PAGES: u64 = 512;

/// Applies the next frame; the other tasks of this thread continue meanwhile.
pub(crate) async fn apply(engine: &Engine, frame: &Frame) -> Result<Applied, ApplyError> {
    if !is_long(frame) {
        return engine.apply(frame);
    }
    let (engine, frame) = (engine.clone(), frame.clone());
    match tokio::task::spawn_blocking(move || engine.apply(&frame)).await {
        Ok(applied) => applied,
        Err(error) if error.is_panic() => resume_unwind(error.into_panic()),
        Err(_) => Err(StorageError::Poisoned("the node is ending".to_owned()).into()),
    }
}

fn is_long(frame: &Frame) -> bool {
    frame.kind() == FrameKind::Record && Record::pages_touched(frame.payload().bytes()) > MANY_PAGES
}
