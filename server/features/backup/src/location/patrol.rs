//! Decides when the backups of each database on this node are listed and read, and has the closed
//! databases opened that need a backup.
//!
//! A node lists its databases in turn, one every [`LOOK_PAUSE`]. With many databases it goes faster,
//! so that a round takes ten minutes for each copy that a database has. All copies together then
//! list a database six times an hour. A node also lists a database when that has had a backup, and
//! all of them when the location is a new one.
//!
//! A listing does not show a flipped bit. A database that changes gets new full backups, and test
//! restores. For one that rests, a node reads the newest chain in their place.

use std::collections::{HashMap, HashSet};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use calamus_engine::backup::{ChainError, RestoreError};
use calamus_host::backups::error::RunError;
use calamus_host::backups::findings::{Inspection, OfLocation, Standing};
use calamus_host::backups::targets::Plan;
use calamus_host::catalog::{EntryRules, State};
use calamus_host::database::BackupState;
use calamus_host::peer::clock;
use calamus_replication::disk_reads::blocking;
use futures::StreamExt;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use tracing::{debug, warn};

use super::inspect::{Subject, may_repair};
use crate::site::Site;

/// The pause between two looks at the databases' own state grows with their number.
const SHORTEST_TICK: Duration = Duration::from_secs(1);
const TICK_PER_DATABASE: Duration = Duration::from_millis(10);
const LONGEST_TICK: Duration = Duration::from_secs(10);

const LOOK_PAUSE: Duration = Duration::from_secs(5);
/// A round takes at least the interval of the schedule, or this time if that is shorter.
const SHORTEST_ROUND: Duration = Duration::from_secs(60);
const ROUND_PER_COPY: Duration = Duration::from_secs(600);
const USUAL_COPIES: u32 = 3;
const LOOKS_AT_ONCE: usize = 4;

/// How often the chain of a resting database is read, if the schedule has no better time.
const READ_EVERY: Duration = Duration::from_secs(7 * 86_400);
/// A read takes many requests. So each database beyond the first few makes them this much rarer.
const READ_PAUSE: Duration = Duration::from_secs(30 * 60);
const FEW_DATABASES: u32 = 12;
/// The time before a chain that has failed a test is read again. An error may have been passing.
const SECOND_READ_DELAY: Duration = Duration::from_secs(10);
/// A database that was opened in vain is opened again after this time, or when its backups change.
const VISIT_PAUSE: Duration = Duration::from_secs(15 * 60);

/// A database that has a copy on this node.
struct Ward {
    subject: Subject,
    /// `None` for `default`, which is always open.
    named: Option<Named>,
}

struct Named {
    id: String,
    /// `None` if the copy has closed before the node had this target.
    state: Option<BackupState>,
    copies: u32,
    /// This node's place among them.
    rank: u32,
}

/// The chains that wait to be read, by their folders.
#[derive(Default)]
struct Reads {
    waiting: Mutex<HashMap<String, Subject>>,
    added: Notify,
}

struct Patrol<'p> {
    site: &'p Site,
    target: &'p str,
    reads: &'p Reads,
    /// The looks that the round is owed, and when that was computed.
    owed_looks: f64,
    owed_at: Instant,
    /// The wall time of the previous tick, in microseconds since 1970.
    previous_micros: u64,
    /// When each database was last opened from here, and the fingerprint of its backups then.
    visits: HashMap<String, (Instant, Option<u128>)>,
}

pub(super) async fn keep(site: &Site, target: &str) -> ! {
    let reads = Reads::default();
    let mut patrol = Patrol {
        site,
        target,
        reads: &reads,
        owed_looks: 0.0,
        owed_at: Instant::now(),
        previous_micros: site.default.wall_clock().micros(),
        visits: HashMap::new(),
    };
    tokio::select! {
        never = patrol.run() => never,
        never = keep_reading(site, target, &reads) => never,
    }
}

/// `default`, and the ready databases that this node holds. It may read pages.
fn wards(site: &Site, target: &str) -> Vec<Ward> {
    let mut wards = vec![Ward {
        subject: Subject::of(site, target),
        named: None,
    }];
    let Some(all) = site.named() else {
        return wards;
    };
    let this = site.default.engine().identity().name;
    let catalog = all.store().applied();
    for (id, states) in all.backups() {
        let Some(entry) = catalog.get(&id) else {
            continue;
        };
        let rank = entry.wanted().position(|holder| holder.node == this);
        let (Some(rank), Some(founding), State::Ready) = (rank, &entry.founding, entry.state())
        else {
            continue;
        };
        let state = states.into_iter().find(|state| state.target == target);
        wards.push(Ward {
            subject: Subject {
                folder: entry.backup_folder(),
                cluster_id: founding.cluster_id.clone(),
                saved_txn: state.as_ref().map_or(0, |state| state.saved_txn),
            },
            named: Some(Named {
                id,
                state,
                copies: entry.wanted().count() as u32,
                rank: rank as u32,
            }),
        });
    }
    wards
}

