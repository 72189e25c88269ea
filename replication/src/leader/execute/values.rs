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
use super::validate::MAX_SCAN_ENTRIES;
use super::{ResultBudget, need_tree};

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
    Ok(changed(batch.remove_value(
        &remove.tree,
        &remove.key,
        &remove.value,
    )?))
}

pub(super) fn remove_range(batch: &mut Batch, remove: &RemoveValues) -> Result<ResultKind, Fault> {
    need_tree(batch, &remove.tree)?;
    let range = KeyRange::from_message(remove.range.as_ref()).expect("validated");
    let (start, end) = range.bounds();
    Ok(changed(batch.remove_values(
        &remove.tree,
        &remove.key,
        start,
        end,
    )?))
}

pub(super) fn get(
    batch: &Batch,
    get: &GetValues,
    budget: &mut ResultBudget,
) -> Result<ResultKind, Fault> {
    need_tree(batch, &get.tree)?;
    budget.take_entry(get.key.len())?;
    let range = KeyRange::from_message(get.range.as_ref()).expect("validated");
    let limit = if get.limit == 0 {
        MAX_SCAN_ENTRIES
    } else {
        get.limit
    } as usize;
    let mut cursor = batch.values(&get.tree, &get.key)?;
    let mut values = Vec::new();
    let mut at_value = seek(&mut cursor, &range, get.reverse)? && range.contains(cursor.value());
    while at_value && values.len() < limit {
        budget.take_entry(cursor.value().len())?;
        values.push(Bytes::copy_from_slice(cursor.value()));
        at_value = if get.reverse {
            cursor.previous()
        } else {
            cursor.next()
        }? && range.contains(cursor.value());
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
    Ok(if keys.seek(key)? && keys.key() == key {
        keys.version().0
    } else {
        0
    })
}
