//! The state of this node's seeding. At most one runs at a time.
//!
//! If a seeding loses its leader or all its sources, its data is kept for
//! [`NodeConfig::seed_keep`](crate::options::NodeConfig), so that the next one can resume. Shutdown
//! drops the data at once, because it keeps the directory locked.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::filling::Filling;
use super::order::SeedFrom;

/// A leader whose writes still wait says so again within this time.
const WAITING_WRITES_LIMIT: Duration = Duration::from_secs(2);

/// The progress of the running seeding, and the data of an interrupted one.
#[derive(Default)]
pub struct Seeding {
    running: AtomicBool,
    received: AtomicU64,
    total: AtomicU64,
    begun: AtomicU64,
    resumed: AtomicU64,
    source: Mutex<Option<String>>,
    kept: Mutex<Kept>,
    preferred: watch::Sender<SeedFrom>,
    /// The raft ids of sources that failed.
    failed_sources: Mutex<BTreeSet<u64>>,
    /// How often each source was left because it sent nothing.
    stalls: Mutex<BTreeMap<u64, u32>>,
    /// When the leader last said that writes wait for this node.
    writes_waited_at: watch::Sender<Option<Instant>>,
    /// The number of consecutive instructions that made no progress because a source could not
    /// resume.
    refused: AtomicU64,
    on_installed: Mutex<Option<Box<dyn Fn() + Send + Sync>>>,
}

#[derive(Default)]
struct Kept {
    filling: Option<Filling>,
    /// Incremented on every keep and take, so that an outdated expiry timer drops nothing.
    count: u64,
    ended: bool,
}

/// The exclusive right to run a seeding.
pub(crate) struct Running(Arc<Seeding>);

impl Running {
    /// Returns `None` while another seeding runs.
    pub(crate) fn begin(seeding: &Arc<Seeding>) -> Option<Self> {
        let was_running = seeding.running.swap(true, Ordering::AcqRel);
        if was_running {
            return None;
        }
        seeding.received.store(0, Ordering::Relaxed);
        seeding.total.store(0, Ordering::Relaxed);
        Some(Self(Arc::clone(seeding)))
    }

    /// Records the current source.
    pub(crate) fn from(&self, source: &str) {
        *self.0.source.lock() = Some(source.to_owned());
    }

