//! What the closure of [`Client::run`] calls.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use calamus_proto::v1::extension::Kind as Extension;
use calamus_proto::v1::snapshot_request::Keys;
use calamus_proto::v1::{self, Range, SnapshotRequest, SnapshotResponse, read_check};
use futures::future::BoxFuture;
use tokio::time::{Instant, sleep};
use tonic::Code;

use super::Setback;
use super::patience::Patience;
use super::snapshot::{Snapshot, has_ended};
use super::writes::{Writes, integer};
use crate::api::client::Client;
use crate::api::layers::{IndexPage, IndexQuery, Series, TextMatches, TextQuery};
use crate::api::lease::Lease;
use crate::api::txn::{Op, Txn};
use crate::model::entries::KeyValue;
use crate::model::key_range::{KeyRange, copy};
use crate::model::outcome::{Failure, TxnError};

const LATE_WRITE: &str = "a transaction takes no write after its closure has returned";

/// One attempt of [`Client::run`]. Clones are cheap, and stand for the same attempt.
///
/// It reads plain trees, and concurrent reads share a round trip. A missing tree is empty, and an
/// entry that the attempt has written has version 0. Its writes make no call before the commit.
///
/// The closure must await each task to which it gives a clone. If a clone outlives the closure, the
/// commit waits up to 2.1 s for its drop. Any use in that time fails the run with the reason
/// `unawaited_work`, and nothing is committed. Where such waits prove needless, they shrink to 0.1 s.
///
/// # Errors
/// A read fails if its arguments are invalid or not permitted, or if the snapshot is lost. Return
/// the error from the closure, which then runs again if that can help.
///
/// # Panics
/// A write panics after the closure has returned, because it would be lost.
#[derive(Clone, Debug)]
pub struct Transaction(Arc<Attempt>);

#[derive(Debug)]
struct Attempt {
    client: Client,
    snapshot: Snapshot,
    /// `None` once the closure has returned.
    buffer: Mutex<Option<Buffer>>,
    /// Whether a read or a write has come after that.
    was_used_late: AtomicBool,
    patience: Patience,
}

#[derive(Debug, Default)]
struct Buffer {
    operations: Vec<Op>,
    trees: BTreeMap<String, Writes>,
}

/// A part of a range, after the attempt's own inserts and deletes.
struct Page {
    /// Each key with its entry in the snapshot.
    keys: BTreeMap<Bytes, Option<KeyValue>>,
    rest: Option<Range>,
}

/// Is dropped only if the program cancels a wait for clones.
struct Cancellation<'a>(&'a Transaction);

impl Drop for Cancellation<'_> {
    fn drop(&mut self) {
        let Cancellation(transaction) = self;
        if !transaction.was_used_late() {
            transaction.0.patience.exhaust();
        }
    }
}

impl Transaction {
    pub(super) fn begin(client: &Client, patience: Patience) -> Transaction {
        Transaction(Arc::new(Attempt {
            client: client.clone(),
            snapshot: Snapshot::default(),
            buffer: Mutex::new(Some(Buffer::default())),
            was_used_late: AtomicBool::new(false),
            patience,
        }))
    }

    /// Returns the checks and the writes, unless there are no writes.
    pub(super) async fn end(&self) -> Result<Option<Txn>, Setback> {
        let writes = self.buffer().take().unwrap_or_default().operations;
        let checks = self.0.snapshot.end(&self.0.client).await?;
        if writes.is_empty() {
            return Ok(None);
        }
        let checks = checks
            .into_iter()
            .map(|check| Op(Extension::Unchanged(check).into()));
        Ok(Some(checks.chain(writes).fold(Txn::new(), Txn::then)))
    }

    /// Waits until the clones are dropped, and fails if one is used. Returns the allowance spent.
    pub(super) async fn wait_for_clones(&mut self) -> Result<Duration, TxnError> {
        let mut spent = Duration::ZERO;
        if self.has_clones() {
            let start = Instant::now();
            let longest = self.0.patience.longest_wait();
            while self.has_clones() && !self.was_used_late() && start.elapsed() < longest {
                let cancellation = Cancellation(self);
                sleep(Duration::from_millis(1)).await;
                std::mem::forget(cancellation);
            }
            if !self.was_used_late() {
                spent = self.0.patience.spend(start.elapsed());
            }
        }
        if self.was_used_late() {
            return Err(TxnError::NotCommitted(unawaited_work(
                "nothing was changed",
            )));
        }
        Ok(spent)
    }

