//! One backup of a node, with the checks that the engine cannot make alone.
//!
//! | file | job |
//! | --- | --- |
//! | `proof` | the time up to which this node is known to have every commit |
//! | `peers` | fetches the frames that this node's journal lacks |
//! | `requested` | a backup outside the schedule: its turn, and its location |

mod peers;
mod proof;
pub(crate) mod requested;

use std::ops::ControlFlow;
use std::time::Duration;

use calamus_commands::table;
use calamus_engine::backup::{BackupError, BackupOptions, Backups, Catalog, OnProgress};
use calamus_host::backups::error::RunError;
use calamus_host::backups::targets::Targets;
use calamus_proto::v1::RunKind;
use calamus_proto::v1::backup_event::Event;
use tokio::runtime::Handle;

use self::proof::Proof;
use crate::location::inspect::note_gap;
use crate::runs::{Run, work_with};
use crate::site::{Allowance, Site};

/// Who wants a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    Schedule,
    /// A client. One that `is_limited` is refused beyond the database's budget.
    Client {
        is_limited: bool,
    },
    /// A node that needs every commit up to now in the backups, and needs it soon.
    CatchUp,
}

/// A backup to take.
#[derive(Clone)]
pub(crate) struct Job {
    pub site: Site,
    pub targets: Targets,
    pub target: String,
    pub kind: RunKind,
    pub purpose: Purpose,
    pub bytes_per_second: Option<u64>,
    /// For a continuous backup: the time within which it archives a commit.
    pub every: Duration,
}

/// What a run calls before it writes.
pub(crate) struct Checks<'c> {
    job: &'c Job,
    runtime: Handle,
    proof: Proof,
    allowance: Option<Allowance>,
}

pub(crate) fn refused(text: impl Into<String>) -> RunError {
    BackupError::Refused(text.into()).into()
}

impl Job {
    /// Executes `run` on a blocking thread of the node's runtime, and records its failure there.
    pub fn execute(&self, run: &mut Run, notify: &mut dyn FnMut(Event)) -> Result<(), RunError> {
        let result = self.try_execute(run, notify);
        if let Err(error) = &result {
            run.failed(error);
        }
        result
    }

    /// Extends the chain with the frames that only other nodes have, and takes no backup of its own.
    /// It runs as [`Self::execute`] does.
    pub fn bridge(&self, is_over: impl Fn() -> bool) -> Result<(), RunError> {
        let checks = self.checks();
        let mut proceed = |_| {
            if is_over() {
                return ControlFlow::Break(());
            }
            ControlFlow::Continue(())
        };
        checks.prepare(&self.open(&checks)?, &mut proceed).map(drop)
    }

    fn checks(&self) -> Checks<'_> {
        Checks {
            job: self,
            runtime: Handle::current(),
            proof: Proof::new(&self.site.node),
            allowance: self.site.allowance(&self.target),
        }
    }

    fn try_execute(&self, run: &mut Run, notify: &mut dyn FnMut(Event)) -> Result<(), RunError> {
        let checks = self.checks();
        if !checks.renew_proof() && self.purpose == Purpose::CatchUp {
            let text = "no quorum confirms that this node has every commit";
            return Err(BackupError::Peer(text.to_owned()).into());
        }
        let _renewing = match self.kind {
            RunKind::Follow => Some(checks.proof.renew_every(self.every)),
            _ => None,
        };
        let backups = self.open(&checks)?;
        let engine = self.site.node.engine();
        work_with(
            run,
            engine,
            &backups,
            self.kind,
            self.every,
            notify,
            Some(&checks),
        )
    }

    fn open(&self, checks: &Checks<'_>) -> Result<Backups, RunError> {
        let mut options = BackupOptions::default();
        options.bytes_per_second = self.bytes_per_second;
        // Only the marker can show that backups which do not open are this cluster's.
        options.skips_unknown_keys = self.purpose == Purpose::Schedule;
        let plan = self.targets.plan(&self.target);
        if let Some(allowance) = checks.allowance
            && plan.is_some_and(|plan| plan.care.expires())
            && self.purpose != Purpose::CatchUp
        {
            options.increment_bytes = allowance.budget.bytes;
        }
        let wall = self.site.node.wall_clock().clone();
        self.targets
            .open_with(&self.target, options, wall, checks.proof.clock())
    }
}

