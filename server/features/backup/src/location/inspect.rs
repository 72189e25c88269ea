//! One look at the backups of one database, and the repair that follows from it.
//!
//! | the look finds | the schedule takes |
//! | --- | --- |
//! | no chain, damage in the newest, or a former key in it | a full backup |
//! | that the newest chain ends before the last backup did | an increment |
//! | that this node's journal does not reach back to that chain | no backup; it extends the chain with the frames of a node that has them |

use std::time::Duration;

use calamus_commands::words::moment;
use calamus_engine::backup::{BackupOptions, Backups, Catalog, RestorableRange};
use calamus_host::backups::error::RunError;
use calamus_host::backups::findings::{
    Contents, Defect, Findings, Inspection, NewestChain, OfDatabase,
};
use calamus_host::backups::slots::Work;
use calamus_host::backups::targets::Targets;
use calamus_proto::DEFAULT_DATABASE;
use calamus_replication::disk_reads::blocking;
use calamus_replication::leader::merger::WallClock;
use tokio::time::Instant;
use tracing::warn;

use super::is_still_ours;
use crate::schedule::rest;
use crate::site::Site;

/// Each repair doubles the pause before this node's next, up to this. So two nodes with different
/// keys, which keep replacing each other's chains, do so ever more rarely.
const LONGEST_REPAIR_PAUSE: Duration = Duration::from_secs(7 * 86_400);
/// The pauses begin again once no repair was needed for twice the pause, and this much longer.
const CALM_MARGIN: Duration = Duration::from_secs(2 * 3600);

/// A database whose backups are looked at. It need not be open.
#[derive(Clone)]
pub(crate) struct Subject {
    /// The folder of its backups; empty for `default`.
    pub folder: String,
    pub cluster_id: String,
    /// The end of its last scheduled backup; 0 if that is unknown.
    pub saved_txn: u64,
}

/// What the location needs, although no backup may be due by its time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Repair {
    Defect(Defect),
    /// The frames since the newest backup are only in the journals of other nodes.
    Exposed,
}

impl Subject {
    /// The open database of `site`.
    pub fn of(site: &Site, target: &str) -> Subject {
        Subject {
            folder: site.folder.clone(),
            cluster_id: site.node.engine().identity().cluster_id.to_string(),
            saved_txn: rest::saved_txn(site.node.engine(), target),
        }
    }

    /// Opens its backups. `roots` are the targets of `default`. It blocks.
    pub fn open(
        &self,
        roots: &Targets,
        target: &str,
        rate: Option<u64>,
    ) -> Result<Backups, RunError> {
        let mut options = BackupOptions::default();
        options.bytes_per_second = rate;
        options.skips_unknown_keys = true;
        let clock = WallClock::system();
        if self.folder.is_empty() {
            return roots.open_with(target, options, clock.clone(), clock);
        }
        let targets = roots.for_database(&self.folder);
        targets.open_with(target, options, clock.clone(), clock)
    }

    /// Lists its backups, and records the result in the findings of the node of `site`. If nothing
    /// has changed since the last look, that takes one request.
    pub async fn inspect(self, site: &Site, target: &str) {
        let mut slot = None;
        if !self.folder.is_empty() {
            let slots = site.host.backup_slots.of(Work::Listing, target);
            slot = slots.acquire_owned().await.ok();
        }
        let began = Instant::now();
        let roots = site.roots.borrow().clone();
        let findings = site.findings();
        let earlier = findings.of_database(target, &self.folder).inspection;
        let known = earlier.and_then(|earlier| earlier.found.ok());
        let fingerprint = known.as_ref().map(|known| known.fingerprint);
        let look = {
            let (subject, roots, target) = (self.clone(), roots.clone(), target.to_owned());
            move || {
                let _slot = slot;
                subject.look(&subject.open(&roots, &target, None)?, known)
            }
        };
        let inspection = Inspection {
            began,
            expected_txn: self.saved_txn,
            found: blocking(look).await.map_err(|error| error.to_line()),
        };
        // The backups have not gone if only their share has.
        let is_news = inspection
            .found
            .as_ref()
            .ok()
            .map(|found| found.fingerprint)
            != fingerprint;
        if is_news && inspection.defect().is_some() && !is_still_ours(site, target).await {
            return site.doubt_location(target);
        }
        // A reload may have given the target another location.
        if site.roots.borrow().location(target).ok() != roots.location(target).ok() {
            return;
        }
        let mut gap = None;
        findings.change_database(target, &self.folder, |state| {
            gap = record(state, inspection);
        });
        if let Some(gap) = gap {
            note_gap(findings, target, &self.folder, gap);
        }
    }

    fn look(&self, backups: &Backups, known: Option<Contents>) -> Result<Contents, RunError> {
        let fingerprint = known.as_ref().map(|known| known.fingerprint);
        match backups.list_if_changed(fingerprint)? {
            Some((catalog, fingerprint)) => Ok(Contents {
                fingerprint,
                ..self.summarise(backups, &catalog)?
            }),
            None => Ok(known.expect("its fingerprint was given")),
        }
    }

