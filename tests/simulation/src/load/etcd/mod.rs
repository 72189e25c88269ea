//! Writes, reads, watches and compactions through etcd's API, each on a random node.
//!
//! One watcher, the *recorder*, follows all keys, and no compaction passes it. Its events show in which
//! order the writes have run, also those without an answer. In the end, a model runs the writes in that
//! order, and must give every answer and every event that any client has seen.
//!
//! Without [`Extra::History`], there are only puts and gets of three keys, and the recorder.
//!
//! | file | job |
//! | --- | --- |
//! | `writes` | puts, transactions, deletes, leases and compactions |
//! | `reads` | gets, and lists at old revisions: whole, in pages and streamed |
//! | `watches` | the recorder, and watchers that lag, stall and resume |
//! | `check` | compares the records with the model |
//! | `model` | what etcd does with a request |

mod check;
mod model;
mod reads;
mod watches;
mod writes;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use calamus_proto::etcd::mvccpb::Event;
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

use self::reads::Read;
use self::watches::{Delivery, Stream};
use self::writes::{Lease, Write};
use super::nodes::{Nodes, any_address};
use super::{PATIENCE, insist, is_ending};
use crate::cluster::{cluster, wait_until};
use crate::plan::{Extra, one_of, time_between};
use crate::trace::require;

/// The revision of an empty database.
const FIRST_REVISION: i64 = 1;
/// No delete and no lease reaches this key, so it gets enough versions for a mark.
const HOT_KEY: &str = "hot";
/// The number of the other keys.
const KEYS: u32 = 24;
/// The streams beside that of the recorder.
const STREAMS: usize = 2;

struct Load {
    has_history: bool,
    nodes: Nodes,
    /// All values are parts of this, so that they are similar enough for deltas.
    pattern: Vec<u8>,
    records: Mutex<Records>,
}

#[derive(Default)]
struct Records {
    writes: Vec<Write>,
    reads: Vec<Read>,
    deliveries: Vec<Delivery>,
    leases: BTreeMap<i64, Lease>,
    /// The lease that new puts may get.
    current_lease: Option<i64>,
    /// The events of each revision, and when the recorder got them.
    recorded: BTreeMap<i64, (Instant, Vec<Event>)>,
    /// For each stream, the revision that all its watchers have.
    reached: [i64; STREAMS],
    /// The highest revision that any client has seen.
    newest: i64,
    /// The revisions of the compactions that were sent.
    compactions: BTreeSet<i64>,
    /// The highest of them that was acknowledged.
    surely_compacted: i64,
    values_so_far: u64,
}

impl Records {
    fn last_recorded(&self) -> i64 {
        let last = self.recorded.last_key_value();
        last.map_or(FIRST_REVISION, |(revision, _)| *revision)
    }

    fn perhaps_compacted(&self) -> i64 {
        self.compactions.last().copied().unwrap_or_default()
    }

    fn note_revision(&mut self, revision: i64) {
        self.newest = self.newest.max(revision);
    }

    /// A revision that was seen, often at the edge of the history, and sometimes just beyond it.
    fn draw_past_revision(&self) -> i64 {
        let first = FIRST_REVISION.max(self.perhaps_compacted() - 1);
        let mut last = self.newest.max(first);
        if rand::random_bool(0.3) {
            last = last.min(first + 2);
        }
        rand::random_range(first..=last)
    }
}

fn key(number: u32) -> Bytes {
    format!("k{number:02}").into()
}

/// The key and the range's end of a request.
type Span = (Bytes, Bytes);

fn all_keys() -> Span {
    ("a".into(), "z".into())
}

/// Some keys, without the hot one.
fn draw_cold_span() -> Span {
    let first = rand::random_range(0..KEYS);
    (key(first), key(first + rand::random_range(1..KEYS)))
}

fn draw_span() -> Span {
    match rand::random_range(0..8) {
        0 => (HOT_KEY.into(), Bytes::new()),
        1 => (key(rand::random_range(0..KEYS)), Bytes::new()),
        2..5 => draw_cold_span(),
        _ => all_keys(),
    }
}

fn is_compacted(status: &Status) -> bool {
    status.code() == Code::OutOfRange && status.message().contains("has been compacted")
}

/// Any call may fail among faults, but not because the trees of the history disagree.
fn check_error(status: &Status) {
    let is_inconsistent = status.message().contains("the tree $etcd");
    require!(!is_inconsistent, "etcd's API has answered {status}");
}

pub async fn run() {
    let load = Load {
        has_history: cluster().plan.has(Extra::History),
        nodes: Nodes::default(),
        pattern: rand::random_iter().take(writes::PATTERN_BYTES).collect(),
        records: Mutex::default(),
    };
    let use_and_wait = async {
        tokio::select! {
            () = load.call_until_the_end() => {}
            () = load.follow_with_watchers() => {}
        }
        let has_all = || {
            let records = load.records.lock();
            records.last_recorded() >= records.newest
        };
        let what = "etcd's watch has delivered the last revision";
        wait_until(what, PATIENCE, has_all).await;
    };
    tokio::select! {
        () = use_and_wait => {}
        () = Stream::of_recorder(&load).follow() => {}
    }
    check::compare(&load.records.lock());
}

impl Load {
    /// Never returns.
    async fn follow_with_watchers(&self) {
        if self.has_history {
            let streams = (0..STREAMS).map(|number| Stream::draw(self, number).follow());
            join_all(streams).await;
        }
        std::future::pending().await
    }

    async fn call_until_the_end(&self) {
        if self.has_history {
            tokio::join!(
                self.keep_writing(),
                self.keep_writing(),
                self.keep_reading(),
                self.keep_compacting()
            );
        } else {
            tokio::join!(self.keep_writing(), self.keep_reading());
        }

        // In a healthy cluster, each node must answer a put and a read.
        for address in cluster().addresses() {
            insist("a put of etcd's API", || self.put(&address)).await;
            insist("a get of etcd's API", || self.get(&address)).await;
        }
        if self.has_history {
            self.wait_for_watchers().await;
        }
    }

    async fn keep_writing(&self) {
        while !is_ending() {
            let address = any_address();
            // Among faults, a call may get no answer.
            if self.has_history {
                // The revisions of a burst share a frame, so a node reads them together.
                let burst = 0..one_of(&[1, 1, 1, 3]);
                join_all(burst.map(|_| self.write_anything(&address))).await;
            } else {
                let _ = self.put(&address).await;
            }
            sleep(time_between(100.0, 500.0)).await;
        }
    }

    async fn keep_reading(&self) {
        while !is_ending() {
            let address = any_address();
            if self.has_history {
                let _ = self.read_anything(&address).await;
            } else {
                let _ = self.get(&address).await;
            }
            sleep(time_between(100.0, 500.0)).await;
        }
    }

    /// Each watcher must reach the present. The puts continue, because a stream gets no progress
    /// while one of its watchers starts at the next revision.
    async fn wait_for_watchers(&self) {
        let deadline = Instant::now() + PATIENCE;
        let present = self.records.lock().newest;
        loop {
            let reached = self.records.lock().reached;
            if reached.iter().all(|revision| *revision >= present) {
                return;
            }
            require!(
                Instant::now() < deadline,
                "etcd's watchers stay at {reached:?} in a healthy cluster, before {present}"
            );
            let _ = self.put(&any_address()).await;
            sleep(Duration::from_millis(200)).await;
        }
    }
}
