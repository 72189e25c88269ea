//! A backup outside the schedule. It obeys the same marker, and takes its turn among the nodes.
//!
//! It needs no quorum, because it may be the last backup of a cluster that has lost one. What cannot
//! be checked or claimed then is left to the engine, which refuses another history, and notices a
//! second writer before it publishes an increment.

use std::sync::Arc;
use std::time::Duration;

use calamus_host::backups::error::RunError;
use calamus_host::backups::findings::Standing;
use calamus_host::backups::marker::{self, MARKER, Stored};
use calamus_proto::v1::RunKind;
use calamus_proto::v1::backup_event::Event;
use calamus_replication::disk_reads::blocking;
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

use super::{Job, Purpose, refused};
use crate::location::claim::{self, Claim, Verdict};
use crate::location::inspect::Subject;
use crate::location::mounts::{Place, Places};
use crate::location::{QUORUM_LIMIT, catch_up};
use crate::runs::{Run, Runs};
use crate::schedule::record;
use crate::schedule::turn::Turn;
use crate::site::Site;

/// How long a backup waits for the founding of an empty location.
const FOUNDING_LIMIT: Duration = Duration::from_secs(5);
/// How long it waits for the first renewal of the marker after the cluster's start.
const START_LIMIT: Duration = Duration::from_secs(45);
const START_POLL: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long it waits for a scheduled backup, test or expiry of this node.
const LOCAL_TURN_LIMIT: Duration = Duration::from_secs(30);
/// How long a move waits for the backup of a copy that leaves.
const LEAVING_LIMIT: Duration = Duration::from_secs(30);

impl Job {
    /// Starts the run, once this node's schedule has finished its work at the target.
    pub async fn begin(
        &self,
        runs: &Runs,
        is_cancelled: impl Fn() -> bool + Send + 'static,
    ) -> Result<Run, RunError> {
        let location = self.targets.location(&self.target)?;
        let turn = timeout(LOCAL_TURN_LIMIT, runs.turn_at(&self.target).lock_owned()).await;
        let _turn = turn.map_err(|_| RunError::Busy {
            target: self.target.clone(),
        })?;
        runs.begin_in(&self.target, location, self.kind, is_cancelled)
    }

    /// Executes a run that [`Self::begin`] has started, and ends it.
    pub async fn serve(
        self,
        mut run: Run,
        mut notify: impl FnMut(Event) + Send + 'static,
    ) -> Result<(), RunError> {
        let prepared = async {
            let place = self.check_location().await?;
            Ok((place, self.wait_for_turn(&mut run).await?))
        };
        let (place, turn) = match prepared.await {
            Ok(prepared) => prepared,
            Err(error) => {
                run.failed(&error);
                return Err(error);
            }
        };

        let job = self.clone();
        let span = tracing::Span::current();
        let execute = move || {
            let result = span.in_scope(|| job.execute(&mut run, &mut notify));
            (run, result)
        };
        // The run lasts until its turn is released, so that the schedule does not take that over.
        let ended = match turn {
            Some(mut turn) => {
                let ended = turn.hold_during(execute).await;
                turn.release(|_| ()).await;
                ended
            }
            None => tokio::task::spawn_blocking(execute).await.ok(),
        };
        let (_run, result) = ended.ok_or(RunError::Broken)?;
        result?;
        self.note_success(place).await;
        Ok(())
    }

