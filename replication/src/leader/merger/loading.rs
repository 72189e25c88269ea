//! Loads the missing pages of queued transactions side by side.
//!
//! 1. A transaction runs [without the disk](calamus_engine::misses). If it misses, it is rolled back
//!    and returns to the head of the queue. The batch ends before it, and is proposed.
//! 2. The merger *probes* the queued transactions: it finds the pages that they would miss.
//! 3. A blocking thread loads those pages. The merger stages nothing meanwhile, but still answers the
//!    batches in flight. A loaded branch may lead to a missing leaf, so steps 2 and 3 repeat.
//! 4. The probed transactions run. If one still misses, they move to a blocking thread, and wait
//!    for the disk there.
//!
//! While no page is missing, nothing is probed. No transaction waits for a page that only the
//! compaction of the data file has missed.
//!
//! # Why the outcomes stay the same
//!
//! - **Order.** No transaction passes another in the queue.
//! - **Once.** A run that has missed is never kept, answered or remembered for its session, even if
//!   a layer has ignored the error. If sealing misses, nothing of the batch was proposed or
//!   answered yet, and all its transactions return to the queue, as for a record that is too large.
//! - **Crashes and elections.** A probe changes nothing, and a load only fills the cache.
//! - **Progress.** The probes are limited, and step 4 does not rely on the cache.

use std::collections::BTreeSet;
use std::task::Context;

use calamus_disk::ids::PageNumber;
use calamus_engine::engine::Prefetch;
use calamus_engine::misses::{Misses, without_disk};
use calamus_engine::txn::Batch;
use futures::future::BoxFuture;

use super::worker::Worker;
use crate::disk_reads;
use crate::leader::execute;

/// Enough for the levels of a tree and of its index, or for a value of a few pages.
const MAX_PROBES: u32 = 8;
/// No further transaction is probed after so many guards and operations.
const PROBED_STEPS: usize = 512;

#[derive(Default)]
pub(super) struct Loading {
    /// This many transactions at the head of the queue were probed. Their batch takes no others.
    pub(super) probed: usize,
    probes_left: u32,
    /// The pages that were missed since the last load.
    missed: Vec<PageNumber>,
    /// A page that is missed again is unreadable, or the cache is too small. It is not loaded twice.
    loaded: BTreeSet<PageNumber>,
    running: Option<BoxFuture<'static, ()>>,
    /// Staging continues during this load.
    for_compaction: Option<BoxFuture<'static, ()>>,
}

impl Loading {
    pub(super) fn must_probe(&self) -> bool {
        self.probes_left > 0
    }

    pub(super) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Returns whether a load for transactions has just ended.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> bool {
        self.for_compaction
            .take_if(|load| load.as_mut().poll(cx).is_ready());
        let ended = self
            .running
            .take_if(|load| load.as_mut().poll(cx).is_ready());
        ended.is_some()
    }

    /// Follows the refusal of all queued transactions.
    pub(super) fn forget_queue(&mut self) {
        *self = Self {
            running: self.running.take(),
            for_compaction: self.for_compaction.take(),
            ..Self::default()
        };
    }

    /// Waits for the running loads, whose snapshots keep the directory locked.
    pub(super) async fn finish(&mut self) {
        let loads = [self.running.take(), self.for_compaction.take()];
        for load in loads.into_iter().flatten() {
            load.await;
        }
    }
}

impl Worker {
    /// Decides what follows, after misses have returned transactions to the queue.
    pub(super) fn note_misses(&mut self, misses: Misses) {
        if self.loading.probed > 0 {
            self.found_long = true;
            return;
        }
        self.loading.probes_left = MAX_PROBES;
        self.loading.missed = misses.pages;
        self.loading.loaded.clear();
    }

    /// Probes the head of the queue in an empty batch, and begins to load what it misses.
    pub(super) fn probe(&mut self, batch: &mut Batch) {
        if self.loading.probed == 0 {
            self.loading.probed = self.count_to_probe();
        }
        let ((), misses) = without_disk(|| {
            for waiting in self.queue.iter().take(self.loading.probed) {
                execute::probe(batch, &waiting.request, &mut self.layers);
            }
        });

        let mut pages = std::mem::take(&mut self.loading.missed);
        pages.extend(misses.unwrap_or_default().pages);
        pages.retain(|page| self.loading.loaded.insert(*page));
        if pages.is_empty() {
            self.loading.probes_left = 0;
        } else {
            self.loading.probes_left -= 1;
            self.loading.running = Some(self.load(pages));
        }
    }

    /// About as many transactions as one batch takes.
    fn count_to_probe(&self) -> usize {
        let mut steps = 0;
        let mut bytes = 0;
        for (place, waiting) in self.queue.iter().enumerate() {
            steps += execute::steps(&waiting.request);
            bytes += waiting.bytes;
            let is_enough = steps >= PROBED_STEPS || bytes >= self.options.batch_bytes;
            if is_enough || self.turns.is_over(steps, bytes) {
                return place + 1;
            }
        }
        self.queue.len()
    }

    /// Does nothing during an earlier such load, because the next batch misses the same pages.
    pub(super) fn load_for_compaction(&mut self, pages: Vec<PageNumber>) {
        if self.loading.for_compaction.is_none() {
            self.loading.for_compaction = Some(self.load(pages));
        }
    }

    /// A page that the staged state reads from the file is the same in the applied state.
    fn load(&self, pages: Vec<PageNumber>) -> BoxFuture<'static, ()> {
        let prefetch = Prefetch::new(self.engine.read(), pages);
        Box::pin(disk_reads::blocking(|| prefetch.run()))
    }
}
