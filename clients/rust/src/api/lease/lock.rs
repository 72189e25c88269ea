//! A fair lock with a fencing number.
//!
//! Each contender takes a lease and writes the key `NAME/<lease id in 16 hex digits>` with it. The
//! key with the lowest version holds the lock, and that version is the fencing number. Versions are
//! txn ids, so a later key never gets a lower one: a contender that a linearizable scan finds first
//! stays first until its key is gone. Each of the others watches the key before its own, so a
//! release wakes one contender.
//!
//! A lease serves one attempt only, and is revoked after it. So a delayed copy of the write cannot
//! join the queue again.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt;
use tokio::runtime::Handle;
use tokio::time::sleep;
use tonic::Code;

use super::{Lease, RETRY_DELAY};
use crate::api::tree::Tree;
use crate::api::txn::{Compare, Guard, Txn};
use crate::api::watch::{WatchError, WatchFrom};
use crate::model::entries::KeyValue;
use crate::model::key_range::KeyRange;
use crate::model::outcome::{Failure, FailureKind, ReadError, TxnError};
use crate::model::position::Position;
use crate::model::process::Process;

/// A lock that this client holds. Created by [`Tree::lock`]. Dropping it releases the lock in the
/// background.
///
/// A process can be paused for longer than its lease without noticing. So guard each write with
/// [`Lock::guard`], and pass [`Lock::fence`] to other systems.
#[derive(Debug)]
#[must_use = "dropping a lock releases it"]
pub struct Lock {
    pub(super) tree: Tree,
    key: Bytes,
    fence: u64,
    lease: Lease,
    owner: Process,
    released: bool,
}

/// A client that holds a lock or waits for it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Contender {
    /// Its [key](Lock::key).
    pub key: Bytes,
    /// The id of its [lease](Lock::lease).
    pub lease_id: u64,
    /// The [fencing number](Lock::fence) that it has or will get.
    pub fence: u64,
    /// What it has told [`Tree::lock_as`] about itself; otherwise empty.
    pub description: String,
}

/// What a contender writes when it joins the queue.
#[derive(Clone, Copy, Default)]
pub(super) struct Joining<'a> {
    pub(super) description: &'a str,
    /// The value that it proclaims, in an election.
    pub(super) value: Option<&'a [u8]>,
}

/// The keys of one lock.
#[derive(Clone, Debug)]
pub(super) struct Queue {
    pub(super) tree: Tree,
    pub(super) prefix: Bytes,
}

impl Tree {
    /// Waits for the lock `name`, whose keys are in this tree. Contenders get it in the order of
    /// their arrival. If a holder dies, the next one gets it after `ttl`: 1 s to 30 days. Dropping
    /// the future leaves the queue.
    ///
    /// # Errors
    /// If the request is invalid or not permitted, or the cluster is unreachable for so long that
    /// the lease is lost.
    pub async fn lock(&self, name: impl AsRef<[u8]>, ttl: Duration) -> Result<Lock, TxnError> {
        Queue::new(self, name).acquire(ttl, None).await
    }

    /// As [`Tree::lock`], but leaves the queue and returns `None` once `give_up` completes. That
    /// future is polled only while the lock cannot be had, so `async {}` takes a free lock and
    /// never waits.
    ///
    /// # Errors
    /// As [`Tree::lock`].
    pub async fn lock_unless(
        &self,
        name: impl AsRef<[u8]>,
        ttl: Duration,
        give_up: impl Future<Output = ()>,
    ) -> Result<Option<Lock>, TxnError> {
        self.lock_as(name, ttl, "", |_| {}, give_up).await
    }

    /// As [`Tree::lock_unless`], and tells other contenders who this is. Before each wait,
    /// `on_wait` gets the contenders ahead of this one, the holder first. A wait ends when the last
    /// of them leaves.
    ///
    /// # Errors
    /// As [`Tree::lock`].
    pub async fn lock_as(
        &self,
        name: impl AsRef<[u8]>,
        ttl: Duration,
        description: &str,
        on_wait: impl FnMut(&[Contender]),
        give_up: impl Future<Output = ()>,
    ) -> Result<Option<Lock>, TxnError> {
        let joining = Joining {
            description,
            value: None,
        };
        Queue::new(self, name)
            .acquire_unless(ttl, joining, on_wait, give_up)
            .await
    }

