//! Sends batches from concurrent workers, and tracks their acknowledgements.
//!
//! If documents share a key, the last one in the file wins, because:
//! - A batch that repeats a key waits until the earlier batch and all before it are acknowledged
//!   (`Batch::after`).
//! - Batches run in a session, so a retried or delayed copy of an acknowledged batch never runs.
//! - Within a batch, the puts run in order.
//!
//! The waiting cannot deadlock. Workers take batches in order and wait only for earlier ones, so
//! the first unacknowledged batch never waits. Batches get their memory in the same order.

use std::collections::{BTreeMap, HashSet};
use std::fs::File;
use std::io::Write;
use std::sync::Arc;
use std::time::{Duration, Instant};

use calamus_client::FailureKind::{Timeout, Unavailable};
use calamus_client::{Client, Committed, Op, OpResult, Session, Txn, TxnError};
use calamus_commands::bytes::escape;
use calamus_commands::input::{InputError, TextOffset};
use calamus_engine::tree::btree::TreeKind;
use indicatif::ProgressBar;
use tokio::runtime::Handle;
use tokio::sync::{Mutex, Semaphore, mpsc, oneshot, watch};

use super::batch::{Batch, Document, PENDING_BYTES};
use super::batches::Batches;
use super::keys::Keys;
use super::position::{Position, PrefixHash};
use super::summary::SameKey;
use super::{LoadArgs, LoadError, Summary};

/// How often the position is saved during the load. It is also saved at the end.
const SAVE_EVERY: Duration = Duration::from_millis(250);
/// Long enough for the machine to be suspended during a load.
const SESSION_TTL: Duration = Duration::from_secs(86_400);
/// The pause before another attempt to open a session.
const OPEN_RETRY_DELAY: Duration = Duration::from_millis(100);
/// A session allows at most 256 transactions in flight.
const CLIENTS_PER_SESSION: usize = 200;
/// How many of its txn ids a load remembers, to count duplicate keys.
const MAX_OWN_TXNS: usize = 1 << 20;
/// Sent to the workers instead of a batch number, to make them stop.
const STOPPED: u64 = u64::MAX;

/// The destination of a load, and the outputs that record its progress.
pub(super) struct Sender<'a> {
    pub client: &'a Client,
    pub args: &'a LoadArgs,
    pub kind: TreeKind,
    pub acknowledged: Option<File>,
    /// Present if there is a position file and the input is uncompressed UTF-8.
    pub plain: Option<PrefixHash>,
    pub bar: ProgressBar,
}

/// A batch that was sent.
struct Sent {
    batch: Batch,
    latency: Duration,
    result: Result<Committed, TxnError>,
}

impl Sender<'_> {
    /// Sends all batches. Returns the summary, and the reason if the load ended early.
    pub async fn send_all(
        self,
        batches: impl FnOnce(Keys) -> Batches,
        position: Position,
    ) -> (Summary, Option<LoadError>) {
        let clients = self.args.clients as usize;
        let begun = Instant::now();
        let (to_workers, acknowledged) = watch::channel(0);
        let mut batches = batches(Keys::new(acknowledged.clone()));
        // One queued batch per worker is enough, because reading is much faster than committing.
        let (queue, mut from_file) = mpsc::channel(clients);
        let (report_end, end) = oneshot::channel();
        let runtime = Handle::current();
        // Not `spawn_blocking`, which the runtime waits for: an idle pipe may block this thread
        // after the load has failed.
        std::thread::spawn(move || {
            let result = read(&mut batches, &queue, &runtime);
            let reader = batches.reader();
            let _ = report_end.send((result, reader.is_empty(), reader.attached()));
        });

        // An input without documents writes nothing, not even a session.
        let mut first = from_file.recv().await;
        let sessions = match &first {
            None => Vec::new(),
            Some(batch) => match self.sessions().await {
                Ok(sessions) => sessions,
                Err(error) => return (Summary::new(position.lines), Some(failed(batch, error))),
            },
        };

        let (to_tracker, from_workers) = mpsc::channel(clients);
        let from_file = Arc::new(Mutex::new(from_file));
        let mut tasks = tokio::task::JoinSet::new();
        for number in 0..clients {
            let worker = Worker {
                client: self.client.clone(),
                session: sessions.get(number / CLIENTS_PER_SESSION).cloned(),
                tree: self.args.tree.clone(),
                kind: self.kind,
                give_up: Duration::from_secs_f64(self.args.give_up),
                acknowledged: acknowledged.clone(),
            };
            tasks.spawn(worker.run(first.take(), from_file.clone(), to_tracker.clone()));
        }
        drop(to_tracker);
        drop(from_file);

        let mut tracker = Tracker::new(self, position, to_workers);
        tokio::select! {
            () = tracker.run(from_workers) => {}
            never = keep_alive(&sessions) => match never {},
        }
        tasks.join_all().await;
        if tracker.stopped.is_none() {
            for session in sessions {
                // If closing fails, the session expires.
                let _ = session.close().await;
            }
            let (read, is_empty, attached) = end.await.expect("the reader does not panic");
            tracker.stopped = read.err().map(LoadError::Input);
            tracker.summary.is_empty = is_empty;
            tracker.summary.attached = attached;
        }
        tracker.finish(begun)
    }

    /// Opens the sessions, retrying for as long as a batch would. If the cluster rejects one, warns
    /// and continues without it.
    async fn sessions(&self) -> Result<Vec<Session>, TxnError> {
        let mut sessions = Vec::new();
        let begun = Instant::now();
        while sessions.len() < (self.args.clients as usize).div_ceil(CLIENTS_PER_SESSION) {
            match self.client.session_with(SESSION_TTL).await {
                Ok(session) => sessions.push(session),
                Err(TxnError::NotCommitted(why))
                    if !matches!(why.kind(), Unavailable | Timeout) =>
                {
                    let risk =
                        "a batch that is sent again may overwrite a later line with the same key";
                    let _ = writeln!(
                        std::io::stderr(),
                        "calamus: loading without a session ({why}): {risk}"
                    );
                    break;
                }
                Err(_) if begun.elapsed().as_secs_f64() < self.args.give_up => {
                    tokio::time::sleep(OPEN_RETRY_DELAY).await
                }
                // No document was sent, even if the outcome of opening the session is unknown.
                Err(error) => return Err(TxnError::NotCommitted(error.failure().clone())),
            }
        }
        Ok(sessions)
    }
}

