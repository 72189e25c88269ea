//! A tail follows the end of the journal and returns each committed frame once, in order.
//!
//! It returns only frames that are applied and durable on this node, so neither truncation nor a
//! power cut can undo them. It reads through the journal's index, so new, recycled and truncated
//! segments do not affect it. After seeding, it continues in the new generation's journal, if that
//! journal has the next frame and the same history.
//!
//! A tail does not prevent purging; it reports an error if its next frame is gone. A caller that
//! must not miss a frame pins the journal and advances the pin as it reads ([`Engine::pin`]).

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use calamus_disk::error::StorageError;
use calamus_disk::ids::LogIndex;

use super::{Core, Engine};
use crate::journal::Frame;
use crate::journal::{Journal, WaitOutcome};
use crate::sync::atomic::{AtomicBool, Ordering};

/// Bytes of frames per read.
const READ_BYTES: usize = 1 << 20;

/// Follows the journal's end. See [`Engine::tail`].
pub struct JournalTail {
    core: Arc<Core>,
    next: LogIndex,
    /// The chain value after the last returned frame.
    chain: Option<u64>,
    ready: VecDeque<Frame>,
    closed: Arc<AtomicBool>,
}

/// Closes a [`JournalTail`] from any thread, even while it waits.
#[derive(Clone)]
pub struct TailCloser {
    core: Arc<Core>,
    closed: Arc<AtomicBool>,
}

/// The result of waiting for a frame. The enum is exhaustive because a wait has no other outcome.
#[derive(Clone, Debug)]
pub enum TailNext {
    /// The next frame.
    Frame(Frame),
    /// No frame was committed before the timeout.
    TimedOut,
    /// The tail or the engine is closed.
    Closed,
}

/// Why a [`JournalTail`] cannot continue.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TailError {
    /// The frame was purged before it was read.
    #[error(
        "frame {next} is no longer in the journal, which begins with frame {oldest}; begin again \
         from a copy of the data, and pin the journal before taking the copy"
    )]
    Purged {
        /// The frame that the tail needs.
        next: LogIndex,
        /// The oldest frame in the journal.
        oldest: LogIndex,
    },
    /// The node was seeded with a different history.
    #[error(
        "the node was seeded, and frame {next} does not follow what was read before; begin again \
         from a copy of the data"
    )]
    OtherHistory {
        /// The frame that the tail needs.
        next: LogIndex,
    },
    /// The journal failed, or cannot be read.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

impl Engine {
    /// Returns a reader of the committed frames, starting at `from`, that waits for new frames.
    /// [`crate::store::record`] describes their payload.
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let directory = tempfile::tempdir()?;
    /// # let database = calamus_engine::Database::open(directory.path())?;
    /// use calamus_engine::LogIndex;
    ///
    /// database.write(|txn| txn.create_tree("birds"))?;
    /// let mut tail = database.engine().tail(LogIndex(0));
    /// assert!(tail.next()?.is_some());
    /// // On another thread it waits for the next one, until it is closed.
    /// let closer = tail.closer();
    /// let reader = std::thread::spawn(move || {
    ///     while let Some(frame) = tail.next()? {
    ///         println!("{} bytes of changes", frame.payload().bytes().len());
    ///     }
    ///     Ok::<_, calamus_engine::TailError>(tail.position())
    /// });
    /// database.write(|txn| txn.put("birds", b"heron", b"grey"))?;
    /// closer.close();
    /// let position = reader.join().expect("no panic")?;
    /// // The tail may have been closed before it read the second frame.
    /// assert!(position == LogIndex(1) || position == LogIndex(2));
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn tail(&self, from: LogIndex) -> JournalTail {
        JournalTail {
            core: self.core.clone(),
            next: from,
            chain: None,
            ready: VecDeque::new(),
            closed: Arc::default(),
        }
    }
}

