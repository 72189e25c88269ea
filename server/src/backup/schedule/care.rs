//! Test restores and expiry. A node claims the target for them as for a backup: when a test is due, and after each
//! attempt at a backup, because a failure may mean that the target is full.
//!
//! # Why the last good backup is never removed
//!
//! Expiry removes whole chains, and never the newest. But the newest may be the damaged one. So before it removes any
//! chain, the node reads every byte of the newest, and stops if that fails. After a restore that has failed, it removes
//! nothing until one succeeds. It holds the claim meanwhile, so no scheduled backup begins a newer, unread chain. It also
//! stops if a reload has changed the target: the operator may just have corrected its retention.
//!
//! The results are JSON in the tree `$backup-care`, by target. A node of version 0.1.0 would drop them from `$backup`.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use calamus_engine::backup::{BackupProgress, Backups, Keep, NewNode, RestoreOptions};
use calamus_engine::care::check_directory;
use calamus_engine::replica::{Engine, SpaceLevel};
use calamus_engine::tree::page::PAGE_BYTES;
use calamus_engine::{Disk, RealDisk};
use calamus_proto::v1::operation::Kind;
use calamus_proto::v1::{BackupCare, Operation, Put, TxnRequest};
use calamus_replication::Node;
use serde::{Deserialize, Serialize};
use tracing::{info, warn};

use super::record::VersionedRecord;
use super::turn::Turn;
use crate::backup::targets::{CurrentTargets, Plan, Targets};
use crate::config::file::CareSettings;
use crate::peer::clock;

const TREE: &str = "$backup-care";

/// A failed test is repeated after this time.
const RETEST: Duration = Duration::from_secs(3600);
/// What a test restore must leave free on its disk, which may be the node's.
const SPARE_BYTES: u64 = 1 << 30;

/// The results for one target. Empty errors mean success.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Results {
    cluster_id: String,
    /// When the last test ended, in microseconds since 1970.
    pub tested_micros: Option<u64>,
    tested_by: String,
    pub test_error: String,
    /// The last test that got as far as a restore has failed.
    is_unsound: bool,
    pub expiry_error: String,
}

/// The results in this node's applied state, as far as `care` still asks for them.
pub fn local(engine: &Engine, target: &str, care: &CareSettings) -> Results {
    let value = engine.read().get(TREE, target.as_bytes()).ok().flatten().and_then(|entry| entry.value.to_vec().ok());
    let cluster_id = engine.identity().cluster_id.to_string();
    let found = value.and_then(|value| serde_json::from_slice::<Results>(&value).ok());
    let mut results = found.filter(|found| found.cluster_id == cluster_id).unwrap_or_default();
    if care.test_every.is_none() {
        results = Results { expiry_error: results.expiry_error, ..Results::default() };
    }
    if !care.expires() {
        results.expiry_error.clear();
    }
    Results { cluster_id, ..results }
}

/// The results of all targets, for the status.
pub fn all(engine: &Engine, targets: &Targets) -> Vec<BackupCare> {
    let describe = |(target, plan): (&String, &Plan)| {
        let Results { tested_micros, tested_by, test_error, expiry_error, .. } = local(engine, target, &plan.care);
        let tested_at = tested_micros.map(|micros| micros / 1_000_000);
        BackupCare { target: target.clone(), tested_at, tested_by, test_error, expiry_error }
    };
    targets.scheduled().filter(|(_, plan)| plan.care.is_set()).map(describe).collect()
}

fn scratch(engine: &Engine, home: &Path, care: &CareSettings) -> PathBuf {
    care.test_dir.as_deref().unwrap_or(home).join(format!("restore-test-{:016x}", engine.identity().raft_id.0))
}

/// Removes what a crash during a test has left.
pub(super) async fn clear_scratch(node: &Node, home: &Path, targets: &Targets) {
    let configured = targets.scheduled().map(|(_, plan)| plan.care.clone());
    for care in configured.chain([CareSettings::default()]).collect::<Vec<_>>() {
        let _ = tokio::fs::remove_dir_all(scratch(node.engine(), home, &care)).await;
    }
}

