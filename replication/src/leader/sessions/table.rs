//! The leader's in-memory session state, which has two parts with different lifetimes.
//!
//! The *cache* of the staged state is cleared when staged batches are dropped, and is reloaded from
//! the tree. *Remembered answers* last for the whole term, because a sent answer cannot be taken
//! back.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use calamus_disk::ids::{Term, Timeline};
use calamus_engine::replica::FailPoints;
use calamus_engine::txn::Batch;
use calamus_proto::v1::{TxnResponse, TxnSession};
use prost::Message;
use tokio::time::Instant;

use super::SessionLimits;
use super::idle::IdleSessions;
use super::layout::{
    FIRST_OWNER_KEY, FIRST_SESSION_KEY, SessionId, SessionRecord, StoredOutcome, TREE,
};
use super::room::OwnerCounts;
use crate::error::TxnError;
use crate::layer::LayerError;

/// Identifies a session transaction. All of its copies have the same value.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct SessionTxn {
    pub(crate) session: SessionId,
    pub(crate) sequence: u64,
}

impl From<TxnSession> for SessionTxn {
    fn from(session: TxnSession) -> Self {
        Self {
            session: SessionId(session.id),
            sequence: session.sequence,
        }
    }
}
/// Permission to execute a copy.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Permit {
    pub(crate) copy: SessionTxn,
    pub(super) fingerprint: u64,
    /// The session's floor. Outcomes below it may be dropped.
    pub(super) floor: u64,
}

/// Drops the results of a response that is larger than `max_bytes`, before it is stored or
/// remembered.
pub(super) fn limit_results(response: TxnResponse, max_bytes: usize) -> TxnResponse {
    if response.results.is_empty() || response.encoded_len() <= max_bytes {
        return response;
    }
    TxnResponse {
        results: Vec::new(),
        results_dropped: true,
        ..response
    }
}

/// A remembered answer that has no log entry.
#[derive(Clone, Debug)]
pub(super) struct Remembered {
    pub(super) fingerprint: u64,
    pub(super) answer: Result<TxnResponse, TxnError>,
}

/// A summary of a session's stored outcomes.
#[derive(Default, Debug)]
pub(super) struct Stored {
    /// The highest floor that any outcome records.
    pub(super) floor: u64,
    /// The size of each outcome in bytes, by sequence.
    pub(super) outcomes: BTreeMap<u64, usize>,
}

impl Stored {
    /// The number and total size of the outcomes below `floor`.
    pub(super) fn below(&self, floor: u64) -> (usize, usize) {
        let mut count = 0;
        let mut total_bytes = 0;
        for (_, bytes) in self.outcomes.range(..floor) {
            count += 1;
            total_bytes += bytes;
        }
        (count, total_bytes)
    }

    /// The total size of the unacknowledged outcomes.
    pub(super) fn held_bytes(&self, floor: u64) -> usize {
        self.outcomes.range(floor..).map(|(_, bytes)| bytes).sum()
    }
}

/// A session that exists in the newest staged state.
#[derive(Debug)]
pub(super) struct StagedSession {
    pub(super) ttl_millis: u64,
    /// 0 for none. It is valid only while the cache is complete.
    pub(super) owner: u64,
    /// Loaded on first use.
    pub(super) stored: Option<Stored>,
}

/// A session's activity in the current term.
#[derive(Default, Debug)]
pub(super) struct TermMemory {
    pub(super) floor: u64,
    pub(super) last_used_micros: u64,
    pub(super) answers: BTreeMap<u64, Remembered>,
}

/// The leader's view of all sessions.
#[derive(Debug, Default)]
pub(crate) struct Sessions {
    /// How often to look for expired sessions, and when to do so next.
    pub(super) expiry_interval: Duration,
    pub(super) next_expiry: Option<Instant>,
    pub(super) idle: IdleSessions,
    /// The sessions that the open transaction has removed because they expired.
    pub(crate) just_expired: usize,
    /// Outcomes delayed by the fail point `session_result_not_in_batch`.
    pub(super) late: Vec<([u8; 17], Vec<u8>)>,
    pub(super) limits: SessionLimits,
    term: Option<Term>,
    /// The first clock reading in this term.
    began_micros: Option<u64>,
    /// Whether `known` contains all sessions.
    pub(super) listed: bool,
    /// The timeline at the last listing. Sessions from other timelines count as expired.
    timeline: Option<Timeline>,
    pub(super) known: HashMap<SessionId, StagedSession>,
    /// Valid only while `known` contains all sessions.
    pub(super) owner_counts: OwnerCounts,
    pub(super) memory: HashMap<SessionId, TermMemory>,
    /// How many answers are remembered.
    remembered: usize,
}

/// The tree contains a value that cannot be decoded.
pub(super) fn unreadable(what: String) -> LayerError {
    LayerError::unreadable(TREE, what)
}

