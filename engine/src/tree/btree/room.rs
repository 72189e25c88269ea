//! Where a new cell fits into a leaf.
//!
//! Most cells go into the gap between the slots and the cells. That changes only two parts of the
//! page, so a batch of many transactions need not save the whole leaf for each of them.

use std::ops::Range;

use super::node::{
    CELLS_START_OFFSET, Cell, Node, SLOT_BYTES, SLOT_COUNT_OFFSET, head_of, short, slot_start,
};

/// The space that a leaf has for one more cell.
pub(super) enum Room {
    Gap(Gap),
    /// It needs a hole between the cells, or a compaction.
    Scattered,
    None,
}

impl Room {
    #[inline]
    pub(super) fn for_cell(leaf: &Node<'_>, cell_bytes: usize) -> Room {
        let needed = cell_bytes + SLOT_BYTES;
        if needed <= leaf.gap_bytes() {
            return Room::Gap(Gap {
                count: leaf.count(),
                cell: leaf.cells_start() - cell_bytes..leaf.cells_start(),
            });
        }
        if needed <= leaf.free_bytes() {
            Room::Scattered
        } else {
            Room::None
        }
    }
}

/// The place of a new cell at the end of the gap.
pub(super) struct Gap {
    /// The number of cells before the insert.
    count: usize,
    cell: Range<usize>,
}

impl Gap {
    /// The bytes that the insert may change: the header with the slots, and the new cell.
    #[inline]
    pub(super) fn parts(&self) -> [Range<usize>; 2] {
        [0..slot_start(self.count + 1), self.cell.clone()]
    }

    /// Inserts the cell at `slot`, as [`super::node::insert`] would. It gets the bytes of
    /// [`Self::parts`].
    #[inline]
    pub(super) fn fill(&self, [front, new_cell]: [&mut [u8]; 2], slot: usize, cell: &Cell<'_>) {
        assert!(slot <= self.count, "slot {slot} of {}", self.count);
        cell.write(new_cell);
        if slot < self.count {
            let later_slots = slot_start(slot)..slot_start(self.count);
            front.copy_within(later_slots, slot_start(slot + 1));
        }

        let offset = short(self.cell.start).to_le_bytes();
        let count = short(self.count + 1).to_le_bytes();
        let new_slot = &mut front[slot_start(slot)..][..SLOT_BYTES];
        new_slot[..2].copy_from_slice(&offset);
        new_slot[2..].copy_from_slice(&head_of(cell.key()));
        front[CELLS_START_OFFSET..][..2].copy_from_slice(&offset);
        front[SLOT_COUNT_OFFSET..][..2].copy_from_slice(&count);
    }
}

#[cfg(test)]
mod tests {
    use calamus_disk::ids::TxnId;
    use proptest::prelude::*;

    use super::*;
    use crate::tree::btree::node::{self, CellPayload, LEAF};
    use crate::tree::page::Page;

    proptest! {
        #[test]
        fn the_room_agrees_with_an_insert_into_the_whole_page(
            changes in prop::collection::vec((any::<usize>(), 1..9_usize, 0..900_usize), 0..80),
        ) {
            let mut page = Page::zeroed();
            node::format(&mut page, LEAF);
            for (random, key_bytes, value_bytes) in changes {
                let count = Node::leaf(&page).unwrap().count();
                let slot = random % (count + 1);
                if value_bytes % 4 == 0 && slot < count {
                    node::remove(&mut page, slot..slot + 1).unwrap();
                    continue;
                }
                let key = &random.to_le_bytes()[..key_bytes];
                let value = vec![random as u8; value_bytes];
                let cell = Cell::leaf(key, TxnId(1), CellPayload::Inline(&value));
                let room = Room::for_cell(&Node::leaf(&page).unwrap(), cell.len());
                let mut filled = page.clone();

                let fits = node::insert(&mut page, slot, &cell).unwrap();
                prop_assert_eq!(fits, !matches!(room, Room::None));
                if let Room::Gap(gap) = room {
                    let parts = filled.bytes_mut().get_disjoint_mut(gap.parts()).unwrap();
                    gap.fill(parts, slot, &cell);
                    prop_assert!(filled.bytes() == page.bytes());
                }
            }
        }
    }
}
