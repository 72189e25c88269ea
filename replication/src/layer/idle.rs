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

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::time::Duration;

use calamus_disk::ids::{Term, Timeline};
use calamus_engine::ReadTxn;
use calamus_engine::limits::tuned;
use calamus_engine::tree::btree::Entry;
use calamus_engine::txn::Batch;
use prost::Message;

use super::{LayerError, LayerTxn, LedTime};

const NOTE_KEY: &[u8] = b"time";
/// The most marks that one transaction writes. Each may change a page of its own.
const MARKS_AT_ONCE: usize = 512;
/// The most leases for which one search asks whether their marks are stored.
const LOOKED_AT: usize = 2 * MARKS_AT_ONCE;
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
    /// The led time at which this node last began to lead.
    began: Duration,
    least_step: Duration,
    /// Whether this leader has taken over the marks of the previous one.
    continues_marks: bool,
    /// Whether the tree still holds those marks, as far as their leases were not renewed.
    reads_marks: bool,
    /// False only if the tree does not exist. It saves a lookup for each renewal.
    may_have_marks: bool,
    /// The inherited leases that were not renewed yet, with the led time since which they are idle.
    idle_since: BTreeMap<u64, Duration>,
    /// The leases whose marks may have yet to be stored.
    unmarked: VecDeque<u64>,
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
            began: Duration::ZERO,
            least_step: LedTime::SHORTEST_STEP,
            continues_marks: false,
            reads_marks: false,
            may_have_marks: true,
            idle_since: BTreeMap::new(),
            unmarked: VecDeque::new(),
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
        let is_new_term = !self.has_led(term);
        self.begin(term, state, reading)?;
        let listed: HashSet<u64> = ids.iter().copied().collect();
        self.idle_since.retain(|id, _| listed.contains(id));
        let mut idle_times = Vec::with_capacity(ids.len());
        for &id in ids {
            let mut mark = None;
            if is_new_term {
                let found = self.earlier_mark(id, |tree, key| state.get(tree, key));
                mark = found.inspect_err(|_| self.term = None)?;
            }
            idle_times.push((id, self.adopt(id, mark)));
        }
        Ok(idle_times)
    }

    /// For a node that begins to lead: reads the note, and no mark.
    pub(super) fn begin(
        &mut self,
        term: Term,
        state: &ReadTxn,
        reading: Duration,
    ) -> Result<(), LayerError> {
        let note = self.decode_note(state.get(self.tree, NOTE_KEY)?)?;
        let entries = state.tree_info(self.tree)?.map(|tree| tree.entries);
        let timeline = state.view().superblock.timeline;
        let is_from_previous = self
            .previous_term
            .is_some_and(|previous| note.is_from(previous, timeline));
        if self.has_led(term) {
            // A load may have replaced the tree.
            self.reads_marks &= is_from_previous || note.is_from(term, timeline);
            self.may_have_marks |= entries.is_some();
        } else {
            let has_marks = entries.is_some_and(|with_note| with_note > 1);
            self.continues_marks = is_from_previous && has_marks;
            self.reads_marks = self.continues_marks;
            self.may_have_marks = entries.is_some();
            self.idle_since.clear();
            self.unmarked.clear();
            self.led_time = LedTime::resume(note.led_time(), reading);
            self.term = Some(term);
        }
        self.began = self.led_time.now(reading);
        Ok(())
    }

    /// The mark that an earlier leader has left, if it can be trusted. `get` reads any state of
    /// this term. The lease must not have been granted or renewed in this term.
    pub(super) fn earlier_mark<'a, E: Into<LayerError>>(
        &self,
        id: u64,
        get: impl FnOnce(&str, &[u8]) -> Result<Option<Entry<'a>>, E>,
    ) -> Result<Option<Duration>, LayerError> {
        if !self.reads_marks {
            return Ok(None);
        }
        let mark = get(self.tree, &id.to_be_bytes()).map_err(Into::into)?;
        mark.map(|mark| self.decode_mark(&mark)).transpose()
    }

    /// Takes over a lease that was not renewed since this node began to lead. Returns how long it
    /// had been idle at that moment.
    pub(super) fn adopt(&mut self, id: u64, mark: Option<Duration>) -> Duration {
        let since = self.idle_since.entry(id).or_insert_with(|| {
            if mark.is_none() {
                self.unmarked.push_back(id);
            }
            mark.unwrap_or(self.began)
        });
        self.began.saturating_sub(*since)
    }

    pub(crate) fn has_led(&self, term: Term) -> bool {
        self.term == Some(term)
    }

    /// Stores less often, for things whose time to live is long.
    pub(crate) fn set_least_step(&mut self, step: Duration) {
        self.least_step = step.max(LedTime::SHORTEST_STEP);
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
        self.reads_marks = false;
        self.began = self.led_time.now(txn.now());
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
        for _ in 0..LOOKED_AT {
            let Some(id) = self.unmarked.front() else {
                break;
            };
            if self.idle_since.contains_key(id)
                && applied.get(self.tree, &id.to_be_bytes())?.is_none()
            {
                return Ok(true);
            }
            self.unmarked.pop_front();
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
        let most_marks = tuned("leases.marks", MARKS_AT_ONCE);
        for id in self.unmarked.iter().take(most_marks) {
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
