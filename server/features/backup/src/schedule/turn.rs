//! One turn at a target: claim it, work while renewing the claim, and record the result.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use calamus_engine::backup::BackupError;
use calamus_host::backups::error::RunError;
use calamus_proto::v1::BackupKind;
use calamus_proto::v1::backup_event::Event;
use calamus_replication::Node;
use calamus_replication::error::TxnError;
use tokio::time::Instant;
use tracing::warn;

use super::due::{Claimant, may_claim};
use super::record::{Claim, Record, VersionedRecord};
use super::silence::Silence;
use super::{GIVE_UP, LEASE, RENEW};
use crate::job::{Job, refused};
use crate::location::{QUORUM_LIMIT, catch_up};
use crate::runs::{Run, Runs};

/// How long a backup outside the schedule waits for another node's turn. It outlasts a dead holder.
const WAIT_LIMIT: Duration = Duration::from_secs(LEASE.as_secs() + 15);

/// How long to retry recording the result. After that the claim expires, and the next node finds
/// the backup in the store.
pub(super) const RELEASE_TIMEOUT: Duration = Duration::from_secs(20);

/// The delay between those retries.
pub(super) const RELEASE_RETRY: Duration = Duration::from_millis(250);

/// A backup that this node has claimed.
pub(crate) struct Turn<'t> {
    node: &'t Node,
    target: &'t str,
    known: VersionedRecord,
    /// When the last committed renewal was sent.
    renewed_at: Instant,
    began_micros: u64,
    is_lost: Arc<AtomicBool>,
}

/// On success, whether the backup was a full one.
type TurnResult = Result<bool, RunError>;

impl<'t> Turn<'t> {
    /// Claims the backup. Returns `None` if another node was first, or the transaction failed.
    pub(super) async fn claim(
        node: &'t Node,
        target: &'t str,
        known: VersionedRecord,
    ) -> Option<Self> {
        match Self::try_claim(node, target, known).await {
            Ok(turn) => turn,
            Err(error) => {
                warn!(
                    backup_target = target,
                    why = %error,
                    "cannot claim a scheduled backup; retrying"
                );
                None
            }
        }
    }

    /// Claims the target for `run`, once no other node works there. Returns `None` if the group
    /// cannot commit a claim; the schedule then cannot either.
    pub(crate) async fn wait_for(
        node: &'t Node,
        target: &'t str,
        run: &mut Run,
    ) -> Result<Option<Self>, RunError> {
        let began = Instant::now();
        let mut silence = Silence::default();
        while catch_up(node).await
            && let Some(known) = VersionedRecord::read(node, target).await
        {
            let claimant = Claimant {
                raft_id: node.engine().identity().raft_id.0,
                leads_others: false,
                unchanged_for: silence.measure(node, target, &known).await,
                due_for: began.elapsed(),
            };
            if may_claim(&known.record, claimant) {
                match tokio::time::timeout(QUORUM_LIMIT, Self::try_claim(node, target, known)).await
                {
                    Ok(Ok(Some(turn))) => return Ok(Some(turn)),
                    Ok(Ok(None)) => {}
                    Ok(Err(_)) | Err(_) => return Ok(None),
                }
            }
            if !run.should_continue() {
                return Err(BackupError::Stopped.into());
            }
            if began.elapsed() > WAIT_LIMIT {
                let target = target.to_owned();
                return Err(RunError::Busy { target });
            }
            tokio::time::sleep(RELEASE_RETRY).await;
        }
        Ok(None)
    }

    async fn try_claim(
        node: &'t Node,
        target: &'t str,
        known: VersionedRecord,
    ) -> Result<Option<Self>, TxnError> {
        let renewed_at = Instant::now();
        let began_micros = node.wall_clock().micros();
        let identity = node.engine().identity();
        let running = Some(Claim {
            raft_id: identity.raft_id.0,
            name: identity.name,
            renewed: 0,
        });
        let record = Record {
            running,
            ..known.record.clone()
        };
        let claimed = known.replace(node, target, record).await?;
        Ok(claimed.map(|known| Self {
            node,
            target,
            known,
            renewed_at,
            began_micros,
            is_lost: Arc::default(),
        }))
    }

    /// Runs the backup, and records the result. With a `hindrance`, that is the result.
    pub(super) async fn take(
        mut self,
        job: Job,
        runs: &Runs,
        hindrance: Option<String>,
    ) -> Result<(), RunError> {
        let result = self.run(job, runs, hindrance).await;
        let began_micros = self.began_micros;
        let name = self.node.engine().identity().name;
        self.release(|record| match &result {
            Ok(full) => {
                record.success_micros = Some(began_micros);
                if *full {
                    record.full_micros = Some(began_micros);
                }
                record.made_by.clone_from(&name);
                record.failed_micros = 0;
                record.error = String::new();
            }
            // A manual run was first, or the node is shutting down. Neither is a failure of the
            // target.
            Err(RunError::Busy { .. } | RunError::Ending) => {}
            Err(error) => {
                record.failed_micros = self.node.wall_clock().micros();
                record.error = error.to_string();
            }
        })
        .await;
        result.map(|_| ())
    }

