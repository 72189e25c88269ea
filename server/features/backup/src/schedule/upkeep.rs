//! Test restores and expiry. A node claims the target for them as for a backup: when a test is due,
//! and after each attempt at a backup, because a failure may mean that the target is full. The
//! results say which backup the last expiry followed, so one that a restart or a new leader has cut
//! short is made up for by any node.
//!
//! # Why the last good backup is never removed
//!
//! Expiry removes whole chains, and never the newest. But the newest may be the damaged one. So
//! before it removes any chain, the node reads every byte of the newest, and stops if that fails.
//! After a restore that has failed, it removes nothing until one succeeds. It holds the claim
//! meanwhile, so no scheduled backup begins a newer, unread chain. It also stops if a reload has
//! changed the target, because the operator may just have corrected its retention, and if the
//! location is no longer this cluster's.
//!
//! The results are JSON in the tree `$backup-care`, by target.

use std::ops::ControlFlow;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use calamus_engine::backup::{
    BackupProgress, Backups, ExpireReport, Keep, NewNode, RestoreError, RestoreOptions,
};
use calamus_engine::offline::check_directory;
use calamus_engine::replica::{Engine, SpaceLevel};
use calamus_engine::tree::page::PAGE_BYTES;
use calamus_engine::{Disk, OpenError, RealDisk};
use calamus_host::ages::AgeClock;
use calamus_host::backups::settings::UpkeepSettings;
use calamus_host::backups::targets::{Plan, Targets};
use calamus_host::peer::clock;
use calamus_host::scratch::{self, ScratchDir};
use calamus_proto::v1::BackupCare;
use calamus_replication::Node;
use calamus_replication::leader::merger::WallClock;
use serde::{Deserialize, Serialize};
use tracing::{info, warn};

use super::keep_for::KeepFor;
use super::notes;
use super::record::{Record, VersionedRecord};
use super::turn::{RELEASE_RETRY, RELEASE_TIMEOUT, Turn};
use crate::location::inspect::note_gap;
use crate::site::Site;

/// How the names of the directories for test restores begin.
const SCRATCH_PREFIX: &str = "restore-test-";

/// An expiry that had to wait for a reader is repeated after this time.
const READER_RETRY: Duration = Duration::from_secs(20);
/// Waiting for readers for this long counts as a failure: a process may be stopped and forgotten.
const READER_LIMIT: Duration = Duration::from_secs(24 * 3600);
/// A failed test or expiry is repeated after this time.
const RETEST: Duration = Duration::from_secs(3600);
/// What a restored directory takes besides its pages: the first segments of its journal.
const JOURNAL_BYTES: u64 = 8 << 20;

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
    /// The record's `success_micros` at the last expiry.
    expired_after_micros: Option<u64>,
    /// Since when expiries have found a due chain being read, in microseconds since 1970.
    waits_since_micros: Option<u64>,
    /// Missing before the first expiry, and after one by version 0.1.
    keep_for: Option<KeepFor>,
}

/// Whether the last test of this cluster's backups in `target` has shown them to be bad.
pub(super) fn is_unsound(engine: &Engine, target: &str) -> bool {
    let results = notes::read::<Results>(engine, target);
    results.is_some_and(|found| {
        found.is_unsound && found.cluster_id == engine.identity().cluster_id.to_string()
    })
}

/// The results in this node's applied state, as far as `upkeep` still asks for them.
pub fn local(engine: &Engine, target: &str, upkeep: &UpkeepSettings) -> Results {
    let cluster_id = engine.identity().cluster_id.to_string();
    let found = notes::read::<Results>(engine, target);
    let mut results = found
        .filter(|found| found.cluster_id == cluster_id)
        .unwrap_or_default();
    if upkeep.test_every.is_none() {
        results = Results {
            expiry_error: results.expiry_error,
            expired_after_micros: results.expired_after_micros,
            waits_since_micros: results.waits_since_micros,
            keep_for: results.keep_for,
            ..Results::default()
        };
    }
    if !upkeep.expires() {
        results.expiry_error.clear();
    }
    // This makes an expiry due, so the operator soon learns what a changed setting will remove.
    if results
        .keep_for
        .is_some_and(|known| known.wanted != upkeep.keep_for)
    {
        results.expired_after_micros = None;
    }
    Results {
        cluster_id,
        ..results
    }
}

