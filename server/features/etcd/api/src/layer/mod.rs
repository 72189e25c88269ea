//! The part that runs on the leader: every request that writes, or that needs the leases' clock.
//!
//! # One revision, one transaction
//!
//! A request is one transaction of Calamus, so its changes, its entries in the log and its leases
//! commit together or not at all. The revision is the last one in the log, so no crash and no
//! failover can repeat or skip one.
//!
//! # Large deletes
//!
//! A delete writes a change for each key, and may exceed a transaction. Its request then commits
//! only a *deferred* delete: the range, and the positions reserved for it. From then on the
//! revision is decided. Further transactions carry it out, by whichever node leads, and other
//! writes of etcd's keys wait. Readers see the revision before, as a read in the past, until the
//! last part makes the new one visible. Only then does the client get its answer.
//!
//! # The format of the history
//!
//! The first write at version 5 of the database raises the format, in its own transaction. No older
//! program opens or follows such a database, so every reader and every later leader knows the format.
//! Each entry of the log tells its own form, and so the earlier history stays as it is.
//!
//! | file | role |
//! | --- | --- |
//! | `request` | the messages between a node and the leader |
//! | `writer` | the changes of one revision |
//! | `txn` | `Txn`, and the single operations |
//! | `read_ahead` | the keys that a queued request will need |
//! | `first_key` | the first of them, without decoding the request |
//! | `leases` | grants, renewals, expiry |
//! | `alarms` | raising and clearing alarms |
//! | `compaction` | when history is given up, and its removal |
//! | `ages` | how old the revisions are |
//! | `counts` | what the leader has done, for the metrics |
//! | `import` | the steps of an import |
//! | `jump` | where the revision continues after a restore or an import |

mod ages;
mod alarms;
mod compaction;
mod counts;
mod first_key;
mod import;
mod jump;
mod leases;
mod read_ahead;
mod request;
mod txn;
mod writer;

#[cfg(test)]
mod chores_test;
#[cfg(test)]
mod delta_test;
#[cfg(test)]
mod history_test;
#[cfg(test)]
mod import_test;
#[cfg(test)]
pub(crate) mod order_test;
#[cfg(test)]
mod postponed_test;
#[cfg(test)]
mod refusal_test;
#[cfg(test)]
mod stepped_test;
#[cfg(test)]
mod time_test;

use std::sync::Arc;
use std::time::Duration;

use calamus_disk::ids::Term;
use calamus_engine::{Batch, ReadTxn};
use calamus_replication::layer::{Agenda, Layer, LayerError, LayerTxn, LeaseTimes, PublicTree};
use calamus_replication::version::Capability;

pub use self::compaction::Retention;
use self::compaction::{Compactor, HistorySize, Stopwatch};
pub use self::counts::LeaderCounts;
pub(crate) use self::import::MAX_REVISION;
pub(crate) use self::request::{Command, Revoke};
pub use self::request::{Reply, Request};
use self::writer::Writer;
use crate::KEYS;
use crate::error::Refusal;
use crate::store::layout::TRAILER_BYTES;
use crate::store::{Budget, FORMAT_WITH_DELTAS, FORMAT_WITH_PARTS, LEASES, State, View};

/// What a client's write may read, while all other writes wait. That takes up to about 40 ms.
const READ_BYTES: usize = 256 << 20;

/// etcd's keys and leases, as a [`Layer`]. It writes nothing until a client does.
pub struct EtcdLayer {
    /// The staged state.
    cached: Option<State>,
    clock: LeaseTimes,
    /// Whether the last search for chores has left leases to look at.
    is_behind: bool,
    compactor: Compactor,
    stopwatch: Stopwatch,
    /// `None` between compactions.
    after_last_sweep: Option<HistorySize>,
    upkeep: Upkeep,
    counts: Arc<LeaderCounts>,
    begins_deltas: bool,
    has_warned_of_deltas: bool,
    /// Only the first write asks the version, so that the others cost no more.
    is_api_allowed: bool,
    policy: (&'static str, &'static [u8]),
}