    /// Fails if a clone was used while the commit was under way.
    pub(super) fn check_commit_is_whole(&self) -> Result<(), TxnError> {
        if self.was_used_late() {
            let outcome = "the earlier writes have committed without that task, so check the data";
            return Err(TxnError::Unknown(unawaited_work(outcome)));
        }
        Ok(())
    }

    /// Unlike a count, `get_mut` also makes visible what the dropped clones have done.
    fn has_clones(&mut self) -> bool {
        Arc::get_mut(&mut self.0).is_none()
    }

    fn was_used_late(&self) -> bool {
        self.0.was_used_late.load(Ordering::Relaxed)
    }

    /// Reads a key.
    pub async fn get(
        &self,
        tree: &str,
        key: impl AsRef<[u8]>,
    ) -> Result<Option<KeyValue>, TxnError> {
        let key = copy(key);
        let mut stored = None;
        if self.with_writes(tree, |writes| writes.needs_stored(&key))? {
            let mut answer = self.read(request(tree, Keys::Key(key.clone()))).await?;
            stored = answer.entries.pop().map(KeyValue::from);
        }
        self.with_writes(tree, |writes| writes.apply(&key, stored))?
    }

    /// Reads an integer of [`Transaction::add`]. A missing key counts as 0.
    pub async fn get_int(&self, tree: &str, key: impl AsRef<[u8]>) -> Result<i64, TxnError> {
        let key = copy(key);
        let value = self.get(tree, &key).await?.map(|entry| entry.value);
        integer(&key, value.as_deref())
    }

    /// Reads a range into memory. Set options on the result, then await it.
    pub fn scan(&self, tree: &str, range: impl Into<KeyRange>) -> TransactionScan {
        TransactionScan {
            transaction: self.clone(),
            tree: tree.to_owned(),
            range: range.into(),
            limit: usize::MAX,
            reverse: false,
        }
    }

    /// Counts the keys of a range, by reading them. Only an insert or a delete conflicts with that.
    pub async fn count(&self, tree: &str, range: impl Into<KeyRange>) -> Result<u64, TxnError> {
        let mut rest = Some(range.into().0);
        let mut count = 0;
        while let Some(range) = rest {
            let mut request = request(tree, Keys::Range(range));
            request.keys_only = true;
            let page = self.page(tree, request).await?;
            count += page.keys.len() as u64;
            rest = page.rest;
        }
        Ok(count)
    }

    /// As [`crate::Index::query`]. A document that enters, leaves or changes the answer conflicts
    /// with it.
    ///
    /// An index cannot show the attempt's own writes. So after a write to the same tree, the query
    /// fails with the reason `query_after_write`.
    pub async fn query(
        &self,
        tree: &str,
        index: &str,
        query: IndexQuery,
    ) -> Result<Vec<KeyValue>, TxnError> {
        query
            .read_all(|query| self.query_page(tree, index, query))
            .await
    }

    async fn query_page(
        &self,
        tree: &str,
        index: &str,
        query: IndexQuery,
    ) -> Result<IndexPage, TxnError> {
        self.check_unwritten(tree, index)?;
        let keys = Keys::Query(query.message(tree, index));
        let answer = self.read(request(tree, keys)).await?;
        Ok(IndexPage::new(answer.entries, answer.next_page).with_warnings(answer.warnings))
    }

    /// As [`crate::TextIndex::search`]. A write conflicts with it if it changes the matches, their
    /// order or their total. The scores are not checked, because each write to the tree moves them.
    ///
    /// Like [`Transaction::query`], it must come before the attempt's writes to the tree.
    pub async fn search(
        &self,
        tree: &str,
        index: &str,
        query: impl Into<TextQuery>,
    ) -> Result<TextMatches, TxnError> {
        self.check_unwritten(tree, index)?;
        let keys = Keys::Search(query.into().message(tree, index));
        let answer = self.read(request(tree, keys)).await?;
        Ok(answer.found.unwrap_or_default().into())
    }

