//! Sends batches with several clients at once and keeps account of what is acknowledged.
//!
//! Of documents that share a key, the last one of the file remains. Why:
//! - A batch with a key of an earlier batch is sent only when that one and all before it are acknowledged (`Batch::after`).
//! - No copy of an acknowledged batch runs later, whatever was sent again or delivered late: each is a transaction of a session.
//! - Within a batch, documents are put in their order.
//!
//! A worker that waits has a batch after those that it waits for, and workers take batches in their order: so the first batch that
//! is not acknowledged never waits.

use std::collections::{BTreeMap, HashSet};
use std::convert::Infallible;
use std::fs::File;
use std::io::Write;
use std::sync::Arc;
use std::time::{Duration, Instant};

use calamus_client::proto::operation_result::Kind;
use calamus_client::{Client, Committed, Session, Txn, TxnError};
use indicatif::ProgressBar;
use tokio::sync::{Mutex, mpsc, oneshot, watch};
use tonic::Code;

use super::batches::{Batch, Batches, Document};
use super::keys::Keys;
use super::position::{Position, PrefixHash};
use super::summary::SameKey;
use super::{LoadArgs, Stopped, Summary};
use crate::cli::data::bytes::escape;
use crate::cli::data::input::Place;

/// How often the position is written while the load goes on; at its end it always is.
const SAVE_EVERY: Duration = Duration::from_millis(250);
/// So long a machine may sleep in the middle of a load.
const SESSION_TTL: Duration = Duration::from_secs(86_400);
/// The pause before another attempt to open a session.
const OPEN_AGAIN: Duration = Duration::from_millis(100);
/// A session has no more than 256 transactions under way.
const CLIENTS_PER_SESSION: usize = 200;
/// In place of the first batch that is not acknowledged: no more are sent.
const STOPPED: u64 = u64::MAX;

/// What sending needs.
pub(super) struct Sender<'a> {
    pub client: &'a Client,
    pub args: &'a LoadArgs,
    pub acknowledged: Option<File>,
    /// The input, if its position is kept and its bytes are its text.
    pub plain: Option<PrefixHash>,
    pub bar: ProgressBar,
}

/// A batch that was sent.
struct Sent {
    batch: Batch,
    latency: Duration,
    result: Result<Committed, TxnError>,
}

/// How reading ended.
struct End {
    stopped: Option<Stopped>,
    is_empty: bool,
}

impl Sender<'_> {
    /// Sends all batches; what was done, and why it ended if that was before the end.
    pub async fn send_all(
        self,
        batches: impl FnOnce(Keys) -> Batches,
        position: Position,
    ) -> (Summary, Option<Stopped>) {
        let clients = self.args.clients as usize;
        let begun = Instant::now();
        let (to_workers, acknowledged) = watch::channel(0);
        let batches = batches(Keys::new(acknowledged.clone()));
        // One batch waits for each client that is busy; reading is far faster than committing.
        let (to_clients, mut from_file) = mpsc::channel(clients);
        let (tell_end, end) = oneshot::channel();
        // A thread of its own, not one that the runtime waits for: a pipe may stay silent when the load has given up.
        std::thread::spawn(move || drop(tell_end.send(read(batches, &to_clients))));
        // Where there is nothing to load, nothing is written, no session either.
        let mut first = from_file.recv().await;
        let sessions = match &first {
            None => Vec::new(),
            Some(batch) => match self.sessions().await {
                Ok(sessions) => sessions,
                Err(error) => return (Summary::new(position.lines), Some(failed(batch, error))),
            },
        };
        let (to_account, from_clients) = mpsc::channel(clients);
        let from_file = Arc::new(Mutex::new(from_file));
        let mut tasks = tokio::task::JoinSet::new();
        for number in 0..clients {
            let worker = Worker {
                client: self.client.clone(),
                session: sessions.get(number / CLIENTS_PER_SESSION).cloned(),
                tree: self.args.tree.clone(),
                give_up: Duration::from_secs_f64(self.args.give_up),
                acknowledged: acknowledged.clone(),
            };
            tasks.spawn(worker.run(first.take(), from_file.clone(), to_account.clone()));
        }
        drop((to_account, from_file));
        let mut account = Account::new(self, position, to_workers);
        tokio::select! {
            () = account.run(from_clients) => {}
            never = keep_alive(&sessions) => match never {},
        }
        while let Some(ended) = tasks.join_next().await {
            ended.expect("a worker does not panic");
        }
        if account.stopped.is_none() {
            for session in sessions {
                // One that cannot be closed now ends by itself.
                let _ = session.close().await;
            }
            let End { stopped, is_empty } = end.await.expect("the reader does not panic");
            (account.stopped, account.summary.is_empty) = (stopped, is_empty);
        }
        account.finish(begun)
    }

    /// Opens the sessions, waiting for the cluster as long as a batch would. If it refuses one, the load warns and goes without.
    async fn sessions(&self) -> Result<Vec<Session>, TxnError> {
        let (mut sessions, begun) = (Vec::new(), Instant::now());
        while sessions.len() < (self.args.clients as usize).div_ceil(CLIENTS_PER_SESSION) {
            match self.client.session_with(SESSION_TTL).await {
                Ok(session) => sessions.push(session),
                Err(TxnError::NotCommitted(why)) if !matches!(why.code, Code::Unavailable | Code::DeadlineExceeded) => {
                    let risk = "a batch that is sent again may overwrite a later line with the same key";
                    let _ = writeln!(std::io::stderr(), "calamus: loading without a session ({why}): {risk}");
                    break;
                }
                Err(_) if begun.elapsed().as_secs_f64() < self.args.give_up => tokio::time::sleep(OPEN_AGAIN).await,
                // No document was sent, whatever became of the session.
                Err(error) => return Err(TxnError::NotCommitted(error.failure().clone())),
            }
        }
        Ok(sessions)
    }
}