/// What the next [`Command::Sweep`] has to do.
#[derive(Default, PartialEq)]
struct Upkeep {
    stores_idle_times: bool,
    stores_ages: bool,
    removes_history: bool,
}

/// The two ends of the history.
#[derive(Clone, Copy, Debug)]
struct Bounds {
    oldest: i64,
    revision: i64,
}

impl Bounds {
    fn of(state: &State) -> Bounds {
        Bounds {
            oldest: state.oldest(),
            revision: state.revision,
        }
    }

    /// Panics unless one request may lead to `after`. Only an import or a jump does more.
    fn check_step_to(self, after: Bounds) {
        assert!(
            matches!(after.revision.checked_sub(self.revision), Some(0 | 1)),
            "no revision is repeated or skipped: {after:?} follows {self:?}"
        );
        assert!(
            after.oldest == self.oldest || (self.oldest..=after.revision).contains(&after.oldest),
            "a compaction neither goes back nor passes the newest revision: {after:?} follows {self:?}"
        );
    }
}
impl EtcdLayer {
    /// `policy` is the tree and key under which the host stores its users; see
    /// [`Visitor::check`](crate::Visitor::check).
    #[must_use]
    pub fn new(retention: Option<Retention>, policy: (&'static str, &'static [u8])) -> Self {
        Self {
            cached: None,
            clock: leases::times(),
            is_behind: false,
            compactor: Compactor::new(retention),
            stopwatch: Stopwatch::default(),
            after_last_sweep: None,
            upkeep: Upkeep::default(),
            counts: Arc::default(),
            begins_deltas: false,
            has_warned_of_deltas: false,
            is_api_allowed: false,
            policy,
        }
    }

    /// If `wanted`, the history begins to hold only what differs between two values as soon as the
    /// database has [`Capability::EtcdDeltas`]. There is no way back. Otherwise that waits for
    /// [`Capability::EtcdCompactHistory`].
    #[must_use]
    pub fn with_deltas(mut self, wanted: bool) -> Self {
        self.begins_deltas = wanted;
        self
    }

    /// Lets the layer count its work in `counts`.
    #[must_use]
    pub fn with_counts(mut self, counts: Arc<LeaderCounts>) -> Self {
        self.counts = counts;
        self
    }

    fn dispatch(
        &mut self,
        writer: &mut Writer<'_, '_>,
        command: Command,
    ) -> Result<Reply, LayerError> {
        let mut reply = Reply::default();
        if command.changes_keys() {
            writer.state.check_usable()?;
            // A compaction may be what frees the space for the rest of the delete.
            if !writer.state.deferred.is_empty() && !matches!(command, Command::Compact(_)) {
                return Err(Refusal::DELETING.into());
            }
        }
        match command {
            Command::Write(_) | Command::Grant(_) if !self.is_api_allowed => {
                writer.txn.require(Capability::EtcdApi)?;
                self.is_api_allowed = true;
            }
            Command::Import(_) => writer.txn.require(Capability::EtcdImport)?,
            _ => {}
        }
        let adds_history = matches!(command, Command::Write(_) | Command::Import(_));
        if adds_history && !writer.state.has_parts() {
            self.raise_format(writer)?;
        }
        match command {
            Command::Write(operation) => {
                alarms::forget_past_shortage(writer)?;
                reply.response = Some(txn::run(writer, operation)?);
                reply.postponed = std::mem::take(&mut writer.postponed);
            }
            Command::Compact(revision) => {
                compaction::compact(writer, revision, &self.counts, &mut self.stopwatch)?
            }
            Command::Grant(grant) => {
                reply.lease = Some(leases::grant(writer, &mut self.clock, grant)?)
            }
            Command::Revoke(revoke) => leases::revoke(writer, &mut self.clock, revoke)?,
            Command::Expire(id) => leases::expire(writer, &mut self.clock, id, &self.counts)?,
            Command::Renew(id) => reply.lease = leases::renew(writer, &mut self.clock, id)?,
            Command::Describe(asked) => {
                reply.lease = leases::describe(writer, &mut self.clock, asked)?
            }
            Command::ListLeases(()) => reply.leases = leases::list(writer, &mut self.clock)?,
            Command::Continue(()) => writer.continue_deletes()?,
            Command::Sweep(()) => self.keep_up(writer)?,
            Command::Import(step) => import::run(writer, &mut self.clock, step)?,
            Command::Alarm(request) => reply.alarms = alarms::change(writer, request)?,
            Command::Reclaim(()) => compaction::reclaim(writer)?,
            Command::Shrink(()) => reply.shrink_passes = compaction::shrink(writer)?,
            Command::Shortage(shortage) => alarms::begin_shortage(writer, shortage)?,
            Command::Publish(mut member) => {
                writer.txn.exempt_from_quota();
                match member.client_ur_ls.pop() {
                    Some(url) => writer.state.urls.insert(member.id, url),
                    None => writer.state.urls.remove(&member.id),
                };
                writer.state.store(writer.txn)?;
            }
        }
        Ok(reply)
    }