/// The time in which a node with these databases lists each of them.
fn round_time(databases: u32, most_copies: u32, interval: Duration) -> Duration {
    let longest = ROUND_PER_COPY * most_copies.max(USUAL_COPIES);
    (LOOK_PAUSE * databases).clamp(interval.min(SHORTEST_ROUND), longest)
}

impl Patrol<'_> {
    async fn run(&mut self) -> ! {
        let mut databases = 0;
        loop {
            let tick = (TICK_PER_DATABASE * databases).clamp(SHORTEST_TICK, LONGEST_TICK);
            self.site.default.next_tick(tick).await;
            let location = self.site.findings().of_location(self.target);
            let plan = self.site.roots.borrow().plan(self.target).cloned();
            let (Some(plan), true) = (plan, location.standing.can_read()) else {
                continue;
            };
            let (site, target) = (self.site.clone(), self.target.to_owned());
            let wards = blocking(move || wards(&site, &target)).await;
            databases = wards.len() as u32;

            let open = self.open_folders();
            self.forget_all_but(&wards, &open);
            self.look_at_due(&wards, &plan, &location).await;
            if location.standing == Standing::Owner {
                self.order_reads(&wards, &plan);
                self.visit_due(&wards, &open, &plan, &location);
            }
        }
    }

    fn inspection_of(&self, ward: &Ward) -> Option<Inspection> {
        let findings = self.site.findings();
        findings
            .of_database(self.target, &ward.subject.folder)
            .inspection
    }

    fn open_folders(&self) -> HashSet<String> {
        let open = self.site.named().map(|all| all.open_databases());
        let folders = open
            .iter()
            .flatten()
            .map(|database| Site::of(database).folder);
        folders.collect()
    }

    /// A copy that leaves is no ward, but takes backups while it is `open`.
    fn forget_all_but(&mut self, wards: &[Ward], open: &HashSet<String>) {
        let mut folders: HashSet<&str> = wards.iter().map(|ward| &*ward.subject.folder).collect();
        folders.extend(open.iter().map(String::as_str));
        let findings = self.site.findings();
        findings.keep_databases(self.target, |folder| folders.contains(folder));
        self.visits.retain(|folder, _| folders.contains(&**folder));
    }

    async fn look_at_due(&mut self, wards: &[Ward], plan: &Plan, location: &OfLocation) {
        let mut due = Vec::new();
        let mut in_turn = Vec::new();
        for ward in wards {
            match self.inspection_of(ward) {
                Some(last) if !is_outdated(&last, &ward.subject, location) => {
                    in_turn.push((last.began, ward));
                }
                _ => due.push(ward),
            }
        }

        let databases = wards.len() as u32;
        let copies = wards
            .iter()
            .filter_map(|ward| Some(ward.named.as_ref()?.copies));
        let round = round_time(databases, copies.max().unwrap_or(0), plan.interval());
        let passed = std::mem::replace(&mut self.owed_at, Instant::now()).elapsed();
        self.owed_looks += f64::from(databases) * passed.div_duration_f64(round).min(1.0);
        let looks = self.owed_looks.floor();
        self.owed_looks -= looks;
        in_turn.sort_by_key(|(began, _)| *began);
        due.extend(in_turn.iter().take(looks as usize).map(|(_, ward)| ward));

        let subjects: Vec<Subject> = due.iter().map(|ward| ward.subject.clone()).collect();
        let look = |subject: Subject| subject.inspect(self.site, self.target);
        let looking = futures::stream::iter(subjects).for_each_concurrent(LOOKS_AT_ONCE, look);
        looking.await;
    }

    /// The copies of a resting database take turns, by the number of periods since its chain began.
    /// So a restart repeats no read, and needs no stored state.
    fn order_reads(&mut self, wards: &[Ward], plan: &Plan) {
        let now_micros = self.site.default.wall_clock().micros();
        let previous_micros = std::mem::replace(&mut self.previous_micros, now_micros);
        let times = plan
            .care
            .test_every
            .into_iter()
            .chain(plan.schedule.full_every);
        let further = (wards.len() as u32).saturating_sub(FEW_DATABASES);
        let shortest = READ_EVERY.min(READ_PAUSE * further);
        let every = times.min().unwrap_or(READ_EVERY).max(shortest);
        let every_micros = every.as_micros().max(1);
        let findings = self.site.findings();
        for ward in wards {
            let folder = &ward.subject.folder;
            let found = findings.of_database(self.target, folder);
            let sound = found.inspection.filter(|last| last.defect().is_none());
            let Some(newest) = sound.as_ref().and_then(Inspection::newest) else {
                continue;
            };
            let periods =
                |at: u64| u128::from(at.saturating_sub(newest.began_micros)) / every_micros;
            let has_turn = |named: &Named| {
                let rests = named.state.as_ref().is_some_and(|state| state.is_saved);
                let turn = periods(now_micros) % u128::from(named.copies);
                rests && periods(previous_micros) < periods(now_micros) && turn == named.rank.into()
            };
            let is_suspect = found
                .suspected
                .is_some_and(|at| at.elapsed() >= SECOND_READ_DELAY);
            if is_suspect {
                findings.change_database(self.target, folder, |state| state.suspected = None);
            }
            if is_suspect || ward.named.as_ref().is_some_and(has_turn) {
                let mut waiting = self.reads.waiting.lock();
                waiting.insert(folder.clone(), ward.subject.clone());
                self.reads.added.notify_one();
            }
        }
    }

    fn visit_due(
        &mut self,
        wards: &[Ward],
        open: &HashSet<String>,
        plan: &Plan,
        location: &OfLocation,
    ) {
        let Some(all) = self.site.named() else {
            return;
        };
        let now_micros = self.site.default.wall_clock().micros();
        for ward in wards {
            let folder = &ward.subject.folder;
            let found = self.site.findings().of_database(self.target, folder);
            let (Some(named), Some(last)) = (&ward.named, &found.inspection) else {
                continue;
            };
            let has_defect = last.defect().is_some() && may_repair(&found, location.founded);
            let is_late = |state: &BackupState| is_late(state, plan, now_micros);
            if !has_defect && !named.state.as_ref().is_none_or(is_late) {
                self.visits.remove(folder);
                continue;
            }
            let fingerprint = last.found.as_ref().ok().map(|found| found.fingerprint);
            let was_in_vain = self.visits.get(folder).is_some_and(|(at, then)| {
                *then == fingerprint && Some(*at) > location.since && at.elapsed() < VISIT_PAUSE
            });
            if !was_in_vain && !open.contains(folder) {
                self.visits
                    .insert(folder.clone(), (Instant::now(), fingerprint));
                all.visit(&named.id);
            }
        }
    }
}

