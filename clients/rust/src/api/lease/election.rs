//! An election: a lock whose holder publishes a value, such as its address.
//!
//! The value has a key of its own, `NAME/<lease id>/value`, so that a new value does not change the
//! fencing number.

use std::time::Duration;

use bytes::Bytes;

use super::lock::{Contender, Joining, Lock, Queue, key_gone, value_key};
use crate::api::tree::Tree;
use crate::api::txn::Txn;
use crate::api::watch::{Watch, WatchError, WatchFrom};
use crate::model::key_range::KeyRange;
use crate::model::outcome::{Failure, FailureKind, ReadError, TxnError};

/// A named election. Created by [`Tree::election`].
#[derive(Clone, Debug)]
pub struct Election(Queue);

/// The leader of an election, as others see it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Leader {
    /// Its [key](Lock::key).
    pub key: Bytes,
    /// Its [fencing number](Lock::fence).
    pub fence: u64,
    /// The value that it last proclaimed.
    pub value: Bytes,
}

/// This client's leadership. Created by [`Election::campaign`]. Dropping it resigns in the
/// background.
#[derive(Debug)]
#[must_use = "dropping a leadership resigns it"]
pub struct Leadership(Lock);

/// Follows the leader of an election. Created by [`Election::observe`].
#[derive(Debug)]
pub struct Observer {
    election: Election,
    /// It began before the last read, so it reports every change after that read.
    watch: Option<Watch>,
    /// Whether a change may have come since the last read.
    stale: bool,
    reported: Option<Option<Leader>>,
}

impl Tree {
    /// Returns a handle to the election `name`, whose keys are in this tree, without contacting the
    /// cluster.
    pub fn election(&self, name: impl AsRef<[u8]>) -> Election {
        Election(Queue::new(self, name))
    }
}

impl Election {
    /// Waits until this client leads, with `value` as its proclaimed value. See [`Tree::lock`] for
    /// the order and `ttl`.
    ///
    /// # Errors
    /// As [`Tree::lock`].
    pub async fn campaign(
        &self,
        value: impl AsRef<[u8]>,
        ttl: Duration,
    ) -> Result<Leadership, TxnError> {
        self.0
            .acquire(ttl, Some(value.as_ref()))
            .await
            .map(Leadership)
    }

    /// As [`Election::campaign`], with the description, the notice and the patience of
    /// [`Tree::lock_as`]. Returns `None` if `give_up` completes first.
    ///
    /// # Errors
    /// As [`Tree::lock`].
    pub async fn campaign_as(
        &self,
        value: impl AsRef<[u8]>,
        ttl: Duration,
        description: &str,
        on_wait: impl FnMut(&[Contender]),
        give_up: impl Future<Output = ()>,
    ) -> Result<Option<Leadership>, TxnError> {
        let joining = Joining {
            description,
            value: Some(value.as_ref()),
        };
        let lock = self
            .0
            .acquire_unless(ttl, joining, on_wait, give_up)
            .await?;
        Ok(lock.map(Leadership))
    }

    /// The current leader, if there is one.
    ///
    /// # Errors
    /// If the request is invalid or not permitted, or no node responds within the deadline.
    pub async fn leader(&self) -> Result<Option<Leader>, ReadError> {
        let entries = match self.0.read().await {
            Err(ReadError(failure)) if failure.kind() == FailureKind::NotFound => return Ok(None),
            read => read?.0,
        };

        let contenders = self.0.contenders(&entries);
        let Some(first) = contenders.first() else {
            return Ok(None);
        };
        let key = value_key(&first.key);
        let value = entries
            .iter()
            .find(|entry| entry.key == key)
            .map(|entry| entry.value.clone());
        Ok(Some(Leader {
            key: first.key.clone(),
            fence: first.fence,
            value: value.unwrap_or_default(),
        }))
    }

    /// Follows the leader and its value.
    #[must_use]
    pub fn observe(&self) -> Observer {
        Observer {
            election: self.clone(),
            watch: None,
            stale: true,
            reported: None,
        }
    }
}

impl Leadership {
    /// The lock behind the leadership, with its [guard](Lock::guard), fencing number and
    /// [loss](Lock::lost).
    pub fn lock(&self) -> &Lock {
        &self.0
    }

    /// Takes the lock out. The value stays published for as long as the lock is held.
    pub fn into_lock(self) -> Lock {
        self.0
    }

    /// Publishes a new value.
    ///
    /// # Errors
    /// With the reason `lock_lost` if this client no longer leads; otherwise as
    /// [`crate::Client::txn`].
    pub async fn proclaim(&self, value: impl AsRef<[u8]>) -> Result<(), TxnError> {
        let lock = &self.0;
        let tree = &self.0.tree;
        let txn = Txn::new().when(lock.guard()).put_leased(
            &tree.name,
            value_key(lock.key()),
            value,
            lock.lease(),
        );
        let done = tree.client.txn(txn).await?;
        if done.guards_held {
            Ok(())
        } else {
            Err(TxnError::NotCommitted(key_gone()))
        }
    }

    /// Lets the next contender lead.
    ///
    /// # Errors
    /// As [`Lock::release`].
    pub async fn resign(self) -> Result<(), TxnError> {
        self.0.release().await
    }
}

impl Observer {
    /// Returns the current leader at the first call, and then waits until the leader or its value
    /// differs. `None` means that there is no leader. States that pass quickly may be skipped.
    /// Cancel safe.
    ///
    /// # Errors
    /// As [`Election::leader`]. The next call continues.
    pub async fn next(&mut self) -> Result<Option<Leader>, ReadError> {
        loop {
            let watched = match &mut self.watch {
                None => {
                    let queue = &self.election.0;
                    let mut watch = queue
                        .tree
                        .watch(KeyRange::prefix(&queue.prefix), WatchFrom::Now)
                        .keys_only();
                    let began = watch.next_event().await;
                    if began.is_ok() {
                        self.watch = Some(watch);
                    }
                    began.map(drop)
                }
                Some(watch) if !self.stale => watch.next().await.map(drop),
                Some(_) => {
                    let leader = self.election.leader().await?;
                    self.stale = false;
                    let before = self.reported.replace(leader.clone());
                    if before.as_ref() != Some(&leader) {
                        return Ok(leader);
                    }
                    continue;
                }
            };
            self.stale = true;
            if let Err(error) = watched {
                self.watch = None;
                if let Some(failure) = lasting(error) {
                    return Err(ReadError(failure));
                }
            }
        }
    }
}

/// The failure, unless a new watch mends it.
fn lasting(error: WatchError) -> Option<Failure> {
    match error {
        WatchError::Refused(failure) | WatchError::Unavailable(failure) => Some(failure),
        WatchError::NotHeld { .. }
        | WatchError::OtherTimeline { .. }
        | WatchError::OutOfOrder { .. } => None,
    }
}
