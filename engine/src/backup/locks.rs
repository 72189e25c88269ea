//! Keeps an expiry from removing what a restore, a verification or a seeding reads.
//!
//! A chain is locked through the manifest of its full backup, which is never replaced.
//!
//! - An expiry removes chains oldest first. It holds a chain's exclusive lock while it removes the
//!   chain, and ends at the first chain that it cannot lock.
//! - A reader takes the shared lock of the oldest chain that it needs. That protects the newer
//!   chains too.
//!
//! An expiry may remove the chain between the reader's listing and its lock, or die in the middle
//! of that. So the reader confirms its listing once it has the lock, and starts over if a backup is
//! gone.
//!
//! A reader that cannot take a lock, such as one that may only read a bucket, continues without. An
//! expiry can then make it fail, but never makes it return a wrong result: every byte is checked
//! against the manifests.

use std::collections::BTreeSet;
use std::time::Duration;

use calamus_disk::LockMode;

use super::Backups;
use super::catalog::Catalog;
use super::error::ChainError;
use super::id::BackupId;
use super::store::{ObjectLock, StoreError};

/// How long a reader waits for the exclusive lock of a chain to end. After that, the chain counts
/// as removed.
const PATIENCE: Duration = Duration::from_secs(10);
/// The pause between its attempts.
const PAUSE: Duration = Duration::from_millis(200);

/// The result of a request for the exclusive lock of a chain.
pub(super) enum Removal {
    /// No reader needs the chain, and none can start while the lock is held.
    Allowed(ObjectLock),
    /// A reader, or another expiry, holds a lock.
    Refused,
    /// Another expiry has removed the chain.
    Done,
}

impl Backups {
    /// Whether another process reads the chain that starts with this full backup, so that an expiry
    /// would keep it.
    ///
    /// # Errors
    /// If the store fails, or the caller may not write to a bucket.
    pub fn is_being_read(&self, full: &BackupId) -> Result<bool, ChainError> {
        Ok(matches!(self.lock_for_removal(full)?, Removal::Refused))
    }

    pub(super) fn lock_for_removal(&self, full: &BackupId) -> Result<Removal, ChainError> {
        match self.store.lock(&full.manifest_name(), LockMode::Exclusive) {
            Ok(Some(lock)) => Ok(Removal::Allowed(lock)),
            Ok(None) => Ok(Removal::Refused),
            Err(StoreError::NotFound { .. }) => Ok(Removal::Done),
            Err(error) => Err(error.into()),
        }
    }

    /// Lists the backups for a reader. `oldest_needed` names the full backup of the oldest chain
    /// that it will read. That chain and all newer ones stay until the lock is dropped.
    pub(super) fn list_locked(
        &self,
        oldest_needed: impl Fn(&Catalog) -> Option<BackupId>,
    ) -> Result<(Catalog, Option<ObjectLock>), ChainError> {
        let mut removed = BTreeSet::new();
        let mut waiting_since = None;
        loop {
            let mut catalog = self.list()?;
            catalog
                .chains
                .retain(|chain| !removed.contains(&chain.full().backup_id()));
            let Some(full) = oldest_needed(&catalog) else {
                return Ok((catalog, None));
            };
            match self.store.lock(&full.manifest_name(), LockMode::Shared) {
                Ok(Some(lock)) if self.still_has(&catalog, &full)? => {
                    return Ok((catalog, Some(lock)));
                }
                Ok(_) | Err(StoreError::NotFound { .. }) => {}
                Err(error) => {
                    tracing::warn!(
                        %error,
                        "cannot lock the backups; an expiry may remove them while they are read"
                    );
                    return Ok((catalog, None));
                }
            }
            let now = self.clock.elapsed();
            let since = match waiting_since.take() {
                Some((awaited, since)) if awaited == full => since,
                _ => now,
            };
            if now - since >= PATIENCE {
                removed.insert(full);
            } else {
                waiting_since = Some((full, since));
                self.clock.sleep(PAUSE);
            }
        }
    }

    /// Whether no removal has touched the backups of `catalog` from `first` on.
    fn still_has(&self, catalog: &Catalog, first: &BackupId) -> Result<bool, ChainError> {
        let objects = self.store.list("")?;
        let names: BTreeSet<String> = objects.into_iter().map(|object| object.name).collect();
        let mut needed = catalog
            .manifests()
            .map(|manifest| manifest.backup_id())
            .filter(|id| id >= first);
        let is_intact = |id: BackupId| {
            names.contains(&id.manifest_name()) && !names.contains(&id.expired_name())
        };
        Ok(needed.all(is_intact))
    }
}

/// The full backup of the oldest chain.
pub(super) fn oldest_chain(catalog: &Catalog) -> Option<BackupId> {
    catalog.chains.first().map(|chain| chain.full().backup_id())
}
