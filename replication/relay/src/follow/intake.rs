//! Checks, stores and applies the frames that a replica receives.
//!
//! A committed frame never changes, so a replica applies it before it is durable, and syncs twice a
//! second. After a crash it gets the rest again. A stand-by may hold the last copy, so it begins
//! each write at once.
//!
//! A delayed replica compares a record's time with the cluster's clock from the last beacon. Its
//! own wall clock plays no part.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use boot_time::Instant;
use calamus_engine::StorageError;
use calamus_engine::replica::{ApplyError, Frame, FrameKind, Record, RecordHeader};
use calamus_proto::v1::hold_request::Action;
use calamus_replication::raft::apply_frame;

use super::Follower;
use crate::disk_work::{blocking, read_frames};
use crate::history::{end_of, entries};

/// After this many bytes of frames, the replica waits for its journal and its checkpoints.
const BACKLOG_BYTES: usize = 4 << 20;

/// Why a replica cannot take the next frame.
#[derive(Debug)]
pub(super) enum Trouble {
    /// Another parent may do better.
    Parent(String),
    /// Space, an upgrade or another source is needed. The replica keeps serving what it has.
    Waiting(String),
    /// The copy differs from the cluster's, and must be replaced.
    Damage(String),
    /// Only a restart can tell what the disk holds.
    Disk(StorageError),
}

impl From<StorageError> for Trouble {
    fn from(error: StorageError) -> Trouble {
        if error.damage().is_some() {
            return Trouble::Damage(error.to_string());
        }
        Trouble::Disk(error)
    }
}

impl From<ApplyError> for Trouble {
    fn from(error: ApplyError) -> Trouble {
        match error {
            ApplyError::Storage(error) => error.into(),
            ApplyError::NewerFormat { .. } => Trouble::Waiting(error.to_string()),
            _ => Trouble::Damage(error.to_string()),
        }
    }
}

pub(super) struct Intake {
    follower: Arc<Follower>,
    /// The next frames to apply, as far as they are read.
    ready: VecDeque<Frame>,
    /// The cluster's clock in microseconds since 1970, and when that was heard.
    pub cluster_time: Option<(u64, Instant)>,
    backlog_bytes: usize,
    has_unwritten: bool,
}

impl Intake {
    pub fn new(follower: Arc<Follower>) -> Intake {
        Intake {
            follower,
            ready: VecDeque::new(),
            cluster_time: None,
            backlog_bytes: 0,
            has_unwritten: false,
        }
    }

    /// Stores frames that continue the log, and applies those that are due.
    pub async fn take(&mut self, frames: Vec<Frame>) -> Result<(), Trouble> {
        let engine = &self.follower.engine;
        let mut end = end_of(engine);
        for frame in &frames {
            if !end.accept(frame) {
                return Err(Trouble::Parent(format!(
                    "its frame {} does not continue this replica's log",
                    frame.log_id()
                )));
            }
        }
        let bytes: usize = frames.iter().map(Frame::frame_bytes).sum();
        if !engine.has_space_for(bytes as u64) {
            return Err(Trouble::Waiting(
                "its disk is full; free some space".to_owned(),
            ));
        }
        self.follower.progress.lock().received_bytes += bytes as u64;
        engine.append_lazily(frames)?;
        self.has_unwritten = true;
        if self.follower.is_standby() {
            self.flush();
        }
        self.apply_due().await?;
        self.limit_backlog(bytes).await
    }

    pub fn flush(&mut self) {
        if std::mem::take(&mut self.has_unwritten) {
            self.follower.engine.flush_journal();
        }
    }

    async fn limit_backlog(&mut self, bytes: usize) -> Result<(), Trouble> {
        self.backlog_bytes += bytes;
        if self.backlog_bytes < BACKLOG_BYTES {
            return Ok(());
        }
        self.backlog_bytes = 0;
        let engine = self.follower.engine.clone();
        blocking(move || {
            // A reader that holds the memory for too long expires as further frames are applied.
            let _ = engine.wait_for_memory();
            Ok(engine.sync_journal()?)
        })
        .await
    }

    /// Must follow each change of the log that is not an append.
    pub fn start_over(&mut self) {
        self.ready.clear();
        self.follower
            .applied
            .send_replace(self.follower.engine.applied().log_id);
    }

