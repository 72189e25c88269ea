//! The tip: a cache of the newest frames, decoded once for all watchers of this node.
//!
//! While there are watchers, one thread follows the journal and decodes each frame into a ring. A
//! hundred watchers cost one decoding and one wake-up each. The thread exits with the last watcher,
//! and the next watcher starts a new thread.
//!
//! If the journal fails or is unreadable, watchers receive the frames already read and then the
//! error, so that they move to another node. Heartbeats alone would look like an idle cluster. A
//! later watcher starts a new thread, which retries. If seeding moves the node past the thread's
//! position, the thread restarts at the applied position.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use calamus_engine::limits::tuned;
use calamus_engine::replica::feed::FrameChanges;
use calamus_engine::replica::{Engine, JournalTail, LogId, LogIndex, TailCloser, TailError};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tracing::{Span, debug, warn};

use crate::TIP_BYTES;
use crate::shared::SharedFrame;

/// The position of the tip.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TipPosition {
    /// All frames before this index are committed on this node.
    pub before: LogIndex,
    /// Set if no more frames will arrive.
    pub ended: Option<TipEnded>,
}

/// Why the tip has stopped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TipEnded {
    /// The node is shutting down.
    Closed,
    /// The journal has failed, or cannot be read.
    Failed(Arc<str>),
}

/// The result of looking up a frame in the ring.
pub enum RingLookup {
    /// The frame and its successors, in order.
    Frames(Vec<Arc<SharedFrame>>),
    /// The frame is older than the ring and must be read from the journal.
    Older,
    /// The frame has not arrived yet.
    Pending,
}

#[derive(Default)]
struct Ring {
    frames: VecDeque<Arc<SharedFrame>>,
    bytes: usize,
    /// The bytes pushed since [`Tip::turned`] was last notified.
    fresh_bytes: usize,
}

/// The newest frames of a node. Each watcher holds a reference.
pub struct Tip {
    ring: Mutex<Ring>,
    reached: watch::Sender<TipPosition>,
    /// Notified each time a third of the ring has been replaced.
    turned: Notify,
    /// Closes the thread's journal reader.
    closer: Mutex<TailCloser>,
}

impl Drop for Tip {
    fn drop(&mut self) {
        self.closer.lock().close();
    }
}

/// A weak reference through which watchers share the current tip.
#[derive(Clone, Default)]
pub struct SharedTip(Arc<Mutex<Weak<Tip>>>);

impl SharedTip {
    /// Returns the current tip, or starts a new one.
    ///
    /// # Errors
    /// If the thread cannot be started.
    pub fn hold(&self, engine: &Engine) -> std::io::Result<Arc<Tip>> {
        let mut current = self.0.lock();
        if let Some(tip) = current.upgrade()
            && !tip.has_failed()
        {
            return Ok(tip);
        }
        let next = first_unstable_index(engine);
        let tail = engine.tail(next);
        let (reached, _) = watch::channel(TipPosition {
            before: next,
            ended: None,
        });
        let tip = Arc::new(Tip {
            ring: Mutex::default(),
            reached,
            turned: Notify::new(),
            closer: Mutex::new(tail.closer()),
        });
        let engine = engine.clone();
        let weak = Arc::downgrade(&tip);
        let span = Span::current();
        std::thread::Builder::new()
            .name("watch-tip".to_owned())
            .spawn(move || span.in_scope(|| follow(&engine, tail, &weak)))?;
        *current = Arc::downgrade(&tip);
        Ok(tip)
    }
}

/// The first index that is not yet both applied and durable. Earlier frames can be read from the
/// journal immediately.
fn first_unstable_index(engine: &Engine) -> LogIndex {
    let index = |log_id: Option<LogId>| log_id.map(|log_id| log_id.index);
    let applied = index(engine.applied().log_id);
    let durable = index(engine.log_state().durable);
    let stable = applied.min(durable);
    stable.map_or(LogIndex(0), LogIndex::next)
}

