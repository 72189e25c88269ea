//! The client of one database. It stays with that database when another one gets its name.
//!
//! Each call reads one list, and most append to it first. An element names its database, so every
//! answer shows at once whether a write is lost, or has gone to another database. A call that
//! appends nothing is a transaction, or a linearizable read.

use std::cell::{Cell, RefCell};
use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use calamus_client::{Client, Credentials, Op, Options, ReadError, ReadFrom, Txn, TxnError};
use calamus_drill::checker;
use calamus_drill::history::{
    ClientId, Clock, Element, Key, Outcome, Recorder, Step, TransactionCall, TransactionResult,
    TxnId,
};
use calamus_proto::v1::DatabaseInfo;
use futures::TryStreamExt;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::lease::Lease;
use super::lifetime::LastingKey;
use super::{PATIENCE, fail, insist};
use crate::cluster::named::{catalog, label};
use crate::cluster::{Member, cluster, wait_until};
use crate::plan::{one_of, time_between};
use crate::trace::{self, require};

const TREE: &str = "list";
const LIST: Key = Key(0);
const DEADLINE: Duration = Duration::from_millis(1500);

pub struct Tenant {
    pub id: String,
    /// Set from the confirmation of a drop until the operator asks to undo it.
    pub is_dropped: Cell<bool>,
    pub name: String,
    pub cluster_id: String,
    pub client: Client,
    /// Only some tenants have one, because it keeps their database open.
    lease: Option<Lease>,
    /// A database with one closes only while `default` has a quorum.
    lasting_key: Option<LastingKey>,
    calls: Cell<u32>,
    acknowledged: RefCell<Vec<Element>>,
    history: Recorder<TransactionCall>,
}

impl fmt::Display for Tenant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&label(&self.name, &self.id))
    }
}

/// What a call has returned.
struct Answer {
    /// 0 if it has written nothing.
    txn_id: u64,
    values: Vec<Bytes>,
}

/// Connects once. The manual promises the right database to a new client that reaches a node with
/// the current catalog. `misled` checks the new clients of the other nodes.
async fn connect(name: &str, cluster_id: &str) -> Client {
    let addresses = current_nodes().await;
    let options = Options {
        deadline: DEADLINE,
        connect_timeout: Duration::from_millis(300),
        read_from: one_of(&[ReadFrom::Leader, ReadFrom::Spread]),
        ..Options::default()
    };
    let credentials = Credentials::default().for_database(name);
    let attempt =
        async || Client::connect_as(addresses.clone(), options.clone(), credentials.clone()).await;
    let client = insist(&format!("connect to {name}"), PATIENCE, attempt).await;
    let reached = client.topology().cluster_id;
    if reached != cluster_id {
        fail(format!(
            "a new client of {name} has reached the cluster {reached}, and not {cluster_id}"
        ));
    }
    // A stream would keep the database open after the last call.
    client.without_streams()
}

/// The addresses of the nodes that have applied the catalog as it is now, once they are a majority.
async fn current_nodes() -> Vec<String> {
    let version = catalog().version();
    let is_current = |member: &&Member| {
        let view = &member.state().view;
        view.as_ref()
            .is_some_and(|view| view.status.applied_txn >= version)
    };
    let current = || cluster().members().into_iter().filter(is_current);
    let is_majority = || 2 * current().count() > cluster().members().len();
    wait_until("most nodes have the catalog", PATIENCE, is_majority).await;
    current().map(Member::address).collect()
}

/// A pause that ends just before the copies close, or while they do, or just after.
fn pause_until_closing() -> Duration {
    let closes_after = cluster().plan.limits.closes_after();
    if rand::random_bool(0.3) {
        closes_after - time_between(1.0, 100.0)
    } else {
        closes_after + time_between(1.0, 600.0)
    }
}

impl Tenant {
    pub async fn of(database: DatabaseInfo) -> Tenant {
        Tenant {
            client: connect(&database.name, &database.cluster_id).await,
            id: database.id,
            is_dropped: Cell::new(false),
            name: database.name,
            cluster_id: database.cluster_id,
            lease: rand::random_bool(0.3).then(Lease::default),
            lasting_key: rand::random_bool(0.4).then(LastingKey::default),
            calls: Cell::new(0),
            acknowledged: RefCell::default(),
            history: Recorder::new(Clock::new()),
        }
    }

    pub async fn rename(&mut self, name: &str) {
        self.client = connect(name, &self.cluster_id).await;
        self.name = name.to_owned();
    }

    /// Makes two calls at about the same time, which may fail.
    pub async fn burst(&self) {
        let call = async |appends| {
            sleep(time_between(0.1, 20.0)).await;
            let _ = Box::pin(self.call(appends)).await;
        };
        tokio::join!(call(true), call(rand::random()));
    }

    /// Makes a call that may fail, if the tenant has a key that outlives the run.
    pub async fn check_lifetime(&self) {
        if let Some(key) = &self.lasting_key {
            Box::pin(key.keep(&self.client)).await;
        }
    }

    /// Writes until one write is acknowledged.
    pub async fn commit_within(&self, limit: Duration) {
        let write = async || self.call(true).await;
        insist(&format!("write to {self}"), limit, write).await;
    }