/// Whether a look must be repeated now. One that has found trouble may have met an absent location.
fn is_outdated(last: &Inspection, subject: &Subject, location: &OfLocation) -> bool {
    let has_found_trouble = last.found.is_err() || last.defect().is_some();
    last.expected_txn < subject.saved_txn
        || Some(last.began) < location.founded
        || (has_found_trouble && Some(last.began) < location.since)
}

/// Whether a database has changes whose backup is due. A closed copy expects that by itself, unless
/// the schedule has changed or the location was away.
fn is_late(state: &BackupState, plan: &Plan, now_micros: u64) -> bool {
    let age = state
        .success_micros
        .and_then(|at| clock::age(at, now_micros));
    !state.is_saved && age.is_none_or(|age| age >= plan.interval())
}

/// Reads one chain after the other, and marks the damage that it finds in the location.
async fn keep_reading(site: &Site, target: &str, reads: &Reads) -> ! {
    loop {
        reads.added.notified().await;
        let waiting = std::mem::take(&mut *reads.waiting.lock());
        for subject in waiting.into_values() {
            match read_newest(site, target, &subject).await {
                Ok(None) => {}
                Ok(Some(what)) => {
                    warn!(
                        backup_target = target,
                        folder = subject.folder,
                        what,
                        "a backup is damaged"
                    );
                    subject.inspect(site, target).await;
                }
                Err(why) => debug!(backup_target = target, why, "cannot read a chain"),
            }
        }
    }
}

/// Returns the damage, if there is any.
async fn read_newest(
    site: &Site,
    target: &str,
    subject: &Subject,
) -> Result<Option<String>, String> {
    if site.standing(target) != Standing::Owner {
        return Ok(None);
    }
    let roots = site.roots.borrow().clone();
    let rate = roots
        .plan(target)
        .and_then(|plan| plan.schedule.bytes_per_second);
    let (target, subject) = (target.to_owned(), subject.clone());
    let is_wanted = Arc::new(());
    let wanted = Arc::downgrade(&is_wanted);
    let read = move || {
        let text = |error: RunError| error.to_line();
        let backups = subject.open(&roots, &target, rate).map_err(text)?;
        let mut proceed = |_| match wanted.strong_count() {
            0 => ControlFlow::Break(()),
            _ => ControlFlow::Continue(()),
        };
        let (object, what) = match backups.verify_newest(&mut proceed) {
            Ok(()) => return Ok(None),
            Err(RestoreError::Chain(ChainError::Damaged { object, what })) => (object, what),
            Err(error) => return Err(error.to_string()),
        };
        // What a listing shows needs no mark, and heals when the files are put back.
        let listed = backups.list().map_err(|error| error.to_string())?;
        if listed.problem_of_newest().is_none() {
            backups
                .mark_damaged(&object)
                .map_err(|error| error.to_string())?;
        }
        Ok(Some(format!("{object}: {what}")))
    };
    blocking(read).await
}

#[cfg(test)]
#[path = "patrol_test.rs"]
mod patrol_test;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_is_short_for_few_databases_and_cheap_for_many() {
        let seconds = |databases, copies, interval| {
            round_time(databases, copies, Duration::from_secs(interval)).as_secs()
        };
        assert_eq!(seconds(2, 3, 2), 10);
        assert_eq!(seconds(2, 3, 3600), 60);
        assert_eq!(seconds(100, 3, 3600), 500);
        for copies in 1..=7 {
            let looks_an_hour = u64::from(copies) * 3600 / seconds(1001, copies, 1);
            assert!(looks_an_hour <= 6, "{copies} copies");
        }
        assert_eq!(seconds(10_000, 3, 3600), 1800);
    }
}
