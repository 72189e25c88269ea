//! Removes the backups that a retention policy no longer keeps. [`super::catalog`] has the states
//! of a folder that a crash can leave.
//!
//! Only whole chains expire, because each backup depends on the earlier ones. The oldest chain is
//! removed first, and the newest is always kept. Within a chain the newest backup is removed first,
//! so a crash leaves a shorter chain and a leftover. An expiry ends at the first chain that is
//! being read ([`super::locks`]).
//!
//! A damaged backup is in no chain, and its lost files may still be put back. So it stays until an
//! intact chain in its place would have expired. A [budget](super::budget) may remove more.

use std::time::Duration;

use super::Backups;
use super::budget::{self, Budget};
use super::catalog::{Backup, BackupProblem, Chain, Leftover};
use super::error::ChainError;
use super::id::BackupId;
use super::locks::Removal;

/// The most by which a scheduled backup may seem early, because the one before it was slow to
/// start.
const MAX_JITTER: Duration = Duration::from_secs(60);

/// A retention policy. The newest chain is always kept.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Keep {
    /// The maximum number of chains; `None` for no limit.
    pub chains: Option<usize>,
    /// How far back a restore must be able to reach; `None` for no limit.
    pub age: Option<Duration>,
    /// The space for the backups that these two limits keep; `None` for no limit.
    pub budget: Option<Budget>,
}

/// The result of [`Backups::expire`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct ExpireReport {
    /// The expired backups, in order of removal.
    pub removed: Vec<BackupId>,
    /// Their total size.
    pub bytes: u64,
    /// The full backup of each remaining chain.
    pub kept: Vec<BackupId>,
    /// The full backup of a chain that was due, and stays with all newer ones because another
    /// process reads it. A dry run does not look for readers.
    pub being_read: Option<BackupId>,
    /// How many of the removed backups have gone early, because they exceeded the budget.
    pub over_budget: usize,
}

impl ExpireReport {
    /// Adds the end of a chain, or all of it, in the order of removal.
    fn add(&mut self, backups: &[Backup]) {
        for backup in backups.iter().rev() {
            self.removed.push(backup.manifest.backup_id());
            self.bytes += backup.manifest.stored_bytes;
        }
    }
}

impl Backups {
    /// Removes the chains that exceed either limit of `keep`, but none that is being read. Also
    /// finishes interrupted removals, and removes interrupted backups that are older than the
    /// newest backup. With `dry_run`, only returns the report.
    ///
    /// # Errors
    /// If the store fails. The remaining backups are consistent, and the call can be repeated.
    pub fn expire(&self, keep: Keep, dry_run: bool) -> Result<ExpireReport, ChainError> {
        self.expire_by_period(keep, Duration::ZERO, dry_run)
    }

    /// Like [`Self::expire`], for a schedule with a full backup every `period`. The chains that
    /// start within one period count as one for [`Keep::chains`], so further full backups do not
    /// shorten the history that is kept.
    ///
    /// # Errors
    /// See [`Self::expire`].
    pub fn expire_by_period(
        &self,
        keep: Keep,
        period: Duration,
        dry_run: bool,
    ) -> Result<ExpireReport, ChainError> {
        let catalog = self.list()?;
        let mut report = ExpireReport::default();
        let newest = catalog
            .chains
            .iter()
            .map(|chain| chain.newest().manifest.backup_id())
            .max();
        // An interrupted backup resumes only if it is newer than every complete backup.
        let useless =
            |leftover: &&Leftover| leftover.expired || Some(&leftover.id) < newest.as_ref();
        for leftover in catalog.leftovers.iter().filter(useless) {
            if !dry_run {
                self.remove(&leftover.id)?;
            }
            report.removed.push(leftover.id.clone());
            report.bytes += leftover.bytes;
        }

        let now_micros = self.clock.wall_micros();
        let due = count_due(&catalog.chains, keep, period, now_micros);
        assert!(
            due == 0 || due < catalog.chains.len(),
            "the newest chain never expires"
        );
        for (number, chain) in catalog.chains.iter().enumerate() {
            let full = chain.full().backup_id();
            if number >= due || report.being_read.is_some() {
                report.kept.push(full);
                continue;
            }
            if dry_run {
                report.add(&chain.backups);
                continue;
            }
            match self.lock_for_removal(&full)? {
                Removal::Allowed(_lock) => {
                    self.remove_newest_first(&chain.backups)?;
                    report.add(&chain.backups);
                }
                Removal::Refused => {
                    report.kept.push(full.clone());
                    report.being_read = Some(full);
                }
                Removal::Done => {}
            }
        }
        if report.being_read.is_some() {
            return Ok(report);
        }

        let kept = &catalog.chains[due..];
        if is_filled(kept, keep, period, now_micros) {
            self.remove_damaged_before(&kept[0], &catalog.problems, dry_run, &mut report)?;
        }
        if let Some(budget) = keep.budget {
            let excess = budget::excess(kept, budget, period, now_micros);
            self.remove_excess(kept, &excess, dry_run, &mut report)?;
        }
        Ok(report)
    }

    fn remove_damaged_before(
        &self,
        oldest_kept: &Chain,
        problems: &[BackupProblem],
        dry_run: bool,
        report: &mut ExpireReport,
    ) -> Result<(), ChainError> {
        let oldest_kept = oldest_kept.full().backup_id();
        let mut ids: Vec<&BackupId> = problems.iter().map(|problem| &problem.id).collect();
        ids.retain(|id| **id < oldest_kept);
        // What follows the backup of a second writer may be that writer's too.
        let conflicts = problems.iter().filter(|one| one.is_second_history());
        if let Some(first_conflict) = conflicts.map(|problem| &problem.id).min() {
            ids.retain(|id| *id < first_conflict);
        }
        ids.sort();
        ids.dedup();
        for id in ids.into_iter().rev() {
            if !dry_run {
                self.remove(id)?;
            }
            report.removed.push(id.clone());
        }
        Ok(())
    }