/// The results of all targets, for the status.
pub fn all(engine: &Engine, targets: &Targets) -> Vec<BackupCare> {
    let describe = |(target, plan): (&String, &Plan)| {
        let Results {
            tested_micros,
            tested_by,
            test_error,
            expiry_error,
            ..
        } = local(engine, target, &plan.care);
        let tested_at = tested_micros.map(|micros| micros / 1_000_000);
        BackupCare {
            target: target.clone(),
            tested_at,
            tested_by,
            test_error,
            expiry_error,
        }
    };
    targets
        .scheduled()
        .filter(|(_, plan)| plan.care.is_set())
        .map(describe)
        .collect()
}

/// Removes what a crash during a test has left in `parent`. Does not wait, because its disk may
/// hang.
pub(super) fn clear_scratch(node: &Node, parent: &Path) {
    // Version 0.1.1 gives the directory this name, and no lock.
    let unlocked = parent.join(format!(
        "{SCRATCH_PREFIX}{:016x}",
        node.engine().identity().raft_id.0
    ));
    let parent = parent.to_owned();
    tokio::task::spawn_blocking(move || {
        let _ = std::fs::remove_dir_all(unlocked);
        scratch::remove_abandoned(&parent, SCRATCH_PREFIX);
    });
}

/// Tests the newest chain if `is_test_due`, removes old chains, and records the results. Returns
/// `false` if the work did not begin, was cut short, or could not be recorded.
pub(super) async fn take_turn(
    site: &Site,
    home: &Path,
    target: &str,
    known: VersionedRecord,
    is_test_due: bool,
    ages: &AgeClock,
) -> bool {
    let node = &site.node;
    let targets = site.targets.borrow().clone();
    let Some(plan) = targets.plan(target).cloned() else {
        return false;
    };
    if !is_test_due && !plan.care.expires() {
        return false;
    }
    // An expiry would find nothing old, and the next one is not due until another backup.
    if plan.care.keep_for.is_some() && !ages.is_current() {
        return false;
    }

    let newest_micros = known.record.success_micros;
    let Some(mut turn) = Turn::claim(node, target, known).await else {
        return false;
    };
    // The claim was guarded by the release of the last turn, so this node has applied that turn's
    // results.
    let before = local(node.engine(), target, &plan.care);
    let is_lost = turn.is_over();
    let name = target.to_owned();
    let as_begun = targets.clone();
    let watched = site.clone();
    let is_over = move || {
        let is_reloaded = !watched.targets.borrow().agrees_with(&as_begun, &name);
        is_lost() || is_reloaded || watched.standing(&name).problem().is_some()
    };
    let job = Job {
        site: site.clone(),
        engine: node.engine().clone(),
        clock: node.wall_clock().clone(),
        began_micros: node.wall_clock().micros(),
        ages: ages.clone(),
        target: target.to_owned(),
        test_in: is_test_due.then(|| plan.care.test_dir.as_deref().unwrap_or(home).to_owned()),
        test_disk: Arc::new(RealDisk::new()),
        home: home.to_owned(),
        period: plan.schedule.full_every.unwrap_or_default(),
        newest_micros,
        upkeep: plan.care,
        is_over: Box::new(is_over),
    };

    let results = before.clone();
    let work = move || {
        let began_micros = job.began_micros;
        let stopped_clock = WallClock(Arc::new(move || began_micros));
        let backups =
            targets.open_with_clock(&job.target, plan.schedule.bytes_per_second, stopped_clock);
        let after = job.run(backups.map_err(text), results);
        if (job.is_over)() {
            return None;
        }
        Some(after)
    };

    let is_done = match turn.hold_during(work).await {
        Some(Some(after)) => after == before || store(node, target, &after).await,
        Some(None) => false,
        // The work has panicked, and would do so again at once.
        None => true,
    };
    turn.release(|_| ()).await;
    is_done
}

