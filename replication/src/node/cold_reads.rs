//! Short reads that have missed a page in memory.
//!
//! Reads that miss in the same pass of the scheduler share one blocking thread, which loads their
//! pages side by side. A thread for each would cost more processor time than the read itself. No
//! read waits for a group to fill, and several groups load at once.
//!
//! Only its callers own a group, so one that waits for a thread ends when they are cancelled. The
//! load is a hint. If its driver is cancelled, the others miss again and read for themselves.

use std::sync::{Arc, Weak};

use calamus_engine::ReadTxn;
use calamus_engine::engine::Prefetch;
use calamus_engine::misses::{Misses, from_memory};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{OnceCell, Semaphore};

use super::Node;
use crate::disk_reads;

/// The threads that may wait for the disk at once, for the short reads of one database.
const MAX_THREADS: usize = 64;
/// The same for all databases of a process. It is half of the runtime's blocking threads.
const THREADS_OF_ALL: usize = 256;
/// Each read waits for the slowest of its group.
const MAX_GROUP_READS: usize = 16;

pub(super) struct ColdReads {
    threads: Arc<Semaphore>,
    /// The permits of `threads`, including those in use.
    limit: Mutex<usize>,
    newest: Mutex<Weak<ReadGroup>>,
}

struct ReadGroup {
    /// `None` once the load has begun.
    prefetches: Mutex<Option<Vec<Prefetch>>>,
    loaded: OnceCell<()>,
}

impl Default for ColdReads {
    fn default() -> Self {
        Self {
            threads: Arc::new(Semaphore::new(MAX_THREADS)),
            limit: Mutex::new(MAX_THREADS),
            newest: Mutex::default(),
        }
    }
}

impl ColdReads {
    fn join_group(&self, prefetch: Prefetch) -> Arc<ReadGroup> {
        let mut newest = self.newest.lock();
        if let Some(group) = newest.upgrade()
            && let Some(prefetches) = group.prefetches.lock().as_mut()
            && prefetches.len() < MAX_GROUP_READS
        {
            prefetches.push(prefetch);
            return group.clone();
        }
        let group = Arc::new(ReadGroup {
            prefetches: Mutex::new(Some(vec![prefetch])),
            loaded: OnceCell::new(),
        });
        *newest = Arc::downgrade(&group);
        group
    }

    async fn load(&self, prefetch: Prefetch) {
        let group = self.join_group(prefetch);
        let load = || async {
            tokio::task::yield_now().await;
            let prefetches = group.prefetches.lock().take();
            if let Some(prefetches) = prefetches {
                self.on_thread(move || Prefetch::run_all(&prefetches)).await;
            }
        };
        group.loaded.get_or_init(load).await;
    }

    fn on_thread<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> BoxFuture<'static, T> {
        let threads = self.threads.clone();
        Box::pin(async move {
            let permit = threads.acquire_owned().await;
            disk_reads::blocking(move || {
                // The thread stays busy even if the caller is cancelled.
                let _permit = permit;
                read()
            })
            .await
        })
    }
}

impl Node {
    /// Limits the threads that wait for the disk to this database's share among `databases`. A lower
    /// limit takes only the permits that are free, so call it regularly.
    #[doc(hidden)]
    pub fn share_read_threads(&self, databases: usize) {
        let reads = &self.inner.cold_reads;
        let wanted = (THREADS_OF_ALL / databases.max(1)).clamp(2, MAX_THREADS);
        let mut limit = reads.limit.lock();
        if wanted > *limit {
            reads.threads.add_permits(wanted - *limit);
            *limit = wanted;
        } else {
            *limit -= reads.threads.forget_permits(*limit - wanted);
        }
    }

    /// Loads the pages that a read of `snapshot` has missed. The next try may still miss.
    #[doc(hidden)]
    pub fn load_missed(&self, snapshot: &ReadTxn, misses: Misses) -> BoxFuture<'_, ()> {
        let prefetch = Prefetch::new(snapshot.clone(), misses.pages);
        Box::pin(self.inner.cold_reads.load(prefetch))
    }

    /// Runs a short read on this thread, and after a miss again as [`Self::read_from_disk`] does.
    #[doc(hidden)]
    pub async fn read_pages<T: Send + 'static>(&self, read: impl Fn() -> T + Send + 'static) -> T {
        if let Some(result) = from_memory(&read) {
            return result;
        }
        self.read_from_disk(read).await
    }

    /// Runs a short read on a blocking thread, and passes its panic on. Its box keeps the futures of
    /// reads from memory small.
    #[doc(hidden)]
    pub fn read_from_disk<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> BoxFuture<'static, T> {
        self.inner.cold_reads.on_thread(read)
    }
}

#[cfg(test)]
#[path = "cold_reads_test.rs"]
mod tests;
