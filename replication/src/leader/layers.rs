//! The merger's layers: routes their requests, and tells them what happens to the staged state.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use calamus_disk::ids::{Term, TxnId};
use calamus_engine::ReadTxn;
use calamus_engine::misses::has_missed;
use calamus_engine::txn::Batch;
use calamus_proto::v1::{LayerOperation, PutLeased, SessionOperation, SessionResult, TxnResponse};
use tokio::sync::oneshot;

use super::expiry::Expiry;
use super::leases::Leases;
use super::load::{self, Load};
use super::sessions::Sessions;
use crate::error::{Outcome, TxnError, reason};
use crate::layer::erased::{Setting, Slot, no_such_layer};
use crate::layer::{Agenda, Layer, LayerError, LayerTxn, Layers};

/// With this weight, the most work that one transaction's queries may do fills a batch.
const STEP_COST_BYTES: usize = 16;

pub(crate) struct Hosted {
    sessions: Slot<Sessions>,
    leases: Slot<Leases>,
    expiry: Slot<Expiry>,
    load: Slot<Load>,
    others: Layers,
    /// The term that the layers lead.
    term: Option<Term>,
    /// The [`load::last_finish`] of the state with which they lead.
    known_load: Option<TxnId>,
    /// False only if no later load is staged. It spares each request a lookup.
    may_have_loaded: bool,
    /// The layers' caches are valid only for a batch that builds on this transaction.
    builds_on: Option<TxnId>,
    setting: Setting,
    /// Whether a layer has run in the open transaction.
    is_involved: bool,

    /// What the checks of reads have cost the open batch, as if they had returned their entries.
    pub(super) checked_bytes: usize,
}

impl Hosted {
    pub(crate) fn new(sessions: Sessions, others: Layers) -> Self {
        let sessions = Slot::new(sessions);
        let leases = Slot::new(Leases::default());
        let mut setting = Setting::default();
        for slot in &others.0 {
            if let Some(hook) = slot.hook {
                setting.hooks.push((slot.name, hook));
            }
        }
        Self {
            sessions,
            leases,
            expiry: Slot::new(Expiry::new(others.cluster_count())),
            load: Slot::new(Load::new(others.state_kinds().clone())),
            others,
            term: None,
            known_load: None,
            may_have_loaded: false,
            builds_on: None,
            setting,
            is_involved: false,

            checked_bytes: 0,
        }
    }

    /// Sessions also decide about the transactions of clients, which no other layer does.
    pub(crate) fn sessions(&mut self) -> &mut Sessions {
        &mut self.sessions.layer
    }

    fn all(&mut self) -> impl Iterator<Item = &mut Slot> {
        let own: [&mut Slot; 4] = [
            &mut self.sessions,
            &mut self.leases,
            &mut self.expiry,
            &mut self.load,
        ];
        own.into_iter()
            .chain(self.others.0.iter_mut().map(|slot| &mut **slot))
    }

    pub(crate) fn agendas(&mut self) -> Vec<Agenda> {
        self.all().filter_map(|slot| slot.layer.agenda()).collect()
    }

    /// After a miss, the caller must repeat this before it begins a batch.
    pub(crate) fn lead(
        &mut self,
        term: Term,
        previous_term: Option<Term>,
        state: &ReadTxn,
        now: Duration,
    ) {
        let before = self.term.replace(term);
        debug_assert!(
            before <= Some(term),
            "a node never leads an earlier term: {term} follows {before:?}"
        );
        let noticed = self.notice_load(state);
        if has_missed() {
            return;
        }
        // The chores try again after an error.
        self.may_have_loaded |= noticed.is_err();
        for slot in self.all() {
            slot.previous_term = previous_term;
            slot.must_lead = Some(term);
            if let Err(error) = try_to_lead(slot, state, now) {
                report(slot, &error);
            }
        }
    }

    /// Lets the layers begin again if a load has replaced their trees. It leaves sessions alone.
    fn notice_load(&mut self, applied: &ReadTxn) -> Result<(), LayerError> {
        let last_load = load::last_finish(applied)?;
        if last_load == self.known_load {
            return Ok(());
        }
        self.known_load = last_load;
        self.may_have_loaded = false;
        // Within a term it would keep its clock.
        self.expiry.layer = Expiry::new(self.others.cluster_count());
        let term = self.term;
        for slot in self.all().filter(|slot| slot.name != Sessions::NAME) {
            let _ = slot.guarded(|layer| {
                layer.follow();
                Ok(())
            });
            slot.forget();
            slot.must_lead = term;
        }
        Ok(())
    }

    /// Fails between the end of a load and the next [`Self::notice_load`].
    fn check_no_new_load(&self, batch: &Batch) -> Result<(), LayerError> {
        if self.may_have_loaded && load::last_finish(batch)? != self.known_load {
            let text = "a database was just loaded; nothing was changed, send it again";
            return Err(TxnError::not_committed(reason::RECOVERING, text).into());
        }
        Ok(())
    }