/// Whether an expiry is due although this node has not just taken a backup. `since_own` is the time
/// since its last one.
pub(super) fn is_expiry_due(
    results: &Results,
    record: &Record,
    since_own: Option<Duration>,
) -> bool {
    let has_paused = |pause| since_own.is_none_or(|since| since >= pause);
    if record.success_micros.is_none() {
        return false;
    }
    let has_new_backup = results.expired_after_micros != record.success_micros;
    if has_new_backup || results.waits_since_micros.is_some() {
        return has_paused(READER_RETRY);
    }
    !results.expiry_error.is_empty() && has_paused(RETEST)
}

/// Whether a test is due. `own` is this node's last one: as with backups, a wrong clock must not
/// cause tests without end.
pub(super) fn is_due(
    results: &Results,
    every: Duration,
    now_micros: u64,
    own: Option<Instant>,
) -> bool {
    let interval = if results.test_error.is_empty() {
        every
    } else {
        every.min(RETEST)
    };
    let passed = |age: Duration| age >= interval;
    match results.tested_micros.map(|at| clock::age(at, now_micros)) {
        Some(Some(age)) if !passed(age) => false,
        Some(_) => own.is_none_or(|at| passed(at.elapsed())),
        None => own.is_none_or(|at| at.elapsed() >= every.min(super::RETRY)),
    }
}

/// Whether a full backup has replaced the chain that failed the last test.
pub(super) fn is_retest_due(results: &Results, record: &Record, own: Option<Instant>) -> bool {
    let has_paused = own.is_none_or(|at| at.elapsed() >= READER_RETRY);
    results.is_unsound && record.full_micros > results.tested_micros && has_paused
}

/// Drops the results for a target, whose location holds none of the backups that they describe.
pub(super) async fn forget(node: &Node, target: &str, upkeep: &UpkeepSettings) {
    if upkeep.is_set() {
        store(node, target, &Results::default()).await;
    }
}

/// Records the results, and outlasts an election. Returns whether that has succeeded.
async fn store(node: &Node, target: &str, results: &Results) -> bool {
    let began = Instant::now();
    while let Err(error) = notes::write(node, target, results).await {
        if began.elapsed() >= RELEASE_TIMEOUT {
            warn!(
                backup_target = target,
                why = %error,
                "the result of a test restore or an expiry could not be recorded"
            );
            return false;
        }
        tokio::time::sleep(RELEASE_RETRY).await;
    }
    true
}

fn text(error: impl ToString) -> String {
    error.to_string()
}

/// Why a test has not passed.
enum TestError {
    /// The backups cannot be restored.
    Unsound(String),
    /// The cause, such as a full disk, says nothing about the backups.
    Hindered(String),
}

fn unsound(error: impl ToString) -> TestError {
    TestError::Unsound(error.to_string())
}

/// Whether a restore has filled its disk, while it wrote the files or while it opened them.
fn is_no_space(error: &RestoreError) -> bool {
    match error {
        RestoreError::Storage(error) => error.is_no_space(),
        RestoreError::Open(error) => {
            matches!(&**error, OpenError::Storage(error) if error.is_no_space())
        }
        _ => false,
    }
}

fn is_same_disk(one: &Path, other: &Path) -> bool {
    let device = |path: &Path| path.metadata().ok().map(|found| found.dev());
    device(one) == device(other)
}

/// Checks that a restore of so many pages fits into the `free_bytes` of `parent`.
fn check_space(parent: &Path, free_bytes: u64, pages: u64) -> Result<(), String> {
    let needed_bytes = pages * PAGE_BYTES as u64 + JOURNAL_BYTES;
    if free_bytes >= needed_bytes {
        return Ok(());
    }
    Err(format!(
        "{} can spare {} MiB, and a test needs {}; set `test_dir` to a larger disk",
        parent.display(),
        free_bytes >> 20,
        needed_bytes.div_ceil(1 << 20)
    ))
}