/// Keeps the sessions from expiring while a pipe is idle.
async fn keep_alive(sessions: &[Session]) -> ! {
    loop {
        tokio::time::sleep(SESSION_TTL / 24).await;
        for session in sessions {
            // The outcome of this empty transaction does not matter, and must not block later
            // sequences.
            if let Ok(pending) = session.begin(Txn::new()).await {
                let _ = pending.run().await;
                session.answered(pending.sequence());
            }
        }
    }
}

fn failed(batch: &Batch, error: TxnError) -> LoadError {
    LoadError::Batch {
        lines: batch.lines(),
        error,
    }
}

/// Queues batches until the input ends or the workers stop.
fn read(
    batches: &mut Batches,
    queue: &mpsc::Sender<Batch>,
    runtime: &Handle,
) -> Result<(), InputError> {
    let memory = Arc::new(Semaphore::new(PENDING_BYTES));
    while let Some(mut batch) = batches.next_batch()? {
        let share = memory.clone().acquire_many_owned(batch.memory_bytes());
        batch.memory = runtime.block_on(share).ok();
        if queue.blocking_send(batch).is_err() {
            break;
        }
    }
    Ok(())
}

struct Worker {
    client: Client,
    session: Option<Session>,
    tree: String,
    kind: TreeKind,
    give_up: Duration,
    /// The first batch that is not acknowledged.
    acknowledged: watch::Receiver<u64>,
}

impl Worker {
    fn txn(&self, batch: &Batch) -> Txn {
        let mut txn = Txn::new().idempotent().deadline(self.give_up);
        for document in &batch.documents {
            let Document { key, value, .. } = document;
            txn = match (self.kind, document.lifetime_ms) {
                (TreeKind::Multi, _) => txn.then(Op::add_value(&self.tree, key, value)),
                (TreeKind::Plain, None) => txn.put(&self.tree, key.clone(), value.clone()),
                (TreeKind::Plain, Some(millis)) => {
                    let ttl = Duration::from_millis(millis.get());
                    txn.then(Op::put_expiring(&self.tree, key, value, ttl))
                }
            };
        }
        txn
    }

    async fn run(
        mut self,
        mut first: Option<Batch>,
        from_file: Arc<Mutex<mpsc::Receiver<Batch>>>,
        to_tracker: mpsc::Sender<Sent>,
    ) {
        loop {
            let batch = match first.take() {
                Some(batch) => Some(batch),
                None => tokio::select! {
                    batch = async { from_file.lock().await.recv().await } => batch,
                    // An idle pipe must not keep a failed load alive.
                    _ = self.acknowledged.wait_for(|next| *next == STOPPED) => None,
                },
            };
            let Some(batch) = batch else { return };
            let next = self
                .acknowledged
                .wait_for(|next| *next >= batch.after)
                .await
                .map(|next| *next);
            if next.is_ok_and(|next| next == STOPPED) {
                return;
            }

            let txn = self.txn(&batch);
            let begun = Instant::now();
            let result = match &self.session {
                Some(session) => session.txn(txn).await,
                None => self.client.txn(txn).await,
            };
            let sent = Sent {
                batch,
                latency: begun.elapsed(),
                result,
            };
            if to_tracker.send(sent).await.is_err() {
                return;
            }
        }
    }
}

/// Collects the workers' results, and advances the position.
struct Tracker<'a> {
    sender: Sender<'a>,
    summary: Summary,
    /// Everything before it is acknowledged.
    position: Position,
    /// The size of the acknowledged values, which is at most their size in the input.
    value_bytes: u64,
    saved: Instant,
    /// The number of the first batch that is not acknowledged.
    next: u64,
    /// Publishes `next`, or `STOPPED`, to the workers.
    to_workers: watch::Sender<u64>,
    /// The acknowledged batches after `next`, each with its end in the input.
    beyond: BTreeMap<u64, TextOffset>,
    /// The txn ids of this load.
    own: HashSet<u64>,
    stopped: Option<LoadError>,
}

