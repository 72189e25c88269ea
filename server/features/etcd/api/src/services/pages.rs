//! Reads all keys of a revision, or the changes since, a part at a time.

use std::ops::ControlFlow;

use bytes::Bytes;
use calamus_engine::limits::tuned;
use calamus_engine::{BatchError, ReadError};
use calamus_proto::etcd::importpb::Version;
use calamus_replication::layer::LayerError;
use tonic::Status;

use crate::error::{Refusal, status_of};
use crate::front::{Etcd, Snapshot};
use crate::span::Span;
use crate::store::{Budget, Change, Found, Pairs, Plan, Position, Record, memory_of};

/// About the memory of a page, together with its encoded copy.
pub(super) const PAGE_BYTES: usize = 2 << 20;

/// A read that holds no snapshot between its pages, and so fails if its revision is compacted
/// meanwhile.
pub(super) struct Pages {
    /// `None` after the last page.
    rest: Option<Span>,
    revision: i64,
    /// The most keys to return.
    limit: i64,
    /// The keys of the pages so far.
    returned: i64,
    /// The keys after the limit, which the last page counts.
    beyond_limit: i64,
    /// The number of keys in the span, if the caller knows it.
    known_count: Option<i64>,
    /// The keys of the previous page. The next will have about as many.
    previous_keys: Option<usize>,
    /// A snapshot to use for as long as the engine keeps it.
    held: Option<Snapshot>,
}