    /// Moves to the smallest format that is allowed. Until then, writes continue in the older one.
    fn raise_format(&mut self, writer: &mut Writer<'_, '_>) -> Result<(), LayerError> {
        if writer.txn.allows(Capability::EtcdCompactHistory)? {
            return writer.state.raise_format(writer.txn, FORMAT_WITH_PARTS);
        }
        if !self.begins_deltas || writer.state.has_deltas() {
            return Ok(());
        }
        if let Err(why) = writer.txn.require(Capability::EtcdDeltas) {
            if !self.has_warned_of_deltas {
                tracing::warn!(%why, "etcd's history stays without deltas for now");
                self.has_warned_of_deltas = true;
            }
            return Ok(());
        }
        tracing::info!("etcd's history switches to deltas, which older versions cannot read");
        writer.state.raise_format(writer.txn, FORMAT_WITH_DELTAS)
    }

    fn keep_up(&mut self, writer: &mut Writer<'_, '_>) -> Result<(), LayerError> {
        // An import may have begun since this was due.
        if writer.state.importing.is_some() {
            return Ok(());
        }
        if self.upkeep.removes_history {
            compaction::sweep(
                writer,
                &self.counts,
                &mut self.stopwatch,
                &mut self.after_last_sweep,
            )?;
        }
        if self.upkeep.stores_idle_times {
            self.clock.store(writer.txn)?;
        }
        if self.upkeep.stores_ages {
            self.compactor.store_ages(writer)?;
        }
        Ok(())
    }
}

impl Layer for EtcdLayer {
    const NAME: &str = "etcd";
    /// Clients of Calamus' own API see a value without its revisions.
    const PUBLIC_TREES: &[PublicTree] = &[PublicTree::new(KEYS).with_trailer(TRAILER_BYTES)];
    type Request = Request;
    type Response = Reply;

    fn run(
        &mut self,
        txn: &mut LayerTxn<'_>,
        Request {
            command,
            may_postpone,
            policy,
        }: Request,
    ) -> Result<Reply, LayerError> {
        let command = command
            .ok_or_else(|| LayerError::refused("the leader runs an older version; upgrade it"))?;
        if let Some(checked) = policy {
            let (tree, key) = self.policy;
            let current = txn.get(tree, key)?.map_or(0, |entry| entry.version.0);
            if current != checked {
                return Err(Refusal::OLD_POLICY.into());
            }
        }

        // An error leaves the cache empty.
        let mut state = match self.cached.take() {
            Some(state) => state,
            None => State::read(&**txn)?,
        };
        let read_bytes = if matches!(command, Command::Write(_)) {
            READ_BYTES
        } else {
            usize::MAX
        };
        let mut writer = Writer::new(txn, &mut state, read_bytes, may_postpone);
        if writer.state.must_jump(writer.txn.timeline().0) {
            // A store without a state has no chores, so its first request makes it jump.
            if writer.state.format != 0 && !matches!(command, Command::Continue(())) {
                return Err(Refusal::DELETING.into());
            }
            jump::after_restore(&mut writer)?;
        }
        let before = Bounds::of(writer.state);
        let is_import = matches!(command, Command::Import(_));
        let is_frequent = matches!(command, Command::Write(_) | Command::Renew(_));
        let reply = self.dispatch(&mut writer, command)?;
        let is_deferred = writer.finish()?;
        if !is_import {
            before.check_step_to(Bounds::of(&state));
        }
        debug_assert!(
            is_frequent
                || State::read(&**txn)
                    .ok()
                    .is_none_or(|stored| stored == state),
            "the next leader reads the state that this one keeps in memory"
        );
        let revision = state.revision + i64::from(is_deferred);
        self.cached = Some(state);
        Ok(Reply {
            revision,
            is_deferred,
            ..reply
        })
    }