/// Tests the newest chain if `is_test_due`, removes old chains, and records the results.
pub(super) async fn look_after(
    node: &Node,
    home: &Path,
    current: &CurrentTargets,
    target: &str,
    known: VersionedRecord,
    is_test_due: bool,
) {
    let (targets, current) = (current.borrow().clone(), current.clone());
    let Some(plan) = targets.plan(target).filter(|plan| is_test_due || plan.care.expires()).cloned() else { return };
    let Some(mut turn) = Turn::claim(node, target, known).await else { return };
    // The claim was guarded by the release of the last turn, so this node has applied that turn's results.
    let before = local(node.engine(), target, &plan.care);
    let (is_lost, name, as_begun) = (turn.is_over(), target.to_owned(), targets.clone());
    let is_over = move || is_lost() || !current.borrow().agrees_with(&as_begun, &name);
    let job = Job {
        engine: node.engine().clone(),
        target: target.to_owned(),
        scratch: is_test_due.then(|| scratch(node.engine(), home, &plan.care)),
        care: plan.care,
        is_over: Box::new(is_over),
    };
    let results = before.clone();
    let work = move || {
        let after = job.run(targets.open(&job.target, plan.schedule.bytes_per_second).map_err(text), results);
        (!(job.is_over)()).then_some(after)
    };
    if let Some(after) = turn.hold_during(work).await.flatten().filter(|after| *after != before) {
        store(node, target, &after).await;
    }
    turn.release(|_| ()).await;
}

/// Whether a test is due. `own` is this node's last one: as with backups, a wrong clock must not cause tests without end.
pub(super) fn is_due(results: &Results, every: Duration, now_micros: u64, own: Option<Instant>) -> bool {
    let passed = |age| age >= if results.test_error.is_empty() { every } else { every.min(RETEST) };
    match results.tested_micros.map(|at| clock::age(at, now_micros)) {
        Some(Some(age)) if !passed(age) => false,
        Some(_) => own.is_none_or(|at| passed(at.elapsed())),
        None => own.is_none_or(|at| at.elapsed() >= every.min(super::RETRY)),
    }
}

/// Drops the results for a target, whose place holds none of the backups that they describe.
pub(super) async fn forget(node: &Node, target: &str, care: &CareSettings) {
    if care.is_set() {
        store(node, target, &Results::default()).await;
    }
}

async fn store(node: &Node, target: &str, results: &Results) {
    let value = serde_json::to_vec(results).expect("strings and numbers are always JSON").into();
    let put = Put { tree: TREE.to_owned(), key: target.to_owned().into(), value, tree_must_exist: false };
    let request = TxnRequest { operations: vec![Operation { kind: Some(Kind::Put(put)) }], ..TxnRequest::default() };
    if let Err(error) = node.system_txn(request).await {
        warn!(backup_target = target, why = %error, "the result of a test restore or an expiry could not be recorded");
    }
}

fn text(error: impl ToString) -> String {
    error.to_string()
}

/// The blocking part.
struct Job {
    engine: Engine,
    target: String,
    care: CareSettings,
    /// Where to restore, if a test is due.
    scratch: Option<PathBuf>,
    is_over: Box<dyn Fn() -> bool + Send>,
}

impl Job {
    fn run(&self, backups: Result<Backups, String>, mut results: Results) -> Results {
        let target = &self.target;
        if let Some(scratch) = &self.scratch {
            let _ = std::fs::remove_dir_all(scratch);
            let tested = self.check_space(scratch).and(backups.clone()).and_then(|backups| {
                let tested = self.test(&backups, scratch);
                results.is_unsound = tested.is_err() && !self.is_short_of_space();
                tested
            });
            let _ = std::fs::remove_dir_all(scratch);
            match &tested {
                Ok(()) => info!(backup_target = target, "the newest backup was restored as a test, and is sound"),
                Err(why) => warn!(backup_target = target, why, "the test restore failed"),
            }
            (results.tested_micros, results.tested_by) = (Some(clock::now_micros()), self.engine.identity().name);
            results.test_error = tested.err().unwrap_or_default();
        }
        if self.care.expires() {
            let expired = backups.and_then(|backups| self.expire(&backups, &results));
            let why = expired.err().unwrap_or_default();
            if !why.is_empty() && why != results.expiry_error {
                warn!(backup_target = target, why, "old backups are not removed");
            }
            results.expiry_error = why;
        }
        results
    }

