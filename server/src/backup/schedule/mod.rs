//! Scheduled backups. The nodes agree through the log on which of them takes the next one.
//!
//! Once a second, each node with a schedule for a target reads that target's [record](record::Record) in the tree
//! `$backup`. If a backup is due and unclaimed, the node claims it with a compare-and-set transaction. Of several
//! concurrent claims exactly one succeeds, whichever node leads.
//!
//! | backup | this node | action |
//! | --- | --- | --- |
//! | not due | any | wait |
//! | due, unclaimed | a follower, or the only member | claim it |
//! | due, unclaimed | the leader of other nodes | claim it after [`LEADER_DELAY`], because followers are less busy |
//! | claimed by another node | any | claim it if the record is unchanged for [`LEASE`]: that node is gone |
//! | claimed by this node, not running | any | claim it again: this node has restarted |
//!
//! The holder renews its claim every [`RENEW`]. It cancels the run [`GIVE_UP`] after *sending* its last committed
//! renewal. Other nodes wait longer, and count from *seeing* that renewal. So the holder stops before another node
//! starts, without synchronized clocks. A store request in flight may still arrive late; the engine detects a backup
//! that another writer has changed.
//!
//! A backup dated in the future implies a wrong clock on its writer or its reader. Its age is unknown, so the next
//! backup is due. Two nodes whose clocks disagree would then alternate without a pause. To prevent that, each node also
//! measures the time since its own last turn with its monotonic clock, and takes at most one backup per period.
//!
//! Any node may retry a failed backup after [`RETRY`]. A node does not claim while it runs a manual backup. Records
//! carry the cluster id, so a restored cluster ignores those of the old cluster.
//!
//! A record names no place, because nodes may reach one place by different paths. Instead, each node lists a place when it
//! first meets it, at its start or after a reload. If it finds none of the backups that the record tells of, it clears
//! the record, so that a backup is due at once.
//!
//! | file | job |
//! | --- | --- |
//! | `record` | reads and updates the replicated record |
//! | `due` | the table above, as functions |
//! | `turn` | one backup, from its claim to its result |
//! | `care` | test restores and expiry, in turns of their own |

pub(crate) mod care;
mod due;
pub mod record;
mod turn;

use std::collections::HashMap;
use std::convert::Infallible;
use std::path::Path;
use std::time::Duration;

use calamus_proto::v1::{Consistency, RunKind};
use calamus_replication::{Leadership, Node};
use tokio::time::Instant;
use tracing::{info, warn};

use self::due::{Claimant, OwnTurns, kind_due, may_claim};
use self::record::{Record, VersionedRecord};
use self::turn::Turn;
use super::runs::Runs;
use super::targets::{CurrentTargets, PlaceUrl, Plan, Targets};
use crate::config::file::BackupSettings;
use crate::peer::clock::now_micros;

/// How often a node reads the records.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long the leader leaves a due backup to its followers.
pub const LEADER_DELAY: Duration = Duration::from_secs(10);
#[doc(hidden)]
#[deprecated(note = "use `LEADER_DELAY`")]
pub use LEADER_DELAY as LEADER_PATIENCE;
/// A claim that is unchanged for this long has expired.
pub const LEASE: Duration = Duration::from_secs(60);
/// How often a claim is renewed.
pub const RENEW: Duration = Duration::from_secs(5);
/// A run is cancelled if its claim cannot be renewed for this long.
pub const GIVE_UP: Duration = Duration::from_secs(30);
// Half of the lease remains for a cancelled run to stop.
const _: () = assert!(GIVE_UP.as_secs() * 2 <= LEASE.as_secs() && RENEW.as_secs() * 4 <= GIVE_UP.as_secs());

/// The delay before a failed backup is retried.
pub const RETRY: Duration = Duration::from_secs(60);

/// This node's local state for one scheduled target.
#[derive(Default)]
struct TargetTimers {
    /// The record's version, and when this node first saw that version.
    seen: Option<(u64, Instant)>,
    /// When this node first found a backup due at that version.
    due_since: Option<Instant>,
    own: OwnTurns,
    /// When this node last began a test restore.
    tested: Option<std::time::Instant>,
    /// The place that this node has compared with the record.
    place: Option<PlaceUrl>,
}

/// Takes scheduled backups until the node stops.
pub async fn keep(node: &Node, settings: &BackupSettings, targets: &Targets, runs: &Runs) -> Infallible {
    let mut settings = settings.clone();
    for (name, target) in &mut settings.targets {
        target.url = targets.place(name).unwrap_or(&target.url).clone();
    }
    keep_current(node, &std::env::temp_dir(), Targets::new(&settings).fixed(), runs).await
}

