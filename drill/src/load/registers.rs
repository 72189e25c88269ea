//! Writes, reads and compare-and-set on single keys.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use calamus_client::Txn;
use calamus_harness::{Error, Result};
use rand::RngExt;
use rand::rngs::SmallRng;

use super::{CallOutcome, Caller, LoadState};
use crate::history::{ClientId, Key, KeyAction, KeyCall, KeyResult, Outcome, Value};
use crate::timeline::CallKind;

/// The tree of the registers.
pub const TREE: &str = "drill-registers";
/// The number of keys in use at a time.
const KEYS: u64 = 12;
/// The load switches to new keys after this many values.
const VALUES: u64 = 2_400;

pub(super) async fn run(
    mut caller: Caller,
    shared: Arc<LoadState>,
    id: ClientId,
    mut rng: SmallRng,
) -> Result<()> {
    // A compare-and-set expects the value that this client saw last, so that it often succeeds.
    let mut seen = (Key(0), None);
    while !shared.stopped() {
        let began = tokio::time::Instant::now();
        let generation = shared.next.load(Ordering::Relaxed) / VALUES;
        let key = Key(generation * KEYS + rng.random_range(0..KEYS));
        let action = match rng.random_range(0..10) {
            0..4 => KeyAction::Write(Value(shared.fresh())),
            4..6 if seen.0 == key => KeyAction::Cas {
                expected: seen.1,
                new: Value(shared.fresh()),
            },
            _ => KeyAction::Read,
        };
        if let Some(value) = call(&mut caller, &shared, id, key, action).await? {
            seen = (key, value);
        }
        shared.pace(began).await;
    }
    Ok(())
}

/// Performs one call. Returns the key's value if the response reveals it.
async fn call(
    caller: &mut Caller,
    shared: &LoadState,
    id: ClientId,
    key: Key,
    action: KeyAction,
) -> Result<Option<Option<Value>>> {
    let began_us = shared.timeline.now_us();
    let invoked = shared.registers.invoke(id, KeyCall { key, action });
    let name = Bytes::from(format!("{:012}", key.0));
    let value = |value: Value| Bytes::copy_from_slice(&value.0.to_be_bytes());
    let result = match action {
        KeyAction::Read => match caller.client.get(TREE, name).await {
            Ok(Some(entry)) => Ok(KeyResult::Value(Some(number(&entry.value)?))),
            Ok(None) => Ok(KeyResult::Value(None)),
            // A failed read has no effect, whatever the error.
            Err(_) => Err(CallOutcome::NotDone),
        },
        KeyAction::Write(new) => caller
            .send(shared, Txn::new().put(TREE, name, value(new)))
            .await
            .map(|_| KeyResult::Done),
        KeyAction::Cas { expected, new } => {
            let txn = match expected {
                Some(expected) => Txn::new().guard_value(TREE, name.clone(), value(expected)),
                None => Txn::new().guard_missing(TREE, name.clone()),
            };
            caller
                .send(shared, txn.put(TREE, name, value(new)))
                .await
                .map(|done| KeyResult::Swapped(done.guards_held))
        }
        KeyAction::Delete => caller
            .send(shared, Txn::new().delete(TREE, name))
            .await
            .map(|_| KeyResult::Done),
    };

    let kind = if action == KeyAction::Read {
        CallKind::Read
    } else {
        CallKind::Write
    };
    shared.record(kind, &result, began_us);
    let known = match (action, &result) {
        (_, Ok(KeyResult::Value(value))) => Some(*value),
        (
            KeyAction::Write(new) | KeyAction::Cas { new, .. },
            Ok(KeyResult::Done | KeyResult::Swapped(true)),
        ) => Some(Some(new)),
        _ => None,
    };
    invoked.complete(match result {
        Ok(result) => Outcome::Ok(result),
        Err(CallOutcome::NotDone) => Outcome::Failed,
        Err(CallOutcome::Unknown | CallOutcome::Done) => Outcome::Unknown,
    });
    Ok(known)
}

fn number(value: &[u8]) -> Result<Value> {
    let bytes = value.try_into();
    let bytes = bytes.map_err(|_| {
        Error::new(format!(
            "a register of {TREE} holds {} bytes, not 8",
            value.len()
        ))
    })?;
    Ok(Value(u64::from_be_bytes(bytes)))
}