    fn summarise(&self, backups: &Backups, catalog: &Catalog) -> Result<Contents, RunError> {
        let mut contents = Contents {
            problems: catalog.problems.len(),
            ..Contents::default()
        };
        if let Some(problem) = catalog.problem_of_newest() {
            contents.damage = Some(format!("{}: {}", problem.object, problem.what));
        }
        let Some(chain) = catalog.chains.last() else {
            return Ok(contents);
        };
        if chain.full().cluster_id().to_string() != self.cluster_id {
            contents.damage = Some(format!(
                "the existing ones are from before a recovery or a restore; move the folder \
                 `databases/{}` out of the location",
                self.folder
            ));
            return Ok(contents);
        }
        let end = &chain.newest().manifest.end;
        contents.ranges = catalog.restorable();
        contents.newest = Some(NewestChain {
            full: chain.full().backup_id(),
            began_micros: chain.full().as_of_micros,
            end_txn: end.txn_id,
            next_index: end.next_index(),
            former_key: backups.former_key_of(chain)?,
        });
        Ok(contents)
    }
}

/// The pairs of ranges that a gap separates.
fn gaps(contents: &Contents) -> impl Iterator<Item = (&RestorableRange, &RestorableRange)> {
    contents.ranges.iter().zip(contents.ranges.iter().skip(1))
}

/// Stores a look unless a later one is known. Returns what was lost since the look before.
fn record(state: &mut OfDatabase, inspection: Inspection) -> Option<String> {
    if let Some(known) = &state.inspection
        && known.began > inspection.began
    {
        return None;
    }
    let earlier = state.inspection.replace(inspection.clone());
    let now = inspection.found.as_ref().ok()?;
    let ends_before_gaps = |contents| gaps(contents).map(|(before, _)| before.last_txn).collect();
    let Some(Ok(before)) = earlier.as_ref().map(|earlier| &earlier.found) else {
        state.known_gaps = ends_before_gaps(now);
        return None;
    };
    if before.newest.is_some() && now.newest.is_none() && now.damage.is_none() {
        return Some("all of them have disappeared from the location".to_owned());
    }
    if now.problems > before.problems {
        let what = now.damage.as_deref();
        return Some(format!(
            "some can no longer be read: {}",
            what.unwrap_or("`calamus backup list` names them")
        ));
    }

    // An expiry opens a gap for a moment, so one counts when two looks have found it.
    let earlier_gaps: Vec<u64> = ends_before_gaps(before);
    state.known_gaps.retain(|end| earlier_gaps.contains(end));
    let is_news = |end: u64| earlier_gaps.contains(&end) && !state.known_gaps.contains(&end);
    let (older, newer) = gaps(now)
        .filter(|(older, _)| is_news(older.last_txn))
        .last()?;
    state.known_gaps = ends_before_gaps(now);
    Some(format!(
        "the moments from {} to {} cannot be restored",
        moment(older.until_micros),
        moment(newer.from_micros)
    ))
}

/// Logs that restorable moments were lost, and has health report it for a while.
pub(crate) fn note_gap(findings: &Findings, target: &str, folder: &str, what: String) {
    let database = folder.split('.').next().filter(|name| !name.is_empty());
    warn!(
        backup_target = target,
        of_database = database.unwrap_or(DEFAULT_DATABASE),
        what,
        "the backups have a gap"
    );
    findings.change_database(target, folder, |state| {
        state.gap = Some((Instant::now(), what));
    });
}

/// The repair that the last look at the open database of `site` asks of this node now.
pub(crate) fn repair_due(site: &Site, target: &str) -> Option<Repair> {
    let location = site.findings().of_location(target);
    let found = site.found(target);
    if !location.standing.can_read() || !may_repair(&found, location.founded) {
        return None;
    }
    let inspection = found.inspection?;
    if let Some(defect) = inspection.defect() {
        return Some(Repair::Defect(defect));
    }
    let next_index = inspection.newest()?.next_index;
    let is_exposed = next_index < site.node.engine().oldest_frame();
    (is_exposed && found.bridged_from != Some(next_index)).then_some(Repair::Exposed)
}

/// The number of repairs that count for the pause. `since` is when the location was founded.
fn recent_repairs(found: &OfDatabase, since: Option<Instant>) -> Option<(u32, Instant)> {
    let (count, at) = found.repairs?;
    let is_recent = Some(at) > since && at.elapsed() < 2 * pause_after(count) + CALM_MARGIN;
    is_recent.then_some((count, at))
}

/// Whether the pause after this node's last repair is over.
pub(super) fn may_repair(found: &OfDatabase, since: Option<Instant>) -> bool {
    let Some((count, at)) = recent_repairs(found, since) else {
        return true;
    };
    at.elapsed() >= pause_after(count)
}

fn pause_after(repairs: u32) -> Duration {
    Duration::from_secs(2_u64.saturating_pow(repairs)).min(LONGEST_REPAIR_PAUSE)
}

/// Notes that this node has asked the others for the frames after the newest chain. If none had
/// them, the next backup asks again, and then reports the gap.
pub(crate) fn note_bridging(site: &Site, target: &str) {
    site.findings()
        .change_database(target, &site.folder, |state| {
            let newest = state.inspection.as_ref().and_then(Inspection::newest);
            state.bridged_from = newest.map(|newest| newest.next_index);
        });
}

/// Counts a repair that this node has taken.
pub(crate) fn note_repair(site: &Site, target: &str) {
    let findings = site.findings();
    let since = findings.of_location(target).founded;
    findings.change_database(target, &site.folder, |state| {
        let count = recent_repairs(state, since).map_or(0, |(count, _)| count);
        state.repairs = Some((count + 1, Instant::now()));
    });
}

#[cfg(test)]
#[path = "inspect_test.rs"]
mod inspect_test;
