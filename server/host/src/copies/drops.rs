//! Confirms the drop of a database, even if the copy's files hang.
//!
//! A confirmation promises that this process takes no further part in the group, and that a restart
//! with an older catalog does not either. Usually it is a job: the copy has closed before, and the
//! record goes into its folder. But neither promise needs the folder.
//!
//! 1. If a job does not end, its node is halted. It then admits no transaction, refuses Raft's calls
//!    and ends its streams, so a sync that returns later acknowledges nothing to a leader. A copy
//!    that still opens gets no calls from the switch, and fails when its node has started.
//! 2. The record goes beside the folder.
//! 3. The catalog gets the confirmation. After a crash before that, the catalog asks again.
//!
//! The hung job stays the copy's only one. So its files are deleted, or opened again after an undrop,
//! only when that job has ended.

use std::time::Duration;

use calamus_disk::FailPoints;
use calamus_disk::error::StorageError;
use tracing::warn;

use super::Copies;
use super::brake::HALTED;
use super::copy::LocalCopy;
use super::folder::Folder;
use super::jobs::{Problem, with_folder};
use super::state::Job;
use crate::catalog::{Entry, EntryRules, Holder, Stage};
use crate::config::overrides::CopyStep;

/// The space for the record of a drop or for a rename, which must succeed on a full disk.
const DROP_BYTES: u64 = 64 << 10;
/// How long a drop waits for a job. That is more than a sound copy waits for its transactions.
const HUNG_AFTER: Duration = Duration::from_secs(3);

impl Copies {
    /// The job. The copy has stopped, because jobs do not overlap.
    pub(super) async fn confirm_drop(&self, copy: &LocalCopy, drops: u64) -> Result<(), Problem> {
        self.record_and_confirm(copy, drops, Folder::record_drop)
            .await
    }

    /// Runs beside each job, in the same task.
    pub(super) async fn confirm_drops_if_hung(&self, copy: &LocalCopy) -> ! {
        let unconfirmed = || {
            let entry = self.entry_of(copy)?;
            let is_due = self.asks_for(copy, &entry, Job::ConfirmDrop);
            is_due.then_some(entry)
        };
        let mut catalogs = self.store.subscribe();
        loop {
            while unconfirmed().is_none() {
                let _ = catalogs.changed().await;
            }
            tokio::time::sleep(HUNG_AFTER).await;
            let Some(entry) = unconfirmed() else {
                continue;
            };
            if !FailPoints::from_environment().is_set("copies.hung_not_halted") {
                copy.brake.apply();
                self.refuse_calls(copy, &entry, &HALTED.into());
            }
            let confirmed = self.record_and_confirm(copy, entry.drops, Folder::record_drop_beside);
            match confirmed.await {
                Ok(()) => warn!(database = entry.name, "{HALTED}"),
                Err(problem) => warn!(database = entry.name, %problem, "cannot confirm a drop"),
            }
        }
    }

    async fn record_and_confirm(
        &self,
        copy: &LocalCopy,
        drops: u64,
        record: fn(&Folder, u64) -> Result<(), StorageError>,
    ) -> Result<(), Problem> {
        self.free_space_for_drop().await?;
        with_folder(copy, move |folder| record(folder, drops)).await?;
        self.passed(CopyStep::DropRecorded);

        let confirm = |entry: &mut Entry| {
            if let Some(holder) = entry.holder_mut(&self.this.name) {
                holder.confirmed_drops = holder.confirmed_drops.max(drops);
            }
            // A holder that has not confirmed may still lead. The planner waits for its lease.
            let may_run = |holder: &Holder| {
                holder.stage() != Stage::Removed && holder.confirmed_drops < entry.drops
            };
            if !entry.holders.iter().any(may_run) {
                entry.complete_drop(|_| true);
            }
        };
        self.store.amend(&copy.id, confirm).await?;
        self.passed(CopyStep::DropConfirmed);
        Ok(())
    }

    /// Takes a little space from the node's reserve, if the disk has none.
    pub(super) async fn free_space_for_drop(&self) -> Result<(), Problem> {
        let default = self.default.node.engine().clone();
        tokio::task::spawn_blocking(move || default.keep_free(DROP_BYTES)).await?;
        Ok(())
    }
}
