//! Executes backup runs, and keeps their status. A node runs one at a time for each target, so a
//! hung target holds up no other.
//!
//! A *run* is a single backup or a continuous one. It blocks on disks and networks, so it needs its
//! own thread. [`Runs::begin`] starts a run, [`work`] executes it, and dropping the [`Run`] ends
//! it. At each progress report the run checks whether its client has disconnected or the node is
//! shutting down ([`Runs::end`]). [`Runs::now`] and [`Runs::last`] return the status, which is kept
//! only in memory.
//!
//! A continuous run takes a full backup whenever no increment can follow. It reports a transient
//! error and retries after [`RETRY`], from the newest stored backup. A permanent error, such as
//! another cluster's backups or a second writer, ends the run. When cancelled, it archives the
//! commits so far and seals the increment.

use std::collections::HashMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use calamus_engine::backup::{
    BackupError, Backups, Catalog, ChainError, Followed, Follower, Keep, StoreError,
};
use calamus_engine::replica::Engine;
use calamus_host::backups::describe;
use calamus_host::backups::error::RunError;
use calamus_host::backups::location::BackupLocation;
use calamus_host::database::Database;
use calamus_host::database::events::{Events, Kind};
use calamus_host::peer::clock::machine_micros;
use calamus_proto::v1::backup_event::Event;
use calamus_proto::v1::{
    BackupDone, BackupKind, BackupProgress, BackupRun, BackupRunEnd, BackupSaved, BackupTrouble,
    RunKind,
};
use calamus_replication::leader::merger::WallClock;
use parking_lot::{Condvar, Mutex};

use crate::job::Checks;
use crate::share::Share;

/// How long a continuous run waits before it retries after a transient error.
pub const RETRY: Duration = Duration::from_secs(1);
/// How often a continuous run checks for cancellation.
const CANCEL_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// How long a cancelled run keeps reading applied frames.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// A continuous run checks its budget after this many saves.
const SAVES_PER_CHECK: u64 = 64;
const NOT_DRAINED: &str = "the continuous backup ends before the newest commits; take a backup";

/// The runs of a node.
#[derive(Clone, Default)]
pub struct Runs(Arc<SharedRuns>);

#[derive(Default)]
struct SharedRuns {
    /// Without one, runs are dated by this machine.
    clock: Option<WallClock>,
    events: Events,
    share: Option<Share>,
    state: Mutex<RunsState>,
    changed: Condvar,
    turns: Mutex<HashMap<String, Arc<tokio::sync::Mutex<()>>>>,
}

#[derive(Default)]
struct RunsState {
    ending: bool,
    /// The runs in progress, oldest first. Their targets differ.
    now: Vec<Running>,
    last: Option<BackupRunEnd>,
}

struct Running {
    status: BackupRun,
    /// Where it writes; `None` if that is unknown.
    location: Option<BackupLocation>,
}

impl RunsState {
    /// The run that a new one must wait for: it has the same target, or may write to the same
    /// location.
    fn in_the_way(&self, target: &str, location: Option<&BackupLocation>) -> Option<&Running> {
        self.now
            .iter()
            .find(|running| match (&running.location, location) {
                (Some(theirs), Some(ours)) => {
                    running.status.target == target || theirs.is_same_location(ours)
                }
                _ => true,
            })
    }
}

/// A run in progress.
pub struct Run {
    runs: Runs,
    /// The result, which is published on drop.
    end: BackupRunEnd,
    cancelled: Box<dyn Fn() -> bool + Send>,
}

impl Runs {
    /// Runs that are dated by the clock of a node, and appear in its history.
    pub(crate) fn of(database: &Database) -> Runs {
        Runs(Arc::new(SharedRuns {
            clock: Some(database.node.wall_clock().clone()),
            events: database.events.clone(),
            share: Share::of(database),
            ..SharedRuns::default()
        }))
    }

    /// `None` in the default database.
    pub(crate) fn share(&self) -> Option<&Share> {
        self.0.share.as_ref()
    }

    /// The schedule holds this lock while it works at `target`, so that a request waits for it.
    pub(crate) fn turn_at(&self, target: &str) -> Arc<tokio::sync::Mutex<()>> {
        self.0
            .turns
            .lock()
            .entry(target.to_owned())
            .or_default()
            .clone()
    }

