//! `Txn`, and the single operations.
//!
//! All compares, also the nested ones, see the state before the transaction. So the branches are
//! chosen and checked first, and only then does anything run. A `Range` sees the earlier writes of
//! its transaction.

use calamus_proto::etcd::etcdserverpb::compare::CompareTarget;
use calamus_proto::etcd::etcdserverpb::request_op::Request;
use calamus_proto::etcd::etcdserverpb::response_op::Response;
use calamus_proto::etcd::etcdserverpb::{
    AlarmType, Compare, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse,
    RequestOp, ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
};
use calamus_replication::layer::LayerError;

use super::writer::Writer;
use crate::error::Refusal;
use crate::span::Span;
use crate::store::{Record, satisfies};

/// An operation whose branches are chosen.
enum Step {
    Single(Request),
    /// The first operation of a request, with the record that its compare has read.
    ComparedPut(PutRequest, Option<Record>),
    Txn {
        succeeded: bool,
        steps: Vec<Step>,
    },
}

/// Runs an operation that has passed [`crate::check`].
pub(super) fn run(
    writer: &mut Writer<'_, '_>,
    operation: RequestOp,
) -> Result<ResponseOp, LayerError> {
    let mut puts = false;
    let step = match operation.request.ok_or(Refusal::KEY_NOT_FOUND)? {
        Request::RequestTxn(txn) => choose_outermost(writer, txn, &mut puts)?,
        single => {
            if let Request::RequestPut(put) = &single {
                puts = true;
                check_lease(writer, put)?;
            }
            Step::Single(single)
        }
    };
    if !puts {
        writer.txn.frees_space();
    } else if writer.state.has_alarm(AlarmType::Nospace) {
        return Err(Refusal::NO_SPACE.into());
    }
    execute(writer, step)
}

/// Like [`choose`]. Kubernetes compares a key and then puts it, and that takes only one lookup.
fn choose_outermost(
    writer: &Writer<'_, '_>,
    txn: TxnRequest,
    puts: &mut bool,
) -> Result<Step, LayerError> {
    let Some(compare) = guard_of_first_put(&txn) else {
        return choose(writer, txn, puts);
    };
    let previous = writer.view().stored(&compare.key)?;
    let succeeded = satisfies(compare, previous.as_ref().unwrap_or(&Record::default()));
    let mut steps = check_branch(writer, txn, succeeded, puts)?;
    if succeeded && let Step::Single(Request::RequestPut(put)) = &mut steps[0] {
        steps[0] = Step::ComparedPut(std::mem::take(put), previous);
    }
    Ok(Step::Txn { succeeded, steps })
}

/// The only compare, if it reads a number of the key that the first operation puts.
fn guard_of_first_put(txn: &TxnRequest) -> Option<&Compare> {
    let [compare] = &txn.compare[..] else {
        return None;
    };
    let Some(Request::RequestPut(put)) = &txn.success.first()?.request else {
        return None;
    };
    let is_of_that_key = compare.key == put.key && compare.range_end.is_empty();
    let reads_number = compare.target != CompareTarget::Value as i32;
    (is_of_that_key && reads_number).then_some(compare)
}

fn choose(writer: &Writer<'_, '_>, txn: TxnRequest, puts: &mut bool) -> Result<Step, LayerError> {
    let succeeded = writer.view().all_hold(&txn.compare, writer.revision())?;
    let steps = check_branch(writer, txn, succeeded, puts)?;
    Ok(Step::Txn { succeeded, steps })
}

