//! Watches deliver each committed change once and in order, across failovers, seeding and a crash
//! of all nodes.
//!
//! The changes are replayed into a map, which must match the acknowledged writes and a scan,
//! including versions. Counters must rise by exactly 1 per change, which detects gaps and
//! duplicates.

use std::collections::BTreeMap;

use bytes::Bytes;
use calamus_client::proto::Entry;
use calamus_client::proto::watch_change::Kind;
use calamus_client::{
    Client, Options, Position, ReadFrom, ScanOptions, Watch, WatchError, WatchEvent, WatchFrom,
    WatchOptions,
};
use calamus_tests::acknowledged::{COUNTERS, DOCUMENTS, Ledger, Load, values};
use calamus_tests::cluster::Cluster;
use calamus_tests::wait::{LIMIT, share, until};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::{CLIENTS, LOAD_LIMIT, setup};

/// How many documents are acknowledged between two faults.
const BETWEEN: u64 = 60;

/// The number of failovers: `CALAMUS_WATCH_FAILOVERS` if set, otherwise 4, or 20 in the long run.
fn failovers() -> usize {
    match std::env::var("CALAMUS_WATCH_FAILOVERS") {
        Ok(text) => text
            .parse()
            .unwrap_or_else(|_| panic!("CALAMUS_WATCH_FAILOVERS is {text:?}, and no number")),
        Err(_) => share(4, 20),
    }
}

/// The state rebuilt from a watch's changes.
#[derive(Default)]
struct WatchedState {
    trees: BTreeMap<String, BTreeMap<Bytes, Entry>>,
    last_txn: u64,
    changes: u64,
}

impl WatchedState {
    fn take(&mut self, txn: calamus_client::WatchedTxn) {
        assert!(
            txn.txn_id > self.last_txn,
            "txn {} arrived after txn {}",
            txn.txn_id,
            self.last_txn
        );
        self.last_txn = txn.txn_id;
        for (name, change) in txn.changes {
            self.changes += 1;
            match change.kind {
                Some(Kind::TreeCreated(_)) => {
                    assert!(
                        self.trees.insert(name.clone(), BTreeMap::new()).is_none(),
                        "{name} is made a second time"
                    );
                }
                Some(Kind::Put(put)) => {
                    let tree = self
                        .trees
                        .get_mut(&name)
                        .unwrap_or_else(|| panic!("{name} was never made"));
                    let entry = Entry {
                        key: put.key.clone(),
                        value: put.value,
                        version: txn.txn_id,
                    };
                    let before = tree.insert(put.key, entry.clone());
                    if name == COUNTERS {
                        let count = |entry: &Entry| {
                            i64::from_le_bytes(entry.value[..].try_into().expect("8 bytes"))
                        };
                        assert_eq!(
                            count(&entry),
                            before.as_ref().map_or(0, count) + 1,
                            "a step of {:?}",
                            entry.key
                        );
                    }
                }
                other => panic!("the load does no {other:?}"),
            }
        }
    }

    fn entries(&self, tree: &str) -> Vec<Entry> {
        self.trees
            .get(tree)
            .map(|entries| entries.values().cloned().collect())
            .unwrap_or_default()
    }
}

/// A watch of all trees, in a task of its own.
struct Watching {
    until: watch::Sender<Option<u64>>,
    task: JoinHandle<(WatchedState, Watch)>,
}

impl Watching {
    /// Starts a watch with a new client, as a new process would.
    async fn begin(
        cluster: &Cluster,
        read_from: ReadFrom,
        from: WatchFrom,
        mut state: WatchedState,
    ) -> Self {
        let options = Options {
            deadline: LOAD_LIMIT,
            read_from,
            ..Options::default()
        };
        let client = Client::connect(cluster.addresses(), options)
            .await
            .expect("a node answers");
        let mut watch = client.watch(
            "",
            WatchOptions {
                from,
                ..WatchOptions::default()
            },
        );
        let (until, mut ends) = watch::channel(None);
        let run = async move {
            loop {
                let reached = watch.position().map_or(0, |position| position.txn_id);
                if ends.borrow_and_update().is_some_and(|end| reached >= end) {
                    return (state, watch);
                }
                tokio::select! {
                    event = watch.next_event() => {
                        if let WatchEvent::Txn(txn) = event.unwrap_or_else(|error| panic!("{error}")) {
                            state.take(txn);
                        }
                    }
                    _ = ends.changed() => {}
                }
            }
        };
        Self {
            until,
            task: tokio::spawn(run),
        }
    }

    /// Stops the watch once it reaches `txn_id`. Returns the replayed state and the serialized
    /// position.
    async fn end(self, txn_id: u64) -> (WatchedState, String) {
        self.until.send_replace(Some(txn_id));
        let ended = tokio::time::timeout(LOAD_LIMIT, self.task)
            .await
            .expect("the watch catches up in time");
        let (state, watch) = ended.expect("the watch task does not panic");
        (state, watch.position().expect("it has begun").to_string())
    }
}

/// The id of the last committed transaction.
async fn committed(client: &Client) -> u64 {
    client
        .scan(COUNTERS, ScanOptions::default())
        .await
        .expect("a node answers")
        .read_point()
        .txn_id
}