/// The blocking part.
struct Job {
    site: Site,
    engine: Engine,
    clock: WallClock,
    /// The backups take this for the present, so a step of the clock during the job removes nothing.
    began_micros: u64,
    ages: AgeClock,
    target: String,
    upkeep: UpkeepSettings,
    /// The directory for a test restore, if one is due.
    test_in: Option<PathBuf>,
    /// The disk of that directory.
    test_disk: Arc<dyn Disk>,
    /// The node's directory.
    home: PathBuf,
    /// The time between scheduled full backups; zero if there are none.
    period: Duration,
    /// When the newest scheduled backup began.
    newest_micros: Option<u64>,
    is_over: Box<dyn Fn() -> bool + Send>,
}

impl Job {
    fn run(&self, backups: Result<Backups, String>, mut results: Results) -> Results {
        let target = &self.target;
        if let Some(parent) = &self.test_in {
            let tested = self.test(parent, backups.clone());
            match &tested {
                Ok(()) => results.is_unsound = false,
                Err(TestError::Unsound(_)) => {
                    results.is_unsound = true;
                    self.suspect_newest();
                }
                Err(TestError::Hindered(_)) => {}
            }
            let tested = tested.map_err(|(TestError::Unsound(why) | TestError::Hindered(why))| why);
            match &tested {
                Ok(()) => info!(
                    backup_target = target,
                    "the newest backup was restored as a test, and is sound"
                ),
                Err(why) => warn!(backup_target = target, why, "the test restore failed"),
            }
            results.tested_micros = Some(self.clock.micros());
            results.tested_by = self.engine.identity().name;
            results.test_error = tested.err().unwrap_or_default();
        }

        if self.upkeep.expires() {
            if results.keep_for.is_none() {
                // Version 0.1 does not record the time with which it has expired.
                let has_expired = results.expired_after_micros.is_some();
                let in_force = if has_expired {
                    self.upkeep.keep_for
                } else {
                    None
                };
                results.keep_for = Some(KeepFor::settled(in_force));
            }
            let expired = backups.and_then(|backups| self.expire(&backups, &mut results));
            results.expired_after_micros = self.newest_micros;
            let why = expired.err().unwrap_or_default();
            if !why.is_empty() && why != results.expiry_error {
                warn!(backup_target = target, why, "old backups are not removed");
            }
            results.expiry_error = why;
        }
        results
    }

    /// Has the newest chain read again soon. If it is damaged, a full backup follows.
    fn suspect_newest(&self) {
        let findings = self.site.findings();
        findings.change_database(&self.target, &self.site.folder, |state| {
            state.suspected = Some(tokio::time::Instant::now());
        });
    }

    fn prepare_scratch(&self, parent: &Path) -> Result<ScratchDir, String> {
        // This comes first, because it frees the space of abandoned tests.
        let scratch = ScratchDir::create(parent, SCRATCH_PREFIX).map_err(|error| {
            format!(
                "cannot create a directory in {}: {error}; set `test_dir`",
                parent.display()
            )
        })?;
        let mut free_bytes = self.test_disk.free_bytes(parent).map_err(text)?;
        if is_same_disk(parent, &self.home) {
            free_bytes = free_bytes.min(self.engine.space().growth_bytes);
        }
        check_space(parent, free_bytes, self.engine.status().page_count)?;
        Ok(scratch)
    }