impl Sessions {
    pub(crate) fn new(limits: SessionLimits, expiry_interval: Duration) -> Self {
        Self {
            limits,
            expiry_interval,
            ..Self::default()
        }
    }

    /// Called when this node starts leading. Remembered answers survive if the term is unchanged.
    pub(super) fn begin_term(&mut self, term: Term) {
        self.forget_staged();
        self.late.clear();
        self.next_expiry = Some(Instant::now() + self.expiry_interval);
        if self.term != Some(term) {
            self.term = Some(term);
            self.began_micros = None;
            self.memory.clear();
            self.remembered = 0;
        }
    }

    /// Clears the cache of the staged state, after a staged or open batch was dropped.
    pub(super) fn forget_staged(&mut self) {
        self.known.clear();
        self.listed = false;
        self.just_expired = 0;
    }

    /// Loads all sessions into the cache.
    pub(super) fn list(&mut self, batch: &Batch) -> Result<(), LayerError> {
        if self.listed {
            return Ok(());
        }
        if let Some(mut cursor) = batch.cursor(TREE)? {
            let mut there = cursor.seek(&FIRST_SESSION_KEY)?;
            while there && let Some(id) = SessionId::from_key(cursor.key()) {
                let record =
                    SessionRecord::decode(&cursor.value().to_vec()?).map_err(unreadable)?;
                self.known.entry(id).or_insert(StagedSession {
                    ttl_millis: record.ttl_millis,
                    owner: 0,
                    stored: None,
                });
                there = cursor.next()?;
            }
        }
        self.load_owners(batch)?;
        self.timeline = Some(batch.timeline());
        self.listed = true;
        Ok(())
    }

    fn load_owners(&mut self, batch: &Batch) -> Result<(), LayerError> {
        if let Some(mut cursor) = batch.cursor(TREE)? {
            let mut there = cursor.seek(&FIRST_OWNER_KEY)?;
            while there && let Some(id) = SessionId::from_owner_key(cursor.key()) {
                // A malformed owner matches no user, as in the check of a session's owner.
                let bytes = <[u8; 8]>::try_from(cursor.value().to_vec()?);
                let owner = bytes.map_or(u64::MAX, u64::from_le_bytes);
                if let Some(known) = self.known.get_mut(&id) {
                    known.owner = owner;
                }
                there = cursor.next()?;
            }
        }
        self.owner_counts = OwnerCounts::default();
        for known in self.known.values() {
            self.owner_counts.add(known.owner);
        }
        Ok(())
    }

    /// Returns whether the session exists, and loads its outcomes if so.
    pub(super) fn find(&mut self, batch: &Batch, id: SessionId) -> Result<bool, LayerError> {
        if !id.is_of(batch.timeline()) {
            return Ok(false);
        }
        if !self.known.contains_key(&id) {
            if self.listed {
                return Ok(false);
            }
            let Some(entry) = batch.get(TREE, &id.key())? else {
                return Ok(false);
            };
            let record = SessionRecord::decode(&entry.value.to_vec()?).map_err(unreadable)?;
            self.known.insert(
                id,
                StagedSession {
                    ttl_millis: record.ttl_millis,
                    owner: 0,
                    stored: None,
                },
            );
        }
        let known = self.known.get_mut(&id).expect("it is known");
        if known.stored.is_none() {
            known.stored = Some(load(batch, id)?);
        }
        Ok(true)
    }

    pub(super) fn stored(&mut self, id: SessionId) -> &mut Stored {
        self.known
            .get_mut(&id)
            .and_then(|known| known.stored.as_mut())
            .expect("it was found")
    }

    /// Records a use of the session that acknowledges all sequences below `lowest`. Returns the
    /// floor.
    pub(super) fn used(&mut self, id: SessionId, lowest: u64, now_micros: u64) -> u64 {
        self.began_micros.get_or_insert(now_micros);
        let mut stored = self.stored(id).floor;
        if FailPoints::from_environment().is_set("sessions.stored_floor_ignored") {
            stored = 0;
        }
        let memory = self.memory.entry(id).or_default();
        memory.last_used_micros = memory.last_used_micros.max(now_micros);
        memory.floor = memory.floor.max(stored).max(lowest);
        let kept = memory.answers.split_off(&memory.floor);
        self.remembered -= memory.answers.len();
        memory.answers = kept;
        memory.floor
    }

    /// Whether another answer of this session can be remembered. Each session may have one beyond
    /// the limit, so that the answers of other sessions never stop it.
    pub(super) fn can_remember(&self, id: SessionId) -> bool {
        if self.remembered < self.limits.remembered {
            return true;
        }
        let memory = self.memory.get(&id);
        memory.is_none_or(|memory| memory.answers.is_empty())
    }

