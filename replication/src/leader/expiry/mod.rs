//! Keys that the leader deletes after a lifetime. Its memory holds nothing but a clock, and the
//! [`anchor`] of that clock.
//!
//! A lifetime names the version that it was given to. So a later put or delete ends it without
//! knowing of it, and its entries are removed when they are due.
//!
//! Keys with similar deadlines share a *sweep*, which deletes them in the order of their keys. In the
//! order of their deadlines, each delete would change two pages of its own.
//!
//! # Why no key expires early
//!
//! A deadline is a [led time](LedTime), which uses no wall clock.
//!
//! - **The same leader** has read its clock after the put arrived. Each lifetime gets a thousandth
//!   extra, for the rate of that clock. Within a term the clock never goes back, not even after a
//!   lost quorum.
//! - **A later leader** resumes from a stored time that was read before it began. If that reading
//!   preceded the put, the key expires later. Otherwise at least that much time has passed.
//! - **An earlier leader** can commit nothing.
//! - **A leader of an older version** deletes nothing, and its adds end a lifetime as puts do.
//! - **A closed database** counts by its [`anchor`].

pub(crate) mod anchor;
#[cfg(test)]
mod deadline_test;
mod layout;
pub(super) mod lifetimes;
pub(super) mod state;

use std::ops::Bound::{Included, Unbounded};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use calamus_disk::ids::Term;
use calamus_engine::limits::tuned;
use calamus_engine::txn::{Batch, BatchError};
use calamus_engine::{ReadTxn, TreeKind};
use prost::Message;

use self::anchor::Anchor;
use self::layout::{
    ANCHOR, DUE, End, ROOT, TIME, TreeKey, encode_time, first_sweep, sweep_of, time_in,
};
use crate::layer::{Agenda, ClusterCount, Layer, LayerError, LayerTxn, LedTime};
use crate::version::Capability;

/// From a millisecond to ten years.
pub(super) const TTL_MILLIS: RangeInclusive<u64> = 1..=3653 * 86_400_000;
/// The most time that a change of leader loses.
const STORE_EVERY: Duration = Duration::from_secs(10);
/// A transaction that writes these trees anyway stores the time this often.
const STORE_ALONG_EVERY: Duration = Duration::from_millis(250);
/// A key waits for its sweep for at most one of this many parts of its lifetime, and 4.2 s.
const SWEEPS_PER_LIFETIME: u32 = 16;
const LONGEST_SWEEP_MICROS: u128 = 1 << 22;
/// One transaction deletes few keys, so that other writers hardly wait.
const FEW_KEYS: usize = 64;
/// If a sweep has lasted this long, it deletes many.
const OVERDUE: Duration = Duration::from_secs(4);
const MANY_KEYS: usize = 1000;
/// It adds at most this much to its record, unless its first key needs more.
const RECORD_BYTES: usize = 4 << 20;

pub(crate) struct Expiry {
    term: Option<Term>,
    clock: LedTime,
    /// `None` in a database that never closes.
    count: Option<Arc<dyn ClusterCount>>,
    /// No lifetime was given after its stamp.
    anchor: Option<Anchor>,
    /// No transaction after this one has given a lifetime.
    last_given_txn: u64,
}

/// Runs the chore, which stores the time and deletes the keys that are due.
#[derive(Message)]
pub(crate) struct Request {
    /// Offers this anchor first. A leader of an older version ignores it.
    #[prost(message, optional, tag = "1")]
    pub anchor: Option<Anchor>,
}

impl Layer for Expiry {
    const NAME: &str = "leases.expiry";
    type Request = Request;
    type Response = ();