impl<'a> Tracker<'a> {
    fn new(sender: Sender<'a>, position: Position, to_workers: watch::Sender<u64>) -> Tracker<'a> {
        let summary = Summary::new(position.lines);
        let saved = Instant::now();
        let beyond = BTreeMap::new();
        let own = HashSet::new();
        Tracker {
            sender,
            summary,
            position,
            value_bytes: 0,
            saved,
            next: 0,
            to_workers,
            beyond,
            own,
            stopped: None,
        }
    }

    async fn run(&mut self, mut from_workers: mpsc::Receiver<Sent>) {
        while let Some(sent) = from_workers.recv().await {
            let counted = match sent.result {
                Ok(ref done) => self.acknowledge(&sent, done),
                Err(error) => Err(failed(&sent.batch, error)),
            };
            if let Err(stopped) = counted {
                // Report the first failure, but keep counting the batches in flight.
                self.stopped.get_or_insert(stopped);
                self.to_workers.send_replace(STOPPED);
            }
        }
    }

    fn acknowledge(&mut self, sent: &Sent, done: &Committed) -> Result<(), LoadError> {
        let batch = &sent.batch;
        // Record the keys before the position moves past them.
        if let Some(file) = &mut self.sender.acknowledged {
            let keys: String = batch
                .documents
                .iter()
                .flat_map(|one| [escape(&one.key), "\n".to_owned()])
                .collect();
            let doing = || "append to the file of acknowledged keys".to_owned();
            file.write_all(keys.as_bytes())
                .map_err(|error| LoadError::Io {
                    doing: doing(),
                    error,
                })?;
        }
        self.count_same_keys(batch, done);
        let summary = &mut self.summary;
        summary.documents += batch.documents.len() as u64;
        let expiring = batch
            .documents
            .iter()
            .filter(|one| one.lifetime_ms.is_some());
        summary.lifetimes += expiring.count() as u64;
        summary.transactions += 1;
        summary.bytes += batch.bytes;
        summary.retries += u64::from(done.attempts - 1);
        summary.unknown_resolved += u64::from(done.unknown_attempts);
        let micros = u64::try_from(sent.latency.as_micros())
            .expect("a batch takes less than half a million years");
        summary
            .latency
            .record(micros)
            .expect("the histogram grows as needed");
        self.advance(batch);
        if self.saved.elapsed() >= SAVE_EVERY {
            self.save()
        } else {
            Ok(())
        }
    }

    /// Counts a document as a duplicate if the reader saw its key before, or if it replaced a
    /// version that this load wrote. The second test covers the keys that the reader has evicted.
    fn count_same_keys(&mut self, batch: &Batch, done: &Committed) {
        if self.own.len() < MAX_OWN_TXNS {
            self.own.insert(done.txn_id);
        }
        for (at, document) in batch.documents.iter().enumerate() {
            let replaced_own = match done.result(at) {
                Some(OpResult::Put {
                    previous_version: Some(old),
                }) => self.own.contains(&old),
                _ => false,
            };
            if document.earlier_line.is_some() || replaced_own {
                let key = document.key.clone();
                let line = document.line;
                let earlier_line = document.earlier_line;
                self.summary.note_same_key(SameKey {
                    key,
                    line,
                    earlier_line,
                });
            }
        }
    }

    /// Moves the position over all batches that are acknowledged without a gap.
    fn advance(&mut self, batch: &Batch) {
        let before = self.beyond.insert(batch.number, batch.end);
        assert!(
            before.is_none() && batch.number >= self.next,
            "batch {} was acknowledged twice",
            batch.number
        );
        while let Some(place) = self.beyond.remove(&self.next) {
            assert!(
                place.offset >= self.position.offset,
                "the position never moves back"
            );
            self.position.move_to(place);
            self.next += 1;
        }
        if self.stopped.is_none() {
            self.to_workers.send_replace(self.next);
        }
        // The position stands still during a sorted window.
        self.value_bytes += batch
            .documents
            .iter()
            .map(|one| one.value.len() as u64)
            .sum::<u64>();
        self.sender
            .bar
            .set_position(self.position.offset.max(self.value_bytes));
        self.sender
            .bar
            .set_message(format!("{} documents", self.summary.documents));
    }

    fn save(&mut self) -> Result<(), LoadError> {
        self.saved = Instant::now();
        let Some(path) = &self.sender.args.position else {
            return Ok(());
        };
        let doing = || format!("write position file {}", path.display());
        let saved = self.position.save(path, self.sender.plain.as_mut());
        saved.map_err(|error| LoadError::Io {
            doing: doing(),
            error,
        })
    }

    fn finish(mut self, begun: Instant) -> (Summary, Option<LoadError>) {
        self.summary.seconds = begun.elapsed().as_secs_f64();
        let unsaved = self.save().err();
        assert!(
            self.stopped.is_some() || self.beyond.is_empty(),
            "batches between acknowledged ones are missing"
        );
        (self.summary, self.stopped.or(unsaved))
    }
}
