//! Reads all keys of a revision, a part at a time.

use std::ops::ControlFlow;

use bytes::Bytes;
use calamus_engine::{BatchError, ReadError};
use calamus_replication::layer::LayerError;
use tonic::Status;

use crate::error::status_of;
use crate::front::{Etcd, Snapshot};
use crate::span::Span;
use crate::store::{Budget, Record, memory_of};

/// A page ends once it takes this much memory, together with its encoded copy.
pub(super) const PAGE_BYTES: usize = 2 << 20;

/// A read that holds no snapshot between its pages, and so fails if its revision is compacted
/// meanwhile.
pub(super) struct Pages {
    /// `None` after the last page.
    rest: Option<Span>,
    revision: i64,
    /// How many keys may still be returned.
    left: i64,
    /// A snapshot to use for as long as the engine keeps it.
    held: Option<Snapshot>,
}

impl Pages {
    pub fn new(span: Span, revision: i64, limit: i64) -> Pages {
        Pages {
            rest: Some(span),
            revision,
            left: limit,
            held: None,
        }
    }

    /// All keys, for a reader that waits for no client. A compaction does not disturb it.
    pub fn all(snapshot: Snapshot, revision: i64) -> Pages {
        Pages {
            held: Some(snapshot),
            ..Pages::new(Span::ALL, revision, i64::MAX)
        }
    }

    pub fn is_done(&self) -> bool {
        self.rest.is_none()
    }

    /// Blocks. Only the page of an empty range is empty.
    pub fn next(&mut self, etcd: &Etcd) -> Result<Vec<(Bytes, Record)>, Status> {
        let Some(span) = self.rest.take() else {
            return Ok(Vec::new());
        };
        if let Some(held) = self.held.take() {
            match self.read(&held, &span) {
                Err(LayerError::Storage(BatchError::Read(ReadError::Expired))) => {}
                page => {
                    self.held = Some(held);
                    return page.map_err(status_of);
                }
            }
        }
        self.read(&etcd.applied()?, &span).map_err(status_of)
    }

    fn read(
        &mut self,
        snapshot: &Snapshot,
        span: &Span,
    ) -> Result<Vec<(Bytes, Record)>, LayerError> {
        snapshot.state.check_revision(self.revision)?;
        let mut page = Vec::new();
        let mut bytes = 0;
        snapshot
            .view(&Budget::unlimited())
            .scan(span, self.revision, |key, record| {
                if page.len() as i64 == self.left {
                    return Ok(ControlFlow::Break(()));
                }
                if bytes >= PAGE_BYTES {
                    self.rest = Some(Span {
                        start: key,
                        end: span.end.clone(),
                    });
                    return Ok(ControlFlow::Break(()));
                }
                bytes += memory_of(1, key.len() + record.bytes());
                page.push((key, record));
                Ok(ControlFlow::Continue(()))
            })?;
        self.left -= page.len() as i64;
        Ok(page)
    }
}
