//! The frames that the journal keeps in memory.

use std::collections::VecDeque;

use calamus_disk::ids::LogIndex;

use crate::journal::format::Frame;

/// The newest frames, for replication, for applying, and for reading frames that are not yet
/// written.
///
/// Cached frames are consecutive and end with the last appended frame. Only durable frames are
/// evicted.
#[derive(Default)]
pub(super) struct Cache {
    frames: VecDeque<Frame>,
    bytes: usize,
    bound_bytes: usize,
}

impl Cache {
    pub fn new(bound_bytes: usize) -> Self {
        Self {
            frames: VecDeque::new(),
            bytes: 0,
            bound_bytes,
        }
    }

    pub fn first_index(&self) -> Option<LogIndex> {
        self.frames.front().map(|frame| frame.log_id().index)
    }

    pub fn push(&mut self, frame: Frame) {
        debug_assert!(
            self.frames
                .back()
                .is_none_or(|last| last.log_id().index.next() == frame.log_id().index),
            "cached frames are consecutive"
        );
        self.bytes += frame.frame_bytes();
        self.frames.push_back(frame);
    }

    pub fn get(&self, index: LogIndex) -> Option<&Frame> {
        let slot = index.0.checked_sub(self.first_index()?.0)?;
        self.frames.get(usize::try_from(slot).ok()?)
    }

    pub fn truncate_from(&mut self, first_gone: LogIndex) {
        while let Some(frame) = self
            .frames
            .pop_back_if(|frame| frame.log_id().index >= first_gone)
        {
            self.bytes -= frame.frame_bytes();
        }
    }

    pub fn drop_below(&mut self, first_kept: LogIndex) {
        while let Some(frame) = self
            .frames
            .pop_front_if(|frame| frame.log_id().index < first_kept)
        {
            self.bytes -= frame.frame_bytes();
        }
    }

    /// Evicts the oldest frames up to `durable` until the cache fits its bound.
    pub fn evict(&mut self, durable: Option<LogIndex>) {
        self.evict_to(self.bound_bytes, durable);
    }

    /// Like [`Self::evict`], with another bound.
    pub fn evict_to(&mut self, bound_bytes: usize, durable: Option<LogIndex>) {
        while self.bytes > bound_bytes {
            let Some(frame) = self
                .frames
                .pop_front_if(|frame| Some(frame.log_id().index) <= durable)
            else {
                return;
            };
            self.bytes -= frame.frame_bytes();
        }
    }
}

#[cfg(test)]
#[path = "cache_test.rs"]
mod cache_test;
