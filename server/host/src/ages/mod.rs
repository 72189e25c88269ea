//! The rule for deleting by age: **an age is time that the cluster has counted, and never the
//! difference of two dates.**
//!
//! Leases, sessions, keys and etcd's history count the [led time](LedTime) of their own database.
//! An [`AgeClock`] counts in the same way for what must also age while its database is closed:
//! backups, time series, dropped databases, and keys with a lifetime.
//!
//! | the thing has | it is old when |
//! | --- | --- |
//! | a [stamp](AgeClock::stamp) | the [count](AgeClock::counted) has advanced by its time |
//! | only a date | the clock has shown [only later dates](AgeClock::cutoff_micros) for its time |
//!
//! Each member counts in memory, and notes in a [`ClockLog`] when the wall clock moves otherwise.
//! Once anything has depended on the log, the members keep storing it in `default`, in the tree
//! `$clock` under the key `log`, as protobuf. Until then they write nothing.
//!
//! # Why nothing is deleted early
//!
//! | event | result |
//! | --- | --- |
//! | the clock is ahead, for however long | the count does not change, and the log has the earlier dates |
//! | the clock was behind when a thing got its date | the log has that date, until the thing's time is counted |
//! | a restart or a crash | the node continues from the stored log; the time since then is not counted, just like a step ahead |
//! | a node has not replayed the stored log yet | no date is old until its first linearizable read |
//! | a step was not stored, as on a full disk or before the first log | the start adds the date of the last record |
//! | several members store | a write is guarded by the log's version, and the others continue from it; no time counts twice |
//! | a member has counted more than a stamp | it reads the stamp's log before it answers, and so goes back |
//! | a restore, a recovery or a promotion | the log comes with the stamps, because both are in `default` |
//! | a stamp is stored in a named database | it names its log, and has no age in another or an older one |
//! | a member of an older release | it ignores the log, and deletes by its own rules |
//!
//! The leader stores the log a second after its start, and then ever more rarely. So the count advances
//! even if nodes restart often.

mod log;

use std::sync::Arc;
use std::time::Duration;

use calamus_disk::clock::unslewed;
use calamus_engine::ReadTxn;
use calamus_engine::replica::Engine;
use calamus_proto::v1::guard::Condition;
use calamus_proto::v1::operation::Kind;
use calamus_proto::v1::version_compare::Operator;
use calamus_proto::v1::{Consistency, Guard, Operation, Put, TxnRequest, VersionCompare};
use calamus_replication::error::{TxnError, reason};
use calamus_replication::layer::{ClusterCount, LayerError, LedTime};
use calamus_replication::{Node, disk_reads};
use parking_lot::Mutex;
use prost::Message;

pub use self::log::ClockLog;

const TREE: &str = "$clock";
const KEY: &str = "log";

/// A [`LedTime`] must be read at least twice a second.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The log is stored after a quarter of the node's uptime, within these bounds. A restart loses
/// that much of the count.
const MIN_STORE_INTERVAL: Duration = Duration::from_secs(1);
const MAX_STORE_INTERVAL: Duration = Duration::from_secs(300);
/// How often a stamp is tried while other members store the log first.
const STAMP_ATTEMPTS: usize = 10;

/// One process's view of the time that the cluster has counted. Clones share it. Each `node` is
/// that of `default`.
#[derive(Clone, Default)]
pub struct AgeClock(Arc<Mutex<Count>>);

#[derive(Default)]
struct Count {
    log: ClockLog,
    /// The version of the stored log that `log` continues; 0 for none.
    version: u64,
    /// Where that log is stored.
    origin: Origin,
    steady: LedTime,
    /// The value of `steady` up to which `log` has counted.
    uptime: Duration,
    /// The uptime at which the log is stored next.
    store_at: Duration,
    /// Whether anything has ever depended on the log.
    is_needed: bool,
    is_current: bool,
    /// Whether the clock was set back since this node last tried to store the log.
    was_set_back: bool,
    /// The last transaction before this process began, and its date; 0 if there was none.
    first_txn: u64,
    first_date_micros: u64,
}

impl Count {
    fn advance(&mut self, wall_micros: u64) {
        let uptime = self.steady.now(unslewed());
        let was_set_back = self.log.advance(uptime - self.uptime, wall_micros);
        self.uptime = uptime;
        if was_set_back {
            self.store_at = uptime;
            self.was_set_back = true;
        }
    }

    /// The last record before the start may show a step of the clock that was not stored.
    fn become_current(&mut self) {
        let is_newer_than_log = self.first_date_micros > 0 && self.version <= self.first_txn;
        if !self.is_current && is_newer_than_log {
            self.log.advance(Duration::ZERO, self.first_date_micros);
        }
        self.is_current = true;
    }

    /// Usually only the leader of `default` stores. The count of a member that has restarted is
    /// behind, so one that restarts often would otherwise hold back all others.
    fn is_store_due(&self, is_leader: bool) -> bool {
        let is_its_turn = is_leader || self.version == 0 || self.was_set_back;
        self.is_needed && is_its_turn && self.uptime >= self.store_at
    }

