//! A client gives keys a lifetime, overwrites some of them, and looks for all shortly before one is
//! due. A lifetime counts from the moment at which its write was sent.
//!
//! No write is marked as idempotent, because a late copy would undo the overwrite.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use calamus_client::{Client, Op, ReadError, Txn};
use futures::TryStreamExt;
use tokio::time::{Instant, sleep, sleep_until};

use super::{PATIENCE, is_ending};
use crate::plan::time_between;
use crate::trace::{self, require};

const TREE: &str = "expiring";
/// The prefix of the keys that must be gone at the end, whatever the outcomes of their writes were.
const GOES: &str = "goes/";
/// Longer than any run, but shorter than the large jumps of the wall clocks.
const BEYOND_THE_RUN: Duration = Duration::from_secs(600);
const PAUSE: Duration = Duration::from_millis(250);

/// The time until which each key must exist.
type Promises = BTreeMap<String, Instant>;

pub async fn run(client: Client) {
    let mut promises = Promises::new();
    let mut round = 0;
    // If the faults have let no write through, the healthy cluster must take one.
    while !is_ending() || promises.is_empty() {
        round += 1;
        write_and_wait(&client, round, &mut promises).await;
        check(&client, &promises).await;
    }

    let deadline = Instant::now() + PATIENCE;
    while check(&client, &promises).await != Some(0) {
        require!(
            Instant::now() < deadline,
            "a key has not expired after {PATIENCE:?} in a healthy cluster"
        );
        sleep(PAUSE).await;
    }
    let expired = promises.keys().filter(|key| key.starts_with(GOES));
    trace::count("keys that expired", expired.count() as u64);
}

/// Writes the keys of one round, and waits until the first of them are nearly due.
async fn write_and_wait(client: &Client, round: u32, promises: &mut Promises) {
    let plain = format!("{GOES}{round}/plain");
    let counter = format!("{GOES}{round}/counter");
    let extended = format!("{GOES}{round}/extended");
    let overwritten = format!("stays/{round}/overwritten");
    let lasting = format!("stays/{round}/lasting");
    let ttl = Duration::from_millis(rand::random_range(800..2000));

    let create = Txn::new()
        .then(Op::put_expiring(TREE, &plain, "", ttl))
        .then(Op::add_expiring(TREE, &counter, 1, ttl))
        .then(Op::add(TREE, &counter, 1))
        .then(Op::put_expiring(TREE, &extended, "", ttl / 2))
        .then(Op::put_expiring(TREE, &overwritten, "", ttl / 2))
        .then(Op::put_expiring(TREE, &lasting, "", BEYOND_THE_RUN));
    let created_at = Instant::now();
    if client.txn(create).await.is_err() {
        return sleep(PAUSE).await;
    }
    promises.insert(plain, created_at + ttl);
    promises.insert(counter, created_at + ttl);
    promises.insert(lasting, created_at + BEYOND_THE_RUN);

    // The overwrite sometimes races with the deletion.
    sleep_until(created_at + ttl.mul_f32(rand::random_range(0.1..0.7))).await;
    let overwrite = Txn::new()
        .then(Op::put_expiring(TREE, &extended, "", ttl))
        .then(Op::put(TREE, &overwritten, ""));
    let overwritten_at = Instant::now();
    if client.txn(overwrite).await.is_ok() {
        promises.insert(extended, overwritten_at + ttl);
        promises.insert(overwritten, overwritten_at + BEYOND_THE_RUN);
    }
    sleep_until(created_at + ttl - time_between(5.0, 100.0)).await;
}

/// Checks that no key has gone early. Returns how many must still go, or `None` if the read fails.
async fn check(client: &Client, promises: &Promises) -> Option<usize> {
    let keys = match read_keys(client).await {
        Ok(keys) => keys,
        Err(ReadError(failure)) if failure.reason == "no_such_tree" => BTreeSet::new(),
        Err(_) => return None,
    };
    let answered_at = Instant::now();
    for (key, promised_until) in promises {
        let early = promised_until.saturating_duration_since(answered_at);
        require!(
            early.is_zero() || keys.contains(key.as_bytes()),
            "the key {key} has expired {early:?} early"
        );
    }
    let going = keys.iter().filter(|key| key.starts_with(GOES.as_bytes()));
    Some(going.count())
}

async fn read_keys(client: &Client) -> Result<BTreeSet<Bytes>, ReadError> {
    let entries = client.tree(TREE).scan(..).keys_only().await?;
    entries.map_ok(|entry| entry.key).try_collect().await
}