    /// Remembers a final answer that has no log entry. Must be called before the answer is sent.
    pub(crate) fn remember(&mut self, permit: &Permit, answer: &Result<TxnResponse, TxnError>) {
        if answer.as_ref().is_err_and(|error| error.retryable) {
            return;
        }
        let answer = answer
            .clone()
            .map(|response| limit_results(response, self.limits.remembered_bytes));
        let remembered = Remembered {
            fingerprint: permit.fingerprint,
            answer,
        };
        let memory = self.memory.entry(permit.copy.session).or_default();
        let replaced = memory.answers.insert(permit.copy.sequence, remembered);
        if replaced.is_none() {
            self.remembered += 1;
        }
    }

    /// Forgets remembered answers that will not be sent after all.
    pub(crate) fn forget_answers(&mut self, copies: impl IntoIterator<Item = SessionTxn>) {
        for copy in copies {
            let Some(memory) = self.memory.get_mut(&copy.session) else {
                continue;
            };
            let removed = memory.answers.remove(&copy.sequence);
            if removed.is_some() {
                self.remembered -= 1;
            }
        }
    }

    pub(crate) fn remembered(&self) -> usize {
        self.remembered
    }

    /// Forgets the answers of sessions that exist in neither the staged nor the applied state.
    /// Their ids are never reused. A removal that is only staged may still be dropped, so it does
    /// not count. Requires a complete cache.
    pub(super) fn sweep(&mut self, mut is_applied: impl FnMut(SessionId) -> bool) {
        if !self.listed {
            return;
        }
        let known = &self.known;
        let gone = self
            .memory
            .extract_if(|id, _| !known.contains_key(id) && !is_applied(*id));
        for (_, memory) in gone {
            self.remembered -= memory.answers.len();
        }
        self.check_invariants();
    }

    /// Requires a complete cache. It visits every session.
    fn check_invariants(&self) {
        debug_assert_eq!(
            self.owner_counts.total(),
            self.known.len(),
            "each session counts for one owner"
        );
        debug_assert_eq!(
            self.memory
                .values()
                .map(|memory| memory.answers.len())
                .sum::<usize>(),
            self.remembered,
            "each remembered answer counts once"
        );
    }

    /// How long a session has been idle at least, under this and earlier leaders.
    pub(super) fn idle_time(&self, id: SessionId, now_micros: u64) -> Duration {
        let began = self.began_micros.unwrap_or(now_micros);
        let memory = self.memory.get(&id);
        let used = memory.map_or(0, |memory| memory.last_used_micros);
        let in_this_term = Duration::from_micros(now_micros.saturating_sub(used.max(began)));
        self.idle.inherited(id) + in_this_term
    }

    /// The sessions that have been idle for `least_idle`, the longest idle first.
    pub(super) fn idle_for(&self, least_idle: Duration, now_micros: u64) -> Vec<SessionId> {
        let mut found = Vec::new();
        for id in self.known.keys() {
            let idle_time = self.idle_time(*id, now_micros);
            if idle_time >= least_idle {
                found.push((Reverse(idle_time), *id));
            }
        }
        found.sort_unstable();
        found.into_iter().map(|(_, id)| id).collect()
    }

    /// The sessions that have been idle for their time to live.
    pub(super) fn expired(&mut self, now_micros: u64) -> impl Iterator<Item = SessionId> + '_ {
        let began = *self.began_micros.get_or_insert(now_micros);
        let known = &self.known;
        let memory = &self.memory;
        let timeline = self.timeline;
        let idle = &self.idle;
        known.iter().filter_map(move |(id, known)| {
            let used = memory.get(id).map_or(0, |memory| memory.last_used_micros);
            let left = idle.time_left(*id, Duration::from_millis(known.ttl_millis));
            let idle_time = Duration::from_micros(now_micros.saturating_sub(used.max(began)));
            let is_over = left.is_zero() || idle_time > left;
            // A session from before a restore is unusable and must not count towards the limit.
            let elsewhere = timeline.is_some_and(|timeline| !id.is_of(timeline));
            (elsewhere || is_over).then_some(*id)
        })
    }
}

fn load(batch: &Batch, id: SessionId) -> Result<Stored, LayerError> {
    let mut stored = Stored::default();
    let Some(mut cursor) = batch.cursor(TREE)? else {
        return Ok(stored);
    };
    let mut there = cursor.seek(&id.outcome_key(0))?;
    while there && let Some(sequence) = id.sequence_of(cursor.key()) {
        let value = cursor.value().to_vec()?;
        let floor = StoredOutcome::lowest_unanswered(&value).map_err(unreadable)?;
        stored.floor = stored.floor.max(floor);
        stored.outcomes.insert(sequence, value.len());
        there = cursor.next()?;
    }
    Ok(stored)
}