    /// Fails unless the location is this cluster's. Returns its place if the target has no schedule,
    /// and this backup must therefore remember it.
    async fn check_location(&self) -> Result<Option<Place>, RunError> {
        let Job { site, target, .. } = self;
        if site.default.is_replica() {
            return Ok(None);
        }
        let default = site.default.engine();
        let root = site.roots.borrow().location(target)?.clone();
        let began = Instant::now();
        loop {
            let location = root.clone();
            let read =
                move || marker::read_marker(&location).map(|one| (one, Place::of(&location)));
            let (stored, place) = match blocking(read).await {
                Ok(found) => found,
                Err(failure) if site.has_schedule(target) => {
                    return Err(refused(failure.to_line()));
                }
                // The backup meets the same error, and reports it as it always has.
                Err(_) => return Ok(None),
            };
            let mut verdict = claim::judge(default, &stored);
            if let (Verdict::Foreign, Stored::Intact(marker)) = (verdict, &stored) {
                if !catch_up(&site.default).await && claim::may_be_newer(default, marker) {
                    return Ok(None);
                }
                verdict = claim::judge(default, &stored);
                if verdict == Verdict::Foreign {
                    return Err(refused(claim::explain_foreign(default, marker)));
                }
            }
            if !site.has_schedule(target) {
                return self.check_mount(&stored, place).await.map(Some);
            }
            let is_unclaimed = Claim::read(default, target).is_none();
            let standing = site.standing(target);
            if is_unclaimed && standing.problem().is_none() {
                return Ok(None);
            }
            if verdict == Verdict::Ours {
                // A clone has the current token too, until its original renews the marker.
                let may_be_clone = standing != Standing::Owner && began.elapsed() < START_LIMIT;
                if !may_be_clone || !catch_up(&site.default).await {
                    return Ok(None);
                }
                sleep(START_POLL).await;
                continue;
            }
            if began.elapsed() >= FOUNDING_LIMIT {
                let lacks_marker = format!("{root} lacks the cluster's `{MARKER}`; try again");
                return Err(refused(standing.problem().unwrap_or(&lacks_marker)));
            }
            site.doubt_location(target);
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Without a schedule there is no marker. Only the mount shows that a share is missing.
    async fn check_mount(
        &self,
        stored: &Stored<marker::Marker>,
        place: Place,
    ) -> Result<Place, RunError> {
        let this = self.site.default.engine().identity().name;
        let places = Places::read(&self.site.default, &self.target).only_of(&this);
        let (Stored::Nothing, Err(why)) = (stored, places.check(&this, &place)) else {
            return Ok(place);
        };
        // The backups may have been moved to the new mount.
        let (targets, target) = (self.targets.clone(), self.target.clone());
        let list = move || Ok::<_, RunError>(targets.open(&target, None)?.list()?);
        if blocking(list).await?.chains.is_empty() {
            return Err(refused(why));
        }
        Ok(place)
    }

    /// A continuous backup takes no turn, because it would keep the schedule out for ever.
    async fn wait_for_turn(&self, run: &mut Run) -> Result<Option<Turn<'_>>, RunError> {
        let plan = self.targets.plan(&self.target);
        let is_scheduled = plan.is_some_and(|plan| plan.schedule.is_set());
        if !is_scheduled || self.kind == RunKind::Follow || self.site.node.is_replica() {
            return Ok(None);
        }
        Turn::wait_for(&self.site.node, &self.target, run).await
    }

    async fn note_success(&self, place: Option<Place>) {
        let Job { site, target, .. } = self;
        if site.standing(target).can_read() {
            Subject::of(site, target).inspect(site, target).await;
        }
        let Some(place) = place else {
            return;
        };
        let (disk, directory) = site.default.engine().location();
        let (disk, directory) = (disk.clone(), directory.to_owned());
        let own_mount = blocking(move || disk.mount_of(&directory)).await;
        let is_known = Places::read(&site.default, target).has_url_of(&place);
        // A directory on the node's own disk cannot be unmounted, and needs no write.
        if place.mount.is_some() && (place.mount != own_mount || is_known) {
            let _ = timeout(QUORUM_LIMIT, Places::remember(&site.default, target, place)).await;
        }
        if let Ok(root) = site.roots.clone().borrow().location(target).cloned() {
            tokio::task::spawn_blocking(move || {
                if marker::read_marker(&root) == Ok(Stored::Blank) {
                    let _ = marker::remove(&root, MARKER);
                }
            });
        }
    }
}

/// Extends the chains of the scheduled targets, if the copies that stay may lack the journal since
/// their ends. The move continues after a failure, and the next backup then reports the gap.
pub(crate) async fn save_journal(site: &Site, runs: &Runs, is_this_copy_leaving: bool) {
    let targets = site.targets.borrow().clone();
    let saves = targets.scheduled().map(|(target, plan)| {
        let job = Job {
            site: site.clone(),
            targets: targets.clone(),
            target: target.clone(),
            kind: RunKind::Incremental,
            purpose: Purpose::CatchUp,
            bytes_per_second: plan.schedule.bytes_per_second,
            every: Duration::ZERO,
        };
        save_to_target(job, runs.clone(), is_this_copy_leaving)
    });
    futures::future::join_all(saves).await;
}

async fn save_to_target(job: Job, runs: Runs, is_this_copy_leaving: bool) {
    let (site, target) = (job.site.clone(), job.target.clone());
    let engine = site.node.engine();
    let inspection = site.found(&target).inspection;
    let newest = inspection.as_ref().and_then(|last| last.newest());
    let has_journal = newest.is_some_and(|newest| engine.oldest_frame() <= newest.next_index);
    let has_chain = newest.is_some() || record::local(engine, &target).success_micros.is_some();
    let is_safe = has_journal && !is_this_copy_leaving;
    if is_safe || !has_chain || !site.standing(&target).can_read() {
        return;
    }

    // In a task of its own, the backup releases its turn also after it is cancelled.
    let is_awaited = Arc::new(());
    let awaited = Arc::downgrade(&is_awaited);
    let saving = tokio::spawn(async move {
        let run = job
            .begin(&runs, move || awaited.strong_count() == 0)
            .await?;
        job.serve(run, |_| {}).await
    });
    let why = match timeout(LEAVING_LIMIT, saving).await {
        Ok(Ok(Ok(()))) => return,
        Ok(Ok(Err(error))) => error.to_line(),
        Ok(Err(_)) | Err(_) => "it has not ended in time".to_owned(),
    };
    warn!(
        backup_target = target,
        why, "a copy leaves without a backup of its journal"
    );
}

#[cfg(test)]
#[path = "requested_test.rs"]
mod requested_test;
