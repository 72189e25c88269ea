//! Reading and overwriting an entry at the position where it was last seen, without a descent.
//!
//! The caller must know that the page still belongs to the plain tree. Whether the entry is still
//! there is checked here.

use calamus_disk::ids::TxnId;

use super::node::{Cell, CellPayload, LEAF, LeafCell, Node, PageDefect, overflows};
use super::search::{Step, entry_of};
use super::{Entry, PageSource, PageStore, ReadError, damaged, read_node};

/// The cell at `place`, if that has this key.
#[inline]
fn cell_at<'p>(
    leaf: Node<'p>,
    place: Step,
    key: &[u8],
) -> Result<Option<LeafCell<'p>>, PageDefect> {
    let slot = usize::from(place.slot);
    if slot >= leaf.count() {
        return Ok(None);
    }
    let cell = leaf.leaf_cell(slot)?;
    Ok((cell.key == key).then_some(cell))
}

/// The entry of `key`. Returns `None` if it is not at `place`.
pub(crate) fn get_at<'a, S: PageSource + ?Sized>(
    source: &'a S,
    place: Step,
    key: &[u8],
) -> Result<Option<Entry<'a>>, ReadError> {
    let page = source.page(place.page)?;
    let cell = Node::leaf(&page).and_then(|leaf| cell_at(leaf, place, key));
    let cell = cell.map_err(|defect| damaged(source, place.page, defect))?;
    Ok(cell.map(|cell| entry_of(source, &page, &cell)))
}

/// Replaces a value in a leaf with one of the same length, and returns its version. Returns `None`
/// and changes nothing if no such value of `key` is at `place`.
pub(crate) fn overwrite_at<S: PageStore + ?Sized>(
    store: &mut S,
    place: Step,
    key: &[u8],
    value: &[u8],
    version: TxnId,
) -> Result<Option<TxnId>, ReadError> {
    if overflows(key.len(), value.len()) {
        return Ok(None);
    }
    let found = read_node(store, place.page, LEAF, |leaf| {
        let Some(cell) = cell_at(leaf, place, key)? else {
            return Ok(None);
        };
        if !matches!(cell.payload, CellPayload::Inline(old) if old.len() == value.len()) {
            return Ok(None);
        }
        Ok(Some((leaf.offset(place.slot.into())?, cell.version)))
    })?;
    let Some((offset, old_version)) = found else {
        return Ok(None);
    };
    store.note_mutation();
    let cell = Cell::leaf(key, version, CellPayload::Inline(value));
    cell.write(store.part_mut(place.page, offset..offset + cell.len())?);
    Ok(Some(old_version))
}
