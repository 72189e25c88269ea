//! Drops a collection at once, and removes its trees in parts.

use calamus_replication::layer::{LayerError, LayerTxn};

use crate::store::collection::{COLLECTIONS, Collection, DROPPED, Tree};
use crate::store::read_number;

const PAGES_PER_STEP: u64 = 2_048;

/// Returns whether it existed. A new collection of that name gets another id, and so other trees.
pub fn collection(txn: &mut LayerTxn<'_>, name: &str) -> Result<bool, LayerError> {
    let Some(collection) = Collection::find(txn.state(), name)? else {
        return Ok(false);
    };
    txn.frees_space();
    txn.put(DROPPED, &collection.id.to_be_bytes(), &[])?;
    txn.delete(COLLECTIONS, name.as_bytes())
}

pub fn remove_part(txn: &mut LayerTxn<'_>) -> Result<(), LayerError> {
    txn.may_take_long()?;
    let Some(id) = first_dropped(txn)? else {
        return Ok(());
    };
    txn.frees_space();
    for tree in Tree::ALL {
        let name = tree.name(id);
        if txn.tree_exists(&name)? {
            txn.drop_tree_part(&name, PAGES_PER_STEP)?;
            return Ok(());
        }
    }
    txn.delete(DROPPED, &id.to_be_bytes())?;
    Ok(())
}

fn first_dropped(txn: &LayerTxn<'_>) -> Result<Option<u64>, LayerError> {
    if let Some(mut cursor) = txn.cursor(DROPPED)?
        && cursor.first()?
    {
        return read_number(cursor.key()).map(Some);
    }
    Ok(None)
}