    /// Lets the lease end. Sometimes it also lets the database become idle, and calls it at about
    /// the moment when it closes.
    pub async fn come_to_rest(&self) {
        if let Some(lease) = &self.lease {
            lease.let_end(&self.client).await;
        }
        self.commit_within(PATIENCE).await;
        if rand::random_ratio(2, 3) {
            return;
        }
        sleep(pause_until_closing()).await;
        self.burst().await;
        self.commit_within(PATIENCE).await;
    }

    /// Makes calls, with short and long pauses, until `work` is done.
    pub async fn call_during<T>(&self, work: impl Future<Output = T>) -> T {
        let done = Notify::new();
        let working = async {
            let result = work.await;
            done.notify_one();
            result
        };
        let calling = async {
            loop {
                self.burst().await;
                if let Some(lease) = &self.lease {
                    Box::pin(lease.keep(&self.client)).await;
                }
                if rand::random_bool(0.4) {
                    self.check_lifetime().await;
                }
                let pause = if rand::random_bool(0.1) {
                    pause_until_closing()
                } else {
                    time_between(20.0, 600.0)
                };
                if timeout(pause, done.notified()).await.is_ok() {
                    return;
                }
            }
        };
        tokio::join!(working, calling).0
    }

    /// Makes one call, records it, and checks its answer.
    pub async fn call(&self, appends: bool) -> Result<(), TxnError> {
        let number = self.calls.get() + 1;
        self.calls.set(number);
        let element = appends.then_some(Element(number.into()));
        let (txn, call) = self.transaction(element);
        let what = format!("{self}: {call}");
        let expected = self.acknowledged.borrow().clone();
        let was_dropped = self.is_dropped.get();
        trace::count("calls to a dropped database", was_dropped.into());

        let pending = self.history.invoke(ClientId(number), call);
        let outcome = if appends || rand::random_bool(0.3) {
            self.commit(txn).await
        } else {
            let read = Box::pin(self.read()).await;
            read.map_err(|error| TxnError::NotCommitted(error.0))
        };
        let answer = match outcome {
            Ok(answer) => answer,
            Err(error) => {
                trace::note(format_args!("CALL {what}: {error}"));
                pending.complete(match error {
                    TxnError::NotCommitted(_) => Outcome::Failed,
                    TxnError::Unknown(_) => Outcome::Unknown,
                });
                return Err(error);
            }
        };
        trace::note(format_args!("CALL {what}: txn {}", answer.txn_id));

        if was_dropped && self.is_dropped.get() {
            fail(format!(
                "{what}: it began after the drop, and has succeeded"
            ));
        }
        let list = self.list_in(&answer);
        if let Some(lost) = expected.iter().find(|element| !list.contains(element)) {
            fail(format!(
                "{what}: the acknowledged {lost:?} is not in {list:?}"
            ));
        }
        self.acknowledged.borrow_mut().extend(element);
        pending.complete(Outcome::Ok(TransactionResult {
            txn_id: (answer.txn_id > 0).then_some(TxnId(answer.txn_id)),
            lists: vec![list],
        }));
        Ok(())
    }

    /// A transaction that ends with a scan of the list, and its form in the history.
    fn transaction(&self, appended: Option<Element>) -> (Txn, TransactionCall) {
        let mut txn = Txn::new();
        let mut steps = Vec::new();
        if let Some(element) = appended {
            // The padding fills the journal, so that some new copies need a seeding.
            let mut padding = vec![0_u8; rand::random_range(0..cluster().plan.value_bytes)];
            rand::fill(padding.as_mut_slice());
            txn = txn.then(Op::put("padding", "key", padding));
            txn = txn.then(Op::put_next(
                TREE,
                "at/",
                format!("{} {}", self.id, element.0),
            ));
            steps.push(Step::Append(LIST, element));
        }
        txn = txn.then(Op::scan(TREE, .., None, false));
        steps.push(Step::Read(LIST));
        (txn, TransactionCall { steps })
    }

    async fn commit(&self, txn: Txn) -> Result<Answer, TxnError> {
        let committed = self.client.txn(txn).await?;
        let entries = committed.entries(committed.results.len() - 1);
        let entries = entries.expect("the last operation is a scan");
        Ok(Answer {
            txn_id: committed.txn_id,
            values: entries.iter().map(|entry| entry.value.clone()).collect(),
        })
    }

    async fn read(&self) -> Result<Answer, ReadError> {
        let entries = self.client.tree(TREE).scan(..).await?;
        let values = entries.map_ok(|entry| entry.value).try_collect().await?;
        trace::count("linearizable reads of named databases", 1);
        Ok(Answer { txn_id: 0, values })
    }

    fn list_in(&self, answer: &Answer) -> Vec<Element> {
        let mut list = Vec::new();
        for value in &answer.values {
            let value = String::from_utf8_lossy(value);
            let (id, number) = value.split_once(' ').expect("a tenant has written it");
            if id != self.id {
                fail(format!(
                    "the client of {self} has read write {number} of the database {id}"
                ));
            }
            list.push(Element(number.parse().expect("a tenant has written it")));
        }
        list
    }

    /// The calls must be strictly serializable, and no refused one may have had an effect.
    pub fn check_history(&self) {
        let conclusion = checker::transactions(&self.history.history());
        require!(conclusion.is_ok(), "the history of {self}: {conclusion}");
        trace::count("calls in checked histories", self.calls.get().into());
        let writes = self.acknowledged.borrow().len();
        trace::count("acknowledged writes to named databases", writes as u64);
    }
}
