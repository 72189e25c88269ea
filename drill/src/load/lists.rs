//! Transactions that append to lists and read them. A list shows the order of all earlier appends,
//! so the reads expose isolation anomalies.
//!
//! The key of an element is the list's number, a slash, and a sequence number that the cluster
//! assigns.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use calamus_client::{Committed, Entry, Txn, range};
use calamus_harness::{Error, Result};
use rand::RngExt;
use rand::rngs::SmallRng;

use super::{CallOutcome, Caller, LoadState};
use crate::history::{
    ClientId, Element, Key, Outcome, Step, TransactionCall, TransactionResult, TxnId,
};
use crate::timeline::CallKind;

/// The tree of the lists.
pub const TREE: &str = "drill-lists";
/// The number of lists in use at a time.
const LISTS: u64 = 6;
/// The approximate length at which the load switches to new lists.
const ELEMENTS: u64 = 60;
const MAX_STEPS: usize = 3;

pub(super) async fn run(
    mut caller: Caller,
    shared: Arc<LoadState>,
    id: ClientId,
    mut rng: SmallRng,
) -> Result<()> {
    while !shared.stopped() {
        let began = tokio::time::Instant::now();
        let steps = draw(&shared, &mut rng);
        call(&mut caller, &shared, id, steps).await?;
        shared.pace(began).await;
    }
    Ok(())
}

/// Draws random steps for the next transaction.
fn draw(shared: &LoadState, rng: &mut SmallRng) -> Vec<Step> {
    let generation = shared.next.load(Ordering::Relaxed) / (LISTS * ELEMENTS);
    let count = rng.random_range(1..=MAX_STEPS);
    let mut steps = Vec::with_capacity(count);
    for _ in 0..count {
        let key = Key(generation * LISTS + rng.random_range(0..LISTS));
        let step = if rng.random_bool(0.5) {
            Step::Append(key, Element(shared.fresh()))
        } else {
            Step::Read(key)
        };
        steps.push(step);
    }
    steps
}

async fn call(
    caller: &mut Caller,
    shared: &LoadState,
    id: ClientId,
    steps: Vec<Step>,
) -> Result<()> {
    let mut txn = Txn::new();
    for step in &steps {
        txn = match *step {
            Step::Append(key, element) => txn.put_next(
                TREE,
                prefix(key),
                Bytes::copy_from_slice(&element.0.to_be_bytes()),
            ),
            Step::Read(key) => txn.scan(TREE, range::prefix(prefix(key)), 0, false),
        };
    }
    let kind = if steps.iter().any(|step| matches!(step, Step::Append(..))) {
        CallKind::Write
    } else {
        CallKind::Read
    };
    let began_us = shared.timeline.now_us();
    let call = TransactionCall {
        steps: steps.clone(),
    };
    let invoked = shared.transactions.invoke(id, call);
    let result = caller.send(shared, txn).await;
    let outcome = shared.record(kind, &result, began_us);
    let mut appends = shared.appends.lock();
    for step in &steps {
        if let Step::Append(_, element) = step {
            appends.insert(element.0, outcome);
        }
    }
    drop(appends);
    invoked.complete(match &result {
        Ok(committed) => Outcome::Ok(found(&steps, committed)?),
        Err(CallOutcome::NotDone) => Outcome::Failed,
        Err(CallOutcome::Unknown | CallOutcome::Done) => Outcome::Unknown,
    });
    Ok(())
}

/// Extracts the lists that the transaction read.
fn found(steps: &[Step], committed: &Committed) -> Result<TransactionResult> {
    let mut lists = Vec::new();
    for (place, step) in steps.iter().enumerate() {
        if matches!(step, Step::Read(_)) {
            let entries = committed
                .entries(place)
                .ok_or_else(|| Error::new("a scan has no scan result"))?;
            let elements = entries.iter().map(|entry| element(entry).map(Element));
            lists.push(elements.collect::<Result<Vec<_>, _>>()?);
        }
    }
    Ok(TransactionResult {
        txn_id: (committed.txn_id > 0).then_some(TxnId(committed.txn_id)),
        lists,
    })
}

/// The key prefix of a list's elements.
fn prefix(list: Key) -> Bytes {
    format!("{:012}/", list.0).into()
}

/// Decodes the element in an entry.
fn element(entry: &Entry) -> Result<u64> {
    let malformed = |_| {
        Error::new(format!(
            "{:?} in {TREE} holds {} bytes, not 8",
            entry.key,
            entry.value.len()
        ))
    };
    let bytes = entry.value.as_ref().try_into().map_err(malformed)?;
    Ok(u64::from_be_bytes(bytes))
}

/// The elements of each list, by list number.
pub(crate) type Lists = std::collections::BTreeMap<u64, Vec<u64>>;

/// Decodes a scan of the whole tree.
pub(crate) fn decode_lists(entries: &[Entry]) -> Result<Lists> {
    let mut lists = Lists::new();
    for entry in entries {
        let number = entry
            .key
            .get(..12)
            .and_then(|name| std::str::from_utf8(name).ok()?.parse().ok());
        let number = number
            .ok_or_else(|| Error::new(format!("{:?} in {TREE} belongs to no list", entry.key)))?;
        lists.entry(number).or_default().push(element(entry)?);
    }
    Ok(lists)
}
