//! What an entry holds besides its cell: an overflow run, or a tree of values.

use calamus_disk::ids::{PageNumber, TxnId};

use super::multi::payload::Values;
use super::node::{CellPayload, LEAF, LeafCell, PageDefect};
use super::overflow::run_pages;
use super::remove::free_tree;
use super::search::Step;
use super::{PageStore, ReadError, TreeKind, TreeState, read_node, subtract};

/// Pages that only an entry refers to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Owned {
    /// The cell holds everything.
    Nothing,
    /// An overflow run: its first page, and the value's length in bytes.
    Run(PageNumber, u32),
    /// A tree of values.
    Values(TreeState),
}

impl Owned {
    pub(super) fn pages(&self) -> u64 {
        match self {
            Self::Nothing => 0,
            Self::Run(_, length) => u64::from(run_pages(*length as usize)),
            Self::Values(tree) => tree.pages,
        }
    }
}

/// The contribution of an entry to the counts of its tree.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Holding {
    pub(super) owned: Owned,
    /// The number of values in a multi-value tree; 0 in a plain tree.
    pub(super) values: u64,
}

impl Holding {
    pub(super) fn of(kind: TreeKind, cell: &LeafCell<'_>) -> Result<Self, PageDefect> {
        let (owned, values) = match (kind, cell.payload) {
            (TreeKind::Plain, CellPayload::Inline(_)) => (Owned::Nothing, 0),
            (TreeKind::Plain, CellPayload::Overflow(first, length)) => {
                (Owned::Run(first, length), 0)
            }
            (TreeKind::Multi, _) => match cell.multi_values()? {
                Values::List(list) => (Owned::Nothing, list.count() as u64),
                Values::Tree(tree) => (Owned::Values(tree), tree.entries),
            },
        };
        Ok(Self { owned, values })
    }

    /// Frees the pages of an entry in leaf `number`, and subtracts its pages and values from the
    /// tree's counts.
    pub(super) fn release<S: PageStore + ?Sized>(
        self,
        store: &mut S,
        tree: &mut TreeState,
        number: PageNumber,
    ) -> Result<(), ReadError> {
        match self.owned {
            Owned::Nothing => {}
            Owned::Run(first, length) => store.free(first, run_pages(length as usize))?,
            Owned::Values(mut values) => free_tree(store, &mut values)?,
        }
        subtract(store, number, &mut tree.pages, self.owned.pages())?;
        subtract(store, number, &mut tree.values, self.values)
    }
}

/// Returns the version of an entry, and the pages and values that it owns.
pub(super) fn read_holding<S: PageStore + ?Sized>(
    store: &S,
    kind: TreeKind,
    leaf: Step,
) -> Result<(TxnId, Holding), ReadError> {
    read_node(store, leaf.page, LEAF, |node| {
        let cell = node.leaf_cell(usize::from(leaf.slot))?;
        Ok((cell.version, Holding::of(kind, &cell)?))
    })
}
