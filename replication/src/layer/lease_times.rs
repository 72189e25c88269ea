//! The times of a layer's leases, under this leader and across changes of leader.
//!
//! A new leader writes at once, however many leases it inherits. It *adopts* them later: a walk in
//! the order of the ids takes a few with each search for chores, and a request adopts the lease that
//! it names. [`LeaseClock`] and [`IdleTimes`] argue as if all leases were adopted at the beginning
//! of the term.
//!
//! # Why a late adoption ends no lease early
//!
//! - A lease cannot expire before it is adopted.
//! - Each grant, renewal and end makes its lease known to the clock before it is answered. So a
//!   lease that is still unknown was not touched in this term. Its time starts at the beginning of
//!   the term, and its mark is still the one that the previous leader has left.
//! - A node may begin to lead again in the same term. It then keeps what it knows, because its
//!   batches may still commit, and it reads no mark of a known lease, whose delete may be among them.
//! - A grant deletes any mark of its id. So no lease inherits the mark of an earlier one.
//!
//! # Why every lease ends
//!
//! A lease from an earlier term is in each applied state until it ends, so the walk finds it. One
//! from this term is known since its grant. The clock returns each known lease when its time is
//! over. This needs leaders that last for a whole walk, which is a few seconds for a million leases.

use std::time::Duration;

use calamus_disk::ids::Term;
use calamus_engine::ReadTxn;
use calamus_engine::limits::tuned;
use calamus_engine::tree::btree::Entry;

use super::{IdleTimes, LayerError, LayerTxn, LeaseClock};

/// The most leases in one step of the walk. Writes wait for that step, which takes under a
/// millisecond.
pub(super) const ADOPTED_AT_ONCE: usize = 1024;

/// Decides when the leases of a layer end. No call reads more than a few thousand leases.
///
/// The layer passes on [`Layer::succeed`](super::Layer::succeed),
/// [`Layer::lead`](super::Layer::lead) and [`Layer::is_behind`](super::Layer::is_behind), and
/// reports each grant, renewal and end. Its chores end the leases that are [due](Self::due), and
/// run [`Self::store`] when [`Self::must_store`] says so. Each `reading` is the node's monotonic
/// clock.
///
/// # Errors
/// The methods fail if one of the two trees cannot be read or written.
#[derive(Debug)]
pub struct LeaseTimes {
    tree: &'static str,
    ttl_in: fn(&[u8]) -> Result<Duration, LayerError>,
    clock: LeaseClock,
    idle: IdleTimes,
    /// The id at which the walk continues, or `None` after its end.
    walk: Option<u64>,
}

impl LeaseTimes {
    /// The keys of `tree` are the ids of the leases, in big endian, and `ttl_in` reads the time to
    /// live from a value. `idle_tree` is that of [`IdleTimes`].
    #[must_use]
    pub fn new(
        tree: &'static str,
        idle_tree: &'static str,
        ttl_in: fn(&[u8]) -> Result<Duration, LayerError>,
    ) -> Self {
        Self {
            tree,
            ttl_in,
            clock: LeaseClock::default(),
            idle: IdleTimes::new(idle_tree),
            walk: None,
        }
    }

    /// Takes the argument of [`Layer::succeed`](super::Layer::succeed).
    pub fn succeed(&mut self, previous_term: Option<Term>) {
        self.idle.succeed(previous_term);
    }

    /// For a node that begins to lead: starts the time of all leases, and takes the first step of
    /// the walk.
    pub fn lead(
        &mut self,
        term: Term,
        applied: &ReadTxn,
        reading: Duration,
    ) -> Result<(), LayerError> {
        if !self.idle.has_led(term) {
            self.clock = LeaseClock::default();
        }
        self.idle.begin(term, applied, reading)?;
        self.clock.restart(reading, []);
        self.walk = Some(0);
        self.continue_walk(applied)
    }

    /// Gives every lease its full time again.
    pub fn restart_all(&mut self, txn: &mut LayerTxn<'_>) -> Result<(), LayerError> {
        self.clock.restart(txn.now(), []);
        self.idle.clear_all(txn)
    }

