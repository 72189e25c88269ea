//! How long leases or sessions have been idle, across changes of leader.
//!
//! A leader keeps renewals in memory. If each new leader gave every lease its full time again, no
//! lease would end while leaders change more often than that. So a new leader stores a *mark* for
//! each lease that it inherits: the [led time](LedTime) since which the lease is idle. The next
//! renewal deletes the mark. While marks remain, the leader stores the led time too. A later leader
//! subtracts the two.
//!
//! A lease that is renewed costs at most one mark and one delete for each change of leader, and
//! nothing in between.
//!
//! | key | value |
//! | --- | --- |
//! | an id, big endian | the mark: led time in microseconds, big endian |
//! | `time` | [`Note`] |
//!
//! # Why a mark never makes a lease end early
//!
//! A mark claims that no renewal which was sent after its time has been acknowledged.
//!
//! - **Earlier leaders.** The mark has the time at which its writer began to lead. All that they
//!   have acknowledged was sent before that.
//! - **Its writer** marks no lease that was renewed since it began to lead. Marks and renewals run
//!   in one order.
//! - **Any leader** deletes the mark before or with a renewal, if its staged state has one. The
//!   answer waits until that state is committed. If the delete is lost, the renewal was not
//!   acknowledged.
//! - **A leader of an older version** renews without deleting marks. It has committed an entry of
//!   its term before its first answer, and it writes no note. So a leader trusts the marks only if
//!   the note is from the term that precedes its own in the log. Otherwise it drops them all, in
//!   the transaction of its own first note. That only delays an end.
//! - **A restore** loses the deletes after the backup. So marks of another timeline are not trusted
//!   either.

use std::collections::HashMap;
use std::time::Duration;

use calamus_disk::ids::{Term, Timeline};
use calamus_engine::ReadTxn;
use calamus_engine::tree::btree::Entry;
use calamus_engine::txn::Batch;
use prost::Message;

use super::{LayerError, LayerTxn, LedTime};

const NOTE_KEY: &[u8] = b"time";
/// The most marks that one transaction writes. Each may change a page of its own.
const MARKS_AT_ONCE: usize = 512;
/// How long a client gets to find a new leader, even if its time is nearly over.
const GRACE: Duration = Duration::from_secs(3);

/// What a new leader leaves of `ttl` to a lease or session that has been idle for `idle`.
///
/// The grace ends at twice the time to live. Otherwise leaders that change more often than that
/// would never end it.
pub(crate) fn time_left(ttl: Duration, idle: Duration) -> Duration {
    let until_twice = ttl.saturating_mul(2).saturating_sub(idle);
    let grace = GRACE.min(ttl).min(until_twice);
    ttl.saturating_sub(idle).max(grace)
}

/// The led time, and the leader that has stored it.
#[derive(Message)]
struct Note {
    #[prost(uint64, tag = "1")]
    led_micros: u64,
    #[prost(uint64, tag = "2")]
    term: u64,
    #[prost(fixed64, tag = "3")]
    timeline: u64,
}

impl Note {
    fn is_from(&self, term: Term, timeline: Timeline) -> bool {
        self.term == term.0 && self.timeline == timeline.0
    }

    fn led_time(&self) -> Duration {
        Duration::from_micros(self.led_micros)
    }
}

/// The stored idle times of a layer's leases. Each `reading` is the node's monotonic clock.
///
/// The layer calls [`Self::clear`] for each renewal and each end, and runs [`Self::store`] as a
/// chore when [`Self::is_due`] says so.
///
/// # Errors
/// The methods fail if the tree cannot be read or written.
#[derive(Debug)]
pub struct IdleTimes {
    tree: &'static str,
    previous_term: Option<Term>,
    /// The term for which [`Self::lead`] has succeeded.
    term: Option<Term>,
    led_time: LedTime,
    least_step: Duration,
    /// Whether this leader has taken over the marks of the previous one.
    continues_marks: bool,
    /// False only if the tree does not exist. It saves a lookup for each renewal.
    may_have_marks: bool,
    /// The inherited leases that were not renewed yet, with the led time since which they are idle.
    idle_since: HashMap<u64, Duration>,
    /// The leases whose marks may have yet to be stored.
    unmarked: Vec<u64>,
}