    /// A reader of an older chain may need the newer ones, so this locks all up to the last excess.
    fn remove_excess(
        &self,
        chains: &[Chain],
        excess: &[budget::Extra<'_>],
        dry_run: bool,
        report: &mut ExpireReport,
    ) -> Result<(), ChainError> {
        let mut locks = Vec::new();
        assert!(
            excess.iter().all(|extra| extra.number + 1 < chains.len()),
            "a budget never removes a part of the newest chain"
        );
        if !dry_run && let Some(last) = excess.last() {
            for chain in &chains[..=last.number] {
                let full = chain.full().backup_id();
                let Removal::Allowed(lock) = self.lock_for_removal(&full)? else {
                    report.being_read = Some(full);
                    return Ok(());
                };
                locks.push(lock);
            }
        }
        for extra in excess {
            if !dry_run {
                self.remove_newest_first(extra.backups)?;
            }
            report.add(extra.backups);
            report.over_budget += extra.backups.len();
            let first_removed = extra.backups[0].manifest.backup_id();
            report.kept.retain(|full| *full != first_removed);
        }
        Ok(())
    }

    fn remove_newest_first(&self, backups: &[Backup]) -> Result<(), ChainError> {
        for backup in backups.iter().rev() {
            self.remove(&backup.manifest.backup_id())?;
        }
        Ok(())
    }

    /// Removes an interrupted backup, so that it cannot resume.
    ///
    /// # Errors
    /// If the store fails, or `id` is not a leftover.
    pub fn remove_leftover(&self, id: &BackupId) -> Result<(), ChainError> {
        let leftovers = self.list()?.leftovers;
        if !leftovers.iter().any(|leftover| leftover.id == *id) {
            return Err(ChainError::damaged(
                id.as_str(),
                "it is not unfinished; complete backups expire by chain",
            ));
        }
        self.remove(id)
    }

    pub(super) fn remove(&self, id: &BackupId) -> Result<(), ChainError> {
        let mark = id.expired_name();
        self.store.put(&mark, b"")?;
        for object in self.store.list(&format!("{id}/"))? {
            if object.name != mark {
                self.store.delete(&object.name)?;
            }
        }
        Ok(self.store.delete(&mark)?)
    }
}

/// The latest possible start of each chain, in microseconds since 1970. The times never decrease.
///
/// A backup dated in the future, or before an older backup, comes from a wrong clock. It gets the
/// date of the next plausible backup, or the current time. So a slow clock expires nothing early,
/// and a fast clock keeps nothing too long.
pub(super) fn start_times(chains: &[Chain], now_micros: u64) -> Vec<u64> {
    let mut began = Vec::new();
    let mut latest = 0;
    for (number, chain) in chains.iter().enumerate() {
        for backup in &chain.backups {
            let as_of = backup.manifest.as_of_micros;
            if (latest..=now_micros).contains(&as_of) {
                latest = as_of;
                began.resize(number + 1, as_of);
            }
        }
    }
    began.resize(chains.len(), now_micros);
    assert!(began.is_sorted(), "the start times never decrease");
    began
}

/// The number of oldest chains that exceed a limit of `keep`. The newest is never among them.
fn count_due(chains: &[Chain], keep: Keep, period: Duration, now_micros: u64) -> usize {
    let began = start_times(chains, now_micros);
    let mut due = 0;
    if let Some(most) = keep.age {
        // A chain is needed for all points before the start of the next.
        let is_too_old = |next: &&u64| Duration::from_micros(now_micros - **next) > most;
        due = began.iter().skip(1).take_while(is_too_old).count();
    }
    if let Some(most) = keep.chains {
        let firsts = first_chains_of_periods(chains, &began, period);
        let oldest_kept = firsts.len().saturating_sub(most.max(1));
        due = due.max(firsts.get(oldest_kept).copied().unwrap_or(0));
    }
    due
}

/// Whether `chains` reach a limit of `keep`, so that any older chain would be due.
fn is_filled(chains: &[Chain], keep: Keep, period: Duration, now_micros: u64) -> bool {
    let began = start_times(chains, now_micros);
    let Some(oldest_micros) = began.first() else {
        return false;
    };
    let age = Duration::from_micros(now_micros - oldest_micros);
    let periods = first_chains_of_periods(chains, &began, period).len();
    keep.age.is_some_and(|most| age > most) || keep.chains.is_some_and(|most| periods >= most)
}

/// The numbers of the chains that open a period: the oldest, and each that starts a whole `period`
/// after the last such one. The count of chains removes whole periods, so the others keep their
/// bounds from one expiry to the next.
pub(super) fn first_chains_of_periods(
    chains: &[Chain],
    began: &[u64],
    period: Duration,
) -> Vec<usize> {
    let shortest = period - (period / 10).min(MAX_JITTER);
    let mut firsts = Vec::new();
    let mut opened_micros = None;
    for (number, chain) in chains.iter().enumerate() {
        // The id has the start of the full backup, however long that took. `began` corrects a clock
        // that was ahead.
        let start_micros = chain.full().backup_id().micros().min(began[number]);
        let is_within =
            |opened: u64| Duration::from_micros(start_micros.saturating_sub(opened)) < shortest;
        if !opened_micros.is_some_and(is_within) {
            firsts.push(number);
            opened_micros = Some(start_micros);
        }
    }
    firsts
}