    async fn run(&mut self, job: Job, runs: &Runs, hindrance: Option<String>) -> TurnResult {
        let location = job.targets.location(self.target)?;
        let mut run = runs.begin_in(self.target, location, job.kind, self.is_over())?;
        if let Some(why) = hindrance {
            let error = refused(why);
            run.failed(&error);
            return Err(error);
        }
        let back_up = move || {
            let mut full = false;
            let mut notify = |event: Event| {
                if let Event::Done(done) = event {
                    full = done
                        .backup
                        .is_some_and(|backup| backup.kind() == BackupKind::Full);
                }
            };
            let result = job.execute(&mut run, &mut notify);
            result.map(|()| full)
        };
        self.hold_during(back_up)
            .await
            .unwrap_or(Err(RunError::Broken))
    }

    /// Returns a check for whether the claim is lost, or this turn was dropped. The work must then
    /// stop.
    pub(super) fn is_over(&self) -> impl Fn() -> bool + Send + use<> {
        let is_lost = Arc::downgrade(&self.is_lost);
        move || {
            is_lost
                .upgrade()
                .is_none_or(|is_lost| is_lost.load(Ordering::Relaxed))
        }
    }

    /// Runs `work` on a blocking thread, and renews the claim meanwhile. Returns `None` if it
    /// panics.
    pub(crate) async fn hold_during<T: Send + 'static>(
        &mut self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let mut working = tokio::task::spawn_blocking(work);
        loop {
            if let Ok(ended) = tokio::time::timeout(RENEW, &mut working).await {
                return ended.ok();
            }
            if !self.renew().await {
                self.is_lost.store(true, Ordering::Relaxed);
            }
        }
    }

    /// Renews the claim. Returns whether the run may continue.
    async fn renew(&mut self) -> bool {
        self.assert_is_holder();
        let asked_at = Instant::now();
        let mut record = self.known.record.clone();
        let Some(running) = &mut record.running else {
            return false;
        };
        running.renewed += 1;
        // A slower renewal would overlap the next one.
        let renewing =
            tokio::time::timeout(RENEW, self.known.replace(self.node, self.target, record));
        match renewing.await {
            Ok(Ok(Some(known))) => {
                self.known = known;
                self.renewed_at = asked_at;
                true
            }
            // Either another node took over, or an earlier renewal with an unknown outcome was
            // committed.
            Ok(Ok(None)) => self.is_still_ours().await,
            Ok(Err(_)) | Err(_) => self.renewed_at.elapsed() < GIVE_UP,
        }
    }

    /// Each write is guarded by the version of `known`, so it would otherwise renew or release
    /// another node's claim.
    fn assert_is_holder(&self) {
        let holder = self
            .known
            .record
            .running
            .as_ref()
            .map(|claim| claim.raft_id);
        let own = self.node.engine().identity().raft_id.0;
        assert_eq!(
            holder,
            Some(own),
            "a turn changes only a record with its own claim"
        );
    }
    /// Reads the record again after a version conflict.
    async fn is_still_ours(&mut self) -> bool {
        let own = self.node.engine().identity().raft_id.0;
        let Some(known) = VersionedRecord::read(self.node, self.target).await else {
            return false;
        };
        let holder = known.record.running.as_ref().map(|claim| claim.raft_id);
        if holder != Some(own) {
            return false;
        }
        self.known = known;
        self.renewed_at.elapsed() < GIVE_UP
    }

    /// Releases the claim. `note` writes the result into the record.
    pub(crate) async fn release(&mut self, note: impl Fn(&mut Record)) {
        let until = Instant::now() + RELEASE_TIMEOUT;
        loop {
            self.assert_is_holder();
            let mut record = Record {
                running: None,
                ..self.known.record.clone()
            };
            note(&mut record);
            let recorded = self.known.replace(self.node, self.target, record).await;
            let is_settled = match recorded {
                Ok(Some(_)) => true,
                Ok(None) => !self.is_still_ours().await,
                Err(_) => false,
            };
            if is_settled {
                return;
            }
            if Instant::now() >= until {
                warn!(
                    backup_target = self.target,
                    "the result of a scheduled backup could not be recorded"
                );
                return;
            }
            tokio::time::sleep(RELEASE_RETRY).await;
        }
    }
}

#[cfg(test)]
#[path = "turn_test.rs"]
mod turn_test;
