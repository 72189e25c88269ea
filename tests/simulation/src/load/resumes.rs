//! Watches that begin in the middle of a frame.
//!
//! A burst of transactions shares a frame, and each takes the next number. Several watchers then begin
//! after different ones at the same time, so that they also share what their node has encoded.

use bytes::Bytes;
use calamus_client::{Change, Client, Op, Position, Txn, WatchError, WatchFrom};
use calamus_proto::v1::watch_change::Kind;
use calamus_proto::v1::watch_client::WatchClient;
use calamus_proto::v1::watch_request::Start;
use calamus_proto::v1::watch_response::Event;
use calamus_proto::v1::{WatchChange, WatchRequest};
use futures::future::join_all;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;
use tonic::{Response, Status};

use super::nodes::{CALL_LIMIT, Nodes};
use super::{insist, is_ending};
use crate::plan::{one_of, time_between};
use crate::trace::{self, require};

const TREE: &str = "numbered";
const LAST_KEY: &str = "last";
const PREFIX: &str = "n";
const BURST: usize = 6;

/// An acknowledged transaction.
#[derive(Clone, Copy, Debug)]
struct Numbered {
    txn_id: u64,
    number: u64,
}

/// The numbers that a watcher must get after `start`.
struct Expected {
    start: Numbered,
    last_txn_id: u64,
    numbers: std::ops::RangeInclusive<u64>,
}

impl Expected {
    fn after(start: Numbered, newest: u64) -> Expected {
        Expected {
            start,
            last_txn_id: start.txn_id,
            numbers: start.number + 1..=newest.min(start.number + BURST as u64),
        }
    }

    /// `keys` has the key of each change, if that is a put.
    fn check(&mut self, txn_id: u64, keys: &[Option<Bytes>]) {
        let number = self.numbers.next().expect("the watcher still waits");
        let numbered = [PREFIX.as_bytes(), &number.to_be_bytes()].concat();
        let expected = [Some(Bytes::from(numbered)), Some(Bytes::from(LAST_KEY))];
        require!(
            keys == expected && txn_id > self.last_txn_id,
            "a watch after {:?} has shown {keys:?} in txn {txn_id}, and not the number {number}",
            self.start
        );
        self.last_txn_id = txn_id;
        trace::count("transactions for watchers that resumed", 1);
    }
}

pub async fn run(client: Client) {
    let nodes = Nodes::default();
    let create = Txn::new().then(Op::create_tree(TREE));
    insist("creating a tree", || client.txn(create.clone())).await;
    let mut earlier = Vec::new();
    while !is_ending() {
        let burst = join_all((0..BURST).map(|_| write(&client))).await;
        let burst: Vec<Numbered> = burst.into_iter().flatten().collect();
        earlier.extend_from_slice(&burst);
        if let Some(newest) = burst.iter().map(|one| one.number).max() {
            let after = |starts: &[Numbered]| Expected::after(one_of(starts), newest);
            let in_batches = [after(&burst), after(&burst), after(&earlier)];
            let in_batches = in_batches.map(|expected| watch_batches(&client, expected));
            let singly = nodes.call_any(|channel| watch_singly(channel, after(&burst)));
            // Among faults, a watch may get no answer.
            let _ = tokio::join!(timeout(CALL_LIMIT, join_all(in_batches)), singly);
        }
        sleep(time_between(500.0, 2000.0)).await;
    }
}

async fn write(client: &Client) -> Option<Numbered> {
    let txn = Txn::new()
        .then(Op::put_next(TREE, PREFIX, ""))
        .then(Op::put("unwatched", LAST_KEY, ""))
        .then(Op::put(TREE, LAST_KEY, ""));
    let committed = client.txn(txn).await.ok()?;
    let (_, number) = committed.numbered(0).expect("it has that result");
    let txn_id = committed.txn_id;
    Some(Numbered { txn_id, number })
}

async fn watch_batches(client: &Client, mut expected: Expected) {
    let start = expected.start.txn_id;
    let from = WatchFrom::After(Position::after_txn(start));
    let mut watch = client.tree(TREE).watch(.., from);
    let key_of = |change| match change {
        Change::Put { key, .. } => Some(key),
        _ => None,
    };
    while !expected.numbers.is_empty() {
        match watch.next().await {
            Ok(txn) => {
                let keys = txn.changes().map(|(_, change)| key_of(change));
                expected.check(txn.txn_id, &Vec::from_iter(keys));
            }
            Err(WatchError::NotHeld { .. } | WatchError::Unavailable(_)) => return,
            Err(other) => trace::fail(format!("a watch after txn {start} has ended: {other}")),
        }
    }
}

/// Uses the call of older clients, which has a message for each transaction.
async fn watch_singly(channel: Channel, mut expected: Expected) -> Result<Response<()>, Status> {
    let position = Position::after_txn(expected.start.txn_id);
    let request = WatchRequest {
        tree: TREE.to_owned(),
        start: Some(Start::After(position.into())),
        ..WatchRequest::default()
    };
    let mut responses = WatchClient::new(channel).watch(request).await?.into_inner();
    let key_of = |change: WatchChange| match change.kind {
        Some(Kind::Put(put)) => Some(put.key),
        _ => None,
    };
    while !expected.numbers.is_empty()
        && let Some(response) = responses.message().await?
    {
        if let Some(Event::Transaction(txn)) = response.event {
            expected.check(
                txn.txn_id,
                &Vec::from_iter(txn.changes.into_iter().map(key_of)),
            );
        }
    }
    Ok(Response::new(()))
}
