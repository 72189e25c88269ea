//! Verifies the frames that a follower receives.

use calamus_disk::ids::{LogId, LogIndex};
use calamus_engine::journal::Frame;
use calamus_engine::replica::Engine;
use calamus_proto::raft::v1 as wire;
use tonic::Status;

use crate::types;

/// The next index. `index` comes from a peer, so it may overflow.
fn after(index: LogIndex) -> Result<LogIndex, Status> {
    let next = index.0.checked_add(1).map(LogIndex);
    next.ok_or_else(|| Status::data_loss(format!("no entry can follow index {index}")))
}

/// Verifies the frames of one append stream.
///
/// Each frame must match its checksums and continue the previous index and chain value. It must
/// also equal any local frame with the same log id. Raft guarantees that, so a mismatch is logged
/// as an error and the request is rejected.
///
/// Requests are pipelined, so the journal may not have the previous request yet. The check
/// therefore tracks the position of the stream itself.
pub struct ChainCheck {
    engine: Engine,
    at: Option<(LogId, u64)>,
}

impl ChainCheck {
    /// Creates the check for a new stream.
    #[must_use]
    pub fn new(engine: Engine) -> Self {
        Self { engine, at: None }
    }

    /// Decodes and verifies the frames of one request.
    ///
    /// # Errors
    /// `DATA_LOSS` for a malformed or out-of-sequence frame. `FAILED_PRECONDITION` for a frame that
    /// differs from the local frame with the same log id.
    pub fn take(
        &mut self,
        previous: Option<LogId>,
        previous_chain: Option<u64>,
        frames: Vec<wire::RawFrame>,
    ) -> Result<Vec<Frame>, Status> {
        let mut chain = self.chain_of(previous, previous_chain)?;
        let mut next = match previous {
            Some(log_id) => after(log_id.index)?,
            None => LogIndex(0),
        };
        let mut term = previous.map(|log_id| log_id.term);
        let mut checked = Vec::with_capacity(frames.len());
        for raw in frames {
            let frame = types::frame_from_wire(raw).map_err(|error| {
                Status::data_loss(format!("frame {next} as it arrived: {error}"))
            })?;
            let log_id = frame.log_id();
            if log_id.index != next || term.is_some_and(|term| log_id.term < term) {
                return Err(Status::data_loss(format!(
                    "frame {log_id} where index {next} must follow {previous:?}"
                )));
            }
            if let Some(before) = chain
                && !frame.follows(before)
            {
                return Err(Status::data_loss(format!(
                    "frame {log_id} does not follow the chain value {before:016x}"
                )));
            }
            self.compare(log_id, frame.chain())?;
            chain = Some(frame.chain());
            term = Some(log_id.term);
            next = after(next)?;
            checked.push(frame);
        }
        self.at = match checked.last() {
            Some(last) => Some((last.log_id(), last.chain())),
            None => previous.zip(chain),
        };
        Ok(checked)
    }

    /// The chain value of `previous`, taken from this stream, the journal or the sender, in that
    /// order.
    fn chain_of(&self, previous: Option<LogId>, said: Option<u64>) -> Result<Option<u64>, Status> {
        let Some(log_id) = previous else {
            return Ok(Some(calamus_engine::journal::CHAIN_START));
        };
        if let Some((at, chain)) = self.at
            && at == log_id
        {
            return Ok(Some(chain));
        }
        if let Some(said) = said {
            self.compare(log_id, said)?;
        }
        Ok(self.own_chain(log_id).or(said))
    }

    fn own_chain(&self, log_id: LogId) -> Option<u64> {
        let same = || self.engine.log_id(log_id.index) == Some(log_id);
        // Check before and after, because a concurrent truncation could replace the frame.
        if !same() {
            return None;
        }
        let chain = self.engine.chain_at(log_id.index)?;
        if !same() {
            return None;
        }
        Some(chain)
    }

    fn compare(&self, log_id: LogId, chain: u64) -> Result<(), Status> {
        match self.own_chain(log_id) {
            Some(own) if own != chain => {
                tracing::error!(
                    %log_id,
                    own,
                    theirs = chain,
                    "two replicas differ in a frame of the same log id"
                );
                Err(Status::failed_precondition(format!(
                    "frame {log_id} has chain value {chain:016x} at the sender and {own:016x} \
                     here: the histories differ"
                )))
            }
            _ => Ok(()),
        }
    }
}