impl Checks<'_> {
    /// Waits for `work` on the runtime. `None` if that has stopped.
    fn wait_for<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Option<T> {
        futures::executor::block_on(self.runtime.spawn(work)).ok()
    }

    fn renew_proof(&self) -> bool {
        self.wait_for(self.proof.clone().renew()) == Some(true)
    }

    /// Whether a long chain is extended too, because a full backup would take too long.
    pub fn is_urgent(&self) -> bool {
        self.job.purpose == Purpose::CatchUp
    }

    /// Lists the backups, and makes sure that this node can continue them. It takes the frames that
    /// its journal lacks from another node, if one has them.
    pub fn prepare(
        &self,
        backups: &Backups,
        on_progress: OnProgress<'_>,
    ) -> Result<Catalog, RunError> {
        let engine = self.job.site.node.engine();
        let mut catalog = backups.list_for(engine)?;
        self.check_budget(backups, &catalog)?;
        if let Some(newest) = catalog.newest()
            && newest.end.log_id().map(|last| last.index) > self.applied_index()
        {
            if !self.renew_proof() {
                return Err(refused(
                    "this node is behind the newest backup, and cannot catch up now; use another node",
                ));
            }
            // All that a node of this cluster had backed up was committed before that proof.
            if newest.end.log_id().map(|last| last.index) > self.applied_index() {
                return Err(BackupError::OtherHistory(newest.id.clone()).into());
            }
            catalog = backups.list_for(engine)?;
        }
        if self.bridge(backups, &catalog, on_progress)? {
            catalog = backups.list_for(engine)?;
        }
        Ok(catalog)
    }

    fn applied_index(&self) -> Option<calamus_engine::replica::LogIndex> {
        let applied = self.job.site.node.engine().applied();
        applied.log_id.map(|last| last.index)
    }

    /// As the check of [`Self::prepare`], for a continuous backup that keeps adding to its chain.
    pub fn check_budget_again(&self, backups: &Backups) -> Result<(), RunError> {
        if self.limiting_allowance().is_none() {
            return Ok(());
        }
        self.check_budget(backups, &backups.list()?)
    }

    fn limiting_allowance(&self) -> Option<Allowance> {
        match self.job.purpose {
            Purpose::Client { is_limited: true } => self.allowance,
            _ => None,
        }
    }

    fn check_budget(&self, backups: &Backups, catalog: &Catalog) -> Result<(), RunError> {
        let Some(Allowance { budget, period }) = self.limiting_allowance() else {
            return Ok(());
        };
        let used_bytes = backups.extra_bytes(catalog, budget, period);
        if used_bytes < budget.bytes {
            return Ok(());
        }
        Err(refused(format!(
            "the backups of this database take {} in `{}`, and its quota allows {} there; nothing \
             was written; wait until old backups have expired, or have the operator raise the \
             quota or the target's `quota_factor`",
            table::bytes(used_bytes),
            self.job.target,
            table::bytes(budget.bytes)
        )))
    }

    /// Fails while the node knows that it must not use the location. A continuous backup keeps asking.
    pub fn check_standing(&self) -> Result<(), RunError> {
        match self.job.site.standing(&self.job.target).problem() {
            Some(why) => Err(refused(why)),
            None => Ok(()),
        }
    }

    /// Reports that a full backup could not close the chain before it.
    pub fn note_gap(&self, why: &str) {
        let Job { site, target, .. } = self.job;
        let what = format!("the moments before the newest full backup cannot be restored: {why}");
        note_gap(site.findings(), target, &site.folder, what);
    }
}

#[cfg(test)]
#[path = "job_test.rs"]
mod job_test;
