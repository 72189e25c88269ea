//! What one target needs next from one database, and whether this node may do it.
//!
//! | this node's standing at the location | a due backup | a test or an expiry |
//! | --- | --- | --- |
//! | owner | is taken | is done |
//! | starting, or left to the others | waits | waits |
//! | unusable | is recorded as failed | waits |
//! | unknown | waits, unless the cluster has never claimed a location | the same |

use std::path::Path;
use std::time::Duration;

use calamus_host::ages::AgeClock;
use calamus_host::backups::findings::{Defect, Standing};
use calamus_host::backups::slots::Work;
use calamus_host::backups::targets::{Plan, Targets};
use calamus_proto::v1::{Consistency, RunKind};
use calamus_replication::Leadership;
use tokio::time::Instant;
use tracing::{info, warn};

use super::due::{Claimant, OwnTurns, awaits_retry, kind_due, may_claim};
use super::record::{Record, VersionedRecord};
use super::silence::Silence;
use super::turn::Turn;
use super::{rest, upkeep};
use crate::job::{Job, Purpose};
use crate::location;
use crate::location::claim::Claim;
use crate::location::inspect::{Repair, Subject, note_bridging, note_repair, repair_due};
use crate::runs::Runs;
use crate::site::Site;

/// How long a due backup waits for the first claim on a location. That needs a quorum of `default`.
const FOUNDING_PATIENCE: Duration = Duration::from_secs(2);

/// What a target needs next.
#[derive(Clone)]
enum Chore {
    /// A backup, and the defect that it mends.
    Backup(RunKind, Option<Defect>),
    /// The frames after the newest chain, from another node.
    Bridge,
    /// A test restore, an expiry, or both.
    Upkeep,
    /// The release of a claim whose holder has gone, while nothing else is due.
    Release,
}

/// Whether this node may write to the location now.
enum Access {
    Granted,
    Refused(String),
    NotYet,
}

/// This node's local state for one scheduled target.
pub(super) struct Chores<'c> {
    site: &'c Site,
    target: &'c str,
    /// The default directory for test restores.
    home: &'c Path,
    runs: &'c Runs,
    ages: &'c AgeClock,
    silence: Silence,
    /// The record's version when this node last found a chore due, and since when one is due at
    /// that version.
    due_since: Option<(u64, Instant)>,
    own: OwnTurns,
    /// When this node last began a test restore that came to a result.
    tested: Option<std::time::Instant>,
    /// When this node last finished an expiry, with any result.
    expired: Option<Instant>,
}

