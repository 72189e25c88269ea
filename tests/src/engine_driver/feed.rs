//! Checks the logical operations of a record, which change feeds read.
//!
//! Replicas apply pages and ignore these operations, so no other check would notice an error in
//! them. Replaying them on the model's state before the record must produce its state after the
//! record.

use std::ops::Bound;

use bytes::Bytes;
use calamus_engine::tree::page::{PAGE_BYTES, PAGE_HEADER_BYTES};
use calamus_engine::txn::ops::{OperationKind, OperationView, ValueAt};
use calamus_engine::txn::record::Record;
use calamus_engine::{TreeKind, TxnId};

use super::{Failure, failed, wrong};
use crate::oracle::State;
use crate::oracle::operation::{Change, Range};

/// Replays the operations of a record that was applied between two states.
pub fn check(bytes: &[u8], before: &State, after: &State) -> Result<(), Failure> {
    let record = Record::decode(bytes).map_err(failed("decode a record"))?;
    let mut state = before.clone();
    let mut newest = 0;
    for operation in &record.operations {
        let version = TxnId(record.header.first_txn.0 + u64::from(operation.txn));
        if operation.txn < newest || version > record.header.last_txn {
            return Err(wrong(format!(
                "an operation of txn {version} is out of order in its record"
            )));
        }
        newest = operation.txn;
        let name = &record.trees[usize::from(operation.tree)];
        let invalid = |what| wrong(format!("{:?} in {name:?}: {what}", operation.kind));
        if !change_of(operation, bytes)
            .map_err(invalid)?
            .apply(&mut state, name, version)
            .changed()
        {
            return Err(invalid("it changes nothing"));
        }
    }
    match state
        .trees
        .keys()
        .chain(after.trees.keys())
        .find(|name| state.trees.get(*name) != after.trees.get(*name))
    {
        Some(name) => Err(wrong(format!(
            "the operations up to txn {} produce a wrong tree {name:?}",
            after.txn_id
        ))),
        None => Ok(()),
    }
}

fn change_of(operation: &OperationView, bytes: &[u8]) -> Result<Change, &'static str> {
    let key = Bytes::from(operation.key.clone());
    let value = value_of(operation, bytes)?.ok_or("no value");
    Ok(match operation.kind {
        OperationKind::CreateTree => Change::Create(TreeKind::Plain),
        OperationKind::CreateMultiTree => Change::Create(TreeKind::Multi),
        OperationKind::DropTree => Change::Drop,
        OperationKind::RenameTree => {
            Change::Rename(String::from_utf8(value?).map_err(|_| "the name is not UTF-8")?)
        }
        OperationKind::Put => Change::Put(key, value?.into()),
        OperationKind::Delete => Change::Delete(key),
        OperationKind::DeleteRange => Change::DeleteRange(range_of(&key, &value?)?),
        OperationKind::AddValue => Change::AddValue(key, value?.into()),
        OperationKind::RemoveValue => Change::RemoveValue(key, value?.into()),
        OperationKind::RemoveValues => Change::RemoveValues(key, range_of_values(&value?)?),
    })
}

/// Reads an operation's value from its location in the record.
fn value_of(operation: &OperationView, bytes: &[u8]) -> Result<Option<Vec<u8>>, &'static str> {
    Ok(match &operation.value {
        ValueAt::None => None,
        ValueAt::Inline(value) => Some(value.clone()),
        ValueAt::Span(offset, length) => {
            let rest = bytes
                .get(*offset as usize..)
                .ok_or("a value beyond the record")?;
            Some(
                rest.get(..*length as usize)
                    .ok_or("a value longer than the record")?
                    .to_vec(),
            )
        }
        ValueAt::Run(offset, length) => {
            let rest = bytes
                .get(*offset as usize..)
                .ok_or("a run beyond the record")?;
            let length = *length as usize;
            let (whole_pages, _) = rest.as_chunks::<PAGE_BYTES>();
            let pages = whole_pages
                .iter()
                .take(length.div_ceil(PAGE_BYTES - PAGE_HEADER_BYTES));
            let mut value = pages
                .map(|page| &page[PAGE_HEADER_BYTES..])
                .collect::<Vec<_>>()
                .concat();
            if value.len() < length {
                return Err("a run longer than the record");
            }
            value.truncate(length);
            Some(value)
        }
    })
}

/// Decodes the bounds of a deleted range, independently of the engine's decoder.
fn range_of(start: &[u8], bounds: &[u8]) -> Result<Range, &'static str> {
    let (bits, end) = bounds.split_first().ok_or("no flags")?;
    bounds_of(*bits, start, end)
}

/// Decodes the bounds of a range of removed values.
fn range_of_values(bounds: &[u8]) -> Result<Range, &'static str> {
    let (bits, rest) = bounds.split_first().ok_or("no flags")?;
    let (length, rest) = rest.split_first_chunk().ok_or("no length of the start")?;
    let (start, end) = rest
        .split_at_checked(usize::from(u16::from_le_bytes(*length)))
        .ok_or("a start beyond its end")?;
    bounds_of(*bits, start, end)
}

fn bounds_of(bits: u8, start: &[u8], end: &[u8]) -> Result<Range, &'static str> {
    let [start, end] = [start, end].map(Bytes::copy_from_slice);
    let start = if bits & 1 == 1 {
        Bound::Excluded(start)
    } else {
        Bound::Included(start)
    };
    let end = match bits & 6 {
        0 => Bound::Unbounded,
        2 => Bound::Excluded(end),
        4 => Bound::Included(end),
        _ => return Err("the end is both included and excluded"),
    };
    Ok((start, end))
}
