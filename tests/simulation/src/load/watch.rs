//! One client counts upwards, and a watcher must see every number.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use calamus_client::{Change, Client, Guard, Op, Position, Tree, Txn, WatchError, WatchFrom};
use tokio::time::sleep;

use super::{PATIENCE, is_ending};
use crate::cluster::wait_until;
use crate::plan::time_between;
use crate::trace::{self, require};

const TREE: &str = "counter";
const KEY: &str = "count";

fn number(value: &[u8]) -> u64 {
    u64::from_be_bytes(value.try_into().expect("only numbers are written"))
}

pub async fn run(client: Client) {
    let seen = AtomicU64::new(0);
    let count_and_compare = async {
        let last = count(&client).await;
        let has_seen_all = || seen.load(Ordering::Relaxed) == last;
        wait_until(
            "the watcher has seen the last change",
            PATIENCE,
            has_seen_all,
        )
        .await;
    };
    tokio::select! {
        () = count_and_compare => {}
        () = watch(client.tree(TREE), &seen) => {}
    }
}

/// Raises the counter by one at a time. Returns its last value.
async fn count(client: &Client) -> u64 {
    let mut current: u64 = 0;
    loop {
        let next = current + 1;
        let is_current = match current {
            0 => Guard::missing(TREE, KEY),
            _ => Guard::value(TREE, KEY, current.to_be_bytes()),
        };
        let raise = Txn::new()
            .when(is_current)
            .then(Op::put(TREE, KEY, next.to_be_bytes()))
            .or_else(Op::get(TREE, KEY))
            .idempotent();
        if let Ok(committed) = client.txn(raise).await {
            // If the guard fails, an earlier attempt must have succeeded.
            let found = committed.value(0).map(|value| number(value));
            require!(
                committed.guards_held || found == Some(next),
                "the counter was acknowledged as {current}, and is now {found:?}"
            );
            current = next;
            if is_ending() {
                return current;
            }
        }
        sleep(time_between(50.0, 500.0)).await;
    }
}

/// Follows the counter for ever, as a mirror does: from a read, and from a new read if the journal
/// is purged.
async fn watch(tree: Tree, seen: &AtomicU64) {
    let mut position = read(&tree, seen).await;
    loop {
        let mut watch = tree.watch(.., WatchFrom::After(position.clone()));
        let error = loop {
            match watch.next().await {
                Ok(txn) => txn.changes().for_each(|(_, change)| check(&change, seen)),
                Err(error) => break error,
            }
        };
        match error {
            WatchError::NotHeld {
                position: wanted,
                oldest,
                ..
            } => {
                require!(
                    wanted.txn_id < oldest.txn_id,
                    "a watch from {wanted:?} was refused by a node that can begin at {oldest:?}"
                );
                trace::count("watches that began again from a read", 1);
                position = read(&tree, seen).await;
            }
            WatchError::Unavailable(_) => position = watch.position().cloned().unwrap_or(position),
            other => trace::fail(format!("a watch has ended: {other}")),
        }
        sleep(Duration::from_millis(50)).await;
    }
}

async fn read(tree: &Tree, seen: &AtomicU64) -> Position {
    loop {
        if let Ok((entry, info)) = tree.get_with_info(KEY).await {
            let value = entry.map_or(0, |entry| number(&entry.value));
            let before = seen.swap(value, Ordering::Relaxed);
            require!(
                value >= before,
                "a watch has shown {before}, and a later read {value}"
            );
            return info.position;
        }
        sleep(Duration::from_millis(100)).await;
    }
}

fn check(change: &Change, seen: &AtomicU64) {
    let Change::Put { value, .. } = change else {
        let is_first = seen.load(Ordering::Relaxed) == 0;
        require!(
            is_first && matches!(change, Change::TreeCreated),
            "a watch has shown {change:?}, which no client has done"
        );
        return;
    };
    let value = number(value);
    let before = seen.swap(value, Ordering::Relaxed);
    require!(
        value == before + 1,
        "a watch has shown {value} after {before}"
    );
    trace::count("watched changes", 1);
}
