//! Reads the keys that a queued request will need, so that the leader can load their pages side by
//! side. Errors are ignored, so that one missing page hides no other.

use calamus_engine::Batch;
use calamus_proto::etcd::etcdserverpb::RequestOp;
use calamus_proto::etcd::etcdserverpb::request_op::Request;

use super::{Command, Revoke};
use crate::store::layout::{leased, mark};
use crate::store::{KEYS, LEASED, LEASES, MARKS, Position, Record};

/// Of a larger value, only the leaf is read.
const VALUE_BYTES: usize = 64 << 10;

pub(super) fn command(state: &Batch, command: &Command) {
    match command {
        Command::Write(write) => operation(state, write),
        Command::Renew(id) | Command::Expire(id) | Command::Revoke(Revoke { id, .. }) => {
            lease(state, *id, &[])
        }
        _ => {}
    }
}

/// Reads for both branches. Of a range, it reads only the start.
fn operation(state: &Batch, one: &RequestOp) {
    match &one.request {
        Some(Request::RequestRange(range)) => {
            record(state, &range.key);
        }
        Some(Request::RequestPut(put)) => {
            change(state, &put.key);
            lease(state, put.lease, &put.key);
        }
        Some(Request::RequestDeleteRange(delete)) => change(state, &delete.key),
        Some(Request::RequestTxn(txn)) => {
            for compare in &txn.compare {
                record(state, &compare.key);
            }
            for nested in txn.success.iter().chain(&txn.failure) {
                operation(state, nested);
            }
        }
        None => {}
    }
}

fn change(state: &Batch, key: &[u8]) {
    let _ = state.get(MARKS, &mark(key, Position::start_of(i64::MAX)));
    if let Some(previous) = record(state, key) {
        lease(state, previous.lease, key);
    }
}

fn record(state: &Batch, key: &[u8]) -> Option<Record> {
    let value = state.get(KEYS, key).ok()??.value;
    if value.len() > VALUE_BYTES {
        return None;
    }
    Record::decode(value.to_vec().ok()?.into()).ok()
}

fn lease(state: &Batch, id: i64, key: &[u8]) {
    if id != 0 {
        let _ = state.get(LEASES, &id.to_be_bytes());
        let _ = state.get(LEASED, &leased(id, key));
    }
}
