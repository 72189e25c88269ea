//! Keeps the indexes of a tree through its changes.

use calamus_replication::layer::{LayerError, LayerTxn, TreeChange};

use crate::{Index, Kind};

/// The analysis of larger values needs a thread of its own.
const SHORT_BYTES: usize = 16 << 10;

pub fn changed<K: Kind>(
    txn: &mut LayerTxn<'_>,
    tree: &str,
    change: TreeChange<'_>,
) -> Result<(), LayerError> {
    for index in Index::<K>::with_successors(txn.state(), Some(tree))? {
        match change {
            TreeChange::Key { key, old, new } => key_changed(txn, index, key, old, new)?,
            TreeChange::Renamed(new_name) => index.move_to(txn, new_name)?,
            TreeChange::Dropped => index.remove(txn)?,
            _ => {
                return Err(LayerError::refused(format!(
                    "{index} cannot follow this change"
                )));
            }
        }
    }
    Ok(())
}

fn key_changed<K: Kind>(
    txn: &mut LayerTxn<'_>,
    mut index: Index<K>,
    key: &[u8],
    mut old: Option<&[u8]>,
    new: Option<&[u8]>,
) -> Result<(), LayerError> {
    if old == new || !index.covers(key) {
        return Ok(());
    }
    // To leave it alone would be wrong: the next leader may have the version that has built it.
    if index.is_stale(txn.state())? {
        index.start_again(txn)?;
        return Ok(());
    }
    if old.unwrap_or_default().len() + new.unwrap_or_default().len() > SHORT_BYTES {
        txn.may_take_long()?;
    }

    let mut skipped = index.stored.skipped;
    if skipped > 0
        && let Some(value) = old
        && index.document(key, value)?.is_none()
    {
        old = None;
        skipped -= 1;
    }
    let mut document = None;
    if let Some(value) = new {
        document = index.document(key, value)?;
        skipped += u64::from(document.is_none());
    }
    if skipped != index.stored.skipped {
        index.stored.skipped = skipped;
        index.save(txn)?;
    }
    if old.is_none() && document.is_none() {
        return Ok(());
    }
    K::update(txn, &index, key, old, document)
}