    fn events(&self) -> &Events {
        &self.0.events
    }

    /// The wall time, in seconds since 1970.
    fn seconds(&self) -> u64 {
        let micros = match &self.0.clock {
            Some(clock) => clock.micros(),
            None => machine_micros(),
        };
        micros / 1_000_000
    }

    /// Starts a run that excludes all others, unless one is in progress. The run stops when
    /// `cancelled` returns `true`.
    ///
    /// # Errors
    /// [`RunError::Busy`], [`RunError::Ending`].
    pub fn begin(
        &self,
        target: &str,
        kind: RunKind,
        cancelled: impl Fn() -> bool + Send + 'static,
    ) -> Result<Run, RunError> {
        self.start(target, None, kind, Box::new(cancelled))
    }

    /// Like [`Self::begin`], for a run that writes to `location`. Runs to other targets and
    /// locations may proceed beside it.
    pub(crate) fn begin_in(
        &self,
        target: &str,
        location: &BackupLocation,
        kind: RunKind,
        cancelled: impl Fn() -> bool + Send + 'static,
    ) -> Result<Run, RunError> {
        self.start(target, Some(location), kind, Box::new(cancelled))
    }

    /// Whether [`Self::begin_in`] would have to wait for another run.
    pub(crate) fn is_busy(&self, target: &str, location: &BackupLocation) -> bool {
        self.0
            .state
            .lock()
            .in_the_way(target, Some(location))
            .is_some()
    }

    fn start(
        &self,
        target: &str,
        location: Option<&BackupLocation>,
        kind: RunKind,
        cancelled: Box<dyn Fn() -> bool + Send>,
    ) -> Result<Run, RunError> {
        let mut state = self.0.state.lock();
        if state.ending {
            return Err(RunError::Ending);
        }
        if let Some(other) = state.in_the_way(target, location) {
            return Err(RunError::Busy {
                target: other.status.target.clone(),
            });
        }

        assert!(
            state
                .now
                .iter()
                .all(|running| running.status.target != target),
            "a target has one run at a time, which is found by its name"
        );
        let target = target.to_owned();
        let status = BackupRun {
            target: target.clone(),
            kind: kind.into(),
            since: self.seconds(),
            ..BackupRun::default()
        };
        state.now.push(Running {
            status,
            location: location.cloned(),
        });
        let end = BackupRunEnd {
            target,
            kind: kind.into(),
            ..BackupRunEnd::default()
        };
        Ok(Run {
            runs: self.clone(),
            end,
            cancelled,
        })
    }

    /// The run in progress. Of several, the one that began last, so that a hung run does not hide
    /// the others.
    #[must_use]
    pub fn now(&self) -> Option<BackupRun> {
        self.0
            .state
            .lock()
            .now
            .last()
            .map(|running| running.status.clone())
    }

    /// The result of the last finished run.
    #[must_use]
    pub fn last(&self) -> Option<BackupRunEnd> {
        self.0.state.lock().last.clone()
    }

    /// Cancels the current runs and rejects new ones. Waits at most `timeout` for them to end,
    /// because one may hang in an unresponsive store.
    pub fn end(&self, timeout: Duration) {
        let mut state = self.0.state.lock();
        state.ending = true;
        self.0.changed.notify_all();
        let _ = self
            .0
            .changed
            .wait_while_for(&mut state, |state| !state.now.is_empty(), timeout);
    }
}