    fn check_space(&self, scratch: &Path) -> Result<(), String> {
        let parent = scratch.parent().unwrap_or(scratch);
        let needed = self.engine.status().page_count * PAGE_BYTES as u64 + SPARE_BYTES;
        if RealDisk::new().free_bytes(parent).map_err(text)? < needed {
            let (parent, mib) = (parent.display(), needed >> 20);
            return Err(format!("{parent} has less than the {mib} MiB free that a test needs; set `test_dir`"));
        }
        Ok(())
    }

    /// Whether a test on the node's own disk must give way to writes.
    fn is_short_of_space(&self) -> bool {
        self.care.test_dir.is_none() && self.engine.space().level != SpaceLevel::Normal
    }

    fn test(&self, backups: &Backups, scratch: &Path) -> Result<(), String> {
        let disk: Arc<dyn Disk> = Arc::new(RealDisk::new());
        let mut on_progress = |at| if self.is_short_of_space() { ControlFlow::Break(()) } else { self.proceed(at) };
        let node = NewNode { name: "test", listen: "", advertise: "", membership: None };
        match backups.restore(&disk, scratch, node, &RestoreOptions::default(), &mut on_progress) {
            Err(_) if self.is_short_of_space() => return Err("the node's disk ran short; set `test_dir`".to_owned()),
            restored => restored.map_err(text)?,
        };
        let findings = check_directory(&disk, scratch, &mut |_| {}).map_err(text)?.findings;
        findings.first().map_or(Ok(()), |finding| Err(format!("the restored database fails the check: {finding}")))
    }

    fn expire(&self, backups: &Backups, results: &Results) -> Result<(), String> {
        let mut keep = Keep::default();
        (keep.chains, keep.age) = (self.care.keep_chains.map(usize::from), self.care.keep_for);
        let planned = backups.expire(keep, true).map_err(text)?;
        if planned.removed.is_empty() {
            return Ok(());
        }
        if results.is_unsound {
            return Err("the last test restore failed, so an older backup may be the last good one".to_owned());
        }
        let read = backups.verify_newest(&mut |at| self.proceed(at));
        read.map_err(|error| format!("the newest chain cannot be read, so the older ones stay: {error}"))?;
        // An operator's backup may have begun a newer chain.
        if (self.is_over)() || backups.expire(keep, true).map_err(text)?.kept != planned.kept {
            return Ok(());
        }
        let done = backups.expire(keep, false).map_err(text)?;
        info!(
            backup_target = self.target,
            backups = done.removed.len(),
            bytes = done.bytes,
            "old backups were removed"
        );
        Ok(())
    }

    fn proceed(&self, _: BackupProgress) -> ControlFlow<()> {
        if (self.is_over)() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_test_is_due_at_first_after_its_interval_and_an_hour_after_a_failure() {
        let due = |tested_hour: Option<u64>, error: &str| {
            let tested_micros = tested_hour.map(|hour| hour * 3_600_000_000);
            is_due(
                &Results { tested_micros, test_error: error.to_owned(), ..Results::default() },
                24 * RETEST,
                360_000_000_000,
                None,
            )
        };
        assert_eq!([None, Some(76), Some(77), Some(999)].map(|hour| due(hour, "")), [true, true, false, true]);
        assert_eq!([Some(99), Some(100)].map(|hour| due(hour, "damaged")), [true, false]);
    }
}