    fn read_ahead(state: &Batch, request: Request) {
        if let Some(command) = &request.command {
            read_ahead::command(state, command);
        }
    }

    fn first_key(request: &[u8]) -> Option<(&'static str, &[u8])> {
        Some((KEYS, first_key::first_key(request)?))
    }

    fn recover(&mut self, state: &ReadTxn) -> Result<(), LayerError> {
        match State::read(state) {
            // Damage is repaired once the node runs.
            Ok(_) | Err(LayerError::Storage(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    fn succeed(&mut self, previous_term: Option<Term>) {
        self.clock.succeed(previous_term);
    }

    fn lead(&mut self, term: Term, applied: &ReadTxn, now: Duration) -> Result<(), LayerError> {
        self.stopwatch = Stopwatch::default();
        self.clock.lead(term, applied, now)?;
        self.compactor.lead(applied, now)
    }

    fn forget(&mut self) {
        self.cached = None;
    }

    fn agenda(&self) -> Option<Agenda> {
        let retention = self.compactor.retention;
        Some(Agenda::open_while(move |applied| {
            has_work(applied, retention)
        }))
    }

    fn chores(&mut self, applied: &ReadTxn, now: Duration) -> Result<Vec<Request>, LayerError> {
        self.is_behind = false;
        let state = State::read(applied)?;
        let must_jump = state.must_jump(applied.view().superblock.timeline.0);
        let mut chores = Vec::new();
        if state.format == 0 {
            return Ok(Vec::new());
        }
        if must_jump || !state.deferred.is_empty() {
            chores.push(Command::Continue(()));
        }
        if !must_jump && state.check_usable().is_ok() {
            // These reads may miss, so they precede the calls that postpone their next check.
            self.upkeep = Upkeep {
                stores_idle_times: self.clock.must_store(applied, now)?,
                stores_ages: self.compactor.must_store_ages(applied, &state, now)?,
                removes_history: has_compacted_history(applied, &state)?,
            };
            if chores.is_empty() {
                let due = self.clock.due(applied, now)?;
                chores.extend(due.into_iter().map(|id| Command::Expire(id.cast_signed())));
                self.is_behind = self.clock.is_behind();
            }
            if let Some(revision) = self.compactor.due(applied, &state, now)? {
                chores.push(Command::Compact(revision));
            }
            if self.upkeep != Upkeep::default() {
                chores.push(Command::Sweep(()));
            }
        }
        Ok(chores.into_iter().map(Request::from).collect())
    }

    fn is_behind(&self) -> bool {
        self.is_behind
    }
}

/// Whether a chore is due, or will be without a further request.
fn has_work(applied: &ReadTxn, retention: Option<Retention>) -> Result<bool, LayerError> {
    let state = State::read(applied)?;
    if state.format == 0 {
        return Ok(false);
    }
    if state.must_jump(applied.view().superblock.timeline.0) || !state.deferred.is_empty() {
        return Ok(true);
    }
    if state.check_usable().is_err() {
        return Ok(false);
    }
    let has_leases = applied
        .tree_info(LEASES)?
        .is_some_and(|tree| tree.entries > 0);
    Ok(has_leases
        || compaction::is_pending(retention, &state)
        || has_compacted_history(applied, &state)?)
}

fn has_compacted_history(applied: &ReadTxn, state: &State) -> Result<bool, LayerError> {
    let budget = Budget::unlimited();
    let first = View::new(applied, 0, &[], &budget).first_change()?;
    Ok(first.is_some_and(|first| first.revision < state.oldest()))
}