    pub(crate) fn follow(&mut self) {
        for slot in self.all() {
            slot.chores.clear();
            let _ = slot.guarded(|layer| {
                layer.follow();
                Ok(())
            });
        }
    }

    /// Clears the caches of the staged state, after a staged or open batch was dropped.
    pub(crate) fn forget(&mut self) {
        for slot in self.all() {
            slot.forget();
        }
        self.builds_on = None;
    }

    /// Clears the caches of the layers that have seen the open batch, which is dropped. Those of the
    /// others still describe the state that it builds on.
    pub(crate) fn forget_open_batch(&mut self) {
        let builds_on = self.builds_on;
        for slot in self.all() {
            // Sessions also see the transactions of clients.
            if slot.ran_on == builds_on || slot.name == Sessions::NAME {
                slot.forget();
            }
        }
    }

    /// Clears the caches unless `batch` builds on the previous batch. An entry with an unknown
    /// outcome may have been applied in between.
    ///
    /// Comparing txn ids is enough, because the merger begins no batch while another entry could
    /// still be applied under the txn id of a batch in flight (rule 3 of the merger).
    pub(crate) fn begin_batch(&mut self, batch: &Batch) {
        if self.builds_on != Some(batch.builds_on()) {
            self.forget();
            self.builds_on = Some(batch.builds_on());
        }
        debug_assert!(
            !self.is_involved,
            "the layers hear of the end of each transaction before the next batch"
        );
    }

    /// Sets what the layers learn about the open batch.
    pub(crate) fn describe_batch(&mut self, now: Duration, wall_micros: u64, is_short: bool) {
        self.checked_bytes = 0;
        self.setting = Setting {
            now,
            wall_micros,
            is_short,
            hooks: std::mem::take(&mut self.setting.hooks),
            ..Setting::default()
        };
    }

    /// What the writes to clients' trees pass through.
    pub(crate) fn setting(&mut self) -> &mut Setting {
        &mut self.setting
    }

    /// Records the last transaction of the batch that is being staged.
    pub(crate) fn staged(&mut self, last: TxnId) {
        self.builds_on = Some(last);
    }

    pub(crate) fn run(
        &mut self,
        batch: &mut Batch,
        operation: &LayerOperation,
    ) -> Result<Bytes, LayerError> {
        self.check_no_new_load(batch)?;
        if operation.layer == Load::NAME {
            self.may_have_loaded = true;
            self.setting.distrust_caches();
        }
        let mut setting = std::mem::take(&mut self.setting);
        let result = match self.all().find(|slot| slot.name == operation.layer) {
            Some(slot) => slot.in_txn(batch, &mut setting, |layer, txn| {
                layer.run(txn, operation.request.clone())
            }),
            None => Err(no_such_layer(&operation.layer)),
        };
        self.setting = setting;
        self.ran(result)
    }

    /// As [`Layer::read_ahead`], for the layer with this name.
    pub(super) fn read_ahead(&mut self, batch: &Batch, name: &str, request: &Bytes) {
        if let Some(slot) = self.all().find(|slot| slot.name == name) {
            let _ = slot.guarded(|layer| {
                layer.read_ahead(batch, request.clone());
                Ok(())
            });
        }
    }