impl Run {
    /// Returns `false` once the run is cancelled or the node is shutting down.
    #[must_use]
    pub fn should_continue(&self) -> bool {
        !self.runs.0.state.lock().ending && !(self.cancelled)()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `should_continue`")]
    pub fn goes_on(&self) -> bool {
        self.should_continue()
    }

    /// Sleeps for `time`, or until the node shuts down.
    pub fn pause(&self, time: Duration) {
        let mut state = self.runs.0.state.lock();
        let _ = self
            .runs
            .0
            .changed
            .wait_while_for(&mut state, |state| !state.ending, time);
    }

    /// Records the run's progress.
    pub fn progress(&self, at: BackupProgress) {
        self.change(|now| now.progress = Some(at));
    }

    /// Records the position that a continuous run has archived.
    pub fn saved(&self, saved: BackupSaved) {
        self.change(|now| {
            now.saved = Some(saved);
            now.progress = None;
            now.trouble.clear();
        });
    }

    /// Records a transient error.
    pub fn trouble(&self, message: &str) {
        let mut is_first = false;
        self.change(|now| {
            is_first = now.trouble.is_empty();
            message.clone_into(&mut now.trouble);
        });
        if is_first {
            let text = format!("A backup to {} must retry: {message}", self.end.target);
            self.runs.events().note_trouble(Kind::Backup, &text);
        }
    }

    /// Records a completed backup.
    pub fn done(&mut self, done: BackupDone) {
        if let Some(backup) = &done.backup {
            let which = match backup.kind() {
                BackupKind::Full => "A full",
                _ => "An incremental",
            };
            let text = format!(
                "{which} backup to {} finished, up to transaction {}",
                self.end.target, backup.end_txn
            );
            self.runs.events().note(Kind::Backup, &text);
        }
        self.end.done = Some(done);
    }

    /// Records the error that ends the run.
    pub fn failed(&mut self, error: &RunError) {
        self.end.error = error.to_string();
    }

    fn change(&self, change: impl FnOnce(&mut BackupRun)) {
        let mut state = self.runs.0.state.lock();
        let own = state
            .now
            .iter_mut()
            .find(|running| running.status.target == self.end.target);
        change(&mut own.expect("the run is in progress").status);
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.end.error = RunError::Broken.to_string();
        }
        if !self.end.error.is_empty() {
            let text = format!("A backup to {} failed: {}", self.end.target, self.end.error);
            self.runs.events().note_trouble(Kind::Backup, &text);
        }
        let mut state = self.runs.0.state.lock();
        state
            .now
            .retain(|running| running.status.target != self.end.target);
        state.last = Some(BackupRunEnd {
            ended_at: self.runs.seconds(),
            ..std::mem::take(&mut self.end)
        });
        self.runs.0.changed.notify_all();
    }
}

/// Executes `run`, and passes its events to `notify`. A continuous run archives each commit within
/// `every`.
///
/// # Errors
/// [`BackupError::Stopped`] if a backup is cancelled. Also fails if the node or the store does.
pub fn work(
    run: &mut Run,
    engine: &Engine,
    backups: &Backups,
    kind: RunKind,
    every: Duration,
    notify: &mut dyn FnMut(Event),
) -> Result<(), RunError> {
    work_with(run, engine, backups, kind, every, notify, None)
}

/// As [`work`], with the checks that need the cluster.
pub(crate) fn work_with(
    run: &mut Run,
    engine: &Engine,
    backups: &Backups,
    kind: RunKind,
    every: Duration,
    notify: &mut dyn FnMut(Event),
    checks: Option<&Checks<'_>>,
) -> Result<(), RunError> {
    let mut job = BackupJob {
        checks,
        run,
        engine,
        backups,
        notify,
    };
    match kind {
        RunKind::Full | RunKind::Incremental => job.back_up(kind),
        RunKind::Follow => job.follow_with_retries(every),
        RunKind::Unspecified => Err(RunError::Invalid(
            "the kind of run must be full, incremental or follow".into(),
        )),
    }
}

struct BackupJob<'j> {
    run: &'j mut Run,
    engine: &'j Engine,
    backups: &'j Backups,
    checks: Option<&'j Checks<'j>>,
    notify: &'j mut dyn FnMut(Event),
}

