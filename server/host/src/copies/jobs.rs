//! The task of one copy. It exists only while there is a job, and does one job at a time. So no
//! copy is opened while it is deleted, and a job that hangs or panics holds up only its own copy.

use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use calamus_disk::error::StorageError;
use calamus_replication::error::{TxnError, reason};
use futures::FutureExt;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};
use tracing::{Instrument, error_span, info, warn};

use super::Copies;
use super::copy::{LocalCopy, Phase};
use super::folder::{Folder, Note};
use super::state::{CopyState, Job, LONGEST_PAUSE};
use crate::catalog::{Entry, State};
use crate::config::overrides::CopyStep;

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

/// Runs `work` on the folder of `copy`, on a blocking thread.
pub(super) async fn with_folder<T: Send + 'static>(
    copy: &LocalCopy,
    work: impl FnOnce(&Folder) -> Result<T, StorageError> + Send + 'static,
) -> Result<T, Problem> {
    let folder = copy.folder.clone();
    blocking(move || work(&folder)).await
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
        let mut state = copy.state();
        if !state.has_task() && self.due_job(copy, &state).is_some() {
            state.start_task();
            self.awake.add(copy);
            tokio::spawn(self.clone().work(copy.clone()));
        }
    }

    fn due_job(&self, copy: &LocalCopy, state: &CopyState) -> Option<(Job, Arc<Entry>)> {
        let entry = self.entry_of(copy).unwrap_or_default();
        let job = state.next_job(&entry, &self.this.name)?;
        if state.must_pause(job) || self.is_stopping() {
            return None;
        }
        Some((job, entry))
    }

    /// Whether `entry` asks for `job` next.
    pub(super) fn asks_for(&self, copy: &LocalCopy, entry: &Entry, job: Job) -> bool {
        copy.state().next_job(entry, &self.this.name) == Some(job)
    }

    /// Without a job, the task counts as ended from now on.
    fn take_job(&self, copy: &LocalCopy) -> Option<(Job, Arc<Entry>)> {
        let mut state = copy.state();
        let Some((job, entry)) = self.due_job(copy, &state) else {
            state.end_task();
            return None;
        };
        state.begin_job(job);
        if job == Job::Measure {
            self.has_non_members.store(true, Ordering::Relaxed);
        }
        Some((job, entry))
    }

    async fn work(self: Arc<Self>, copy: Arc<LocalCopy>) {
        while let Some((job, entry)) = self.take_job(&copy) {
            assert!(
                copy.is_at_rest(),
                "{job:?} begins only once the copy has closed"
            );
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
            self.end_job(&copy, &entry, job, began, ended);
        }
    }

    fn end_job(
        &self,
        copy: &LocalCopy,
        entry: &Entry,
        job: Job,
        began: Instant,
        ended: Result<(), Problem>,
    ) {
        let mut state = copy.state();
        state.end_job(job);
        let Err(problem) = ended else {
            // A measurement between two tries of another job does not end that job's failure.
            let has_other_failed = state.failed_job().is_some_and(|failed| failed != job);
            if job == Job::Measure && has_other_failed {
                return;
            }
            state.reset_failures();
            drop(state);
            copy.enter(Phase::Closed);
            return;
        };

        if began.elapsed() > LONGEST_PAUSE {
            state.reset_failures();
        }
        if state.failures() == 0 || state.failures().is_power_of_two() {
            warn!(database = entry.name, ?job, %problem, "a copy does not work; retrying");
        }
        // The catalog has no quorum, or the node has no free slot: neither is the copy's fault.
        let is_own_fault = !problem.is::<TxnError>();
        state.note_failure(job, is_own_fault);
        drop(state);
        self.refuse_calls(copy, entry, &problem);
    }

    pub(super) fn refuse_calls(&self, copy: &LocalCopy, entry: &Entry, problem: &Problem) {
        let text = format!(
            "the node {} cannot run the database {:?} now: {problem}",
            self.this.name, entry.name
        );
        let refusal = TxnError::not_committed(reason::RECOVERING, text);
        copy.enter(Phase::Failed(refusal));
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
        Ok(self.asks_for(copy, entry, job).then(|| entry.clone()))
    }

    async fn inspect(&self, copy: &LocalCopy) -> Result<(), Problem> {
        let look = |folder: &Folder| {
            Ok((
                folder.has_database()?,
                folder.has_role()?,
                folder.read_note(),
                folder.ids(),
            ))
        };
        let (has_database, has_role, note, ids) = with_folder(copy, look).await?;
        let raft_id = ids.map_or(0, |ids| ids.raft_id);
        copy.inspected_raft_id.store(raft_id, Ordering::Relaxed);
        *copy.note.lock() = note.unwrap_or(Note {
            scrubbed_micros: self.now_micros(),
            ..Note::default()
        });
        copy.state().note_inspection(has_database, has_role);
        Ok(())
    }

    /// The holder goes last, so the catalog asks again after a crash.
    async fn delete(self: &Arc<Self>, copy: &Arc<LocalCopy>) -> Result<(), Problem> {
        let Some(entry) = self.confirmed(copy, Job::Delete).await? else {
            return Ok(());
        };
        self.free_space_for_drop().await?;
        self.retire_holder(copy, &entry).await?;
        self.passed(CopyStep::Deleted);

        let leave = |entry: &mut Entry| {
            if self.asks_for(copy, entry, Job::Delete) {
                entry.holders.retain(|holder| holder.node != self.this.name);
            }
        };
        self.store.amend(&copy.id, leave).await?;
        info!("this node has given up its copy");
        Ok(())
    }
}
