//! Writes and deletes large values in bursts. That fills the journal, makes the data file grow and
//! shrink, and keeps several batches in flight.

use std::time::Duration;

use bytes::Bytes;
use calamus_client::{Client, ReadError, Transaction, Tree, TxnError};
use futures::future::join_all;
use tokio::time::sleep;

use super::{insist, is_ending};
use crate::cluster::cluster;
use crate::plan::time_between;
use crate::trace::{self, require};

const TREE: &str = "churn";
const KEYS: u8 = 24;

/// A put or a delete that was not refused.
struct Write {
    key: u8,
    value: Option<Bytes>,
    /// The number of its burst, if it was acknowledged. Otherwise it may commit at any time.
    acknowledged_in: Option<u32>,
}

/// Only writes, for a run that may lose acknowledged writes.
pub async fn churn(client: Client) {
    write_until_the_end(&client.tree(TREE)).await;
}

/// In the end, each key must have the value of a write that can be its last.
pub async fn run(client: Client) {
    let tree = client.tree(TREE);
    let writes = write_until_the_end(&tree).await;
    let mut puts = writes.iter().filter(|write| write.value.is_some());
    let has_put = puts.any(|put| put.acknowledged_in.is_some());
    for key in 0..KEYS {
        let found = insist("reading a large value", || read(&tree, key, has_put)).await;
        let of_key = || writes.iter().filter(|write| write.key == key);
        let last_burst = of_key().filter_map(|write| write.acknowledged_in).max();
        let mut last = of_key().filter(|write| [None, last_burst].contains(&write.acknowledged_in));
        let is_unwritten = found.is_none() && last_burst.is_none();
        require!(
            is_unwritten || last.any(|write| write.value == found),
            "the key {key} of {TREE} has {:?} bytes, which are not those of its last write",
            found.map(|value| value.len())
        );
    }
}

/// Reads some values twice from one snapshot, with a pause in which the writers may need its memory.
/// The second read must give the same values, or fail.
pub async fn read_slowly(client: Client) {
    while !is_ending() {
        let read_twice = |transaction: Transaction| async move {
            let first = rand::random_range(0..KEYS);
            let scan = || transaction.scan(TREE, [first]..[first + 3]);
            let before = scan().await?;
            if !is_ending() {
                sleep(time_between(500.0, 4000.0)).await;
            }
            let after = scan().await;
            let after = after.inspect_err(|_| trace::count("slow snapshots that ended", 1))?;
            require!(
                before == after,
                "the values of {TREE} have changed within a snapshot"
            );
            trace::count("slow snapshots that lasted", 1);
            Ok::<(), TxnError>(())
        };
        // Among faults, it may fail.
        let _ = client.run(read_twice).await;
        sleep(time_between(200.0, 2000.0)).await;
    }
}

async fn read(tree: &Tree, key: u8, has_put: bool) -> Result<Option<Bytes>, ReadError> {
    match tree.get([key]).await {
        Ok(entry) => Ok(entry.map(|entry| entry.value)),
        // The faults may have let no put through.
        Err(ReadError(failure)) if failure.reason == "no_such_tree" => {
            require!(
                !has_put,
                "the tree {TREE} is missing after an acknowledged put"
            );
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

async fn write_until_the_end(tree: &Tree) -> Vec<Write> {
    let mut writes = Vec::new();
    let mut burst = 0;
    while !is_ending() {
        burst += 1;
        let calls =
            (0..rand::random_range(1..6)).map(|_| write(tree, burst, time_between(0.1, 30.0)));
        writes.extend(join_all(calls).await.into_iter().flatten());
        sleep(time_between(200.0, 1000.0)).await;
    }
    writes
}

async fn write(tree: &Tree, burst: u32, delay: Duration) -> Option<Write> {
    sleep(delay).await;
    let key = rand::random_range(0..KEYS);
    let (outcome, value) = if rand::random_bool(0.25) {
        (tree.delete([key]).await.map(drop), None)
    } else {
        let mut value = vec![0_u8; rand::random_range(0..cluster().plan.value_bytes)];
        rand::fill(value.as_mut_slice());
        (tree.put([key], &value).await.map(drop), Some(value.into()))
    };
    let acknowledged_in = match outcome {
        Ok(()) => Some(burst),
        Err(TxnError::Unknown(_)) => None,
        Err(TxnError::NotCommitted(_)) => return None,
    };
    Some(Write {
        key,
        value,
        acknowledged_in,
    })
}