fn assert_matches_ledger(state: &WatchedState, ledger: &Ledger, what: &str) {
    for tree in ledger.trees() {
        ledger.compare(what, tree, &state.entries(tree));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn changes_arrive_once_and_in_order_across_failovers_seeding_and_crashes() {
    // Retain enough journal for the watches, but little enough that an empty node needs seeding.
    let mut cluster = Cluster::start(setup().flag("--retention-mib", 16)).await;
    let client = cluster.client().await;
    let spread = Watching::begin(
        &cluster,
        ReadFrom::Spread,
        WatchFrom::Oldest,
        WatchedState::default(),
    )
    .await;
    let of_leader = Watching::begin(
        &cluster,
        ReadFrom::Leader,
        WatchFrom::Oldest,
        WatchedState::default(),
    )
    .await;
    let mut load = Load::begin(&cluster.addresses(), CLIENTS, values("value", 30_000)).await;
    load.reach(BETWEEN, LOAD_LIMIT).await;
    for _ in 0..failovers() {
        let leader = cluster.leader().await;
        cluster.kill(leader);
        cluster.leader_other_than(leader).await;
        load.progress(BETWEEN, LOAD_LIMIT).await;
        cluster.restart(leader);
        cluster.ready(leader).await;
    }
    // Reseed a follower, which may be serving a watch.
    let follower = cluster.follower().await;
    cluster.wipe(follower);
    let host = cluster.leader_other_than(follower).await;
    until(
        "the journal's beginning is purged",
        LOAD_LIMIT,
        async || {
            load.progress(BETWEEN, LOAD_LIMIT).await;
            cluster.status(host).await?.purged
        },
    )
    .await;
    cluster.rejoin(follower, host);
    cluster.ready(follower).await;
    cluster.voters().await;
    assert!(
        cluster.status_now(follower).await.generation > 1,
        "the node was not seeded"
    );
    load.progress(BETWEEN, LOAD_LIMIT).await;

    // Restart all nodes and the client, so that the next changes are read from disk.
    let half = committed(&client).await;
    let (state, position) = spread.end(half).await;
    load.progress(BETWEEN, LOAD_LIMIT).await;
    cluster.kill_all().await;
    cluster.restart_all();
    let from = WatchFrom::After(position.parse::<Position>().expect("a valid position"));
    let spread = Watching::begin(&cluster, ReadFrom::Spread, from, state).await;
    load.progress(BETWEEN, LOAD_LIMIT).await;
    let ledger = load.stop(LOAD_LIMIT).await;

    let end = committed(&client).await;
    let ((spread, _), (of_leader, _)) = tokio::join!(spread.end(end), of_leader.end(end));
    assert!(
        spread.changes == of_leader.changes && spread.trees == of_leader.trees,
        "the two watches differ"
    );
    assert_matches_ledger(&spread, &ledger, "the watch");
    for tree in [DOCUMENTS, COUNTERS] {
        // The load and the watches need only a quorum, so this node may still be starting.
        let scan = async || cluster.scan_from(host, tree).await.ok();
        let scanned = until("the node answers", LIMIT, scan).await;
        assert!(
            scanned == spread.entries(tree),
            "{tree}: the watch differs from the scan"
        );
    }
    assert!(
        spread.changes > BETWEEN * failovers() as u64,
        "{} changes show nothing",
        spread.changes
    );
    eprintln!(
        "{} failovers: {} changes up to txn {}, identical in both watches",
        failovers(),
        spread.changes,
        spread.last_txn
    );
    cluster.close(&ledger).await;
}

/// The journal is recycled in segments of 64 MiB: some hundred values.
const VALUE_BYTES: usize = 200_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_stalled_watch_pins_no_journal_and_reports_the_oldest_retained_position() {
    let setup = setup().flag("--retention-mib", 1);
    let cluster = Cluster::start(setup).await;
    let mut load = Load::begin(&cluster.addresses(), 4, values("value", VALUE_BYTES)).await;
    load.reach(10, LOAD_LIMIT).await;
    let client = cluster.client().await;
    let mut slow = client.watch(
        "",
        WatchOptions {
            from: WatchFrom::Oldest,
            ..WatchOptions::default()
        },
    );
    slow.next().await.expect("the first one is held");
    // The watch now stalls, and receives only as much as its flow control windows buffer.
    load.progress(250, LOAD_LIMIT).await;
    let marker = until("a marker is written", LOAD_LIMIT, async || {
        client.put("marker", "k", "v").await.ok()
    })
    .await;
    let from = WatchFrom::After(Position::after_txn(marker.txn_id));
    let beyond_the_watch = WatchOptions {
        from,
        ..WatchOptions::default()
    };
    until("no node holds the marker", LOAD_LIMIT, async || {
        load.progress(40, LOAD_LIMIT).await;
        let held = client.watch("", beyond_the_watch.clone()).next().await;
        matches!(held, Err(WatchError::NotHeld { .. })).then_some(())
    })
    .await;
    let ledger = load.stop(LOAD_LIMIT).await;
    let error = loop {
        if let Err(error) = slow.next_event().await {
            break error;
        }
    };
    match error {
        WatchError::NotHeld {
            position,
            oldest,
            asked,
            ..
        } => {
            assert!(
                position.txn_id < oldest.txn_id,
                "{position} is before {oldest}"
            );
            assert_eq!(
                asked.len(),
                cluster.len(),
                "every node was asked: {asked:?}"
            );
            assert_is_retained(&client, Position::clone(&oldest)).await;
        }
        other => panic!("{other}"),
    }
    cluster.close(&ledger).await;
}

/// Asserts that a watch can begin at the position that an error has named as the oldest.
async fn assert_is_retained(client: &Client, mut oldest: Position) {
    loop {
        let rest = WatchOptions {
            from: WatchFrom::After(Position::clone(&oldest)),
            ..WatchOptions::default()
        };
        match client.watch("", rest).next().await {
            Ok(txn) => return assert!(txn.txn_id > oldest.txn_id),
            // The last checkpoint of a load can purge after the load has stopped.
            Err(WatchError::NotHeld { oldest: later, .. }) if later.txn_id > oldest.txn_id => {
                oldest = Position::clone(&later);
            }
            Err(error) => panic!("the oldest position, {oldest}, must be retained: {error}"),
        }
    }
}
