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
        for branch in [&txn.success, &txn.failure]
            .into_iter()
            .filter(|branch| !is_trivial(branch))
        {
            writes_of(branch)?;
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
            let left = max_ops.checked_sub(compare.len().max(success.len()).max(failure.len()));
            let left = left.ok_or(Refusal::TOO_MANY_OPS)?;
            compare.iter().try_for_each(|compare| key(&compare.key))?;
            let mut all = success.iter().chain(failure);
            all.try_for_each(|operation| {
                shape(
                    operation.request.as_ref().ok_or(Refusal::KEY_NOT_FOUND)?,
                    left,
                )
            })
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
    match request {
        PutRequest {
            ignore_value: true,
            value,
            ..
        } if !value.is_empty() => Err(Refusal::VALUE_PROVIDED),
        PutRequest {
            ignore_lease: true,
            lease,
            ..
        } if *lease != 0 => Err(Refusal::LEASE_PROVIDED),
        PutRequest { key, .. } if !key_fits(key) => Err(Refusal::TOO_LARGE),
        _ => Ok(()),
    }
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
        let is_new = !self.deletes.iter().any(|span| span.contains(key)) && self.puts.insert(key);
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
            writes.deletes.extend(
                Some(Span::new(&delete.key, &delete.range_end)).filter(|span| span.end.is_some()),
            );
        }
    }
    for request in requests.clone() {
        if let Request::RequestTxn(txn) = request {
            let then = writes_of(&txn.success)?;
            let otherwise = writes_of(&txn.failure)?;
            then.puts
                .union(&otherwise.puts)
                .try_for_each(|key| writes.put(key))?;
            writes
                .deletes
                .extend(then.deletes.into_iter().chain(otherwise.deletes));
        }
    }
    for request in requests {
        if let Request::RequestPut(put) = request {
            writes.put(&put.key)?;
        }
    }
    Ok(writes)
}
