//! Locks on the objects of a bucket.
//!
//! A lock is an empty object, `calamus-locks/NAME/shared-RANDOM` or
//! `calamus-locks/NAME/exclusive-RANDOM`. A process first writes its own, and then lists the
//! others. If one is in the way, it removes its own and gives up. Of two processes that do this at
//! once, the one that lists last sees the other, so they never both succeed.
//!
//! The holder writes its object again every [`RENEW`]. One that is older than [`LEASE`] belongs to
//! a dead process, and is removed. Ages are differences between the service's own timestamps, so
//! the clocks of the processes do not matter.

use std::time::Duration;

use calamus_engine::backup::{LockMode, ObjectLock};
use object_store::path::Path;
use object_store::{Error, ObjectStoreExt, PutPayload};
use tokio::task::JoinHandle;

use super::BucketStore;

/// The folder of all locks.
pub(super) const FOLDER: &str = "calamus-locks/";

/// A lock that was not renewed for this long has ended.
const LEASE: Duration = Duration::from_secs(120);
/// How often a lock is renewed.
const RENEW: Duration = Duration::from_secs(10);
/// How long a release waits for the service. After that, the lease ends the lock.
const RELEASE_LIMIT: Duration = Duration::from_secs(3);

/// A lock's object, which is renewed until this is dropped.
struct Held {
    store: BucketStore,
    path: Path,
    renewing: JoinHandle<()>,
}

/// Locks the object `name`. Returns `None` if another lock is in the way.
pub(super) fn take(
    store: &BucketStore,
    name: &str,
    mode: LockMode,
) -> Result<Option<ObjectLock>, Error> {
    let exclusive = format!("{FOLDER}{name}/exclusive-");
    let shared = format!("{FOLDER}{name}/shared-");
    let prefix = if mode == LockMode::Exclusive {
        &exclusive
    } else {
        &shared
    };
    let own = format!("{prefix}{:016x}", rand::random::<u64>());
    let held = store.runtime.block_on(Held::write(store, &own))?;
    let others = store.runtime.block_on(other_live_locks(store, &own))?;
    let is_in_the_way = |other: &String| {
        let is_excluded_sharer = mode == LockMode::Exclusive && other.starts_with(&shared);
        other.starts_with(&exclusive) || is_excluded_sharer
    };
    if others.iter().any(is_in_the_way) {
        return Ok(None);
    }
    Ok(Some(Box::new(held)))
}

/// The names of all locks but `own`. Removes those that have ended.
async fn other_live_locks(store: &BucketStore, own: &str) -> Result<Vec<String>, Error> {
    let locks = store.objects_in(FOLDER).await?;
    // The newest lock is at least as new as our own, which was just written.
    let Some(now) = locks.iter().map(|(_, object)| object.last_modified).max() else {
        return Ok(Vec::new());
    };
    let mut live = Vec::new();
    for (name, object) in locks.into_iter().filter(|(name, _)| name != own) {
        let age = (now - object.last_modified).to_std().unwrap_or_default();
        if age < LEASE {
            live.push(name);
        } else {
            // An ended lock that stays is ignored again next time.
            let _ = store.bucket.delete(&object.location).await;
        }
    }
    Ok(live)
}

impl Held {
    async fn write(store: &BucketStore, name: &str) -> Result<Held, Error> {
        let path = store.path(name);
        store.bucket.put(&path, PutPayload::new()).await?;
        let bucket = store.bucket.clone();
        let renewed = path.clone();
        let renewing = tokio::spawn(async move {
            loop {
                tokio::time::sleep(RENEW).await;
                if let Err(error) = bucket.put(&renewed, PutPayload::new()).await {
                    tracing::warn!(%error, "cannot renew a lock in the backup location; retrying");
                }
            }
        });
        Ok(Held {
            store: store.clone(),
            path,
            renewing,
        })
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.renewing.abort();
        let release = async {
            tokio::time::timeout(RELEASE_LIMIT, self.store.bucket.delete(&self.path)).await
        };
        // If this fails, the lease ends the lock.
        let _ = self.store.runtime.block_on(release);
    }
}