/// As [`keep`], with targets that may change. `home` is the default place for test restores.
pub(crate) async fn keep_current(node: &Node, home: &Path, current: CurrentTargets, runs: &Runs) -> Infallible {
    let targets = current.borrow().clone();
    care::clear_scratch(node, home, &targets).await;
    let mut all_timers = HashMap::<String, TargetTimers>::new();
    let mut tick = tokio::time::interval(POLL_INTERVAL);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tick.tick().await;
        let names: Vec<String> = current.borrow().scheduled().map(|(name, _)| name.clone()).collect();
        for target in names {
            let timers = all_timers.entry(target.clone()).or_default();
            timers.tend(node, home, &current, &target, runs).await;
        }
    }
}

/// What a target needs next.
#[derive(Clone, Copy)]
enum Chore {
    Backup(RunKind),
    Test,
}

impl TargetTimers {
    /// Does what is due for one target, if this node gets the claim.
    async fn tend(
        &mut self,
        node: &Node,
        home: &Path,
        current: &CurrentTargets,
        target: &str,
        runs: &Runs,
    ) -> Option<()> {
        let targets = current.borrow().clone();
        let (plan, known) = (targets.plan(target)?, VersionedRecord::read(node, target).await?);
        let mut known = self.compare_place(node, &targets, target, known).await?;
        let chore = self.chore_to_claim(node, target, plan, &known).filter(|_| runs.now().is_none())?;
        if let Chore::Backup(kind) = chore {
            let (began, turn) = (Instant::now(), Turn::claim(node, target, known).await?);
            let result = turn.take(&targets, runs, kind, plan.schedule.bytes_per_second).await;
            self.own.note(kind, began, &result);
            match result {
                Ok(()) => info!(backup_target = target, kind = kind.as_str_name(), "scheduled backup finished"),
                Err(error) => warn!(backup_target = target, why = %error, "scheduled backup failed"),
            }
            if !plan.care.is_set() {
                return Some(());
            }
            // A follower must first apply the release of its own claim.
            node.read(Consistency::Linearizable).await.ok()?;
            known = VersionedRecord::read(node, target).await.filter(|known| known.record.running.is_none())?;
        }
        let is_test_due = self.is_test_due(node, target, plan, &known.record);
        self.tested = is_test_due.then(std::time::Instant::now).or(self.tested);
        care::look_after(node, home, current, target, known, is_test_due).await;
        Some(())
    }

    /// Clears a record that tells of backups in another place. Returns the record if the schedule can go by it.
    async fn compare_place(
        &mut self,
        node: &Node,
        targets: &Targets,
        target: &str,
        known: VersionedRecord,
    ) -> Option<VersionedRecord> {
        let place = targets.place(target).ok()?;
        if self.place.as_ref() == Some(place) {
            return Some(known);
        }
        // A running backup may be the first in this place, or have begun in the old one.
        if known.record.running.is_some() {
            return Some(known);
        }
        if known.record.success_micros.is_some() {
            let (all, name) = (targets.clone(), target.to_owned());
            let listed = tokio::task::spawn_blocking(move || all.open(&name, None).ok()?.list().ok()).await.ok()?;
            // At a start, an unreadable place is more likely down than new.
            if listed.map_or(self.place.is_some(), |catalog| catalog.chains.is_empty()) {
                let cleared = Record { cluster_id: known.record.cluster_id.clone(), ..Record::default() };
                known.replace(node, target, cleared).await.ok()??;
                warn!(backup_target = target, "no backup was found in this target's place; a full one is due");
                care::forget(node, target, &targets.plan(target)?.care).await;
                *self = TargetTimers { place: Some(place.clone()), ..TargetTimers::default() };
                return None;
            }
        }
        if self.place.replace(place.clone()).is_some() {
            (self.own, self.tested) = Default::default();
        }
        Some(known)
    }

    fn is_test_due(&self, node: &Node, target: &str, plan: &Plan, record: &Record) -> bool {
        let is_due =
            |every| care::is_due(&care::local(node.engine(), target, &plan.care), every, now_micros(), self.tested);
        record.success_micros.is_some() && plan.care.test_every.is_some_and(is_due)
    }

    /// What this node should claim now, if anything.
    fn chore_to_claim(&mut self, node: &Node, target: &str, plan: &Plan, known: &VersionedRecord) -> Option<Chore> {
        let now = Instant::now();
        if self.seen.is_some_and(|(version, _)| version != known.version) {
            (self.seen, self.due_since) = (None, None);
        }
        let (_, seen_at) = *self.seen.get_or_insert((known.version, now));
        let backup = kind_due(plan.schedule, &known.record, now_micros(), self.own).map(Chore::Backup);
        let due = backup.or_else(|| self.is_test_due(node, target, plan, &known.record).then_some(Chore::Test))?;
        let claimant = Claimant {
            raft_id: node.engine().identity().raft_id.0,
            leads_others: matches!(*node.leadership().borrow(), Leadership::Leading { .. }) && node.members().len() > 1,
            unchanged_for: now - seen_at,
            due_for: now - *self.due_since.get_or_insert(now),
        };
        may_claim(&known.record, claimant).then_some(due)
    }
}