fn follow(engine: &Engine, mut tail: JournalTail, tip: &Weak<Tip>) {
    loop {
        let next = tail.next();
        let Some(tip) = tip.upgrade() else { return };
        match next {
            Ok(Some(frame)) => match FrameChanges::decode(frame) {
                Ok(changes) => tip.push(changes),
                // An applied frame must decode, so this is a bug. Skipping the frame would lose
                // changes.
                Err(error) => {
                    return tip.fail(format!("a frame cannot be read as changes: {error}"));
                }
            },
            Ok(None) => return tip.end(TipEnded::Closed),
            Err(TailError::Storage(error)) => {
                return tip.fail(format!("the journal cannot be read any further: {error}"));
            }
            Err(error) => {
                debug!(%error, "watches continue after the seeded state");
                tail = engine.tail(first_unstable_index(engine));
                *tip.closer.lock() = tail.closer();
                tip.reset(tail.position());
            }
        }
    }
}

impl Tip {
    /// Subscribes to changes of the tip's position.
    pub fn reached(&self) -> watch::Receiver<TipPosition> {
        self.reached.subscribe()
    }

    /// Looks up the frames from `next` on: at least one, and more until they total `max_bytes`.
    pub fn lookup(&self, next: LogIndex, max_bytes: usize) -> RingLookup {
        let ring = self.ring.lock();
        let before = self.reached.borrow().before;
        let first = ring
            .frames
            .front()
            .map(|frame| frame.changes.frame().log_id().index);
        match first {
            Some(first) if first <= next => {
                let from = usize::try_from(next.0 - first.0)
                    .unwrap_or(usize::MAX)
                    .min(ring.frames.len());
                let mut bytes = 0;
                let mut found = Vec::new();
                for frame in ring.frames.range(from..) {
                    if bytes >= max_bytes {
                        break;
                    }
                    bytes += frame.bytes();
                    found.push(frame.clone());
                }
                if found.is_empty() {
                    RingLookup::Pending
                } else {
                    RingLookup::Frames(found)
                }
            }
            _ if before <= next => RingLookup::Pending,
            _ => RingLookup::Older,
        }
    }

    /// Waits for `length`, or less if frames arrive so fast that the caller would fall behind the
    /// ring.
    pub async fn pause(&self, length: Duration) {
        if !length.is_zero() {
            let _ = tokio::time::timeout(length, self.turned.notified()).await;
        }
    }

    fn has_failed(&self) -> bool {
        matches!(self.reached.borrow().ended, Some(TipEnded::Failed(_)))
    }

    /// Appends a frame and evicts the oldest frames beyond [`TIP_BYTES`].
    fn push(&self, changes: FrameChanges) {
        let next = changes.frame().log_id().index.next();
        let mut ring = self.ring.lock();
        ring.bytes += changes.frame().frame_bytes();
        ring.fresh_bytes += changes.frame().frame_bytes();
        let tip_bytes = tuned("watch.tip_bytes", TIP_BYTES);
        if ring.fresh_bytes > tip_bytes / 3 {
            ring.fresh_bytes = 0;
            self.turned.notify_waiters();
        }
        ring.frames.push_back(SharedFrame::new(changes));
        while ring.bytes > tip_bytes && ring.frames.len() > 1 {
            let evicted = ring.frames.pop_front().expect("the ring is not empty");
            ring.bytes -= evicted.bytes();
        }
        drop(ring);
        self.reached.send_modify(|reached| reached.before = next);
    }

    fn reset(&self, next: LogIndex) {
        *self.ring.lock() = Ring::default();
        self.reached.send_modify(|reached| reached.before = next);
    }

    fn fail(&self, why: String) {
        warn!("watches of this node end: {why}");
        self.end(TipEnded::Failed(why.into()));
    }

    fn end(&self, why: TipEnded) {
        self.reached
            .send_modify(|reached| reached.ended = Some(why));
    }
}

#[cfg(test)]
#[path = "tip_test.rs"]
mod tip_test;