fn check_branch(
    writer: &Writer<'_, '_>,
    txn: TxnRequest,
    succeeded: bool,
    puts: &mut bool,
) -> Result<Vec<Step>, LayerError> {
    let branch = if succeeded { txn.success } else { txn.failure };
    let mut steps = Vec::with_capacity(branch.len());
    for operation in branch {
        let request = operation.request.ok_or(Refusal::KEY_NOT_FOUND)?;
        match &request {
            Request::RequestRange(range) => writer.state.check_txn_revision(range.revision)?,
            Request::RequestPut(put) => {
                *puts = true;
                let needs_previous = put.ignore_value || put.ignore_lease;
                if needs_previous && writer.view().stored(&put.key)?.is_none() {
                    return Err(Refusal::KEY_NOT_FOUND.into());
                }
                check_lease(writer, put)?;
            }
            Request::RequestDeleteRange(_) | Request::RequestTxn(_) => {}
        }
        steps.push(match request {
            Request::RequestTxn(nested) => choose(writer, nested, puts)?,
            single => Step::Single(single),
        });
    }
    Ok(steps)
}

fn check_lease(writer: &Writer<'_, '_>, put: &PutRequest) -> Result<(), LayerError> {
    if put.lease != 0 && writer.view().lease(put.lease)?.is_none() {
        return Err(Refusal::LEASE_NOT_FOUND.into());
    }
    Ok(())
}

fn header(writer: &Writer<'_, '_>) -> Option<ResponseHeader> {
    Some(ResponseHeader {
        revision: writer.revision(),
        ..Default::default()
    })
}

fn execute(writer: &mut Writer<'_, '_>, step: Step) -> Result<ResponseOp, LayerError> {
    let response = match step {
        Step::Txn { succeeded, steps } => {
            let responses = steps
                .into_iter()
                .map(|step| execute(writer, step))
                .collect::<Result<_, _>>()?;
            Response::ResponseTxn(TxnResponse {
                header: Some(ResponseHeader::default()),
                succeeded,
                responses,
            })
        }
        Step::Single(Request::RequestRange(range)) => {
            let response = writer.range(range)?;
            Response::ResponseRange(RangeResponse {
                header: header(writer),
                ..response
            })
        }
        Step::Single(Request::RequestPut(request)) => {
            let previous = writer.view().stored(&request.key)?;
            put(writer, request, previous)?
        }
        Step::ComparedPut(request, previous) => put(writer, request, previous)?,
        Step::Single(Request::RequestDeleteRange(delete)) => {
            let span = Span::new(&delete.key, &delete.range_end);
            let mut prev_kvs = Vec::new();
            if delete.prev_kv {
                let range = RangeRequest {
                    key: delete.key,
                    range_end: delete.range_end,
                    ..RangeRequest::default()
                };
                prev_kvs = writer.range(range)?.kvs;
            }
            let deleted = writer.delete(span)?;
            Response::ResponseDeleteRange(DeleteRangeResponse {
                header: header(writer),
                deleted,
                prev_kvs,
            })
        }
        Step::Single(Request::RequestTxn(_)) => unreachable!("its branches are chosen"),
    };
    if !matches!(response, Response::ResponseTxn(_)) {
        writer.singles += 1;
    }
    Ok(ResponseOp {
        response: Some(response),
    })
}

/// `previous` is the key's newest record.
fn put(
    writer: &mut Writer<'_, '_>,
    put: PutRequest,
    previous: Option<Record>,
) -> Result<Response, LayerError> {
    // etcd overlooks a put into an open-ended range that the same transaction deletes.
    if let Some(record) = &previous
        && writer.view().is_deferred(&put.key, record)
    {
        return Err(Refusal::DUPLICATE_KEY.into());
    }
    let kept = || previous.as_ref().ok_or(Refusal::KEY_NOT_FOUND);
    let value = if put.ignore_value {
        kept()?.value.clone()
    } else {
        put.value
    };
    let lease = if put.ignore_lease {
        kept()?.lease
    } else {
        put.lease
    };
    let prev_kv = match &previous {
        Some(record) if put.prev_kv => Some(record.clone().into_pair(put.key.clone())),
        _ => None,
    };
    writer.put(put.key, value, lease, previous)?;
    Ok(Response::ResponsePut(PutResponse {
        header: header(writer),
        prev_kv,
    }))
}