    fn run(&mut self, txn: &mut LayerTxn<'_>, request: Request) -> Result<(), LayerError> {
        txn.frees_space();
        if let Some(offered) = request.anchor {
            self.consider(txn, offered);
        }
        if let Some(anchor) = &self.anchor {
            txn.put(ROOT, ANCHOR, &anchor.encode_to_vec())?;
        }
        let now = self.store_time(txn)?;
        let full = txn.record_bytes_bound() + RECORD_BYTES.min(txn.record_limit() / 2);
        let mut last_done = None;
        for (due_key, tree_key) in due(txn, now)? {
            let tree = tree_key.tree(txn)?;
            let previous_bytes = match &tree {
                Some(tree) => txn.previous_bytes(tree, &tree_key.key)?,
                None => 0,
            };
            let work_bytes = txn.record_bytes_bound() + txn.hooked_bytes() + previous_bytes;
            if last_done.is_some() && work_bytes > full {
                break;
            }
            if let Some(stored) = tree_key.take(txn)?
                && let Some(tree) = tree
                && has_version(txn, &tree, &tree_key.key, stored.version)?
            {
                txn.delete(&tree, &tree_key.key)?;
            }
            last_done = Some(due_key);
        }
        if let Some(last) = last_done {
            txn.delete_range(DUE, Unbounded, Included(&last))?;
        }
        Ok(())
    }

    fn lead(&mut self, term: Term, state: &ReadTxn, reading: Duration) -> Result<(), LayerError> {
        if self.term != Some(term) {
            self.clock = LedTime::resume(time_in(state.get(ROOT, TIME)?)?, reading);
            self.anchor = Anchor::read(state)?;
            self.last_given_txn = state.txn_id().0;
            self.term = Some(term);
        }
        Ok(())
    }

    fn agenda(&self) -> Option<Agenda> {
        let count = self.count.clone();
        Some(Agenda::new(move |state, _| {
            anchor::next_work(state, count.as_ref())
        }))
    }

    fn chores(&mut self, state: &ReadTxn, reading: Duration) -> Result<Vec<Request>, LayerError> {
        let now = self.now(reading);
        let Some(sweep) = first_sweep(state)? else {
            return Ok(Vec::new());
        };
        let stored = time_in(state.get(ROOT, TIME)?)?;
        let must_store = now >= stored + STORE_EVERY
            || self
                .clock
                .is_worth_storing(reading, stored, STORE_ALONG_EVERY);
        if must_store || sweep <= now {
            return Ok(vec![Request::default()]);
        }
        Ok(Vec::new())
    }
}

impl Expiry {
    pub(super) fn new(count: Option<Arc<dyn ClusterCount>>) -> Expiry {
        Expiry {
            term: None,
            clock: LedTime::default(),
            count,
            anchor: None,
            last_given_txn: 0,
        }
    }

    /// The led time, including the time for which the database was closed.
    fn now(&mut self, reading: Duration) -> Duration {
        if let Some(anchored) = self.anchored_time() {
            self.clock.advance_to(anchored, reading);
        }
        self.clock.now(reading)
    }

    fn anchored_time(&self) -> Option<Duration> {
        let count = self.count.as_deref()?;
        self.anchor.as_ref()?.time(count)
    }

    /// Takes a new anchor if it is safe. One that works is kept, because the new one may have been
    /// drafted before this node could add the time of the last closing.
    fn consider(&mut self, txn: &LayerTxn<'_>, offered: Anchor) {
        let is_safe = offered.timeline == txn.timeline().0 && self.last_given_txn <= offered.txn_id;
        if is_safe && self.anchored_time().is_none() {
            self.anchor = Some(offered);
        }
    }

    /// Returns the led time, and stores it unless that was done lately.
    fn store_time(&mut self, txn: &mut LayerTxn<'_>) -> Result<Duration, LayerError> {
        let now = self.now(txn.now());
        if now >= time_in(txn.get(ROOT, TIME)?)? + STORE_ALONG_EVERY {
            txn.put(ROOT, TIME, &encode_time(now))?;
        }
        Ok(now)
    }

    /// Gives a lifetime to the version of a key that the transaction writes.
    pub(super) fn give(
        &mut self,
        txn: &mut LayerTxn<'_>,
        tree: &str,
        key: &[u8],
        ttl_millis: u64,
    ) -> Result<(), LayerError> {
        txn.require(Capability::Lifetimes)?;
        let ttl = Duration::from_millis(ttl_millis);
        let deadline = self.store_time(txn)? + ttl + ttl / 1000;
        self.anchor = None;
        self.last_given_txn = txn.id().0;
        // With powers of two, keys of different lifetimes share sweeps.
        let allowed_micros = (ttl / SWEEPS_PER_LIFETIME)
            .as_micros()
            .clamp(1, LONGEST_SWEEP_MICROS);
        let sweep_micros = deadline
            .as_micros()
            .next_multiple_of(1 << allowed_micros.ilog2());
        let sweep = Duration::from_micros(sweep_micros as u64);
        TreeKey::create(txn, tree, key)?.write(txn, End { deadline, sweep })
    }