impl Pages {
    pub fn new(span: Span, revision: i64, limit: i64) -> Pages {
        Pages {
            rest: Some(span),
            revision,
            limit,
            returned: 0,
            beyond_limit: 0,
            known_count: None,
            previous_keys: None,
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

    /// Spares the last page its count, if the span is known to have so many keys.
    pub fn with_count(self, known_count: Option<i64>) -> Pages {
        Pages {
            known_count,
            ..self
        }
    }

    pub fn is_done(&self) -> bool {
        self.rest.is_none()
    }

    /// The number of keys in the span, once the last page is read.
    pub fn count(&self) -> i64 {
        self.returned + self.beyond_limit
    }

    /// Whether a limit above 0 has left keys out, once the last page is read.
    pub fn has_more(&self) -> bool {
        self.limit > 0 && self.beyond_limit > 0
    }

    /// Blocks. Only the page of an empty range is empty.
    pub fn next(&mut self, etcd: &Etcd) -> Result<Vec<(Bytes, Record)>, Status> {
        let mut page = Vec::new();
        self.next_into(etcd, true, &mut page)?;
        Ok(page)
    }

    /// Like [`Self::next`], but adds the keys to an empty `page`.
    pub fn next_into(
        &mut self,
        etcd: &Etcd,
        with_values: bool,
        page: &mut impl Pairs,
    ) -> Result<(), Status> {
        let Some(span) = self.rest.take() else {
            return Ok(());
        };
        let mut held = self.held.take();
        let read = read_page(etcd, &mut held, |snapshot| {
            page.discard();
            self.read(snapshot, &span, with_values, page)
        });
        self.held = held;
        read
    }

    /// Changes `self` only if it succeeds.
    fn read(
        &mut self,
        snapshot: &Snapshot,
        span: &Span,
        with_values: bool,
        page: &mut impl Pairs,
    ) -> Result<(), LayerError> {
        snapshot.state.check_revision(self.revision)?;
        let budget = Budget::unlimited();
        let view = snapshot.view(&budget);
        let left = usize::try_from(self.limit - self.returned).unwrap_or(usize::MAX);
        let mut plan = Plan::new(with_values);
        if let Some(keys) = self.previous_keys {
            plan = plan.expecting(keys.min(left) + 1);
            plan.bypasses_cache = true;
        } else if left < plan.expected_keys {
            plan = plan.expecting(left + 1);
        }

        let mut keys = 0;
        let mut bytes = 0;
        let mut rest = None;
        view.visit(span, self.revision, plan, &mut |found| {
            let value_bytes = if with_values { found.value_bytes() } else { 0 };
            bytes += memory_of(1, found.key().len() + value_bytes);
            let is_full = bytes > tuned("etcd.page_bytes", PAGE_BYTES) && keys > 0;
            if keys == left || is_full {
                rest = Some(Span {
                    start: Bytes::copy_from_slice(found.key()),
                    end: span.end.clone(),
                });
                return Ok(ControlFlow::Break(()));
            }
            page.add(found, with_values)?;
            keys += 1;
            Ok(ControlFlow::Continue(()))
        })?;

        if let Some(beyond_limit) = rest.take_if(|_| keys == left) {
            self.beyond_limit = match self.known_count {
                Some(count) => count - self.limit,
                None => view.count(&beyond_limit, self.revision)?,
            };
        }
        self.rest = rest;
        self.returned += keys as i64;
        self.previous_keys = Some(keys);
        Ok(())
    }
}

impl Pairs for Vec<(Bytes, Record)> {
    fn add(&mut self, found: &mut Found<'_>, _: bool) -> Result<(), LayerError> {
        self.push((Bytes::copy_from_slice(found.key()), found.record()?));
        Ok(())
    }

    fn discard(&mut self) {
        *self = Vec::new();
    }
}

/// Reads the history in pages. Once the engine has ended its snapshot, it fails if a compaction
/// overtakes it.
pub(super) struct Changes {
    /// `None` after the last page.
    next: Option<Position>,
    last_revision: i64,
    held: Option<Snapshot>,
}

impl Changes {
    /// The changes from the revision of `pages` to `last_revision`, with both.
    pub fn after(pages: Pages, last_revision: i64) -> Changes {
        Changes {
            next: Some(Position::start_of(pages.revision)),
            last_revision,
            held: pages.held,
        }
    }

    pub fn is_done(&self) -> bool {
        self.next.is_none()
    }

    /// Blocks.
    pub fn next(&mut self, etcd: &Etcd) -> Result<Vec<Version>, Status> {
        let Some(from) = self.next.take() else {
            return Ok(Vec::new());
        };
        let mut held = self.held.take();
        let page = read_page(etcd, &mut held, |snapshot| self.read(snapshot, from));
        self.held = held;
        page
    }

    fn read(&mut self, snapshot: &Snapshot, from: Position) -> Result<Vec<Version>, LayerError> {
        let budget = Budget::unlimited();
        let view = snapshot.view(&budget);
        if snapshot.state.importing.is_some() {
            return Err(Refusal::IMPORTING.into());
        }
        if !view.has_changes_from(&snapshot.state, from)? {
            return Err(Refusal::COMPACTED.into());
        }
        let mut page = Vec::new();
        let mut bytes = 0;
        let collect = |change: Change| {
            if change.at.revision > self.last_revision {
                return Ok(ControlFlow::Break(()));
            }
            if bytes >= PAGE_BYTES {
                self.next = Some(change.at);
                return Ok(ControlFlow::Break(()));
            }
            bytes += memory_of(1, change.bytes());
            page.push(Version {
                sub: change.at.sub,
                deleted: change.new.is_none(),
                kv: change.to_event(false).kv,
            });
            Ok(ControlFlow::Continue(()))
        };
        view.changes(from, |change| change.new.is_some(), collect)?;
        Ok(page)
    }
}

/// Reads in the held snapshot, or in the newest one if the engine has ended that.
pub(super) fn read_page<T>(
    etcd: &Etcd,
    held: &mut Option<Snapshot>,
    mut read: impl FnMut(&Snapshot) -> Result<T, LayerError>,
) -> Result<T, Status> {
    if let Some(snapshot) = held {
        match read(snapshot) {
            Err(LayerError::Storage(BatchError::Read(ReadError::Expired))) => *held = None,
            page => return page.map_err(status_of),
        }
    }
    read(&etcd.applied()?).map_err(status_of)
}