impl IdleTimes {
    /// Keeps its entries in `tree`, which must belong to the layer.
    #[must_use]
    pub fn new(tree: &'static str) -> Self {
        Self {
            tree,
            previous_term: None,
            term: None,
            led_time: LedTime::default(),
            least_step: LedTime::SHORTEST_STEP,
            continues_marks: false,
            may_have_marks: true,
            idle_since: HashMap::new(),
            unmarked: Vec::new(),
        }
    }

    /// Takes the argument of [`Layer::succeed`](super::Layer::succeed).
    pub fn succeed(&mut self, previous_term: Option<Term>) {
        self.previous_term = previous_term;
    }

    /// For a node that begins to lead: returns how long each of these leases has been idle at
    /// least.
    pub fn lead(
        &mut self,
        term: Term,
        state: &ReadTxn,
        reading: Duration,
        ids: &[u64],
    ) -> Result<Vec<(u64, Duration)>, LayerError> {
        // Within one term, memory is newer than the state: the delete of a mark may still be on its
        // way.
        if !self.has_led(term) {
            self.load(state, reading, ids)?;
            self.term = Some(term);
        }
        let now = self.led_time.now(reading);
        let mut known = std::mem::take(&mut self.idle_since);
        let mut idle_times = Vec::with_capacity(ids.len());
        for &id in ids {
            let since = known.remove(&id);
            if since.is_none() {
                self.unmarked.push(id);
            }
            let since = since.unwrap_or(now);
            self.idle_since.insert(id, since);
            idle_times.push((id, now.saturating_sub(since)));
        }
        Ok(idle_times)
    }

    pub(crate) fn has_led(&self, term: Term) -> bool {
        self.term == Some(term)
    }

    /// Stores less often, for things whose time to live is long.
    pub(crate) fn set_least_step(&mut self, step: Duration) {
        self.least_step = step.max(LedTime::SHORTEST_STEP);
    }

    /// Reads what the previous leader has stored.
    fn load(&mut self, state: &ReadTxn, reading: Duration, ids: &[u64]) -> Result<(), LayerError> {
        self.may_have_marks = true;
        self.idle_since.clear();
        self.unmarked.clear();
        let note = self.decode_note(state.get(self.tree, NOTE_KEY)?)?;
        let timeline = state.view().superblock.timeline;
        if let Some(previous) = self.previous_term
            && note.is_from(previous, timeline)
        {
            for &id in ids {
                if let Some(mark) = state.get(self.tree, &id.to_be_bytes())? {
                    let since = self.decode_mark(&mark)?;
                    self.idle_since.insert(id, since);
                }
            }
        }
        self.continues_marks = !self.idle_since.is_empty();
        self.led_time = LedTime::resume(note.led_time(), reading);
        self.may_have_marks = state.tree_info(self.tree)?.is_some();
        Ok(())
    }

    /// Ends the idle time of a lease that `txn` renews or ends. This writes only if the lease has a
    /// mark.
    pub fn clear(&mut self, txn: &mut LayerTxn<'_>, id: u64) -> Result<(), LayerError> {
        let has_mark = self.wake(txn, id)?;
        if has_mark {
            txn.frees_space();
            txn.delete(self.tree, &id.to_be_bytes())?;
        }
        Ok(())
    }