    fn test(&self, parent: &Path, backups: Result<Backups, String>) -> Result<(), TestError> {
        let scratch_dir = self.prepare_scratch(parent).map_err(TestError::Hindered)?;
        let scratch = &scratch_dir.work_path();
        let backups = backups.map_err(TestError::Hindered)?;
        // A test on the node's own disk gives way to writes.
        let shares_disk = is_same_disk(parent, &self.home);
        let must_give_way = || shares_disk && self.engine.space().level != SpaceLevel::Normal;
        let ran_short = || {
            let why = "its disk ran short; set `test_dir` to a larger one";
            Err(TestError::Hindered(why.to_owned()))
        };

        let disk = &self.test_disk;
        let mut on_progress = |at| {
            if must_give_way() {
                ControlFlow::Break(())
            } else {
                self.proceed(at)
            }
        };
        let node = NewNode {
            name: "test",
            listen: "",
            advertise: "",
            membership: None,
        };
        let options = RestoreOptions::default();
        match backups.restore(disk, scratch, node, &options, &mut on_progress) {
            // A cancellation for another cause is not recorded.
            Err(RestoreError::Stopped) => return ran_short(),
            Err(error) if is_no_space(&error) => return ran_short(),
            restored => restored.map_err(unsound)?,
        };

        let checked = check_directory(disk, scratch, &mut |_| {}).map_err(unsound)?;
        match checked.findings.first() {
            Some(finding) => Err(unsound(format!(
                "the restored database fails the check: {finding}"
            ))),
            None => Ok(()),
        }
    }

    /// A `keep_for` that still waits counts as an error, so the status and the alert show it.
    fn expire(&self, backups: &Backups, results: &mut Results) -> Result<(), String> {
        let keep_for = results.keep_for.get_or_insert_default();
        let plan = |age| self.expire_by(backups, age, true);
        let now_micros = self.clock.micros();
        let cutoff = |time| self.ages.cutoff_micros(time, now_micros);
        let notice = keep_for.update(self.upkeep.keep_for, now_micros, cutoff, plan)?;
        let age = keep_for.in_force;
        let expired = self.expire_unless_read(backups, age, results);
        notice.map_or(expired, Err)
    }

    fn expire_by(
        &self,
        backups: &Backups,
        age: Option<Duration>,
        dry_run: bool,
    ) -> Result<ExpireReport, String> {
        let mut keep = Keep::default();
        keep.chains = self.upkeep.keep_chains.map(usize::from);
        keep.age = age.map(|age| self.proven_age(age));
        keep.budget = self
            .site
            .allowance(&self.target)
            .map(|allowed| allowed.budget);
        backups
            .expire_by_period(keep, self.period, dry_run)
            .map_err(text)
    }

    /// How long before the job's beginning a backup must be dated, to be older than `keep_for`.
    fn proven_age(&self, keep_for: Duration) -> Duration {
        let cutoff_micros = self.ages.cutoff_micros(keep_for, self.clock.micros());
        Duration::from_micros(self.began_micros.saturating_add_signed(-cutoff_micros))
    }

    fn expire_unless_read(
        &self,
        backups: &Backups,
        age: Option<Duration>,
        results: &mut Results,
    ) -> Result<(), String> {
        let waited_since = results.waits_since_micros.take();
        if !self.remove_due_chains(backups, age, results.is_unsound)? {
            return Ok(());
        }
        let now_micros = self.clock.micros();
        if waited_since.is_none() {
            info!(
                backup_target = self.target,
                "old backups stay until a restore, verification or seeding has ended"
            );
        }
        let since = waited_since.unwrap_or(now_micros);
        results.waits_since_micros = Some(since);
        if clock::age(since, now_micros).is_some_and(|age| age >= READER_LIMIT) {
            return Err(
                "a restore, verification or seeding has been reading them for a day; end it"
                    .to_owned(),
            );
        }
        Ok(())
    }