    /// Starts the time of a lease that `txn` grants.
    pub fn grant(&mut self, txn: &mut LayerTxn<'_>, id: u64) -> Result<(), LayerError> {
        self.clock.grant(txn.now(), id, txn.id());
        self.idle.clear(txn, id)
    }

    /// Restarts the time of a lease that exists. This writes only if the lease has a mark.
    pub fn renew(&mut self, txn: &mut LayerTxn<'_>, id: u64) -> Result<(), LayerError> {
        self.clock.renew(txn.now(), id);
        self.idle.clear(txn, id)
    }

    /// Notes that `txn` ends a lease, or begins to end it.
    pub fn end(&mut self, txn: &mut LayerTxn<'_>, id: u64) -> Result<(), LayerError> {
        // Otherwise the walk could find it in the applied state, and mark it after its end.
        self.adopt(id, Duration::ZERO, |tree, key| txn.get(tree, key))?;
        self.clock.end(id, txn.id());
        self.idle.clear(txn, id)
    }

    /// How much is left of the `ttl` of a lease that exists.
    pub fn remaining(
        &mut self,
        txn: &LayerTxn<'_>,
        id: u64,
        ttl: Duration,
    ) -> Result<Duration, LayerError> {
        self.adopt(id, ttl, |tree, key| txn.get(tree, key))?;
        Ok(self.clock.remaining(txn.now(), id, ttl))
    }

    /// Whether `txn` may end a lease with this time to live.
    pub fn has_expired(&mut self, txn: &LayerTxn<'_>, id: u64, ttl: Duration) -> bool {
        self.clock.has_expired(txn.now(), id, ttl)
    }

    /// Takes a step of the walk, and returns some of the leases that have expired.
    pub fn due(&mut self, applied: &ReadTxn, reading: Duration) -> Result<Vec<u64>, LayerError> {
        self.continue_walk(applied)?;
        self.clock.due(reading, applied.txn_id(), |id| {
            let Some(lease) = applied.get(self.tree, &id.to_be_bytes())? else {
                return Ok(None);
            };
            (self.ttl_in)(&lease.value.to_vec()?).map(Some)
        })
    }

    /// Whether the last call of [`Self::due`] has left leases that it should have looked at.
    #[must_use]
    pub fn is_behind(&self) -> bool {
        self.walk.is_some() || self.clock.is_behind()
    }

    /// As [`IdleTimes::is_due`].
    pub fn must_store(&mut self, applied: &ReadTxn, reading: Duration) -> Result<bool, LayerError> {
        self.idle.is_due(applied, reading)
    }

    /// As [`IdleTimes::store`].
    pub fn store(&mut self, txn: &mut LayerTxn<'_>) -> Result<(), LayerError> {
        self.idle.store(txn)
    }

    fn continue_walk(&mut self, applied: &ReadTxn) -> Result<(), LayerError> {
        let Some(first) = self.walk else {
            return Ok(());
        };
        if let Some(mut cursor) = applied.cursor(self.tree)? {
            let mut found = cursor.seek(&first.to_be_bytes())?;
            let mut taken = 0;
            while found {
                let id = <[u8; 8]>::try_from(cursor.key())
                    .map(u64::from_be_bytes)
                    .map_err(|error| LayerError::unreadable(self.tree, error))?;
                self.walk = Some(id);
                if taken == tuned("leases.adopted", ADOPTED_AT_ONCE) {
                    return Ok(());
                }
                let ttl = (self.ttl_in)(&cursor.value().to_vec()?)?;
                self.adopt(id, ttl, |tree, key| applied.get(tree, key))?;
                taken += 1;
                found = cursor.next()?;
            }
        }
        self.walk = None;
        Ok(())
    }

    /// Does nothing if the lease was granted, renewed or adopted since this node began to lead.
    fn adopt<'a, E: Into<LayerError>>(
        &mut self,
        id: u64,
        least_ttl: Duration,
        get: impl FnOnce(&str, &[u8]) -> Result<Option<Entry<'a>>, E>,
    ) -> Result<(), LayerError> {
        if self.clock.is_current(id) {
            return Ok(());
        }
        let mark = if self.clock.knows(id) {
            None
        } else {
            self.idle.earlier_mark(id, get)?
        };
        let idle = self.idle.adopt(id, mark);
        self.clock.adopt(id, least_ttl, idle);
        Ok(())
    }
}
