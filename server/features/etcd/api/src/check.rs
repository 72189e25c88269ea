//! Checks a request without reading any key, as etcd does, and in the same order.

use std::collections::HashSet;

use bytes::Bytes;
use calamus_proto::etcd::etcdserverpb::range_request::{SortOrder, SortTarget};
use calamus_proto::etcd::etcdserverpb::request_op::Request;
use calamus_proto::etcd::etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest};

use crate::error::Refusal;
use crate::span::Span;
use crate::store::layout::key_fits;

/// Checks an operation. A transaction may have `max_ops` entries in each list, and a nested one
/// gets what is left.
pub(crate) fn operation(request: &Request, max_ops: usize) -> Result<(), Refusal> {
    shape(request, max_ops)?;
    if let Request::RequestTxn(txn) = request {
        for branch in [&txn.success, &txn.failure] {
            if !is_trivial(branch) {
                writes_of(branch)?;
            }
        }
    }
    Ok(())
}

fn shape(request: &Request, max_ops: usize) -> Result<(), Refusal> {
    match request {
        Request::RequestRange(request) => range(request),
        Request::RequestPut(request) => put(request),
        Request::RequestDeleteRange(request) => key(&request.key),
        Request::RequestTxn(TxnRequest {
            compare,
            success,
            failure,
        }) => {
            let longest = compare.len().max(success.len()).max(failure.len());
            let left = max_ops.checked_sub(longest).ok_or(Refusal::TOO_MANY_OPS)?;
            for one in compare {
                key(&one.key)?;
            }
            for operation in success.iter().chain(failure) {
                let nested = operation.request.as_ref().ok_or(Refusal::KEY_NOT_FOUND)?;
                shape(nested, left)?;
            }
            Ok(())
        }
    }
}

fn key(key: &[u8]) -> Result<(), Refusal> {
    if key.is_empty() {
        Err(Refusal::EMPTY_KEY)
    } else {
        Ok(())
    }
}

pub(crate) fn range(request: &RangeRequest) -> Result<(), Refusal> {
    key(&request.key)?;
    let is_known = SortOrder::try_from(request.sort_order).is_ok()
        && SortTarget::try_from(request.sort_target).is_ok();
    if is_known {
        Ok(())
    } else {
        Err(Refusal::INVALID_SORT)
    }
}

fn put(request: &PutRequest) -> Result<(), Refusal> {
    key(&request.key)?;
    if request.ignore_value && !request.value.is_empty() {
        return Err(Refusal::VALUE_PROVIDED);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(Refusal::LEASE_PROVIDED);
    }
    if !key_fits(&request.key) {
        return Err(Refusal::TOO_LARGE);
    }
    Ok(())
}

fn is_trivial(branch: &[RequestOp]) -> bool {
    matches!(
        branch,
        [] | [RequestOp {
            request: Some(Request::RequestPut(_) | Request::RequestRange(_))
        }]
    )
}

/// The keys that a branch may put, and the spans that it may delete.
#[derive(Default)]
struct Writes<'a> {
    puts: HashSet<&'a Bytes>,
    deletes: Vec<Span>,
}

impl<'a> Writes<'a> {
    fn put(&mut self, key: &'a Bytes) -> Result<(), Refusal> {
        if self.deletes.iter().any(|span| span.contains(key)) {
            return Err(Refusal::DUPLICATE_KEY);
        }
        let is_new = self.puts.insert(key);
        if is_new {
            Ok(())
        } else {
            Err(Refusal::DUPLICATE_KEY)
        }
    }
}

/// Fails if a key is put twice, or put and deleted. The two branches of a nested transaction
/// exclude each other.
fn writes_of(branch: &[RequestOp]) -> Result<Writes<'_>, Refusal> {
    let mut writes = Writes::default();
    let requests = branch
        .iter()
        .filter_map(|operation| operation.request.as_ref());
    for request in requests.clone() {
        // etcd overlooks a range without an end here, and so its clients may rely on that.
        if let Request::RequestDeleteRange(delete) = request {
            let span = Span::new(&delete.key, &delete.range_end);
            if span.end.is_some() {
                writes.deletes.push(span);
            }
        }
    }
    for request in requests.clone() {
        if let Request::RequestTxn(txn) = request {
            let then = writes_of(&txn.success)?;
            let otherwise = writes_of(&txn.failure)?;
            for key in then.puts.union(&otherwise.puts) {
                writes.put(key)?;
            }
            writes.deletes.extend(then.deletes);
            writes.deletes.extend(otherwise.deletes);
        }
    }
    for request in requests {
        if let Request::RequestPut(put) = request {
            writes.put(&put.key)?;
        }
    }
    Ok(writes)
}