impl JournalTail {
    /// The index of the next frame.
    #[must_use]
    pub fn position(&self) -> LogIndex {
        self.next
    }

    /// Returns a handle that closes this tail from another thread.
    #[must_use]
    pub fn closer(&self) -> TailCloser {
        TailCloser {
            core: self.core.clone(),
            closed: self.closed.clone(),
        }
    }

    /// Waits for the next committed frame. Returns `None` if the tail is closed, or if the engine
    /// is closed and all frames have been read.
    ///
    /// # Errors
    /// If the frame was purged. If the journal has failed, once all its committed and durable
    /// frames have been read.
    #[expect(
        clippy::should_implement_trait,
        reason = "fallible; the error says where to resume"
    )]
    pub fn next(&mut self) -> Result<Option<Frame>, TailError> {
        match self.wait(None)? {
            TailNext::Frame(frame) => Ok(Some(frame)),
            TailNext::Closed => Ok(None),
            TailNext::TimedOut => unreachable!("there is no deadline"),
        }
    }

    /// Like [`Self::next`], with a timeout. A timeout of zero does not wait.
    ///
    /// # Errors
    /// Those of [`Self::next`].
    pub fn next_within(&mut self, timeout: Duration) -> Result<TailNext, TailError> {
        self.wait(Instant::now().checked_add(timeout))
    }

    fn wait(&mut self, deadline: Option<Instant>) -> Result<TailNext, TailError> {
        loop {
            if self.closed.load(Ordering::Acquire) {
                return Ok(TailNext::Closed);
            }
            if let Some(frame) = self.ready.pop_front() {
                self.next = frame.log_id().index.next();
                self.chain = Some(frame.chain());
                return Ok(TailNext::Frame(frame));
            }
            let journal = self.journal();
            match journal.wait_for(self.next, deadline, || self.closed.load(Ordering::Acquire)) {
                WaitOutcome::UpTo(end) => self.read(&journal, end)?,
                WaitOutcome::TimedOut => return Ok(TailNext::TimedOut),
                // The next iteration sees the closed flag or the new generation.
                WaitOutcome::Cancelled | WaitOutcome::Replaced => {}
                WaitOutcome::Ended(None) => return Ok(TailNext::Closed),
                WaitOutcome::Ended(Some(error)) => return Err(error.into()),
            }
        }
    }

    /// The journal of the current generation.
    fn journal(&self) -> Journal {
        let store = self.core.store();
        // Recovery and seeding apply frames without notifying the journal.
        let applied = store.head.lock().view.applied.log_id;
        if let Some(applied) = applied {
            store.journal.note_committed(applied.index);
        }
        store.journal.clone()
    }

    fn read(&mut self, journal: &Journal, end: LogIndex) -> Result<(), TailError> {
        let next = self.next;
        let first = journal.first_kept();
        if next < first.next_index() {
            return Err(TailError::Purged {
                next,
                oldest: first.next_index(),
            });
        }
        let frames = match journal.read(next, end.next(), READ_BYTES) {
            Ok(frames) => frames,
            Err(error) => {
                self.core.store().note_damage(&error);
                // A concurrent purge may have removed the frame.
                let oldest = journal.first_kept().next_index();
                return Err(if next < oldest {
                    TailError::Purged { next, oldest }
                } else {
                    error.into()
                });
            }
        };
        let follows = |chain: u64| frames.first().is_some_and(|frame| frame.follows(chain));
        if self.chain.is_some_and(|chain| !follows(chain)) {
            return Err(TailError::OtherHistory { next });
        }
        assert_eq!(
            frames.first().map(|frame| frame.log_id().index),
            Some(next),
            "a committed frame is readable"
        );
        self.ready.extend(frames);
        Ok(())
    }
}

impl TailCloser {
    /// Closes the tail, and wakes it if it is waiting.
    pub fn close(&self) {
        self.closed.store(true, Ordering::Release);
        self.core.store().journal.wake_tails();
    }
}