    /// `None` if the key has no lifetime.
    pub(super) fn remaining(
        &mut self,
        txn: &LayerTxn<'_>,
        tree: &str,
        key: &[u8],
    ) -> Result<Option<Duration>, LayerError> {
        let Some(tree_key) = TreeKey::find(txn, tree, key)? else {
            return Ok(None);
        };
        let Some(end) = current_end(txn, tree, &tree_key)? else {
            return Ok(None);
        };
        let with_extra = end.deadline.saturating_sub(self.now(txn.now()));
        Ok(Some(with_extra - with_extra / 1001))
    }
}

/// Whether any key has ever had a lifetime.
pub(super) fn is_in_use(batch: &Batch) -> Result<bool, BatchError> {
    batch.tree_exists(ROOT)
}

/// Before a write: passes the key's lifetime on to its next version. Returns whether it has one.
pub(super) fn keep(txn: &mut LayerTxn<'_>, tree: &str, key: &[u8]) -> Result<bool, LayerError> {
    let Some(tree_key) = TreeKey::find(txn, tree, key)? else {
        return Ok(false);
    };
    let end = current_end(txn, tree, &tree_key)?;
    match end {
        Some(end) => tree_key.write(txn, end)?,
        None => tree_key.clear(txn)?,
    }
    Ok(end.is_some())
}

pub(super) fn clear(txn: &mut LayerTxn<'_>, tree: &str, key: &[u8]) -> Result<(), LayerError> {
    match TreeKey::find(txn, tree, key)? {
        Some(tree_key) => tree_key.clear(txn),
        None => Ok(()),
    }
}

/// Lets the lifetimes follow a tree to its new name, or ends them if it has none.
pub(super) fn rename(
    txn: &mut LayerTxn<'_>,
    tree: &str,
    new_name: Option<&str>,
) -> Result<(), LayerError> {
    let number = layout::unname_tree(txn, tree)?;
    let Some(new_name) = new_name else {
        return Ok(());
    };
    // A layer or an older leader may have dropped a tree of that name.
    layout::unname_tree(txn, new_name)?;
    match number {
        Some(number) => layout::name_tree(txn, number, new_name),
        None => Ok(()),
    }
}

fn current_end(
    txn: &LayerTxn<'_>,
    tree: &str,
    tree_key: &TreeKey,
) -> Result<Option<End>, LayerError> {
    match tree_key.read(txn)? {
        Some(stored) if has_version(txn, tree, &tree_key.key, stored.version)? => {
            Ok(Some(stored.end))
        }
        _ => Ok(None),
    }
}

fn has_version(
    txn: &LayerTxn<'_>,
    tree: &str,
    key: &[u8],
    version: u64,
) -> Result<bool, LayerError> {
    let is_plain = txn
        .tree_info(tree)?
        .is_some_and(|info| info.kind == TreeKind::Plain);
    Ok(is_plain
        && txn
            .get(tree, key)?
            .is_some_and(|entry| entry.version.0 == version))
}

/// The first entries that are due, each with its key in [`DUE`].
fn due(txn: &LayerTxn<'_>, now: Duration) -> Result<Vec<(Vec<u8>, TreeKey)>, LayerError> {
    let mut found = Vec::new();
    let Some(mut cursor) = txn.cursor(DUE)? else {
        return Ok(found);
    };
    let mut at_entry = cursor.first()?;
    while at_entry && found.len() < MANY_KEYS {
        let sweep = sweep_of(cursor.key())?;
        let has_few = found.len() < tuned("expiry.keys", FEW_KEYS);
        let wanted_from = if has_few { sweep } else { sweep + OVERDUE };
        if now < wanted_from {
            break;
        }
        if !has_few {
            txn.may_take_long()?;
        }
        let tree_key = TreeKey::of_due(cursor.key(), cursor.value().to_vec()?)?;
        found.push((cursor.key().to_vec(), tree_key));
        at_entry = cursor.next()?;
    }
    Ok(found)
}