    fn check_unwritten(&self, tree: &str, index: &str) -> Result<(), TxnError> {
        if self.with_writes(tree, Writes::is_empty)? {
            return Ok(());
        }
        let text = format!(
            "the index {index:?} cannot show what this transaction has written to the tree \
             {tree:?}; query before the first write to that tree"
        );
        let failure = Failure::new("query_after_write", text, Code::FailedPrecondition);
        Err(TxnError::NotCommitted(failure))
    }

    /// As [`Op::put`].
    pub fn put(&self, tree: &str, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        let operation = Op::put(tree, &key, &value);
        self.write(tree, operation, |writes| {
            writes.put(key.as_ref(), value.as_ref())
        });
    }

    /// As [`Op::put_expiring`].
    pub fn put_expiring(
        &self,
        tree: &str,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        ttl: Duration,
    ) {
        let operation = Op::put_expiring(tree, &key, &value, ttl);
        self.write(tree, operation, |writes| {
            writes.put(key.as_ref(), value.as_ref())
        });
    }

    /// As [`Op::put_leased`].
    pub fn put_leased(
        &self,
        tree: &str,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        lease: &Lease,
    ) {
        let operation = Op::put_leased(tree, &key, &value, lease.id());
        self.write(tree, operation, |writes| {
            writes.put(key.as_ref(), value.as_ref())
        });
    }

    /// Deletes a key, if it exists.
    pub fn delete(&self, tree: &str, key: impl AsRef<[u8]>) {
        let delete = v1::Delete {
            tree: tree.to_owned(),
            key: copy(&key),
        };
        let operation = Op(Extension::Discard(delete).into());
        self.write(tree, operation, |writes| writes.delete(key.as_ref()));
    }

    /// Deletes the keys that a range has at the commit.
    pub fn delete_range(&self, tree: &str, range: impl Into<KeyRange>) {
        let range = range.into();
        let delete = v1::DeleteRange {
            tree: tree.to_owned(),
            range: Some(range.0.clone()),
        };
        let operation = Op(Extension::DiscardRange(delete).into());
        self.write(tree, operation, |writes| writes.delete_range(range));
    }

    /// As [`Op::add`]. It conflicts with nothing unless the attempt also reads the key.
    pub fn add(&self, tree: &str, key: impl AsRef<[u8]>, amount: i64) {
        let operation = Op::add(tree, &key, amount);
        self.write(tree, operation, |writes| writes.add(key.as_ref(), amount));
    }

    /// As [`Op::add_expiring`].
    pub fn add_expiring(&self, tree: &str, key: impl AsRef<[u8]>, amount: i64, ttl: Duration) {
        let operation = Op::add_expiring(tree, &key, amount, ttl);
        self.write(tree, operation, |writes| writes.add(key.as_ref(), amount));
    }

    /// As [`Op::add_to_counter`]. It conflicts with nothing.
    pub fn add_to_counter(&self, collection: &str, name: impl Into<String>, amount: i64) {
        self.write_unseen(Op::add_to_counter(collection, name, amount));
    }

    /// As [`Op::append_samples`]. It conflicts with nothing.
    pub fn append_samples(&self, collection: &str, series: impl IntoIterator<Item = Series>) {
        self.write_unseen(Op::append_samples(collection, series));
    }

