//! The task of one copy. It exists only while there is a job, and does one job at a time. So no
//! copy is opened while it is deleted, and a job that hangs or panics holds up only its own copy.

use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use calamus_replication::error::{TxnError, reason};
use futures::FutureExt;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};
use tracing::{Instrument, error_span, info, warn};

use super::Copies;
use super::copy::{Facts, Files, Job, LocalCopy, Phase};
use super::folder::Note;
use crate::catalog::{Entry, State};
use crate::config::overrides::CopyStep;

/// The pause after a failed job doubles from the first to the longest.
const FIRST_PAUSE: Duration = Duration::from_millis(250);
const LONGEST_PAUSE: Duration = Duration::from_secs(16);
/// Work that takes longer lets the next begin.
const LONGEST_TURN: Duration = Duration::from_secs(1);

/// Why a job has failed.
pub(super) type Problem = Box<dyn std::error::Error + Send + Sync>;

/// Runs `work`, which waits for the disk, on a blocking thread.
pub(super) async fn blocking<T: Send + 'static, E: Into<Problem>>(
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, Problem> {
    tokio::task::spawn_blocking(move || work().map_err(Into::into)).await?
}

/// Limits how many copies do one kind of work at once.
pub(super) struct Turns(Semaphore);

impl Turns {
    pub fn new(at_once: usize) -> Turns {
        Turns(Semaphore::new(at_once))
    }

    pub async fn take<T>(&self, work: impl Future<Output = T>) -> T {
        let turn = self.0.acquire().await;
        let mut work = pin!(work);
        if let Ok(done) = timeout(LONGEST_TURN, &mut work).await {
            return done;
        }
        drop(turn);
        work.await
    }
}

impl Copies {
    /// Starts the task of a copy, if it has a job and no task.
    pub(super) fn start_due_job(self: &Arc<Self>, copy: &Arc<LocalCopy>) {
        let mut facts = copy.facts.lock();
        if !facts.has_task && self.due_job(copy, &facts).is_some() {
            facts.has_task = true;
            self.awake.add(copy);
            tokio::spawn(self.clone().work(copy.clone()));
        }
    }

    fn due_job(&self, copy: &LocalCopy, facts: &Facts) -> Option<(Job, Arc<Entry>)> {
        let entry = self.entry_of(copy).unwrap_or_default();
        let job = facts.next_job(&entry, &self.this)?;
        // Running and preparing may fail in turn, so they share their pause.
        let shares_pause = matches!(job, Job::Inspect | Job::Prepare | Job::Run);
        let must_wait = facts
            .retry
            .is_some_and(|(failed, at)| (failed == job || shares_pause) && Instant::now() < at);
        if must_wait || self.is_stopping() {
            return None;
        }
        Some((job, entry))
    }

    /// Without a job, the task counts as ended from now on.
    fn take_job(&self, copy: &LocalCopy) -> Option<(Job, Arc<Entry>)> {
        let mut facts = copy.facts.lock();
        let job = self.due_job(copy, &facts);
        facts.has_task = job.is_some();
        if job.is_some() {
            facts.roster = None;
            facts.needs_roster = false;
        }
        if let Some((Job::Measure, _)) = job {
            self.has_outsiders.store(true, Ordering::Relaxed);
        }
        job
    }

    async fn work(self: Arc<Self>, copy: Arc<LocalCopy>) {
        while let Some((job, entry)) = self.take_job(&copy) {
            let doing = match job {
                Job::Inspect => self.inspections.take(self.inspect(&copy)).boxed(),
                // A caller waits for a creation.
                Job::Prepare if entry.state() == State::Creating => self.prepare(&copy).boxed(),
                Job::Prepare => self.chores.take(self.prepare(&copy)).boxed(),
                Job::Run => self.run_copy(&copy, &entry).boxed(),
                Job::ReadRoster => self.openings.take(self.read_roster(&copy, &entry)).boxed(),
                Job::ConfirmDrop => self.confirm_drop(&copy, entry.drops).boxed(),
                Job::Delete => self.chores.take(self.delete(&copy)).boxed(),
                Job::Measure => self.openings.take(self.measure(&copy, &entry)).boxed(),
                Job::Follow => self.follow(&copy).boxed(),
                Job::TakeOver => self.chores.take(self.take_over(&copy)).boxed(),
                Job::Forget => self.chores.take(self.forget(&copy)).boxed(),
            };
            let doing = doing.instrument(error_span!("copy", database = entry.name));
            let began = Instant::now();
            let ended = tokio::select! {
                biased;
                ended = AssertUnwindSafe(doing).catch_unwind() => ended,
                never = self.confirm_drops_if_hung(&copy).boxed() => match never {},
            };
            copy.brake.release();
            let ended = ended.unwrap_or_else(|_| Err("its task has panicked; see the log".into()));
            if matches!(job, Job::Prepare | Job::Run | Job::Delete) {
                copy.facts.lock().outsider.measure = None;
            }
            // A measurement between two tries of another job does not end that job's failure.
            let last_failed = copy.facts.lock().retry.map(|(failed, _)| failed);
            let is_interlude =
                job == Job::Measure && last_failed.is_some_and(|failed| failed != job);
            if ended.is_ok() && is_interlude {
                continue;
            }
            if ended.is_ok() || began.elapsed() > LONGEST_PAUSE {
                copy.facts.lock().failures = 0;
            }
            match ended {
                Ok(()) => drop(copy.phase.send_replace(Phase::Closed)),
                Err(problem) => self.note_failure(&copy, &entry, job, problem),
            }
        }
    }