/// Keeps the sessions from expiring while a pipe is silent.
async fn keep_alive(sessions: &[Session]) -> Infallible {
    loop {
        tokio::time::sleep(SESSION_TTL / 24).await;
        for session in sessions {
            // An empty transaction: its outcome does not matter, and must not hold up later sequences.
            if let Ok(pending) = session.begin(Txn::new()).await {
                let _ = pending.run().await;
                session.answered(pending.sequence());
            }
        }
    }
}

fn failed(batch: &Batch, error: TxnError) -> Stopped {
    let line = |document: Option<&Document>| document.map_or(0, |one| one.line);
    Stopped::Batch { first_line: line(batch.documents.first()), last_line: line(batch.documents.last()), error }
}

/// Reads batches until the file or the readers of the channel are at an end.
fn read(mut batches: Batches, to_clients: &mpsc::Sender<Batch>) -> End {
    let mut stopped = None;
    for batch in &mut batches {
        match batch {
            Ok(batch) => {
                if to_clients.blocking_send(batch).is_err() {
                    break;
                }
            }
            Err(bad) => stopped = Some(bad),
        }
    }
    End { stopped, is_empty: batches.is_empty() }
}

struct Worker {
    client: Client,
    session: Option<Session>,
    tree: String,
    give_up: Duration,
    /// The first batch that is not acknowledged.
    acknowledged: watch::Receiver<u64>,
}

impl Worker {
    async fn run(
        mut self,
        mut first: Option<Batch>,
        from_file: Arc<Mutex<mpsc::Receiver<Batch>>>,
        to_account: mpsc::Sender<Sent>,
    ) {
        loop {
            let batch = match first.take() {
                Some(batch) => Some(batch),
                None => tokio::select! {
                    batch = async { from_file.lock().await.recv().await } => batch,
                    // A pipe may stay silent.
                    _ = self.acknowledged.wait_for(|next| *next == STOPPED) => None,
                },
            };
            let Some(batch) = batch else { return };
            let next = self.acknowledged.wait_for(|next| *next >= batch.after).await.map(|next| *next);
            if next.is_ok_and(|next| next == STOPPED) {
                return;
            }
            let put = |txn: Txn, document: &Document| txn.put(&self.tree, document.key.clone(), document.value.clone());
            let txn = batch.documents.iter().fold(Txn::new().idempotent().deadline(self.give_up), put);
            let begun = Instant::now();
            let result = match &self.session {
                Some(session) => session.txn(txn).await,
                None => self.client.txn(txn).await,
            };
            let sent = Sent { batch, latency: begun.elapsed(), result };
            if to_account.send(sent).await.is_err() {
                return;
            }
        }
    }
}

/// Adds up what clients report.
struct Account<'a> {
    sender: Sender<'a>,
    summary: Summary,
    /// Everything before it is acknowledged.
    position: Position,
    saved: Instant,
    /// The number of the first batch that is not acknowledged.
    next: u64,
    /// The same for workers that wait for it, or `STOPPED`.
    to_workers: watch::Sender<u64>,
    /// Acknowledged batches after that one, and where the text is after them.
    beyond: BTreeMap<u64, Place>,
    /// The transactions of this load.
    own: HashSet<u64>,
    stopped: Option<Stopped>,
}