    fn postpone_store(&mut self) {
        let interval = (self.uptime / 4).clamp(MIN_STORE_INTERVAL, MAX_STORE_INTERVAL);
        self.store_at = self.uptime + interval;
    }

    fn continue_from(&mut self, stored: Stored) {
        if stored.version <= self.version {
            return;
        }
        self.log = stored.log;
        self.version = stored.version;
        self.is_needed = true;
        // The time up to now may precede that write.
        self.uptime = self.steady.now(unslewed());
        self.postpone_store();
    }
}

/// One history of `default`. The counts of two histories cannot be compared.
#[derive(Clone, PartialEq, Message)]
struct Origin {
    #[prost(bytes = "vec", tag = "1")]
    cluster_id: Vec<u8>,
    #[prost(fixed64, tag = "2")]
    timeline: u64,
}

impl Origin {
    fn of(engine: &Engine) -> Origin {
        Origin {
            cluster_id: engine.identity().cluster_id.0.to_be_bytes().to_vec(),
            timeline: engine.timeline().0,
        }
    }
}

/// A stamp that a named database stores.
#[derive(Message)]
struct NamedStamp {
    #[prost(uint64, tag = "1")]
    counted_micros: u64,
    /// A version of the stored log that has reached the count.
    #[prost(uint64, tag = "2")]
    version: u64,
    #[prost(message, required, tag = "3")]
    origin: Origin,
}

struct Stored {
    log: ClockLog,
    version: u64,
}

fn read(state: &ReadTxn) -> Result<Option<Stored>, LayerError> {
    let Some(entry) = state.get(TREE, KEY.as_bytes())? else {
        return Ok(None);
    };
    let log = ClockLog::decode(&entry.value.to_vec()?[..])
        .map_err(|error| LayerError::unreadable(TREE, error))?;
    let version = entry.version.0;
    Ok(Some(Stored { log, version }))
}

impl AgeClock {
    /// The clock of a process that has opened `default`.
    pub fn new(engine: &Engine) -> AgeClock {
        let applied = engine.applied();
        let count = Count {
            first_txn: applied.txn_id.0,
            first_date_micros: applied.wall_time_micros,
            ..Count::default()
        };
        AgeClock(Arc::new(Mutex::new(count)))
    }

    /// Whether this node has caught up with the stored log since its start. Until then, no date is
    /// old.
    pub fn is_current(&self) -> bool {
        self.0.lock().is_current
    }

    /// The date before which everything is older than `keep`. It and `wall_micros`, the present
    /// date, are microseconds since 1970. With a steady clock and no downtime, they are `keep`
    /// apart.
    pub fn cutoff_micros(&self, keep: Duration, wall_micros: u64) -> i64 {
        let mut count = self.0.lock();
        count.is_needed = true;
        if !count.is_current {
            return -i64::MAX;
        }
        count.advance(wall_micros);
        count.log.cutoff_micros(keep, wall_micros)
    }

    /// Has the log stored from now on, for a caller that will ask for a cutoff later.
    pub fn keep_stored(&self) {
        self.0.lock().is_needed = true;
    }

    /// The count, to compare with stamps that this node had applied before the call.
    ///
    /// # Errors
    /// If the stored log is damaged.
    pub async fn counted(&self, node: &Node) -> Result<Duration, TxnError> {
        self.refresh(node).await?;
        Ok(self.0.lock().log.counted())
    }

    /// Stores the count and returns it. Once any member has counted a time beyond it, that time has
    /// really passed since this call. Returns `None` if the disks are full: their last bytes are for
    /// the changes that free space.
    ///
    /// # Errors
    /// As any transaction. The caller's own change can always be sent again.
    pub async fn stamp(&self, node: &Node) -> Result<Option<Duration>, TxnError> {
        self.keep_stored();
        for _ in 0..STAMP_ATTEMPTS {
            self.catch_up(node).await?;
            self.0.lock().advance(node.wall_clock().micros());
            match self.store(node).await {
                Ok(Some(counted)) => return Ok(Some(counted)),
                Ok(None) => {}
                Err(error) if error.reason == reason::DISK_FULL => return Ok(None),
                Err(error) => {
                    let text = format!(
                        "the time could not be stored, so nothing was changed: {}",
                        error.message
                    );
                    return Err(TxnError::not_committed(error.reason, text));
                }
            }
        }
        let text = "other members keep storing the time first; nothing was changed, send it again";
        Err(TxnError::not_committed(reason::OVERLOADED, text))
    }

    /// As [`Self::stamp`], for a named database. [`ClusterCount::age`] reads it.
    ///
    /// # Errors
    /// As [`Self::stamp`], or if the disks are full.
    pub async fn named_stamp(&self, node: &Node) -> Result<Vec<u8>, TxnError> {
        let Some(counted) = self.stamp(node).await? else {
            let text = "the disks are too full to store the time";
            return Err(TxnError::not_committed(reason::DISK_FULL, text));
        };
        let count = self.0.lock();
        let stamp = NamedStamp {
            counted_micros: counted.as_micros().try_into().unwrap_or(u64::MAX),
            version: count.version,
            origin: count.origin.clone(),
        };
        Ok(stamp.encode_to_vec())
    }