    fn note_failure(&self, copy: &LocalCopy, entry: &Entry, job: Job, problem: Problem) {
        let mut facts = copy.facts.lock();
        if facts.failures == 0 || facts.failures.is_power_of_two() {
            warn!(database = entry.name, ?job, %problem, "a copy does not work; retrying");
        }
        // The catalog has no quorum, or the node has no free slot: neither is the copy's fault.
        let doublings = if problem.is::<TxnError>() { 1 } else { 16 };
        let pause = FIRST_PAUSE * (1 << facts.failures.min(doublings));
        // Reading the roster must not hide this failure.
        facts.needs_roster = false;
        facts.retry = Some((job, Instant::now() + pause.min(LONGEST_PAUSE)));
        facts.failures = facts.failures.saturating_add(1);
        drop(facts);
        self.refuse_calls(copy, entry, &problem);
    }

    pub(super) fn refuse_calls(&self, copy: &LocalCopy, entry: &Entry, problem: &Problem) {
        let text = format!(
            "the node {} cannot run the database {:?} now: {problem}",
            self.this.name, entry.name
        );
        copy.phase
            .send_replace(Phase::Failed(TxnError::not_committed(
                reason::RECOVERING,
                text,
            )));
    }

    /// The entry, if the current catalog asks for this job too. The applied one may be older than
    /// the files, so no file is made or removed on its word.
    pub(super) async fn confirmed(
        &self,
        copy: &LocalCopy,
        job: Job,
    ) -> Result<Option<Arc<Entry>>, Problem> {
        let catalog = self.store.current().await?;
        let Some(entry) = catalog.get(&copy.id) else {
            return Ok(None);
        };
        let is_confirmed = copy.facts.lock().next_job(entry, &self.this) == Some(job);
        Ok(is_confirmed.then(|| entry.clone()))
    }

    async fn inspect(&self, copy: &LocalCopy) -> Result<(), Problem> {
        let folder = copy.folder.clone();
        let look = move || -> Result<_, Problem> {
            Ok((
                folder.has_database()?,
                folder.has_role()?,
                folder.read_note(),
            ))
        };
        let (exists, has_role, note) = blocking(look).await?;
        let mut facts = copy.facts.lock();
        facts.outsider.has_role = has_role;
        facts.outsider.measure = None;
        facts.files = if exists {
            Files::Present
        } else {
            Files::Unlisted
        };
        facts.note = note.unwrap_or(Note {
            scrubbed_micros: self.now_micros(),
            ..Note::default()
        });
        Ok(())
    }

    /// The holder goes last, so the catalog asks again after a crash.
    async fn delete(self: &Arc<Self>, copy: &Arc<LocalCopy>) -> Result<(), Problem> {
        let Some(entry) = self.confirmed(copy, Job::Delete).await? else {
            return Ok(());
        };
        self.free_space_for_drop().await?;
        self.delete_files(copy, &entry).await?;
        copy.facts.lock().files = Files::Unknown;
        self.passed(CopyStep::Deleted);

        let leave = |entry: &mut Entry| {
            if copy.facts.lock().next_job(entry, &self.this) == Some(Job::Delete) {
                entry.holders.retain(|holder| holder.node != self.this.name);
            }
        };
        self.store.amend(&copy.id, leave).await?;
        info!("this node has given up its copy");
        Ok(())
    }
}