impl BackupJob<'_> {
    fn report(&mut self, progress: &calamus_engine::backup::BackupProgress) -> ControlFlow<()> {
        let progress = describe::progress(progress);
        self.run.progress(progress.clone());
        (self.notify)(Event::Progress(progress));
        if self.run.should_continue() {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    }

    fn check_standing(&self) -> Result<(), RunError> {
        self.checks.map_or(Ok(()), Checks::check_standing)
    }

    /// Lists the backups that this run continues.
    fn prepare(&mut self) -> Result<Catalog, RunError> {
        match self.checks {
            Some(checks) => checks.prepare(self.backups, &mut |at| self.report(&at)),
            None => Ok(self.backups.list_for(self.engine)?),
        }
    }

    fn back_up(&mut self, kind: RunKind) -> Result<(), RunError> {
        let catalog = self.prepare()?;
        let back_up = if kind == RunKind::Full {
            Backups::full_after
        } else if self.checks.is_some_and(Checks::is_urgent) {
            Backups::extend
        } else {
            Backups::incremental_after
        };
        let report = back_up(self.backups, self.engine, &catalog, &mut |at| {
            self.report(&at)
        })?;
        if let (Some(checks), Some(why)) = (self.checks, &report.gap_because) {
            checks.note_gap(why);
        }
        // Without limits, an expiry removes only the interrupted backups that can no longer resume.
        if report.found_leftovers
            && let Err(error) = self.backups.expire(Keep::default(), false)
        {
            tracing::warn!(
                why = %error,
                "cannot remove an interrupted backup; the next backup tries again"
            );
        }

        let mut done = describe::done(&report);
        self.run.done(done.clone());
        // The node that has asked must find this backup where it reads, also if none was needed.
        if done.backup.is_none() && self.checks.is_some_and(Checks::is_urgent) {
            done.backup = describe::newest(&catalog);
        }
        (self.notify)(Event::Done(done));
        Ok(())
    }

    fn follow_with_retries(&mut self, every: Duration) -> Result<(), RunError> {
        loop {
            let error = match self.follow(every) {
                Err(RunError::Backup(error))
                    if is_transient(&error) || self.check_standing().is_err() =>
                {
                    error
                }
                ended => return ended,
            };
            let message = error.to_string();
            tracing::warn!(why = message, "cannot archive the journal; retrying");
            self.run.trouble(&message);
            (self.notify)(Event::Trouble(BackupTrouble { message }));
            self.run.pause(RETRY);
            if !self.run.should_continue() {
                return Err(error.into());
            }
        }
    }

    fn follow(&mut self, every: Duration) -> Result<(), RunError> {
        // A run that is cancelled as its full backup ends still needs a follower, for the commits
        // since that backup's last frame.
        loop {
            self.check_standing()?;
            self.prepare()?;
            let Ok(mut follower) = self.backups.follow(self.engine, every)? else {
                if !self.run.should_continue() {
                    tracing::warn!("{NOT_DRAINED}");
                    return Ok(());
                }
                // This falls back to a full backup for the same reason, and reports that reason.
                self.back_up(RunKind::Incremental)?;
                continue;
            };
            let mut saves = 0;
            let mut saved_txn = 0;
            loop {
                self.check_standing()?;
                if !self.run.should_continue() {
                    return self.drain(&mut follower);
                }
                match follower.step(CANCEL_CHECK_INTERVAL.min(every))? {
                    Followed::Saved(at) => {
                        debug_assert!(
                            at.txn_id >= saved_txn,
                            "the saved position of a chain never goes back"
                        );
                        saved_txn = at.txn_id;
                        let saved = BackupSaved {
                            position: describe::log_id(at.log_id()),
                            txn_id: at.txn_id,
                        };
                        self.run.saved(saved);
                        (self.notify)(Event::Saved(saved));
                        saves += 1;
                        if saves % SAVES_PER_CHECK == 0
                            && let Some(checks) = self.checks
                        {
                            checks.check_budget_again(self.backups)?;
                        }
                    }
                    Followed::Nothing => {}
                    Followed::FullDue(why) => {
                        tracing::info!(%why, "a full backup is due");
                        break;
                    }
                    Followed::Closed => return Err(RunError::Ending),
                }
            }
        }
    }

    /// Archives the frames that this node has applied, and seals the increment.
    fn drain(&self, follower: &mut Follower<'_>) -> Result<(), RunError> {
        let until = self.engine.applied().log_end().next_index();
        // An applied frame may not be durable here yet, and the disk may hang.
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        while follower.next_index() < until {
            let followed = follower.step(CANCEL_CHECK_INTERVAL)?;
            let has_ended = matches!(followed, Followed::FullDue(_) | Followed::Closed);
            if has_ended || Instant::now() >= deadline {
                break;
            }
        }
        if follower.next_index() < until {
            tracing::warn!("{NOT_DRAINED}");
        }
        Ok(follower.end()?)
    }
}