    /// The background task of a member. It counts from when `wall_clock_is_checked`, because a clock
    /// that the others outvote would get into the log, and delay deletions.
    pub async fn keep_counting(
        &self,
        node: &Node,
        wall_clock_is_checked: impl Future<Output = ()>,
    ) -> ! {
        let mut leadership = node.leadership();
        while self.catch_up(node).await.is_err() {
            tokio::select! {
                Ok(()) = leadership.changed() => {}
                () = node.next_tick(POLL_INTERVAL) => {}
            }
        }
        wall_clock_is_checked.await;
        loop {
            let is_readable = self.refresh(node).await.is_ok();
            let is_leader = leadership.borrow().leading().is_some();
            let is_due = {
                let mut count = self.0.lock();
                count.advance(node.wall_clock().micros());
                count.is_store_due(is_leader)
            };
            if is_readable
                && is_due
                && let Err(error) = self.store(node).await
            {
                tracing::debug!(%error, "the counted time cannot be stored now");
            }
            node.next_tick(POLL_INTERVAL).await;
        }
    }

    /// Continues from the newest stored log. A node may start with an older state.
    pub(crate) async fn catch_up(&self, node: &Node) -> Result<(), TxnError> {
        node.read(Consistency::Linearizable).await?;
        self.refresh(node).await?;
        let origin = Origin::of(node.engine());
        let mut count = self.0.lock();
        count.origin = origin;
        count.become_current();
        Ok(())
    }

    /// Continues from what another member has stored.
    async fn refresh(&self, node: &Node) -> Result<(), LayerError> {
        let stored = disk_reads::read(node, |node| read(&node.engine().read())).await?;
        if let Some(stored) = stored {
            self.0.lock().continue_from(stored);
        }
        Ok(())
    }

    /// Returns the count that it has stored; `None` if another write came first.
    async fn store(&self, node: &Node) -> Result<Option<Duration>, TxnError> {
        let (log, version) = {
            let mut count = self.0.lock();
            count.postpone_store();
            count.was_set_back = false;
            (count.log.clone(), count.version)
        };
        let answer = node.system_txn(replacement(&log, version)).await?;
        if !answer.guards_held {
            return Ok(None);
        }
        let mut count = self.0.lock();
        count.version = count.version.max(answer.txn_id);
        Ok(Some(log.counted()))
    }
}

impl ClusterCount for AgeClock {
    fn age(&self, stamp: &[u8]) -> Option<Duration> {
        let stamp = NamedStamp::decode(stamp).ok()?;
        let count = self.0.lock();
        let continues_stamp = count.origin == stamp.origin && count.version >= stamp.version;
        if !count.is_current || !continues_stamp {
            return None;
        }
        let stamped = Duration::from_micros(stamp.counted_micros);
        Some(count.log.counted().saturating_sub(stamped))
    }
}

/// The transaction that replaces the log of `version`.
fn replacement(log: &ClockLog, version: u64) -> TxnRequest {
    let unchanged = VersionCompare {
        operator: Operator::Equal.into(),
        version,
    };
    let guard = Guard {
        tree: TREE.to_owned(),
        key: KEY.into(),
        condition: Some(Condition::Version(unchanged)),
    };
    let put = Kind::Put(Put {
        tree: TREE.to_owned(),
        key: KEY.into(),
        value: log.encode_to_vec().into(),
        tree_must_exist: false,
    });
    TxnRequest {
        guards: vec![guard],
        operations: vec![Operation { kind: Some(put) }],
        ..TxnRequest::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stamp_has_an_age_only_in_a_log_that_continues_its_own() {
        let origin = |cluster_id, timeline| Origin {
            cluster_id: vec![cluster_id],
            timeline,
        };
        let mut count = Count {
            version: 7,
            origin: origin(1, 1),
            is_current: true,
            ..Count::default()
        };
        count.log.advance(Duration::from_secs(5), 0);
        let clock = AgeClock(Arc::new(Mutex::new(count)));
        let age = |version, origin| {
            let stamp = NamedStamp {
                counted_micros: 2_000_000,
                version,
                origin,
            };
            clock.age(&stamp.encode_to_vec())
        };
        assert_eq!(age(7, origin(1, 1)), Some(Duration::from_secs(3)));
        assert_eq!(age(8, origin(1, 1)), None);
        assert_eq!(age(7, origin(2, 1)), None);
        assert_eq!(age(7, origin(1, 2)), None);
        clock.0.lock().is_current = false;
        assert_eq!(age(7, origin(1, 1)), None);
    }

    #[test]
    fn a_follower_stores_only_the_first_log_and_a_step_back() {
        let mut count = Count {
            is_needed: true,
            ..Count::default()
        };
        assert!(count.is_store_due(false));
        count.version = 7;
        assert!(!count.is_store_due(false));
        assert!(count.is_store_due(true));

        const HOUR_MICROS: u64 = 3_600_000_000;
        count.advance(2 * HOUR_MICROS);
        count.advance(HOUR_MICROS);
        assert!(count.is_store_due(false));
    }
}