    /// The holder of the lock `name`, followed by those that wait for it. Empty if the lock is
    /// free.
    ///
    /// # Errors
    /// If the request is invalid or not permitted, or no node responds within the deadline.
    pub async fn contenders(&self, name: impl AsRef<[u8]>) -> Result<Vec<Contender>, ReadError> {
        let queue = Queue::new(self, name);
        match queue.read().await {
            Ok((entries, _)) => Ok(queue.contenders(&entries)),
            Err(ReadError(failure)) if failure.kind() == FailureKind::NotFound => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }
}

/// The key of the value that an election's contender proclaims.
pub(super) fn value_key(key: &[u8]) -> Vec<u8> {
    [key, b"/value"].concat()
}

pub(super) fn key_gone() -> Failure {
    let message = "the lock's key was deleted or overwritten, so another client may hold the \
                   lock; take it again";
    Failure::new("lock_lost", message, Code::FailedPrecondition)
}

fn is_permanent(failure: &Failure) -> bool {
    matches!(
        failure.kind(),
        FailureKind::InvalidRequest | FailureKind::NotFound | FailureKind::Conflict
    )
}

impl Queue {
    pub(super) fn new(tree: &Tree, name: impl AsRef<[u8]>) -> Queue {
        // The given handle may read locally.
        Queue {
            tree: tree.client.with_max_age_ms(None).tree(&tree.name),
            prefix: [name.as_ref(), b"/"].concat().into(),
        }
    }

    /// All entries under the prefix, from one snapshot.
    pub(super) async fn read(&self) -> Result<(Vec<KeyValue>, Position), ReadError> {
        let entries = self.tree.scan(KeyRange::prefix(&self.prefix)).await?;
        let position = entries.info().position;
        Ok((entries.try_collect().await?, position))
    }

    /// The contenders among `entries`, the holder first. Keys of a lock `NAME/OTHER` share the
    /// prefix, but are longer.
    pub(super) fn contenders(&self, entries: &[KeyValue]) -> Vec<Contender> {
        let mut contenders: Vec<_> = entries
            .iter()
            .filter_map(|entry| self.contender(entry))
            .collect();
        contenders.sort_by_key(|contender| contender.fence);
        contenders
    }

    fn contender(&self, entry: &KeyValue) -> Option<Contender> {
        let id = str::from_utf8(&entry.key[self.prefix.len()..]).ok()?;
        if id.len() != 16 || !id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return None;
        }
        Some(Contender {
            key: entry.key.clone(),
            lease_id: u64::from_str_radix(id, 16).ok()?,
            fence: entry.version,
            description: String::from_utf8_lossy(&entry.value).into_owned(),
        })
    }

    pub(super) async fn acquire(
        &self,
        ttl: Duration,
        value: Option<&[u8]>,
    ) -> Result<Lock, TxnError> {
        let joining = Joining {
            value,
            ..Joining::default()
        };
        let lock = self
            .acquire_unless(ttl, joining, |_| {}, std::future::pending())
            .await?;
        Ok(lock.expect("it never gives up"))
    }

    pub(super) async fn acquire_unless(
        &self,
        ttl: Duration,
        joining: Joining<'_>,
        on_wait: impl FnMut(&[Contender]),
        give_up: impl Future<Output = ()>,
    ) -> Result<Option<Lock>, TxnError> {
        let lease = self.tree.client.lease(ttl).await?;
        let id = format!("{:016x}", lease.id());
        let key = [&self.prefix[..], id.as_bytes()].concat().into();

        // From here on, a drop leaves the queue.
        let mut lock = Lock {
            tree: self.tree.clone(),
            key,
            fence: 0,
            lease,
            owner: Process::current(),
            released: false,
        };
        let waited = tokio::select! {
            biased;
            failure = lock.lease.lost() => return Err(TxnError::NotCommitted(failure)),
            waited = self.join_and_wait(&lock, joining, on_wait, give_up) => waited,
        };
        if let Ok(Some(fence)) = waited {
            lock.fence = fence;
            return Ok(Some(lock));
        }
        // If this fails, the lease expires.
        let _ = lock.release().await;
        waited.map(|_| None)
    }