impl<'a> Account<'a> {
    fn new(sender: Sender<'a>, position: Position, to_workers: watch::Sender<u64>) -> Account<'a> {
        let (summary, saved) = (Summary::new(position.lines), Instant::now());
        let (beyond, own) = (BTreeMap::new(), HashSet::new());
        Account { sender, summary, position, saved, next: 0, to_workers, beyond, own, stopped: None }
    }

    async fn run(&mut self, mut from_clients: mpsc::Receiver<Sent>) {
        while let Some(sent) = from_clients.recv().await {
            let counted = match sent.result {
                Ok(ref done) => self.acknowledge(&sent, done),
                Err(error) => Err(failed(&sent.batch, error)),
            };
            if let Err(stopped) = counted {
                // The first reason is the one to tell; batches under way are still counted.
                self.stopped.get_or_insert(stopped);
                self.to_workers.send_replace(STOPPED);
            }
        }
    }

    fn acknowledge(&mut self, sent: &Sent, done: &Committed) -> Result<(), Stopped> {
        let batch = &sent.batch;
        // Before the position moves over them.
        if let Some(file) = &mut self.sender.acknowledged {
            let keys: String = batch.documents.iter().flat_map(|one| [escape(&one.key), "\n".to_owned()]).collect();
            let doing = || "append to the file of acknowledged keys".to_owned();
            file.write_all(keys.as_bytes()).map_err(|error| Stopped::Io { doing: doing(), error })?;
        }
        self.count_same_keys(batch, done);
        let summary = &mut self.summary;
        summary.documents += batch.documents.len() as u64;
        summary.transactions += 1;
        summary.bytes += batch.bytes;
        summary.retries += u64::from(done.attempts - 1);
        summary.unknown_resolved += u64::from(done.unknown_attempts);
        let micros = u64::try_from(sent.latency.as_micros()).expect("a batch takes less than half a million years");
        summary.latency.record(micros).expect("the histogram grows as needed");
        self.advance(batch);
        if self.saved.elapsed() >= SAVE_EVERY { self.save() } else { Ok(()) }
    }

    /// A document took another one's place if the reader knows an earlier line with its key, or the version that it replaced was
    /// written by this load: so all are counted, however long the file is.
    fn count_same_keys(&mut self, batch: &Batch, done: &Committed) {
        self.own.insert(done.txn_id);
        for (at, document) in batch.documents.iter().enumerate() {
            let replaced = match done.results.get(at).and_then(|result| result.kind.as_ref()) {
                Some(Kind::Put(put)) => put.previous_version,
                _ => 0,
            };
            if document.earlier_line.is_some() || (replaced != 0 && self.own.contains(&replaced)) {
                let (key, line, earlier_line) = (document.key.clone(), document.line, document.earlier_line);
                self.summary.note_same_key(SameKey { key, line, earlier_line });
            }
        }
    }

    /// Moves the position over all batches that are acknowledged without a gap.
    fn advance(&mut self, batch: &Batch) {
        let before = self.beyond.insert(batch.number, batch.end);
        assert!(before.is_none() && batch.number >= self.next, "batch {} was acknowledged twice", batch.number);
        while let Some(place) = self.beyond.remove(&self.next) {
            assert!(place.offset > self.position.offset, "the position goes forward only");
            self.position.move_to(place);
            self.next += 1;
        }
        if self.stopped.is_none() {
            self.to_workers.send_replace(self.next);
        }
        self.sender.bar.set_position(self.position.offset);
        self.sender.bar.set_message(format!("{} documents", self.summary.documents));
    }

    fn save(&mut self) -> Result<(), Stopped> {
        self.saved = Instant::now();
        let Some(path) = &self.sender.args.position else { return Ok(()) };
        let doing = || format!("write position file {}", path.display());
        let saved = self.position.save(path, self.sender.plain.as_mut());
        saved.map_err(|error| Stopped::Io { doing: doing(), error })
    }

    fn finish(mut self, begun: Instant) -> (Summary, Option<Stopped>) {
        self.summary.seconds = begun.elapsed().as_secs_f64();
        let unsaved = self.save().err();
        assert!(self.stopped.is_some() || self.beyond.is_empty(), "batches between acknowledged ones are missing");
        (self.summary, self.stopped.or(unsaved))
    }
}