    /// Counts a stream that starts from the first page.
    pub(crate) fn begins(&self) {
        self.0.begun.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a resumed stream.
    pub(crate) fn resumes(&self) {
        self.0.resumed.fetch_add(1, Ordering::Relaxed);
    }

    /// Records the bytes received and the size of the source's data file.
    pub(crate) fn received(&self, bytes: u64, total: u64) {
        self.0.received.store(bytes, Ordering::Relaxed);
        self.0.total.store(total, Ordering::Relaxed);
    }

    /// Marks a source as failed, so that it is tried last.
    pub(crate) fn mark_failed(&self, source: u64) {
        self.0.failed_sources.lock().insert(source);
    }

    /// Whether a source failed before.
    pub(crate) fn has_failed(&self, source: u64) -> bool {
        self.0.failed_sources.lock().contains(&source)
    }

    /// Records that a source was left because it sent nothing.
    pub(crate) fn count_stall(&self, source: u64) {
        *self.0.stalls.lock().entry(source).or_default() += 1;
    }

    /// How often a source was left because it sent nothing.
    pub(crate) fn stalls(&self, source: u64) -> u32 {
        self.0.stalls.lock().get(&source).copied().unwrap_or(0)
    }

    /// Counts another failure to resume if `again` is set, and resets the count otherwise. Returns
    /// the count.
    pub(crate) fn refused(&self, again: bool) -> u64 {
        if again {
            return self.0.refused.fetch_add(1, Ordering::Relaxed) + 1;
        }
        self.0.refused.store(0, Ordering::Relaxed);
        0
    }

    /// Takes the data of an interrupted seeding.
    pub(crate) fn take_kept(&self) -> Option<Filling> {
        let mut kept = self.0.kept.lock();
        kept.count += 1;
        kept.filling.take()
    }

    /// Keeps the data for a later seeding, and drops it after `keep`.
    pub(crate) fn keep(&self, filling: Filling, keep: Duration) {
        let count = {
            let mut kept = self.0.kept.lock();
            if kept.ended || filling.is_gone() {
                return;
            }
            kept.count += 1;
            assert!(
                kept.filling.is_none(),
                "a seeding takes the kept data before it receives any"
            );
            kept.filling = Some(filling);
            kept.count
        };
        let seeding = Arc::downgrade(&self.0);
        tokio::spawn(async move {
            tokio::time::sleep(keep).await;
            let Some(seeding) = seeding.upgrade() else {
                return;
            };
            let dropped = {
                let mut kept = seeding.kept.lock();
                if kept.count == count {
                    kept.filling.take()
                } else {
                    None
                }
            };
            if dropped.is_some() {
                tracing::info!("an interrupted seeding was not resumed; dropping its data");
                // Dropping deletes files, so it may block.
                drop(tokio::task::spawn_blocking(move || drop(dropped)).await);
            }
        });
    }
}

fn is_recent(writes_waited_at: Option<Instant>) -> bool {
    writes_waited_at.is_some_and(|at| at.elapsed() < WAITING_WRITES_LIMIT)
}

impl Drop for Running {
    fn drop(&mut self) {
        *self.0.source.lock() = None;
        self.0.running.store(false, Ordering::Release);
    }
}

impl Seeding {
    /// The bytes that the running seeding has received, and the size of the source's data file (0
    /// until known).
    #[must_use]
    pub fn progress(&self) -> Option<(u64, u64)> {
        if !self.running.load(Ordering::Acquire) {
            return None;
        }
        let received = self.received.load(Ordering::Relaxed);
        let total = self.total.load(Ordering::Relaxed);
        Some((received, total))
    }

    /// The name of the current source.
    #[must_use]
    pub fn source(&self) -> Option<String> {
        self.source.lock().clone()
    }

    /// The number of seedings that started from the first page.
    #[must_use]
    pub fn begun(&self) -> u64 {
        self.begun.load(Ordering::Relaxed)
    }

    /// The number of resumed streams.
    #[must_use]
    pub fn resumed(&self) -> u64 {
        self.resumed.load(Ordering::Relaxed)
    }

    /// Records that the leader's writes wait for this node.
    pub(crate) fn note_waiting_writes(&self) {
        self.writes_waited_at.send_replace(Some(Instant::now()));
    }

    /// Whether the leader has just said that its writes wait for this node.
    pub(super) fn do_writes_wait(&self) -> bool {
        is_recent(*self.writes_waited_at.borrow())
    }

    /// Returns once the leader's writes wait for this node.
    pub(super) async fn until_writes_wait(&self) {
        let mut waited_at = self.writes_waited_at.subscribe();
        // This holds the sender, so the wait cannot fail.
        let _ = waited_at.wait_for(|at| is_recent(*at)).await;
    }

    /// Subscribes to the preferred source.
    pub(crate) fn preferred(&self) -> watch::Receiver<SeedFrom> {
        self.preferred.subscribe()
    }

    /// Sets the preferred source until the node is seeded. Then `on_installed` is called.
    pub(crate) fn prefer(&self, from: SeedFrom, on_installed: Box<dyn Fn() + Send + Sync>) {
        *self.on_installed.lock() = Some(on_installed);
        self.preferred.send_replace(from);
    }

    /// Resets the state after a generation was installed.
    pub(crate) fn installed(&self) {
        self.preferred.send_replace(SeedFrom::Any);
        self.failed_sources.lock().clear();
        self.stalls.lock().clear();
        if let Some(on_installed) = self.on_installed.lock().take() {
            on_installed();
        }
    }

    /// Stops keeping data. Returns any kept data, which the caller must drop on a blocking thread.
    #[must_use]
    pub(crate) fn end(&self) -> Option<Filling> {
        let mut kept = self.kept.lock();
        kept.ended = true;
        kept.filling.take()
    }
}
