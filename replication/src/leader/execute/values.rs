//! The operations on multi-value trees, in which a key holds a sorted set of values.

use bytes::Bytes;
use calamus_engine::tree::btree::multi::ValuesCursor;
use calamus_engine::tree::btree::{PageSource, ReadError};
use calamus_engine::txn::{Batch, BatchError};
use calamus_proto::v1::operation_result::Kind as ResultKind;
use calamus_proto::v1::{
    AddValue, GetValues, GetValuesResult, KeyValues, RemoveValue, RemoveValues, ValuesChanged,
};

use super::fault::Fault;
use super::range::KeyRange;
use super::{ResultBudget, entry_limit, need_tree};

fn changed(count: impl Into<u64>) -> ResultKind {
    ResultKind::ValuesChanged(ValuesChanged {
        count: count.into(),
    })
}

pub(super) fn add(batch: &mut Batch, add: &AddValue) -> Result<ResultKind, Fault> {
    batch.create_multi_tree(&add.tree)?;
    Ok(changed(batch.add(&add.tree, &add.key, &add.value)?))
}

pub(super) fn remove(batch: &mut Batch, remove: &RemoveValue) -> Result<ResultKind, Fault> {
    need_tree(batch, &remove.tree)?;
    let removed = batch.remove_value(&remove.tree, &remove.key, &remove.value)?;
    Ok(changed(removed))
}

pub(super) fn remove_range(batch: &mut Batch, remove: &RemoveValues) -> Result<ResultKind, Fault> {
    need_tree(batch, &remove.tree)?;
    let range = KeyRange::from_message(remove.range.as_ref()).expect("validated");
    let (start, end) = range.bounds();
    let removed = batch.remove_values(&remove.tree, &remove.key, start, end)?;
    Ok(changed(removed))
}

pub(super) fn get(
    batch: &Batch,
    get: &GetValues,
    budget: &mut ResultBudget,
) -> Result<ResultKind, Fault> {
    need_tree(batch, &get.tree)?;
    budget.take_entry(get.key.len())?;
    let range = KeyRange::from_message(get.range.as_ref()).expect("validated");
    let limit = entry_limit(get.limit);
    let mut cursor = batch.values(&get.tree, &get.key)?;
    let mut values = Vec::new();
    let has_first = seek(&mut cursor, &range, get.reverse)?;
    let mut at_value = has_first && range.contains(cursor.value());
    while at_value && values.len() < limit {
        budget.take_entry(cursor.value().len())?;
        values.push(Bytes::copy_from_slice(cursor.value()));
        let has_next = if get.reverse {
            cursor.previous()?
        } else {
            cursor.next()?
        };
        at_value = has_next && range.contains(cursor.value());
    }
    let version = version(batch, &get.tree, &get.key)?;
    let found = KeyValues {
        key: get.key.clone(),
        values,
        count: cursor.count(),
        version,
    };
    Ok(ResultKind::GetValues(GetValuesResult {
        found: Some(found),
        more: at_value,
    }))
}

/// Moves to the value at which a walk through `range` begins. That value may lie beyond the range's
/// other end.
fn seek<S: PageSource>(
    cursor: &mut ValuesCursor<'_, S>,
    range: &KeyRange,
    reverse: bool,
) -> Result<bool, ReadError> {
    match (reverse, range.end()) {
        (false, _) => cursor.seek(range.start()),
        (true, None) => cursor.last(),
        (true, Some(end)) => {
            let found = cursor.seek_back(end)?;
            if found && cursor.value() == end {
                cursor.previous()
            } else {
                Ok(found)
            }
        }
    }
}

/// The version of a key in a tree of either kind; 0 if the key or the tree is missing.
pub(super) fn version(batch: &Batch, tree: &str, key: &[u8]) -> Result<u64, BatchError> {
    let Some(mut keys) = batch.keys(tree)? else {
        return Ok(0);
    };
    let found = keys.seek(key)?;
    if !found || keys.key() != key {
        return Ok(0);
    }
    Ok(keys.version().0)
}