    /// Returns whether a due chain stays because it is being read.
    fn remove_due_chains(
        &self,
        backups: &Backups,
        age: Option<Duration>,
        is_unsound: bool,
    ) -> Result<bool, String> {
        let expire = |dry_run| self.expire_by(backups, age, dry_run);
        let planned = expire(true)?;
        if planned.kept.is_empty() && self.newest_micros.is_some() {
            return Err(
                "the location holds none of the backups that were made; check that its disk is \
                 mounted"
                    .to_owned(),
            );
        }
        if planned.removed.is_empty() {
            return Ok(false);
        }
        if is_unsound {
            return Err(
                "the last test restore failed, so an older backup may be the last good one"
                    .to_owned(),
            );
        }

        // Reading the newest chain takes long, and is in vain while nothing may be removed.
        let oldest = backups
            .list()
            .map_err(text)?
            .chains
            .first()
            .map(|chain| chain.full().backup_id());
        if let Some(oldest) = oldest
            && planned.removed.contains(&oldest)
            && backups.is_being_read(&oldest).map_err(text)?
        {
            return Ok(true);
        }

        let read = backups.verify_newest(&mut |at| self.proceed(at));
        read.map_err(|error| {
            self.suspect_newest();
            format!("the newest chain cannot be read, so the older ones stay: {error}")
        })?;
        // An operator's backup may have begun a newer chain.
        if (self.is_over)() || expire(true)?.kept != planned.kept {
            return Ok(false);
        }

        let done = expire(false)?;
        if !done.removed.is_empty() {
            let backups = done.removed.len();
            let bytes = done.bytes;
            info!(
                backup_target = self.target,
                backups, bytes, "old backups were removed"
            );
        }
        if done.over_budget > 0 {
            let what = format!(
                "{} were removed early, because they took more space than its quota allows; raise \
                 the quota, or the target's `quota_factor`",
                done.over_budget
            );
            note_gap(self.site.findings(), &self.target, &self.site.folder, what);
        }
        Ok(done.being_read.is_some())
    }

    fn proceed(&self, _: BackupProgress) -> ControlFlow<()> {
        if (self.is_over)() {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    }
}

#[cfg(test)]
#[path = "upkeep_test.rs"]
mod upkeep_test;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_test_needs_little_more_space_than_its_data() {
        let check = |pages| check_space(Path::new("/scratch"), 20 << 20, pages);
        assert_eq!(check(1280), Ok(()));
        assert!(check(2560).unwrap_err().contains("needs 28"));
    }

    #[test]
    fn an_expiry_is_due_until_one_has_followed_the_newest_backup() {
        let record = Record {
            success_micros: Some(2),
            ..Record::default()
        };
        let done = Results {
            expired_after_micros: Some(2),
            ..Results::default()
        };
        let missed = Results {
            expired_after_micros: Some(1),
            ..Results::default()
        };
        let waiting = Results {
            waits_since_micros: Some(3),
            ..done.clone()
        };
        let failed = Results {
            expiry_error: "refused".to_owned(),
            ..done.clone()
        };
        let pauses = [None, Some(Duration::ZERO), Some(READER_RETRY), Some(RETEST)];
        let due = |results| pauses.map(|since_own| is_expiry_due(results, &record, since_own));
        assert_eq!(due(&done), [false; 4]);
        assert_eq!(due(&missed), [true, false, true, true]);
        assert_eq!(due(&waiting), [true, false, true, true]);
        assert_eq!(due(&failed), [true, false, false, true]);
        assert!(
            !is_expiry_due(&missed, &Record::default(), None),
            "there is no backup yet"
        );
    }

    #[test]
    fn a_test_is_due_at_first_after_its_interval_and_an_hour_after_a_failure() {
        let due = |tested_hour: Option<u64>, error: &str| {
            let tested_micros = tested_hour.map(|hour| hour * 3_600_000_000);
            is_due(
                &Results {
                    tested_micros,
                    test_error: error.to_owned(),
                    ..Results::default()
                },
                24 * RETEST,
                360_000_000_000,
                None,
            )
        };
        assert_eq!(
            [None, Some(76), Some(77), Some(999)].map(|hour| due(hour, "")),
            [true, true, false, true]
        );
        assert_eq!(
            [Some(99), Some(100)].map(|hour| due(hour, "damaged")),
            [true, false]
        );
    }
}