    fn buffer(&self) -> MutexGuard<'_, Option<Buffer>> {
        let buffer = self.0.buffer.lock().unwrap_or_else(PoisonError::into_inner);
        if buffer.is_none() {
            self.0.was_used_late.store(true, Ordering::Relaxed);
            self.0.patience.renew();
        }
        buffer
    }

    fn write(&self, tree: &str, operation: Op, note: impl FnOnce(&mut Writes)) {
        let mut buffer = self.buffer();
        let buffer = buffer.as_mut().expect(LATE_WRITE);
        buffer.operations.push(operation);
        note(buffer.trees.entry(tree.to_owned()).or_default());
    }

    /// Buffers a write that no read of the attempt can see.
    fn write_unseen(&self, operation: Op) {
        let mut buffer = self.buffer();
        let buffer = buffer.as_mut().expect(LATE_WRITE);
        buffer.operations.push(operation);
    }

    fn with_writes<T>(&self, tree: &str, look: impl FnOnce(&Writes) -> T) -> Result<T, TxnError> {
        let buffer = self.buffer();
        let trees = &buffer.as_ref().ok_or_else(has_ended)?.trees;
        Ok(look(trees.get(tree).unwrap_or(&Writes::default())))
    }

    async fn read(&self, request: SnapshotRequest) -> Result<SnapshotResponse, TxnError> {
        let answer = self.0.snapshot.read(&self.0.client, request).await;
        if self.buffer().is_none() {
            return Err(has_ended());
        }
        answer
    }

    async fn page(&self, tree: &str, request: SnapshotRequest) -> Result<Page, TxnError> {
        let answer = self.read(request).await?;
        let Some(read_check::Keys::Range(covered)) = answer.check.and_then(|check| check.keys)
        else {
            let text = "the node's response does not say which keys it covers";
            return Err(TxnError::NotCommitted(Failure::new(
                "bad_answer",
                text,
                Code::Unknown,
            )));
        };
        let stored = answer.entries.into_iter().map(KeyValue::from);
        let keys = self.with_writes(tree, |writes| writes.merge(&KeyRange(covered), stored))?;
        Ok(Page {
            keys,
            rest: answer.rest,
        })
    }
}

fn unawaited_work(outcome: &str) -> Failure {
    let text = format!(
        "the closure has returned while a task still used its transaction; {outcome}; await each \
         task inside the closure"
    );
    Failure::new("unawaited_work", text, Code::FailedPrecondition)
}

fn request(tree: &str, keys: Keys) -> SnapshotRequest {
    let mut request = SnapshotRequest::default();
    request.tree = tree.to_owned();
    request.keys = Some(keys);
    request
}

/// A read of [`Transaction::scan`]. Await it to get the entries.
#[derive(Debug)]
#[must_use = "it reads nothing unless it is awaited"]
pub struct TransactionScan {
    transaction: Transaction,
    tree: String,
    range: KeyRange,
    limit: usize,
    reverse: bool,
}

impl TransactionScan {
    /// Returns at most this many entries. The rest of the range is not read, and cannot conflict.
    pub fn limit(self, limit: u64) -> TransactionScan {
        TransactionScan {
            limit: usize::try_from(limit).unwrap_or(usize::MAX),
            ..self
        }
    }

    /// Reads in descending order.
    pub fn reverse(self) -> TransactionScan {
        TransactionScan {
            reverse: true,
            ..self
        }
    }

    async fn read(self) -> Result<Vec<KeyValue>, TxnError> {
        let TransactionScan {
            transaction,
            tree,
            range,
            limit,
            reverse,
        } = self;
        let mut entries = Vec::new();
        let mut rest = Some(range.0);
        // It doubles with each page, so that many keys which the attempt has deleted are passed soon.
        let mut least_asked = 1_u32;
        while entries.len() < limit
            && let Some(range) = rest
        {
            let wanted = limit - entries.len();
            let mut request = request(&tree, Keys::Range(range));
            request.limit = u32::try_from(wanted).unwrap_or(u32::MAX).max(least_asked);
            request.reverse = reverse;
            least_asked = least_asked.saturating_mul(2);

            let page = transaction.page(&tree, request).await?;
            let mut keys = Vec::from_iter(page.keys);
            if reverse {
                keys.reverse();
            }
            for (key, stored) in keys.into_iter().take(wanted) {
                entries
                    .extend(transaction.with_writes(&tree, |writes| writes.apply(&key, stored))??);
            }
            rest = page.rest;
        }
        Ok(entries)
    }
}

impl IntoFuture for TransactionScan {
    type Output = Result<Vec<KeyValue>, TxnError>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.read())
    }
}
