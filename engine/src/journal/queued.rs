//! Writes groups through a [`WriteQueue`], so that the appending thread hands nothing over.
//!
//! [`Journal::advance`] starts a group, and a later call finishes it. Neither waits for the disk.
//! All that could wait stays with the writer task: a new segment, a truncation, a vote, and a
//! group that the queue does not take or does not complete.
//!
//! The bytes, their order and the crashes are those of the writer task: one group at a time, and
//! no callback before its sync.
//!
//! # No other job depends on the caller
//!
//! The caller may stop calling, or itself wait for a sync. So a started group belongs to the
//! journal, and any thread that drains finishes it first. A thread that finds `advance` at work
//! leaves a mark, and `advance` then wakes the writer task.

use std::sync::Arc;
use std::time::Instant;

use calamus_disk::WriteQueue;
use calamus_disk::error::StorageError;

use crate::journal::format::Frame;
use crate::journal::shared::{PoisonOnPanic, Shared};
use crate::journal::state::{Completions, Work, Written};
use crate::journal::writer::{GroupLayout, SegmentWriter};
use crate::journal::{Drainer, Journal};

/// A group that has left the journal's queue, and is not known to be durable.
pub(super) struct TakenGroup {
    frames: Vec<Frame>,
    /// Whether it starts a segment.
    fresh: bool,
    completions: Completions,
    began: Instant,
    /// `None` if it is left to the writer task.
    started: Option<(Arc<dyn WriteQueue>, Box<GroupLayout>)>,
}

// Each write moves a group several times.
const _: () = assert!(size_of::<TakenGroup>() <= 128);

/// Who continues after [`Journal::advance`].
#[derive(PartialEq)]
enum Next {
    Caller,
    WriterTask,
}

impl Journal {
    /// Finishes the group whose write has ended, and starts the next one. Call it after queuing
    /// frames, and whenever a write of `queue` ends. Callbacks may run on this thread.
    pub(crate) fn advance(&self, queue: &Arc<dyn WriteQueue>) {
        let shared = self.shared();
        if !shared.begin_drain() {
            return;
        }
        let guard = PoisonOnPanic(shared);
        let next = advance(shared, &mut shared.writer.lock(), queue);
        guard.disarm();

        let mut state = shared.state.lock();
        state.drainer = None;
        let is_wanted = std::mem::take(&mut state.drain_wanted);
        // The caller does not come back to a journal that was replaced.
        let is_left = state.replaced || state.closing;
        drop(state);
        if next == Next::WriterTask || is_wanted || is_left {
            self.dispatch(Drainer::Thread);
        }
    }
}

fn advance(shared: &Shared, writer: &mut SegmentWriter, queue: &Arc<dyn WriteQueue>) -> Next {
    if let Some(group) = &writer.taken {
        match &group.started {
            None => return Next::WriterTask,
            Some((queue, _)) if !queue.has_ended() => return Next::Caller,
            Some(_) => {}
        }
    }
    if let Some(mut group) = writer.taken.take() {
        let Some(outcome) = group.await_queue(shared, writer) else {
            writer.taken = Some(group);
            return Next::WriterTask;
        };
        group.end(shared, outcome);
    }
    start_next(shared, writer, queue)
}

fn start_next(shared: &Shared, writer: &mut SegmentWriter, queue: &Arc<dyn WriteQueue>) -> Next {
    let mut state = shared.state.lock();
    if !state.has_work() {
        return Next::Caller;
    }
    if !state.has_frames_next() || shared.acknowledges_before_sync() {
        return Next::WriterTask;
    }
    let taken = state.take(writer.offset, shared.options.max_group_bytes);
    drop(state);
    let Some((Work::Group { frames, fresh }, completions)) = taken else {
        unreachable!("the next job has frames");
    };

    let mut group = TakenGroup {
        frames,
        fresh,
        completions,
        began: Instant::now(),
        started: None,
    };
    let mut next = Next::WriterTask;
    if !fresh && let Some(layout) = writer.start_group(&**queue, &group.frames) {
        group.started = Some((queue.clone(), Box::new(layout)));
        next = Next::Caller;
    }
    writer.taken = Some(group);
    next
}

impl TakenGroup {
    /// Makes the group durable, and runs its callbacks. This may wait for the disk.
    pub(super) fn finish(mut self, shared: &Shared, writer: &mut SegmentWriter) {
        let outcome = self.await_queue(shared, writer).unwrap_or_else(|| {
            shared.state.lock().ensure_running()?;
            writer.write_group(shared, &self.frames, self.fresh)
        });
        self.end(shared, outcome);
    }

    /// Waits for the queue's write. Returns `None` if the group still has to be written.
    fn await_queue(
        &mut self,
        shared: &Shared,
        writer: &mut SegmentWriter,
    ) -> Option<Result<Written, StorageError>> {
        let (queue, layout) = self.started.take()?;
        let fail_points = shared.options.fail_points;
        match queue.finish() {
            Ok(true) => Some(Ok(writer.pass(*layout, &self.frames))),
            Ok(false) if fail_points.is_set("journal.short_write_accepted") => {
                Some(Ok(writer.pass(*layout, &self.frames)))
            }
            Ok(false) => None,
            Err(error) => Some(Err(error)),
        }
    }

    fn end(mut self, shared: &Shared, outcome: Result<Written, StorageError>) {
        match outcome.and_then(|written| shared.note_group(&self.frames, written, self.began)) {
            Ok(()) => self.completions.complete(Ok(())),
            Err(error) => shared.poison(&error, self.completions),
        }
    }
}
