//! What a node tells about itself: metrics, the live activity, and its readiness.
//!
//! ```text
//! calls        counts and times all gRPC calls, and knows the running ones
//! metrics      the catalogue of metrics
//! etcd_metrics those with etcd's names
//! exposition   their text, for Prometheus and OpenMetrics
//! activity     recent rates, long calls and frames, for the console and `calamus top`
//! memory       the metrics of the memory budget
//! process      what the kernel knows of this process
//! ```
//!
//! The write path only counts. All else is read when it is asked for, on a blocking thread.

mod activity;
pub mod calls;
mod etcd_metrics;
pub mod exposition;
pub mod memory;
mod metrics;
mod process;

use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use calamus_proto::v1::Setting;
use calamus_replication::{Leadership, Node};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use self::activity::Samples;
use self::calls::Calls;
use crate::access::Access;
use crate::backup::runs::Runs;
use crate::backup::targets::CurrentTargets;
use crate::watch::Watches;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// The parts of a node that the metrics read.
pub struct Monitor {
    pub node: Node,
    pub access: Arc<Access>,
    pub targets: CurrentTargets,
    pub runs: Runs,
    pub watches: Watches,
    /// Set if the node serves etcd's API.
    pub etcd: OnceLock<calamus_etcd::Etcd>,
    /// Set if the node has a memory budget.
    pub memory: OnceLock<memory::Memory>,
    /// The node's directory, once it is known.
    pub dir: OnceLock<PathBuf>,
    /// Whether a plain `/livez` or `/readyz` gets etcd's answer.
    pub has_etcd_probes: AtomicBool,
    pub calls: Arc<Calls>,
    /// Why the node is not ready, while it is not.
    pub not_ready: Arc<Mutex<Option<String>>>,
    /// The settings in force.
    pub settings: Mutex<Vec<Setting>>,
    count_connections: Box<dyn Fn() -> usize + Send + Sync>,
    began: Instant,
    began_micros: u64,
    leaders_seen: AtomicU64,
    elections_won: AtomicU64,
    samples: Mutex<Samples>,
    /// However many clients ask, they take one thread.
    reader: Arc<Semaphore>,
}

impl Monitor {
    pub fn new(
        node: &Node,
        access: &Arc<Access>,
        targets: CurrentTargets,
        runs: Runs,
        count_connections: impl Fn() -> usize + Send + Sync + 'static,
    ) -> Arc<Monitor> {
        Arc::new(Monitor {
            node: node.clone(),
            access: access.clone(),
            targets,
            runs,
            watches: Watches::new(node.clone()),
            etcd: OnceLock::new(),
            memory: OnceLock::new(),
            dir: OnceLock::new(),
            has_etcd_probes: AtomicBool::new(false),
            calls: Arc::default(),
            not_ready: Arc::default(),
            settings: Mutex::default(),
            count_connections: Box::new(count_connections),
            began: Instant::now(),
            began_micros: crate::peer::clock::now_micros(),
            leaders_seen: AtomicU64::new(0),
            elections_won: AtomicU64::new(0),
            samples: Mutex::default(),
            reader: Arc::new(Semaphore::new(1)),
        })
    }

    /// Runs `read` on a blocking thread. Returns `None` if it panics, or the node is shutting down.
    pub async fn read<T: Send + 'static>(
        self: &Arc<Self>,
        read: impl FnOnce(&Monitor) -> T + Send + 'static,
    ) -> Option<T> {
        let monitor = self.clone();
        let turn = self.reader.clone().acquire_owned().await;
        let reading = tokio::task::spawn_blocking(move || {
            let result = read(&monitor);
            drop(turn);
            result
        });
        reading.await.ok()
    }

    /// The background task that counts leaders, takes the samples for the rates, and pings the
    /// peers for etcd's metrics.
    pub async fn keep_current(self: &Arc<Self>) -> Infallible {
        let sample = async {
            loop {
                self.read(Monitor::take_sample).await;
                tokio::time::sleep(SAMPLE_INTERVAL).await;
            }
        };
        let ping = async {
            if self.etcd.get().is_some() {
                Box::pin(self.node.ping_members()).await;
            }
        };
        tokio::join!(sample, self.count_leaders(), ping).0
    }

    async fn count_leaders(&self) {
        let mut leadership = self.node.leadership();
        let mut known = None;
        loop {
            let (term, leads) = match &*leadership.borrow_and_update() {
                Leadership::Leading { term } => (Some(*term), true),
                Leadership::Following { leader, .. } => {
                    (leader.as_ref().map(|leader| leader.term), false)
                }
                Leadership::Stopped { .. } => (None, false),
            };
            if term > known {
                self.leaders_seen.fetch_add(1, Ordering::Relaxed);
                self.elections_won
                    .fetch_add(leads.into(), Ordering::Relaxed);
                known = term;
            }
            if leadership.changed().await.is_err() {
                return;
            }
        }
    }

    /// The watches of both APIs.
    fn count_watchers(&self) -> usize {
        self.watches.count() + self.etcd.get().map_or(0, calamus_etcd::Etcd::watchers)
    }

    /// Changes the entry of one setting, and returns its previous value.
    pub fn note_setting(&self, name: &str, value: &str, source: &str) -> String {
        let mut settings = self.settings.lock();
        let Some(setting) = settings.iter_mut().find(|setting| setting.name == name) else {
            return String::new();
        };
        source.clone_into(&mut setting.source);
        std::mem::replace(&mut setting.value, value.to_owned())
    }
}
