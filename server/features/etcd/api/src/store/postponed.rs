//! The large ranges of a write. The leader *postpones* them, and the node that has taken the call
//! reads them after the commit. So no other writer waits for them.
//!
//! # Why the response is the same
//!
//! - No write depends on a range. The compares choose the branches, and they run on the leader.
//! - Each change has a position, also within its revision and in a deferred delete. A range sees exactly
//!   the changes before the next free position, which the leader notes.
//! - The node reads a linearizable snapshot once the revision is visible, and undoes all changes from
//!   that position on. If a compaction may have removed one of them, the read fails.

use calamus_proto::etcd::etcdserverpb::response_op::Response;
use calamus_proto::etcd::etcdserverpb::{RangeRequest, RangeResponse, ResponseOp};
use calamus_replication::layer::LayerError;
use prost::Message;

use super::{Position, State, Tally, Trees, View};
use crate::error::Refusal;

/// A range that the leader has left out of its response. Nodes exchange it, so its numbers are fixed.
#[derive(Message)]
pub(crate) struct Postponed {
    /// How many single operations have run before its own, which is a range or a delete.
    #[prost(uint32, tag = "1")]
    pub place: u32,
    #[prost(message, required, tag = "2")]
    pub range: RangeRequest,
    /// With `sub`, the position of the first change after the range.
    #[prost(int64, tag = "3")]
    pub revision: i64,
    #[prost(uint32, tag = "4")]
    pub sub: u32,
}

impl<T: Trees> View<'_, T> {
    /// Adds the postponed ranges to the leader's response. They may take `bytes_left` bytes.
    pub fn complete(
        &self,
        response: &mut ResponseOp,
        all: &[Postponed],
        state: &State,
        mut bytes_left: usize,
        tally: &mut Tally,
    ) -> Result<(), LayerError> {
        let mut singles = singles_of(response);
        for postponed in all {
            let Postponed { revision, sub, .. } = *postponed;
            if revision < state.oldest() {
                return Err(Refusal::COMPACTED.into());
            }
            state.check_revision(postponed.range.revision)?;
            let view = self.before(Position { revision, sub });
            let found = view.metered_range(&postponed.range, revision, &mut bytes_left, tally)?;
            match singles.get_mut(postponed.place as usize) {
                Some(Response::ResponseRange(range)) => {
                    let header = range.header;
                    *range = RangeResponse { header, ..found };
                }
                Some(Response::ResponseDeleteRange(delete)) => delete.prev_kvs = found.kvs,
                _ => return Err(LayerError::refused("the leader's response lacks a range")),
            }
        }
        Ok(())
    }
}

/// The responses of the single operations, in the order in which they ran.
fn singles_of(response: &mut ResponseOp) -> Vec<&mut Response> {
    match &mut response.response {
        Some(Response::ResponseTxn(txn)) => txn.responses.iter_mut().flat_map(singles_of).collect(),
        single => single.iter_mut().collect(),
    }
}
