//! A layer without its types, behind a guard against its panics.

use std::io::ErrorKind;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use bytes::Bytes;
use calamus_disk::error::StorageError;
use calamus_disk::ids::{Term, TxnId};
use calamus_engine::misses::{has_missed, missed_reads};
use calamus_engine::txn::{Batch, BatchError};
use calamus_engine::{ReadError, ReadTxn};
use calamus_proto::v1::TxnResponse;
use prost::Message;
use tokio::sync::oneshot;

pub(crate) use super::txn::{Setting, no_such_layer};
use super::{Agenda, FeedReader, Layer, LayerError, LayerTxn};
use crate::error::{TxnError, reason};

/// [`Layer`], with encoded messages.
pub(crate) trait Erased: Send {
    fn run(&mut self, txn: &mut LayerTxn<'_>, request: Bytes) -> Result<Bytes, LayerError>;
    fn read_ahead(&self, state: &Batch, request: Bytes);
    fn first_key<'r>(&self, request: &'r [u8]) -> Option<(&'static str, &'r [u8])>;
    fn recover(&mut self, state: &ReadTxn) -> Result<(), LayerError>;
    fn succeed(&mut self, previous_term: Option<Term>);
    fn lead(&mut self, term: Term, state: &ReadTxn, now: Duration) -> Result<(), LayerError>;
    fn follow(&mut self);
    fn forget(&mut self);
    fn chores(&mut self, state: &ReadTxn, now: Duration) -> Result<Vec<Bytes>, LayerError>;
    fn is_behind(&self) -> bool;
    fn agenda(&self) -> Option<Agenda>;
    fn reader(&mut self) -> Option<Box<dyn FeedReader>>;
}

impl<L: Layer> Erased for L {
    fn run(&mut self, txn: &mut LayerTxn<'_>, request: Bytes) -> Result<Bytes, LayerError> {
        let request = L::Request::decode(request).map_err(|error| {
            TxnError::invalid(
                reason::BAD_OPERATION,
                format!("the layer {} cannot read the request: {error}", L::NAME),
            )
        })?;
        let response = Layer::run(self, txn, request)?;
        Ok(response.encode_to_vec().into())
    }

    fn read_ahead(&self, state: &Batch, request: Bytes) {
        if let Ok(request) = L::Request::decode(request) {
            <L as Layer>::read_ahead(state, request);
        }
    }

    fn first_key<'r>(&self, request: &'r [u8]) -> Option<(&'static str, &'r [u8])> {
        <L as Layer>::first_key(request)
    }

    fn recover(&mut self, state: &ReadTxn) -> Result<(), LayerError> {
        Layer::recover(self, state)
    }

    fn succeed(&mut self, previous_term: Option<Term>) {
        Layer::succeed(self, previous_term);
    }

    fn lead(&mut self, term: Term, state: &ReadTxn, now: Duration) -> Result<(), LayerError> {
        Layer::lead(self, term, state, now)
    }

    fn follow(&mut self) {
        Layer::follow(self);
    }

    fn forget(&mut self) {
        Layer::forget(self);
    }

    fn chores(&mut self, state: &ReadTxn, now: Duration) -> Result<Vec<Bytes>, LayerError> {
        Ok(Layer::chores(self, state, now)?
            .iter()
            .map(|request| request.encode_to_vec().into())
            .collect())
    }

    fn is_behind(&self) -> bool {
        Layer::is_behind(self)
    }

    fn agenda(&self) -> Option<Agenda> {
        Layer::agenda(self)
    }

    fn reader(&mut self) -> Option<Box<dyn FeedReader>> {
        Layer::reader(self)
    }
}

/// A layer, and what the merger keeps for it.
pub(crate) struct Slot<L: ?Sized = dyn Erased> {
    pub(crate) name: &'static str,
    pub(crate) public_trees: &'static [super::PublicTree],
    pub(crate) hook: Option<super::Hook>,
    /// The term for which [`Layer::lead`] has yet to succeed.
    pub(crate) must_lead: Option<Term>,
    /// The term before that one in the log.
    pub(crate) previous_term: Option<Term>,
    /// Whether it has written in the open transaction.
    pub(crate) has_written: bool,
    /// What the last batch in which it ran builds on.
    pub(crate) ran_on: Option<TxnId>,
    /// The answers to its chores that are still running.
    pub(crate) chores: Vec<oneshot::Receiver<Result<TxnResponse, TxnError>>>,
    /// Whether its last chores failed. Only the first failure in a row is logged.
    pub(crate) is_failing: bool,
    pub(crate) layer: L,
}

impl<L: Layer> Slot<L> {
    pub(crate) fn new(layer: L) -> Self {
        Self {
            name: L::NAME,
            public_trees: L::PUBLIC_TREES,
            hook: L::HOOK,
            must_lead: None,
            previous_term: None,
            has_written: false,
            ran_on: None,
            chores: Vec::new(),
            is_failing: false,
            layer,
        }
    }
}

impl<L: Erased + ?Sized> Slot<L> {
    /// Calls the layer. A panic becomes an error, and clears the layer's caches.
    pub(crate) fn guarded<T>(
        &mut self,
        call: impl FnOnce(&mut L) -> Result<T, LayerError>,
    ) -> Result<T, LayerError> {
        catch_unwind(AssertUnwindSafe(|| call(&mut self.layer))).unwrap_or_else(|_| {
            self.forget();
            Err(super::txn::panicked(self.name))
        })
    }

    /// Like [`Self::guarded`], for a call that reads. A layer that does not pass a miss on may have
    /// cached a wrong conclusion, so its caches are cleared. After any miss, the caller must discard
    /// the result.
    pub(crate) fn reading<T>(
        &mut self,
        call: impl FnOnce(&mut L) -> Result<T, LayerError>,
    ) -> Result<T, LayerError> {
        let result = self.guarded(call);
        if has_missed() && !result.as_ref().is_err_and(is_the_only_miss) {
            self.forget();
        }
        result
    }

    /// Calls the layer inside the open transaction.
    pub(crate) fn in_txn<T>(
        &mut self,
        batch: &mut Batch,
        setting: &mut Setting,
        call: impl FnOnce(&mut L, &mut LayerTxn<'_>) -> Result<T, LayerError>,
    ) -> Result<T, LayerError> {
        if self.must_lead.is_some() {
            let text = format!(
                "the layer {} has not started on the leader, whose log says why; nothing was \
                 changed",
                self.name
            );
            return Err(TxnError::not_committed(reason::RECOVERING, text).into());
        }
        let name = self.name;
        let mut has_written = self.has_written;
        self.ran_on = Some(batch.builds_on());
        let result = self.reading(|layer| {
            let mut txn = LayerTxn::new(batch, name, setting, &mut has_written);
            call(layer, &mut txn)
        });
        self.has_written = has_written;
        result
    }

    pub(crate) fn forget(&mut self) {
        // The panic is in the log, and nothing else can be done about it.
        let _ = catch_unwind(AssertUnwindSafe(|| self.layer.forget()));
    }
}

/// Whether `error` is a miss, and no other miss was ignored before it.
fn is_the_only_miss(error: &LayerError) -> bool {
    let LayerError::Storage(BatchError::Read(ReadError::Storage(error))) = error else {
        return false;
    };
    let is_miss = matches!(error, StorageError::Io { kind, .. } if *kind == ErrorKind::WouldBlock);
    is_miss && missed_reads() <= 1
}