impl<'c> Chores<'c> {
    pub fn new(
        site: &'c Site,
        target: &'c str,
        home: &'c Path,
        runs: &'c Runs,
        ages: &'c AgeClock,
    ) -> Chores<'c> {
        Chores {
            site,
            target,
            home,
            runs,
            ages,
            silence: Silence::default(),
            due_since: None,
            own: OwnTurns::default(),
            tested: None,
            expired: None,
        }
    }

    /// Does what is due, if this node gets the claim.
    pub async fn do_due_work(&mut self) -> Option<()> {
        let Chores {
            site, target, runs, ..
        } = *self;
        let targets = site.targets.borrow().clone();
        let plan = targets.plan(target).filter(|plan| plan.schedule.is_set())?;
        if plan.care.keep_for.is_some() {
            self.ages.keep_stored();
        }
        if site.is_being_created() {
            return None;
        }
        if site.found(target).inspection.is_none() {
            self.inspect().await;
        }
        let known = VersionedRecord::read(&site.node, target).await?;
        let mut chore = self.due_chore(plan, &known.record)?;
        if !self.may_claim(&known).await {
            return None;
        }
        let _local_turn = runs.turn_at(target).try_lock_owned().ok()?;
        if runs.is_busy(target, targets.location(target).ok()?) {
            return None;
        }
        let _slot = match runs.share() {
            Some(share) => Some(share.try_take(Work::Scheduled, target)?),
            None => None,
        };

        // Another node may have made the repair since this one has looked.
        if let Chore::Backup(_, Some(_)) | Chore::Bridge = chore {
            self.inspect().await;
            chore = self.due_chore(plan, &known.record)?;
        }
        match chore {
            Chore::Backup(kind, defect) => {
                self.back_up(&targets, plan, known, kind, defect).await?;
                if !plan.care.is_set() {
                    return Some(());
                }
                // A follower must first apply the release of its own claim.
                site.node.read(Consistency::Linearizable).await.ok()?;
                let known = VersionedRecord::read(&site.node, target).await?;
                if known.record.running.is_some() {
                    return None;
                }
                self.keep_up(plan, known).await
            }
            Chore::Bridge => self.bridge(&targets, plan, known).await,
            Chore::Upkeep => self.keep_up(plan, known).await,
            Chore::Release => {
                let mut turn = Turn::claim(&site.node, target, known).await?;
                turn.release(|_| ()).await;
                Some(())
            }
        }
    }

    async fn inspect(&self) {
        let Chores { site, target, .. } = *self;
        if site.standing(target).can_read() {
            Subject::of(site, target).inspect(site, target).await;
        }
    }

    async fn access(&self) -> Access {
        let Chores { site, target, .. } = *self;
        let has_waited = self
            .due_since
            .is_some_and(|(_, since)| since.elapsed() >= FOUNDING_PATIENCE);
        let is_unclaimed = || Claim::read(site.default.engine(), target).is_none();
        match site.standing(target) {
            Standing::Owner if location::is_still_ours(site, target).await => Access::Granted,
            Standing::Owner => {
                site.doubt_location(target);
                Access::NotYet
            }
            Standing::Unusable(why) => Access::Refused(why),
            Standing::Unknown if has_waited && is_unclaimed() => Access::Granted,
            Standing::Unknown | Standing::Starting | Standing::LeftToOthers(_) => Access::NotYet,
        }
    }

    /// Returns `None` if the backup has not begun.
    async fn back_up(
        &mut self,
        targets: &Targets,
        plan: &Plan,
        known: VersionedRecord,
        kind: RunKind,
        defect: Option<Defect>,
    ) -> Option<()> {
        let Chores {
            site, target, runs, ..
        } = *self;
        let hindrance = match self.access().await {
            Access::Granted => None,
            Access::Refused(why) => Some(why),
            Access::NotYet => return None,
        };
        let changes = rest::changes(&site.node);
        let began = Instant::now();
        let had_backup = known.record.success_micros.is_some();
        let turn = Turn::claim(&site.node, target, known).await?;
        if had_backup && let Some(defect) = &defect {
            self.begin_repair(plan, defect).await;
        }

        let job = self.job(targets, plan, kind);
        let result = turn.take(job, runs, hindrance).await;
        self.own.note(kind, began, &result);
        if let Err(error) = result {
            warn!(backup_target = target, why = %error, "scheduled backup failed");
            return Some(());
        }
        if let Some(changes) = changes {
            rest::note_saved(&site.node, runs, target, changes).await;
        }
        self.inspect().await;
        let kind = kind.as_str_name();
        info!(backup_target = target, kind, "scheduled backup finished");
        Some(())
    }

    fn job(&self, targets: &Targets, plan: &Plan, kind: RunKind) -> Job {
        Job {
            site: self.site.clone(),
            targets: targets.clone(),
            target: self.target.to_owned(),
            kind,
            purpose: Purpose::Schedule,
            bytes_per_second: plan.schedule.bytes_per_second,
            every: Duration::ZERO,
        }
    }

    async fn bridge(&self, targets: &Targets, plan: &Plan, known: VersionedRecord) -> Option<()> {
        let Chores { site, target, .. } = *self;
        let Access::Granted = self.access().await else {
            return None;
        };
        let mut turn = Turn::claim(&site.node, target, known).await?;
        note_bridging(site, target);
        let job = self.job(targets, plan, RunKind::Incremental);
        let is_over = turn.is_over();
        if let Some(Err(error)) = turn.hold_during(move || job.bridge(is_over)).await {
            warn!(backup_target = target, why = %error, "cannot fetch the frames after the newest backup");
        }
        turn.release(|_| ()).await;
        self.inspect().await;
        Some(())
    }

    async fn begin_repair(&mut self, plan: &Plan, defect: &Defect) {
        let Chores { site, target, .. } = *self;
        note_repair(site, target);
        warn!(backup_target = target, why = %defect, "the location needs a new backup");
        if *defect == Defect::Missing {
            upkeep::forget(&site.node, target, &plan.care).await;
            self.tested = None;
        }
    }

    /// Work that was cut short, or whose result is lost, stays due.
    async fn keep_up(&mut self, plan: &Plan, known: VersionedRecord) -> Option<()> {
        let Chores {
            site,
            target,
            home,
            ages,
            ..
        } = *self;
        let Access::Granted = self.access().await else {
            return None;
        };
        let is_test_due = self.is_test_due(plan, &known.record);
        let began = std::time::Instant::now();
        if !upkeep::take_turn(site, home, target, known, is_test_due, ages).await {
            return None;
        }
        self.expired = Some(Instant::now());
        if is_test_due {
            self.tested = Some(began);
        }
        Some(())
    }

    fn due_chore(&self, plan: &Plan, record: &Record) -> Option<Chore> {
        if let Some(backup) = self.due_backup(plan, record) {
            return Some(backup);
        }
        if self.is_upkeep_due(plan, record) {
            return Some(Chore::Upkeep);
        }
        record.running.is_some().then_some(Chore::Release)
    }

    fn due_backup(&self, plan: &Plan, record: &Record) -> Option<Chore> {
        let Chores { site, target, .. } = *self;
        let now_micros = site.node.wall_clock().micros();
        let usable_since = site.findings().of_location(target).since;
        if awaits_retry(record, now_micros, self.own, usable_since) {
            return None;
        }
        let scheduled = kind_due(plan.schedule, record, now_micros, self.own);
        match (scheduled, repair_due(site, target)) {
            (None | Some(RunKind::Incremental), Some(Repair::Defect(Defect::Shortened))) => {
                Some(Chore::Backup(RunKind::Incremental, Some(Defect::Shortened)))
            }
            (_, Some(Repair::Defect(defect))) => Some(Chore::Backup(RunKind::Full, Some(defect))),
            (Some(kind), _) if !rest::is_saved(&site.node, target, record) => {
                Some(Chore::Backup(kind, None))
            }
            (_, Some(Repair::Exposed)) => Some(Chore::Bridge),
            _ => None,
        }
    }

    fn is_test_due(&self, plan: &Plan, record: &Record) -> bool {
        let Some(every) = plan.care.test_every else {
            return false;
        };
        if record.success_micros.is_none() {
            return false;
        }
        let node = &self.site.node;
        let results = upkeep::local(node.engine(), self.target, &plan.care);
        upkeep::is_due(&results, every, node.wall_clock().micros(), self.tested)
            || upkeep::is_retest_due(&results, record, self.tested)
    }

    fn is_upkeep_due(&self, plan: &Plan, record: &Record) -> bool {
        let results = upkeep::local(self.site.node.engine(), self.target, &plan.care);
        let since_own = self.expired.map(|at| at.elapsed());
        let is_expiry_due =
            plan.care.expires() && upkeep::is_expiry_due(&results, record, since_own);
        is_expiry_due || self.is_test_due(plan, record)
    }

    /// Whether this node may claim a chore that is due.
    async fn may_claim(&mut self, known: &VersionedRecord) -> bool {
        let node = &self.site.node;
        let due_since = match self.due_since {
            Some((version, since)) if version == known.version => since,
            _ => Instant::now(),
        };
        self.due_since = Some((known.version, due_since));

        let leads = matches!(*node.leadership().borrow(), Leadership::Leading { .. });
        let claimant = Claimant {
            raft_id: node.engine().identity().raft_id.0,
            leads_others: leads && node.members().len() > 1,
            unchanged_for: self.silence.measure(node, self.target, known).await,
            due_for: due_since.elapsed(),
        };
        may_claim(&known.record, claimant)
    }
}

#[cfg(test)]
#[path = "chores_test.rs"]
mod chores_test;