    /// As [`Layer::first_key`].
    pub(super) fn first_key<'r>(
        &mut self,
        operation: &'r LayerOperation,
    ) -> Option<(&'static str, &'r [u8])> {
        let mut slots = self.others.0.iter_mut();
        let slot = slots.find(|slot| slot.name == operation.layer)?;
        let found = slot.guarded(|layer| Ok(layer.first_key(&operation.request)));
        found.ok()?
    }

    /// Sessions are older than layers, and nodes still forward their requests in a form of their
    /// own.
    pub(crate) fn run_session(
        &mut self,
        batch: &mut Batch,
        operation: &SessionOperation,
    ) -> Result<SessionResult, LayerError> {
        let result = self
            .sessions
            .in_txn(batch, &mut self.setting, |sessions, txn| {
                sessions.operate(txn, *operation)
            });
        self.ran(result)
    }

    /// Binds the key that the open transaction has just put to its lease.
    pub(crate) fn bind(&mut self, batch: &mut Batch, put: &PutLeased) -> Result<(), LayerError> {
        self.with_leases(batch, |txn| super::leases::bind(txn, put))
    }

    /// Changes the bindings of leases in the open transaction.
    pub(super) fn with_leases(
        &mut self,
        batch: &mut Batch,
        call: impl FnOnce(&mut LayerTxn<'_>) -> Result<(), LayerError>,
    ) -> Result<(), LayerError> {
        let result = self
            .leases
            .in_txn(batch, &mut self.setting, |_, txn| call(txn));
        self.ran(result)
    }

    /// Reads or changes lifetimes in the open transaction.
    pub(super) fn with_expiry<T>(
        &mut self,
        batch: &mut Batch,
        call: impl FnOnce(&mut Expiry, &mut LayerTxn<'_>) -> Result<T, LayerError>,
    ) -> Result<T, LayerError> {
        self.check_no_new_load(batch)?;
        let result = self.expiry.in_txn(batch, &mut self.setting, call);
        self.ran(result)
    }

    /// As [`LayerTxn::may_take_long`].
    pub(super) fn may_take_long(&mut self) -> Result<(), LayerError> {
        if self.setting.is_short {
            return self.ran(Err(LayerError::TakesLong));
        }
        Ok(())
    }

    fn ran<T>(&mut self, result: Result<T, LayerError>) -> Result<T, LayerError> {
        self.is_involved = true;
        self.setting.takes_long = matches!(result, Err(LayerError::TakesLong));
        result
    }

    /// Whether the open transaction failed only because it needs a thread of its own.
    pub(crate) fn takes_long(&self) -> bool {
        self.setting.takes_long
    }

    /// Whether the open transaction counts as a delete on a short disk.
    pub(crate) fn frees_space(&self) -> bool {
        self.setting.frees_space
    }

    pub(crate) fn is_exempt_from_quota(&self) -> bool {
        self.setting.frees_space || self.setting.is_exempt_from_quota
    }

    /// Must follow every transaction. Does nothing if it is called again.
    pub(crate) fn end_txn(&mut self, is_kept: bool) {
        self.setting.takes_long = false;
        self.setting.hooked_bytes = 0;
        let query_steps = std::mem::take(&mut self.setting.query_steps);
        self.checked_bytes += query_steps as usize * STEP_COST_BYTES;
        if !self.is_involved {
            return;
        }
        self.is_involved = false;

        self.setting.frees_space = false;
        self.setting.is_exempt_from_quota = false;
        for slot in self.all() {
            let has_written = std::mem::take(&mut slot.has_written);
            if has_written && !is_kept {
                slot.forget();
            }
        }
    }

    /// Collects the answers to chores. Returns whether a layer has finished its own with a change,
    /// and may have more.
    pub(crate) fn poll_chores(&mut self, cx: &mut Context<'_>) -> bool {
        let mut finished = false;
        for slot in self.all() {
            while let Some(Poll::Ready(answer)) =
                slot.chores.last_mut().map(|chore| Pin::new(chore).poll(cx))
            {
                slot.chores.pop();
                match answer {
                    Ok(Ok(done)) => {
                        slot.is_failing = false;
                        finished |= done.txn_id > 0 && slot.chores.is_empty();
                    }
                    Ok(Err(error)) if error.reason == reason::STORAGE || is_final(&error) => {
                        report(slot, &error.into());
                    }
                    // Leadership has changed, or the node stops.
                    _ => {}
                }
            }
        }
        finished
    }

    /// Asks the idle layers for chores, and passes each to `submit`. It stops at a miss, and the
    /// caller must then repeat it. Returns whether a layer [is behind](Layer::is_behind).
    pub(crate) fn start_chores(
        &mut self,
        state: &ReadTxn,
        now: Duration,
        mut submit: impl FnMut(LayerOperation) -> oneshot::Receiver<Result<TxnResponse, TxnError>>,
    ) -> bool {
        if self.may_have_loaded
            && let Err(error) = self.notice_load(state)
        {
            report(&mut self.load, &error);
            return false;
        }
        let mut is_behind = false;
        for slot in self.all().filter(|slot| slot.chores.is_empty()) {
            let led = try_to_lead(slot, state, now);
            if has_missed() {
                return false;
            }
            let due = led.and_then(|()| {
                slot.reading(|layer| Ok((layer.chores(state, now)?, layer.is_behind())))
            });
            if has_missed() {
                return false;
            }
            match due {
                Ok((requests, has_more)) => {
                    is_behind |= has_more;
                    for request in requests {
                        let layer = slot.name.to_owned();
                        let answer = submit(LayerOperation { layer, request });
                        slot.chores.push(answer);
                    }
                }
                Err(error) => report(slot, &error),
            }
        }
        is_behind
    }
}

fn is_final(error: &TxnError) -> bool {
    error.outcome == Outcome::NotCommitted && !error.retryable
}

fn try_to_lead(slot: &mut Slot, state: &ReadTxn, now: Duration) -> Result<(), LayerError> {
    if let Some(term) = slot.must_lead {
        let previous_term = slot.previous_term;
        slot.reading(|layer| {
            layer.succeed(previous_term);
            layer.lead(term, state, now)
        })?;
        if !has_missed() {
            slot.must_lead = None;
        }
    }
    Ok(())
}

fn report(slot: &mut Slot, error: &LayerError) {
    // After a miss, the merger repeats the call on a blocking thread.
    if slot.is_failing || has_missed() {
        return;
    }
    slot.is_failing = true;
    tracing::warn!(
        layer = slot.name,
        %error,
        "a layer cannot do its own work on the leader; it tries again"
    );
}
