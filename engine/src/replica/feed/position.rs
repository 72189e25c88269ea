//! A reader's position in the change feed.

use calamus_disk::error::StorageError;
use calamus_disk::ids::{LogIndex, Timeline, TxnId};

use crate::engine::{Engine, TailError, TailNext};
use crate::journal::Frame;
use crate::store::Mark;
use crate::store::record::Record;

use super::changes::{Change, FrameChanges};
use super::survey;

/// A reader's position in the change feed. See [`Engine::feed_after`].
#[derive(Clone, Debug)]
pub struct FeedPosition {
    timeline: Timeline,
    /// The reader already has all transactions up to this one.
    after: TxnId,
    /// The next frame, and the state before it.
    at: Mark,
}

/// Why a reader cannot continue. A reader that lags too far gets [`FeedError::NotHeld`].
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FeedError {
    /// The next transaction has been purged from the journal.
    #[error(
        "the journal of this node starts after txn {oldest} and no longer holds the changes after \
         txn {after}; try another node, or start from a copy of the data"
    )]
    NotHeld {
        /// The reader's last transaction.
        after: TxnId,
        /// The oldest txn id after which a reader can resume.
        oldest: TxnId,
    },
    /// The frame does not follow the previous one, for example because the node was seeded with a
    /// different history.
    #[error("frame {next} does not follow the previous frame; start from a copy of the data")]
    OtherHistory {
        /// The expected frame.
        next: LogIndex,
    },
    /// The journal failed, or cannot be read.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

impl FeedPosition {
    /// The index of the next frame.
    #[must_use]
    pub fn next(&self) -> LogIndex {
        self.at.end.next_index()
    }

    /// The reader's last transaction, including the changes returned by [`Self::take`].
    #[must_use]
    pub fn through(&self) -> TxnId {
        self.after.max(self.at.txn_id)
    }

    /// The timeline being read.
    #[must_use]
    pub fn timeline(&self) -> Timeline {
        self.timeline
    }

    /// Advances over the next frame, and returns the changes that are new to the reader. A void
    /// record has none.
    ///
    /// # Errors
    /// [`FeedError::OtherHistory`] if the frame has the wrong index or does not continue the chain,
    /// or if it is a promotion that has lost the reader's last transaction. The position is then
    /// unchanged.
    pub fn take<'c>(&mut self, changes: &'c FrameChanges) -> Result<&'c [Change], FeedError> {
        let end_before = self.at.end;
        let follows = self.at.end.accept(changes.frame());
        if !follows {
            return Err(FeedError::OtherHistory {
                next: self.at.end.next_index(),
            });
        }
        let Some(header) = changes.header() else {
            return Ok(&[]);
        };
        // The same rule as `RecordHeader::builds_on`.
        if (header.builds_on, header.base_digest) != (self.at.txn_id, self.at.digest) {
            return Ok(&[]);
        }
        if Record::is_promotion(changes.frame().payload().bytes()) {
            let has_seen_lost_txn = (header.first_txn..header.last_txn).contains(&self.after);
            if has_seen_lost_txn {
                // Past this frame, all later records would look void.
                self.at.end = end_before;
                return Err(FeedError::OtherHistory {
                    next: changes.frame().log_id().index,
                });
            }
            self.timeline = header.timeline;
        }
        self.at.txn_id = header.last_txn;
        self.at.digest = header.digest;

        let all = changes.all();
        let first_new = all.partition_point(|change| change.txn <= self.after);
        Ok(&all[first_new..])
    }
}

impl Engine {
    /// Returns the position of a reader that has all transactions up to `after`. If this node has
    /// not reached `after` yet, the feed skips transactions until it does.
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let directory = tempfile::tempdir()?;
    /// # let database = calamus_engine::Database::open(directory.path())?;
    /// use calamus_engine::TxnId;
    /// use calamus_engine::replica::feed::{ChangeKind, FrameChanges};
    ///
    /// database.write(|txn| txn.create_tree("birds"))?;
    /// database.write(|txn| txn.put("birds", b"heron", b"grey"))?;
    /// let engine = database.engine();
    /// let mut position = engine.feed_after(TxnId(1))?;
    /// for frame in engine.committed_frames(&position, 1 << 20)? {
    ///     let frame = FrameChanges::decode(frame)?;
    ///     for change in position.take(&frame)? {
    ///         if let ChangeKind::Put { key, value } = &change.kind {
    ///             assert_eq!((&key[..], &value.to_bytes()[..]), (&b"heron"[..], &b"grey"[..]));
    ///         }
    ///     }
    /// }
    /// assert_eq!(position.through(), TxnId(2));
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// This call may block: the first call after a start can read the whole journal.
    ///
    /// # Errors
    /// [`FeedError::NotHeld`] if the next transaction has been purged. Also fails if the journal
    /// cannot be read.
    pub fn feed_after(&self, after: TxnId) -> Result<FeedPosition, FeedError> {
        let store = self.core.store();
        let timeline = self.timeline();
        loop {
            // The applied state is never before the start of the journal, so it always gives a
            // usable mark.
            let applied = Mark::of(&store.head.lock().view.applied);
            store.marks.add(applied);
            let first = store.journal.first_kept().next_index();
            let (before, oldest) = store.marks.around(after, first);
            if let Some(at) = before {
                return Ok(FeedPosition {
                    timeline,
                    after,
                    at,
                });
            }
            // A concurrent purge has passed that mark. The next iteration adds a newer one.
            let Some(oldest) = oldest else { continue };
            if oldest.end.next_index() == first {
                return Err(FeedError::NotHeld {
                    after,
                    oldest: oldest.txn_id,
                });
            }
            survey::add_earlier_mark(&store, first, oldest)?;
        }
    }

    /// Returns the oldest position that the journal still holds.
    ///
    /// # Errors
    /// If the journal cannot be read.
    pub fn feed_oldest(&self) -> Result<FeedPosition, FeedError> {
        let mut after = TxnId(0);
        loop {
            match self.feed_after(after) {
                // A concurrent purge can make the retry fail too.
                Err(FeedError::NotHeld { oldest, .. }) => after = oldest,
                done => return done,
            }
        }
    }

    /// Reads about `max_bytes` of frames from `position`, and at least one if any is available.
    /// Returns only frames that are committed, and applied and durable on this node. Does not wait
    /// for new frames.
    ///
    /// # Errors
    /// [`FeedError::NotHeld`] if the frames have been purged. Also fails if the journal cannot be
    /// read.
    pub fn committed_frames(
        &self,
        position: &FeedPosition,
        max_bytes: usize,
    ) -> Result<Vec<Frame>, FeedError> {
        let mut tail = self.tail(position.next());
        let mut frames = Vec::new();
        let mut bytes = 0;
        while bytes < max_bytes {
            match tail.next_within(std::time::Duration::ZERO) {
                Ok(TailNext::Frame(frame)) => {
                    bytes += frame.frame_bytes();
                    frames.push(frame);
                }
                Ok(TailNext::TimedOut | TailNext::Closed) => break,
                // Return the frames read so far. The next call reports the error.
                Err(_) if !frames.is_empty() => break,
                Err(TailError::Storage(error)) => return Err(error.into()),
                Err(TailError::Purged { .. }) => {
                    let oldest = self.feed_oldest()?.through();
                    return Err(FeedError::NotHeld {
                        after: position.through(),
                        oldest,
                    });
                }
                Err(TailError::OtherHistory { next }) => {
                    return Err(FeedError::OtherHistory { next });
                }
            }
        }
        Ok(frames)
    }
}
