//! The refusals that depend on a request alone.

use bytes::Bytes;

use crate::api::range_request::{SortOrder, SortTarget};
use crate::api::{Op, Refusal, RequestOp, Span};

const MAX_OPERATIONS: usize = 128;
const MAX_REQUEST_BYTES: usize = 3 << 19;

fn refuse_if(wrong: bool, text: &str) -> Result<(), Refusal> {
    if wrong {
        Err(Refusal::invalid(text))
    } else {
        Ok(())
    }
}

pub fn request(op: &Op) -> Result<(), Refusal> {
    fields(op, MAX_OPERATIONS)?;
    writes(op)?;
    refuse_if(op.encoded_len() > MAX_REQUEST_BYTES, "request is too large")
}

fn fields(op: &Op, room: usize) -> Result<(), Refusal> {
    let named = |key: &Bytes| refuse_if(key.is_empty(), "key is not provided");
    match op {
        Op::RequestRange(range) => {
            named(&range.key)?;
            let known = SortOrder::try_from(range.sort_order).is_ok()
                && SortTarget::try_from(range.sort_target).is_ok();
            refuse_if(!known, "invalid sort option")
        }
        Op::RequestPut(put) => {
            named(&put.key)?;
            refuse_if(
                put.ignore_value && !put.value.is_empty(),
                "value is provided",
            )?;
            refuse_if(put.ignore_lease && put.lease != 0, "lease is provided")
        }
        Op::RequestDeleteRange(delete) => named(&delete.key),
        Op::RequestTxn(txn) => {
            let longest = txn
                .compare
                .len()
                .max(txn.success.len())
                .max(txn.failure.len());
            refuse_if(longest > room, "too many operations in txn request")?;
            txn.compare
                .iter()
                .try_for_each(|compare| named(&compare.key))?;
            txn.success
                .iter()
                .chain(&txn.failure)
                .try_for_each(|op| match &op.request {
                    Some(op) => fields(op, room - longest),
                    None => refuse_if(true, "key not found"),
                })
        }
    }
}

/// What an operation may write.
#[derive(Clone, Default)]
pub struct Writes {
    pub puts: Vec<Bytes>,
    pub deletes: Vec<Span>,
}

impl Writes {
    pub fn allows_put(&self, key: &Bytes) -> bool {
        !self.puts.contains(key) && !self.deletes.iter().any(|span| span.contains(key))
    }

    pub fn allows_delete(&self, span: &Span) -> bool {
        !self.puts.iter().any(|key| span.contains(key))
    }

    pub fn add(&mut self, other: Writes) {
        self.puts.extend(other.puts);
        self.deletes.extend(other.deletes);
    }
}

fn writes(op: &Op) -> Result<Writes, Refusal> {
    let mut all = Writes::default();
    match op {
        Op::RequestRange(_) => {}
        Op::RequestPut(put) => all.puts.push(put.key.clone()),
        Op::RequestDeleteRange(delete) => {
            all.deletes.push(Span::new(&delete.key, &delete.range_end))
        }
        Op::RequestTxn(txn) => {
            // The branches exclude each other, so they cannot collide.
            all.add(branch_writes(&txn.success)?);
            all.add(branch_writes(&txn.failure)?);
        }
    }
    Ok(all)
}

fn branch_writes(branch: &[RequestOp]) -> Result<Writes, Refusal> {
    let mut all = Writes::default();
    for op in branch.iter().flat_map(|op| &op.request) {
        let new = writes(op)?;
        let apart = new.puts.iter().all(|key| all.allows_put(key))
            && new.deletes.iter().all(|span| all.allows_delete(span));
        refuse_if(!apart, "duplicate key given in txn request")?;
        all.add(new);
    }
    Ok(all)
}