    pub async fn apply_due(&mut self) -> Result<(), Trouble> {
        let (delay, paused_at, was_current) = {
            let memory = self.follower.memory.borrow();
            (
                Duration::from_secs(memory.delay_seconds),
                memory.paused_at,
                memory.was_current,
            )
        };
        if let Some(entries) = paused_at {
            return self
                .apply_while(|frame| frame.log_id().index.0 < entries)
                .await;
        }
        if delay.is_zero() || !was_current {
            return self.apply_all().await;
        }
        let Some((micros, heard_at)) = self.cluster_time else {
            return Ok(());
        };
        let due = (Duration::from_micros(micros) + heard_at.elapsed()).saturating_sub(delay);
        self.apply_records(|record| Duration::from_micros(record.wall_time_micros) <= due)
            .await
    }

    /// Applies all stored frames, whatever the delay.
    pub async fn apply_all(&mut self) -> Result<(), Trouble> {
        self.apply_while(|_| true).await
    }

    /// Applies frames up to the first record that is not due.
    async fn apply_records(
        &mut self,
        is_due: impl Fn(&RecordHeader) -> bool,
    ) -> Result<(), Trouble> {
        self.apply_while(|frame| {
            if frame.kind() != FrameKind::Record {
                return true;
            }
            // Applying explains a record that cannot be read, and changes nothing.
            let header = Record::decode_header(frame.payload().bytes()).ok();
            header.is_none_or(|header| is_due(&header))
        })
        .await
    }

    async fn apply_while(&mut self, is_due: impl Fn(&Frame) -> bool) -> Result<(), Trouble> {
        let stored = entries(self.follower.engine.log_state().last);
        while self.applied_entries() < stored {
            let engine = &self.follower.engine;
            if self.ready.is_empty() {
                self.ready = read_frames(engine, self.applied_entries(), stored)
                    .await?
                    .into();
            }
            let frame = self
                .ready
                .front()
                .expect("a frame that is not applied is not purged");
            if !is_due(frame) {
                break;
            }
            debug_assert_eq!(
                frame.log_id().index.0,
                entries(engine.applied().log_id),
                "the intake starts over after each copy and each cut of the log"
            );
            apply_frame(engine, frame).await?;
            self.follower.applied.send_replace(Some(frame.log_id()));
            let bytes = frame.frame_bytes();
            self.ready.pop_front();
            self.limit_backlog(bytes).await?;
            tokio::task::consume_budget().await;
        }
        Ok(())
    }

    fn applied_entries(&self) -> u64 {
        entries(*self.follower.applied.borrow())
    }

    /// Fails for a moment that the replica has passed, or that is still to come.
    pub fn check_hold(&self, action: Action) -> Result<(), String> {
        let applied = self.follower.engine.applied();
        let has_passed = match action {
            Action::Paused(_) => false,
            Action::AdvanceToTxn(txn_id) => txn_id < applied.txn_id.0,
            Action::AdvanceToMicros(micros) => micros < applied.wall_time_micros,
            _ => return Err("this version does not know that action".to_owned()),
        };
        if let Action::AdvanceToMicros(wanted) = action
            && let Some((micros, heard_at)) = self.cluster_time
            && Duration::from_micros(wanted)
                > Duration::from_micros(micros) + heard_at.elapsed() + Duration::from_secs(1)
        {
            return Err("that time is in the future, and this replica could not go back from it; check the date and the time zone".to_owned());
        }
        if has_passed {
            return Err(format!(
                "this replica has applied txn {}, which is later, and cannot go back; `calamus restore` reaches earlier moments",
                applied.txn_id
            ));
        }
        Ok(())
    }

    pub async fn hold(&mut self, action: Action) -> Result<(), Trouble> {
        match action {
            Action::AdvanceToTxn(txn_id) => {
                self.apply_records(|record| record.last_txn.0 <= txn_id)
                    .await?
            }
            Action::AdvanceToMicros(micros) => {
                self.apply_records(|record| record.wall_time_micros <= micros)
                    .await?
            }
            _ => {}
        }
        let stays = action != Action::Paused(false);
        let paused_at = stays.then(|| self.applied_entries());
        Ok(self
            .follower
            .remember(|memory| memory.paused_at = paused_at)
            .await?)
    }
}