    /// Writes the lock's key.
    async fn join(&self, lock: &Lock, joining: Joining<'_>) -> Result<(), TxnError> {
        let Joining { description, value } = joining;
        let tree = &self.tree.name;
        let key = &lock.key;
        let mut join = Txn::new()
            .when(Guard::missing(tree, key))
            .put_leased(tree, key, description, &lock.lease)
            .idempotent();
        if let Some(value) = value {
            join = join.put_leased(tree, value_key(key), value, &lock.lease);
        }
        match self.tree.client.txn(join).await {
            // An earlier attempt has written the key.
            Err(error) if error.failure().reason == "guards_after_unknown" => Ok(()),
            joined => joined.map(drop),
        }
    }

    /// Returns the fencing number, or `None` after giving up.
    async fn join_and_wait(
        &self,
        lock: &Lock,
        joining: Joining<'_>,
        mut on_wait: impl FnMut(&[Contender]),
        give_up: impl Future<Output = ()>,
    ) -> Result<Option<u64>, TxnError> {
        self.join(lock, joining).await?;

        let key = &lock.key;
        let mut give_up = pin!(give_up);
        loop {
            let before = match self.read().await {
                Ok((entries, position)) => {
                    let contenders = self.contenders(&entries);
                    match contenders.iter().position(|entry| entry.key == *key) {
                        None => return Err(TxnError::NotCommitted(key_gone())),
                        Some(0) => return Ok(Some(contenders[0].fence)),
                        Some(place) => {
                            on_wait(&contenders[..place]);
                            Some((contenders[place - 1].key.clone(), position))
                        }
                    }
                }
                Err(ReadError(failure)) if is_permanent(&failure) => {
                    return Err(TxnError::NotCommitted(failure));
                }
                Err(_) => None,
            };
            tokio::select! {
                biased;
                () = &mut give_up => return Ok(None),
                changed = may_have_changed(&self.tree, before) => {
                    changed.map_err(TxnError::NotCommitted)?;
                }
            }
        }
    }
}

/// Waits for a change to a key after a position. Without them, or if the watch breaks, waits
/// briefly.
async fn may_have_changed(tree: &Tree, since: Option<(Bytes, Position)>) -> Result<(), Failure> {
    if let Some((key, position)) = since {
        let from = WatchFrom::After(position);
        let mut watch = tree.watch(&key..=&key, from).keys_only();
        match watch.next().await {
            Ok(_) => return Ok(()),
            Err(WatchError::Refused(failure)) => return Err(failure),
            Err(_) => {}
        }
    }
    sleep(RETRY_DELAY).await;
    Ok(())
}

impl Lock {
    /// The fencing number, which is higher for each later holder. It is the version of
    /// [`Lock::key`].
    #[must_use]
    pub fn fence(&self) -> u64 {
        self.fence
    }

    /// The key that stands for this holder.
    #[must_use]
    pub fn key(&self) -> &[u8] {
        &self.key
    }

    /// A guard that holds only as long as this lock is held: `Txn::new().when(lock.guard())`.
    pub fn guard(&self) -> Guard {
        Guard::version(&self.tree.name, &self.key, Compare::Equal, self.fence)
    }

    /// The lock's lease. Keys that are written with it end with the lock.
    pub fn lease(&self) -> &Lease {
        &self.lease
    }

    /// Waits until another client may hold the lock, and returns why: as [`Lease::lost`], or
    /// `lock_lost` if the key is gone. Cancel safe, but each call opens a watch.
    pub async fn lost(&self) -> Failure {
        let gone = async {
            loop {
                let since = match self.tree.get_with_info(&self.key).await {
                    Ok((Some(entry), info)) if entry.version == self.fence => {
                        Some((entry.key, info.position))
                    }
                    Ok(_) => return key_gone(),
                    Err(ReadError(failure)) if failure.kind() == FailureKind::NotFound => {
                        return key_gone();
                    }
                    Err(_) => None,
                };
                if may_have_changed(&self.tree, since).await.is_err() {
                    sleep(RETRY_DELAY).await;
                }
            }
        };
        tokio::select! {
            biased;
            failure = self.lease.lost() => failure,
            failure = gone => failure,
        }
    }

    /// Releases the lock, by revoking its lease.
    ///
    /// # Errors
    /// As [`Lease::revoke`]. The lock is then released after its time to live.
    pub async fn release(mut self) -> Result<(), TxnError> {
        let revoked = self.lease.revoke().await;
        self.released = true;
        revoked
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        self.lease.give_up();
        if !self.released
            && self.owner.is_current()
            && let Ok(runtime) = Handle::try_current()
        {
            let lease = self.lease.clone();
            runtime.spawn(async move { lease.revoke().await });
        }
    }
}