    /// As [`Self::clear`], between two transactions of `batch`. The delete is a transaction of its
    /// own.
    pub(crate) fn clear_between_txns(
        &mut self,
        batch: &mut Batch,
        id: u64,
    ) -> Result<(), LayerError> {
        let has_mark = self.wake(batch, id)?;
        if !has_mark {
            return Ok(());
        }
        batch.begin_txn();
        if let Err(error) = batch.delete(self.tree, &id.to_be_bytes()) {
            batch.rollback_txn();
            return Err(error.into());
        }
        batch.commit_txn();
        Ok(())
    }

    /// Ends the idle times of all leases.
    pub fn clear_all(&mut self, txn: &mut LayerTxn<'_>) -> Result<(), LayerError> {
        self.idle_since.clear();
        txn.drop_tree(self.tree)?;
        Ok(())
    }

    /// Prevents a new mark. Returns whether there is one already, which the caller must delete.
    fn wake(&mut self, batch: &Batch, id: u64) -> Result<bool, LayerError> {
        self.idle_since.remove(&id);
        if !self.may_have_marks {
            return Ok(false);
        }
        Ok(batch.get(self.tree, &id.to_be_bytes())?.is_some())
    }

    /// Whether [`Self::store`] should run. Call it with each call for chores, because it also
    /// advances the led time.
    pub fn is_due(&mut self, applied: &ReadTxn, reading: Duration) -> Result<bool, LayerError> {
        self.led_time.now(reading);
        let Some(term) = self.term else {
            return Ok(false);
        };
        if self.idle_since.is_empty() {
            self.unmarked.clear();
            return Ok(false);
        }
        let note = self.decode_note(applied.get(self.tree, NOTE_KEY)?)?;
        let is_worth_storing =
            self.led_time
                .is_worth_storing(reading, note.led_time(), self.least_step);
        if !note.is_from(term, applied.view().superblock.timeline) {
            // Without a note of this term, the next leader would not trust the marks.
            return Ok(is_worth_storing || self.continues_marks);
        }
        while let Some(id) = self.unmarked.last() {
            if self.idle_since.contains_key(id)
                && applied.get(self.tree, &id.to_be_bytes())?.is_none()
            {
                return Ok(true);
            }
            self.unmarked.pop();
        }
        Ok(is_worth_storing)
    }

    /// Stores the led time, and some of the missing marks.
    pub fn store(&mut self, txn: &mut LayerTxn<'_>) -> Result<(), LayerError> {
        let Some(term) = self.term else { return Ok(()) };
        if self.idle_since.is_empty() {
            return Ok(());
        }
        txn.may_take_long()?;
        txn.frees_space();
        let timeline = txn.timeline();
        let stored = self.decode_note(txn.get(self.tree, NOTE_KEY)?)?;
        if !stored.is_from(term, timeline) && !self.continues_marks {
            txn.drop_tree(self.tree)?;
        }
        self.may_have_marks = true;
        for id in self.unmarked.iter().rev().take(MARKS_AT_ONCE) {
            if let Some(since) = self.idle_since.get(id) {
                txn.put(self.tree, &id.to_be_bytes(), &micros(*since).to_be_bytes())?;
            }
        }
        let led_micros = micros(self.led_time.now(txn.now()));
        let note = Note {
            led_micros,
            term: term.0,
            timeline: timeline.0,
        };
        txn.put(self.tree, NOTE_KEY, &note.encode_to_vec())
    }

    /// A missing note is from no term.
    fn decode_note(&self, entry: Option<Entry<'_>>) -> Result<Note, LayerError> {
        let Some(entry) = entry else {
            return Ok(Note::default());
        };
        let bytes = entry.value.to_vec()?;
        Note::decode(&bytes[..]).map_err(|error| LayerError::unreadable(self.tree, error))
    }

    fn decode_mark(&self, entry: &Entry<'_>) -> Result<Duration, LayerError> {
        let bytes = entry.value.to_vec()?;
        let bytes = bytes
            .try_into()
            .map_err(|_| LayerError::unreadable(self.tree, "a mark is not 8 bytes long"))?;
        Ok(Duration::from_micros(u64::from_be_bytes(bytes)))
    }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}