fn is_transient(error: &BackupError) -> bool {
    match error {
        BackupError::Chain(ChainError::Store(StoreError::Storage(error))) => {
            error.damage().is_none()
        }
        BackupError::Chain(ChainError::Store(StoreError::Key(_))) => false,
        BackupError::Chain(error) => matches!(error, ChainError::Store(_)),
        error => matches!(
            error,
            BackupError::Seed(_) | BackupError::Pin(_) | BackupError::Tail(_)
        ),
    }
}

#[cfg(test)]
#[path = "runs_test.rs"]
mod runs_test;

#[cfg(test)]
mod tests {
    use calamus_engine::RealDisk;
    use calamus_engine::backup::{BackupOptions, DirectoryStore};

    use super::*;

    #[test]
    fn a_shutdown_just_after_the_full_backup_archives_the_commits_since() {
        let temp = tempfile::tempdir().unwrap();
        let database = calamus_engine::Database::open(&temp.path().join("data")).unwrap();
        let commit = |tree| {
            database.write(|txn| txn.create_tree(tree)).unwrap();
        };
        commit("before");
        let store = DirectoryStore::new(Arc::new(RealDisk::new()), &temp.path().join("backups"));
        let backups = Backups::new(Arc::new(store), BackupOptions::default());

        let runs = Runs::default();
        let kind = RunKind::Follow;
        let mut run = runs.begin("a", kind, || false).unwrap();
        let mut notify = |event| {
            if let Event::Done(_) = event {
                commit("after");
                runs.end(Duration::ZERO);
            }
        };
        work(
            &mut run,
            database.engine(),
            &backups,
            kind,
            RETRY,
            &mut notify,
        )
        .unwrap();

        let catalog = backups.list().unwrap();
        let archived = catalog.chains[0].newest().manifest.end.txn_id;
        assert_eq!(archived, database.read().txn_id().0);
    }

    #[test]
    fn runs_are_exclusive_and_report_their_status() {
        let runs = Runs::default();
        let mut first = runs.begin("a", RunKind::Full, || false).unwrap();
        assert!(first.should_continue());
        assert!(
            matches!(runs.begin("b", RunKind::Full, || false), Err(RunError::Busy { target }) if target == "a")
        );
        first.progress(BackupProgress {
            done_bytes: 7,
            ..BackupProgress::default()
        });
        assert_eq!(runs.now().unwrap().progress.unwrap().done_bytes, 7);
        first.failed(&RunError::Broken);
        drop(first);
        assert_eq!(runs.now(), None);
        assert_eq!(runs.last().unwrap().error, RunError::Broken.to_string());
        let gone = runs.begin("b", RunKind::Follow, || true).unwrap();
        assert!(!gone.should_continue(), "the run is cancelled");
        drop(gone);
        assert_eq!(
            (
                runs.last().unwrap().target.as_str(),
                runs.last().unwrap().error.as_str()
            ),
            ("b", "")
        );
    }

    #[test]
    fn runs_exclude_each_other_only_in_one_target_or_location() {
        let runs = Runs::default();
        let begin = |target, location: &str| {
            runs.begin_in(target, &location.parse().unwrap(), RunKind::Full, || false)
        };
        let first = begin("a", "/a").unwrap();
        let second = begin("b", "/b").unwrap();
        assert!(matches!(begin("a", "/moved"), Err(RunError::Busy { target }) if target == "a"));
        assert!(
            matches!(begin("c", "file:///b/"), Err(RunError::Busy { target }) if target == "b")
        );
        first.trouble("of the first");
        assert_eq!(runs.now().unwrap().trouble, "");
        drop(second);
        assert_eq!(runs.now().unwrap().trouble, "of the first");
    }

    #[test]
    fn shutdown_waits_for_the_run_with_a_timeout() {
        let runs = Runs::default();
        let run = runs.begin("a", RunKind::Full, || false).unwrap();
        runs.end(Duration::from_millis(1));
        assert!(!run.should_continue() && runs.now().is_some());
        let waiter = std::thread::spawn({
            let runs = runs.clone();
            move || runs.end(Duration::from_secs(60))
        });
        drop(run);
        waiter.join().unwrap();
        assert!(matches!(
            runs.begin("a", RunKind::Full, || false),
            Err(RunError::Ending)
        ));
    }
}
